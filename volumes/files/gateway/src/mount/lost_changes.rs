//! Keeps programs from destroying good data on the strength of a change that was answered and then lost. Shells ignore the error
//! of `close`, and a loss can also come after it.

use super::client::kernel_credentials;
use super::env::MountEnv;
use super::planted::Bug;
use super::request::RequestContext;
use files_protocol::{Body, Change, Error, Handle, Inode, Op, RenameMode, Reply};

impl<E: MountEnv> RequestContext<E> {
    /// This precedes each change of a write-back mount.
    pub(super) async fn check_for_losses(&self, op: &Op) -> Result<(), Error> {
        let evictions = self.client.costly_evictions();
        match op {
            Op::Remove { name, .. } => self.check_removal(self.handle, name).await?,
            Op::Link { file, .. } => self.check_complete(*file).await?,
            Op::Rename { name, to, to_name, mode } => {
                let may_be_incomplete = self.client.buffers.borrow().has_incomplete_files();
                if may_be_incomplete && let Some(source) = self.find(self.handle, name).await {
                    self.check_complete(source).await?;
                }
                if *mode == RenameMode::Replace {
                    self.check_removal(*to, to_name).await?;
                }
            }
            _ => {}
        }

        if evictions == self.client.costly_evictions() { Ok(()) } else { Err(Error::Io) }
    }

    /// Fails a process group's first change, or open for writing, after one of its changes of names was lost, since that may have been a lock.
    pub(super) fn report_lost_names(&self) -> Result<(), Error> {
        let mut dependents = self.client.dependents.borrow_mut();
        if !dependents.has_misled() || self.client.planted.has(Bug::ChangeAfterLostName) {
            return Ok(());
        }

        let is_unreported = dependents.take_unreported(self.client.env.process_group(self.thread));
        if is_unreported { Err(Error::Io) } else { Ok(()) }
    }

    async fn find(&self, directory: Handle, name: &[u8]) -> Option<Handle> {
        let lookup = Op::Lookup { name: name.to_vec() };
        // The change itself meets the same error.
        let reply = self.client.call(&kernel_credentials(), directory, None, lookup).await.ok()?;
        Some(Handle { generation: 0, ..reply.child?.handle })
    }

    /// A file gets a new name only behind its data.
    async fn check_complete(&self, file: Handle) -> Result<(), Error> {
        self.client.flush(file).await;
        if self.client.planted.has(Bug::RenameAfterLoss) {
            return Ok(());
        }
        self.client.buffers.borrow_mut().take_data_loss(file).map_or(Ok(()), Err)
    }

    async fn check_removal(&self, directory: Handle, name: &[u8]) -> Result<(), Error> {
        if self.client.planted.has(Bug::RemoveAfterLoss) {
            return Ok(());
        }

        if self.is_misled_about(Inode::ROOT)
            && let Some(file) = self.find(directory, name).await
            && self.is_misled_about(file.inode)
            && !self.client.buffers.borrow().lacks_data(file)
        {
            let process = self.thread;
            let message =
                format!("process {process} may not remove a file, since its group has lost changes");
            self.client.warn_about(file.inode, message);
            return Err(Error::Io);
        }
        Ok(())
    }

    pub(super) fn is_misled_about(&self, inode: Inode) -> bool {
        let dependents = self.client.dependents.borrow();
        dependents.has_misled()
            && dependents.is_misled_about(self.client.env.process_group(self.thread), inode)
    }

    pub(super) fn note_reply(&self, reply: &Reply, is_creation: bool) {
        let mut dependents = self.client.dependents.borrow_mut();
        if let Body::Changed(Change { receipt: Some(_), .. }) = reply.body {
            dependents.note_unsynced(self.client.env.process_group(self.thread));
        }
        if is_creation && let Some(child) = reply.child {
            dependents.note_created(child.handle.inode);
        }
    }

    /// Notes that the caller has closed a file that it may have written. `unreported` is an error that only the `close` returns.
    pub(super) fn note_close(&self, unreported: Option<Error>) {
        let env = &self.client.env;
        let group = env.process_group(self.thread);

        let mut dependents = self.client.dependents.borrow_mut();
        dependents.note_unsynced(group);
        // In a full pool, removals are the remedy.
        if unreported == Some(Error::Io) {
            dependents.mislead(group, env.now());
        }
    }
}
