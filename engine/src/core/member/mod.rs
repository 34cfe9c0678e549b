//! The member's side of a PG: it promises epochs (`activation`), applies the primary's changes (`changes`), and says what it holds
//! (`queries`). Clients' work goes ahead of the background's (`pacing`). This file checks each frame of a primary, and keeps them in order.
//!
//! # Invariants
//!
//! - A member obeys one primary: that of the highest epoch that it knows, once that primary has activated it.
//! - It promises an epoch because its own record names it, never because a frame does. A restarted process has lost what was in
//!   flight, so a record names the session that may act, and a new session needs a new epoch.
//! - It applies a change only to the very state that the change was made for. One that it has applied already it confirms again.
//! - Every confirmation means that the change is durable.
//! - The frames for one object take effect in the order of their arrival, also if some have to wait.

mod activation;
mod changes;
mod pacing;
mod queries;

use super::DataCore;
use crate::config::{LOOKUP_OBJECTS, SUB_OPS_MAX};
use crate::dedup::ORIGINS_PER_PG_MAX;
use crate::local_member::LocalMember;
use crate::planted::Bug;
use crate::shards;
use crate::slab::Key;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, IoBuf, Mono};
use wire::frame::FLAG_PART;
use wire::{BLOCK_BYTES, Epoch, FrameKind, Header, LookupEntry, OBJECT_BLOCKS, OriginEntry, Status};

/// A sub-operation that this core's store is working on.
pub(crate) struct SubOp {
    conn: ConnId,
    pub(super) header: Header,
    pub(super) pg: Key,
    /// The index of the slice.
    pub(super) at: usize,
    arrived: Mono,
    /// Repetitions of the same change, which are confirmed with it.
    echoes: Vec<(ConnId, Header)>,
}

impl SubOp {
    fn new(conn: ConnId, header: Header, pg: Key, at: usize, arrived: Mono) -> Self {
        Self { conn, header, pg, at, arrived, echoes: Vec::new() }
    }
}

/// Why a member does not obey the sender of a frame.
#[derive(Clone, Copy)]
struct EpochRefusal {
    status: Status,
    /// The epoch that the member goes by, or zero if it knows nothing of the PG.
    promised: Epoch,
}

/// Whether range, mask, payload and number of checksums of a sub-operation fit together. The store verifies the checksums.
fn is_well_formed(frame: &Frame) -> bool {
    let header = &frame.header;
    let length = frame.payload.as_ref().map_or(0, IoBuf::len);
    let blocks = usize::from(header.blocks);
    let is_in_range =
        blocks > 0 && blocks <= OBJECT_BLOCKS && header.block as usize <= OBJECT_BLOCKS - blocks;
    let carries = |blocks: usize| length == blocks * BLOCK_BYTES && frame.crcs.len() == blocks;

    match header.kind {
        FrameKind::SubWrite => is_in_range && carries(blocks),
        FrameKind::SubZero => (is_in_range || header.flags & FLAG_PART != 0) && carries(0),
        FrameKind::SubPush => header.block_mask().count_ones() as usize == blocks && carries(blocks),
        FrameKind::SubShard => shards::is_sound(frame),
        FrameKind::SubOrigins => length <= ORIGINS_PER_PG_MAX * OriginEntry::BYTES,
        FrameKind::SubLookup => length <= LOOKUP_OBJECTS * LookupEntry::BYTES,
        _ => carries(0),
    }
}

impl DataCore {
    /// Takes a frame from the core of a primary.
    pub(crate) fn sub_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        match frame.header.kind {
            FrameKind::Activate
            | FrameKind::SubShard
            | FrameKind::SubStates
            | FrameKind::List
            | FrameKind::SubWrite
            | FrameKind::SubZero
            | FrameKind::SubDelete
            | FrameKind::SubPush
            | FrameKind::SubRead
            | FrameKind::SubVerify
            | FrameKind::SubPurge
            | FrameKind::SubOrigins
            | FrameKind::SubSeal
            | FrameKind::SubDigests
            | FrameKind::SubLookup => {}
            FrameKind::Ping => return self.shared.answer_ping(env, conn, &frame.header),
            FrameKind::SubStable => return self.on_stable(env, conn, &frame),
            FrameKind::Read | FrameKind::Write | FrameKind::Zero | FrameKind::Delete => {
                return self.shared.answer_status(env, conn, &frame.header, Status::Invalid);
            }
            _ => return self.shared.drop_inbound(env, conn),
        }

        if self.shared.is_closing() {
            return self.shared.answer_status(env, conn, &frame.header, Status::ShuttingDown);
        }
        if self.subs.len() >= SUB_OPS_MAX || !is_well_formed(&frame) {
            // The primary connects again, and repeats what is in flight.
            tracing::warn!(kind = ?frame.header.kind, "connection of a peer closed: unsound frame, or too many");
            return self.shared.drop_inbound(env, conn);
        }
        let Some(at) = self.shared.slice_at(frame.header.slice) else {
            return self.shared.answer_status(env, conn, &frame.header, Status::NotFound);
        };

        if frame.header.kind == FrameKind::Activate {
            self.activate(env, conn, at, frame.header);
        } else if pacing::may_wait(&frame.header) || self.has_deferred {
            self.dispatch_or_defer(env, conn, at, frame);
        } else {
            self.dispatch_or_park(env, conn, at, frame);
        }
    }

    /// Carries out a sub-operation, unless earlier ones wait for room in the store.
    #[inline]
    pub(super) fn dispatch_or_park(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: Frame) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        if slice.parked.is_empty() {
            self.dispatch_sub(env, conn, at, frame);
        } else if slice.parked.len() < SUB_OPS_MAX {
            slice.parked.push_back((conn, frame));
        } else {
            tracing::warn!("connection of a peer closed: too many changes wait for a store");
            self.shared.drop_inbound(env, conn);
        }
    }

    /// Tries again, in order, what has waited for room in a store.
    pub(super) fn retry_parked(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get_mut(at).filter(|slice| !slice.parked.is_empty()) else {
                continue;
            };

            let mut waiting = std::mem::take(&mut slice.parked);
            while let Some((conn, frame)) = waiting.pop_front() {
                self.dispatch_sub(env, conn, at, frame);

                // If this one was parked again, the others stay behind it.
                if let Some(slice) = self.shared.slices.get_mut(at).or_bug()
                    && !slice.parked.is_empty()
                {
                    slice.parked.append(&mut waiting);
                }
            }
        }
    }

    fn dispatch_sub(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: Frame) {
        let header = &frame.header;
        let pg = match self.check_sender(header) {
            Ok(pg) => pg,
            Err(refusal) => return self.refuse_sender(env, conn, header, refusal),
        };

        match header.kind {
            FrameKind::List | FrameKind::SubDigests | FrameKind::SubLookup | FrameKind::SubStates
                if self.store_has_failed(at) =>
            {
                self.shared.answer_status(env, conn, header, Status::NotActive);
            }
            FrameKind::List => self.answer_list(env, conn, at, header),
            FrameKind::SubDigests => self.answer_digests(env, conn, at, header),
            FrameKind::SubLookup => self.answer_lookup(env, conn, at, &frame),
            FrameKind::SubStates => self.answer_states(env, conn, at, pg, header),
            FrameKind::SubRead => self.start_sub_read(env, conn, at, pg, header),
            FrameKind::SubVerify => self.start_verify(env, conn, at, pg, header),
            FrameKind::SubSeal => self.on_seal(env, pg, header),
            FrameKind::SubOrigins => self.on_origins(env, conn, at, pg, &frame),
            _ => self.on_sub_change(env, conn, at, pg, frame),
        }
    }

    /// Returns the frame's PG if its sender is the primary that this member obeys now.
    fn check_sender(&self, header: &Header) -> Result<Key, EpochRefusal> {
        let unknown = EpochRefusal { status: Status::NotActive, promised: Epoch(0) };
        let key = self.pg_key(header.pg).ok_or(unknown)?;
        let pg = self.pgs.get(key).or_bug().ok_or(unknown)?;
        if self.shared.bug(Bug::SkipEpochCheck) {
            return Ok(key);
        }

        let refuse = |status| Err(EpochRefusal { status, promised: pg.promised });
        if header.epoch < pg.promised {
            return refuse(Status::StaleEpoch);
        }
        if header.epoch > pg.promised
            || pg.local(header.slice).is_none_or(|local| local.activated != header.epoch)
        {
            return refuse(Status::NotActive);
        }
        if pg.promised_primary != Some(header.primary) {
            return refuse(Status::NotPrimary);
        }
        Ok(key)
    }

    /// The answer names the promised epoch, by which a former primary learns that it was replaced.
    fn refuse_sender(&mut self, env: &mut dyn Env, conn: ConnId, header: &Header, refusal: EpochRefusal) {
        let EpochRefusal { status, promised } = refusal;
        if status == Status::StaleEpoch {
            self.shared.metrics.stale_epochs.add(1);
        }
        // A member that knows nothing of the PG yet cannot tell which epochs there are.
        if header.epoch > promised && promised != Epoch(0) {
            self.report_unknown_epoch(env, header, promised);
        }

        self.shared.answer_status(env, conn, &Header { epoch: promised, ..*header }, status);
    }

    /// A store that has failed remembers changes which its disk never made: a primary must not take them for confirmed.
    fn store_has_failed(&self, at: usize) -> bool {
        self.shared.store_ref(at).is_some_and(|store| store.failure().is_some())
    }

    fn local_at(&mut self, pg: Key, at: usize) -> Option<&mut LocalMember> {
        self.pgs.get_mut(pg)?.local_at(at)
    }
}
