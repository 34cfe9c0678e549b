//! Clients that ask for more than they take.

use super::cluster::{CLIENT, CLUSTER, Cluster, PG, object};
use reactor::ConnId;
use reactor::session::hello_frame;
use wire::control::{Hello, Role};
use wire::{FrameKind, Header, OBJECT_BLOCKS, SessionId, Status};

/// A quarter of a core's buffers, as reads of whole objects: what a client with sixteen operations of 1 MiB in flight
/// asks for of a core with 64 MiB.
const DEEP: usize = 32;

fn ready(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    (c, conn)
}

/// A connection of another client, whose answers wait on node 0.
fn slow_reader(c: &mut Cluster, session: u64) -> ConnId {
    let conn = c.connect_without_hello(0);
    let session = SessionId(session);
    let hello = Hello { cluster: Some(CLUSTER), role: Role::Client, session, incarnation: 1, refused: 0 };
    c.send_frame(conn, hello_frame(&hello, 0).unwrap());
    c.wait("welcome", |c| c.welcomed.contains_key(&conn));
    c.world.borrow_mut().hold_answers(conn);
    conn
}

/// Asks for objects that were never written: each answer takes as much memory as any.
fn read_whole(c: &mut Cluster, conn: ConnId, count: usize) -> Vec<u64> {
    let mut header = Header { blocks: OBJECT_BLOCKS as u16, pg: PG, ..Header::new(FrameKind::Read, 0) };
    let read = |at| {
        header.object = object(1000 + at as u64);
        c.request(conn, header, None)
    };
    (0..count).map(read).collect()
}

fn used_part(c: &Cluster) -> f64 {
    let (used, all) = c.nodes[&0].env.arena.usage();
    used as f64 / all as f64
}

#[test]
fn a_reader_that_takes_its_answers_slowly_hinders_nobody_and_gets_them_all() {
    let (mut c, conn) = ready(50);
    let slow = slow_reader(&mut c, 6);
    let reads = read_whole(&mut c, slow, 1000);
    c.pass(20);
    assert!(used_part(&c) < 0.4, "{} of the buffers", used_part(&c));
    c.put(conn, 1, 0, 2);
    assert_eq!(c.get(conn, 1, 0), 2);
    let other = read_whole(&mut c, conn, 1);
    assert_eq!(c.status(other[0]), Status::Ok);
    // A few at a time.
    while reads.iter().any(|read| !c.replies.contains_key(read)) {
        assert!(c.world.borrow_mut().release_answers(slow, 8) > 0, "no more answers come");
        c.pass(2);
        assert!(used_part(&c) < 0.4, "{} of the buffers", used_part(&c));
    }
    assert!(reads.iter().all(|read| c.replies[read].header.status == Status::Ok));
    assert!(c.closed.is_empty());
    c.assert_idle(0);
}

#[test]
fn many_slow_readers_together_leave_room_for_writes_and_for_another_reader() {
    let (mut c, conn) = ready(51);
    for session in 0..20 {
        let slow = slow_reader(&mut c, 100 + session);
        read_whole(&mut c, slow, 50);
        c.pass(1);
    }
    c.pass(20);
    assert!(used_part(&c) < 0.4, "{} of the buffers", used_part(&c));
    c.put(conn, 1, 0, 2);
    assert_eq!(c.get(conn, 1, 0), 2);
}

#[test]
fn a_client_at_any_sensible_depth_waits_for_nothing() {
    let (mut c, _) = ready(52);
    let reader = slow_reader(&mut c, 6);
    // Two more than it has in flight: the last ones sent may not have been told of yet.
    read_whole(&mut c, reader, DEEP + 2);
    c.pass(20);
    assert_eq!(c.world.borrow_mut().release_answers(reader, usize::MAX), DEEP + 2);
}

#[test]
fn reads_that_wait_go_with_their_connection() {
    let (mut c, conn) = ready(53);
    let slow = slow_reader(&mut c, 6);
    read_whole(&mut c, slow, 1000);
    c.pass(20);
    c.world.borrow_mut().close(slow);
    c.world.borrow_mut().release_answers(slow, usize::MAX);
    c.pass(20);
    assert!(used_part(&c) < 0.01, "buffers are lost: {}", used_part(&c));
    let reader = slow_reader(&mut c, 7);
    let reads = read_whole(&mut c, reader, DEEP);
    c.pass(20);
    assert_eq!(c.world.borrow_mut().release_answers(reader, usize::MAX), DEEP);
    assert_eq!(c.status(reads[0]), Status::Ok);
    assert_eq!(c.get(conn, 1, 0), 1);
    c.world.borrow_mut().break_between(CLIENT, 0);
    c.pass(20);
    c.assert_idle(0);
}
