//! A placement group as one core sees it: what it promised as a member, and its primary if that is here.
//!
//! `Pg` exists for every PG of which the core owns a member. Its `Primary` part exists exactly while the
//! latest record names one of the core's slices as primary in this very process, and nobody has shown a
//! newer epoch. How records move a PG from one state to the next is in `config_change`; how a primary
//! gets from a record to serving in `primary`.

use crate::dedup::DedupLog;
use crate::msg::PgUpdate;
use crate::primary::Primary;
use crate::sealed::{Seal, Unconfirmed};
use crate::slab::Key;
use reactor::ConnId;
use std::collections::VecDeque;
use wire::shard::Shard;
use wire::{Epoch, Header, ObjectId, PgId, SliceId, Version};

/// What one of the core's slices does in a PG.
#[derive(Debug)]
pub(crate) struct LocalMember {
    /// Index into the core's slices.
    pub(crate) at: usize,
    pub(crate) slice: SliceId,
    /// The last epoch a primary has activated here.
    pub(crate) activated: Epoch,
    /// Changes of this PG that the slice's store has not finished, whoever asked for them.
    pub(crate) inflight: u32,
    /// An `Activate` that is answered when `inflight` is zero: only then does a list tell what is durable.
    pub(crate) activating: Option<(ConnId, Header)>,
    /// Ticks for which it has waited for the record of its epoch.
    pub(crate) unheard_ticks: u32,
    /// Which clients' changes it has seen.
    pub(crate) dedup: DedupLog,
    pub(crate) seal: Seal,
    pub(crate) unconfirmed: Unconfirmed,
    /// What it holds in a coded pool.
    pub(crate) shard: Option<Shard>,
    /// What was tentative at its last promise (`stable`).
    pub(crate) tentative: Vec<(ObjectId, Version)>,
}

impl LocalMember {
    pub(crate) fn new(at: usize, slice: SliceId) -> Self {
        let dedup = DedupLog::default();
        Self {
            at,
            slice,
            activated: Epoch(0),
            inflight: 0,
            activating: None,
            unheard_ticks: 0,
            seal: Seal::default(),
            unconfirmed: Unconfirmed::default(),
            dedup,
            shard: None,
            tentative: Vec::new(),
        }
    }

    /// Nothing of the PG is in flight on the slice, and nobody waits for its answer.
    pub(crate) fn is_idle(&self) -> bool {
        self.inflight == 0 && self.activating.is_none()
    }
}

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
}
