//! What background recovery does first, and what it leaves alone.
//!
//! A PG that has fewer copies in sync than its pool asks for comes before one whose copies are all there and only
//! move to another place. An administrator can pause either. A slice above a threshold takes no further objects in
//! the background; changes of clients still recover the objects that they touch.
//!
//! A member refuses pushes of the background above `backfillfull` by itself, as it knows best what it has, and the primary
//! reports `toofull` and tries again every second. Above `full` a slice's node says so in `/live/N`; every core knows all
//! full slices, and a primary refuses writes that would take more space while one of its copies lies on one, before any copy
//! has taken them: otherwise a full member would have to leave the in-sync set. *Limit:* the news takes a second or two. A
//! member that fills up meanwhile does leave that set, and lacks objects that it has no room for. A write that needs it there
//! fails, also one that is under way; reads go on. Deletions go to such a member as to any other. Zeroing leaves it out,
//! whatever the pool's minimum: recovery then brings it an object that needs no more room than what it has of it, and so a
//! full pool empties. *Limit:* until then what was zeroed is on as few copies as the rest of its object.

use crate::core::DataCore;
use crate::holds::Holds;
use crate::images::Images;
use crate::op::OpKind;
use crate::pg::{Phase, Primary};
use crate::slab::Key;
use placement::Settings;
use reactor::Env;
use std::collections::{BTreeSet, VecDeque};
use store::Presence;
use wire::frame::{FLAG_BACKGROUND, FLAG_PART};
use wire::{FrameKind, Header, SliceId, Status};

/// How much a PG needs what it recovers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// Copies are lacking.
    Degraded,
    /// All are there, and some are to be elsewhere.
    Misplaced,
}

/// PGs with something to recover, in turn.
#[derive(Debug, Default)]
pub(crate) struct Round {
    degraded: VecDeque<Key>,
    misplaced: VecDeque<Key>,
}

impl Round {
    fn queue(&mut self, urgency: Urgency) -> &mut VecDeque<Key> {
        match urgency {
            Urgency::Degraded => &mut self.degraded,
            Urgency::Misplaced => &mut self.misplaced,
        }
    }
}

/// What the control core says of the cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterSettings {
    pub(crate) settings: Settings,
    /// Slices of any node that are to get no new data from clients.
    pub(crate) full: BTreeSet<SliceId>,
    pub(crate) holds: Holds,
    pub(crate) images: Images,
}

impl DataCore {
    /// How much an active primary needs its members' missing objects; `None` when none are missing.
    pub(crate) fn urgency(&self, key: Key) -> Option<Urgency> {
        let pg = self.pgs.get(key)?;
        let (primary, update) = (pg.primary.as_deref()?, pg.update.as_ref()?);
        if primary.phase != Phase::Active || primary.members.iter().all(|member| member.missing.is_empty()) {
            return None;
        }
        let in_sync = primary.members.iter().filter(|m| m.in_sync && m.desynced.is_none());
        let enough = 1 + in_sync.clone().count() >= usize::from(update.pool.copies);
        let whole = in_sync.clone().all(|member| member.missing.is_empty());
        Some(if enough && whole { Urgency::Misplaced } else { Urgency::Degraded })
    }

    /// Puts a PG in the background's round if it has something to recover.
    pub(crate) fn want_recovery(&mut self, key: Key) {
        let Some(urgency) = self.urgency(key) else { return };
        if let Some(primary) = self.primary_mut(key)
            && primary.in_recovery != Some(urgency)
        {
            // An entry in the other queue counts no more.
            primary.in_recovery = Some(urgency);
            self.recovering.queue(urgency).push_back(key);
        }
    }

    /// Whether a PG waits for the background that is not paused.
    pub(crate) fn has_round(&self) -> bool {
        let Settings { norecover, norebalance, .. } = self.cluster_settings.settings;
        !norecover && !self.recovering.degraded.is_empty()
            || !norebalance && !self.recovering.misplaced.is_empty()
    }

    /// Takes the next PG out of the background's round.
    pub(crate) fn next_in_round(&mut self) -> Option<Key> {
        let Settings { norecover, norebalance, .. } = self.cluster_settings.settings;
        for (urgency, paused) in [(Urgency::Degraded, norecover), (Urgency::Misplaced, norebalance)] {
            if paused {
                continue;
            }
            while let Some(key) = self.recovering.queue(urgency).pop_front() {
                if let Some(primary) = self.primary_mut(key)
                    && primary.in_recovery == Some(urgency)
                {
                    primary.in_recovery = None;
                    return Some(key);
                }
            }
        }
        None
    }

    /// As a member: whether this push is one that a nearly full slice leaves out.
    pub(crate) fn is_backfill_refused(&self, at: usize, header: &Header) -> bool {
        if header.flags & FLAG_BACKGROUND == 0 || header.kind != FrameKind::SubPush {
            return false;
        }
        let Some(store) = self.store_ref(at) else { return false };
        let written = store.written_mask(header.object);
        // A whole object takes the place of what is there, a part is added to it.
        let more = match header.flags & FLAG_PART {
            0 => header.block.count_ones() > written.count_ones(),
            _ => header.block & !written != 0,
        };
        let grows = more || store.lookup(header.object) == Presence::Absent;
        let (used_bytes, _) = store.space();
        grows
            && Settings::reaches(
                used_bytes,
                store.usable_bytes(),
                self.cluster_settings.settings.backfillfull_percent,
            )
    }

    /// As a primary: whether a client's write would take more space while one of the copies lies on a full slice.
    pub(crate) fn is_full_for(&self, primary: &Primary, kind: OpKind, header: &Header, mask: u32) -> bool {
        let full = &self.cluster_settings.full;
        if full.is_empty() || kind != OpKind::Write {
            return false;
        }
        let concerned =
            full.contains(&primary.slice) || primary.members.iter().any(|m| full.contains(&m.slice));
        let written = self.store_ref(primary.at).map_or(u32::MAX, |s| s.written_mask(header.object));
        concerned && mask & !written != 0
    }

    /// Whether a change may leave out these members because it gives space back, and they have no room for its object.
    /// Bringing them the object first would keep a full pool full. What it zeroes is as safe then as the rest of the
    /// object, which these members lack anyway.
    pub(crate) fn makes_room_without(&self, kind: OpKind, pg: Key, lacking: u32) -> bool {
        let Some(primary) = self.primary(pg) else { return false };
        let members = primary.members.iter().enumerate();
        kind == OpKind::Zero
            && primary.in_sync_of(lacking) == 0
            && members.filter(|(index, _)| lacking >> index & 1 == 1).all(|(_, member)| member.no_room)
    }

    /// A member has no room for an object that changes in flight wait for it to get. They go on without it, or nobody
    /// could read what they have changed until there is space. As it cannot become primary, nothing that was
    /// acknowledged depends on it: a write that has too few copies now fails.
    pub(crate) fn leave_behind(&mut self, env: &mut dyn Env, pg: Key, obj: Key, index: usize) {
        let bit = 1u32 << index;
        if let Some(member) = self.primary_mut(pg).and_then(|primary| primary.members.get_mut(index)) {
            member.no_room = true;
        }
        let Some(entry) = self.objs.get(obj) else { return };
        let object = entry.id;
        let lacking = self.primary(pg).map_or(0, |primary| primary.lacking(object));
        let waiting = entry.inflight.iter(&self.ops).filter(|(_, op)| op.pending & bit != 0);
        let waiting: Vec<(Key, OpKind, u32)> =
            waiting.map(|(at, op)| (at, op.kind, op.pending & !bit)).collect();
        for (at, kind, pending) in waiting {
            // Others may still get it.
            if kind == OpKind::Write && !self.is_enough_without(pg, object, lacking & !pending) {
                self.answer(env, at, Status::NoSpace, None);
            }
            self.bits_done(env, at, bit);
        }
    }

    /// A member has taken an object, or has no room for it.
    pub(crate) fn note_room(&mut self, key: Key, index: usize, status: Status) {
        let Some(primary) = self.primary_mut(key) else { return };
        let Some(member) = primary.members.get_mut(index) else { return };
        let too_full = status == Status::NoSpace;
        member.no_room &= too_full;
        if member.too_full != too_full {
            member.too_full = too_full;
            if too_full {
                tracing::warn!(slice = %member.slice, "too full for recovery, which waits for space");
            }
            self.report_later(key);
        }
    }
}
