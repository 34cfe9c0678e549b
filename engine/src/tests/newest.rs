//! The newest state wins: disks that come back as they were, during a power cut of everything or before it.

use super::cluster::*;
use super::world::DiskMem;
use crate::planted::Planted;
use crate::{PgState, ToControl, ToData};
use engine_store::Presence;
use reactor::ConnId;
use wire::frame::FLAG_RESENT;
use wire::{Epoch, FrameKind, Header, Status};

const ALL: [usize; 3] = [0, 1, 2];

/// Those that see a deliberate bug each.
#[cfg(feature = "planted")]
pub(super) const ALL_CASES: [fn(Planted); 5] =
    [out_of_sync, forgotten_recovery, taken_over_and_sent_again, deleted, epochs_used_before];

pub(super) fn contents(c: &mut Cluster, node: usize) -> DiskMem {
    let mut copy = DiskMem::default();
    c.disk(node, |disk| {
        copy = DiskMem { blocks: disk.blocks.clone(), bytes: disk.bytes, ..DiskMem::default() }
    });
    copy
}

/// Every node loses its power; these disks are what they were when they were copied.
pub(super) fn power_cut(c: &mut Cluster, back: Vec<(usize, DiskMem)>) {
    ALL.iter().for_each(|node| c.crash(*node));
    for (node, copy) in back {
        c.disk(node, |disk| *disk = copy);
    }
    ALL.iter().for_each(|node| c.start(*node));
}

/// Three copies with a write that all have acknowledged.
fn written(seed: u64, planted: Planted) -> (Cluster, ConnId) {
    let mut c = Cluster::with(seed, planted);
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 1);
    (0..20).for_each(|n| c.put(conn, n, 0, 1));
    (c, conn)
}

/// A write of 9 to object 1 that only node 0 has, whose process ends then.
fn dies_with_a_write(c: &mut Cluster, conn: ConnId) {
    (1..3).for_each(|node| c.world.borrow_mut().hold(0, node));
    let before = c.presence(0, 1).version().unwrap().counter;
    for _ in 0..4 {
        c.write(conn, 1, 0, 9);
    }
    c.wait("one copy has it", |c| c.presence(0, 1).version().unwrap().counter == before + 4);
    c.pass(5);
    c.crash(0);
    (1..3).for_each(|node| c.world.borrow_mut().lose(0, node));
}

#[test]
fn an_older_copy_that_leads_takes_over_what_the_others_have() {
    for old in [vec![0], vec![0, 1], vec![0, 2], vec![1, 2]] {
        let (mut c, conn) = written(1, Planted::none());
        let back: Vec<_> = old.iter().map(|node| (*node, contents(&mut c, *node))).collect();
        (0..10).for_each(|n| c.put(conn, n, 0, 2));
        c.put(conn, 50, 3, 3);
        let request = c.delete(conn, 15);
        assert_eq!(c.status(request), Status::Ok);
        power_cut(&mut c, back);
        c.decide(0, &ALL, &ALL);
        let conn = c.dial(0, 1);
        let read = [5, 12, 15].map(|n| c.get(conn, n, 0));
        assert_eq!((read, c.get(conn, 50, 3)), ([2, 1, 0], 3), "put back: {old:?}");
        c.recover(0);
        // Tombstones are purged here a little earlier than there.
        c.wait("equal", |c| c.equal(&ALL));
    }
}

/// The only member that has an acknowledged write leaves before the primary has fetched it.
#[test]
fn an_object_is_not_read_while_the_holder_of_its_newest_state_is_away() {
    let (mut c, conn) = written(1, Planted::none());
    let back = [0, 1].map(|node| (node, contents(&mut c, node)));
    c.put(conn, 1, 0, 2);
    power_cut(&mut c, back.into());

    c.decide(0, &ALL, &ALL);
    c.wait("the fetch", |c| c.world.borrow().sent.contains(&(0, FrameKind::SubRead)));
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    c.pass(100);

    let conn = c.dial(0, 2);
    let read = c.read(conn, 1, 0);
    assert!(c.status(read).is_retryable());

    c.start(2);
    c.decide(0, &ALL, &[0, 1]);
    c.recover(0);
    assert_eq!(c.get(conn, 1, 0), 2);
}

/// What a dead primary had counted is more than what its successor has acknowledged.
#[test]
fn the_epoch_counts_before_the_counter() {
    let (mut c, conn) = written(2, Planted::none());
    dies_with_a_write(&mut c, conn);
    let back = contents(&mut c, 0);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    c.put(conn, 1, 0, 2);
    c.start(0);
    c.decide(1, &ALL, &[1, 2]);
    c.recover(1);
    power_cut(&mut c, vec![(0, back)]);
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 1);
    assert_eq!(c.get(conn, 1, 0), 2);
}

/// A write that readers have seen was not made.
fn out_of_sync(planted: Planted) {
    let (mut c, conn) = written(3, planted);
    dies_with_a_write(&mut c, conn);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 1);
    c.start(0);
    c.decide(2, &ALL, &[1, 2]);
    let conn = c.dial(2, 1);
    assert_eq!(c.get(conn, 1, 0), 1);
}

#[test]
fn a_member_out_of_sync_does_not_compete() {
    out_of_sync(Planted::none());
}

/// The same, and the member forgets that it was made equal.
fn forgotten_recovery(planted: Planted) {
    let (mut c, conn) = written(4, planted);
    dies_with_a_write(&mut c, conn);
    let back = contents(&mut c, 0);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 1);
    c.start(0);
    c.decide(1, &ALL, &[1, 2]);
    c.recover(1);
    power_cut(&mut c, vec![(0, back)]);
    c.decide(1, &ALL, &ALL);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 1);
}

#[test]
fn what_was_undone_stays_so_when_a_member_forgets_it() {
    forgotten_recovery(Planted::none());
}

/// A primary without a change takes it over from a member, another client writes, the change is sent again.
fn taken_over_and_sent_again(planted: Planted) {
    const FIRST: u64 = 0x1111;
    let write = |c: &mut Cluster, conn, fill, origin, flags| {
        let mut header = Header::new(FrameKind::Write, 0);
        header.object = object(1);
        header = Header { blocks: 1, flags, ..header }.with_origin(origin);
        c.request(conn, header, Some(vec![fill; 4096]))
    };
    let (mut c, conn) = written(5, planted);
    c.world.borrow_mut().hold(0, 1);
    write(&mut c, conn, 2, FIRST, 0);
    c.wait("one member has it", |c| c.presence(2, 1).version().unwrap().counter == 2);
    c.pass(5);
    c.crash(0);
    c.world.borrow_mut().lose(0, 1);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 2, "the newest state of the members in sync");
    c.put(conn, 1, 0, 3);
    let again = write(&mut c, conn, 2, FIRST, FLAG_RESENT);
    assert_eq!(c.status(again), Status::Ok);
    assert_eq!(c.get(conn, 1, 0), 3, "the other client's write was undone");
}

#[test]
fn a_change_that_was_taken_over_is_recognised_when_it_is_sent_again() {
    taken_over_and_sent_again(Planted::none());
}

/// An object is deleted, and a disk comes back as it was before.
fn deleted(planted: Planted) {
    let mut c = Cluster::with(6, planted);
    c.tombstones_s = 60;
    ALL.iter().for_each(|node| c.crash(*node));
    ALL.iter().for_each(|node| c.start(*node));
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let back = contents(&mut c, 2);
    let request = c.delete(conn, 1);
    assert_eq!(c.status(request), Status::Ok);
    c.wait_state(0, PgState::Clean);
    c.pass(20_000);
    power_cut(&mut c, vec![(2, back)]);
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 1);
    assert_eq!(c.get(conn, 1, 0), 0, "deleted");
}

#[test]
fn a_deleted_object_stays_so_when_a_disk_goes_back() {
    deleted(Planted::none());
}

/// Made again after everything forgot it, an object begins to count at one. A disk comes back with the tombstone.
#[test]
fn an_object_that_was_made_again_is_newer_than_its_tombstone() {
    let (mut c, conn) = written(7, Planted::none());
    (0..5).for_each(|n| c.put(conn, 1, n, 2));
    let request = c.delete(conn, 1);
    assert_eq!(c.status(request), Status::Ok);
    let back = contents(&mut c, 2);
    c.wait("purged", |c| ALL.iter().all(|node| c.presence(*node, 1) == Presence::Absent));
    c.put(conn, 1, 0, 3);
    power_cut(&mut c, vec![(2, back)]);
    c.decide(2, &ALL, &ALL);
    let conn = c.dial(2, 1);
    assert_eq!(c.get(conn, 1, 0), 3);
}

/// The metadata has gone back: its next epochs are in use on the disks.
fn epochs_used_before(planted: Planted) {
    let (mut c, _) = written(8, planted);
    for n in 0..5 {
        c.decide(0, &ALL, &ALL);
        let conn = c.dial(0, 2 + n);
        c.put(conn, 1, 0, 2);
    }
    let highest = c.presence(1, 1).version().unwrap();
    power_cut(&mut c, Vec::new());
    c.record.epoch = Epoch(1);
    c.decide(0, &ALL, &ALL);
    c.wait_state(0, PgState::Clean);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 3);
    assert!(c.presence(2, 1).version().unwrap() > highest, "versions never fall");
}

#[test]
fn epochs_are_not_used_twice_when_the_metadata_goes_back() {
    epochs_used_before(Planted::none());
}

/// One object cannot be had for a moment: its clients wait, those of others do not.
#[test]
fn what_is_not_divergent_is_served_at_once() {
    let (mut c, conn) = written(9, Planted::none());
    let back = [0, 1].map(|node| (node, contents(&mut c, node)));
    c.put(conn, 1, 0, 2);
    power_cut(&mut c, back.into());
    c.decide(0, &ALL, &ALL);
    let serves = |c: &Cluster| {
        c.nodes[&0].core.pgs.iter().any(|(_, pg)| pg.primary.as_ref().is_some_and(|p| p.peering.has_served()))
    };
    c.wait("active", |c| serves(c));
    c.world.borrow_mut().hold(2, 0);
    let conn = c.dial(0, 1);
    let divergent = c.read(conn, 1, 0);
    assert_eq!(c.get(conn, 2, 0), 1);
    assert!(!c.replies.contains_key(&divergent));
    c.world.borrow_mut().release(2, 0);
    assert_eq!(c.status(divergent), Status::Ok);
    assert_eq!(c.byte_of(divergent), 2);
}

/// A copy that lacks much does not lead: what it has yet to take over would be lost with the others, and nobody would know.
#[test]
fn a_copy_that_lacks_much_gives_way() {
    let (mut c, conn) = written(10, Planted::none());
    let back = contents(&mut c, 0);
    (0..200).for_each(|n| c.put(conn, n, 0, 2));
    power_cut(&mut c, vec![(0, back)]);
    c.decide(0, &ALL, &ALL);
    let is_behind = |msg: &ToControl| matches!(msg, ToControl::Behind { slice: old, .. } if *old == slice(0));
    c.wait("gives way", |c| c.told().iter().any(|(_, msg)| is_behind(msg)));
    c.decide(1, &ALL, &[1, 2]);
    c.recover(1);
    assert!(c.equal(&ALL));
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 150, 0), 2);
}

/// The same of a copy that does not lead: the record must not call it in sync for long.
#[test]
fn a_member_that_lacks_much_leaves_the_set_in_sync() {
    let (mut c, conn) = written(11, Planted::none());
    let back = contents(&mut c, 2);
    (0..200).for_each(|n| c.put(conn, n, 0, 2));
    power_cut(&mut c, vec![(2, back)]);
    c.tell(0, ToData::Settings(placement::Settings { norecover: true, ..Default::default() }));
    c.decide(0, &ALL, &ALL);
    let is_out = |msg: &ToControl| matches!(msg, ToControl::OutOfSync { slice: old, .. } if *old == slice(2));
    c.wait("leaves", |c| c.told().iter().any(|(_, msg)| is_out(msg)));
}

/// The only newest copy has a bad block. Where the others are older nobody was told of the change, so theirs will do.
#[test]
fn a_newest_state_with_a_bad_block_is_repaired_from_older_ones() {
    let (mut c, conn) = written(12, Planted::none());
    c.world.borrow_mut().hold(0, 1);
    c.write(conn, 1, 1, 0x5b);
    c.wait("one member has it", |c| c.presence(2, 1).version().unwrap().counter == 2);
    c.pass(5);
    c.crash(0);
    c.world.borrow_mut().lose(0, 1);
    assert_eq!(super::data::damage(&c, 2, 1), 20);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (1, 0x5b));
}

/// Every complete copy is lost. Node 0 missed the last writes; nodes 1 and 2 were put back to before and after it left.
#[test]
fn members_that_are_merged_compete_and_bring_back_nothing_that_was_purged() {
    let (mut c, conn) = written(11, Planted::none());
    let early = contents(&mut c, 1);
    let request = c.delete(conn, 15);
    assert_eq!(c.status(request), Status::Ok);
    c.wait("purged", |c| ALL.iter().all(|node| c.presence(*node, 15) == Presence::Absent));
    c.put(conn, 1, 0, 2);
    let whole_at = Some(c.record.epoch);
    c.decide(2, &[2], &[2]);
    let conn = c.dial(2, 1);
    c.put(conn, 2, 0, 3);
    c.put(conn, 50, 0, 3);
    power_cut(&mut c, vec![(1, early)]);
    let record = c.next_record(0, &ALL, &[0]);
    c.record = placement::PgRecord { merging: vec![slice(1), slice(2)], whole_at, ..record };
    c.announce();
    c.lease(0, c.lease_ms);
    let conn = c.dial(0, 1);
    assert_eq!([1, 2, 3, 15, 50].map(|n| c.get(conn, n, 0)), [2, 3, 1, 0, 3]);
    c.recover(0);
    c.wait("equal", |c| c.equal(&ALL));
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_seen_by_its_case() {
    use crate::planted::Bug::*;
    let bugs = [OutOfSyncCompetes, UndoneWithoutStamp, LeaveOriginsBehind, PurgeAtOnce, ReuseEpochs];

    for (bug, case) in bugs.into_iter().zip(ALL_CASES) {
        case(Planted::none());
        assert!(std::panic::catch_unwind(|| case(Planted::with(bug))).is_err(), "{} is missed", bug.name());
    }
}
