//! The sizes of slices and PGs, as the nodes have last reported them.

use crate::reports::NodeReports;
use crate::view::View;
use placement::key::parse_pg_name;
use placement::{NodeStats, PgStat, PgWord};
use std::collections::BTreeMap;
use wire::{Epoch, OBJECT_BYTES, PgId, PoolId, SliceId};

#[derive(Clone, Copy, Debug)]
pub(super) struct SliceUse {
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub is_erasing: bool,
}

/// In bytes of images.
#[derive(Clone, Copy, Debug)]
pub(super) struct PgSize {
    pub epoch: Epoch,
    pub bytes: u64,
    /// What its objects would hold if they were whole.
    pub whole_bytes: u64,
    /// What its acting members lack together.
    pub lacking_bytes: u64,
    /// A member refuses what it lacks.
    pub is_too_full: bool,
}

impl PgSize {
    /// `None` while the primary may not have counted yet.
    fn of(stat: &PgStat) -> Option<Self> {
        let is = |word| PgWord::parse(&stat.state).any(|said| said == word);
        let whole_bytes = stat.objects.saturating_mul(OBJECT_BYTES as u64);
        let bytes = stat.bytes.unwrap_or(whole_bytes);
        let lacking_bytes = (bytes / stat.objects.max(1)).saturating_mul(stat.missing);

        let size =
            Self { epoch: stat.epoch, bytes, whole_bytes, lacking_bytes, is_too_full: is(PgWord::TooFull) };
        (is(PgWord::Active) || stat.objects > 0).then_some(size)
    }
}

/// A PG keeps its size through a change of its primary.
#[derive(Clone, Debug, Default)]
pub struct Occupancy {
    pub(super) slices: BTreeMap<SliceId, SliceUse>,
    pub(super) pgs: BTreeMap<PgId, PgSize>,
}

impl Occupancy {
    pub fn of(reports: &NodeReports) -> Self {
        let mut occupancy = Self::default();
        for stats in reports.0.values() {
            occupancy.record(stats);
        }
        occupancy
    }

    /// Takes one node's report.
    pub fn record(&mut self, stats: &NodeStats) {
        for (name, stat) in stats.slices.iter().filter(|(_, stat)| stat.is_open() || stat.is_failing()) {
            let Ok(slice) = name.parse() else { continue };
            let used = SliceUse {
                size_bytes: stat.size_bytes,
                used_bytes: stat.used_bytes,
                is_erasing: stat.erasing,
            };
            self.slices.insert(slice, used);
        }

        for (name, stat) in &stats.pgs {
            if let Some((pg, size)) = parse_pg_name(name).zip(PgSize::of(stat))
                && self.pgs.get(&pg).is_none_or(|known| known.epoch <= size.epoch)
            {
                self.pgs.insert(pg, size);
            }
        }
    }

    /// Forgets the slices and pools that are off the map.
    pub fn follow(&mut self, view: &View) {
        self.slices.retain(|slice, _| view.home(*slice).is_some());
        self.pgs.retain(|pg, _| view.pools().contains_key(&pg.pool));
    }

    /// The size of a pool's average PG, if any has been reported.
    pub fn mean_pg_bytes(&self, pool: PoolId) -> Option<u64> {
        let sizes = self.pgs.range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX });
        let mut total_bytes: u64 = 0;
        let mut count = 0;
        for (_, size) in sizes {
            total_bytes = total_bytes.saturating_add(size.bytes);
            count += 1;
        }
        total_bytes.checked_div(count)
    }
}
