//! What slices hold, while restored records are only hints: a part of the `View`.

use super::{View, set};
use placement::restored::{Held, Restored};
use placement::{PgRecord, Pool};
use std::borrow::Cow;
use std::collections::BTreeMap;
use wire::shard::{Code, Position};
use wire::{PgId, PoolId, Revision, SliceId};

/// What the slices have reported since a restore.
#[derive(Debug, Default)]
pub struct Holdings {
    /// The record of the restore, and its revision.
    pub restored: Option<(Restored, Revision)>,
    held: BTreeMap<SliceId, Held>,
}

impl Holdings {
    pub(crate) fn set_held(&mut self, slice: SliceId, held: Option<Held>) {
        set(&mut self.held, slice, held);
    }

    /// The restored metadata that nobody has confirmed yet.
    pub fn unconfirmed(&self) -> Option<&Restored> {
        self.restored.as_ref().map(|(restored, _)| restored)
    }

    /// The record of the restore and its revision, while slices have yet to report.
    pub fn unsettled(&self) -> Option<(&Restored, Revision)> {
        let (restored, revision) = self.restored.as_ref()?;
        restored.begin_above.is_none().then_some((restored, *revision))
    }

    /// Whether a slice must not serve: the placement groups have begun without it, and its node has not said that they lose
    /// nothing by overwriting it.
    pub fn holds_back(&self, slice: SliceId) -> bool {
        self.has_begun() && self.of(slice).is_none_or(|held| held.held_back)
    }

    /// Whether the placement groups of restored metadata have begun, and nobody has confirmed it yet.
    pub fn has_begun(&self) -> bool {
        self.unconfirmed().is_some_and(|restored| restored.begin_above.is_some())
    }

    /// What a slice holds.
    pub fn of(&self, slice: SliceId) -> Option<&Held> {
        self.held.get(&slice)
    }

    /// What all slices hold that have been heard.
    pub fn all(&self) -> impl Iterator<Item = (&SliceId, &Held)> {
        self.held.iter()
    }

    /// Whether the records may be older than the disks.
    pub fn are_hints(&self) -> bool {
        self.restored.is_some()
    }

    /// Whether the records of this pool may be older than the disks.
    pub fn are_hints_for(&self, pool: PoolId) -> bool {
        self.unconfirmed().is_some_and(|restored| pool < restored.new_pools)
    }

    /// A coded placement group as the slices show it. Its target has the newest holder of each position that has one.
    pub fn found(&self, code: Code, pg: PgId) -> PgRecord {
        let holders = self.holders(pg, &[], 2 * usize::from(code.width()));
        let known = |slice: &SliceId| Some((*slice, self.of(*slice)?.position(pg)?));
        let mut record =
            PgRecord { positions: holders.iter().filter_map(known).collect(), ..PgRecord::default() };

        for slice in holders {
            // A holder that has only deletions can serve any position.
            let mut positions = (0..code.width()).map(Position);
            let vacant = positions.find(|position| !record.positions.values().any(|taken| taken == position));
            let Some(position) = record.positions.get(&slice).copied().or(vacant) else { continue };

            record.positions.insert(slice, position);
            if !record.target.iter().any(|other| record.positions.get(other) == Some(&position)) {
                record.target.push(slice);
            }
            record.in_sync.push(slice);
        }
        record
    }

    /// The `limit` newest slices that hold something of a placement group, those where placement wants it first.
    pub fn holders(&self, pg: PgId, target: &[SliceId], limit: usize) -> Vec<SliceId> {
        let mut holders: Vec<(SliceId, &Held)> =
            self.held.iter().filter(|(_, held)| held.has(pg)).map(|(slice, held)| (*slice, held)).collect();
        holders.sort_by_key(|(_, held)| std::cmp::Reverse(held.epoch));
        holders.truncate(limit);

        let place = |slice: SliceId| target.iter().position(|wanted| *wanted == slice).unwrap_or(usize::MAX);
        holders.sort_by_key(|(slice, _)| place(*slice));
        holders.into_iter().map(|(slice, _)| slice).collect()
    }
}

impl View {
    /// A placement group's record. Before it has one: what slices hold of a restored coded pool, or nothing.
    pub fn record_or_found(&self, pool: &Pool, pg: PgId) -> Cow<'_, PgRecord> {
        if let Some(entry) = self.pgs().get(&pg) {
            return Cow::Borrowed(&entry.record);
        }

        match pool.code {
            Some(code) => Cow::Owned(self.holdings().found(code, pg)),
            None => Cow::Owned(PgRecord::default()),
        }
    }
}
