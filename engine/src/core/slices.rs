//! The core takes what its stores have done. `crate::slices` has the rules.

use super::DataCore;
use crate::disk_health::Fault;
use crate::msg::{Opened, ToControl};
use crate::planted::Bug;
use crate::shared::ShutdownStage;
use crate::slab::{KEY_BITS, Key};
use crate::slices::{SliceLife, TOKEN_SLICES};
use engine_store::{SliceStore, StoreError};
use placement::DiskFailure;
use reactor::invariant::OrBug;
use reactor::{DiskError, DiskOp, Env, Token};
use wire::ObjectId;

impl DataCore {
    pub(crate) fn disk_done(
        &mut self,
        env: &mut dyn Env,
        token: Token,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let Some(at) = ((token.0 >> KEY_BITS) as u8).checked_sub(TOKEN_SLICES) else { return };
        let at = usize::from(at);
        // No later operation can succeed, whatever this one was.
        if let Err(error @ (DiskError::Gone | DiskError::Truncated)) = result {
            let store = self.shared.slices.get_mut(at).and_then(|slice| slice.store.as_deref_mut());
            store.into_iter().for_each(|store| store.blame(token));
            self.give_up(env, at, error.to_string().into(), Fault::Disk);
        }
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let Some(store) = slice.store.as_deref_mut() else { return };
        store.on_event(env, token, result, op);
        slice.has_unflushed = true;
        if slice.head.is_some() {
            self.head_moved(env, at);
        }
        self.drain_store(env, at);
    }

    /// Flushes every store that was given something, or that waits for room in the core's disk queue, which
    /// any other store's completion may have made; true when that brought events.
    pub(crate) fn flush_stores(&mut self, env: &mut dyn Env) -> bool {
        let mut any = false;
        // All of the core's at once: see there.
        for store in self
            .shared
            .slices
            .iter_mut()
            .filter(|slice| slice.has_unflushed)
            .filter_map(|slice| slice.store.as_deref_mut())
        {
            store.locate_fresh();
        }
        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { continue };
            if !slice.wants_flush() {
                continue;
            }
            slice.has_unflushed = false;
            if let Some(store) = slice.store.as_deref_mut() {
                store.flush(env);
                slice.has_backlog = store.has_backlog();
                if let Some(head) = &mut slice.head {
                    head.own_work = store.own_work();
                }
            }
            self.shared.measure_slice(at, || env.now());
            any |= self.drain_store(env, at);
        }
        any
    }

    fn drain_store(&mut self, env: &mut dyn Env, at: usize) -> bool {
        let mut any = false;
        while let Some(event) =
            self.shared.slices.get_mut(at).and_then(|s| s.store.as_deref_mut()).and_then(SliceStore::poll)
        {
            any = true;
            if self.shared.has_spindles {
                self.bill(env, at, &event);
            }
            self.store_event(env, at, event);
        }
        self.check_store(env, at);
        any
    }

    /// A store may stop with nobody waiting for it: while it writes a checkpoint, say.
    fn check_store(&mut self, env: &mut dyn Env, at: usize) {
        if self.shared.bug(Bug::StoppedStoreUnnoticed) {
            return;
        }
        let Some(slice) = self.shared.slices.get(at).filter(|slice| slice.life == SliceLife::Open) else {
            return;
        };
        let Some(store) = slice.store.as_deref() else { return };
        if let Some(error) = store.failure() {
            // Nobody knows what a failed write has done to the disk. What cannot be read is one bad block.
            let device = matches!(error, StoreError::Failed(_));
            let fault = if device { Fault::Disk } else { Fault::Slice };
            self.give_up(env, at, error.to_string().into(), fault);
        }
    }

    pub(crate) fn slice_opened(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        result: Result<engine_store::OpenReport, engine_store::OpenError>,
    ) {
        let runs = self.shared.life == ShutdownStage::Running;
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let is_back = slice.reopen.ends() && runs;
        if slice.life != SliceLife::Opening && !is_back {
            return;
        }
        let id = slice.id;
        let result = match result {
            Ok(report) => {
                tracing::info!(slice = %id, objects = report.objects, commits = report.commits, "slice is open");
                slice.life = SliceLife::Open;
                let generation = slice.generation();
                Ok(Opened { size_bytes: slice.stat(&slice.stats()).size_bytes, generation })
            }
            Err(error) => {
                tracing::error!(slice = %id, disk = slice.disk().0, %error, "slice does not open");
                slice.life = SliceLife::Failed(error.to_string().into());
                slice.reopen.did_not_open(matches!(error, engine_store::OpenError::Disk(_)));
                if let Some(part) = slice.store.as_deref().and_then(SliceStore::damaged_part) {
                    slice.life =
                        SliceLife::Failed(DiskFailure::Damaged.with_text(format!("{part} ({error})")));
                    return self.report_damage(at, part);
                }
                Err(error.to_string())
            }
        };
        if is_back && result.is_ok() {
            self.slice_is_back(env, at);
        } else if result.is_ok() && self.process.is_some() {
            // The pass that followed the node's registration has skipped it.
            self.look_for_orphans(env);
        }
        self.shared.tell(ToControl::SliceOpened { slice: id, result });
        self.reconsider_all(env);
    }

    /// Counts a store's error; when the store itself has stopped, the slice has failed.
    pub(crate) fn store_failure(&mut self, env: &mut dyn Env, at: usize, error: StoreError) {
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
    pub(crate) fn read_failure(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        error: StoreError,
        of: Option<(Key, ObjectId)>,
    ) {
        let known = of.is_some_and(|(pg, object)| self.primary(pg).is_some_and(|p| p.damage.is_lost(object)));
        if matches!(error, StoreError::Corrupt | StoreError::Io)
            && !known
            && let Some(slice) = self.shared.slices.get_mut(at)
        {
            slice.watch.read_error(of.map(|(_, object)| object).unwrap_or_default());
        }
        self.store_failure(env, at, error);
    }
}
