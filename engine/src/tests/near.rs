//! Members answer reads of images for the clients on their host.

use super::cluster::*;
use crate::PgState;
use crate::msg::{PgUpdate, ToData};
use crate::planted::Planted;
use reactor::ConnId;
use wire::*;

/// The origins of the reader's changes lie above this, and another client's below.
const OWN: u64 = 1_000;
const REFUSED: Result<u8, Status> = Err(Status::NotPrimary);

/// Each fails with one of the planted bugs.
#[cfg(feature = "planted")]
pub(super) const CASES: [fn(Planted); 4] = [foreign_change, lease_ends, epoch_ends, member_dropped];

/// A PG whose member 1 is sealed, with connections to its primary and to that member. The first block holds ones.
fn sealed(planted: Planted) -> (Cluster, ConnId, ConnId) {
    let mut c = Cluster::with(1, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, PgState::Clean);
    let (primary, member) = (c.dial(0, 1), c.dial(1, 1));
    c.put(primary, 0, 0, 1);
    c.lease(1, 60_000);
    await_member(&mut c, true);
    c.pass(1_100);
    assert_eq!(read(&mut c, member), Ok(1));
    (c, primary, member)
}

fn await_member(c: &mut Cluster, is_awaited: bool) {
    c.tell(1, ToData::Records { revision: Revision(1), is_awaited });
}

fn write(c: &mut Cluster, conn: ConnId, origin: u64, block: u32, fill: u8) -> u64 {
    let header = Header { object: object(0), block, blocks: 1, ..Header::new(FrameKind::Write, 0) }
        .with_origin(origin);
    c.request(conn, header, Some(vec![fill; BLOCK_BYTES]))
}

fn ask(c: &mut Cluster, member: ConnId) -> u64 {
    let header = Header { object: object(0), blocks: 1, slice: slice(1), ..Header::new(FrameKind::Read, 0) };
    c.request(member, header.with_own_changes(OWN, 2 * OWN), None)
}

fn read(c: &mut Cluster, member: ConnId) -> Result<u8, Status> {
    let read = ask(c, member);
    match c.status(read) {
        Status::Ok => Ok(c.byte_of(read)),
        status => Err(status),
    }
}

#[test]
fn a_client_reads_its_own_changes_from_a_member_at_once() {
    let (mut c, primary, member) = sealed(Planted::none());
    let done = write(&mut c, primary, OWN + 1, 0, 2);
    assert_eq!(c.status(done), Status::Ok);
    c.world.borrow_mut().hold(0, 2);
    write(&mut c, primary, OWN + 2, 1, 3);
    c.pass(20);
    assert_eq!(read(&mut c, member), Ok(2));
    assert_eq!(c.nodes[&1].core.shared.metrics.near_reads.get(), 2);
    c.assert_idle(1);
}

#[test]
fn a_change_of_another_client_or_one_given_up_keeps_reads_away_until_it_has_ended() {
    foreign_change(Planted::none());
}

fn foreign_change(planted: Planted) {
    for origin in [0, OWN, 2 * OWN + 1] {
        let (mut c, primary, member) = sealed(planted);
        // Shortly before a tick, so that two come before member 2 counts as out of reach.
        c.pass(700);
        c.world.borrow_mut().hold(0, 2);
        let open = write(&mut c, primary, origin, 0, 2);
        for _ in 0..6 {
            c.pass(220);
            assert_eq!(read(&mut c, member), REFUSED, "it may yet be undone");
        }
        c.world.borrow_mut().release(0, 2);
        assert_eq!(c.status(open), Status::Ok);
        c.pass(1_100);
        assert_eq!(read(&mut c, member), Ok(2));
    }
}

#[test]
fn a_member_answers_only_with_a_lease_and_while_primaries_would_wait_for_it() {
    lease_ends(Planted::none());
}

fn lease_ends(planted: Planted) {
    let (mut c, _, member) = sealed(planted);
    await_member(&mut c, false);
    assert_eq!(read(&mut c, member), REFUSED);
    await_member(&mut c, true);
    c.lease(1, 50);
    assert_eq!(read(&mut c, member), Ok(1));
    c.pass(50);
    assert_eq!(read(&mut c, member), REFUSED);
}

#[test]
fn a_seal_ends_with_its_epoch_and_comes_again_only_in_sync() {
    epoch_ends(Planted::none());
}

fn epoch_ends(planted: Planted) {
    let (mut c, _, member) = sealed(planted);
    c.decide(0, &[0, 1, 2], &[0, 2]);
    c.pass(2_100);
    assert_eq!(read(&mut c, member), REFUSED);
    c.recover(0);
    c.pass(1_100);
    assert_eq!(read(&mut c, member), Ok(1));
}

#[test]
fn an_epoch_serves_nothing_until_a_dropped_member_knows() {
    member_dropped(Planted::none());
}

fn member_dropped(planted: Planted) {
    // With the same primary, and with another one.
    for primary in [0, 2] {
        let (mut c, ..) = sealed(planted);
        let conn = c.dial(primary, 2);
        c.record = c.next_record(primary, &[0, 2], &[0, 2]);
        for node in [0, 2] {
            c.tell(node, ToData::Pg(PgUpdate { awaits_dropped: true, ..c.update() }));
            c.lease(node, 60_000);
        }
        let write = c.write(conn, 0, 0, 2);
        c.pass(1_200);
        assert!(!c.replies.contains_key(&write));
        c.announce();
        c.pass(20);
        assert_eq!(c.replies[&write].header.status, Status::Ok);
    }
}

#[test]
fn a_read_on_a_member_whose_disk_hangs_is_left_to_the_primary() {
    let (mut c, _, member) = sealed(Planted::none());
    c.disk(1, |disk| disk.hangs = true);
    let stuck = ask(&mut c, member);
    c.pass(2_100);
    assert_eq!(read(&mut c, member), REFUSED);
    assert_eq!(c.slice_failed(1), None, "before the disk is given up");
    c.pass(1_000 * u64::from(crate::config::DISK_TIMEOUT_S));
    assert_eq!(c.status(stuck), Status::NotPrimary);
}
