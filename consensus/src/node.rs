//! `MetaNode`: one voter of the metadata group, as its owner sees it. It hands each event to its current phase.
//!
//! | phase | ends with |
//! |---|---|
//! | opening | running; waiting, if the region is blank or damaged; stalled, if the disk fails |
//! | running | waiting, if entries turn out to be lost; diverged, if the others have lost some; stalled |
//! | diverged | waiting, once the owner has saved the keys |
//! | waiting | opening, which formats the region |
//! | stalled | opening, after a pause |
//!
//! Any other error stops the voter for good.
//!
//! # Invariants
//!
//! - The region is opened or formatted again only when no earlier write is in flight.
//! - A region that was found damaged is not read again before it has been formatted.
//! - Watchers never go back in time: the revision that they have seen outlives the replica, and the next one publishes no older.

use crate::bounds::{META_TICK_MS, NEW_KEYS_LEAVE_PART};
use crate::check;
use crate::codec::Packet;
use crate::context::{Ctx, MetaConfig, MetaOutput};
use crate::error::{MetaError, WaitReason};
use crate::journal::{Journal, OpenProgress, Opening, Recovered};
use crate::kv::Kv;
use crate::members::KnownVoters;
use crate::planted::Bug;
use crate::requests::Requests;
use crate::running::Running;
use crate::stalled::{HUNG, RegionFault, Watchdog};
use crate::status::{DiskPace, MetaCounters, MetaStatus, Standing};
use crate::waiting::Waiting;
use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, DiskOp, Env, LoopClock, Mono, Token};
use std::collections::{BTreeSet, VecDeque};
use wire::Revision;
use wire::control::MetaRequest;
use wire::{NodeId, Status};

#[derive(Default)]
enum Phase {
    /// Between two phases. This never outlasts a call.
    #[default]
    Moving,
    Opening(Box<Opening>),
    Waiting(Box<Waiting>),
    Running(Box<Running>),
    Diverged {
        error: MetaError,
        in_flight: Vec<Token>,
    },
    Stalled,
    Failed,
}

/// One voter of the metadata group.
pub struct MetaNode {
    config: MetaConfig,
    phase: Phase,
    requests: Requests,
    out: VecDeque<MetaOutput>,
    counters: MetaCounters,
    clock: LoopClock<META_TICK_MS>,
    /// Nothing on this node's disks belongs to any metadata.
    are_disks_free: bool,
    /// What the watchers have seen, while there is no replica.
    published: Option<Revision>,
    fault: Option<RegionFault>,
    watchdog: Watchdog,
    /// Why the region is being formatted although it holds something. That must not count again if the formatting fails.
    condemned: Option<MetaError>,
    /// What `kv` returns while there is no replica.
    empty: Kv,
}

impl MetaNode {
    /// Starts to open the region. The first `MetaOutput::State` says that the voter is ready. Errors come as `MetaOutput::Failed`.
    pub fn open(env: &mut dyn Env, config: MetaConfig) -> Self {
        // Session 0 stands for the leader itself.
        let session = env.random().max(1);
        let mut this = Self {
            phase: Phase::Moving,
            requests: Requests::new(session),
            out: VecDeque::new(),
            counters: MetaCounters::default(),
            clock: LoopClock::new(env.now()),
            are_disks_free: false,
            published: None,
            fault: None,
            watchdog: Watchdog::default(),
            condemned: None,
            empty: Kv::default(),
            config,
        };

        this.read_region(env);
        this
    }

    fn split<'a>(&'a mut self, env: &'a mut dyn Env) -> (&'a mut Phase, Ctx<'a>) {
        let Self { config, phase, requests, out, counters, .. } = self;
        (phase, Ctx { env, out, requests, config, counters })
    }

    fn running(&self) -> Option<&Running> {
        match &self.phase {
            Phase::Running(running) => Some(running),
            _ => None,
        }
    }

    /// Passes an event on to the current phase, and acts on its error.
    fn dispatch(
        &mut self,
        env: &mut dyn Env,
        event: impl FnOnce(&mut Phase, &mut Ctx<'_>) -> Result<(), MetaError>,
    ) {
        let (phase, mut ctx) = self.split(env);
        match event(phase, &mut ctx) {
            Ok(()) => self.format_if_due(env),
            Err(error) => self.stop(env, error),
        }
    }

    fn in_flight(&self) -> Vec<Token> {
        match &self.phase {
            Phase::Opening(opening) => opening.in_flight(),
            Phase::Running(running) => running.journal().in_flight(),
            Phase::Diverged { in_flight, .. } => in_flight.clone(),
            _ => Vec::new(),
        }
    }

    fn read_region(&mut self, env: &mut dyn Env) {
        holds(self.condemned.is_none());
        let progress = self.config.validate().and_then(|()| Opening::start(env, self.config.region()));
        self.on_open_progress(env, progress);
    }

    /// Formats the region of a waiting node when a leader fills it, or when it founds a group.
    fn format_if_due(&mut self, env: &mut dyn Env) {
        let Phase::Waiting(waiting) = &mut self.phase else { return };
        let Some(initial) = waiting.poll(env, &self.config).transpose() else { return };
        if let WaitReason::Lost(error) = waiting.reason() {
            self.condemned = Some(error.clone());
        }

        let progress = initial.and_then(|initial| Opening::format(env, self.config.region(), initial));
        self.on_open_progress(env, progress);
    }

    fn on_open_progress(&mut self, env: &mut dyn Env, progress: Result<OpenProgress, MetaError>) {
        match progress {
            Ok(OpenProgress::Busy(opening)) => self.phase = Phase::Opening(opening),
            Ok(OpenProgress::Blank) => self.start_waiting(env, WaitReason::Blank, Vec::new()),
            Ok(OpenProgress::Open(journal, recovered)) => self.start_running(env, *journal, *recovered),
            Err(MetaError::Disk(error)) => self.stall(env.now(), error),
            Err(error) => self.stop(env, error),
        }
    }

    fn start_running(&mut self, env: &mut dyn Env, journal: Journal, recovered: Recovered) {
        self.condemned = None;
        let published = self.published.take();
        self.dispatch(env, |phase, ctx| {
            *phase = Phase::Running(Box::new(Running::new(ctx, journal, recovered, published)?));
            Ok(())
        });
    }

    fn start_waiting(&mut self, env: &mut dyn Env, reason: WaitReason, in_flight: Vec<Token>) {
        self.out.push_back(MetaOutput::Waits(reason.clone()));

        let mut waiting = Waiting::new(env, reason, in_flight);
        waiting.set_disks_free(self.are_disks_free);
        self.phase = Phase::Waiting(Box::new(waiting));
        self.format_if_due(env);
    }

    /// Ends the current phase, and returns the operations that it leaves in flight.
    fn leave_phase(&mut self) -> Vec<Token> {
        let in_flight = self.in_flight();
        if let Phase::Running(running) = std::mem::take(&mut self.phase) {
            self.published = running.published();
        }
        in_flight
    }

    /// Gives up the state. The node waits to be filled if that can help, and fails otherwise.
    fn stop(&mut self, env: &mut dyn Env, error: MetaError) {
        if let MetaError::Diverged { .. } = error {
            let items = self.kv().records().cloned().collect();
            self.out.push_back(MetaOutput::Diverged { revision: self.kv().revision(), items });
            self.phase = Phase::Diverged { error, in_flight: self.leave_phase() };
        } else if error.can_be_filled() {
            self.await_fill(env, error);
        } else {
            self.phase = Phase::Failed;
            self.requests.fail_all();
            self.out.push_back(MetaOutput::Failed(error));
        }
    }

    fn await_fill(&mut self, env: &mut dyn Env, error: MetaError) {
        let in_flight = self.leave_phase();
        self.requests.retry_all();
        self.start_waiting(env, WaitReason::Lost(error), in_flight);
    }

    /// The keys of `MetaOutput::Diverged` are saved, so a leader may fill the region.
    pub fn release_region(&mut self, env: &mut dyn Env) {
        if let Phase::Diverged { error, .. } = &self.phase {
            self.await_fill(env, error.clone());
        }
    }

    /// Stops until the region is opened again, because an operation on it has failed or hangs.
    fn stall(&mut self, now: Mono, error: DiskError) {
        let in_flight = self.leave_phase();
        self.fault = Some(RegionFault::new(self.fault.take(), error, in_flight, now));
        self.requests.fail_all();
        self.phase = Phase::Stalled;
    }

    fn update_fault(&mut self, env: &mut dyn Env) {
        let now = env.now();
        self.watchdog.tick(self.in_flight());
        if self.watchdog.has_hung() {
            self.stall(now, HUNG);
        }

        if self.is_ready() || matches!(self.phase, Phase::Waiting(_)) {
            self.fault.take_if(|fault| fault.advance_probation(now));
        } else if let Some(fault) = &mut self.fault {
            fault.reset_probation();
        }

        if matches!(self.phase, Phase::Stalled)
            && self.fault.as_ref().or_bug().is_some_and(|fault| fault.is_due(now))
        {
            match self.condemned.take() {
                Some(error) => self.start_waiting(env, WaitReason::Lost(error), Vec::new()),
                None => self.read_region(env),
            }
        }
    }

    /// Says whether nothing on this node's disks belongs to any metadata. Until that is so, this node founds no group.
    pub fn set_free(&mut self, env: &mut dyn Env, free: bool) {
        self.are_disks_free = free;
        if let Phase::Waiting(waiting) = &mut self.phase {
            waiting.set_disks_free(free);
        }
        self.format_if_due(env);
    }

    /// Takes the completion of a disk operation with one of this voter's tokens.
    pub fn on_disk(&mut self, env: &mut dyn Env, token: Token, result: Result<(), DiskError>, op: DiskOp) {
        // Only an opening reads, and that tells a bad sector from a device that has failed.
        if let Err(error) = result
            && !matches!(op, DiskOp::Read { .. })
            && self.in_flight().contains(&token)
        {
            self.stall(env.now(), error);
        }
        if let Some(fault) = &mut self.fault {
            fault.on_disk(token);
        }

        match std::mem::take(&mut self.phase) {
            Phase::Opening(opening) => {
                let progress = opening.on_disk(env, token, result, &op);
                return self.on_open_progress(env, progress);
            }
            other => self.phase = other,
        }

        self.dispatch(env, |phase, ctx| {
            if let Phase::Waiting(waiting) = phase {
                waiting.on_disk(token);
            } else if let Phase::Diverged { in_flight, .. } = phase {
                in_flight.retain(|other| *other != token);
            } else if let Phase::Running(running) = phase {
                result?;
                running.on_disk(ctx, token)?;
            }
            Ok(())
        });
    }

    /// The owner calls this every `META_TICK_MS`.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        holds(!matches!(self.phase, Phase::Moving));

        let now = env.now();
        // A pause of this process must end no lease: the renewals lie unread.
        let mut pause_ns = self.clock.tick(now).paused_ns;
        if self.config.planted.has(Bug::LeaderPauseForgotten) {
            pause_ns = 0;
        }

        self.update_fault(env);
        self.requests.expire(now);

        self.dispatch(env, |phase, ctx| {
            match phase {
                Phase::Opening(opening) => opening.submit_backlog(ctx.env),
                Phase::Waiting(waiting) => waiting.on_tick(ctx),
                Phase::Running(running) => running.on_tick(ctx, pause_ns)?,
                Phase::Moving | Phase::Diverged { .. } | Phase::Stalled | Phase::Failed => {}
            }
            Ok(())
        });
    }

    /// Takes the bytes of another voter's `MetaOutput::Send`. `from` is the node that the connection belongs to.
    pub fn on_message(&mut self, env: &mut dyn Env, from: NodeId, bytes: &[u8]) {
        let Ok(packet) = Packet::decode(bytes) else {
            self.counters.malformed += 1;
            return;
        };
        if packet.cluster != self.config.cluster {
            self.counters.foreign_cluster += 1;
            return;
        }

        let is_member = self.running().is_none_or(|running| running.members().contains(from));
        let is_admitted = is_member || packet.body.is_accepted_from_non_members();
        if packet.from != from || from == self.config.node || !is_admitted {
            self.counters.foreign_node += 1;
            return;
        }

        // In the other phases the message is lost, which every sender allows for.
        self.dispatch(env, |phase, ctx| {
            if let Phase::Waiting(waiting) = phase {
                waiting.on_message(ctx, from, packet.body);
            } else if let Phase::Running(running) = phase {
                running.on_message(ctx, from, packet.body)?;
            }
            Ok(())
        });
    }

    /// Takes a request. Exactly one `Reply` with this ticket follows, at the latest after `REQUEST_DEADLINE_MS`.
    /// A malformed request fails with `Invalid`. `NotActive` means that nothing was done, and `Unknown` that it may have been.
    pub fn submit(&mut self, env: &mut dyn Env, ticket: u64, request: MetaRequest) {
        if !check::is_valid(&request) {
            self.requests.refuse(ticket, Status::Invalid);
        } else if matches!(self.phase, Phase::Stalled | Phase::Failed) {
            self.requests.refuse(ticket, Status::NotActive);
        } else {
            self.requests.submit(env.now(), ticket, request);
        }
    }

    /// Fails every request in progress, because this node is no longer the way to the store.
    pub fn abandon_requests(&mut self) {
        self.requests.fail_all();
    }

    /// The owner calls this after every batch of calls. It closes the group commit, and releases messages.
    pub fn flush(&mut self, env: &mut dyn Env) {
        if let (Phase::Running(running), mut ctx) = self.split(env)
            && let Err(error) = running.flush(&mut ctx)
        {
            self.stop(env, error);
        }
    }

    /// The next output.
    pub fn poll(&mut self) -> Option<MetaOutput> {
        for answer in self.requests.take_answers() {
            self.out.push_back(MetaOutput::Reply { ticket: answer.ticket, reply: answer.reply });
        }
        self.out.pop_front()
    }

    /// Takes the hint that a peer's process is gone, as its host has refused or reset a connection. That makes elections
    /// faster, and a wrong hint is harmless.
    pub fn on_peer_gone(&mut self, env: &mut dyn Env, peer: NodeId) {
        if let Phase::Running(running) = &mut self.phase {
            running.on_peer_gone(env, peer);
        }
    }

    /// Hands the leadership to another voter, before a clean stop. This voter continues working until it is dropped.
    pub fn resign(&mut self, _env: &mut dyn Env) {
        self.hand_over(&self.members());
    }

    /// Offers the leadership to the best of these voters that has answered lately, and returns it.
    pub fn hand_over(&mut self, candidates: &[NodeId]) -> Option<NodeId> {
        let Phase::Running(running) = &mut self.phase else { return None };
        running.hand_over(candidates)
    }

    /// Has this leader answer the renewals of exactly these leases with `Busy`. They do not end before their time.
    pub fn suspend_renewals(&mut self, leases: BTreeSet<u64>) {
        if let Phase::Running(running) = &mut self.phase {
            running.suspend_renewals(leases);
        }
    }

    /// Has this leader count a lease from the last moment at which a former leader can have renewed it, because its owner seems to
    /// be gone. It does not end before its time, and nothing changes if it has been renewed since.
    pub fn backdate_lease(&mut self, lease: u64) {
        if let Phase::Running(running) = &mut self.phase {
            running.backdate_lease(lease);
        }
    }

    /// Has this leader end leases so much later, because their renewals may be late through its own fault.
    pub fn set_lease_grace(&mut self, grace_ms: u64) {
        if let Phase::Running(running) = &mut self.phase {
            running.set_lease_grace(grace_ms);
        }
    }

    /// Names the lengths of the other members' regions. As the leader, this voter admits only what all of them can store.
    pub fn set_member_regions(&mut self, lengths: Vec<u64>) {
        if let Phase::Running(running) = &mut self.phase {
            running.set_member_regions(lengths);
        }
    }

    pub fn disk_pace(&self) -> DiskPace {
        self.running().map_or(DiskPace::Idle, Running::disk_pace)
    }

    /// How the region has failed, until this voter has worked again for a while. It takes no part while it is
    /// `Standing::Stalled`, and tries again by itself.
    pub fn fault(&self) -> Option<DiskError> {
        self.fault.as_ref().map(RegionFault::error)
    }

    /// What this node is in the group.
    pub fn standing(&self) -> Standing {
        match &self.phase {
            Phase::Waiting(waiting) if waiting.successors().is_some() => Standing::Outside,
            Phase::Waiting(_) | Phase::Diverged { .. } => Standing::Waits,
            Phase::Running(running) => running.standing(),
            Phase::Stalled => Standing::Stalled,
            Phase::Moving | Phase::Opening(_) | Phase::Failed => Standing::Unknown,
        }
    }

    /// Where a member is reached, if a change of the members has said so. This is known before the replica is ready.
    pub fn address_of(&self, node: NodeId) -> Option<&str> {
        self.running()?.members().address(node)
    }

    /// All members of the group, as far as this node knows.
    pub fn members(&self) -> Vec<NodeId> {
        self.running().map_or(Vec::new(), |running| running.members().all())
    }

    /// The members without the learners.
    pub fn voters(&self) -> Vec<NodeId> {
        self.running().map_or(Vec::new(), |running| running.members().all_voters())
    }

    /// Who votes, as far as this node knows.
    pub fn latest_voters(&self) -> Option<KnownVoters> {
        match &self.phase {
            Phase::Running(running) => Some(running.latest_voters(&self.config)),
            Phase::Waiting(waiting) => waiting.successors().cloned(),
            _ => None,
        }
    }

    /// The local replica. It is complete only when `is_ready`, and may be behind the leader's.
    /// A linearizable read is a `MetaRequest::Range`.
    pub fn kv(&self) -> &Kv {
        self.running().map_or(&self.empty, |running| running.machine().kv())
    }

    /// Whether watchers can be served: the ephemeral keys are known, and all of `kv` has been published.
    pub fn is_ready(&self) -> bool {
        self.running().is_some_and(|running| running.machine().is_ready())
    }

    /// The bytes of new keys and values that the regions still take, or `None` unless this voter runs.
    pub fn room_bytes(&self) -> Option<u64> {
        let capacity = self.running()?.key_bytes_max();
        let for_new_keys = capacity - capacity / NEW_KEYS_LEAVE_PART;
        Some(for_new_keys.saturating_sub(self.kv().durable_bytes()))
    }

    /// Whether this voter leads and serves requests.
    pub fn is_serving(&self) -> bool {
        self.running().is_some_and(Running::is_serving)
    }

    /// The leader, as far as this voter knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.running()?.leader()
    }

    pub fn counters(&self) -> MetaCounters {
        self.counters
    }

    pub fn status(&self) -> MetaStatus {
        let status = self.running().map_or(MetaStatus::default(), Running::status);
        MetaStatus { requests: self.requests.count(), ..status }
    }

    /// What a node without a state waits for, for a failed assertion.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> String {
        match &self.phase {
            Phase::Waiting(waiting) => format!("{waiting:?}"),
            Phase::Opening(_) => "opening".to_owned(),
            _ => String::new(),
        }
    }

    /// For whom this voter has voted in its term, or 0.
    #[cfg(all(test, feature = "planted"))]
    pub(crate) fn vote(&self) -> u64 {
        self.running().map_or(0, |running| running.hard_state().vote)
    }
}
