//! The core shares out the time of its hard disks. `crate::share` has the rules.

use super::DataCore;
use crate::config::PIECE_OBJECTS;
use crate::share::{BackgroundTurn, Spindle, SpindleAccount, SpindleUser};
use crate::slab::Key;
use crate::ticket;
use engine_store::StoreEvent;
use reactor::Env;
use reactor::invariant::OrBug;
use std::sync::Arc;
use wire::frame::{FLAG_BACKGROUND, FLAG_RECOVERY};
use wire::{FrameKind, Header, SliceId};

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
                    self.release_deferred(env, at, PIECE_OBJECTS.saturating_sub(slice.background_subs));
                }
                if self.has_piece(at) { 0 } else { PIECE_OBJECTS }
            };
            if let Some(head) = self.shared.slices.get_mut(at).and_then(|slice| slice.head.as_mut()) {
                head.piece_left = left;
            }
        }
    }

    /// Whether the last piece that this core began on a slice continues.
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
        // Time that is nobody's earns no pause.
        let is_preferred = self.shared.cluster_settings.prefers_recovery();
        let recovery = if is_preferred { SpindleUser::Unknown } else { SpindleUser::Background };

        match Key::untag(ticket) {
            (ticket::OP, key) => match self.shared.ops.get(key) {
                Some(op) if op.client.is_some() && op.header.flags & FLAG_BACKGROUND == 0 => {
                    SpindleUser::Client
                }
                _ => SpindleUser::Background,
            },
            (ticket::SUB, key) => match self.subs.get(key).map(|sub| &sub.header) {
                Some(header) if header.flags & FLAG_RECOVERY != 0 => recovery,
                Some(Header { kind: FrameKind::SubVerify | FrameKind::SubPurge, .. }) => {
                    SpindleUser::Background
                }
                Some(Header { kind: FrameKind::SubRead, .. }) | None => SpindleUser::Unknown,
                Some(_) => SpindleUser::Client,
            },
            (ticket::STACK | ticket::GATHER.., _) => SpindleUser::Client,
            (ticket::RECOVERY_READ, _) => recovery,
            (ticket::SCRUB | ticket::COMPACT | ticket::ERASE, _) => SpindleUser::Background,
            _ => SpindleUser::Unknown,
        }
    }
}
