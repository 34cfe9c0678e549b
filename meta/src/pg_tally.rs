//! Counts a pool's placement groups by condition. The figures of `status`, the problems and the metrics all come from here.

use crate::scatter::PgSizes;
use crate::txn::forecast::NodeReports;
use crate::view::View;
use placement::{PgRecord, PgStat, PgWord, Pool};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::{PgId, SliceId};

/// How long a placement group may be inactive before that is an error: enough for a change of primary and two reports.
pub const INACTIVE_GRACE: Duration = Duration::from_secs(3);

/// The lists grow with the cluster, and are not sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PgTally {
    pub active: u32,
    pub clean: u32,
    /// All that are not active, also those without a record.
    #[serde(skip)]
    pub inactive: Vec<PgId>,
    /// The inactive ones that are within their grace period.
    pub changing: u32,
    /// The inactive ones past their grace period on which no primary reports.
    pub unreported: u32,
    pub degraded: u32,
    pub too_full: u32,
    pub inconsistent: u32,
    pub unfound: u32,
    /// Those with more lost blocks than the metadata lists. Listed blocks are problems of their images.
    pub with_unlisted_loss: u32,
    /// Those with a record, by their state, such as `active+clean`.
    pub by_state: BTreeMap<String, u32>,
    pub objects: u64,
    pub used_bytes: u64,
    /// See `PgSizes`.
    #[serde(skip)]
    pub squared_bytes: f64,
    /// The copies of objects that are still to be recovered.
    pub missing: u64,
    /// The part of `missing` that no primary counts, because the member is absent.
    pub absent: u64,
    /// The part of the rest that waits because of `norecover` or `norebalance`.
    pub paused: u64,
    /// The members of stopped placement groups that do not serve.
    #[serde(skip)]
    pub awaited_slices: BTreeSet<SliceId>,
    /// The members of degraded placement groups that do not serve.
    #[serde(skip)]
    pub missed_slices: BTreeSet<SliceId>,
}

/// How many complete copies or shards a placement group lacks.
pub fn missing_copies(view: &View, pool: &Pool, record: &PgRecord) -> usize {
    let serving = record.in_sync.iter().copied().filter(|slice| view.serves(*slice));
    usize::from(pool.copies).saturating_sub(pool.scheme().count(record, serving))
}

/// A placement group's state, such as `active+clean`, by its primary's report on this record.
pub fn state_of<'a>(record: &PgRecord, report: Option<&'a PgStat>) -> &'a str {
    match report {
        Some(report) => &report.state,
        None if record.primary.is_some() => PgWord::Starting.name(),
        None => PgWord::Inactive.name(),
    }
}

fn down_members(view: &View, record: &PgRecord) -> impl Iterator<Item = SliceId> {
    let members = record.target.iter().chain(&record.in_sync).chain(&record.lapsed).chain(&record.merging);
    let is_excluded = |slice| view.home(slice).is_some_and(|home| view.connectivity.is_excluded(home.node));
    members.copied().filter(move |slice| !view.serves(*slice) || is_excluded(*slice))
}

impl PgTally {
    /// The inactive placement groups whose grace period is over.
    pub fn stopped(&self) -> u32 {
        self.inactive.len() as u32 - self.changing
    }

    pub(crate) fn sizes(&self) -> PgSizes {
        PgSizes { total_bytes: self.used_bytes, squared_bytes: self.squared_bytes }
    }

    pub(crate) fn add(
        &mut self,
        view: &View,
        reports: &NodeReports,
        pg: PgId,
        has_grace: &dyn Fn(PgId) -> bool,
    ) {
        let Some(pool) = view.pools().get(&pg.pool) else { return };
        let record = view.pgs().get(&pg).map(|entry| &entry.record);
        let report = record.and_then(|record| reports.of_primary(view, pg, record));
        let words = Vec::from_iter(report.iter().flat_map(|report| PgWord::parse(&report.state)));
        let is = |word| words.contains(&word);

        if is(PgWord::Active) {
            self.active += 1;
        } else if has_grace(pg) {
            self.inactive.push(pg);
            self.changing += 1;
        } else {
            self.inactive.push(pg);
            self.unreported += u32::from(report.is_none());
            self.awaited_slices.extend(record.iter().flat_map(|record| down_members(view, record)));
        }

        // The primary may not have heard yet that the pool wants more copies, or that one is gone.
        let Some(record) = record else { return };
        if missing_copies(view, pool, record) > 0 {
            self.degraded += 1;
            self.missed_slices.extend(down_members(view, record));
        } else if is(PgWord::Active) && is(PgWord::Clean) {
            self.clean += 1;
        }

        self.too_full += u32::from(is(PgWord::TooFull));
        self.inconsistent += u32::from(is(PgWord::Inconsistent));
        self.unfound += u32::from(is(PgWord::Unfound));
        self.with_unlisted_loss +=
            u32::from(view.troubles().lost(pg).map_or(is(PgWord::Unfound), |lost| lost.more));
        *self.by_state.entry(state_of(record, report).to_owned()).or_default() += 1;

        // A change of the primary frees no space.
        if let Some(latest) = report.or_else(|| reports.latest(pg)) {
            let bytes = latest.bytes.unwrap_or_else(|| latest.objects * reports.object_bytes());
            self.used_bytes += bytes;
            self.squared_bytes += (bytes as f64).powi(2);
        }
        if let Some(report) = report {
            let settings = view.settings();
            let is_paused = if is(PgWord::Misplaced) { settings.norebalance } else { settings.norecover };
            self.paused += if is_paused { report.missing } else { 0 };
            self.add_objects(pool, record, report);
        }
    }

    fn add_objects(&mut self, pool: &Pool, record: &PgRecord, report: &PgStat) {
        // A primary counts only the objects that its acting members lack. An absent member lacks them all.
        let acting = pool.scheme().count(record, record.acting.iter().copied());
        let absent = report.objects * u64::from(pool.copies).saturating_sub(acting as u64);

        self.absent += absent;
        self.missing += report.missing + absent;
        self.objects += report.objects;
    }
}
