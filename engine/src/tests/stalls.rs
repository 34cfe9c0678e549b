//! Disks that answer nothing for a while, and come back.

use super::cluster::*;
use super::dedup;
use crate::planted::Planted;
use crate::{DISK_TIMEOUT_S, PgState, ToControl};
use reactor::{ConnId, DiskError};
use wire::Status;
use wire::frame::FLAG_RESENT;

const TIMEOUT_MS: u64 = DISK_TIMEOUT_S as u64 * 1000;

/// A PG with these members, its primary the first of them, a client there, and four objects.
fn serving(seed: u64, members: &[usize], planted: Planted) -> (Cluster, ConnId) {
    let mut cluster = Cluster::with(seed, planted);
    cluster.lease_ms = 3_600_000;
    cluster.decide(members[0], members, members);
    let conn = cluster.dial(members[0], 1);
    (0..4).for_each(|index| cluster.put(conn, index, 0, index as u8));
    (cluster, conn)
}

fn hang(cluster: &mut Cluster, node: usize) {
    cluster.disk(node, |disk| disk.hangs = true);
}

fn answer_again(cluster: &mut Cluster, node: usize) {
    cluster.disk(node, |disk| disk.hangs = false);
    cluster.world.borrow_mut().end_hanging(node);
}

/// How often a node's slice has opened since the last process was started.
fn times_open(cluster: &Cluster, node: usize) -> usize {
    let opened = |(from, msg): &&(usize, ToControl)| {
        *from == node && matches!(msg, ToControl::SliceOpened { result: Ok(_), .. })
    };
    cluster.told().iter().filter(opened).count()
}

fn wait_back(cluster: &mut Cluster, node: usize, before: usize) {
    cluster.wait("the slice to be back", |c| times_open(c, node) > before);
}

#[test]
fn a_members_disk_that_answers_again_is_taken_back_and_recovered() {
    let (mut cluster, conn) = serving(1, &[0, 1, 2], Planted::none());
    let before = times_open(&cluster, 1);
    hang(&mut cluster, 1);
    let request = cluster.write(conn, 0, 1, 9);
    cluster.wait("its slice to go", |c| c.slice_failed(1).is_some());
    cluster.decide(0, &[0, 2], &[0, 2]);
    assert_eq!(cluster.status(request), Status::Ok);
    (10..20).for_each(|index| cluster.put(conn, index, 0, 7));
    cluster.pass(5 * TIMEOUT_MS);
    assert_eq!(times_open(&cluster, 1), before, "it still answers nothing");
    answer_again(&mut cluster, 1);
    wait_back(&mut cluster, 1, before);
    cluster.decide(0, &[0, 1, 2], &[0, 2]);
    cluster.recover(0);
    assert!(cluster.equal(&[0, 1, 2]));
    cluster.put(conn, 0, 2, 8);
    cluster.assert_idle(1);
}

/// The primary's disk hangs and is back before anybody has written another record. Its word that it has stopped may be
/// on its way, and somebody else serve as soon as it arrives.
pub(super) fn back_under_the_same_record(planted: Planted) {
    let (mut cluster, conn) = serving(2, &[0, 1, 2], planted);
    let before = times_open(&cluster, 0);
    hang(&mut cluster, 0);
    let request = cluster.write(conn, 0, 1, 9);
    assert_eq!(cluster.status(request), Status::Unknown);
    answer_again(&mut cluster, 0);
    wait_back(&mut cluster, 0, before);
    cluster.pass(3_000);
    let request = cluster.read(conn, 1, 0);
    cluster.pass(500);
    let served = cluster.replies.get(&request).is_some_and(|reply| reply.header.status == Status::Ok);
    assert!(!served, "it serves under the epoch in which it failed");
    let epoch = cluster.record.epoch;
    let gives_away = |(node, msg): &(usize, ToControl)| {
        *node == 0 && matches!(msg, ToControl::GivesAway { epoch: at, .. } if *at == epoch)
    };
    assert!(cluster.told().iter().any(gives_away), "it asks for another epoch until there is one");
    cluster.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = cluster.dial(0, 2);
    assert_eq!(cluster.get(conn, 3, 0), 3);
    cluster.recover(0);
    assert!(cluster.equal(&[0, 1, 2]));
}

#[test]
fn a_primary_whose_disk_is_back_does_not_serve_under_the_epoch_in_which_it_failed() {
    back_under_the_same_record(Planted::none());
}

/// A disk ends new operations, while what the former store gave it is still on its way.
pub(super) fn back_with_old_operations_in_flight(planted: Planted) {
    let (mut cluster, conn) = serving(3, &[0, 1, 2], planted);
    let before = times_open(&cluster, 1);
    hang(&mut cluster, 1);
    cluster.write(conn, 0, 1, 9);
    cluster.wait("its slice to go", |c| c.slice_failed(1).is_some());
    cluster.decide(0, &[0, 2], &[0, 2]);
    cluster.disk(1, |disk| disk.hangs = false);
    cluster.pass(3 * TIMEOUT_MS);
    assert_eq!(times_open(&cluster, 1), before, "an old write could land on newer data");
    answer_again(&mut cluster, 1);
    wait_back(&mut cluster, 1, before);
}

#[test]
fn nothing_is_opened_while_the_disk_works_on_what_the_former_store_gave_it() {
    back_with_old_operations_in_flight(Planted::none());
}

#[test]
fn the_only_copy_is_waited_for_and_said_to_be() {
    let (mut cluster, conn) = serving(4, &[0], Planted::none());
    cluster.pass(10_000);
    hang(&mut cluster, 0);
    let requests = [cluster.write(conn, 0, 1, 9), cluster.read(conn, 1, 0)];
    cluster.pass(12 * TIMEOUT_MS);
    assert!(requests.iter().all(|request| !cluster.replies.contains_key(request)), "clients wait");
    assert_eq!(cluster.slice_failed(0), None);
    let state = |cluster: &Cluster| {
        let told = cluster.told();
        told.iter().rev().find_map(|(node, msg)| match msg {
            ToControl::SliceStat { stat, .. } if *node == 0 => Some(stat.clone()),
            _ => None,
        })
    };
    let waits = state(&cluster).unwrap();
    assert!(waits.is_failing() && waits.state.contains("disk hangs"), "{}", waits.state);
    answer_again(&mut cluster, 0);
    assert_eq!(requests.map(|request| cluster.status(request)), [Status::Ok; 2]);
    cluster.pass(3_000);
    assert_eq!(state(&cluster).unwrap().state, "open");
}

#[test]
fn all_disks_at_once_may_hang_and_no_change_is_lost_or_made_twice() {
    const HUNG: u64 = 0x1111;
    let (mut cluster, conn) = serving(5, &[0, 1, 2], Planted::none());
    let forgotten = |cluster: &Cluster| [0, 1, 2].map(|node| dedup::memory_lost(cluster, node));
    let (before, knew) = ([0, 1, 2].map(|node| times_open(&cluster, node)), forgotten(&cluster));
    (0..3).for_each(|node| hang(&mut cluster, node));
    let first = dedup::write(&mut cluster, conn, 9, HUNG, 0);
    cluster.pass(2 * TIMEOUT_MS);
    assert_ne!(cluster.status(first), Status::Ok);
    (0..3).for_each(|node| answer_again(&mut cluster, node));
    for (node, before) in before.into_iter().enumerate() {
        assert!(cluster.slice_failed(node).is_some(), "each sees that the others have what it holds");
        wait_back(&mut cluster, node, before);
    }
    cluster.decide(1, &[0, 1, 2], &[0, 1, 2]);
    let conn = cluster.dial(1, 2);
    assert_eq!([0, 1, 2, 3].map(|index| cluster.get(conn, index, 0)), [0, 9, 2, 3], "it ended late");
    cluster.put(conn, 1, 0, 5);
    let again = dedup::write(&mut cluster, conn, 9, HUNG, FLAG_RESENT);
    assert_eq!(cluster.status(again), Status::Ok);
    assert_eq!(cluster.get(conn, 1, 0), 5, "another client's write was undone");
    cluster.recover(1);
    assert!(cluster.equal(&[0, 1, 2]));
    assert_eq!(forgotten(&cluster), knew);
}

#[test]
fn a_slice_whose_disk_has_failed_comes_back_only_where_nobody_else_has_its_data() {
    for members in [vec![0], vec![0, 1, 2]] {
        let (mut cluster, conn) = serving(6, &members, Planted::none());
        cluster.pass(10_000);
        let before = times_open(&cluster, 0);
        cluster.disk(0, |disk| disk.broken = Some(DiskError::Io(5)));
        let request = cluster.write(conn, 0, 1, 9);
        assert_eq!(cluster.status(request), Status::Unknown);
        cluster.pass(5_000);
        assert!(cluster.slice_failed(0).is_some(), "nobody knows what a failed write has done");
        cluster.disk(0, |disk| disk.broken = None);
        if members.len() == 1 {
            wait_back(&mut cluster, 0, before);
            cluster.decide(0, &[0], &[0]);
            cluster.wait_state(0, PgState::Degraded);
            let conn = cluster.dial(0, 2);
            assert_eq!(cluster.get(conn, 3, 0), 3);
        } else {
            cluster.pass(600_000);
            assert_eq!(times_open(&cluster, 0), before, "copies are made elsewhere");
        }
    }
}

#[test]
fn a_slice_in_a_full_file_system_says_so_and_comes_back_soon_after_there_is_room() {
    let (mut cluster, conn) = serving(7, &[0, 1, 2], Planted::none());
    cluster.pass(10_000);
    cluster.disk(0, |disk| disk.broken = Some(DiskError::NoSpace));
    let request = cluster.write(conn, 0, 1, 9);
    assert_eq!(cluster.status(request), Status::Unknown);
    cluster.pass(600_000);

    let code = cluster.told().iter().rev().find_map(|(node, msg)| match msg {
        ToControl::SliceStat { stat, .. } if *node == 0 => Some(stat.failure()),
        _ => None,
    });
    assert_eq!(code, Some(Some(placement::DiskFailure::NoSpace)));

    let before = times_open(&cluster, 0);
    cluster.disk(0, |disk| disk.broken = None);
    cluster.pass(20_000);
    assert!(times_open(&cluster, 0) > before);
}

#[test]
fn a_slice_that_lacks_space_and_has_the_only_copy_serves_as_a_full_one() {
    // What a much smaller slice keeps free is more than the 5 % that make it full.
    let mut cluster = Cluster::on_disks(8, Planted::none(), 1 << 30);
    cluster.lease_ms = 3_600_000;
    cluster.decide(0, &[0], &[0]);
    let conn = cluster.dial(0, 1);
    (0..4).for_each(|index| cluster.put(conn, index, 0, index as u8));

    cluster.disk(0, |disk| disk.lacks_space = true);
    cluster.pass(60_000);

    let refused = cluster.write(conn, 9, 0, 9);
    assert_eq!(cluster.status(refused), Status::NoSpace);
    cluster.put(conn, 2, 0, 7);
    assert_eq!([2, 3].map(|index| cluster.get(conn, index, 0)), [7, 3]);

    cluster.disk(0, |disk| disk.lacks_space = false);
    cluster.pass(2_000);
    cluster.put(conn, 9, 0, 9);
    assert_eq!(cluster.slice_failed(0), None);
}

#[test]
fn a_slice_that_lacks_space_leaves_until_there_is_room_or_it_is_needed() {
    for is_needed in [false, true] {
        let (mut cluster, _) = serving(9, &[0, 1, 2], Planted::none());
        let before = times_open(&cluster, 1);
        cluster.disk(1, |disk| disk.lacks_space = true);
        cluster.pass(60_000);
        assert!(cluster.slice_failed(1).is_some());
        assert_eq!(times_open(&cluster, 1), before, "it comes and goes");

        if is_needed {
            cluster.decide(1, &[1], &[0, 1]);
        } else {
            cluster.disk(1, |disk| disk.lacks_space = false);
        }
        cluster.pass(60_000);
        assert_eq!(times_open(&cluster, 1), before + 1);
    }
}

#[test]
fn a_slice_that_lacks_space_stays_if_only_one_copy_would_be_left() {
    let (mut cluster, _) = serving(9, &[0, 1], Planted::none());
    cluster.disk(1, |disk| disk.lacks_space = true);
    cluster.pass(60_000);
    assert!(cluster.slice_failed(1).is_none());
}

/// Its memory has the changes that its disk has never made.
#[test]
fn a_member_whose_store_has_failed_confirms_nothing_by_comparison() {
    let (mut cluster, conn) = serving(1, &[0, 1, 2], Planted::none());
    hang(&mut cluster, 1);
    cluster.write(conn, 0, 1, 9);
    cluster.pass(20);
    cluster.decide(2, &[0, 1, 2], &[0, 1, 2]);
    cluster.wait("its slice to go", |c| c.slice_failed(1).is_some());
    let conn = cluster.dial(2, 2);
    let read = cluster.read(conn, 0, 1);
    cluster.pass(500);
    assert!(cluster.replies.get(&read).is_none_or(|reply| reply.header.status != Status::Ok));
    cluster.decide(2, &[0, 2], &[0, 2]);
    assert_eq!(cluster.get(conn, 0, 1), 9);
}

#[test]
fn a_member_whose_store_has_failed_confirms_nothing_that_is_sent_again() {
    let (mut cluster, conn) = serving(1, &[0, 1, 2], Planted::none());
    hang(&mut cluster, 1);
    let write = cluster.write(conn, 0, 1, 9);
    cluster.pass(20);
    cluster.world.borrow_mut().break_between(0, 1);
    cluster.wait("its slice to go", |c| c.slice_failed(1).is_some());
    cluster.pass(2_000);
    assert!(!cluster.replies.contains_key(&write));
    cluster.decide(0, &[0, 2], &[0, 2]);
    assert_eq!(cluster.status(write), Status::Ok);
}
