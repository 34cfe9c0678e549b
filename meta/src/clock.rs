//! The cluster's time, by which things expire. It has two parts, and nothing is destroyed until both say so.
//!
//! The *date* is what the nodes' wall clocks agree on. One wrong clock does not move it, unless the cluster has only one node.
//!
//! The *running time* is counted by monotonic clocks, so no wall clock moves it. The leader stores it, the other nodes count on from
//! what it stored, and it stands still while the cluster is down. It is never ahead of the time that has really passed.

use crate::planted::{Bug, Planted};
use crate::txn::{AdminError, Keys, Source, put};
use crate::view::View;
use placement::{Node, key};
use reactor::Mono;
use reactor::invariant::OrBug;
use serde::{Deserialize, Serialize};
use wire::control::{Compare, MetaRequest};
use wire::{NodeId, Revision};

pub use crate::date::OFF_MAX_MS;
pub use crate::key::CLOCK;

/// Longest time between two writes of a node's first statistics key, in milliseconds. That key has the node's wall clock, and its
/// reader does not know when it was written. A longer interval would hide larger errors, and a shorter one would only cost writes.
pub const CLOCK_INTERVAL_MS: u64 = 60_000;

/// Nodes whose clocks are compared: each report may be 100 KiB of text.
const COMPARED_MAX: usize = 7;

/// Both parts of the cluster's time, as the leader stores them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterTime {
    /// The date, in milliseconds since 1970.
    pub date_ms: u64,
    /// The running time, in milliseconds. It starts at the date, which therefore stands in for it in records that lack it.
    pub running_ms: u64,
}

/// The part of a node's statistics that is about its clock.
#[derive(Deserialize)]
struct ClockReport {
    wall_ms: Option<u64>,
}

/// The wall clock in a node's statistics. A node whose statistics cannot be read has no say.
fn reported_clock_ms(mirror: &impl Source, node: NodeId) -> Option<u64> {
    let item = mirror.item(&key::stats(node))?;
    serde_json::from_str::<ClockReport>(&item.value).ok()?.wall_ms
}

/// The wall clocks of some of the nodes that are up.
fn reported_clocks(view: &View, mirror: &impl Source) -> Vec<u64> {
    view.live().keys().filter_map(|node| reported_clock_ms(mirror, *node)).take(COMPARED_MAX).collect()
}

/// The date for any node, whose wall clock shows `own_ms`. The stored one is up to a minute old, so after the clocks were set only the
/// nodes' reports know it. Those are read only then.
pub fn date_at_node(view: &View, mirror: &impl Source, own_ms: u64) -> u64 {
    let stored = mirror.item(CLOCK).and_then(|item| serde_json::from_str::<ClusterTime>(&item.value).ok());
    let last_ms = stored.map(|time| time.date_ms);
    if last_ms.is_none_or(|ms| agree(ms, own_ms)) {
        return own_ms;
    }
    date_of(&mut reported_clocks(view, mirror), view.nodes().len(), last_ms, own_ms)
}

fn agree(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) <= OFF_MAX_MS
}

/// The date: the median of what the nodes report. The last known date decides between two, and holds while only one of several
/// nodes is up. Reports are old, so the own clock or the last date is taken if it agrees.
fn date_of(reports: &mut [u64], nodes: usize, last_ms: Option<u64>, own_ms: u64) -> u64 {
    reports.sort_unstable();
    let reference_ms = last_ms.unwrap_or(own_ms);
    let lower_median = reports.get(reports.len().saturating_sub(1) / 2).copied();
    let upper_median = reports.get(reports.len() / 2).copied();
    let medians = lower_median.into_iter().chain(upper_median);
    let median_ms = medians.min_by_key(|ms| ms.abs_diff(reference_ms)).unwrap_or(reference_ms);

    let agreed_ms = match last_ms {
        Some(last_ms) if reports.len() == 1 && nodes > 1 => last_ms,
        _ => median_ms,
    };
    if agree(own_ms, agreed_ms) {
        return own_ms;
    }

    // The last date is only counted on, so it would stay behind for good. It catches up with what most clocks have shown already.
    let reached_ms = lower_median.unwrap_or(agreed_ms).min(agreed_ms);
    let caught_up_ms = reference_ms.max(reached_ms);
    if agree(caught_up_ms, agreed_ms) { caught_up_ms } else { agreed_ms }
}

/// The cluster's time as a command sees it.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The date, in milliseconds since 1970.
    pub date_ms: u64,
    /// The date if two nodes confirm it, else the earlier of it and the command's own clock. The time left until a given date is
    /// counted from here.
    pub earliest_ms: u64,
    /// A running node's clock shows the date. After a start of all hosts, the stored date is as old as the outage until then.
    pub is_current: bool,
}

impl ClockReading {
    /// The prefixes that `of` reads.
    pub fn reads() -> Vec<String> {
        [CLOCK, key::NODES, crate::selection::NODE_REPORTS].map(str::to_owned).to_vec()
    }

    /// Reads the time for a command whose wall clock shows `own_ms`.
    pub fn of(keys: &Keys, own_ms: u64) -> Result<Self, AdminError> {
        let nodes = keys.all::<Node>(key::NODES)?;
        let reports = keys.all::<ClockReport>(key::STATS)?;
        let mut reports: Vec<u64> =
            reports.iter().filter_map(|report| report.wall_ms).take(COMPARED_MAX).collect();

        // A damaged stored time counts as absent: the nodes' reports still give a date.
        let last_ms = keys.get::<ClusterTime>(CLOCK).ok().flatten().map(|time| time.date_ms);
        let date_ms = date_of(&mut reports, nodes.len(), last_ms, own_ms);
        let agreeing = reports.iter().filter(|ms| agree(**ms, date_ms)).count();

        Ok(Self {
            date_ms,
            earliest_ms: if agreeing > 1 { date_ms } else { date_ms.min(own_ms) },
            is_current: agreeing > 0,
        })
    }
}

/// The cluster's time as a node keeps it.
#[derive(Default)]
pub struct Clock {
    /// A time, and the moment from which it is counted on.
    base: Option<(ClusterTime, Mono)>,
    /// The revision of the stored time.
    revision: Revision,
    /// What this process asked to be stored last.
    written: Option<ClusterTime>,
    is_own: bool,
    write_due: Mono,
}

impl Clock {
    /// Takes over what another leader has stored.
    pub fn follow(&mut self, mirror: &impl Source, now: Mono) {
        let Some(item) = mirror.item(CLOCK) else {
            self.revision = Revision(0);
            self.is_own = false;
            return;
        };
        if self.revision == item.mod_revision {
            return;
        }
        self.revision = item.mod_revision;

        // If the record is damaged, this node counts on from what it has, and the leader overwrites it.
        let stored = serde_json::from_str::<ClusterTime>(&item.value).ok();
        self.is_own = stored.is_some() && stored == self.written;
        if !self.is_own
            && let Some(time) = stored
        {
            self.base = Some((time, now));
        }
    }

    /// Whether the stored time is this node's. Until then it must not act: another node may have counted further, and would find
    /// what this one has dated older than it is.
    pub fn is_own(&self) -> bool {
        self.is_own
    }

    /// The time, for the leader; `None` until a node has reported its clock.
    pub fn read(
        &mut self,
        view: &View,
        mirror: &impl Source,
        now: Mono,
        own_ms: u64,
        planted: Planted,
    ) -> Option<ClusterTime> {
        let mut reports = reported_clocks(view, mirror);
        if reports.is_empty() {
            return None;
        }

        let passed_ms = self.base.map_or(0, |(_, since)| now.since(since) / 1_000_000);
        let last_ms = self.base.map(|(time, _)| time.date_ms.saturating_add(passed_ms));
        let mut date_ms = date_of(&mut reports, view.nodes().len(), last_ms, own_ms);
        if planted.has(Bug::LeaderClockTrusted) {
            date_ms = own_ms;
        }

        let (base, _) = self.base.get_or_insert((ClusterTime { date_ms, running_ms: date_ms }, now));
        base.date_ms = date_ms.saturating_sub(passed_ms);
        let mut running_ms = base.running_ms.saturating_add(passed_ms);
        if planted.has(Bug::ClockJumpCounts) {
            running_ms = date_ms;
        }

        Some(ClusterTime { date_ms, running_ms })
    }

    /// The transaction that stores the time, if one is due. It is whenever the leader `acts`, so that a restart does not take the
    /// running time back behind what was dated by it.
    pub fn store(&mut self, time: ClusterTime, now: Mono, acts: bool) -> Option<MetaRequest> {
        if self.is_own && !acts && now < self.write_due {
            return None;
        }

        self.written = Some(time);
        self.write_due = now.plus_ms(CLOCK_INTERVAL_MS);
        Some(MetaRequest::Txn {
            compares: vec![Compare::ModRevision { key: CLOCK.to_owned(), revision: self.revision }],
            writes: vec![put(CLOCK.to_owned(), &time).ok().or_bug()?],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const MONTH: u64 = 30 * 86_400_000;

    #[test]
    fn one_wrong_clock_does_not_move_the_date() {
        for wrong in [NOW - MONTH, NOW + MONTH] {
            for own in [NOW, wrong] {
                assert_eq!(date_of(&mut [wrong, NOW, NOW], 3, None, own), NOW);
                assert_eq!(date_of(&mut [wrong, NOW, NOW], 3, Some(wrong), own), NOW);
                assert_eq!(date_of(&mut [wrong, NOW], 2, Some(NOW - MONTH / 4), own), NOW);
                assert_eq!(date_of(&mut [wrong], 2, Some(NOW), own), NOW);
            }
            assert_eq!(date_of(&mut [NOW], 1, Some(wrong), wrong), NOW, "an only node has the last word");
        }
    }

    #[test]
    fn a_date_that_fell_behind_catches_up_with_the_majority() {
        // The leader's clock was a little behind for a moment, and has been far off since.
        let behind = NOW - 59_000;
        for wrong in [NOW - MONTH, NOW + MONTH] {
            assert_eq!(date_of(&mut [wrong, NOW, NOW], 3, Some(behind), wrong), NOW);
            assert_eq!(date_of(&mut [wrong, NOW, NOW, NOW], 4, Some(behind), wrong), NOW);
        }
    }

    #[test]
    fn one_of_two_clocks_does_not_pull_the_date_ahead() {
        let ahead = NOW + 20_000;
        assert_eq!(date_of(&mut [NOW - 50_000, ahead], 2, Some(NOW), NOW + MONTH), NOW);
        assert_eq!(date_of(&mut [ahead], 2, Some(NOW), NOW + MONTH), NOW);
    }

    #[test]
    fn a_clock_that_agrees_is_better_than_old_reports() {
        assert_eq!(date_of(&mut [NOW - 50_000; 3], 3, Some(NOW - 9_000), NOW), NOW);
        assert_eq!(date_of(&mut [NOW - 50_000; 3], 3, Some(NOW), NOW + MONTH), NOW);
    }
}
