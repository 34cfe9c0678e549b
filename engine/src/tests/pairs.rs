//! A disk behind an SSD that dies: the slice goes within the bound of an idle disk, and its reason names the device at fault.

use super::cluster::*;
use crate::disk_health::PROBES_MAX;
use crate::{DISK_PROBE_S, DISK_TIMEOUT_S, ToControl};
use placement::{DiskFailure, SliceStat};
use reactor::{ConnId, DiskError};
use wire::{FrameKind, Header, OBJECT_BLOCKS, OBJECT_BYTES, Status};

const OBJECTS: u64 = 4;
const EIO: DiskError = DiskError::Io(5);

/// A clean PG on these members. Its primary is node 0, whose disk has an SSD in front.
fn behind_an_ssd(seed: u64, members: &[usize]) -> (Cluster, ConnId) {
    let mut cluster = Cluster::new(seed);
    cluster.crash(0);
    cluster.prepare_pair(0);
    cluster.start(0);
    cluster.lease_ms = 3_600_000;
    cluster.decide(0, members, members);

    let conn = cluster.dial(0, 1);
    (0..OBJECTS).for_each(|index| cluster.put(conn, index, 0, index as u8));
    (cluster, conn)
}

/// The seconds within which a device that is asked nothing else has to be found dead.
fn bound_s() -> u64 {
    u64::from(DISK_PROBE_S + DISK_TIMEOUT_S.max(PROBES_MAX) + 3)
}

/// What node 0 has last said of its slice, and so what `status` shows.
fn last_stat(cluster: &Cluster) -> SliceStat {
    let stat = cluster.told().iter().rev().find_map(|(node, msg)| match msg {
        ToControl::SliceStat { stat, .. } if *node == 0 => Some(stat.clone()),
        _ => None,
    });
    stat.unwrap()
}

#[track_caller]
fn assert_has_failed(cluster: &Cluster, blames_ssd: bool) {
    let stat = last_stat(cluster);
    let why = stat.state().failure().unwrap_or_else(|| panic!("the slice is {}", stat.state));
    assert_eq!(why.matches("the SSD in front of it").count(), usize::from(blames_ssd), "{why}");
    assert_eq!(stat.code == Some(DiskFailure::Ssd), blames_ssd, "{why}");
}

#[test]
fn either_device_of_an_idle_pair_is_found_dead_within_one_interval() {
    // Both devices die at each half of two intervals, so whichever was asked last.
    for half_intervals in 1..=4 {
        for is_ssd in [true, false] {
            let (mut cluster, _) = behind_an_ssd(half_intervals, &[0, 1, 2]);
            cluster.pass(10_000 + half_intervals * u64::from(DISK_PROBE_S) * 500);

            if is_ssd {
                cluster.ssd(0, |ssd| ssd.broken = Some(EIO));
            } else {
                cluster.disk(0, |disk| disk.broken = Some(EIO));
            }
            cluster.pass(bound_s() * 1000);
            assert_has_failed(&cluster, is_ssd);
        }
    }
}

#[test]
fn a_dead_ssd_is_found_while_its_hard_disk_serves_reads() {
    let (mut cluster, conn) = behind_an_ssd(5, &[0, 1, 2]);
    // A whole object goes past the SSD.
    let header =
        Header { object: object(OBJECTS), blocks: OBJECT_BLOCKS as u16, ..Header::new(FrameKind::Write, 0) };
    let request = cluster.request(conn, header, Some(vec![7; OBJECT_BYTES]));
    assert_eq!(cluster.status(request), Status::Ok);
    cluster.pass(10_000);

    cluster.ssd(0, |ssd| ssd.broken = Some(EIO));
    let mut served = 0;
    for _ in 0..bound_s() {
        let request = cluster.read(conn, OBJECTS, 0);
        served += u32::from(cluster.status(request) == Status::Ok);
        cluster.pass(1_000);
    }
    assert!(served >= DISK_PROBE_S / 2, "only {served} reads were served without the SSD");
    assert_has_failed(&cluster, true);
}

/// The slice is opened again because nobody else has what it holds, or because its SSD had hung before it died.
#[test]
fn a_dead_ssd_stays_named_when_its_slice_does_not_open_again() {
    for (members, hangs, error) in
        [(&[0][..], false, EIO), (&[0], false, DiskError::Truncated), (&[0, 1, 2], true, DiskError::Gone)]
    {
        let (mut cluster, conn) = behind_an_ssd(6, members);
        cluster.pass(10_000);
        cluster.ssd(0, |ssd| {
            ssd.hangs = hangs;
            ssd.broken = Some(error);
        });
        cluster.write(conn, 0, 1, 9);
        cluster.wait("its slice to go", |cluster| cluster.slice_failed(0).is_some());
        assert_has_failed(&cluster, true);

        cluster.ssd(0, |ssd| ssd.hangs = false);
        cluster.world.borrow_mut().end_hanging(0);
        let is_refusal = |msg: &ToControl| matches!(msg, ToControl::SliceOpened { result: Err(_), .. });
        cluster.wait("an opening to fail", |cluster| cluster.told().iter().any(|(_, msg)| is_refusal(msg)));
        cluster.pass(10_000);
        assert_has_failed(&cluster, true);
    }
}
