//! Which members of a PG act in its next epoch. The director asks this of the map as it is, and `what_if` of a map that lacks something.
//!
//! One rule holds for whatever the cluster leaves out by itself, be it failing, suspect or excluded: **redundancy comes before speed.**
//! A member that still works stays, or comes back, while the PG has fewer than `protected_minimum` others.

use crate::planted::{Bug, Planted};
use crate::view::View;
use placement::{DiskFailure, PgRecord, Pool, Scheme};
use wire::SliceId;

/// Members of one epoch that a primary takes: the old and the new holder of each position of the widest code.
const ACTING_MAX: usize = 2 * wire::shard::WIDTH_MAX;

/// The fewest members with which a PG serves, and a new write outlasts the loss of one disk or host, if the pool allows that at all.
pub fn protected_minimum(view: &View, pool: &Pool, planted: Planted) -> usize {
    let serving = usize::from(pool.min_copies.max(1));
    if planted.has(Bug::SpeedBeforeRedundancy) {
        return serving;
    }

    let with_spares = pool.scheme().needed() + usize::from(view.members_per_host(pool));
    serving.max(with_spares.min(pool.copies.into()))
}

/// The scheme by which members are counted.
pub fn counting_scheme(pool: &Pool, planted: Planted) -> Scheme {
    if planted.has(Bug::MembersCounted) { Scheme::default() } else { pool.scheme() }
}

/// What some members lack for the protected minimum, the gravest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Shortfall {
    /// Counting those that have everything.
    pub in_sync: usize,
    /// Counting all, since all get the new writes.
    acting: usize,
    /// Counting those that will stay.
    targets: usize,
}

impl Shortfall {
    /// A member that works badly is left out only if the others have this.
    pub const NONE: Self = Self { in_sync: 0, acting: 0, targets: 0 };

    pub fn of(scheme: Scheme, record: &PgRecord, members: &[SliceId], minimum: usize) -> Self {
        let among = |list: &[SliceId]| {
            minimum.saturating_sub(
                scheme.count(record, members.iter().copied().filter(|slice| list.contains(slice))),
            )
        };
        Self { in_sync: among(&record.in_sync), acting: among(members), targets: among(&record.target) }
    }

    /// What is lacking now, and not only after the moves in progress.
    pub fn present(self) -> Self {
        Self { targets: 0, ..self }
    }
}

/// What the choice of members depends on.
pub struct Membership<'a> {
    pub view: &'a View,
    pub pool: &'a Pool,
    /// The present record, with the target that placement wants now.
    pub record: &'a PgRecord,
    /// Whether a slice could act.
    pub is_up: &'a dyn Fn(SliceId) -> bool,
    /// The primary that has not handed over yet.
    pub retained: Option<SliceId>,
    pub planted: Planted,
}

impl Membership<'_> {
    /// The members of the next epoch.
    pub fn acting(&self) -> Vec<SliceId> {
        let Self { view, record, is_up, .. } = *self;
        let mut acting: Vec<SliceId> = record.target.iter().copied().filter(|slice| is_up(*slice)).collect();

        // A primary that is not a target has to hand over first.
        self.add_if_up(&mut acting, self.retained.filter(|former| record.in_sync.contains(former)));

        // Until the targets surely hold everything, the members that have the data act too.
        let is_complete = record.target.iter().all(|slice| is_up(*slice) && record.in_sync.contains(slice))
            && record.merging.is_empty()
            && !view.holdings().are_hints_for(self.pool.id);
        if !is_complete {
            let named = record.acting.iter().chain(&record.in_sync).chain(&record.merging).copied();
            let holders =
                named.filter(|slice| record.in_sync.contains(slice) || record.merging.contains(slice));
            self.add_if_up(&mut acting, holders);
        }

        // Where a coded PG has no shard to spare, lapsed members may have what one in sync has lost. Emptied ones do not
        // count: somebody may take them away at any time.
        let scheme = self.scheme();
        let usable_lapsed = || {
            record.lapsed.iter().copied().filter(|slice| !view.gone().has(*slice) && !view.is_emptied(*slice))
        };
        if scheme.code().is_some() && self.count(&record.in_sync) <= scheme.needed() {
            self.add_if_up(&mut acting, usable_lapsed());
        }

        // Former members may have the blocks that the PG has lost.
        self.add_if_up(&mut acting, record.former.iter().copied().filter(|slice| !view.gone().has(*slice)));

        // Absentees may have writes that the others have forgotten. An emptied one joins only a PG that cannot come to rely on it.
        let absentees = record.absentees.iter().map(|absentee| absentee.slice);
        let may_join =
            |slice: &SliceId| !view.gone().has(*slice) && (is_complete || !view.is_emptied(*slice));
        self.add_if_up(&mut acting, absentees.filter(may_join));

        // A member that has left only because it is suspect comes back where it is needed.
        for suspect in usable_lapsed().filter(|slice| view.suspicion(*slice).is_some()) {
            let lacks_merged = !record.merging.iter().all(|slice| acting.contains(slice));
            if self.count(&acting) < self.minimum() || lacks_merged {
                self.add_if_up(&mut acting, [suspect]);
            }
        }

        self.within_bounds(self.without_failing(acting))
    }

    fn scheme(&self) -> Scheme {
        counting_scheme(self.pool, self.planted)
    }

    fn minimum(&self) -> usize {
        protected_minimum(self.view, self.pool, self.planted)
    }

    fn count(&self, members: &[SliceId]) -> usize {
        self.scheme().count(self.record, members.iter().copied())
    }

    fn add_if_up(&self, acting: &mut Vec<SliceId>, slices: impl IntoIterator<Item = SliceId>) {
        for slice in slices {
            if (self.is_up)(slice) && !acting.contains(&slice) {
                acting.push(slice);
            }
        }
    }

    /// Members on failing slices leave as soon as enough others have everything, since each write would wait for them.
    fn without_failing(&self, mut acting: Vec<SliceId>) -> Vec<SliceId> {
        let Self { view, record, .. } = *self;
        let sound: Vec<SliceId> = acting.iter().copied().filter(|slice| !view.is_failing(*slice)).collect();
        if Shortfall::of(self.scheme(), record, &sound, self.minimum()) != Shortfall::NONE {
            return acting;
        }

        let stays = |slice: SliceId| match view.suspicion(slice) {
            None => !view.is_failing(slice),
            // It may have the only means to repair a bad block of the others.
            Some(DiskFailure::Slow) => record.former.contains(&slice),
            // A worn member holds nobody up, so it stays until its replacement is complete.
            Some(_) => true,
        };
        acting
            .retain(|slice| stays(*slice) || self.retained == Some(*slice) || record.merging.contains(slice));
        acting
    }

    /// Moves that overtake each other leave more members than a primary takes. Those go first that add nothing in sync.
    fn within_bounds(&self, mut acting: Vec<SliceId>) -> Vec<SliceId> {
        let record = self.record;
        while acting.len() > ACTING_MAX {
            let in_sync_without = |left: Option<SliceId>| {
                let is_counted = |slice: &SliceId| record.in_sync.contains(slice) && Some(*slice) != left;
                self.scheme().count(record, acting.iter().copied().filter(is_counted))
            };

            let is_spare = |slice: &SliceId| {
                self.retained != Some(*slice)
                    && !record.merging.contains(slice)
                    && in_sync_without(Some(*slice)) == in_sync_without(None)
            };
            let Some(at) = acting.iter().rposition(is_spare) else { break };
            acting.remove(at);
        }
        acting
    }
}

#[cfg(test)]
mod tests;
