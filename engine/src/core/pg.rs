//! A placement group as one core sees it: what it promised as a member, and its primary if that is here.
//!
//! `Pg` exists for every PG of which the core owns a member. Its `Primary` part exists exactly while the
//! latest record names one of the core's slices as primary in this very process, and nobody has shown a
//! newer epoch. How records move a PG from one state to the next is in `config_change`; how a primary
//! gets from a record to serving in `primary`.

use crate::local_member::LocalMember;
use crate::msg::PgUpdate;
use crate::primary::{Context, Primary, Work};
use crate::shared::Shared;
use crate::slab::Key;
use reactor::Env;
use std::collections::VecDeque;
use wire::{Epoch, PgId, SliceId};

/// A PG on this core.
#[derive(Default)]
pub(crate) struct Pg {
    pub(crate) id: PgId,
    /// What the control core said last; `None` before it said anything.
    pub(crate) update: Option<PgUpdate>,
    /// The highest epoch seen, from a record or a primary. Nothing older is obeyed.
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

    /// Its primary, if that is here, with a context for it.
    #[inline(always)]
    pub(crate) fn enter<'a>(
        &'a mut self,
        env: &'a mut dyn Env,
        shared: &'a mut Shared,
        work: &'a mut Work,
    ) -> Option<(&'a mut Primary, Context<'a>)> {
        let primary = self.primary.as_deref_mut()?;
        let (update, local) = (self.update.as_ref()?, self.locals.get_mut(primary.local)?);
        Some((primary, Context::new(env, shared, work, update, local)))
    }
}
