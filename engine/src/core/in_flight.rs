//! Each slice stores how many of its changes can have been in flight, so that after a power cut its acknowledged writes can be told
//! from those (`primary::late`).
//!
//! A primary states its PG's bound with each change, and a seal ends it. The store keeps one bound for the whole slice in every commit.
//! It rises before the change that needs it is submitted, and falls once per tick.
//!
//! # Invariants
//!
//! - A member's bound stays true until it applies the next change, since the versions in sync only rise.
//! - `SliceState::inherited_in_flight` is true for all objects of PGs that have no `LocalMember::in_flight_bound`.
//! - The store's bound is at least each of these.

use super::DataCore;
use crate::config::SLICES_MAX;
use crate::local_member::LocalMember;
use crate::slices::SliceState;
use reactor::invariant::OrBug;
use wire::{Header, InFlightBound};

/// What the members on one slice that have a bound add up to.
#[derive(Clone, Copy)]
struct StatedBounds {
    highest: InFlightBound,
    /// Their objects and tombstones.
    records: u64,
}

/// Takes the bound from a store that has opened. An empty one is ahead of nobody.
pub(super) fn inherit_bound(slice: &mut SliceState) {
    let Some(store) = slice.store.as_deref_mut().or_bug() else { return };
    if store.records() == 0 {
        store.set_in_flight(InFlightBound::ZERO);
    }
    slice.inherited_in_flight = store.in_flight();
}

/// Keeps the bounds of a PG's members for objects that outlast it, or go to its children.
pub(super) fn bequeath_bounds(locals: &[LocalMember], slices: &mut [SliceState]) {
    for local in locals {
        if let Some(bound) = local.in_flight_bound
            && let Some(slice) = slices.get_mut(local.at).or_bug()
        {
            slice.inherited_in_flight = slice.inherited_in_flight.max(bound);
        }
    }
}

impl DataCore {
    /// The bound of the member that a primary's request addresses.
    pub(super) fn in_flight_bound_for(&self, at: usize, request: &Header) -> InFlightBound {
        let stated = self.pg_by_id(request.pg).and_then(|pg| pg.local(request.slice)?.in_flight_bound);
        let inherited = self.shared.slices.get(at).map(|slice| slice.inherited_in_flight);
        stated.or(inherited).unwrap_or(InFlightBound::UNKNOWN)
    }

    /// Lowers each store's bound to the highest of its PGs.
    pub(super) fn lower_in_flight_bounds(&mut self) {
        let mut by_slice = [StatedBounds { highest: InFlightBound::ZERO, records: 0 }; SLICES_MAX];
        for (_, pg) in self.pgs.iter() {
            for local in &pg.locals {
                let Some(bound) = local.in_flight_bound else { continue };
                let Some(stated) = by_slice.get_mut(local.at).or_bug() else { continue };
                stated.highest = stated.highest.max(bound);
                if let Some(group) = self.shared.group(local.at, pg.id) {
                    stated.records += group.objects + group.tombstones.len() as u64;
                }
            }
        }

        for (slice, stated) in self.shared.slices.iter_mut().zip(by_slice) {
            let is_open = slice.is_open();
            let Some(store) = slice.store.as_deref_mut().filter(|_| is_open) else { continue };
            if stated.records == store.records() {
                slice.inherited_in_flight = InFlightBound::ZERO;
            }
            store.set_in_flight(stated.highest.max(slice.inherited_in_flight));
        }
    }
}
