//! The core takes what its stores have done. `crate::slices` has the rules.

use super::DataCore;
use super::disk_health::blame_ssd;
use super::in_flight::inherit_bound;
use super::route::ReadTarget;
use crate::disk_health::{Fault, NO_SPACE};
use crate::msg::{Opened, ToControl};
use crate::planted::Bug;
use crate::slices::{SliceLife, slice_of_token};
use crate::stalls::{HARD_DISK_STALL_NS, STALL_NS};
use engine_store::{OpenError, OpenReport, SliceStore, StoreError};
use placement::{DiskFailure, FailureReason};
use reactor::invariant::OrBug;
use reactor::{DiskError, DiskOp, Env, Token};

impl DataCore {
    pub(crate) fn on_disk_done(
        &mut self,
        env: &mut dyn Env,
        token: Token,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let Some(at) = slice_of_token(token).or_bug() else { return };
        // No later operation can succeed, whatever this one was.
        if let Err(error @ (DiskError::Gone | DiskError::Truncated)) = result {
            let store = self.shared.slices.get_mut(at).and_then(|slice| slice.store.as_deref_mut());
            if let Some(store) = store {
                store.blame(token);
            }
            self.give_up(env, at, error.to_string().into(), Fault::Disk);
        }

        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let Some(store) = slice.store.as_deref_mut() else { return };
        if let Some(started) = store.started_at(token) {
            let now = env.now();
            let stall_ns = if slice.head.is_some() { HARD_DISK_STALL_NS } else { STALL_NS };
            if now.since(started) < stall_ns + slice.watch.loop_lag_ns {
                slice.stalls.record_prompt(&op);
            } else {
                slice.stalls.record_stall(&op, started..now);
            }
        }

        // What the store does not count as use leaves a hard disk idle, too.
        let used_before = slice.head.is_some().then(|| store.device_use(env).0);
        store.on_event(env, token, result, op);
        slice.has_unflushed = true;
        if used_before.is_some_and(|before| store.device_use(env).0 != before) {
            self.on_spindle_completion(env, at);
        }
        self.drain_store(env, at);
    }

    /// Flushes every store that was given something, or that waits for room in the core's disk queue, which
    /// any other store's completion may have made. Returns whether that brought events.
    pub(crate) fn flush_stores(&mut self, env: &mut dyn Env) -> bool {
        let mut had_events = false;
        // All stores look up their reads first, so that the processor waits for their cache misses together.
        for slice in &mut self.shared.slices {
            if slice.has_unflushed
                && let Some(store) = slice.store.as_deref_mut()
            {
                store.locate_fresh();
            }
        }

        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get(at).or_bug() else { continue };
            if !slice.wants_flush() {
                continue;
            }

            if slice
                .store
                .as_deref()
                .is_some_and(|store| store.lacks_space() != env.lacks_space(slice.disk()))
            {
                self.follow_host_space(env, at);
            }

            let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { continue };
            slice.has_unflushed = false;
            if let Some(store) = slice.store.as_deref_mut() {
                store.flush(env);
                slice.has_backlog = store.has_backlog();
                if let Some(head) = &mut slice.head {
                    head.own_work = store.own_work();
                }
            }
            self.shared.update_fullness(at, || env.now());
            had_events |= self.drain_store(env, at);
        }
        had_events
    }

    fn drain_store(&mut self, env: &mut dyn Env, at: usize) -> bool {
        let mut had_events = false;
        while let Some(event) = self
            .shared
            .slices
            .get_mut(at)
            .and_then(|slice| slice.store.as_deref_mut())
            .and_then(SliceStore::poll)
        {
            had_events = true;
            if self.shared.has_spindles {
                self.bill(env, at, &event);
            }
            self.on_store_event(env, at, event);
        }
        self.check_store(env, at);
        had_events
    }

    /// A store may stop with nobody waiting for it: while it writes a checkpoint, say.
    fn check_store(&mut self, env: &mut dyn Env, at: usize) {
        if self.shared.bug(Bug::StoppedStoreUnnoticed) {
            return;
        }

        let Some(slice) = self.shared.slices.get(at).filter(|slice| slice.is_open()) else {
            return;
        };
        let Some(store) = slice.store.as_deref() else { return };
        let Some(error) = store.failure() else { return };

        // Nobody knows what a failed write has done to the disk. What cannot be read is one bad block.
        let (why, fault) = match error {
            StoreError::Failed(DiskError::NoSpace) => {
                (DiskFailure::NoSpace.with_text(NO_SPACE), Fault::NoSpace)
            }
            StoreError::Failed(_) => (error.to_string().into(), Fault::Disk),
            _ => (error.to_string().into(), Fault::Slice),
        };
        self.give_up(env, at, why, fault);
    }

    pub(crate) fn on_slice_opened(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        result: Result<OpenReport, OpenError>,
    ) {
        let is_running = self.shared.is_running();
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let is_reopened = slice.reopen.end_opening() && is_running;
        // The slice was given up or closed while it opened.
        if slice.life != SliceLife::Opening && !is_reopened {
            return;
        }
        let report = match result {
            Ok(report) => report,
            Err(error) => return self.on_open_error(env, at, &error),
        };

        let Some(cuts) = slice.store.as_deref().or_bug().map(|store| store.superblock().cuts()) else {
            return;
        };

        let id = slice.id;
        tracing::info!(slice = %id, objects = report.objects, commits = report.commits, "slice is open");
        slice.life = SliceLife::Open;
        slice.required_commit = 0;
        inherit_bound(slice);
        let opened = Opened {
            size_bytes: slice.stat(&slice.stats()).size_bytes,
            generation: slice.generation(),
            cuts,
        };

        if is_reopened {
            self.on_slice_reopened(env, at);
        } else if self.process.is_some() {
            // The pass that followed the node's registration has skipped this slice.
            self.schedule_orphan_sweep(env);
        }
        self.find_forgotten_layers();
        self.shared.send_control(ToControl::SliceOpened { slice: id, result: Ok(opened) });
        self.reconsider_all(env);
    }

    fn on_open_error(&mut self, env: &mut dyn Env, at: usize, error: &OpenError) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let id = slice.id;
        tracing::error!(slice = %id, disk = slice.disk().0, %error, "slice does not open");
        slice.reopen.on_open_error(error);

        if let Some(part) = slice.store.as_deref().and_then(SliceStore::damaged_part) {
            slice.life = SliceLife::Failed(DiskFailure::Damaged.with_text(format!("{part} ({error})")));
            return self.report_damage(at, part);
        }

        // This replaces the reason of a slice that had failed, and that reason may have named the SSD.
        let is_of_ssd = matches!(error, OpenError::Disk(_))
            && slice.store.as_deref().is_some_and(|store| store.blames_ssd(false));
        let why = match error {
            OpenError::Disk(DiskError::NoSpace) => DiskFailure::NoSpace.with_text(NO_SPACE),
            _ if is_of_ssd => blame_ssd(error.to_string().into()),
            _ => FailureReason::from(error.to_string()),
        };

        slice.life = SliceLife::Failed(why.clone());
        self.shared.send_control(ToControl::SliceOpened { slice: id, result: Err(why.text) });
        self.reconsider_all(env);
    }

    /// Counts a store's error; when the store itself has stopped, the slice has failed.
    pub(crate) fn on_store_error(&mut self, env: &mut dyn Env, at: usize, error: StoreError) {
        if let Some(slice) = self.shared.slices.get(at) {
            let metrics = &slice.metrics;
            match error {
                StoreError::Corrupt => metrics.corrupt.add(1),
                StoreError::Busy | StoreError::NotOpen | StoreError::Abandoned | StoreError::Lost => {}
                _ => metrics.failures.add(1),
            }
        }
        self.check_store(env, at);
    }

    /// A read met an unreadable or damaged block. One that is known to be lost does not count against the disk.
    pub(super) fn on_read_error(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        error: StoreError,
        target: Option<ReadTarget>,
    ) {
        let is_known = target.is_some_and(|ReadTarget { pg, object }| {
            self.primary(pg).is_some_and(|primary| primary.damage.is_lost(object))
        });
        if matches!(error, StoreError::Corrupt | StoreError::Io)
            && !is_known
            && let Some(slice) = self.shared.slices.get_mut(at).or_bug()
        {
            // All reads that have no target count as one object.
            slice.watch.read_error(target.map(|target| target.object).unwrap_or_default());
        }

        self.on_store_error(env, at, error);
    }
}
