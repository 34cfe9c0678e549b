//! Whether a disk of this node is much slower than the others of its class: a write is as slow as the slowest of its
//! copies, so that one such disk slows down everybody.
//!
//! Every node reads what the others say of their disks (`/stats/N`), and tells its data cores from which time per
//! operation on theirs are outliers. They measure, and give a slice up that is one for long, where other copies are
//! there. Only one disk of the whole cluster gets such a bound, the slowest beside its class: two that went at the
//! same moment could have held all copies of something.

use crate::mirror::Mirror;
use crate::view::View;
use engine::ToData;
use placement::{Disk, SliceStat, key};
use reactor::Mono;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ops::Bound;
use wire::{CoreId, DiskUuid, NodeId, SliceId};

/// Time between two polls, in milliseconds: as often as data cores look at their disks.
const POLL_MS: u64 = 1_000;
/// Nodes whose statistics are read in one poll: each may be 100 KiB of text, most of which is skipped.
const NODES_PER_POLL: usize = 8;
/// Fewest other disks that make a rule.
const OTHERS_MIN: usize = 3;
/// A disk that needs this many times as long as the median of the others is an outlier. Disks of one kind differ by
/// far less; `status` names a disk from half of that on.
const OUT_TIMES: u64 = 16;
/// No disk is an outlier that is faster than this, in microseconds: some three times what a disk with moving parts
/// needs, which may well stand among fast ones.
const OUT_US_MIN: u64 = 32_768;

/// The part of a node's statistics that is about its disks.
#[derive(Deserialize)]
struct Slices {
    #[serde(default)]
    slices: BTreeMap<String, SliceStat>,
}

#[derive(Default)]
pub(crate) struct SlowDisks {
    /// Time per operation, as last read.
    service_us: BTreeMap<NodeId, BTreeMap<SliceId, u64>>,
    read_last: NodeId,
    /// The bound that each slice's core has.
    sent: BTreeMap<SliceId, u64>,
    next_poll: Mono,
}

impl SlowDisks {
    /// The bounds that have changed, as messages to the data cores.
    pub(crate) fn update(
        &mut self,
        mirror: &Mirror,
        view: &View,
        own: &[Disk],
        now: Mono,
    ) -> Vec<(CoreId, ToData)> {
        if now < self.next_poll {
            return Vec::new();
        }

        self.next_poll = now.plus_ms(POLL_MS);
        self.read(mirror, view);
        let outlier = outlier(&self.disks(view), |disk| kind_of(view, disk));
        let mut messages = Vec::new();
        for disk in own {
            let bound_us = outlier.filter(|(slowest, _)| *slowest == disk.uuid).map_or(0, |(_, us)| us);
            for slice in &disk.slices {
                if self.sent.insert(slice.id, bound_us).unwrap_or(0) != bound_us {
                    messages.push((CoreId(slice.core), ToData::SlowFrom { slice: slice.id, us: bound_us }));
                }
            }
        }
        messages
    }

    /// Reads what the next nodes in turn say.
    fn read(&mut self, mirror: &Mirror, view: &View) {
        let nodes = view.live();
        self.service_us.retain(|node, _| nodes.contains_key(node));
        let behind = nodes.range((Bound::Excluded(self.read_last), Bound::Unbounded));
        let in_turn = behind.chain(nodes.range(..=self.read_last)).map(|(node, _)| *node);
        for node in in_turn.take(NODES_PER_POLL) {
            self.read_last = node;
            let item = mirror.get(&key::stats(node));
            let stats = item.and_then(|item| serde_json::from_str::<Slices>(&item.value).ok());
            let slices = stats.map(|stats| stats.slices).unwrap_or_default();
            let times =
                slices.iter().filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat.service_us)));
            self.service_us.insert(node, times.map(|(slice, us)| (SliceId(slice), us)).collect());
        }
    }

    /// All disks that work, with their time per operation. Slices share a disk: the one that waits least for the
    /// others shows the disk best.
    fn disks(&self, view: &View) -> Vec<(u64, DiskUuid)> {
        let mut disks = Vec::new();
        for (node, times) in &self.service_us {
            let failed = view.live().get(node).map_or(&[][..], |live| live.failed.as_slice());
            for disk in view.nodes().get(node).into_iter().flat_map(|node| &node.disks) {
                let works =
                    disk.slices.iter().all(|slice| !failed.contains(&slice.id) && !view.is_opening(slice.id));
                let each = disk.slices.iter().filter_map(|slice| times.get(&slice.id).copied());
                disks.extend(each.filter(|us| works && *us > 0).min().map(|us| (us, disk.uuid)));
            }
        }
        disks.sort_unstable();
        disks
    }
}

/// What makes disks comparable: their class, and whether an SSD is in front.
pub(crate) fn kind_of(view: &View, disk: DiskUuid) -> (Option<&str>, bool) {
    view.layout
        .disks
        .get(&disk)
        .map_or((None, false), |traits| (traits.class.as_deref(), traits.behind.is_some()))
}

/// The disk that is nearest to its bound or furthest past it, and that bound.
fn outlier<K: Ord>(sorted: &[(u64, DiskUuid)], kind: impl Fn(DiskUuid) -> K) -> Option<(DiskUuid, u64)> {
    let mut kinds: BTreeMap<K, Vec<(u64, DiskUuid)>> = BTreeMap::new();
    for disk in sorted {
        kinds.entry(kind(disk.1)).or_default().push(*disk);
    }

    let slowest = kinds.values().filter_map(|disks| {
        let (us, disk) = *disks.last()?;
        let bound_us = bound_us(disks, disk);
        Some((us.saturating_mul(OUT_US_MIN).checked_div(bound_us)?, disk, bound_us))
    });
    slowest.max().map(|(_, disk, bound_us)| (disk, bound_us))
}

/// The time per operation from which a disk is an outlier, in microseconds; 0: it is none, however slow.
fn bound_us(sorted: &[(u64, DiskUuid)], disk: DiskUuid) -> u64 {
    match sorted {
        [others @ .., (_, slowest)] if *slowest == disk && others.len() >= OTHERS_MIN => {
            let median = others.get(others.len() / 2).map_or(0, |(us, _)| *us);
            median.saturating_mul(OUT_TIMES).max(OUT_US_MIN)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_disks_are_no_outliers_beside_fast_ones_and_hide_none() {
        let sorted = |fast: u64| {
            let times = [128, 128, 128, 128, 128, fast, 65_536, 65_536, 65_536, 65_536];
            Vec::from_iter(times.into_iter().zip((0..).map(DiskUuid)))
        };
        assert_eq!(outlier(&sorted(128), |disk| disk.0 > 5), Some((DiskUuid(9), 16 * 65_536)));
        assert_eq!(outlier(&sorted(32_768), |disk| disk.0 > 5), Some((DiskUuid(5), OUT_US_MIN)));
    }

    #[test]
    fn only_the_slowest_disk_gets_a_bound_and_only_beside_others() {
        let disks = [(128, DiskUuid(1)), (4096, DiskUuid(2)), (4096, DiskUuid(3)), (65_536, DiskUuid(4))];
        assert_eq!(bound_us(&disks, DiskUuid(4)), 65_536);
        assert_eq!(bound_us(&disks, DiskUuid(3)), 0);
        assert_eq!(bound_us(&disks, DiskUuid(9)), 0, "of it nothing is known");
        assert_eq!(bound_us(&disks[1..], DiskUuid(4)), 0, "too few others");
        let fast = [(1, DiskUuid(1)), (2, DiskUuid(2)), (2, DiskUuid(3)), (64, DiskUuid(4))];
        assert_eq!(bound_us(&fast, DiskUuid(4)), OUT_US_MIN);
    }
}
