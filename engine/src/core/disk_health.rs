//! The core watches its disks, and gives slices up. `crate::disk_health` has the rules.

use super::DataCore;
use crate::disk_health::{DeviceUse, Fault, NO_CHECKPOINTS, SliceFault};
use crate::msg::ToControl;
use crate::slices::SliceLife;
use placement::{DiskFailure, FailureReason, PgRecord};
use reactor::Env;
use reactor::invariant::OrBug;
use wire::SliceId;

/// For how many ticks a slice must have been able to read its object pages before copies may come back: a drive that
/// reads now and then would have them moved back and forth.
const READABLE_TICKS: u32 = 300;
/// How many ticks after its process was named a core knows all its PGs: the control core tells of them bit by bit.
const KNOWN_TICKS: u32 = 5;

impl DataCore {
    /// Checks every slice's device. Called once per tick.
    pub(crate) fn poll_disks(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get(at).or_bug() else { continue };
            match slice.life {
                SliceLife::Open | SliceLife::Opening => self.poll_device(env, at),
                SliceLife::Failed(_) => self.poll_reopen(env, at),
                SliceLife::Closed => {}
            }
            self.follow_host_space(env, at);
            self.report_stalls(env, at);
        }

        self.shared.loop_lag.tick();
        self.ticks_known = self.ticks_known.saturating_add(u32::from(self.process.is_some()));
    }

    fn report_stalls(&mut self, env: &dyn Env, at: usize) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        if let Some(report) = slice.stalls.tick(env.now())
            && slice.is_open()
        {
            let slice = slice.id;
            self.shared.send_control(ToControl::Stalled { slice, report });
        }
    }

    fn poll_device(&mut self, env: &mut dyn Env, at: usize) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let Some(store) = slice.store.as_deref_mut() else { return };
        slice.reopen.tick_serving();
        slice.watch.loop_lag_ns = self.shared.loop_lag.longest_ns();

        let (ended, busy_ns) = store.device_use(env);
        // A slice may wait long for a head that works for the others.
        let ended = slice.head.as_ref().map_or(ended, |head| head.spindle.operations());
        slice.watch.tick(DeviceUse {
            oldest: store.oldest_operation(),
            ended,
            busy_ns,
            probes_failed: store.probes_failed(),
        });
        if slice.watch.wants_probe(self.shared.config.disk_probe_s, store.tick_pair()) {
            store.probe(env);
            slice.has_unflushed |= store.has_backlog();
        }

        let is_stuck = store.is_stuck();
        match slice.watch.fault(self.shared.config.disk_timeout_s) {
            Some(SliceFault { fault, why }) if self.can_spare(at) => self.give_up(env, at, why, fault),
            found => self.keep_slice(at, found),
        }
        self.leave_slice(env, at, is_stuck);
    }

    /// Records the fault, if any, despite which a slice stays. It keeps the words of its first tick, and is logged once.
    fn keep_slice(&mut self, at: usize, found: Option<SliceFault>) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        if found.as_ref().map(|found| found.fault) == slice.kept_despite.as_ref().map(|known| known.fault) {
            return;
        }

        let id = slice.id;
        let disk = slice.disk().0;
        match &found {
            Some(SliceFault { why, .. }) => {
                tracing::warn!(slice = %id, disk, why = why.text, "a bad slice stays: it holds the only copy of something");
            }
            None => tracing::info!(slice = %id, disk, "the slice's disk is well again"),
        }
        slice.kept_despite = found;
    }

    /// Gives up a slice that will soon take no more changes, so that it is salvaged. While a PG cannot serve without
    /// it, the state that it is reported with has its copies made elsewhere; unless it takes changes no more: then
    /// its PGs would wait for it.
    fn leave_slice(&mut self, env: &mut dyn Env, at: usize, stuck: bool) {
        let store = self.shared.slices.get(at).and_then(|slice| slice.store.as_deref());
        let takes_changes = store.is_some_and(|store| !store.overlay_is_full());
        if stuck && self.can_spare(at) && !(takes_changes && self.is_needed(at)) {
            self.give_up(env, at, NO_CHECKPOINTS.into(), Fault::Slice);
            return self.report_damage(at, engine_store::DamagedPart::Index);
        }
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        slice.readable_ticks = if stuck { 0 } else { slice.readable_ticks.saturating_add(1) };
        let failing = stuck || slice.failing && slice.readable_ticks < READABLE_TICKS;
        if std::mem::replace(&mut slice.failing, failing) == failing {
            return;
        }
        if failing {
            tracing::error!(slice = %slice.id, "copies are to leave the slice: {NO_CHECKPOINTS}");
        } else {
            tracing::info!(slice = %slice.id, "the object page can be read again: the slice stays");
        }
    }

    /// Whether every PG has another member that is here and holds everything. A process that has just started may not
    /// know of its PGs yet.
    pub(crate) fn can_spare(&self, at: usize) -> bool {
        let Some(slice) = self.shared.slices.get(at).or_bug() else { return false };
        let id = slice.id;
        let opening = slice.life == SliceLife::Opening;
        let other = |record: &PgRecord| {
            record.in_sync.iter().any(|slice| *slice != id && record.acting.contains(slice))
        };
        (opening || self.ticks_known >= KNOWN_TICKS)
            && self.records().all(|record| !record.in_sync.contains(&id) || other(record))
    }

    /// Whether a PG that is served with it has no complete copy to spare. The director takes out one after the other of several that fail.
    fn is_needed(&self, at: usize) -> bool {
        let Some(slice) = self.shared.slices.get(at).or_bug().map(|slice| slice.id) else { return false };
        let mut updates = self.updates();
        updates.any(|update| {
            let has_spare =
                update.record.is_whole(update.pool.copies) && update.pool.copies > update.pool.min_copies;
            update.record.acting.contains(&slice) && !has_spare
        })
    }

    fn records(&self) -> impl Iterator<Item = &PgRecord> {
        self.updates().map(|update| &update.record)
    }

    /// Applies a `ToData::GiveUp`.
    pub(crate) fn on_give_up(&mut self, env: &mut dyn Env, slice: SliceId, why: FailureReason, fault: Fault) {
        let Some(at) = self.shared.slice_at(slice) else { return };
        if fault == Fault::Refused {
            self.give_up(env, at, why, fault);
        } else {
            self.share_fate(env, at, why, fault);
        }
    }

    /// Another slice of the same disk has failed. A slice that cannot be spared now goes when it can be, but for a hang: that
    /// may be over by then, and is seen by each slice itself.
    fn share_fate(&mut self, env: &mut dyn Env, at: usize, why: FailureReason, fault: Fault) {
        if self.can_spare(at) {
            self.give_up(env, at, why, fault);
        } else if fault == Fault::Disk
            && let Some(slice) = self.shared.slices.get_mut(at)
        {
            slice.watch.condemned = Some(why);
        }
    }

    /// A stop does not wait for disks that do not end what they were given.
    pub(crate) fn give_up_unclosed(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            if self.shared.slices.get(at).is_some_and(|slice| !slice.is_closed()) {
                self.give_up(env, at, "disk hangs: the slice could not be closed".into(), Fault::Slice);
            }
        }
    }

    /// Continues without a slice: whoever waits for its store gets an answer now, its PGs get other members.
    pub(crate) fn give_up(&mut self, env: &mut dyn Env, at: usize, why: FailureReason, fault: Fault) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let goes = match &slice.life {
            SliceLife::Open | SliceLife::Opening => true,
            // A refusal keeps a failed slice from being opened again.
            SliceLife::Failed(known) => fault == Fault::Refused && *known != why,
            SliceLife::Closed => false,
        };
        if !goes {
            return;
        }
        let id = slice.id;
        let disk = slice.disk();
        let of_ssd = matches!(fault, Fault::Disk | Fault::Hang)
            && slice.store.as_deref().is_some_and(|store| store.blames_ssd(fault == Fault::Hang));
        let why = if of_ssd { blame_ssd(why) } else { why };
        tracing::error!(slice = %id, disk = disk.0, why = why.text, "slice has failed");

        slice.life = SliceLife::Failed(why.clone());
        slice.reopen.on_failure(fault);
        if let Some(store) = slice.store.as_deref_mut() {
            store.abandon();
        }
        slice.has_unflushed = true;

        self.shared.send_control(ToControl::SliceFailed { slice: id, why: why.clone(), fault });
        self.shared.publish_slice_stats();
        self.on_slice_failed(env, at);

        if matches!(fault, Fault::Disk | Fault::Hang) {
            for other in 0..self.shared.slices.len() {
                let same = self.shared.slices.get(other).is_some_and(|slice| slice.disk() == disk);
                if same && other != at {
                    self.share_fate(env, other, why.clone(), fault);
                }
            }
        }
    }
}

/// Makes a reason that of the SSD. One that another slice of the disk has passed on may be so already.
pub(super) fn blame_ssd(why: FailureReason) -> FailureReason {
    if why.code.is_of_ssd() {
        why
    } else {
        DiskFailure::Ssd.with_text(format!("the SSD in front of it: {why}"))
    }
}
