//! Evictions. Every change names the mount's id, and the leader refuses an id for good once it has broken its locks, heard nothing
//! of it for a whole lease, or found its buffers or replays overtaken by another host. The mount then continues under a new id.
//!
//! The invariants:
//!
//! - Nothing that was buffered, or is written through an open from before the eviction, is sent under a later id. The exception
//!   is a mount that has merely expired, without locks or unsynced changes: its opens continue if their files are as it last saw them.
//! - No change that was under way is sent again if locks or answered changes were at stake. It may have built on those.
//! - No open of a file that has lost its locks can be used.

use super::client::{MountClient, POLL_MS, REJOIN_PAUSE_MS, root_credentials};
use super::env::{AccessMode, FileHandle, MountEnv};
use super::planted::Bug;
use super::state::{Open, OpenFile, OpenStage};
use files_protocol::{Body, ClientId, Credentials, Error, Eviction, EvictionCause, Handle, Op};
use std::rc::Rc;

impl<E: MountEnv> MountClient<E> {
    pub(super) fn costly_evictions(&self) -> u64 {
        self.state.borrow().costly_evictions
    }

    pub(super) fn check_not_fenced(&self, handle: Handle, fh: Option<FileHandle>) -> Result<(), Error> {
        match self.with_open(handle, fh, |open| open.stage) {
            Some(OpenStage::Fenced) => Err(Error::Io),
            _ => Ok(()),
        }
    }

    /// Whether dirty pages may come from a fenced open. The kernel writes them back through any open that has the file mapped.
    pub(super) async fn has_fenced_mapping(&self, handle: Handle) -> bool {
        while self.is_suspended(handle) {
            self.env.sleep(POLL_MS).await;
        }

        let may_be_mapped =
            |open: &Open| open.stage == OpenStage::Fenced && open.mode == AccessMode::ReadWrite;
        self.with_file(handle, |file| file.opens.values().any(may_be_mapped)) == Some(true)
    }

    /// The leader has refused this id.
    pub(super) fn handle_eviction(self: &Rc<Self>, id: ClientId) {
        if self.state.borrow_mut().id.take_if(|current| *current == id).is_none() {
            // Another request has noticed it first.
            return;
        }

        self.give_up_leases();
        self.report_failed_replays();
        self.fence_writers();

        let client = self.clone();
        self.env.spawn(async move { client.rejoin(id).await });
    }

    fn fence_writers(&self) {
        if self.planted.has(Bug::WriteAfterEviction) {
            return;
        }

        let mut state = self.state.borrow_mut();
        let had_buffers = self.buffers.borrow().fence();
        let had_locks = state.files.values().any(OpenFile::may_be_locked);
        let has_lost_replays = std::mem::take(&mut state.has_lost_replays);
        let is_costly = had_buffers || had_locks || has_lost_replays;
        state.costly_evictions += u64::from(is_costly);

        let stage = if is_costly { OpenStage::Fenced } else { OpenStage::Suspended };
        for file in state.files.values_mut() {
            file.change_stage(OpenStage::Usable, stage, |open| open.mode != AccessMode::ReadOnly);
        }
    }

    fn is_suspended(&self, handle: Handle) -> bool {
        self.with_file(handle, |file| file.has_open_at(OpenStage::Suspended)) == Some(true)
    }

    fn end_suspension(&self, handle: Handle, stage: OpenStage) {
        self.with_file(handle, |file| file.change_stage(OpenStage::Suspended, stage, |_| true));
    }

    /// This follows the join, so that another long outage is another eviction.
    pub(super) async fn resume_unchanged_files(&self) {
        for handle in self.open_files().into_iter().filter(|handle| self.is_suspended(*handle)) {
            let seen = self.inodes.get(handle).map(|inode| inode.attr().ctime);
            // Unlike an open, this waits for what other hosts have buffered or have to replay.
            let answer = self.env.call(&Credentials::default(), handle, Op::GetAttr).await;

            let is_unchanged = answer.is_ok_and(|reply| Some(reply.attr.ctime) == seen);
            self.end_suspension(handle, if is_unchanged { OpenStage::Usable } else { OpenStage::Fenced });
        }
    }

    /// The new id is random, since another mount may have taken the former one.
    async fn rejoin(self: &Rc<Self>, former: ClientId) {
        let eviction = self.find_eviction().await;
        match &eviction {
            Some(eviction) => tracing::warn!("the mount was evicted: {}", eviction.cause),
            None => tracing::warn!("the mount was evicted, and the leader has no record of the cause"),
        }

        // The leader also counts a lock whose release was still waiting for its writes.
        let is_harmless =
            matches!(eviction, Some(Eviction { cause: EvictionCause::Expired, lost_locks: 0, .. }));
        if !is_harmless {
            for handle in self.open_files() {
                self.end_suspension(handle, OpenStage::Fenced);
            }
        }

        let id = ClientId(self.env.random());
        if self.env.call(&root_credentials(id), self.root, Op::Rejoin(former)).await.is_ok() {
            self.resume_as(id).await;
        } else {
            self.fence_lock_holders();
            while self.join(id).await.is_err() {
                self.env.sleep(REJOIN_PAUSE_MS).await;
            }
        }

        for (handle, file) in &self.state.borrow().files {
            if file.has_open_at(OpenStage::Fenced) {
                self.warn_about(
                    handle.inode,
                    "descriptors from before the eviction fail until closed".into(),
                );
            }
        }

        // These writes fail, and new opens must not find their pages.
        self.write_back_mappings().await;
    }

    async fn find_eviction(&self) -> Option<Eviction> {
        let verifier = Some(self.state.borrow().verifier);
        let reply = self.call_as_holder(Op::ListEvictions { verifier }).await.ok()?;
        let Body::Evictions(evictions) = reply.body else { return None };
        evictions.into_iter().next()
    }

    fn fence_lock_holders(&self) {
        let mut count = 0;
        for file in self.state.borrow_mut().files.values_mut() {
            if file.may_be_locked() {
                file.fence(|_| true);
                count += 1;
            }
            file.lockers.clear();
        }
        if count > 0 {
            tracing::warn!("the mount's lease has ended; {count} files have lost locks");
        }
    }
}
