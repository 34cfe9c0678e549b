//! Blocks that went bad, while the copies that could repair them are away, behind, or bad elsewhere.

use super::cluster::*;
use super::data::damage;
use crate::config::LOST_LOOK_MS;
use crate::disk_health::READ_ERRORS_MAX;
use crate::primary::state::damage::DAMAGED_OBJECTS_MAX;
use crate::slab::Key;
use crate::ticket;
use crate::{PgState, ToControl, ToData};
use placement::ScrubDepth;
use reactor::{ConnId, Mono};
use wire::frame::FLAG_RESENT;
use wire::{FrameKind, Header, Status};

/// A change that only one copy has, sent again; before it is answered that copy turns out to be bad, and an older one
/// takes its place: then the change has not been made.
#[test]
fn a_second_try_is_carried_out_when_a_repair_has_undone_the_first() {
    const FIRST: u64 = 0x1111;
    let mut c = Cluster::new(31);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.put(conn, 1, 1, 0x5a);
    let mut header = Header::new(FrameKind::Write, 0);
    header.object = object(1);
    header = Header { blocks: 1, ..header }.with_origin(FIRST);
    c.world.borrow_mut().hold(0, 2);
    c.request(conn, header, Some(vec![2; 4096]));
    c.wait("one member has it", |c| c.presence(1, 1).version().unwrap().counter == 3);
    c.pass(5);
    c.crash(0);
    c.world.borrow_mut().lose(0, 2);
    assert_eq!(damage(&c, 1, 2), 1);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 2);
    header.flags = FLAG_RESENT;
    let again = c.request(conn, header, Some(vec![2; 4096]));
    assert_eq!(c.status(again), Status::Ok);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (2, 0x5a), "answered, so it has to be there");
    assert!(c.equal(&[1, 2]));
}

/// The last copy of an object has a bad block, and others are to get it.
#[test]
fn a_block_that_is_bad_in_the_last_copy_can_be_written_and_does_not_hold_up_the_object() {
    let mut c = Cluster::new(32);
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 1);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    c.decide(0, &[0, 1, 2], &[0]);
    c.pass(100);
    c.put(conn, 1, 2, 3);
    assert_eq!((c.get(conn, 1, 1), c.get(conn, 1, 2)), (1, 3));
    let bad = c.read(conn, 1, 0);
    assert_eq!(c.status(bad), Status::Corrupt);
    c.put(conn, 1, 0, 2);
    assert_eq!(c.get(conn, 1, 0), 2);
    c.recover(0);
    assert!(c.equal(&[0, 1, 2]));
}

/// What could repair the block comes back in a moment: the client waits for that, as for any failover.
#[test]
fn a_bad_block_is_no_error_while_a_good_copy_is_only_away() {
    let mut c = Cluster::new(33);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    c.crash(1);
    c.crash(2);
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::NotActive);
    c.start(1);
    c.decide(0, &[0, 1], &[0, 1]);
    c.wait("repaired", |c| {
        let read = c.read(conn, 1, 0);
        c.status(read) == Status::Ok && c.byte_of(read) == 0x5a
    });
}

/// The same for a member that is back and still lacks other objects: this one it has.
#[test]
fn a_member_that_is_still_recovered_repairs_what_it_has() {
    let mut c = Cluster::new(34);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.crash(1);
    c.decide(0, &[0, 2], &[0, 2]);
    (2..10).for_each(|n| c.put(conn, n, 0, 1));
    c.start(1);
    let settings = placement::Settings { norecover: true, ..Default::default() };
    c.tell(0, ToData::Settings(settings));
    c.decide(0, &[0, 1, 2], &[0, 2]);
    c.wait_state(0, PgState::Recovering);
    c.crash(2);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    let read = c.read(conn, 1, 0);
    c.pass(100);
    // What repairs it is a change, and continues without the dead member when the record does.
    c.decide(0, &[0, 1], &[0]);
    assert_eq!((c.status(read), c.byte_of(read)), (Status::Ok, 0x5a));
}

/// Three copies, each with another bad block.
#[test]
fn copies_that_are_bad_in_different_places_repair_each_other() {
    let mut c = Cluster::new(35);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    for (block, fill) in [(0, 0x5a), (9, 0x5b), (30, 0x5c), (31, 7)] {
        c.put(conn, 1, block, fill);
    }
    for (node, fill) in [(0, 0x5a), (1, 0x5b), (2, 0x5c)] {
        assert_eq!(damage(&c, node, fill), 1);
    }
    c.tell(0, ToData::Scrub { pg: PG, depth: ScrubDepth::Deep });
    c.wait("scrubbed", |c| c.told().iter().any(|(_, msg)| matches!(msg, ToControl::Scrubbed(_))));
    assert_eq!([0, 9, 30, 31].map(|block| c.get(conn, 1, block)), [0x5a, 0x5b, 0x5c, 7]);
    c.wait_state(0, PgState::Clean);
    for primary in [1, 2] {
        c.decide(primary, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(primary, 1);
        assert_eq!([0, 9, 30, 31].map(|block| c.get(conn, 1, block)), [0x5a, 0x5b, 0x5c, 7]);
    }
    c.assert_idle(2);
}

/// A placement group is rebuilt from its last copy, which has a bad block: that one is lost, and everything else has copies
/// again. Whoever is primary by then gives an error for it, and never zeroes.
#[test]
fn a_lost_block_does_not_keep_the_rest_from_having_copies() {
    let mut c = Cluster::new(36);
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    (1..9).for_each(|n| c.put(conn, n, 1, 1));
    assert_eq!(damage(&c, 0, 0x5a), 1);
    c.lease_ms = 600_000;
    c.decide(0, &[0, 1, 2], &[0]);
    c.pass(20_000);
    c.obey_in_sync();
    assert_eq!(c.record.in_sync.len(), 1, "a device that reads nothing for a moment has lost nothing");
    c.pass(60_000);
    c.wait("in sync", |c| {
        c.obey_in_sync();
        c.record.in_sync.len() == 3
    });
    assert!(c.equal(&[0, 1, 2]));
    c.crash(0);
    c.crash(1);
    // What is in its log, too.
    c.crash(2);
    c.start(2);
    c.decide(2, &[2], &[2]);
    let conn = c.dial(2, 2);
    assert_eq!(c.get(conn, 1, 1), 1);
    let lost = c.read(conn, 1, 0);
    assert_eq!(c.status(lost), Status::Corrupt);
    c.put(conn, 1, 0, 3);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (3, 1));
}

/// The primary remembers a bounded number of lost objects. Those that members have been given make room for others.
#[test]
fn a_lost_block_does_not_keep_the_rest_from_having_copies_however_many_were_lost_before() {
    let mut c = Cluster::new(43);
    c.lease_ms = 3_600_000;
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 1);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    let now = Mono(c.world.borrow().now);
    let core = &mut c.nodes.get_mut(&0).unwrap().core;
    let pg = core.pg_key(PG).unwrap();
    let damage = &mut core.pgs.get_mut(pg).unwrap().primary.as_mut().unwrap().damage;
    (0..DAMAGED_OBJECTS_MAX as u64)
        .for_each(|n| damage.record_loss(&mut core.work.damaged, now, object(100 + n), 1));
    c.decide(0, &[0, 1, 2], &[0]);
    c.pass(125_000);
    c.wait("in sync", |c| {
        c.obey_in_sync();
        c.record.in_sync.len() == 3
    });
    assert!(c.equal(&[0, 1, 2]));
}

/// Who holds a mark in a lost block's place has a healthy disk, however often the block is wanted or scrubbed.
#[test]
fn a_lost_block_speaks_against_no_disk_that_was_only_told_of_it() {
    let mut c = Cluster::new(42);
    c.lease_ms = 3_600_000;
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    c.decide(0, &[0, 1, 2], &[0]);
    c.pass(60_000);
    c.wait("in sync", |c| {
        c.obey_in_sync();
        c.record.in_sync.len() == 3
    });
    let errors = |c: &Cluster, node: usize| c.nodes[&node].core.shared.slices[0].watch.errors();
    for _ in 0..3 {
        let read = c.read(conn, 1, 0);
        assert_eq!(c.status(read), Status::Corrupt);
        assert_eq!((errors(&c, 1), errors(&c, 2)), (0, 0));
        c.pass(LOST_LOOK_MS);
    }
    c.tell(0, ToData::Scrub { pg: PG, depth: ScrubDepth::Deep });
    c.wait("scrubbed", |c| c.told().iter().any(|(_, msg)| matches!(msg, ToControl::Scrubbed(_))));
    assert_eq!((errors(&c, 1), errors(&c, 2)), (0, 0));
    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(1, 2);
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::Corrupt);
    assert_eq!((errors(&c, 1), errors(&c, 2)), (0, 0));
}

/// A disk that reads nothing for a moment is not a loss: its object goes to the others when it reads again.
#[test]
fn a_last_copy_that_cannot_be_read_for_a_moment_is_passed_on_whole() {
    let mut c = Cluster::new(37);
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.disk(0, |disk| disk.unreadable = Some(reactor::DiskError::Io(5)));
    c.lease_ms = 600_000;
    c.decide(0, &[0, 1, 2], &[0]);
    c.pass(5_000);
    c.disk(0, |disk| disk.unreadable = None);
    c.pass(60_000);
    c.recover(0);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 0x5a);
}

/// One bad block that somebody keeps asking for is one bad block.
#[test]
fn a_block_that_is_bad_on_all_copies_and_wanted_again_and_again_takes_no_disk_out() {
    let mut c = Cluster::new(46);
    c.lease_ms = 3_600_000;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    (0..3).for_each(|node| assert_eq!(damage(&c, node, 0x5a), 1));
    for _ in 0..2 * READ_ERRORS_MAX {
        let read = c.read(conn, 1, 0);
        assert_eq!(c.status(read), Status::Corrupt);
        c.pass(LOST_LOOK_MS);
    }
    assert_eq!([0, 1, 2].map(|node| c.slice_failed(node)), [None, None, None]);
}

/// Of the write that only one of the copies that differ has.
pub(super) const ORIGIN: u64 = 0x2222;

/// A write to block 2 as its client sends it, and sends it again.
pub(super) fn write_with_origin(c: &mut Cluster, conn: ConnId, flags: u8, fill: u8) -> u64 {
    let mut header = Header::new(FrameKind::Write, 0);
    header.object = object(1);
    header = Header { block: 2, blocks: 1, flags, ..header }.with_origin(ORIGIN);
    c.request(conn, header, Some(vec![fill; 4096]))
}

/// The primary has a bad block, and one write more than the other copy, which nobody was told of.
pub(super) fn differing_copies(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 0x5b);
    c.world.borrow_mut().hold(0, 2);
    write_with_origin(&mut c, conn, 0, 3);
    c.wait("one member has it", |c| c.presence(1, 1).version().unwrap().counter == 3);
    c.pass(5);
    c.crash(0);
    c.world.borrow_mut().lose(0, 2);
    assert_eq!(damage(&c, 1, 0x5a), 1);
    c.tell(1, ToData::Settings(placement::Settings { norecover: true, ..Default::default() }));
    c.decide(1, &[1, 2], &[1, 2]);
    c.wait_state(1, PgState::DegradedRecovering);
    let conn = c.dial(1, 2);
    (c, conn)
}

/// Waits for a write to a block of an object as its client does, which sends it again when nobody knows what became of it.
pub(super) fn end_write(c: &mut Cluster, conn: ConnId, mut write: u64, (index, block): (u64, u32), fill: u8) {
    c.wait("written", |c| {
        let status = c.status(write);
        assert!(matches!(status, Status::Ok | Status::Unknown | Status::NotActive), "{status}");
        if status != Status::Ok {
            write = c.write(conn, index, block, fill);
        }
        status == Status::Ok
    });
}

/// Reads the block until it is there; nobody may call it lost meanwhile.
pub(super) fn wait_for_block(c: &mut Cluster, conn: ConnId, fill: u8) {
    c.wait("repaired", |c| {
        let read = c.read(conn, 1, 0);
        assert_ne!(c.status(read), Status::Corrupt);
        c.status(read) == Status::Ok && c.byte_of(read) == fill
    });
}

/// The only good copy of a block is on a member that differs in something nobody was told of, and whose connection is
/// down for a moment. A mark in its place would destroy it.
#[test]
fn a_good_block_on_a_member_that_differs_and_is_away_is_not_called_lost() {
    let (mut c, conn) = differing_copies(38);
    c.world.borrow_mut().hold(2, 1);
    c.world.borrow_mut().break_between(1, 2);
    c.pass(1);
    let read = c.read(conn, 1, 0);
    c.pass(20);
    c.world.borrow_mut().release(2, 1);
    assert_eq!(c.status(read), Status::NotActive);
    wait_for_block(&mut c, conn, 0x5a);
}

/// Neither copy is good as a whole, and nobody knows which blocks the one is behind in: only changes that were never
/// acknowledged, so any good block will do.
#[test]
fn copies_that_differ_in_what_nobody_was_told_of_repair_each_other() {
    let (mut c, conn) = differing_copies(45);
    assert_eq!(damage(&c, 2, 0x5b), 1);
    c.tell(1, ToData::Settings(placement::Settings::default()));
    wait_for_block(&mut c, conn, 0x5a);
    assert_eq!(c.get(conn, 1, 1), 0x5b);
    assert!(c.equal(&[1, 2]));
    c.decide(2, &[1, 2], &[1, 2]);
    let conn = c.dial(2, 1);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (0x5a, 0x5b));
}

/// The same for one that is there and has as many reads as it can take.
#[test]
fn a_good_block_on_a_member_that_is_busy_is_not_called_lost() {
    let (mut c, conn) = differing_copies(39);
    c.disk(2, |disk| disk.slow_ns = 1_000_000);
    let store = c.nodes.get_mut(&2).unwrap().core.shared.slices[0].store.as_deref_mut().unwrap();
    let ticket = Key::NONE.tagged(ticket::NONE);
    while store.read(ticket, object(1), 0, 1).is_ok() {}
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::NotActive);
    wait_for_block(&mut c, conn, 0x5a);
}

/// The question for a block is lost with its connection: it is asked again.
#[test]
fn a_member_that_reconnects_is_asked_for_the_block_again() {
    let mut c = Cluster::new(40);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 0x5b);
    assert_eq!((damage(&c, 0, 0x5a), damage(&c, 1, 0x5b)), (1, 1));
    let read = c.read(conn, 1, 0);
    let asked = |c: &Cluster| c.nodes[&0].core.work.fetches.iter().any(|(_, fetch)| fetch.asks(slice(1)));
    c.wait("the question", |c| asked(c));
    c.world.borrow_mut().break_between(0, 1);
    assert_eq!(c.status(read), Status::Ok);
    assert_eq!(c.byte_of(read), 0x5a);
}

/// Of two copies one restarts with a write on its way to it, and the other one has a bad block: that the write can end, the
/// object has to be sent as a whole.
fn a_write_ends_although_the_primary_cannot_read(fill: u8) {
    let mut c = Cluster::new(44);
    c.copies = 2;
    c.record.target = vec![slice(0), slice(1)];
    c.decide_for(&[0, 1], 0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 1);
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(conn, 1, 1, 0x5b);
    c.wait("the primary has it", |c| c.presence(0, 1).version().unwrap().counter == 3);
    c.pass(5);
    c.crash(1);
    c.world.borrow_mut().lose(0, 1);
    assert_eq!(damage(&c, 0, fill), 1);
    c.start(1);
    c.announce();
    end_write(&mut c, conn, write, (1, 1), 0x5b);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (0x5a, 0x5b));
    c.wait_state(0, PgState::Clean);
    c.decide_for(&[0, 1], 1, &[0, 1], &[0, 1]);
    let conn = c.dial(1, 1);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (0x5a, 0x5b));
}

#[test]
fn a_block_from_before_the_changes_in_flight_is_taken_from_a_copy_that_lacks_them() {
    a_write_ends_although_the_primary_cannot_read(0x5a);
}

#[test]
fn a_block_of_a_change_in_flight_is_taken_from_the_change() {
    a_write_ends_although_the_primary_cannot_read(0x5b);
}

/// A write waits for a copy that dies; the only member left is still being recovered, and the primary has a bad block
/// elsewhere in the object. `old`: that member has an old state of it, where the block was another one.
fn a_write_loses_its_other_copy(seed: u64, old: bool, min_copies: u8) {
    let mut c = Cluster::new(seed);
    c.min_copies = min_copies;
    c.lease_ms = 600_000;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, if old { 1 } else { 2 }, 0, 0x11);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 1);
    c.start(2);
    c.tell(0, ToData::Settings(placement::Settings { norecover: true, ..Default::default() }));
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::Recovering);
    c.world.borrow_mut().hold(0, 1);
    let before = c.presence(0, 1);
    let write = c.write(conn, 1, 1, 2);
    c.wait("the primary has it", |c| c.presence(0, 1) != before);
    c.pass(5);
    c.crash(1);
    c.world.borrow_mut().lose(0, 1);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    c.decide(0, &[0, 2], &[0]);
    end_write(&mut c, conn, write, (1, 1), 2);
    let copies = [0, 2].iter().filter(|node| c.presence(**node, 1) == c.presence(0, 1)).count();
    assert!(copies >= usize::from(min_copies), "answered with {copies} copies");
    c.put(conn, 1, 2, 3);
    assert_eq!((c.get(conn, 1, 1), c.get(conn, 1, 2)), (2, 3));
    let lost = c.read(conn, 1, 0);
    assert_eq!(c.status(lost), Status::Corrupt);
    c.put(conn, 1, 0, 4);
    assert_eq!(c.get(conn, 1, 0), 4);
}

#[test]
fn a_write_ends_although_a_block_is_lost_and_a_recovering_member_has_an_older_one() {
    a_write_loses_its_other_copy(47, true, 1);
}

#[test]
fn a_write_ends_although_a_block_is_lost_and_a_recovering_member_has_nothing() {
    a_write_loses_its_other_copy(48, false, 1);
}

#[test]
fn a_write_beside_a_lost_block_is_answered_with_as_many_copies_as_the_pool_wants() {
    a_write_loses_its_other_copy(49, true, 2);
    a_write_loses_its_other_copy(50, false, 2);
}
