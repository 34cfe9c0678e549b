//! Which requests must not overtake those that wait.

use super::QueuedRequest;
use files_protocol::{ClientId, Inode, Op};
use std::collections::BTreeSet;

/// What waits further up in the queue, during one pass over it.
#[derive(Default)]
pub(super) struct Waiting {
    /// The files with a request that waits for the leader's own work.
    files: BTreeSet<Inode>,
    /// The changes that wait, by gateway. One that waits for a lease must not hold up its holder, which may have data to flush.
    changes: BTreeSet<(u64, Inode)>,
    /// The flushes among them. They overtake their gateway's other changes, which may be waiting for just that.
    flushes: BTreeSet<(u64, Inode)>,
    /// The opens, locks and share reservations that wait for delegations. Their client's close or unlock must not overtake them.
    client_states: BTreeSet<(Option<ClientId>, Inode)>,
    /// The gateways whose replay has not ended.
    replaying: BTreeSet<u64>,
}

impl Waiting {
    pub(super) fn add(&mut self, queued: &QueuedRequest) {
        let request = &queued.request;
        if queued.is_flush {
            self.flushes.insert((request.gateway, request.call.handle.inode));
        }
        if request.call.op.changes_files() {
            self.changes.insert((request.gateway, request.call.handle.inode));
        }
        if request.call.op.changes_client_state() {
            self.client_states.insert((request.call.credentials.client, request.call.handle.inode));
        }
        if matches!(request.call.op, Op::Replay { .. }) {
            self.add_replay(request.gateway);
        }
    }

    pub(super) fn add_file(&mut self, inode: Inode) {
        self.files.insert(inode);
    }

    pub(super) fn add_replay(&mut self, gateway: u64) {
        self.replaying.insert(gateway);
    }

    pub(super) fn has_change_of(&self, gateway: u64) -> bool {
        self.changes.range((gateway, Inode(0))..=(gateway, Inode(u64::MAX))).next().is_some()
    }

    pub(super) fn holds_up(&self, queued: &QueuedRequest) -> bool {
        let request = &queued.request;
        let inode = request.call.handle.inode;
        if request.call.op.changes_client_state()
            && self.client_states.contains(&(request.call.credentials.client, inode))
        {
            return true;
        }

        let earlier = if queued.is_flush { &self.flushes } else { &self.changes };
        let is_file_busy = self.files.contains(&inode) || earlier.contains(&(request.gateway, inode));
        self.replaying.contains(&request.gateway) || (is_file_busy && keeps_order(&request.call.op))
    }
}

/// Whether an operation concerns a file's data, and so must not overtake a request for that file which waits.
fn keeps_order(op: &Op) -> bool {
    matches!(op, Op::Write { .. } | Op::Adopt { .. } | Op::SetAttr { .. } | Op::Punch { .. } | Op::Recall(_))
}
