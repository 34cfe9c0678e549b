//! A member lets other primaries' background work wait, as they cannot see its clients. `crate::share` has the rules.
//!
//! On a hard disk that work waits for the disk's turn. On flash a slice that has clients takes only as many pieces at once as
//! its own core would begin, however many primaries send.

use super::SubOp;
use crate::config::SUB_OPS_MAX;
use crate::core::DataCore;
use crate::share::BackgroundTurn;
use crate::slab::Key;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, Mono};
use wire::frame::{FLAG_BACKGROUND, FLAG_RECOVERY};
use wire::{FrameKind, Header};

/// Whether a member may let this wait: a deep scrub's read, or an object that no client waits for.
#[inline]
pub(super) fn may_wait(header: &Header) -> bool {
    match header.kind {
        FrameKind::SubVerify => header.is_deep_scrub(),
        FrameKind::SubPush | FrameKind::SubShard => {
            header.flags & (FLAG_BACKGROUND | FLAG_RECOVERY) == FLAG_BACKGROUND | FLAG_RECOVERY
        }
        _ => false,
    }
}

#[inline]
fn is_clients_write(header: &Header) -> bool {
    matches!(header.kind, FrameKind::SubWrite | FrameKind::SubShard)
        && header.flags & FLAG_RECOVERY == 0
        && header.origin() != 0
}

impl DataCore {
    /// A sub-operation goes to its store.
    #[inline]
    pub(super) fn begin_sub(&mut self, sub: SubOp) -> Key {
        if is_clients_write(&sub.header) {
            self.shared.share.begin_member_change();
        } else if may_wait(&sub.header)
            && let Some(slice) = self.shared.slices.get_mut(sub.at).or_bug()
        {
            slice.background_subs += 1;
        }
        self.subs.insert(sub)
    }

    /// The store has ended a sub-operation, or has not taken it.
    #[inline]
    pub(super) fn end_sub(&mut self, now: Mono, key: Key) -> Option<SubOp> {
        let sub = self.subs.remove(key)?;
        if is_clients_write(&sub.header) {
            self.shared.share.end_member_change(sub.arrived, now);
        } else if may_wait(&sub.header)
            && let Some(slice) = self.shared.slices.get_mut(sub.at).or_bug()
        {
            slice.background_subs -= 1;
        }
        Some(sub)
    }

    /// How many further pieces a slice may begin at once. `open_pieces` decides for hard disks.
    fn room_for_pieces(&self, now: Mono, at: usize) -> usize {
        let Some(slice) = self.shared.slices.get(at).filter(|slice| slice.head.is_none()) else { return 0 };
        if self.shared.share.turn(now) == BackgroundTurn::Alone
            || self.shared.cluster_settings.prefers_recovery()
        {
            return usize::MAX;
        }
        self.shared.share.pieces().saturating_sub(slice.background_subs)
    }

    /// Keeps a piece of background work for which there is no room. Any other frame continues, behind what was kept of its object.
    #[inline(never)]
    pub(super) fn dispatch_or_defer(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: Frame) {
        let has_room = self.room_for_pieces(env.now(), at) > 0;
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };

        let is_next = has_room && slice.deferred.is_empty();
        if may_wait(&frame.header) && !is_next && slice.deferred.len() < SUB_OPS_MAX {
            slice.deferred.push_back((conn, frame));
            self.has_deferred = true;
            return;
        }

        if let Some(last) =
            slice.deferred.iter().rposition(|(_, kept)| kept.header.object == frame.header.object)
        {
            self.release_deferred(env, at, last + 1);
        }
        self.dispatch_or_park(env, conn, at, frame);
    }

    /// Begins the pieces for which slices on flash have room again.
    pub(crate) fn pump_deferred(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            if self.shared.slices.get(at).is_some_and(|slice| !slice.deferred.is_empty()) {
                let room = self.room_for_pieces(env.now(), at);
                self.release_deferred(env, at, room);
            }
        }
        self.has_deferred = self.shared.slices.iter().any(|slice| !slice.deferred.is_empty());
    }

    pub(crate) fn release_deferred(&mut self, env: &mut dyn Env, at: usize, most: usize) {
        for _ in 0..most {
            let next = self.shared.slices.get_mut(at).and_then(|slice| slice.deferred.pop_front());
            let Some((conn, frame)) = next else { return };
            self.dispatch_or_park(env, conn, at, frame);
        }

        // Those may have ended at once, and then no event brings the loop back.
        if most > 0 {
            self.shared.wake_in(env, 0);
        }
    }
}
