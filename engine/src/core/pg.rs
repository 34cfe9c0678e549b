//! A placement group as one core sees it: what it promised as a member, and its primary if that is here.
//!
//! `Pg` exists for every PG of which the core owns a member. Its `Primary` part exists exactly while the
//! latest record names one of the core's slices as primary in this very process, and nobody has shown a
//! newer epoch. How records move a PG from one state to the next is in `config_change`; how a primary
//! gets from a record to serving in `primary`.
//!
//! # Invariants
//!
//! - `promised` is at least the epoch of the latest record. Only records raise it, never frames.
//! - A slice is in `locals` at most once, and keeps its place there.
//! - A primary has a record, and its own slice is among the `locals`.
//! - The entry stays while one of its slices has a change in flight, or owes an answer to an `Activate`.

use crate::local_member::LocalMember;
use crate::msg::PgUpdate;
use crate::primary::{BackgroundWork, PgContext, Primary};
use crate::shared::Shared;
use crate::slab::Key;
use placement::PgRecord;
use reactor::Env;
use reactor::invariant::{OrBug, holds};
use std::collections::VecDeque;
use wire::{Epoch, PgId, SliceId};

/// A PG on this core.
#[derive(Default)]
pub(crate) struct Pg {
    pub(crate) id: PgId,
    /// What the control core said last; `None` before it said anything.
    pub(crate) update: Option<PgUpdate>,
    /// The highest epoch that the records have shown. Nothing older is obeyed.
    pub(crate) promised: Epoch,
    /// That epoch's primary, as far as known.
    pub(crate) promised_primary: Option<SliceId>,
    pub(crate) locals: Vec<LocalMember>,
    pub(crate) primary: Option<Box<Primary>>,
    /// Client operations that wait for the PG to become active or to reach their epoch.
    pub(crate) queue: VecDeque<Key>,
    /// The epoch under which its primary here has given it away: it is not to serve under that one again.
    pub(crate) gave_away: Epoch,
    /// The control core has said that it is gone; the entry goes when nothing is in flight.
    pub(crate) gone: bool,
}

impl Pg {
    pub(crate) fn new(id: PgId) -> Self {
        Self { id, ..Self::default() }
    }

    pub(crate) fn local(&self, slice: SliceId) -> Option<&LocalMember> {
        self.locals.iter().find(|local| local.slice == slice)
    }

    pub(crate) fn local_mut(&mut self, slice: SliceId) -> Option<&mut LocalMember> {
        self.locals.iter_mut().find(|local| local.slice == slice)
    }

    /// The member on the core's slice `at`.
    #[inline]
    pub(super) fn local_at(&mut self, at: usize) -> Option<&mut LocalMember> {
        self.locals.iter_mut().find(|local| local.at == at)
    }

    /// Adds one of the core's slices as a member, unless it is one.
    pub(super) fn add_local(&mut self, at: usize, slice: SliceId) {
        if self.local(slice).is_none() {
            self.locals.push(LocalMember::new(at, slice));
        }
    }

    /// Obeys a record's primary from now on, unless a later epoch is known.
    pub(super) fn promise(&mut self, record: &PgRecord) {
        if record.epoch > self.promised || record.epoch == self.promised && record.primary.is_some() {
            self.promised = record.epoch;
            self.promised_primary = record.primary;
        }
    }

    /// Whether a new record drops one of the core's slices. `locals` alone cannot tell, since it keeps former members.
    pub(super) fn loses_local(&self, next: &PgUpdate) -> bool {
        let stays = |slice: SliceId| next.members.iter().any(|member| member.slice == slice);
        let mut members = self.update.iter().flat_map(|update| &update.members);
        members.any(|member| self.local(member.slice).is_some() && !stays(member.slice))
    }

    /// Whether the entry may be removed.
    pub(super) fn is_finished(&self) -> bool {
        self.gone && self.locals.iter().all(LocalMember::is_idle)
    }

    pub(super) fn check_invariants(&self) {
        holds(self.update.as_ref().is_none_or(|update| update.record.epoch <= self.promised));
        for (index, local) in self.locals.iter().enumerate() {
            holds(self.locals.iter().take(index).all(|other| other.slice != local.slice));
        }
        if let Some(primary) = &self.primary {
            holds(self.update.is_some());
            holds(self.locals.get(primary.local).is_some_and(|local| local.slice == primary.slice));
        }
    }

    /// Its primary, if that is here, with a context for it.
    #[inline(always)]
    pub(crate) fn enter<'a>(
        &'a mut self,
        env: &'a mut dyn Env,
        shared: &'a mut Shared,
        work: &'a mut BackgroundWork,
    ) -> Option<(&'a mut Primary, PgContext<'a>)> {
        let primary = self.primary.as_deref_mut()?;
        let update = self.update.as_ref().or_bug()?;
        let local = self.locals.get_mut(primary.local).or_bug()?;
        Some((primary, PgContext::new(env, shared, work, update, local)))
    }
}
