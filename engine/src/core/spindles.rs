//! The core shares out the time of its hard disks. `crate::share` has the rules.

use super::DataCore;
use crate::config::{PIECE_OBJECTS, SUB_OPS_MAX};
use crate::share::{BackgroundTurn, Spindle, SpindleAccount, SpindleUser};
use crate::slab::Key;
use crate::ticket;
use engine_store::StoreEvent;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame};
use std::sync::Arc;
use wire::frame::{FLAG_BACKGROUND, FLAG_RECOVERY};
use wire::{FrameKind, Header, SliceId};

/// Whether a member may let this wait for its disk's turn: a deep scrub's read, or an object that no client waits for.
fn may_wait(header: &Header) -> bool {
    match header.kind {
        FrameKind::SubVerify => header.is_deep_scrub(),
        FrameKind::SubPush | FrameKind::SubShard => {
            header.flags & (FLAG_BACKGROUND | FLAG_RECOVERY) == FLAG_BACKGROUND | FLAG_RECOVERY
        }
        _ => false,
    }
}

impl DataCore {
    /// The control core says whether a slice lies on a hard disk.
    pub(crate) fn set_spindle(&mut self, env: &mut dyn Env, slice: SliceId, spindle: Option<Arc<Spindle>>) {
        let Some(at) = self.shared.slice_at(slice) else { return };
        self.release_deferred(env, at, usize::MAX);

        if let Some(slice) = self.shared.slices.get_mut(at).or_bug() {
            slice.metrics.hard_disk.set(spindle.is_some().into());
            if let Some(store) = slice.store.as_deref_mut().filter(|_| spindle.is_some()) {
                store.take_for_hard_disk();
            }
            let busy_ns = slice.store.as_deref().map_or(0, |store| store.device_use(env).1);
            slice.head = spindle.map(|spindle| SpindleAccount::new(spindle, busy_ns));
        }
        self.shared.has_spindles = self.shared.slices.iter().any(|slice| slice.head.is_some());
    }

    /// Lets the background begin a piece on each hard disk whose turn it is. What other primaries have asked for goes first.
    pub(crate) fn open_pieces(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get(at).or_bug() else { continue };
            let Some(turn) = slice.head.as_ref().map(|head| head.spindle.turn(env.now())) else { continue };

            let left = if let BackgroundTurn::Wait(until) = turn {
                self.shared.wake_at(env, until);
                0
            } else {
                if !slice.deferred.is_empty() {
                    self.release_deferred(env, at, PIECE_OBJECTS.saturating_sub(self.working_for_others(at)));
                }
                if self.has_piece(at) { 0 } else { PIECE_OBJECTS }
            };
            if let Some(head) = self.shared.slices.get_mut(at).and_then(|slice| slice.head.as_mut()) {
                head.piece_left = left;
            }
        }
    }

    /// Whether the last piece that this core began on a slice goes on.
    fn has_piece(&self, at: usize) -> bool {
        self.repairs_on(|other| other == at) > 0
            || self.work.checks.iter().any(|(_, check)| self.slice_of(check.pg) == Some(at))
            || self.shared.store_ref(at).is_some_and(|store| store.moves_in_flight() > 0)
    }

    /// Where the primary of a PG has its own copy.
    pub(crate) fn slice_of(&self, pg: Key) -> Option<usize> {
        self.primary(pg).map(|primary| primary.at)
    }

    fn repairs_on(&self, slices: impl Fn(usize) -> bool) -> usize {
        let background = self.work.recoveries.iter().filter(|(_, recovery)| recovery.is_background());
        background.filter(|(_, recovery)| self.slice_of(recovery.pg).is_some_and(&slices)).count()
    }

    /// Recoveries in the background that count against the core's bound: those of hard disks have their own.
    pub(crate) fn recoveries_on_flash(&self) -> usize {
        if !self.shared.has_spindles {
            return self.shared.rounds.background_recoveries;
        }
        self.repairs_on(|at| self.shared.piece_left(at).is_none())
    }

    /// The background operations of other primaries that a slice has in flight.
    fn working_for_others(&self, at: usize) -> usize {
        self.subs.iter().filter(|(_, sub)| sub.at == at && may_wait(&sub.header)).count()
    }

    /// As a member: keeps a primary's background work until the end of a batch in which it is the disk's turn. Any other
    /// frame comes back, and what was kept of its object goes ahead of it.
    pub(crate) fn defer(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        frame: Frame,
    ) -> Option<Frame> {
        let Some(slice) = self.shared.slices.get_mut(at).filter(|slice| slice.head.is_some()) else {
            return Some(frame);
        };
        if may_wait(&frame.header) && slice.deferred.len() < SUB_OPS_MAX {
            slice.deferred.push_back((conn, frame));
            return None;
        }

        if let Some(last) =
            slice.deferred.iter().rposition(|(_, kept)| kept.header.object == frame.header.object)
        {
            self.release_deferred(env, at, last + 1);
        }
        Some(frame)
    }

    fn release_deferred(&mut self, env: &mut dyn Env, at: usize, most: usize) {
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

    /// A hard disk has ended an operation. Until the store says whose it was, its time is nobody's, unless it was the store's own.
    pub(crate) fn on_spindle_completion(&mut self, env: &dyn Env, at: usize) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let (Some(head), Some(store)) = (&mut slice.head, slice.store.as_deref()) else { return };
        head.on_completion(env.now(), store.device_use(env).1);

        let own_work_before = std::mem::replace(&mut head.own_work, store.own_work());
        if head.own_work < own_work_before {
            slice.metrics.background_ns.add(head.bill(env.now(), SpindleUser::Background));
        }
    }

    /// Charges a hard disk's unbilled time to whom this event is for.
    pub(crate) fn bill(&mut self, env: &dyn Env, at: usize, event: &StoreEvent) {
        let (StoreEvent::Done { ticket, .. }
        | StoreEvent::Read { ticket, .. }
        | StoreEvent::Object { ticket, .. }) = event
        else {
            return;
        };
        let user = self.user_of(*ticket);

        if let Some(slice) = self.shared.slices.get_mut(at).or_bug()
            && let Some(head) = &mut slice.head
        {
            slice.metrics.background_ns.add(head.bill(env.now(), user));
        }
    }

    fn user_of(&self, ticket: u64) -> SpindleUser {
        match Key::untag(ticket) {
            (ticket::OP, key) => match self.shared.ops.get(key) {
                Some(op) if op.client.is_some() && op.header.flags & FLAG_BACKGROUND == 0 => {
                    SpindleUser::Client
                }
                _ => SpindleUser::Background,
            },
            (ticket::SUB, key) => match self.subs.get(key).map(|sub| &sub.header) {
                Some(header) if header.flags & FLAG_RECOVERY != 0 => SpindleUser::Background,
                Some(Header { kind: FrameKind::SubVerify | FrameKind::SubPurge, .. }) => {
                    SpindleUser::Background
                }
                Some(Header { kind: FrameKind::SubRead, .. }) | None => SpindleUser::Unknown,
                Some(_) => SpindleUser::Client,
            },
            (ticket::GATHER.., _) => SpindleUser::Client,
            (ticket::RECOVERY_READ | ticket::SCRUB | ticket::COMPACT | ticket::ERASE, _) => {
                SpindleUser::Background
            }
            _ => SpindleUser::Unknown,
        }
    }
}
