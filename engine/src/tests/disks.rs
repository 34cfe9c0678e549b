//! Disks that fail, vanish, or hang: the slice goes, its node and its PG continue. Those that decay or crawl are only reported.

use super::cluster::*;
use crate::disk_health::{Fault, PROBES_MAX, WORN_READ_ERRORS};
use crate::{DISK_PROBE_S, DISK_TIMEOUT_S, ToControl, ToData};
use reactor::{ConnId, DiskError};
use wire::Status;

/// A clean PG with its primary on node 0, a client there, and an object of each byte up to `objects`.
fn clean(seed: u64, objects: u64) -> (Cluster, ConnId) {
    let mut cluster = Cluster::new(seed);
    cluster.lease_ms = 3_600_000;
    cluster.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = cluster.dial(0, 1);
    for index in 0..objects {
        cluster.put(conn, index, 0, index as u8);
    }
    (cluster, conn)
}

/// What the control core and the director do about node `bad`: the others take over under `primary`, and
/// serve everything that was written, and continue.
fn others_take_over(cluster: &mut Cluster, bad: usize, primary: usize, objects: u64) {
    let rest: Vec<usize> = (0..3).filter(|node| *node != bad).collect();
    cluster.decide(primary, &rest, &rest);
    let conn = cluster.dial(primary, 7);
    for index in 0..objects {
        assert_eq!(cluster.get(conn, index, 0), index as u8);
    }
    cluster.put(conn, 1000, 0, 0xcc);
    assert!(cluster.equal(&rest));
    // The node itself still answers.
    cluster.dial(bad, 9);
}

fn told_out_of_sync(cluster: &Cluster, from: usize, bad: usize) -> bool {
    cluster.told().iter().any(|(node, msg)| {
        *node == from
            && matches!(msg, ToControl::OutOfSync { slice: s, failed: true, .. } if *s == slice(bad))
    })
}

fn gives_away(cluster: &Cluster, node: usize) -> bool {
    cluster.told().iter().any(|(from, msg)| *from == node && matches!(msg, ToControl::GivesAway { .. }))
}

#[test]
fn a_write_error_on_a_member_takes_its_slice_out() {
    let (mut cluster, conn) = clean(1, 4);
    cluster.disk(2, |disk| disk.broken = Some(DiskError::Io(5)));
    let request = cluster.write(conn, 0, 1, 9);
    cluster.wait("the primary to notice", |c| told_out_of_sync(c, 0, 2));
    assert!(cluster.slice_failed(2).unwrap().contains("errno 5"));
    cluster.decide(0, &[0, 1], &[0, 1]);
    assert_eq!(cluster.status(request), Status::Ok);
    others_take_over(&mut cluster, 2, 0, 0);
}

#[test]
fn a_write_error_on_the_primary_takes_its_slice_out() {
    let (mut cluster, conn) = clean(2, 4);
    cluster.disk(0, |disk| disk.broken = Some(DiskError::Io(5)));
    let request = cluster.write(conn, 0, 1, 9);
    // The next primary says whether it took place.
    assert_eq!(cluster.status(request), Status::Unknown);
    assert!(cluster.slice_failed(0).is_some() && gives_away(&cluster, 0));
    others_take_over(&mut cluster, 0, 1, 4);
}

#[test]
fn a_disk_that_fails_while_nobody_waits_for_it_is_noticed() {
    let (mut cluster, _) = clean(3, 200);
    cluster.disk(1, |disk| disk.broken = Some(DiskError::Io(5)));
    // What the store writes by itself, to settle or as a checkpoint.
    cluster.wait("its slice to go", |c| c.slice_failed(1).is_some());
    others_take_over(&mut cluster, 1, 0, 4);
}

#[test]
fn many_bad_blocks_are_repaired_and_reported_and_the_slice_stays() {
    let objects = WORN_READ_ERRORS + 10;
    let (mut cluster, conn) = clean(4, objects);
    for index in 1..objects {
        assert_eq!(super::data::damage(&cluster, 0, index as u8), 1);
        assert_eq!(cluster.get(conn, index, 0), index as u8);
    }

    cluster.pass(10_000);
    assert_eq!(cluster.slice_failed(0), None);
    assert!(cluster.told().iter().any(
        |(_, msg)| matches!(msg, ToControl::SliceStat { stat, .. } if stat.read_errors >= WORN_READ_ERRORS)
    ));
}

#[test]
fn a_worn_drive_still_supplies_the_shards_that_repair_another() {
    let (mut cluster, conn) = Cluster::coded(2, 1, crate::Planted::none());
    let last = WORN_READ_ERRORS + 10;
    for index in 1..=last {
        cluster.put(conn, index, 0, index as u8);
    }
    cluster.put(conn, last, 16, 200);

    for index in 1..last {
        assert_eq!(super::data::damage(&cluster, 0, index as u8), 1);
        assert_eq!(cluster.get(conn, index, 0), index as u8);
    }
    cluster.pass(10_000);
    assert_eq!(cluster.slice_failed(0), None);

    assert_eq!(super::data::damage(&cluster, 1, 200), 1);
    assert_eq!(cluster.get(conn, last, 16), 200);
}

#[test]
fn read_errors_do_not_take_out_the_only_copy() {
    let mut cluster = Cluster::new(5);
    cluster.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = cluster.dial(0, 1);
    let objects = WORN_READ_ERRORS * 3;
    (0..objects).for_each(|index| cluster.put(conn, index, 0, index as u8));
    cluster.decide(0, &[0], &[0]);
    let conn = cluster.dial(0, 2);
    cluster.disk(0, |disk| disk.unreadable = Some(DiskError::Io(5)));
    for index in 0..objects {
        let request = cluster.read(conn, index, 0);
        cluster.status(request);
    }
    cluster.pass(5_000);
    assert_eq!(cluster.slice_failed(0), None);
    // What can be read is served.
    cluster.disk(0, |disk| disk.unreadable = None);
    assert_eq!(cluster.get(conn, 3, 0), 3);
}

#[test]
fn a_slice_whose_disk_another_one_has_condemned_goes_when_it_can_be_spared() {
    let mut cluster = Cluster::new(6);
    cluster.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = cluster.dial(0, 1);
    cluster.put(conn, 0, 0, 1);
    cluster.decide(0, &[0], &[0]);
    let why = "cut short".into();
    cluster.tell(0, ToData::GiveUp { slice: slice(0), why, fault: Fault::Disk });
    cluster.pass(5_000);
    assert_eq!(cluster.slice_failed(0), None, "nobody else has all");
    cluster.decide(0, &[0, 1], &[0, 1]);
    cluster.pass(5_000);
    assert_eq!(cluster.slice_failed(0).as_deref(), Some("cut short"));
}

#[test]
fn a_disk_that_vanishes_goes_with_the_first_operation_that_says_so() {
    for (seed, node, error) in
        [(6, 0, DiskError::Gone), (7, 0, DiskError::Truncated), (8, 2, DiskError::Gone)]
    {
        let (mut cluster, conn) = clean(seed, 4);
        cluster.disk(node, |disk| disk.unreadable = Some(error));
        if node == 0 {
            let request = cluster.read(conn, 1, 0);
            assert_eq!(cluster.status(request), Status::NotActive);
        } else {
            cluster.disk(node, |disk| disk.broken = Some(error));
            cluster.write(conn, 1, 1, 1);
        }
        cluster.wait("its slice to go", |c| c.slice_failed(node).is_some());
        assert_eq!(cluster.slice_failed(node).unwrap(), error.to_string());
        others_take_over(&mut cluster, node, 1, 4);
    }
}

#[test]
fn an_idle_disk_that_vanishes_hangs_or_reads_nothing_is_noticed_within_a_bound() {
    let bound = DISK_PROBE_S + DISK_TIMEOUT_S.max(PROBES_MAX) + 3;
    for (seed, says) in [(21, "gone"), (22, "hangs"), (23, "does not answer")] {
        let (mut cluster, _) = clean(seed, 4);
        // What the stores still settle.
        cluster.pass(3_000);
        cluster.disk(1, |disk| match seed {
            21 => disk.broken = Some(DiskError::Gone),
            22 => disk.hangs = true,
            _ => disk.unreadable = Some(DiskError::Io(5)),
        });
        cluster.pass(u64::from(DISK_PROBE_S) * 1000 / 2);
        assert_eq!(cluster.slice_failed(1), None, "nobody has asked it anything");
        cluster.pass(u64::from(bound) * 1000 - u64::from(DISK_PROBE_S) * 1000 / 2);
        let why = cluster.slice_failed(1).unwrap_or_else(|| panic!("{says}: unnoticed after {bound} s"));
        assert!(why.contains(says), "{why}");
        others_take_over(&mut cluster, 1, 0, 4);
    }
}

#[test]
fn an_idle_disk_reads_one_block_per_interval_and_a_busy_one_nothing_beside_its_work() {
    let (mut cluster, conn) = clean(24, 4);
    cluster.pass(3_000);
    let ops = |c: &Cluster| c.nodes[&0].core.shared.metrics.slices()[0].device_ops.get();
    let before = ops(&cluster);
    cluster.pass(u64::from(DISK_PROBE_S) * 10_000);
    let probes = ops(&cluster) - before;
    assert!((9..=10).contains(&probes), "{probes} operations in ten intervals");
    // A read now and then shows as much.
    assert_eq!(cluster.get(conn, 1, 0), 1);
    cluster.pass(1_000);
    let before = ops(&cluster);
    for _ in 0..20 {
        cluster.pass(u64::from(DISK_PROBE_S) * 500);
        assert_eq!(cluster.get(conn, 1, 0), 1);
    }
    cluster.pass(1_000);
    assert_eq!(ops(&cluster) - before, 20);
}

#[test]
fn a_members_disk_that_hangs_goes_after_the_timeout() {
    let (mut cluster, conn) = clean(9, 4);
    let begin = cluster.world.borrow().now;
    cluster.disk(1, |disk| disk.hangs = true);
    let request = cluster.write(conn, 0, 1, 9);
    cluster.wait("the primary to hear", |c| told_out_of_sync(c, 0, 1));
    let took_s = (cluster.world.borrow().now - begin) / 1_000_000_000;
    assert!((u64::from(DISK_TIMEOUT_S) - 1..=u64::from(DISK_TIMEOUT_S) + 3).contains(&took_s), "{took_s} s");
    assert!(cluster.slice_failed(1).unwrap().contains("hangs"));
    cluster.decide(0, &[0, 2], &[0, 2]);
    assert_eq!(cluster.status(request), Status::Ok);
}

#[test]
fn a_primarys_disk_that_hangs_goes_after_the_timeout_and_reads_and_writes_get_an_answer() {
    let (mut cluster, conn) = clean(10, 4);
    cluster.disk(0, |disk| disk.hangs = true);
    let requests = [cluster.write(conn, 0, 1, 9), cluster.read(conn, 2, 0), cluster.read(conn, 3, 0)];
    for (request, status) in requests.into_iter().zip([Status::Unknown, Status::NotActive, Status::NotActive])
    {
        assert_eq!(cluster.status(request), status);
    }
    assert!(cluster.slice_failed(0).unwrap().contains("hangs"));
    others_take_over(&mut cluster, 0, 2, 4);
    cluster.assert_idle(0);
    // It can stop although the disk never answers.
    cluster.tell(0, ToData::Stop);
    cluster.wait("the core to stop", |c| {
        c.told().iter().any(|(node, msg)| *node == 0 && matches!(msg, ToControl::Stopped))
    });
}

#[test]
fn a_process_that_was_stopped_does_not_take_its_absence_for_a_hanging_disk() {
    let (mut cluster, conn) = clean(11, 4);
    for _ in 0..4 {
        let request = cluster.write(conn, 0, 1, 9);
        // The write is in flight on every disk, and its process does not run for long.
        cluster.pass(0);
        cluster.paused.insert(1);
        cluster.pass(3_000 * u64::from(DISK_TIMEOUT_S));
        cluster.paused.remove(&1);
        cluster.status(request);
    }
    assert_eq!(cluster.slice_failed(1), None);
}

#[test]
fn a_disk_that_crawls_is_reported_and_stays() {
    let (mut cluster, conn) = clean(12, 4);
    cluster.disk(1, |disk| disk.slow_ns = 2_000_000_000);
    for _ in 0..60 {
        cluster.put(conn, 0, 1, 9);
    }

    assert_eq!(cluster.slice_failed(1), None);
    let reports = |node| {
        cluster
            .told()
            .iter()
            .filter(|(from, msg)| *from == node && matches!(msg, ToControl::Stalled { .. }))
            .count()
    };
    assert!(reports(1) >= 50, "{}", reports(1));
    assert_eq!(reports(0) + reports(2), 0);
}

#[test]
fn a_disk_that_hangs_while_it_opens_does_not_hold_up_its_node() {
    let (mut cluster, _) = clean(13, 2);
    cluster.crash(2);
    cluster.disk(2, |disk| disk.hangs = true);
    cluster.spawn(2);
    cluster.wait("an answer", |c| c.slice_failed(2).is_some());
    cluster.tell(2, ToData::Stop);
    cluster.wait("the core to stop", |c| {
        c.told().iter().any(|(node, msg)| *node == 2 && matches!(msg, ToControl::Stopped))
    });
}

#[test]
fn a_stop_does_not_wait_for_a_disk_that_hangs() {
    let (mut cluster, conn) = clean(14, 4);
    cluster.disk(0, |disk| disk.hangs = true);
    cluster.write(conn, 0, 1, 9);
    cluster.pass(100);
    let begin = cluster.world.borrow().now;
    cluster.tell(0, ToData::Stop);
    cluster.wait("the core to stop", |c| {
        c.told().iter().any(|(node, msg)| *node == 0 && matches!(msg, ToControl::Stopped))
    });
    let took_ms = (cluster.world.borrow().now - begin) / 1_000_000;
    assert!(took_ms < 7_000, "{took_ms} ms");
}

/// A member or a lone primary whose store has its pages on the disk, and cannot read them when a checkpoint needs them.
#[test]
fn pages_that_cannot_be_read_take_their_slice_out_where_others_have_what_it_holds() {
    const OBJECTS: u64 = 100;
    for (seed, acting, is_full) in
        [(41, vec![0, 1, 2], false), (42, vec![2], false), (43, vec![0, 1, 2], true)]
    {
        let mut cluster = Cluster::new(seed);
        (cluster.dirty_objects_max, cluster.memory_bytes) = (64, 0);
        cluster.lease_ms = 3_600_000;
        // The second start finds the pages that the first one has written.
        for _ in 0..2 {
            cluster.crash(2);
            cluster.start(2);
            cluster.decide(2, &acting, &acting);
            let conn = cluster.dial(2, 1);
            (0..OBJECTS).for_each(|index| cluster.put(conn, index, 0, index as u8));
            cluster.pass(3_000);
        }
        cluster.crash(2);
        cluster.start(2);
        cluster.disk(2, |disk| disk.unreadable = Some(DiskError::Io(5)));
        cluster.decide(acting[0], &acting, &acting);
        let conn = cluster.dial(acting[0], 2);
        (0..OBJECTS).for_each(|index| cluster.put(conn, index, 1, index as u8));
        if acting.len() == 1 {
            cluster.pass(20_000);
            assert_eq!(cluster.slice_failed(2), None, "it is the only copy");
            cluster.put(conn, 1, 2, 9);
            assert!(cluster.is_failing(2));
            // A drive that was only away for a while keeps its slice.
            cluster.disk(2, |disk| disk.unreadable = None);
            cluster.pass(100_000);
            assert!(cluster.is_failing(2), "it may read now and then only");
            cluster.pass(250_000);
            assert!(!cluster.is_failing(2));
            cluster.crash(2);
            cluster.start(2);
            cluster.disk(2, |disk| disk.unreadable = Some(DiskError::Io(5)));
            cluster.decide(2, &acting, &acting);
            let conn = cluster.dial(2, 3);
            (0..OBJECTS).for_each(|index| cluster.put(conn, index, 1, index as u8));
            cluster.wait("the slice to fail", |c| c.is_failing(2));
            cluster.decide(0, &[0, 2], &[0, 2]);
        }
        if is_full {
            // It takes no more, and they wait for it.
            for index in OBJECTS..4 * OBJECTS {
                cluster.write(conn, index, 1, index as u8);
            }
        } else if acting.len() == 1 {
            // Only a PG that is whole spares it at once.
            cluster.pass(10_000);
            assert!(cluster.is_failing(2));
            assert_eq!(cluster.slice_failed(2), None, "the director says when enough others have everything");
            cluster.decide(0, &[0, 1], &[0, 1]);
        }
        cluster.wait("its slice to go", |c| c.slice_failed(2).is_some());
        let alone = |msg: &ToControl| matches!(msg, ToControl::SliceFailed { fault: Fault::Slice, .. });
        assert!(cluster.told().iter().any(|(node, msg)| *node == 2 && alone(msg)), "its disk stays");
        assert!(cluster.told().iter().any(|(_, msg)| matches!(msg, ToControl::SliceDamaged { .. })));
        if acting.len() > 1 {
            others_take_over(&mut cluster, 2, 0, OBJECTS);
        }
    }
}
