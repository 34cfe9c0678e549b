//! Requests that wait for their image's window. The simulator has the rates.

use super::cluster::{Cluster, object};
use crate::msg::ToData;
use engine_store::Presence;
use reactor::ConnId;
use wire::{BLOCK_BYTES, FrameKind, Header, ImageId, OBJECT_BLOCKS, ObjectId, Status};

const STREAM: u64 = 32;

fn write(c: &mut Cluster, conn: ConnId, object: ObjectId, blocks: usize) -> u64 {
    let header = Header { object, blocks: blocks as u16, ..Header::new(FrameKind::Write, 0) };
    c.request(conn, header, Some(vec![7; blocks * BLOCK_BYTES]))
}

fn write_neighbour(c: &mut Cluster, conn: ConnId) -> u64 {
    write(c, conn, ObjectId { image: ImageId(2), ..object(0) }, 1)
}

/// Large writes that cannot end, since a member gets none of them. Another image was written `pause_ms` before.
fn stream(pause_ms: u64) -> (Cluster, ConnId, Vec<u64>) {
    let mut c = Cluster::new(60);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let neighbour = write_neighbour(&mut c, conn);
    assert_eq!(c.status(neighbour), Status::Ok);
    c.pass(pause_ms);

    c.world.borrow_mut().hold(0, 1);
    let writes = (0..STREAM).map(|index| write(&mut c, conn, object(index), OBJECT_BLOCKS)).collect();
    c.pass(20);
    (c, conn, writes)
}

fn held(c: &Cluster) -> u64 {
    c.nodes[&0].core.shared.fairness.held() as u64
}

#[test]
fn an_image_that_is_alone_again_is_not_throttled() {
    let (c, ..) = stream(300);
    assert_eq!(held(&c), 0);
}

#[test]
fn a_neighbour_overtakes_a_stream_even_if_buffers_are_scarce() {
    let (mut c, conn, writes) = stream(1);
    let arena = c.nodes[&0].env.arena.clone();
    let mut ballast = Vec::new();
    while arena.usage().0 <= arena.usage().1 / 16 * 9 {
        ballast.push(arena.alloc(BLOCK_BYTES).unwrap());
    }

    let surplus = write(&mut c, conn, object(STREAM), OBJECT_BLOCKS);
    let neighbour = write_neighbour(&mut c, conn);
    assert_eq!(c.status(surplus), Status::Busy);
    c.pass(2);
    c.world.borrow_mut().release(0, 1);
    assert_eq!(c.status(neighbour), Status::Ok);
    assert!(held(&c) > 0);

    assert!(writes.into_iter().all(|write| c.status(write) == Status::Ok));
    c.assert_idle(0);
}

#[test]
fn operations_that_hang_do_not_hold_up_their_image() {
    let (mut c, ..) = stream(1);
    assert!(held(&c) > 0);
    c.pass(150);
    assert_eq!(held(&c), 0);
    assert_ne!(c.presence(0, STREAM - 1), Presence::Absent);
}

#[test]
fn held_writes_of_a_fenced_connection_are_never_made() {
    let (mut c, ..) = stream(1);
    c.dial(0, 2);
    c.world.borrow_mut().release(0, 1);
    c.pass(20);
    assert_eq!(held(&c), 0);
    assert_eq!(c.presence(0, STREAM - 1), Presence::Absent);
}

#[test]
fn a_core_that_stops_refuses_what_it_holds() {
    let (mut c, _, writes) = stream(1);
    c.tell(0, ToData::Stop);
    c.pass(5);
    assert_eq!(c.replies[writes.last().unwrap()].header.status, Status::ShuttingDown);
}
