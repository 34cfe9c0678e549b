//! Evictions. Every change names the mount's id, and the leader refuses an id for good once it has broken its locks, heard nothing
//! of it for a whole lease, or found its buffers or replays overtaken by another host. The mount then goes on under a new id.
//!
//! The invariants:
//!
//! - Nothing that was buffered, or is written through an open from before the eviction, is sent under a later id.
//! - Neither is a change that was under way, if locks or answered changes were at stake. It may have built on those.
//! - No open of a file that has lost its locks can be used.

use super::client::{MountClient, REJOIN_PAUSE_MS, root_credentials};
use super::env::{AccessMode, FileHandle, MountEnv};
use super::planted::Bug;
use super::state::{Open, OpenFile, OpenStage};
use files_protocol::{Body, ClientId, Error, Eviction, Handle, Op};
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
    pub(super) fn has_fenced_mapping(&self, handle: Handle) -> bool {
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
        for file in state.files.values_mut() {
            file.fence(|open| open.mode != AccessMode::ReadOnly);
        }

        let had_buffers = self.buffers.borrow().fence();
        let had_locks = state.files.values().any(OpenFile::may_be_locked);
        let has_lost_replays = std::mem::take(&mut state.has_lost_replays);
        if had_buffers || had_locks || has_lost_replays {
            state.costly_evictions += 1;
        }
    }

    /// The new id is random, since another mount may have taken the former one.
    async fn rejoin(self: &Rc<Self>, former: ClientId) {
        let eviction = self.find_eviction().await;
        match &eviction {
            Some(eviction) => tracing::warn!("the mount was evicted: {}", eviction.cause),
            None => tracing::warn!("the mount was evicted, and the leader has no record of the cause"),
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
