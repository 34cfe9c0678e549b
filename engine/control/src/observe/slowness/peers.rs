//! What may be expected of a disk, going by its *peers*: the other disks of its kind that are in use, as `/stats/N` shows them.

use crate::observe::mirror::Mirror;
use crate::view::View;
use engine::msg::DeviceWork;
use placement::layout::HARD_DISK_CLASS;
use placement::{Disk, DiskFailure, SliceStat, key};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ops::Bound;
use wire::{DiskUuid, NodeId};

/// Nodes whose statistics are read in one poll: each may be 100 KiB of text, most of which is skipped.
const NODES_PER_POLL: usize = 8;
/// The fewest peers that make a rule.
const PEERS_MIN: usize = 2;
/// A sound disk may need this many times as long for an operation as its median peer.
const SERVICE_FACTOR: u64 = 4;
/// Without enough peers it may need this long, which is fifty times what a hard disk does.
const LONE_OPERATION_US: u64 = 500_000;
/// If one in this many of the other disks is slow already, the cause is hardly in the disks.
const SLOW_PART_MAX: usize = 3;
const NS_PER_US: u64 = 1_000;

/// A speed that counts as sound, however fast the peers are.
#[derive(Clone, Copy)]
pub(crate) struct SoundSpeed {
    operation_us: u64,
    byte_ns: u64,
}

/// 3,300 operations or 50 MB a second.
pub(crate) const FLASH: SoundSpeed = SoundSpeed { operation_us: 300, byte_ns: 20 };
/// 40 operations or 20 MB a second.
const HARD_DISK: SoundSpeed = SoundSpeed { operation_us: 25_000, byte_ns: 50 };

/// What is known of a disk or a host that another is compared with.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeerFigures {
    /// The time per operation, or 0 if the disk is idle.
    pub(crate) service_us: u64,
    pub(crate) stalled_percent: u8,
    pub(crate) is_slow: bool,
}

impl PeerFigures {
    fn of(disk: &Disk, slices: &BTreeMap<String, SliceStat>) -> Self {
        let stats = disk.slices.iter().filter_map(|slice| slices.get(&slice.id.to_string()));
        let stats: Vec<&SliceStat> = stats.filter(|stat| stat.is_open()).collect();
        Self {
            // The slice that waits least for the others shows the disk best.
            service_us: stats.iter().map(|stat| stat.service_us).filter(|us| *us > 0).min().unwrap_or(0),
            stalled_percent: stats.iter().find_map(|stat| stat.stalled_percent).unwrap_or(0),
            is_slow: stats.iter().any(|stat| stat.code == Some(DiskFailure::Slow)),
        }
    }
}

/// What one disk or host is measured by.
pub(crate) struct Baseline {
    speed: SoundSpeed,
    /// The share of the time that its median peer loses.
    pub(crate) stalled_percent: u8,
    /// So many others are suspect for slowness that emptying one more would only overload the rest.
    pub(super) are_many_slow: bool,
}

impl Baseline {
    pub(crate) fn new(mut speed: SoundSpeed, others: &[PeerFigures]) -> Self {
        let peers = || others.iter().filter(|other| other.service_us > 0);
        speed.operation_us = match median(peers().map(|peer| peer.service_us)) {
            Some(service_us) if peers().count() >= PEERS_MIN => {
                speed.operation_us.max(service_us.saturating_mul(SERVICE_FACTOR))
            }
            _ => LONE_OPERATION_US,
        };

        let stalled_percent = median(peers().map(|peer| peer.stalled_percent)).unwrap_or(0);
        Self { speed, stalled_percent, are_many_slow: are_many_slow(others) }
    }

    /// A sound host moves as many bytes as sound flash. Without others nothing shows which end of a link is slow, so none stands out.
    pub(super) fn of_hosts(others: &[PeerFigures]) -> Self {
        let stalled_percent = median(others.iter().map(|other| other.stalled_percent)).unwrap_or(u8::MAX);
        Self { speed: FLASH, stalled_percent, are_many_slow: are_many_slow(others) }
    }

    /// The time that a sound disk may need for some work.
    pub(super) fn allowed_ns(&self, work: DeviceWork) -> u64 {
        let operations_ns = work.operations.saturating_mul(self.speed.operation_us).saturating_mul(NS_PER_US);
        operations_ns.saturating_add(work.bytes.saturating_mul(self.speed.byte_ns))
    }
}

fn are_many_slow(others: &[PeerFigures]) -> bool {
    let slow = others.iter().filter(|other| other.is_slow).count();
    slow > 0 && slow * SLOW_PART_MAX >= others.len()
}

/// Of two in the middle, this is the greater.
fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// The part of a node's statistics that is about its disks.
#[derive(Deserialize)]
struct SliceStats {
    #[serde(default)]
    slices: BTreeMap<String, SliceStat>,
}

/// The disks of all live nodes, as last read.
#[derive(Default)]
pub(crate) struct PeerDisks {
    nodes: BTreeMap<NodeId, BTreeMap<DiskUuid, PeerFigures>>,
    read_last: NodeId,
}

impl PeerDisks {
    /// Reads the statistics of the next nodes in turn.
    pub(crate) fn refresh(&mut self, mirror: &Mirror, view: &View) {
        let live = view.live();
        self.nodes.retain(|node, _| live.contains_key(node));

        let behind = live.range((Bound::Excluded(self.read_last), Bound::Unbounded));
        for (&id, _) in behind.chain(live.range(..=self.read_last)).take(NODES_PER_POLL) {
            self.read_last = id;
            self.nodes.remove(&id);
            if let Some(node) = view.nodes().get(&id)
                && let Some(item) = mirror.get(&key::stats(id))
                && let Ok(SliceStats { slices }) = serde_json::from_str(&item.value)
            {
                let disks = node.disks.iter().map(|disk| (disk.uuid, PeerFigures::of(disk, &slices)));
                self.nodes.insert(id, disks.collect());
            }
        }
    }

    pub(crate) fn baseline(&self, view: &View, disk: DiskUuid) -> Baseline {
        let kind = kind_of(view, disk);
        let others = self
            .nodes
            .values()
            .flatten()
            .filter(|(other, _)| **other != disk && kind_of(view, **other) == kind);
        let others: Vec<PeerFigures> = others.map(|(_, figures)| *figures).collect();

        let (class, is_behind_ssd) = kind;
        let speed = if class == Some(HARD_DISK_CLASS) || is_behind_ssd { HARD_DISK } else { FLASH };
        Baseline::new(speed, &others)
    }
}

/// What makes disks comparable: their class, and whether an SSD is in front.
pub(crate) fn kind_of(view: &View, disk: DiskUuid) -> (Option<&str>, bool) {
    let traits = view.layout.disks.get(&disk);
    traits.map_or((None, false), |traits| (traits.class.as_deref(), traits.behind.is_some()))
}
