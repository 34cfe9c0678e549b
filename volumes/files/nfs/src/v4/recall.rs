//! Taking delegations back: who has to be called, and whose time is up.

use super::callback::{Callback, RecallArgs};
use super::state::{GrantKind, StateTable};
use super::stateid::{GrantId, StateId};
use super::subscription::{DelegationTask, Subscription};
use crate::{Host, Peer, Server, rpc};
use files_protocol::Handle;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use wire::ImageId;

/// How long a client has to return a delegation that somebody waits for. The leader's patience with the whole gateway is longer.
pub(super) const RETURN_MS: u64 = 3_000;
/// How long it has after a failover, when it returns all at once.
pub(super) const RETURN_ALL_MS: u64 = 15_000;
/// How often deadlines are checked, and refused recalls are repeated.
pub(super) const TIMER_MS: u64 = 50;

#[derive(Default)]
pub(super) struct Recall {
    /// When the delegation is revoked. There is no deadline without a leader, since the client could not register its opens and locks.
    pub(super) deadline: Option<Mono>,
    pub(super) is_acknowledged: bool,
}

/// What a gateway knows of its delegations, beside their grants.
#[derive(Default)]
pub(super) struct Delegations {
    pub(super) all: BTreeSet<(ImageId, GrantId)>,
    pub(super) subscriptions: BTreeMap<ImageId, Subscription>,
    pub(super) recalls: BTreeMap<GrantId, Recall>,
    pub(super) tasks: VecDeque<DelegationTask>,
    /// The clients that may have both an unsent call and a free back channel.
    callable: BTreeSet<u64>,
    /// The recalls to repeat. A client refuses one that has overtaken the reply to its OPEN.
    refused: Vec<GrantId>,
    is_timer_running: bool,
}

impl Delegations {
    pub(super) fn in_file_system(&self, image: ImageId) -> impl Iterator<Item = GrantId> {
        let from_first = self.all.range((image, GrantId::default())..);
        from_first.take_while(move |(other, _)| *other == image).map(|(_, id)| *id)
    }
}

impl StateTable {
    /// The delegations of a file, each with its clientid.
    pub(super) fn delegations_of(&self, file: Handle) -> impl Iterator<Item = (GrantId, u64)> {
        self.grants_of(file)
            .filter(|(_, grant)| grant.is_delegation())
            .map(|(id, grant)| (id, grant.clientid))
    }

    pub(super) fn find_delegation(&self, clientid: u64, file: Handle) -> Option<GrantId> {
        self.delegations_of(file).find(|(_, holder)| *holder == clientid).map(|(id, _)| id)
    }

    /// Recalls a delegation, or sets the deadline of its recall.
    pub(super) fn recall(&mut self, id: GrantId, deadline: Option<Mono>) {
        if !self.delegations.recalls.contains_key(&id) {
            self.queue_callback(id);
        }
        self.delegations.recalls.entry(id).or_default().deadline = deadline;

        if !std::mem::replace(&mut self.delegations.is_timer_running, true) {
            self.delegations.tasks.push_back(DelegationTask::Timer);
        }
    }

    /// Answers the leader's recall of a file's lease.
    pub(super) fn recall_file(&mut self, file: Handle, now: Mono) {
        for (id, clientid) in Vec::from_iter(self.delegations_of(file)) {
            // A client that has missed one deadline must not delay others again with each of its files.
            let is_unresponsive =
                self.clients.get(&clientid).is_some_and(|client| !client.revoked_delegations.is_empty());
            if is_unresponsive {
                self.revoke_delegation(id);
            } else {
                self.recall(id, Some(now.plus_ms(RETURN_MS)));
            }
        }
        self.delegations.tasks.push_back(DelegationTask::ReturnLease(file));
    }

    fn queue_callback(&mut self, id: GrantId) {
        let Some(clientid) = self.grants.get(&id).map(|grant| grant.clientid) else { return };
        if let Some(client) = self.clients.get_mut(&clientid) {
            client.unsent_recalls.insert(id);
            self.delegations.callable.insert(clientid);
        }
    }

    /// Continues calling a client whose back channels have changed. A recall may have been `interrupted` by that.
    pub(super) fn resume_callbacks(&mut self, clientid: u64, interrupted: Option<GrantId>) {
        self.delegations.callable.insert(clientid);
        if let Some(id) = interrupted {
            self.queue_callback(id);
        }
    }

    /// Ends a delegation here and at the leader.
    pub(super) fn end_delegation(&mut self, id: GrantId) {
        let Some(grant) = self.grants.get(&id) else { return };
        self.queue_release(grant.clientid, grant.file);
        self.remove_grant(id);
    }

    pub(super) fn revoke_delegation(&mut self, id: GrantId) {
        if let Some(client) = self.grants.get(&id).and_then(|grant| self.clients.get_mut(&grant.clientid)) {
            if client.revoked_delegations.is_empty() {
                tracing::warn!(
                    client = client.label,
                    "an NFS client has not returned a delegation in time, so it is revoked"
                );
            }
            client.revoked_delegations.insert(id);
            client.notified_at = None;
        }
        self.end_delegation(id);
    }

    fn start_callback(&mut self, clientid: u64) -> Option<Callback> {
        let xid = self.next_serial() as u32;
        let (session_id, channel) = self.sessions.iter_mut().find_map(|(id, session)| {
            let channel = session.back_channel.as_mut()?;
            (session.clientid == clientid && channel.is_ready()).then_some((id, channel))
        })?;

        let client = self.clients.get_mut(&clientid)?;
        let Some(id) = client.unsent_recalls.pop_first() else {
            return channel.start_notification(session_id, xid, &client.unsent_notifications.pop_front()?);
        };

        let grant = self.grants.get(&id)?;
        let GrantKind::Delegation(format) = grant.kind else { return None };
        let stateid = StateId { seqid: grant.seqid, other: id };
        channel.start_recall(session_id, xid, &RecallArgs { stateid, file: grant.file, format })
    }

    /// Returns whether any recall is still open.
    fn check_recalls(&mut self, now: Mono) -> bool {
        let is_overdue = |recall: &Recall| recall.deadline.is_some_and(|deadline| deadline <= now);
        let overdue = self.delegations.recalls.iter().filter(|(_, recall)| is_overdue(recall));
        for id in Vec::from_iter(overdue.map(|(id, _)| *id)) {
            self.revoke_delegation(id);
        }
        for id in std::mem::take(&mut self.delegations.refused) {
            self.queue_callback(id);
        }

        self.delegations.is_timer_running = !self.delegations.recalls.is_empty();
        self.delegations.is_timer_running
    }
}

impl<H: Host> Server<H> {
    /// The next call to be sent to a client.
    pub fn next_callback(&self) -> Option<Callback> {
        let mut state = self.state.borrow_mut();
        loop {
            let clientid = state.delegations.callable.pop_first()?;
            if let Some(callback) = state.start_callback(clientid) {
                return Some(callback);
            }
        }
    }

    /// Takes a client's reply to a callback. Returns false if the record is not a reply, or its connection has no back channel.
    pub fn accept_reply(&self, peer: &Rc<Peer>, record: &[u8]) -> bool {
        let Some(xid) = rpc::reply_xid(record).filter(|_| peer.has_back_channel.get()) else { return false };

        let state = &mut *self.state.borrow_mut();
        for session in state.sessions.values_mut() {
            let finished =
                session.back_channel.as_mut().and_then(|channel| channel.finish_call(peer, xid, record));
            let Some((id, is_accepted)) = finished else { continue };

            state.delegations.callable.insert(session.clientid);
            let Some(id) = id else { continue };
            match state.delegations.recalls.get_mut(&id) {
                Some(recall) if is_accepted => recall.is_acknowledged = true,
                Some(_) => state.delegations.refused.push(id),
                None => {}
            }
        }
        true
    }

    pub(super) async fn run_recall_timer(&self) {
        while self.state.borrow_mut().check_recalls(self.now()) {
            self.host.sleep(TIMER_MS).await;
        }
    }
}
