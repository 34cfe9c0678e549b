//! Write-back: writes are buffered under an exclusive lease and within the space granted with it, and the leader answers changes
//! before their commit.
//!
//! Except in `buffered_attrs`, every other request about a file *flushes* its buffer first. A *sync* makes durable
//! what the leader has answered. The kernel's own write-back cache is not used, since it ignores the sizes that other hosts set.

use super::buffers::{BufferedAttr, FileBuffer, Lost, Run};
use super::client::{MountClient, kernel_credentials};
use super::env::{FileHandle, MountEnv};
use crate::WriteKind;
use files_protocol::{AttrChanges, Credentials, Error, FILE_BYTES_MAX, Handle, LeaseMode, Op, Reply};
use futures_util::future::join_all;
use std::rc::Rc;
use volume::codec::decode;
use volume_client::ChangeLog;

/// The interval at which everything is flushed and synced, in milliseconds.
const SYNC_INTERVAL_MS: u64 = 1_000;
/// A change waits for a sync while this much is kept for replays.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;
/// The most runs of one file in flight.
const BATCH_RUNS_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FlushScope {
    /// This leaves the last run, which further writes may continue.
    CompletedRuns,
    /// This leaves the attributes, which further changes may join.
    Runs,
    All,
}

impl<E: MountEnv> MountClient<E> {
    pub fn is_write_back(&self) -> bool {
        self.lease_mode == Some(LeaseMode::Buffered)
    }

    /// Buffers a write, or returns false if it has to be made at once.
    pub fn try_buffer(
        self: &Rc<Self>,
        file: Handle,
        fh: Option<FileHandle>,
        offset: Option<u64>,
        bytes: &[u8],
    ) -> bool {
        let Some((attr, grant)) = self.cache.borrow().lease(file, self.env.now()) else { return false };
        let has_privileges = attr.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
        let is_too_large = offset.unwrap_or(attr.size).saturating_add(bytes.len() as u64) > FILE_BYTES_MAX;

        let mut buffers = self.buffers.borrow_mut();
        if !grant.is_exclusive
            || has_privileges
            || is_too_large
            || !buffers.has_room(file, offset, bytes.len(), grant.space_bytes)
        {
            return false;
        }

        if buffers.add(file, fh, offset, bytes) {
            self.start_flush(file, FlushScope::CompletedRuns);
        }
        true
    }

    pub fn start_flush(self: &Rc<Self>, file: Handle, scope: FlushScope) {
        let client = self.clone();
        self.env.spawn(async move { client.send_buffered(file, scope).await });
    }

    pub fn has_buffered(&self, file: Handle) -> bool {
        self.buffers.borrow().get(file).is_some()
    }

    /// Waits until the leader has all that is buffered of a file now. A failure becomes a late error.
    pub async fn flush(self: &Rc<Self>, file: Handle) {
        if self.has_buffered(file) {
            self.run_detached(async move |client| client.send_buffered(file, FlushScope::All).await).await;
        }
    }

    pub async fn flush_all(self: &Rc<Self>) {
        let files = self.buffers.borrow().files();
        join_all(files.into_iter().map(|file| self.flush(file))).await;
    }

    async fn send_buffered(self: &Rc<Self>, file: Handle, scope: FlushScope) {
        let Some(buffer) = self.buffers.borrow().get(file) else { return };
        let _flushing = buffer.flushing.lock().await;

        let mut left = buffer.run_count().saturating_sub(usize::from(scope == FlushScope::CompletedRuns));
        while left > 0 {
            let size = self.leased_attr(file).map_or(0, |attr| attr.size);
            let batch = buffer.take_batch(left.min(BATCH_RUNS_MAX), size);
            left -= batch.len();

            let results = join_all(batch.iter().map(|run| self.send_run(file, run))).await;
            if let Some(error) = results.into_iter().find_map(Result::err) {
                self.discard_runs(file, &buffer, error);
                left = 0;
            }
            self.buffers.borrow_mut().retire(file, &batch);
        }

        if scope == FlushScope::All
            && buffer.run_count() == 0
            && let Some(attr) = buffer.attr.get()
        {
            buffer.attr.set(Some(BufferedAttr { is_in_flight: true, ..attr }));
            if let Err(error) = self.send_attr(file, &buffer, attr.changes).await {
                self.report_late(file, error, Lost::Metadata);
            }

            buffer.attr.set(None);
            self.buffers.borrow_mut().retire(file, &[]);
        }
    }

    async fn send_run(self: &Rc<Self>, file: Handle, run: &Run) -> Result<(), Error> {
        let credentials = kernel_credentials();
        self.write(&credentials, file, run.fh, run.offset, &run.bytes, WriteKind::Flush).await.map(drop)
    }

    async fn send_attr(
        self: &Rc<Self>,
        file: Handle,
        buffer: &FileBuffer,
        changes: AttrChanges,
    ) -> Result<(), Error> {
        let op = Op::SetAttr { changes, ctime: None };
        let request = async |leased: &Credentials| {
            if buffer.is_fenced.get() {
                return Err(Error::Io);
            }
            self.learn_from(file, &op, self.env.call(leased, file, op.clone().into_flush())).await.map(drop)
        };
        self.with_lease(&kernel_credentials(), file, None, request).await
    }

    /// Nothing is stored behind a part that is missing.
    fn discard_runs(self: &Rc<Self>, file: Handle, buffer: &FileBuffer, error: Error) {
        self.buffers.borrow_mut().retire(file, &buffer.take_all());
        self.report_late(file, error, Lost::Data);
    }

    fn report_late(self: &Rc<Self>, file: Handle, error: Error, lost: Lost) {
        if !self.buffers.borrow().has_error(file) {
            self.warn_about(file.inode, format!("changes that were not synced are lost: {error}"));
        }
        let error =
            if matches!(error, Error::NoSpace | Error::Quota | Error::TooLarge) { error } else { Error::Io };

        self.buffers.borrow_mut().record_error(file, error, lost);
        self.fail_opens(file, error);
    }

    /// A file that is emptied or removed no longer lacks anything that a later open should hear of.
    pub fn clear_obsolete_errors(&self, op: &Op, reply: &Reply) {
        let mut buffers = self.buffers.borrow_mut();
        if matches!(op, Op::SetAttr { changes, .. } if changes.size == Some(0)) {
            buffers.take_error(self.live(reply.attr.handle.inode));
        }
        for inode in reply.removed_files() {
            buffers.take_error(self.live(inode));
        }
    }

    fn unsynced_bytes(&self) -> Option<usize> {
        self.env.with_change_log(|log| log.bytes())
    }

    /// Turns the volatile changes that could not be replayed into late errors.
    pub(super) fn report_failed_replays(self: &Rc<Self>) {
        let failures = self.env.with_change_log(ChangeLog::take_failures).unwrap_or_default();
        if failures.is_empty() {
            return;
        }

        let mut has_lost_names = false;
        for (call, error) in failures {
            let Op::Replay { receipt, op } = call.op else { continue };

            // A file whose creation is lost has no path.
            let op: Option<Op> = decode(&op);
            if let Some(name) = op.as_ref().and_then(Op::changed_name).map(String::from_utf8_lossy) {
                has_lost_names = true;
                self.warn_about(
                    call.handle.inode,
                    format!("a change of the entry {name:?} is lost: {error}"),
                );
            }

            let lost = if let Some(Op::Write { .. }) = op { Lost::Data } else { Lost::Metadata };
            for inode in receipt.inodes {
                let file = self.live(inode);
                if let Some(known) = self.inodes.get(file) {
                    known.forget_version();
                }
                self.invalidate_attr(inode);
                self.report_late(file, error, lost);
            }
        }

        self.state.borrow_mut().has_lost_replays = true;
        self.dependents.borrow_mut().mislead_unsynced(self.env.now(), has_lost_names);
    }

    /// Makes durable all that the leader has answered.
    pub async fn sync(self: &Rc<Self>) -> Result<(), Error> {
        let number = self.dependents.borrow_mut().begin_sync();
        let mut result = Ok(());
        if self.is_write_back() && self.unsynced_bytes() != Some(0) {
            result = self.call_as_holder(Op::Sync).await.map(drop);
        }

        self.report_failed_replays();
        if result.is_ok() {
            self.dependents.borrow_mut().end_sync(number);
        }
        // Programs take the errno of an unsupported call for a success.
        result.map_err(|error| if error == Error::Unsupported { Error::Io } else { error })
    }

    /// This precedes each change, and bounds what is kept for replays.
    pub async fn limit_unsynced(self: &Rc<Self>) -> Result<(), Error> {
        if self.unsynced_bytes() > Some(UNSYNCED_BYTES_MAX) {
            self.sync().await?;
        }
        Ok(())
    }

    /// Makes a file or directory durable, and reports its late errors.
    pub async fn fsync(self: &Rc<Self>, file: Handle, fh: Option<FileHandle>) -> Result<(), Error> {
        self.flush(file).await;
        self.sync().await?;

        let of_file = self.buffers.borrow_mut().take_error(file);
        let of_open = self.with_open(file, fh, |open| {
            open.write_error = None;
            open.sync_error.take()
        });
        self.check_not_fenced(file, fh)?;
        of_open.flatten().or(of_file).map_or(Ok(()), Err)
    }

    pub async fn sync_all(self: &Rc<Self>) -> Result<(), Error> {
        self.flush_all().await;
        self.sync().await
    }

    /// Never returns.
    pub async fn sync_periodically(self: Rc<Self>) {
        loop {
            self.env.sleep(SYNC_INTERVAL_MS).await;
            // The changes are kept, and the next round tries again.
            let _ = self.sync_all().await;
            self.dependents.borrow_mut().forget_ended(self.env.now(), |group| self.env.is_alive(group));
        }
    }
}
