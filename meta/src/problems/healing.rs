//! Pools that lack the room to heal a loss: now, or if a disk or host were lost.

use super::{Problem, ProblemKind, Subject};
use crate::healing::{Ledger, SafeLevel, vacancies};
use crate::placing::fits;
use crate::space::PoolSpace;
use crate::txn::{counted, format_bytes};
use crate::view::View;
use collections::SortedSet;
use placement::{FailureDomain, PgRecord, Pool, Topology};
use wire::PgId;

/// A vacancy waits for space if a slice has no room for this many average copies. Otherwise the director is about to fill it.
const TIGHT_COPIES: u64 = 2;

/// The PGs of a pool whose missing copies are not made for lack of room.
pub(super) struct Withheld<'a> {
    pool: &'a Pool,
    records: Vec<&'a PgRecord>,
    /// The PG of each copy that is missing.
    missing: Vec<PgId>,
}

impl<'a> Withheld<'a> {
    /// The PGs that may be withheld. `None` if there are none, or the pool has no other place for its copies.
    pub(super) fn candidates(view: &'a View, room: &Topology, pool: &'a Pool) -> Option<Self> {
        let mut withheld = Self { pool, records: Vec::new(), missing: Vec::new() };
        for (pg, entry) in view.pgs_of_pool(pool.id) {
            let vacant = vacancies(view, room, pool, &entry.record);
            if vacant > 0 {
                withheld.records.push(&entry.record);
                withheld.missing.extend(std::iter::repeat_n(pg, vacant));
            }
        }
        (!withheld.records.is_empty() && fits(room, pool).is_ok()).then_some(withheld)
    }

    pub(super) fn pg_count(&self) -> u32 {
        self.records.len() as u32
    }

    /// `None` if the slices have room.
    pub(super) fn problem(&self, view: &View, room: &Topology, ledger: &Ledger<'_>) -> Option<Problem> {
        let percent = view.settings().nearfull_percent;
        let copy_bytes = ledger.mean_copy_bytes(self.pool);
        let usable = room.for_pool(&room.spread(self.pool.id));
        usable
            .spots()
            .iter()
            .find(|spot| ledger.would_reach(spot.slice, TIGHT_COPIES * copy_bytes, percent))?;

        let sentence = format!(
            "pool {}: recovery of {} waits for space, because it would take the room that clients need",
            self.pool.name,
            counted(self.records.len(), "PG", "PGs")
        );
        // The largest PGs are the likeliest to have found no room, so their mean size would not do.
        let missing_bytes =
            self.missing.iter().map(|pg| ledger.new_copy_bytes(*pg)).fold(0, u64::saturating_add);
        let disk_bytes = missing_bytes.saturating_mul(100) / u64::from(percent.max(1));
        let remedy = format!(
            "{}add at least {} of disks{}, or remove data",
            if view.lacks_hardware() { "replace what has failed, " } else { "" },
            format_bytes(disk_bytes),
            self.only_host(view, &usable).map_or_else(String::new, |host| format!(" to host {host}"))
        );
        Some(Problem::new(ProblemKind::RecoveryTooFull, Subject::pool(self.pool), sentence, remedy))
    }

    /// The host on which alone the missing copies can be made, because all others have one of each PG.
    fn only_host<'v>(&self, view: &'v View, usable: &Topology) -> Option<&'v str> {
        if self.pool.failure_domain != FailureDomain::Host {
            return None;
        }

        let host_of = |node| view.nodes().get(&node).map(|node| node.host.as_str());
        let mut hosts: SortedSet<&str> =
            usable.spots().iter().filter_map(|spot| host_of(spot.node)).collect();
        hosts.retain(|host| {
            let is_there =
                |slice: &_| usable.spot(*slice).is_some_and(|spot| host_of(spot.node) == Some(*host));
            self.records.iter().any(|record| !record.target.iter().any(is_there))
        });
        if hosts.len() == 1 { hosts.pop_first() } else { None }
    }
}

/// A pool that holds more than its safe level.
pub(super) fn beyond_safe_level(pool: &Pool, space: &PoolSpace, level: SafeLevel) -> Option<Problem> {
    let is_passed = |bytes: &u64| space.used_bytes > *bytes;
    let safe_bytes = level.bytes().filter(is_passed)?;
    let loss = match (level.disk_bytes.filter(is_passed), level.host_bytes.filter(is_passed)) {
        (Some(_), Some(_)) => "a disk or a host",
        (Some(_), None) => "a disk",
        (None, _) => "a host",
    };

    let what = format!(
        "is too full to be sure of healing the loss of {loss}: it holds {}, and may safely hold {} (the safe level is {}% of its capacity)",
        format_bytes(space.used_bytes),
        format_bytes(safe_bytes),
        u128::from(safe_bytes) * 100 / u128::from(space.capacity_bytes.max(1))
    );
    let remedy = "add disks or hosts, or keep a spare disk at hand: until a loss is replaced, some PGs would stay degraded";
    Some(Problem::of_pool(ProblemKind::PoolBeyondSafeLevel, pool, &what, remedy))
}
