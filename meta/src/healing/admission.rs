//! Which of the copies that placement wants are made.

use super::ledger::{Ledger, Placed};
use super::{has_vacancies, is_missing, vacancies};
use crate::membership::protected_minimum;
use crate::planted::Planted;
use placement::Pool;
use std::collections::BTreeSet;
use wire::{PgId, SliceId};

/// What was not admitted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Admission {
    /// The PGs that keep a vacancy.
    pub degraded_pgs: usize,
    /// The slices that were too full.
    pub blocked: BTreeSet<SliceId>,
}

impl Ledger<'_> {
    /// Takes from a pool's `wanted` lists, which are in the order of its PGs, the new members that have no room.
    ///
    /// A pool without vacancies gets all that it wants: its moves were asked for, or level its disks.
    pub fn admit(&mut self, pool: &Pool, wanted: &mut [Vec<SliceId>]) -> Admission {
        let view = self.view;
        let pgs =
            (0..wanted.len() as u32).filter_map(|index| Placed::of(view, PgId { pool: pool.id, index }));
        let has_newcomers = |pg: &Placed<'_>| {
            wanted[pg.id.index as usize].iter().any(|slice| !pg.record.target.contains(slice))
        };
        let mut changing: Vec<Placed<'_>> = pgs.filter(has_newcomers).collect();

        if view.holdings().are_hints() || !has_vacancies(view, self.room, pool) {
            for pg in changing {
                self.retarget(pg.id, &wanted[pg.id.index as usize]);
            }
            return Admission::default();
        }

        // Moves come first, as they make room where they leave.
        changing.sort_by_key(|pg| match vacancies(view, self.room, pool, pg.record) {
            0 => 0,
            vacant => usize::from(pool.copies) + 1 - vacant,
        });

        let settings = view.settings();
        let trial = self.clone().admit_up_to(settings.backfillfull_percent, &changing, &mut wanted.to_vec());
        let spare_percent =
            if trial.degraded_pgs == 0 { settings.backfillfull_percent } else { settings.nearfull_percent };
        self.admit_up_to(spare_percent, &changing, wanted)
    }

    /// `spare_percent` is the limit for the copies that a PG is protected without.
    fn admit_up_to(
        &mut self,
        spare_percent: u8,
        pgs: &[Placed<'_>],
        wanted: &mut [Vec<SliceId>],
    ) -> Admission {
        let mut admission = Admission::default();
        for &pg in pgs {
            let list = &mut wanted[pg.id.index as usize];
            let refused = self.refused_newcomers(spare_percent, pg, list);

            if !refused.is_empty() {
                *list = self.with_former_members(pg, list, &refused);
                let filled = list.iter().filter(|slice| !is_missing(self.view, self.room, **slice));
                admission.degraded_pgs += usize::from(filled.count() < pg.pool.copies.into());
                admission.blocked.extend(refused);
            }
            self.retarget(pg.id, list);
        }
        admission
    }

    fn refused_newcomers(&self, spare_percent: u8, pg: Placed<'_>, wanted: &[SliceId]) -> Vec<SliceId> {
        let target = &pg.record.target;
        let mut sound = target.iter().filter(|slice| !is_missing(self.view, self.room, **slice)).count();
        let suspects = target
            .iter()
            .filter(|slice| is_missing(self.view, self.room, **slice) && self.serves(**slice))
            .count();
        let mut serving = target.iter().filter(|slice| self.serves(**slice)).count();

        let mut refused = Vec::new();
        for &slice in wanted.iter().filter(|slice| !target.contains(slice)) {
            let is_spare = sound >= protected_minimum(self.view, pg.pool, Planted::none());
            let percent = if is_spare { spare_percent } else { self.view.settings().backfillfull_percent };
            let bytes = self.arriving_bytes(pg, slice);

            // A member that is down is not missing yet, but a PG with a vacancy cannot wait for it.
            let ends_outage = (1..pg.pool.min_copies.into()).contains(&serving) && self.serves(slice);
            let is_vital = ends_outage || sound + suspects < pg.pool.min_copies.into();
            if is_vital || bytes == 0 || !self.would_reach(slice, bytes, percent) {
                sound += 1;
                serving += usize::from(self.serves(slice));
            } else {
                refused.push(slice);
            }
        }
        refused
    }

    /// The list in which the places of the refused slices stay with the members that were to leave. One that is missing may come back.
    fn with_former_members(&self, pg: Placed<'_>, wanted: &[SliceId], refused: &[SliceId]) -> Vec<SliceId> {
        let target = &pg.record.target;
        let mut list: Vec<SliceId> =
            wanted.iter().copied().filter(|slice| !refused.contains(slice)).collect();
        if list.iter().all(|slice| target.contains(slice)) {
            return target.clone();
        }

        let domain_of =
            |slice: SliceId| self.room.spot(slice).map(|spot| spot.domain(pg.pool.failure_domain));
        let node_of = |slice: SliceId| self.view.home(slice).map(|home| home.node);
        let mut leaving: Vec<SliceId> =
            target.iter().copied().filter(|slice| !list.contains(slice)).collect();
        leaving.sort_by_key(|&slice| {
            let is_replaced = list.iter().any(|&member| match domain_of(slice) {
                Some(domain) => domain_of(member) == Some(domain),
                None => node_of(member) == node_of(slice),
            });
            (is_replaced, !self.serves(slice))
        });

        let free_places = wanted.len() - list.len();
        list.extend(leaving.into_iter().take(free_places));
        list
    }
}
