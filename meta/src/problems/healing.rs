//! Pools that lack the room to heal a loss: now, or if a disk or host were lost.

use super::{Problem, ProblemKind, Subject};
use crate::healing::{Ledger, SafeLevel, vacancies};
use crate::placing::fits;
use crate::space::PoolSpace;
use crate::txn::spread::Domain;
use crate::txn::{counted, format_bytes};
use crate::view::View;
use placement::{PgRecord, Pool, Spot, Topology};
use std::collections::BTreeSet;
use wire::PgId;

/// A vacancy waits for space if a slice has no room for this many of the largest missing copy, or of an average one. Otherwise the director is about to fill it.
const TIGHT_COPIES: u64 = 2;

/// The PGs of a pool whose missing copies are not made for lack of room.
pub(super) struct Withheld<'a> {
    pool: &'a Pool,
    records: Vec<&'a PgRecord>,
    pgs: Vec<PgId>,
}

impl<'a> Withheld<'a> {
    /// The PGs that may be withheld. `None` if there are none, or the pool has no other place for its copies.
    pub(super) fn candidates(view: &'a View, room: &Topology, pool: &'a Pool) -> Option<Self> {
        let mut withheld = Self { pool, records: Vec::new(), pgs: Vec::new() };
        for (pg, entry) in view.pgs_of_pool(pool.id) {
            if vacancies(view, room, pool, &entry.record) > 0 {
                withheld.records.push(&entry.record);
                withheld.pgs.push(*pg);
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
        let missing_copies = self.pgs.iter().map(|pg| ledger.new_copy_bytes(*pg));
        let copy_bytes = missing_copies.fold(ledger.mean_copy_bytes(self.pool), u64::max);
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
        let vacant_bytes = ledger.vacant_bytes(self.pool);
        let neediest = self.neediest_domain(view, &usable, ledger);
        // Disks for one place are good advice only if that would end most of the waiting.
        let (missing_bytes, place) = match neediest.filter(|(bytes, _)| *bytes > vacant_bytes / 2) {
            Some((bytes, domain)) => (bytes, format!(" to {domain}")),
            None => (vacant_bytes, String::new()),
        };
        let remedy = format!(
            "{}add at least {} of disks{place}, or remove data",
            if view.lacks_hardware() { "replace what has failed, " } else { "" },
            format_bytes(missing_bytes.saturating_mul(100) / u64::from(percent.max(1))),
        );
        Some(Problem::new(ProblemKind::RecoveryTooFull, Subject::pool(self.pool), sentence, remedy))
    }

    /// If every host, rack, room or site has to take its share of each PG: the one that lacks the most, and how many bytes.
    fn neediest_domain(&self, view: &View, usable: &Topology, ledger: &Ledger<'_>) -> Option<(u64, String)> {
        let (domain, per_domain) = Domain::of(self.pool, &usable.spread(self.pool.id));
        let name_of = |spot: &Spot| match domain {
            Domain::Disk => None,
            Domain::Host => view.nodes().get(&spot.node).map(|node| node.host.as_str()),
            Domain::Above(level) => usable.label(spot, level),
        };

        let names: BTreeSet<&str> = usable.spots().iter().filter_map(name_of).collect();
        if names.len() * usize::from(per_domain) > self.pool.copies.into() {
            return None;
        }

        let lacking_bytes = |name: &str| {
            let is_there = |slice: &&_| usable.spot(**slice).is_some_and(|spot| name_of(spot) == Some(name));
            let of_pg = |(pg, record): (&PgId, &&PgRecord)| {
                let members = record.target.iter().filter(is_there).count();
                usize::from(per_domain).saturating_sub(members) as u64 * ledger.new_copy_bytes(*pg)
            };
            self.pgs.iter().zip(&self.records).map(of_pg).fold(0, u64::saturating_add)
        };
        let (bytes, name) = names.iter().map(|name| (lacking_bytes(name), name)).max()?;
        Some((bytes, format!("{} {name}", domain.word())))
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
