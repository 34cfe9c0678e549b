//! All drives in sync forget their last writes at a power cut, and a member that has them boots late.

use super::cluster::*;
use super::images::{resize, truncate};
use super::layers::{read_snapshot, register, settle, snapshot, tell_layers};
use super::newest::contents;
use crate::msg::{LayerChange, Record, ToControl};
use crate::planted::Planted;
use engine_store::Presence;
use placement::PgRecord;
use placement::absentee::{ABSENTEES_MAX, AbsenteeUpdate};
use placement::late::{ConflictChoice, LATE_LISTED_MAX, ObjectList, Resolution};
use reactor::ConnId;
use wire::{Epoch, ImageId, Layer, OBJECT_BYTES, SliceId, Status};

const ALL: [usize; 3] = [0, 1, 2];
const OLD: u8 = 1;
const FORGOTTEN: u8 = 2;
const SINCE: u8 = 3;
/// By then every slice has stored that nothing is in flight.
const REST_MS: u64 = 2_500;

/// The next record, as the director completes it. The first member in sync leads.
pub(super) fn successor(c: &Cluster, acting: &[usize], in_sync: &[usize]) -> PgRecord {
    let PgRecord { target, whole_at, absentees, .. } = c.record.clone();
    PgRecord { target, whole_at, absentees, ..c.next_record(in_sync[0], acting, in_sync) }.after(&c.record)
}

pub(super) fn lead(c: &mut Cluster, acting: &[usize], in_sync: &[usize]) -> ConnId {
    c.record = successor(c, acting, in_sync);
    c.announce();
    c.lease(in_sync[0], 60_000);
    c.obey_late();

    let now = c.world.borrow().now;
    c.dial(in_sync[0], now)
}

fn restart_all(c: &mut Cluster) {
    let nodes = Vec::from_iter(c.nodes.keys().copied());
    nodes.iter().for_each(|node| c.crash(*node));
    nodes.iter().for_each(|node| c.start(*node));
}

fn replicated() -> (Cluster, ConnId) {
    replicated_with(Planted::none())
}

fn replicated_with(planted: Planted) -> (Cluster, ConnId) {
    let mut c = Cluster::with(1, planted);
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 1);
    (c, conn)
}

/// All nodes restart, and the `forgetful` ones lose what `work` does.
fn roll_back(c: &mut Cluster, forgetful: &[usize], work: impl FnOnce(&mut Cluster)) {
    c.pass(REST_MS);
    let disks = Vec::from_iter(forgetful.iter().map(|node| contents(c, *node)));
    work(c);

    let nodes = Vec::from_iter(c.nodes.keys().copied());
    nodes.iter().for_each(|node| c.crash(*node));
    for (node, old) in forgetful.iter().zip(disks) {
        c.disk(*node, |disk| *disk = old);
    }
    nodes.iter().for_each(|node| c.start(*node));
}

/// Writes the objects below 5. Then the `forgetful` nodes lose what `work` does, and continue alone.
fn forget(
    (mut c, conn): (Cluster, ConnId),
    forgetful: &[usize],
    work: impl FnOnce(&mut Cluster, ConnId),
) -> (Cluster, ConnId) {
    (0..5).for_each(|n| c.put(conn, n, 0, OLD));
    roll_back(&mut c, forgetful, |c| work(c, conn));

    let conn = lead(&mut c, forgetful, forgetful);
    assert_eq!(c.get(conn, 0, 0), OLD);
    (c, conn)
}

fn overwrite(c: &mut Cluster, conn: ConnId) {
    (0..4).for_each(|n| c.put(conn, n, 0, FORGOTTEN));
}

fn indexes(list: &ObjectList) -> Vec<u64> {
    list.objects.iter().map(|object| object.index).collect()
}

/// What `pg resolve` does for node 2.
fn resolve(c: &mut Cluster, choice: ConflictChoice) -> ConnId {
    resolve_with_volumes(c, choice, &[])
}

fn resolve_with_volumes(c: &mut Cluster, choice: ConflictChoice, volumes: &[ImageId]) -> ConnId {
    c.record.epoch.0 += 1;
    let epoch = Epoch(c.record.epoch.0 + 1);
    let volumes = volumes.iter().map(|volume| (*volume, epoch)).collect();
    let copy = c.late.get_mut(&slice(2)).unwrap();
    let objects = std::mem::take(&mut copy.kept).objects;
    copy.restored = ObjectList::default();
    copy.resolution = Some(Resolution { choice, epoch, objects, volumes });
    lead(c, &ALL, &[0, 1])
}

#[test]
fn forgotten_changes_come_back_from_a_former_member_or_primary() {
    for (forgetful, late) in [([0, 1], 2), ([1, 2], 0)] {
        let (mut c, _) = forget(replicated(), &forgetful, |c, conn| {
            c.put(conn, 0, 0, FORGOTTEN);
            c.put(conn, 9, 0, FORGOTTEN);
            let request = c.delete(conn, 1);
            assert_eq!(c.status(request), Status::Ok);
        });

        let conn = lead(&mut c, &ALL, &forgetful);
        assert_eq!([0, 1, 2, 9].map(|n| c.get(conn, n, 0)), [FORGOTTEN, 0, OLD, FORGOTTEN]);
        assert_eq!(indexes(&c.late[&slice(late)].restored), [0, 1, 9]);
        assert_eq!(c.record.in_sync.len(), 3);
    }
}

#[test]
fn a_single_write_comes_back_after_a_rest_and_further_restarts() {
    let (mut c, _) = forget(replicated(), &[0, 1], |c, conn| {
        c.put(conn, 0, 0, FORGOTTEN);
        c.pass(REST_MS);
    });
    restart_all(&mut c);

    let conn = lead(&mut c, &ALL, &[1, 0]);
    assert_eq!(c.get(conn, 0, 0), FORGOTTEN);
}

#[test]
fn writes_that_were_in_flight_stay_undone_however_many() {
    for (writes, slow) in [(1, [1, 2]), (3, [0, 1]), (100, [1, 2]), (100, [0, 1])] {
        let (mut c, _) = forget(replicated(), &slow, |c, conn| {
            c.world.borrow_mut().hold(0, 1);
            for n in 0..writes {
                c.write(conn, n % 7, 0, FORGOTTEN);
            }
            c.pass(REST_MS);
            c.world.borrow_mut().lose(0, 1);
        });
        assert!(!c.equal(&ALL));
        restart_all(&mut c);

        let conn = lead(&mut c, &ALL, &slow);
        assert_eq!([0, 6].map(|n| c.get(conn, n, 0)), [OLD, 0]);
        assert!(c.late.is_empty());
        assert_eq!(c.record.in_sync.len(), 3);
    }
}

#[test]
fn what_was_written_since_is_kept_through_changes_and_restarts_until_a_person_chooses() {
    for (choice, expected) in
        [(ConflictChoice::Current, [OLD, SINCE, 0]), (ConflictChoice::Late, [FORGOTTEN, 0, FORGOTTEN])]
    {
        let (mut c, conn) = forget(replicated(), &[0, 1], overwrite);
        // Object 1 overtakes the late copy's counter, and object 4 has lost nothing.
        for n in [0, 1, 1, 1, 4] {
            c.put(conn, n, 1, SINCE);
        }
        let kept = [0, 1].map(|n| c.presence(2, n));

        let conn = lead(&mut c, &ALL, &[0, 1]);
        assert_eq!([0, 2].map(|n| c.get(conn, n, 0)), [OLD, FORGOTTEN]);
        c.put(conn, 0, 2, SINCE);
        let request = c.delete(conn, 1);
        assert_eq!(c.status(request), Status::Ok);

        restart_all(&mut c);
        lead(&mut c, &ALL, &[1, 0]);
        assert_eq!([0, 1].map(|n| c.presence(2, n)), kept);
        assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1]);
        assert_eq!(indexes(&c.late[&slice(2)].restored), [2, 3]);
        assert_eq!(c.record.in_sync.len(), 2);

        let conn = resolve(&mut c, choice);
        assert_eq!([c.get(conn, 0, 0), c.get(conn, 0, 1), c.get(conn, 1, 0)], expected);
        assert_eq!(c.record.in_sync.len(), 3);
        assert!(c.late.is_empty());
    }
}

#[test]
fn the_late_state_replaces_only_objects_that_were_listed() {
    let last = LATE_LISTED_MAX as u64;
    let (mut c, conn) =
        forget(replicated(), &[0, 1], |c, conn| (0..=last).for_each(|n| c.put(conn, n, 0, FORGOTTEN)));
    (0..=last).for_each(|n| c.put(conn, n, 0, SINCE));
    lead(&mut c, &ALL, &[0, 1]);
    assert!(c.late[&slice(2)].kept.more);

    let conn = resolve(&mut c, ConflictChoice::Late);
    assert_eq!([last - 1, last].map(|n| c.get(conn, n, 0)), [FORGOTTEN, SINCE]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [last]);
}

#[test]
fn a_pg_serves_although_its_finding_cannot_be_recorded() {
    let (mut c, conn) = forget(replicated(), &[0, 1], overwrite);
    c.decide(0, &ALL, &[0, 1]);
    c.pass(5_000);
    assert_eq!(c.get(conn, 0, 0), FORGOTTEN);
}

#[test]
fn late_shards_are_kept_until_there_are_enough_to_restore() {
    let (mut c, _) = forget(Cluster::coded(2, 2, Planted::none()), &[0, 1], overwrite);
    let conn = lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(c.get(conn, 0, 0), OLD);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);

    let conn = lead(&mut c, &[0, 1, 2, 3], &[0, 1]);
    assert_eq!([0, 3, 4].map(|n| c.get(conn, n, 0)), [FORGOTTEN, FORGOTTEN, OLD]);
    assert_eq!(indexes(&c.late[&slice(2)].restored), [0, 1, 2, 3]);
    assert_eq!(c.record.in_sync.len(), 4);
}

#[test]
fn a_person_gives_up_shards_that_are_too_few() {
    let (mut c, _) = forget(Cluster::coded(2, 1, Planted::none()), &[0, 1], overwrite);
    let kept = c.presence(2, 0);
    let conn = lead(&mut c, &ALL, &[0, 1]);
    c.put(conn, 0, 1, SINCE);
    assert_eq!(c.presence(2, 0), kept);

    let conn = resolve(&mut c, ConflictChoice::Current);
    assert_eq!([0, 1].map(|block| c.get(conn, 0, block)), [OLD, SINCE]);
    assert_eq!(c.record.in_sync.len(), 3);
}

#[test]
fn a_shard_stays_kept_when_a_failover_interrupts_a_write_of_its_object() {
    for in_sync in [[0, 1], [1, 0]] {
        let (mut c, _) = forget(Cluster::coded(2, 1, Planted::none()), &[0, 1], overwrite);
        let kept = c.presence(2, 0);
        let conn = lead(&mut c, &ALL, &[0, 1]);
        c.put(conn, 0, 1, SINCE);

        c.world.borrow_mut().hold(0, 1);
        c.write(conn, 0, 2, SINCE);
        c.pass(20);
        c.crash(0);
        c.world.borrow_mut().lose(0, 1);
        c.start(0);

        let conn = lead(&mut c, &ALL, &in_sync);
        assert_eq!(c.get(conn, 0, 1), SINCE);
        assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);
        assert_eq!(c.presence(2, 0), kept);
    }
}

#[test]
fn a_write_that_only_the_second_late_copy_can_prove_is_kept() {
    let (mut c, _) = forget(replicated(), &[0], |c, conn| {
        c.put(conn, 0, 0, FORGOTTEN);
        c.crash(1);
        c.start(1);

        // A fresh primary does not know that the write was confirmed.
        let conn = lead(c, &[0, 2], &[2, 0]);
        (1..4).for_each(|n| c.put(conn, n, 0, FORGOTTEN));
    });
    lead(&mut c, &[0, 1], &[0]);
    assert!(c.late.is_empty());

    lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0]);
    assert_eq!(indexes(&c.late[&slice(2)].restored), [1, 2, 3]);
}

/// A snapshot is taken after the writes were forgotten, and then the late copy returns.
fn return_after_snapshot(planted: Planted) -> (Cluster, ConnId) {
    let (mut c, _) = forget(replicated_with(planted), &[0, 1], overwrite);
    register(&mut c);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);

    let conn = lead(&mut c, &ALL, &[0, 1]);
    (c, conn)
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_bug_changes_a_snapshot() {
    let (mut c, conn) = return_after_snapshot(Planted::with(crate::planted::Bug::RestoredIntoSnapshot));
    assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Ok(FORGOTTEN));
}

#[test]
fn a_snapshot_changes_only_if_a_person_chooses_the_late_state() {
    for (choice, expected) in [(ConflictChoice::Current, OLD), (ConflictChoice::Late, FORGOTTEN)] {
        let (mut c, conn) = return_after_snapshot(Planted::none());
        assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Ok(OLD));
        assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);

        let conn = resolve(&mut c, choice);
        assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Ok(expected));
        assert_eq!(c.record.in_sync.len(), 3);
    }
}

#[test]
fn a_forgotten_compaction_is_not_restored_by_half() {
    let take_snapshot = |c: &mut Cluster| {
        register(c);
        tell_layers(c, 20, &snapshot());
        settle(c, 20);
    };
    let (mut c, conn) = replicated();
    (0..4).for_each(|block| c.put(conn, 0, block, OLD));
    take_snapshot(&mut c);
    c.put(conn, 0, 1, SINCE);

    roll_back(&mut c, &[0, 1], |c| {
        tell_layers(c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
        settle(c, 21);
        c.pass(3 * REST_MS);
    });
    take_snapshot(&mut c);
    lead(&mut c, &[0, 1], &[0, 1]);

    let conn = lead(&mut c, &ALL, &[0, 1]);
    assert!(indexes(&c.late[&slice(2)].kept).contains(&0));
    assert_eq!(c.get(conn, 0, 1), SINCE);
}

/// The first record after a rebuild of the metadata merges the late copy.
#[test]
fn conflicts_stay_open_while_their_copy_is_merged() {
    let (mut c, conn) = forget(replicated(), &[0, 1], overwrite);
    c.put(conn, 1, 0, SINCE);
    register(&mut c);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    let conn = lead(&mut c, &ALL, &[0, 1]);

    c.record.epoch.0 += 1;
    c.record = c.next_record(0, &ALL, &[0, 1]);
    c.record.merging = vec![slice(2)];
    c.announce();
    c.obey_late();
    assert_eq!([0, 1].map(|n| c.get(conn, n, 0)), [OLD, SINCE]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);
    assert!(c.record.merging.is_empty(), "the PG may serve without the late copy");

    let conn = resolve(&mut c, ConflictChoice::Late);
    assert_eq!([0, 1].map(|n| c.get(conn, n, 0)), [FORGOTTEN; 2]);
}

#[test]
fn an_object_is_kept_if_its_holder_left_before_it_was_restored() {
    let (mut c, _) = forget(replicated(), &[0, 1], overwrite);
    c.decide(0, &ALL, &[0, 1]);
    c.pass(100);
    // The finding goes on record, but its primary never learns of that.
    let finding = c.told().iter().rev().find_map(|(_, msg)| match msg {
        ToControl::Late { copies, .. } => Some(copies.clone()),
        _ => None,
    });
    c.late = finding.unwrap();
    assert_eq!(indexes(&c.late[&slice(2)].restored), [0, 1, 2, 3]);
    restart_all(&mut c);

    let conn = lead(&mut c, &[0, 1], &[0, 1]);
    assert!(c.late[&slice(2)].restored.is_empty());
    // Two writes lead to the counter that restoring would have given.
    (1..3).for_each(|block| c.put(conn, 0, block, SINCE));

    lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0]);
    assert_eq!(indexes(&c.late[&slice(2)].restored), [1, 2, 3]);

    let conn = resolve(&mut c, ConflictChoice::Late);
    assert_eq!(c.get(conn, 0, 0), FORGOTTEN);
}

/// An erasure succeeds once the record allows for it.
fn erase(c: &mut Cluster, attempt: impl Fn(&mut Cluster) -> Status) {
    assert_eq!(attempt(c), Status::NotActive);
    c.obey_late();
    assert_eq!(attempt(c), Status::Ok);
}

fn discard(c: &mut Cluster, conn: ConnId, index: u64, block: u32) -> Status {
    let request = c.zero(conn, index, block, 1);
    c.status(request)
}

fn overwrite_and_create(c: &mut Cluster, conn: ConnId) {
    overwrite(c, conn);
    c.put(conn, 9, 0, FORGOTTEN);
}

#[test]
fn an_object_that_only_the_late_copy_has_stays_erased_under_another_primary() {
    let erasures: [fn(&mut Cluster, ConnId) -> Status; 3] = [
        |c, conn| discard(c, conn, 9, 0),
        |c, conn| {
            let request = c.delete(conn, 9);
            c.status(request)
        },
        // A shrink deletes only the objects that it finds.
        |c, conn| {
            resize(c, 4 * OBJECT_BYTES, 5);
            truncate(c, conn, 4, 5)
        },
    ];
    for erasure in erasures {
        let (mut c, conn) = forget(replicated(), &[0, 1], overwrite_and_create);
        erase(&mut c, |c| erasure(c, conn));
        restart_all(&mut c);
        register(&mut c);

        let conn = lead(&mut c, &ALL, &[1, 0]);
        assert_eq!([0, 9].map(|n| c.get(conn, n, 0)), [FORGOTTEN, 0]);
        assert!(indexes(&c.late[&slice(2)].kept).contains(&9));
    }
}

#[test]
fn a_block_that_only_the_late_copy_has_stays_erased_in_an_image_with_layers() {
    let (mut c, conn) =
        forget(replicated(), &[0, 1], |c, conn| (0..4).for_each(|n| c.put(conn, n, 1, FORGOTTEN)));
    let [head, _] = snapshot();
    register(&mut c);
    tell_layers(&mut c, 20, &[head]);
    settle(&mut c, 20);
    erase(&mut c, |c| discard(c, conn, 0, 1));

    let conn = lead(&mut c, &ALL, &[1, 0]);
    assert_eq!(c.get(conn, 0, 1), 0);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);
}

#[test]
fn a_hole_is_not_filled_if_an_older_release_has_written_the_record() {
    let (mut c, _) = forget(replicated(), &[0, 1], overwrite_and_create);
    c.record.absentees.clear();

    lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [9]);
}

#[test]
fn the_last_write_before_a_member_or_primary_left_comes_back() {
    for (others, leaving) in [([0, 1], 2), ([1, 2], 0)] {
        let (mut c, _) = forget(replicated(), &others, |c, conn| {
            c.put(conn, 9, 0, FORGOTTEN);
            lead(c, &others, &others);
        });

        let conn = lead(&mut c, &ALL, &others);
        assert_eq!(c.get(conn, 9, 0), FORGOTTEN);
        assert_eq!(indexes(&c.late[&slice(leaving)].restored), [9]);
    }
}

#[test]
fn a_copy_that_was_just_recovered_proves_forgotten_writes() {
    let (mut c, _) = forget(replicated(), &[0, 1], |c, _| {
        let conn = lead(c, &[0, 1], &[0, 1]);
        overwrite(c, conn);
        c.record = successor(c, &ALL, &[0, 1]);
        c.announce();
        c.wait("recovery", |c| c.equal(&ALL));
        c.pass(100);
    });

    let conn = lead(&mut c, &ALL, &[0, 1]);
    assert_eq!([0, 3].map(|n| c.get(conn, n, 0)), [FORGOTTEN; 2]);
}

#[test]
fn clients_go_on_if_the_late_copy_leaves_while_its_objects_are_restored() {
    let last = LATE_LISTED_MAX as u64 - 1;
    let (mut c, _) =
        forget(replicated(), &[0, 1], |c, conn| (0..=last).for_each(|n| c.put(conn, n, 0, FORGOTTEN)));
    c.record = successor(&c, &ALL, &[0, 1]);
    c.announce();
    // The primary begins to serve when it has waited long enough for its finding to be recorded.
    let old = c.presence(0, 0);
    c.wait("the first object", |c| c.presence(0, 0) != old);
    c.crash(2);
    c.obey_late();

    let conn = lead(&mut c, &[0, 1], &[0, 1]);
    assert_eq!(c.get(conn, last, 0), 0);
    assert!(indexes(&c.late[&slice(2)].kept).contains(&last));

    c.start(2);
    let conn = lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(c.get(conn, last, 0), FORGOTTEN);
}

/// The PG becomes whole without node 2.
fn replace_late_copy(c: &mut Cluster) {
    c.copies = 2;
    c.record.target.pop();
    lead(c, &[0, 1], &[0, 1]);
    assert_eq!(c.record.whole_at, None);
}

#[test]
fn a_replaced_copy_is_released_only_when_it_keeps_nothing() {
    let (mut c, _) = forget(replicated(), &[0, 1], overwrite_and_create);
    replace_late_copy(&mut c);

    let conn = lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(c.get(conn, 0, 0), FORGOTTEN);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [9]);
    assert!(c.record.absentee(slice(2)).is_some());

    let conn = resolve(&mut c, ConflictChoice::Late);
    assert_eq!(c.get(conn, 9, 0), FORGOTTEN);
    assert!(c.record.absentees.is_empty());
}

#[test]
fn objects_that_were_purged_since_are_not_taken_for_forgotten() {
    let (mut c, conn) = forget(replicated(), &[0, 1], |_, _| {});
    let request = c.delete(conn, 1);
    assert_eq!(c.status(request), Status::Ok);
    replace_late_copy(&mut c);

    c.obey_late();
    assert_eq!(c.presence(0, 1), Presence::Absent);

    lead(&mut c, &ALL, &[0, 1]);
    assert!(c.late.is_empty() && c.record.absentees.is_empty());
}

#[test]
fn a_coded_conflict_stays_open_while_its_shard_is_merged() {
    let (mut c, _) = forget(Cluster::coded(2, 1, Planted::none()), &[0, 1], overwrite);
    let kept = c.presence(2, 0);
    let conn = lead(&mut c, &ALL, &[0, 1]);
    c.put(conn, 1, 0, SINCE);

    c.record.epoch.0 += 1;
    c.record = PgRecord { merging: vec![slice(2)], ..c.next_record(0, &ALL, &[0, 1]) };
    c.announce();
    c.obey_late();
    assert_eq!([0, 1].map(|n| c.get(conn, n, 0)), [OLD, SINCE]);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3]);
    assert_eq!(c.presence(2, 0), kept);
    assert!(c.record.merging.is_empty());
}

#[test]
fn a_conflict_that_ends_because_only_the_late_copy_is_left_is_reported() {
    let (mut c, conn) = forget(replicated(), &[0, 1], overwrite);
    c.put(conn, 1, 0, SINCE);
    lead(&mut c, &ALL, &[0, 1]);

    c.min_copies = 1;
    let conn = lead(&mut c, &[2], &[2]);
    assert_eq!(c.get(conn, 1, 0), FORGOTTEN);
    assert_eq!(indexes(&c.late[&slice(2)].restored), [0, 1, 2, 3]);
}

#[test]
fn an_absentee_leaves_a_full_record_only_when_its_absence_is_stored() {
    let (mut c, _) = forget(replicated(), &[0, 1], overwrite_and_create);
    c.record.in_sync.extend((0..ABSENTEES_MAX).map(|n| slice(10 + n)));
    c.record = successor(&c, &[0, 1], &[0, 1]);
    c.announce();
    c.pass(REST_MS);
    c.obey_absentees();
    assert!(c.record.absentee(slice(2)).is_some());

    replace_late_copy(&mut c);
    assert_eq!(c.record.absentees.len(), ABSENTEES_MAX);
    restart_all(&mut c);
    lead(&mut c, &[0, 1], &[1, 0]);

    c.record.recall_absentee(slice(2), c.late[&slice(2)].absence.as_ref().unwrap());
    let conn = lead(&mut c, &ALL, &[1, 0]);
    assert_eq!(c.get(conn, 0, 0), FORGOTTEN);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [9]);
    assert_eq!(c.late[&slice(2)].absence, None);
}

/// The first record after a rebuild of the metadata, from a catalogue that was written under the record `known`.
fn rebuild(c: &mut Cluster, known: &PgRecord) -> ConnId {
    restart_all(c);
    c.record = PgRecord { merging: vec![slice(2)], ..c.next_record(0, &ALL, &[0, 1]) };
    c.record.recall_absentee(slice(2), &known.absence_of(&known.absentees[0]));
    c.announce();
    c.lease(0, 60_000);
    c.obey_late();

    assert!(c.record.merging.is_empty(), "the PG may serve without the late copy");
    c.dial(0, 2)
}

#[test]
fn a_copy_that_was_away_at_a_rebuild_is_judged_as_a_late_one() {
    let coded = Cluster::coded(2, 1, Planted::none());
    for (cluster, kept, untouched) in [(replicated(), &[1, 9][..], FORGOTTEN), (coded, &[0, 1, 2, 3, 9], OLD)]
    {
        let (mut c, conn) = forget(cluster, &[0, 1], overwrite_and_create);
        let known = c.record.clone();
        c.put(conn, 1, 0, SINCE);
        erase(&mut c, |c| discard(c, conn, 9, 0));

        let conn = rebuild(&mut c, &known);
        assert_eq!([0, 1, 9].map(|n| c.get(conn, n, 0)), [untouched, SINCE, 0]);
        assert_eq!(indexes(&c.late[&slice(2)].kept), kept);
        assert_eq!(c.late[&slice(2)].restored.objects.len(), 5 - kept.len());
    }
}

#[test]
fn a_rebuild_reports_a_newest_state_that_proves_no_loss() {
    let (mut c, _) = forget(replicated(), &[0, 1], |c, conn| c.put(conn, 9, 0, FORGOTTEN));
    let known = c.record.clone().with_absentee_update(slice(2), AbsenteeUpdate::Purging);

    rebuild(&mut c, &known);
    assert_eq!(indexes(&c.late[&slice(2)].kept), [9]);
}

#[test]
fn a_rebuild_reports_nothing_of_an_ordinary_absence_or_of_one_that_was_over() {
    for was_over in [false, true] {
        let (mut c, mut conn) = forget(replicated(), &[0, 1], |_, _| {});
        let known = c.record.clone();
        if was_over {
            lead(&mut c, &ALL, &[0, 1]);
            c.min_copies = 1;
            conn = lead(&mut c, &[2], &[2]);
        }
        [0, 9].into_iter().for_each(|n| c.put(conn, n, 0, SINCE));

        let conn = rebuild(&mut c, &known);
        assert_eq!([0, 9].map(|n| c.get(conn, n, 0)), [SINCE; 2]);
        assert!(c.late.is_empty() && c.equal(&ALL));
    }
}

#[test]
fn no_part_of_a_volume_comes_back_by_itself() {
    for (choice, expected) in [(ConflictChoice::Current, [OLD, OLD]), (ConflictChoice::Late, [FORGOTTEN, 0])]
    {
        let (mut c, _) = forget(replicated(), &[0, 1], |c, conn| {
            overwrite(c, conn);
            assert_eq!(discard(c, conn, 4, 0), Status::Ok);
        });
        resize(&mut c, placement::files::VOLUME_BYTES as usize, 5);

        let conn = lead(&mut c, &ALL, &[0, 1]);
        assert_eq!([0, 4].map(|n| c.get(conn, n, 0)), [OLD, OLD]);
        assert_eq!(indexes(&c.late[&slice(2)].kept), [0, 1, 2, 3, 4]);

        let conn = resolve(&mut c, choice);
        assert_eq!([0, 4].map(|n| c.get(conn, n, 0)), expected);
    }
}

#[test]
fn the_late_state_of_a_volume_replaces_unlisted_objects_too() {
    let last = LATE_LISTED_MAX as u64;
    let (mut c, _) =
        forget(replicated(), &[0, 1], |c, conn| (0..=last).for_each(|n| c.put(conn, n, 0, FORGOTTEN)));
    resize(&mut c, placement::files::VOLUME_BYTES as usize, 5);
    lead(&mut c, &ALL, &[0, 1]);
    assert!(c.late[&slice(2)].kept.more);

    let conn = resolve_with_volumes(&mut c, ConflictChoice::Late, &[object(0).image]);
    assert_eq!([0, last].map(|n| c.get(conn, n, 0)), [FORGOTTEN; 2]);
    assert!(c.late.is_empty());
}

#[test]
fn a_slice_with_tombstones_gives_up_the_bound_that_it_has_opened_with() {
    let mut c = Cluster::new(1);
    let conn = lead(&mut c, &ALL, &ALL);
    (0..2).for_each(|index| c.put(conn, index, 0, OLD));
    let deletion = c.delete(conn, 0);
    assert_eq!(c.status(deletion), Status::Ok);
    let bound = |c: &Cluster| c.nodes[&2].core.shared.store_ref(0).unwrap().in_flight();

    c.crash(2);
    c.start(2);
    assert_ne!(bound(&c), wire::InFlightBound::ZERO);

    c.nodes.values_mut().for_each(|node| node.core.shared.config.tombstones_s = 600);
    let conn = lead(&mut c, &ALL, &ALL);
    c.put(conn, 1, 0, SINCE);
    c.pass(REST_MS);
    assert!(matches!(c.presence(2, 0), Presence::Tombstone(_)));
    assert_eq!(bound(&c), wire::InFlightBound::ZERO);
}
