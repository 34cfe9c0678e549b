//! One of the core's slices as a member of a PG, also if it is the primary.

use crate::dedup::DedupLog;
use crate::sealed::{Seal, Unconfirmed};
use reactor::ConnId;
use wire::shard::Shard;
use wire::{Epoch, Header, InFlightBound, ObjectId, SliceId, Version};

/// What one of the core's slices does in a PG.
#[derive(Debug, Default)]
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
    /// Ticks for which that `Activate` has waited for the record of its epoch.
    pub(crate) unrecorded_ticks: u32,
    /// Which clients' changes it has seen.
    pub(crate) dedup: DedupLog,
    /// What a primary has last stated in this process (`core::in_flight`).
    pub(crate) in_flight_bound: Option<InFlightBound>,
    pub(crate) seal: Seal,
    pub(crate) unconfirmed: Unconfirmed,
    /// What it holds in a coded pool.
    pub(crate) shard: Option<Shard>,
    /// What was tentative at its last promise (`stable`).
    pub(crate) tentative: Vec<(ObjectId, Version)>,
}

impl LocalMember {
    pub(crate) fn new(at: usize, slice: SliceId) -> Self {
        Self { at, slice, ..Self::default() }
    }

    /// Nothing of the PG is in flight on the slice, and nobody waits for its answer.
    pub(crate) fn is_idle(&self) -> bool {
        self.inflight == 0 && self.activating.is_none()
    }
}
