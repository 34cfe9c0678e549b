//! Requests among cache leases: which they wait for, and which their replies grant.
//!
//! Only its execution shows all the files that a request concerns. So it is executed, and undone if a lease stands in its way.
//! A change that is refused therefore recalls no shared lease.

use super::FileSystemVolume;
use crate::footprint::Footprint;
use crate::inode::InodeRow;
use crate::leases::Access;
use crate::state::{Outcome, Progress};
use files_protocol::{Body, Call, Change, FileKind, Grant, Inode, Op, Receipt, Reply};
use volume::{Result, Steps};

impl FileSystemVolume {
    /// Executes a call, unless it has to wait for leases. It leaves the rows that it has changed in `State::changed`.
    pub(super) fn execute_among_leases(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        self.state.changed.get_mut().clear();
        if !self.leases.has_holders() && self.state.lapses.is_empty() {
            return self.state.execute(call, gateway);
        }

        // Even a refusal tells of the files that the call names.
        let inode = call.handle.inode;
        let must_wait = match &call.op {
            Op::Write { .. } => self.recall_for_change(gateway, inode)?,
            Op::Rename { to: other, .. } | Op::Link { file: other, .. } => {
                self.recall_for_read(gateway, inode)? | self.recall_for_read(gateway, other.inode)?
            }
            _ => self.recall_for_read(gateway, inode)?,
        };
        if must_wait {
            return Ok(Progress::AwaitsLeases);
        }

        let was_commit_due = self.state.must_commit;
        let next_inode = self.state.next_inode;
        let progress = self.state.execute(call, gateway)?;
        if self.recall_for_result(gateway, &progress)? {
            self.state.undo_step()?;
            self.state.must_commit = was_commit_due;
            self.state.next_inode = next_inode;
            return Ok(Progress::AwaitsLeases);
        }

        let written = if let Progress::Writing { write, .. } = &progress { Some(write.file) } else { None };
        self.note_change_during_lapses(call, gateway, written)?;

        for inode in self.state.changed_inodes().into_iter().chain(written.map(|file| file.id)) {
            self.leases.note_change(gateway, inode);
            self.acquire_unasked(gateway, inode, Access::Change);
        }
        Ok(progress)
    }

    fn note_change_during_lapses(&mut self, call: &Call, gateway: u64, written: Option<InodeRow>) -> Result {
        let state = &mut self.state;
        if state.lapses.is_empty() {
            return Ok(());
        }

        for file in state.changed.get_mut().iter().chain(&written) {
            let change = Footprint::of(&call.op, file);
            state.must_commit |=
                state.lapses.note_change(&state.db, gateway, call.credentials.client, file.id, &change)?;
        }
        Ok(())
    }

    /// Returns whether the change has to wait.
    fn recall_for_change(&mut self, gateway: u64, inode: Inode) -> Result<bool> {
        let awaits_leases = self.leases.recall_conflicts(gateway, inode, Access::Change);
        Ok(self.delegations().recall_for_change(inode)? || awaits_leases)
    }

    /// Returns whether the reader has to wait.
    fn recall_for_read(&mut self, gateway: u64, inode: Inode) -> Result<bool> {
        let must_wait = self.leases.recall_conflicts(gateway, inode, Access::Read);

        // A writer that still has the file open will continue, as with a log, so the reader is better off without a cache.
        if must_wait && self.state.is_open(inode)? {
            self.leases.note_contention(inode, Access::Change);
        }
        Ok(must_wait)
    }

    /// Returns whether a request that has come this far has to wait.
    fn recall_for_result(&mut self, gateway: u64, progress: &Progress) -> Result<bool> {
        let mut must_wait = false;
        for inode in self.state.changed_inodes() {
            must_wait |= self.recall_for_change(gateway, inode)?;
        }

        match progress {
            // A listing that waited for all its files could starve. Their attributes are only hints unless they have a grant.
            Progress::Done(Reply { body: Body::Entries { entries, .. }, .. }) => {
                for entry in entries {
                    self.recall_for_read(gateway, entry.attr.handle.inode)?;
                }
            }
            Progress::Done(Reply { child: Some(child), .. }) => {
                must_wait |= self.recall_for_read(gateway, child.handle.inode)?;
            }
            _ => {}
        }
        Ok(must_wait)
    }

    /// A write in flight changes its file later, without another look at the leases.
    fn acquire_unasked(&mut self, gateway: u64, inode: Inode, access: Access) {
        if self.leases.is_cache(gateway) && !self.state.is_being_written(inode) {
            self.leases.acquire(gateway, inode, access);
        }
    }

    /// Tells a gateway that caches what else its change has done.
    pub(super) fn describe_change(&mut self, gateway: u64, reply: &mut Reply, receipt: Option<Box<Receipt>>) {
        let mut others = Vec::new();
        for file in self.state.changed.get_mut().clone() {
            if !reply.attrs_mut().any(|attr| attr.handle.inode == file.id) {
                others.push(self.state.attr(&file));
            }
            if self.is_gone(&file) {
                self.leases.release(gateway, file.id);
                self.state.space_grants.end(gateway, file.id);
            }
        }
        reply.body = Body::Changed(Change { others, receipt });
    }

    /// Whether a file has no name, and is known not to be open.
    pub(super) fn is_gone(&self, file: &InodeRow) -> bool {
        file.links == 0 && (file.kind != FileKind::File || self.state.retention.is_hidden(file.id))
    }

    /// Gives a gateway that caches the leases that it can have on the files of a reply.
    pub(super) fn attach_grants(&mut self, gateway: u64, reply: &mut Reply) -> Result {
        // The cache does not see these replies.
        if matches!(reply.body, Body::Map { .. }) {
            return Ok(());
        }

        for attr in reply.attrs_mut() {
            let inode = attr.handle.inode;
            if attr.links > 0 {
                self.acquire_unasked(gateway, inode, Access::Read);
            }

            if let Some(lease) = self.leases.granted(gateway, inode) {
                let lacks_xattrs = self.state.lacks_xattrs(inode)?;
                let space_bytes = if lease.is_exclusive { self.grant_space(gateway, inode)? } else { 0 };
                Grant { is_exclusive: lease.is_exclusive, lacks_xattrs, space_bytes }.attach(attr);
            }
        }
        Ok(())
    }
}
