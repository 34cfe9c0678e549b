//! What happens between events: the metadata store's output is applied, and then each part plans its requests.
//!
//! # Invariants
//!
//! - Revisions are applied in order. A large one takes several steps.
//! - The parts plan only when all received changes have been applied, so they never see half a revision.
//! - Every reply belongs to a request in flight, and reaches its requester once.

use crate::config::{Awaited, ControlError, Phase};
use crate::copies::MetaCopy;
use crate::core::{ControlCore, draw_session};
use crate::incoming::{Incoming, UpdatePart};
use crate::lease::{Fitness, RegistrarAction, RegistrarRequest};
use crate::links::{Uplink, UplinkEvent};
use crate::publisher::PublishContext;
use crate::server::{RequestContext, Server};
use crate::stop::StopStage;
use crate::view::ViewChange;
use consensus::{MetaNode, MetaOutput};
use engine::msg::ImageEnd;
use reactor::invariant::{OrBug, holds};
use reactor::{Env, Mono};
use std::ops::Range;
use std::sync::Arc;
use wire::control::{Change, ControlMsg, MetaReply, MetaRequest};
use wire::{ClusterId, DiskUuid, NodeId, PgId, PoolId, Revision, SessionId, Status};

/// Changes parsed in one step: some five microseconds each with what follows from them.
const CHANGES_PER_STEP: usize = 256;
/// Rounds of polling and planning in one step: a single voter replies at once, and replies lead to new requests.
const ROUNDS: usize = 4;

/// The route to the metadata store.
pub enum MetaRoute {
    /// Before the start.
    None,
    /// A voter of our own.
    Voter(Box<MetaNode>),
    /// A connection to another node's voter.
    Remote(Box<Uplink>),
}

/// Who waits for an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requester {
    /// A connection's request.
    Client(u64),
    /// A step of the cluster's secret, or a key's last use.
    Access,
    /// The node's registration and lease.
    Registrar(RegistrarRequest),
    /// The director's transaction.
    Director(u64),
    /// The verdict on the network, or its lease.
    Arbiter,
    /// The reconciler's request.
    Reconciler,
    /// One of the reconciler's steps for snapshots and for what expires.
    Retention(usize),
    /// A transaction of primaries' requests.
    PgRequests(u64),
    /// The statistics of this session.
    Stats(SessionId),
    /// This node's part of the usage of keys and pools.
    Usage,
    /// What this node has seen of layers.
    Barrier,
    /// This node's report on a split.
    SplitReport,
    /// The stalled requests of this node's clients.
    ClientStalls,
    /// This node's faulty links.
    LinkReport,
    /// The mounts among this node's clients.
    Mounts,
    /// The volumes for which they wait.
    Wanted,
    /// What a scrub found.
    Scrubs,
    /// Generations of the node's slices.
    GenerationMarks,
    /// A disk that the running node takes.
    NewDisk(DiskUuid),
    /// The claim of a disk that has opened after the registration.
    OpenedDisk,
    /// What comes before and after the salvage of a damaged slice.
    Salvage,
    /// What a slice holds, or what follows from that, after metadata was restored.
    Inventory,
    /// A skip of numbers, or what was forgotten before it.
    Skips,
    /// A voter's sums.
    Sums,
}

impl ControlCore {
    /// Submits a request to the metadata store. Its reply comes to `on_reply`.
    pub(crate) fn submit(&mut self, env: &mut dyn Env, requester: Requester, request: MetaRequest) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.tickets.insert(ticket, requester);
        match &mut self.meta {
            MetaRoute::Voter(node) => {
                if let Requester::Registrar(kind) = requester {
                    self.detour.watch(ticket, kind, &request);
                }
                node.submit(env, ticket, request);
                self.hedge_own_voter(env);
            }
            MetaRoute::Remote(uplink) => uplink.submit(env, ticket, request),
            MetaRoute::None => self.on_reply(env, ticket, MetaReply::failed(Status::NotActive)),
        }
    }

    /// Gives the server a turn, and sends what it has queued for the data cores and the store.
    pub(crate) fn serve(&mut self, env: &mut dyn Env, turn: impl FnOnce(&mut Server, &RequestContext<'_>)) {
        let context = RequestContext {
            node: self.config.node,
            data_cores: self.config.data_cores,
            mirror: &self.mirror,
            view: &self.view,
            secrets: self.secrets.file(),
            free_bytes: self.free_bytes(),
            health: matches!(self.meta, MetaRoute::Voter(_)).then_some(&self.health),
            has_lease: self.authority_until > env.now(),
            now: env.now(),
            wall: env.wall(),
        };
        turn(&mut self.server, &context);

        for core in self.server.take_load_orders() {
            self.feed.send(core, engine::ToData::TakeLoad);
        }

        for (call, mut request) in self.server.take_submissions() {
            self.guard_numbers(&mut request);
            self.submit(env, Requester::Client(call), request);
        }
    }

    /// Does what is due. Returns whether work is left for the next step.
    pub(crate) fn drive(&mut self, env: &mut dyn Env) -> bool {
        if self.stop == StopStage::Done {
            self.feed.pump(env, &self.view);
            return self.feed.has_work();
        }

        self.run_rounds(env);
        self.flush_meta_node(env);
        self.drive_stop(env);

        self.feed.pump(env, &self.view);
        if self.incoming.is_empty() && self.registrar.is_registered() {
            self.feed.query_records(&self.view, self.registrar.session(), self.authority_until);
        }
        self.server.pump(env);
        self.incoming.free_garbage();

        self.incoming.has_work()
            || self.feed.has_work()
            || self.server.has_work()
            || self.director.has_work(env.now())
            || self.pg_requests.has_work()
    }

    fn run_rounds(&mut self, env: &mut dyn Env) {
        let mut budget = CHANGES_PER_STEP;
        for round in 0..ROUNDS {
            self.flush_meta_node(env);
            let mut has_output = self.poll_spare(env);
            has_output |= self.poll_voter(env);
            has_output |= self.poll_uplink(env);
            self.follow_voters(env);

            self.apply_incoming(env, &mut budget);
            if self.incoming.is_empty() {
                self.follow_group(env);
                self.follow_leadership(env);
                self.follow_pg_reports();
                self.plan(env, round);
                self.serve(env, Server::resume);
            }

            if !has_output {
                return;
            }
        }
    }

    fn flush_meta_node(&mut self, env: &mut dyn Env) {
        if let Some(node) = self.meta_node_mut() {
            node.flush(env);
        }
    }

    /// Handles the output of this node's voter. Returns whether there was any.
    fn poll_voter(&mut self, env: &mut dyn Env) -> bool {
        let mut has_output = false;
        while let MetaRoute::Voter(node) = &mut self.meta
            && let Some(output) = node.poll()
        {
            has_output = true;
            match output {
                MetaOutput::Send { to, bytes } => self.send_raft(env, to, bytes),
                MetaOutput::Reply { ticket, reply } => self.on_own_voter_reply(env, ticket, reply),
                MetaOutput::State(kv) => self.arrivals().push_replica(*kv),
                MetaOutput::Changes { revision, changes } => self.arrivals().push_changes(revision, changes),
                MetaOutput::Leader { leader, term, is_me } => {
                    tracing::info!(node = %self.config.node, ?leader, term, is_me, "metadata leader");
                }
                MetaOutput::Waits(reason) => {
                    self.own_group.begin_wait(env.now(), reason);
                    self.update_may_found(env);
                }
                MetaOutput::Diverged { revision, items } => self.on_diverged(MetaCopy { revision, items }),
                MetaOutput::Failed(error) => self.fail(error.into()),
            }
        }
        has_output
    }

    /// Handles the events of the uplink. Returns whether there were any.
    fn poll_uplink(&mut self, env: &mut dyn Env) -> bool {
        let MetaRoute::Remote(uplink) = &mut self.meta else { return false };
        let events = uplink.take_events();
        let has_events = !events.is_empty();

        for event in events {
            match event {
                UplinkEvent::Reply(ticket, reply) => self.on_reply(env, ticket, reply),
                UplinkEvent::Changes(revision, changes) => self.arrivals().push_changes(revision, changes),
                UplinkEvent::Difference(revision, changes) => {
                    self.arrivals().push_difference(revision, changes)
                }
                UplinkEvent::Snapshot(revision, items) => self.arrivals().push_snapshot(revision, items),
                UplinkEvent::Progress => self.staleness.on_progress(),
                UplinkEvent::RolledBack => self.fail(ControlError::MetadataRolledBack),
                UplinkEvent::OtherCluster(theirs) => self.on_other_cluster(theirs),
                UplinkEvent::Denied(voter, why) => self.secrets.log_denied_by(env.now(), voter, why),
                UplinkEvent::OtherGroup(voter, theirs) => {
                    self.own_group.log_foreign_voter(&self.config, env.now(), voter, theirs)
                }
            }
        }
        has_events
    }

    /// A voter belongs to another cluster. Before the registration that is a mistake in the configuration
    /// that trying again cannot cure; later it may be one misdirected address among good ones.
    fn on_other_cluster(&mut self, theirs: ClusterId) {
        let own = self.config.cluster;
        if matches!(self.config.status.get().phase, Phase::Starting(_)) {
            self.fail(ControlError::OtherCluster { own, theirs });
        } else {
            tracing::error!(node = %self.config.node, %own, %theirs, "a voter belongs to another cluster");
        }
    }

    /// Raft's messages may be lost: what cannot be sent now is not kept. A member that has just come back may not know
    /// where a leader is that joined meanwhile, and hears of it only in the entries that answers to that leader bring:
    /// then they go back on the leader's own connection.
    pub(crate) fn send_raft(&mut self, env: &mut dyn Env, to: NodeId, bytes: Vec<u8>) {
        let msg = ControlMsg::Raft { bytes };
        if self.link_to(to).is_none_or(|link| !link.send(env, &msg)) {
            self.server.send_raft(env, to, &msg);
        }
    }

    /// Where what arrives of the map is to be queued.
    pub(crate) fn arrivals(&mut self) -> &mut Incoming {
        self.staleness.on_progress();
        &mut self.incoming
    }

    /// Applies queued changes, and deducts them from the budget.
    fn apply_incoming(&mut self, env: &mut dyn Env, budget: &mut usize) {
        while let Some(UpdatePart { revision, changes, range }) =
            self.incoming.next_part(&self.mirror, budget)
        {
            let Range { start: from, end: to } = range;
            if from == 0 && self.is_rolled_back_by(&changes) {
                self.fail(ControlError::MetadataRolledBack);
            }
            if self.stop == StopStage::Done {
                return;
            }

            let part = changes.get(from..to).or_bug().unwrap_or_default();
            let voter =
                if let MetaRoute::Voter(node) = &self.meta { Some(node) } else { self.spare.as_ref() };
            self.mirror.apply_sharing(part, voter.map(|node| node.kv()));
            if from == 0 && to < changes.len() {
                self.apply_pg_counts_first(env, &changes);
            }

            for change in part {
                self.apply_change(env, change);
            }

            if to == changes.len() {
                self.incoming.pop(&mut self.mirror);
                self.finish_revision(env, revision, &changes);
                self.incoming.discard(changes);
            }
        }
    }

    fn apply_change(&mut self, env: &mut dyn Env, change: &Change) {
        let view_change = self.view.apply(change);
        self.secrets.on_change(change);
        let (key, _) = wire::subscription::key_and_item(change);
        self.reconciler.schedules.on_change(key);

        if let Some((image, end)) = self.view.changed_image() {
            let names_pool = self.view.names_pools().get(&image).copied();
            let end = end.map(|(size_bytes, revision)| ImageEnd { size_bytes, revision, names_pool });
            self.feed.stage_image(image, end);
        }

        self.copies.on_change(&self.view, key, view_change, env.now());
        self.on_view_change(env, view_change);
    }

    /// Passes a complete revision on to the data cores and the subscribers.
    fn finish_revision(&mut self, env: &mut dyn Env, revision: Revision, changes: &[Change]) {
        self.mirror.finish(revision);
        self.mirror.accounts.assign(&self.view);
        self.quotas.invalidate();

        self.forward_access(env);
        self.barrier.forward(&mut self.view, &mut self.feed, revision);
        for pg in self.feed.fence.lift(&self.view) {
            self.feed.mark_dirty(pg);
        }

        self.server.send_changes(env, &self.view, revision, changes);
        if self.incoming.is_empty() {
            self.server.queue_awaited_snapshots(&self.mirror, &self.view);
        }
    }

    /// A node that catches up parses many revisions as one, in several steps. No core may hear of a record from after a split with
    /// the count from before it.
    fn apply_pg_counts_first(&mut self, env: &mut dyn Env, changes: &[Change]) {
        for change in changes {
            if let Change::Put(item) = change
                && item.key.starts_with(placement::key::POOLS)
                && let Some(new) = crate::view::parse::<placement::Pool>(item)
                && self.view.pools().get(&new.id).is_some_and(|old| old.pg_count != new.pg_count)
            {
                let view_change = self.view.apply(change);
                self.on_view_change(env, view_change);
            }
        }
    }

    fn on_view_change(&mut self, env: &mut dyn Env, change: ViewChange) {
        self.director.on_view_change(&self.view, change, env.now());

        match change {
            ViewChange::Pg(pg) => self.on_pg_change(pg),
            ViewChange::Pool(pool) => self.on_pool_change(pool),
            ViewChange::Live { node, .. } => {
                self.feed.set_full(self.view.full());
                self.feed.mark_all_dirty(self.view.pgs_of_node(node));
            }
            ViewChange::Node(node) => {
                self.feed.mark_own_dirty(&self.view);
                if node == self.config.node {
                    self.forget_retired();
                }
            }
            ViewChange::Scrub(pg) if self.hosts_primary_of(pg) => self.scrubs.reschedule(),
            ViewChange::Lost(pg) => self.feed.mark_dirty(pg),
            ViewChange::Settings => {
                self.scrubs.reschedule();
                self.feed.set_recovery_rate(crate::recovery::rate_per_core(&self.view));
                self.feed.set_settings(*self.view.settings());
                self.feed.set_losses(self.view.files.losses.barred_volumes());
                self.update_full_slices();
            }
            ViewChange::Disk(disk) => self.on_disk_change(disk),
            ViewChange::Hold(image) => self.feed.set_hold(image, self.view.hold(image)),
            ViewChange::Generation { image, generation } => self.feed.set_generation(image, generation),
            ViewChange::Access => self.secrets.invalidate(),
            ViewChange::Restored
            | ViewChange::Scrub(_)
            | ViewChange::Layers
            | ViewChange::Drain(_)
            | ViewChange::Layout
            | ViewChange::Cluster
            | ViewChange::Image(_)
            | ViewChange::Other => {}
        }
    }

    fn on_pg_change(&mut self, pg: PgId) {
        self.feed.fence.on_pg_change(&self.view, self.config.node, pg);
        self.feed.mark_dirty(pg);
        self.pg_requests.on_pg_change(pg);
        self.scrubs.on_pg_change(pg);
        self.laggards.on_pg_change(&self.view, pg);

        if !self.hosts_primary_of(pg) {
            self.stats.forget_pg(pg);
            self.mirror.accounts.count_pg(pg, None);
        }
    }

    fn on_pool_change(&mut self, pool: PoolId) {
        self.scrubs.reschedule();
        if self.view.splits.of(pool).is_some() {
            self.split_reporter.expedite();
            self.pg_requests.retry();
        }

        self.feed.mark_all_dirty(self.view.pgs_of_pool(pool).map(|(pg, _)| *pg));
        if !self.view.pools().contains_key(&pool) {
            self.stats.forget_pool(pool);
        }
    }

    fn follow_leadership(&mut self, env: &mut dyn Env) {
        let serving = match &self.meta {
            MetaRoute::Voter(node) => node.is_serving() && self.mirror.is_ready(),
            _ => false,
        };
        if serving != self.director.is_leading() {
            if serving {
                self.director.lead(&self.view, env.now());
                self.director.set_last_leap(self.last_leap());
            } else {
                self.director.resign();
            }
            self.arbiter.on_leadership_change();
            self.skips.on_leadership_change();
            self.laggards.on_leadership_change();
            self.config.status.set(|status| status.leading = serving);
        }
    }

    /// Submits all requests that are due. What takes long is done only in the first round of a step.
    fn plan(&mut self, env: &mut dyn Env, round: usize) {
        holds(self.incoming.is_empty());
        let now = env.now();
        let is_first_round = round == 0;

        self.plan_skips(env);
        self.plan_registration(env, now);
        if is_first_round
            && self.may_copy()
            && self.copies.has_work(now)
            && self.config.status.takes_copy_parts()
            && let Some(part) = self.copies.pump(&self.mirror, now)
        {
            self.config.status.set(|status| status.copy_parts.push_back(Arc::new(part)));
        }

        self.plan_new_disks(env);
        if self.mirror.is_ready() {
            self.plan_access(env);
            self.plan_quotas(env);
        }

        if is_first_round {
            for txn in self.director.plan(&self.view, now) {
                self.submit(env, Requester::Director(txn.batch), txn.request);
            }
        }
        if self.arbiter.is_due(now) && self.mirror.is_ready() {
            self.plan_verdict(env, now);
        }
        if self.reconciler.is_due(now) && self.mirror.is_ready() {
            self.plan_reconciliation(env, now);
            self.publish_jobs();
        }

        if self.registrar.is_registered() {
            self.plan_session_writes(env, now);
        }
    }

    fn fitness(&self) -> Fitness {
        let lacks_map = matches!(&self.meta, MetaRoute::Remote(uplink) if !uplink.is_following());
        // A data core that hangs would cost the next lease too.
        let has_lost_lease = self.registrar.session() != self.registrar.process();

        if self.staleness.is_stale() {
            Fitness::Stale
        } else if lacks_map || (has_lost_lease && self.barrier.awaits_cores()) {
            Fitness::CatchingUp
        } else {
            Fitness::Current
        }
    }

    fn plan_registration(&mut self, env: &mut dyn Env, now: Mono) {
        self.registrar.fitness = self.fitness();
        if !self.registrar.is_registered() {
            self.registrar.registration.follow_view(&self.config, &self.view, &self.mirror);
        }

        let revision = self.mirror.revision();
        let live = self.view.live().get(&self.config.node).map(|live| live.session);
        for action in self.registrar.on_tick(&self.config, now, revision, live, self.next_session) {
            self.apply_registrar_action(env, action);
        }
    }

    fn plan_verdict(&mut self, env: &mut dyn Env, now: Mono) {
        let voters = if self.director.is_leading() { self.roster().voters } else { Vec::new() };
        if let Some(request) = self.arbiter.plan(&self.view, &self.director, self.config.node, &voters, now) {
            self.submit(env, Requester::Arbiter, request);
        }
    }

    fn plan_reconciliation(&mut self, env: &mut dyn Env, now: Mono) {
        let snapshots = crate::readers::to_list(&self.view.layers, self.server.open_snapshots());
        self.barrier.set_read_snapshots(snapshots);

        let roster = self.roster();
        let is_leader = self.director.is_leading();
        let requests = self.reconciler.plan(&self.view, &roster, is_leader, now);
        let steps = self.reconciler.plan_retention(&self.view, &self.mirror, now, env.wall());

        for (step, request) in steps.into_iter().enumerate() {
            self.submit(env, Requester::Retention(step), request);
        }

        for request in requests {
            self.submit(env, Requester::Reconciler, request);
        }
    }

    /// Publishes the background work on images. Only the leader's node does it, and not by unconfirmed records.
    fn publish_jobs(&self) {
        let may_work = self.director.is_leading() && !self.view.holdings().are_hints();
        let mut jobs = if may_work { crate::problems::jobs(&self.view) } else { Default::default() };
        meta::usage::share_workers(&self.mirror.accounts, &mut jobs);
        self.config.status.set(|status| status.jobs = jobs);
    }

    /// Submits what only a registered node may write.
    fn plan_session_writes(&mut self, env: &mut dyn Env, now: Mono) {
        let node = self.config.node;
        let session = self.registrar.session();
        for txn in self.pg_requests.plan(&self.view, session) {
            self.submit(env, Requester::PgRequests(txn.batch), txn.request);
        }

        let is_awaited = self.feed.fence.update_known(now);
        self.barrier.set_known_records(session, self.feed.fence.known());
        if is_awaited {
            self.barrier.expedite();
        }
        if let Some(request) = self.barrier.plan(&self.view, node, session, now) {
            self.submit(env, Requester::Barrier, request);
        }

        let context = PublishContext { mirror: &self.mirror, node, session, now };
        let stalls = self.stall_publisher.plan(context, &mut self.server, &self.view);
        let mounts = self.mounts.plan(context, || self.server.mounts(&self.mirror, &self.view));
        let wanted = self.server.wanted.plan(context);
        let requests =
            [(Requester::ClientStalls, stalls), (Requester::Mounts, mounts), (Requester::Wanted, wanted)];
        for (requester, request) in requests {
            if let Some(request) = request {
                self.submit(env, requester, request);
            }
        }

        if let Some(request) = self.probes.plan(&self.view, node, session, now) {
            self.submit(env, Requester::LinkReport, request);
        }

        self.plan_split_reports(env);
        if let Some(request) = self.stats.plan(node, session, self.view.nodes().len(), now, env.wall()) {
            self.submit(env, Requester::Stats(session), request);
        }

        if self.stop == StopStage::Running {
            self.plan_disk_upkeep(env, now);
        }

        let process = self.registrar.process();
        if let Some(request) = self.marks.plan(&self.config, &self.view, session, process, now) {
            self.submit(env, Requester::GenerationMarks, request);
        }
    }

    fn plan_disk_upkeep(&mut self, env: &mut dyn Env, now: Mono) {
        self.admit_opened_disks(env);
        self.plan_salvages(env);
        self.plan_inventory(env);
        self.plan_scrubs(env);

        let own = &self.config.disks;
        for (core, msg) in self.spindles.update(&self.view, own) {
            self.feed.send(core, msg);
        }

        if self.suspects.is_due(now) {
            self.suspects.poll(&self.mirror, &self.view, own, &mut self.stats, now);
            self.update_failing_slices();
        }
    }

    fn plan_scrubs(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let wall_ms = env.wall().0;
        for (core, msg) in self.scrubs.schedule(&self.view, self.config.node, now, wall_ms) {
            self.feed.try_send(core, msg);
        }

        if let Some(request) = self.scrubs.plan(&self.view, self.registrar.session(), wall_ms) {
            self.submit(env, Requester::Scrubs, request);
        }
    }

    pub(crate) fn apply_registrar_action(&mut self, env: &mut dyn Env, action: RegistrarAction) {
        match action {
            RegistrarAction::Submit(kind, request) => self.submit(env, Requester::Registrar(kind), request),
            RegistrarAction::Registered(session) => self.on_registered(env, session),
            RegistrarAction::Lost(next) => self.on_session_lost(env, next),
            RegistrarAction::Authority(until) => {
                self.authority_until = self.authority_until.max(until);
                if matches!(self.stop, StopStage::Running | StopStage::HandingOver { .. }) {
                    self.feed.set_lease(self.authority_until);
                }
            }
            RegistrarAction::Refuse(slices) => {
                for refused in slices {
                    self.refuse_slice(refused.slice, refused.why);
                }
            }
            RegistrarAction::Fail(error) => self.fail(error),
            RegistrarAction::Revoked => self.on_revoked(env),
        }
    }

    fn on_registered(&mut self, env: &mut dyn Env, session: SessionId) {
        tracing::info!(node = %self.config.node, %session, "registered");
        self.feed.open(&self.view, session);
        self.stats.restart();
        self.probes.on_registered(env);

        self.publish_awaited(env.now());
        self.config.status.set(|status| {
            status.phase = Phase::Registered;
            status.session = Some(session);
        });
    }

    fn on_session_lost(&mut self, env: &mut dyn Env, next: SessionId) {
        self.feed.close(next);
        self.pg_requests.clear();
        self.scrubs.clear();
        self.next_session = draw_session(env);

        self.config.status.set(|status| {
            status.phase = Phase::Starting(Awaited::Metadata);
            status.session = Some(next);
        });
    }

    pub(crate) fn on_reply(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) {
        let Some(requester) = self.tickets.remove(&ticket).or_bug() else { return };
        let now = env.now();
        match requester {
            Requester::Client(call) => {
                self.serve(env, |server, context| server.on_reply(context, call, reply))
            }
            Requester::Access => self.secrets.on_reply(now),
            Requester::Registrar(request) => {
                if let MetaReply::Range { revision, .. } = reply {
                    self.secrets.on_read(revision);
                    if revision > self.mirror.revision() {
                        self.staleness.on_newer_revision();
                    }
                }

                let wall = env.wall();
                for action in
                    self.registrar.on_reply(&self.config, now, wall, self.next_session, request, reply)
                {
                    self.apply_registrar_action(env, action);
                }
            }
            Requester::Director(batch) => self.director.on_reply(batch, &reply, now),
            Requester::PgRequests(batch) => self.pg_requests.on_reply(&self.view, batch, &reply),
            Requester::Scrubs => self.scrubs.on_reply(&reply, now),
            Requester::Skips => self.skips.on_reply(),
            Requester::Sums => self.on_sums_reply(now, &reply),
            Requester::Mounts => self.mounts.publisher.on_reply(),
            Requester::Wanted => self.server.wanted.publisher.on_reply(),
            Requester::Arbiter => self.arbiter.on_reply(&reply, now),
            Requester::Reconciler => self.reconciler.on_reply(),
            Requester::Retention(step) => self.reconciler.on_retention_reply(step, &reply),
            Requester::Barrier => self.barrier.on_reply(),
            Requester::SplitReport => self.split_reporter.on_reply(),
            Requester::Salvage => self.damaged.on_reply(),
            Requester::ClientStalls => self.stall_publisher.publisher.on_reply(),
            Requester::GenerationMarks => self.marks.on_reply(),
            Requester::LinkReport => self.probes.on_reply(),
            Requester::Usage => self.quotas.on_reply(),
            Requester::NewDisk(disk) => self.new_disks.on_reply(disk, &reply, now),
            Requester::OpenedDisk => self.opening.on_reply(now),
            Requester::Inventory => self.inventories.on_reply(now),
            Requester::Stats(session) => {
                // A new session writes all statistics again.
                if session == self.registrar.session() {
                    self.stats.on_reply(&reply);
                }
            }
        }
    }
}
