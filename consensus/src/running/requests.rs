//! Requests, at their origin and at the leader. The origin repeats a request until it is answered, so the leader may drop any.

use super::Running;
use crate::check;
use crate::codec::{Body, Command, Op, RequestId, TxnDecision};
use crate::context::Ctx;
use crate::leader::RenewalDecision;
use crate::machine::RequestHistory;
use crate::planted::Bug;
use crate::reads::{LeaseRenewal, read_range};
use crate::requests::RequestStage;
use reactor::Mono;
use reactor::invariant::{OrBug, impossible};
use std::collections::BTreeSet;
use wire::control::{MetaReply, MetaRequest};
use wire::{NodeId, Status};

fn reply_to(ctx: &mut Ctx<'_>, origin: NodeId, id: RequestId, reply: MetaReply) {
    if origin == ctx.config.node {
        ctx.requests.complete(id.seq, reply);
    } else {
        ctx.send(origin, Body::Answer { session: id.session, seq: id.seq, reply });
    }
}

impl Running {
    /// Hands idle requests to the leader, if there is one.
    pub(super) fn dispatch_requests(&mut self, ctx: &mut Ctx<'_>) {
        let Some(leader) = self.leader().filter(|leader| *leader != self.me() || self.is_serving()) else {
            return;
        };

        for seq in ctx.requests.select(|stage| stage == RequestStage::Idle) {
            let Some(request) = ctx.requests.get(seq).or_bug() else { continue };
            if matches!(request, MetaRequest::Range { .. }) {
                self.start_read(ctx, seq);
                continue;
            }

            let request = request.clone();
            let id = ctx.requests.id(seq);
            ctx.requests.set_stage(seq, RequestStage::Sent { tick: self.ticks });
            if leader == self.me() {
                self.on_request(ctx, leader, id, request);
            } else {
                ctx.send(leader, Body::Forward { id, request });
            }
        }
    }

    fn start_read(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        if ctx.config.planted.has(Bug::ReadWithoutConfirmation) {
            return ctx.requests.set_stage(seq, RequestStage::Confirmed { index: 0 });
        }

        if self.reads.has_room() {
            self.reads.add_range(seq);
            ctx.requests.set_stage(seq, RequestStage::Confirming);
        }
    }

    /// Takes a request at the leader. If it enters the log, its origin answers it when it applies the entry.
    pub(super) fn on_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: NodeId,
        id: RequestId,
        request: MetaRequest,
    ) {
        if !self.is_serving() || id.is_leaders_own() {
            return;
        }
        if from != self.me() && !check::is_valid(&request) {
            return reply_to(ctx, from, id, MetaReply::failed(Status::Invalid));
        }

        match self.machine.history_of(id) {
            RequestHistory::New => self.on_new_request(ctx, from, id, request),
            RequestHistory::Done(outcome) => reply_to(ctx, from, id, outcome.reply()),
            RequestHistory::GivenUp => {}
        }
    }

    fn on_new_request(&mut self, ctx: &mut Ctx<'_>, from: NodeId, id: RequestId, request: MetaRequest) {
        let durable_max = self.key_bytes_max();
        let Some(leading) = self.leading.as_mut().or_bug() else { return };
        if leading.is_full() || self.journal.is_crowded() || leading.is_proposed(id) {
            return;
        }

        match request {
            MetaRequest::Txn { compares, writes } => {
                match leading.decide(&self.machine, &compares, &writes, durable_max) {
                    TxnDecision::Apply => self.propose(id, Op::writing(writes)),
                    refusal => self.propose(id, Op::refusing(refusal)),
                }
            }
            MetaRequest::LeaseKeep { lease, ttl_ms } => {
                match leading.renew(&self.machine, lease, ttl_ms, ctx.env.now()) {
                    RenewalDecision::Renewed { ttl_ms } => {
                        self.reads.add_renewal(LeaseRenewal { from, id, lease, ttl_ms })
                    }
                    RenewalDecision::Propose(op) => self.propose(id, op),
                    RenewalDecision::Suspended => reply_to(ctx, from, id, MetaReply::failed(Status::Busy)),
                }
            }
            MetaRequest::LeaseRevoke { lease } => self.propose(id, Op::LeaseEnd { lease }),
            MetaRequest::ChangeVoters { add, remove } => {
                self.request_members(id, self.members().begun(&add, &remove, &ctx.config.addresses));
            }
            MetaRequest::CancelVoters => self.request_members(id, self.members().cancelled()),
            // Others may already know of a change that this leader has not applied yet.
            MetaRequest::Voters if self.may_lag_behind_a_change() => {}
            MetaRequest::Voters => reply_to(ctx, from, id, self.describe_members(ctx.config)),
            // A voter serves its own reads, and forwards none.
            MetaRequest::Range { .. } => {}
        }
    }

    /// Puts a command into the log. Raft refuses that during a transfer of the leadership, or with too much uncommitted.
    pub(super) fn propose(&mut self, id: RequestId, op: Op) {
        let index = self.last_index() + 1;
        let command = Command { id, op };
        if self.raw.propose(Vec::new(), command.encode()).is_ok() {
            self.track_proposal(index, command);
        }
    }

    /// The log has not grown if this voter has just lost the leadership.
    pub(super) fn track_proposal(&mut self, index: u64, command: Command) {
        if self.last_index() == index
            && let Some(leading) = &mut self.leading
        {
            leading.on_proposed(&self.machine, index, command);
        }
    }

    pub fn suspend_renewals(&mut self, leases: BTreeSet<u64>) {
        if let Some(leading) = &mut self.leading {
            leading.suspend_renewals(leases);
        }
    }

    pub fn backdate_lease(&mut self, lease: u64) {
        if let Some(leading) = &mut self.leading {
            leading.backdate(lease);
        }
    }

    pub fn set_lease_grace(&mut self, grace_ms: u64) {
        if let Some(leading) = &mut self.leading {
            leading.set_lease_grace(grace_ms);
        }
    }

    /// Ends the leases whose time is over, unless it is this leader that nobody reaches. What it proposes before it steps
    /// down may still arrive, and would end the leases of healthy nodes under the next leader.
    pub(super) fn expire_leases(&mut self, now: Mono) {
        let expired = self.leading.as_ref().map_or(Vec::new(), |leading| leading.expired(&self.machine, now));
        if !expired.is_empty() && self.has_active_quorum() {
            for lease in expired {
                self.propose(RequestId::LEADER, Op::LeaseEnd { lease });
            }
        }
    }

    /// Releases what has waited for a round of heartbeats. `index` was committed when the round began.
    pub(super) fn on_read_confirmed(&mut self, ctx: &mut Ctx<'_>, index: u64, context: &[u8]) {
        self.disk_lag.on_committed(index);

        // The round may have timed out.
        let Some(round) = self.reads.confirm(context) else { return };
        for seq in round.ranges {
            ctx.requests.set_stage_unless_confirmed(seq, RequestStage::Confirmed { index });
        }
        for fill in round.fills {
            self.grant_fill(ctx, fill);
        }

        // This voter still led after the renewal had come, so no later leader counts from an earlier time.
        for LeaseRenewal { from, id, lease, ttl_ms } in round.renewals {
            if self.leading.as_ref().is_some_and(|leading| leading.is_live(&self.machine, lease)) {
                reply_to(ctx, from, id, MetaReply::Lease { ttl_ms });
            }
        }
    }

    /// Answers the confirmed reads that the applied state has caught up with.
    pub(super) fn serve_reads(&self, ctx: &mut Ctx<'_>) {
        if !self.machine.is_ready() {
            return;
        }

        let is_due =
            |stage| matches!(stage, RequestStage::Confirmed { index } if index <= self.applied_index());
        for seq in ctx.requests.select(is_due) {
            let Some(MetaRequest::Range { prefix, limit }) = ctx.requests.get(seq) else {
                impossible();
                continue;
            };
            let reply = read_range(self.machine.kv(), prefix, *limit);
            ctx.requests.complete(seq, reply);
        }
    }
}
