//! What happens between events: the metadata store is heard and asked, and everybody who depends on it
//! gets the turn.

use crate::config::Awaited;
use crate::config::{ControlError, Phase};
use crate::core::ControlCore;
use crate::lease::{Ask, RegistrarAction};
use crate::links::{Uplink, UplinkOut};
use crate::server::{Scene, Server};
use crate::stop::Stop;
use crate::view::ViewChange;
use consensus::{MetaNode, MetaOutput};
use engine::msg::ImageEnd;
use reactor::Env;
use std::rc::Rc;
use std::sync::Arc;
use wire::control::{Change, ControlMsg, MetaReply, MetaRequest};
use wire::{ClusterId, DiskUuid, NodeId, Revision, SessionId, Status};

/// Changes parsed in one step: some five microseconds each with what follows from them.
const CHANGES_PER_STEP: usize = 256;
/// Rounds of asking and hearing in one step: a single voter answers at once, and answers lead to new
/// questions.
const ROUNDS: usize = 4;

/// The way to the metadata store.
pub enum Meta {
    /// Before the start.
    None,
    /// A voter of our own.
    Voter(Box<MetaNode>),
    /// Another node's.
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
    Registrar(Ask),
    /// The director's transaction.
    Director(u64),
    /// The reconciler's request.
    Reconciler,
    /// One of its steps for snapshots and for what expires.
    Retention(usize),
    /// A transaction of primaries' requests.
    PgRequests(u64),
    /// The statistics of this session.
    Stats(SessionId),
    /// Its part of the usage of keys and pools.
    Usage,
    /// What this node has seen of layers.
    Barrier,
    /// What it says to a split.
    SplitReport,
    /// The stalled requests of its clients.
    ClientStalls,
    /// The mounts among its clients.
    Mounts,
    /// What a scrub found.
    Scrubs,
    /// Generations of the node's slices.
    Marks,
    /// A disk that the running node takes.
    NewDisk(DiskUuid),
    /// The claim of a disk that has opened after the registration.
    OpenedDisk,
    /// What comes before and after the salvage of a damaged slice.
    Salvage,
    /// What a slice holds, or what follows from that, after metadata was restored.
    Inventory,
}

/// Changes that are being taken over.
pub struct Incoming {
    revision: Revision,
    changes: Rc<Vec<Change>>,
    at: usize,
}

impl ControlCore {
    /// Asks the metadata store.
    pub(crate) fn ask(&mut self, env: &mut dyn Env, requester: Requester, request: MetaRequest) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.tickets.insert(ticket, requester);
        match &mut self.meta {
            Meta::Voter(node) => node.submit(env, ticket, request),
            Meta::Remote(uplink) => uplink.submit(env, ticket, request),
            Meta::None => self.answered(env, ticket, MetaReply::failed(Status::NotActive)),
        }
    }

    /// Gives the server a turn, and asks the store what it wants asked.
    pub(crate) fn serve(&mut self, env: &mut dyn Env, turn: impl FnOnce(&mut Server, &Scene<'_>)) {
        let (node, secrets, now, wall) =
            (self.config.node, self.secrets.file.as_ref(), env.now(), env.wall());
        let (data_cores, mirror, view) = (self.config.data_cores, &self.mirror, &self.view);
        let free_bytes = self.free_bytes();
        turn(&mut self.server, &Scene { node, data_cores, mirror, view, secrets, free_bytes, now, wall });
        for core in self.server.take_load_orders() {
            self.feed.order(core, engine::ToData::TakeLoad);
        }
        for (call, request) in self.server.take_asked() {
            self.ask(env, Requester::Client(call), request);
        }
    }

    /// Does everything that is due; whether something is left over for the next step.
    pub(crate) fn drive(&mut self, env: &mut dyn Env) -> bool {
        if self.stop == Stop::Done {
            self.feed.pump(env, &self.view);
            return self.feed.has_work();
        }
        let mut budget = CHANGES_PER_STEP;
        for round in 0..ROUNDS {
            if let Some(node) = self.member() {
                node.flush(env);
            }
            let heard = self.hear(env);
            self.follow_voters(env);
            while budget > 0 && !self.incoming.is_empty() {
                budget = self.take_over_some(env, budget);
            }
            if self.incoming.is_empty() {
                self.follow_group(env);
                self.check_leadership(env);
                self.plan(env, round == 0);
                self.serve(env, Server::resume);
            }
            if !heard {
                break;
            }
        }
        if let Some(node) = self.member() {
            node.flush(env);
        }
        self.drive_stop(env);
        self.feed.pump(env, &self.view);
        if self.incoming.is_empty() && self.registrar.is_registered() {
            self.feed.ask_for_records(&self.view, self.registrar.session(), self.authority);
        }
        self.server.pump(env);
        !self.incoming.is_empty()
            || self.feed.has_work()
            || self.server.has_work()
            || self.director.has_work(env.now())
            || self.pg_requests.has_work()
    }

    /// Takes what the metadata store has to say; whether there was anything.
    fn hear(&mut self, env: &mut dyn Env) -> bool {
        let mut heard = self.hear_spare(env);
        loop {
            let output = match &mut self.meta {
                Meta::Voter(node) => node.poll(),
                _ => None,
            };
            let Some(output) = output else { break };
            heard = true;
            match output {
                MetaOutput::Send { to, bytes } => self.carry(env, to, bytes),
                MetaOutput::Reply { ticket, reply } => self.answered(env, ticket, reply),
                MetaOutput::Changes { revision, changes } => self.changed(revision, changes),
                MetaOutput::Leader { leader, term, is_me } => {
                    tracing::info!(node = %self.config.node, ?leader, term, is_me, "metadata leader");
                }
                MetaOutput::Waits(lack) => {
                    self.note_waiting(env.now(), Some(lack));
                    self.tell_free(env);
                }
                MetaOutput::Failed(error) => self.fail(error.into()),
            }
        }
        let outputs = match &mut self.meta {
            Meta::Remote(uplink) => uplink.take(),
            _ => Vec::new(),
        };
        for output in outputs {
            heard = true;
            match output {
                UplinkOut::Reply(ticket, reply) => self.answered(env, ticket, reply),
                UplinkOut::Changes(revision, changes) => self.changed(revision, changes),
                UplinkOut::Snapshot(revision, items) => {
                    self.take_over_all(env);
                    let changes = self.mirror.difference(&items);
                    self.changed(revision, changes);
                }
                UplinkOut::OtherCluster(theirs) => self.other_cluster(theirs),
                UplinkOut::Denied(voter, why) => self.denied_by(env.now(), voter, why),
                UplinkOut::OtherGroup(voter, theirs) => self.other_group(env.now(), voter, theirs),
            }
        }
        heard
    }

    /// A voter belongs to another cluster. Before the registration that is a mistake in the configuration
    /// that trying again cannot cure; later it may be one misdirected address among good ones.
    fn other_cluster(&mut self, theirs: ClusterId) {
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
    pub(crate) fn carry(&mut self, env: &mut dyn Env, to: NodeId, bytes: Vec<u8>) {
        let msg = ControlMsg::Raft { bytes };
        if self.link_to(to).is_none_or(|link| !link.send(env, &msg)) {
            self.server.carry(env, to, &msg);
        }
    }

    pub(crate) fn changed(&mut self, revision: Revision, changes: Vec<Change>) {
        self.incoming.push_back(Incoming { revision, changes: Rc::new(changes), at: 0 });
    }

    fn take_over_all(&mut self, env: &mut dyn Env) {
        while !self.incoming.is_empty() {
            self.take_over_some(env, usize::MAX);
        }
    }

    /// Parses at most this many changes; how many more may be parsed.
    fn take_over_some(&mut self, env: &mut dyn Env, budget: usize) -> usize {
        let Some(incoming) = self.incoming.front_mut() else { return budget };
        let (revision, changes) = (incoming.revision, incoming.changes.clone());
        let from = incoming.at;
        let to = from.saturating_add(budget).min(changes.len());
        incoming.at = to;
        let part = changes.get(from..to).unwrap_or(&[]);
        self.mirror.apply(part);
        if from == 0 && to < changes.len() {
            self.take_counts_first(env, &changes);
        }
        for change in part {
            let touched = self.view.apply(change);
            self.secrets.touched(change);
            if let Some((image, end)) = self.view.changed_image() {
                let names_pool = self.view.names_pools().get(&image).copied();
                self.feed.image(
                    image,
                    end.map(|(size_bytes, revision)| ImageEnd { size_bytes, revision, names_pool }),
                );
            }
            self.touched(env, touched);
        }
        if to == changes.len() {
            self.incoming.pop_front();
            self.mirror.finish(revision);
            self.mirror.accounts.assign(&self.view);
            self.quotas.is_stale = true;
            self.pass_on_access(env);
            self.barrier.pass_on(&mut self.view, &mut self.feed, revision);
            let lifted = self.feed.fence.lift(&self.view);
            lifted.into_iter().for_each(|pg| self.feed.touch_one(pg));
            self.server.changes(env, &self.view, revision, &changes);
            if self.incoming.is_empty() {
                self.server.ready(&self.mirror, &self.view);
            }
        }
        // A change without contents costs a step, too: the loop must end.
        budget.saturating_sub((to - from).max(1))
    }

    /// A node that catches up parses many revisions as one, in several steps. No core may hear of a record from after a split with
    /// the count from before it.
    fn take_counts_first(&mut self, env: &mut dyn Env, changes: &[Change]) {
        for change in changes {
            if let Change::Put(item) = change
                && item.key.starts_with(placement::key::POOLS)
                && let Some(new) = crate::view::parse::<placement::Pool>(item)
                && self.view.pools().get(&new.id).is_some_and(|old| old.pg_count != new.pg_count)
            {
                let touched = self.view.apply(change);
                self.touched(env, touched);
            }
        }
    }

    fn touched(&mut self, env: &mut dyn Env, touched: ViewChange) {
        self.director.touched(&self.view, touched, env.now());
        self.copies.touched(&self.view, touched, env.now());
        match touched {
            ViewChange::Pg(pg) => {
                self.feed.fence.touched(&self.view, self.config.node, pg);
                self.feed.touch_one(pg);
                self.pg_requests.touched(pg);
                self.scrubs.pg_touched(pg);
                let primary = self.view.pgs().get(&pg).and_then(|entry| entry.record.primary);
                let home = primary.and_then(|slice| self.view.home(slice));
                if home.is_none_or(|home| home.node != self.config.node) {
                    self.stats.forget(pg);
                    self.mirror.accounts.count_pg(pg, None);
                }
            }
            ViewChange::Live { node, .. } => {
                self.feed.full(self.view.full());
                self.feed.touch(self.view.pgs_of_node(node));
            }
            ViewChange::Node(node) => {
                self.feed.touch(self.view.pgs().keys().copied());
                if node == self.config.node {
                    self.forget_retired();
                }
            }
            ViewChange::Pool(pool) => {
                self.scrubs.touched(); // its schedule may be another
                if self.view.splits.of(pool).is_some() {
                    self.reporter.look_now();
                    self.pg_requests.retry();
                }
                self.feed.touch(self.view.pgs_of_pool(pool).map(|(pg, _)| *pg));
                if !self.view.pools().contains_key(&pool) {
                    self.stats.forget_pool(pool);
                }
            }
            ViewChange::Scrub(_) => self.scrubs.touched(),
            ViewChange::Lost(pg) => self.feed.touch_one(pg),
            ViewChange::Settings => {
                self.scrubs.touched();
                self.feed.settings(*self.view.settings());
                self.feed.losses(self.view.files.losses.barred_volumes());
                self.look_for_full();
            }
            ViewChange::Disk(disk) => self.disk_touched(disk),
            ViewChange::Hold(image) => self.feed.hold(image, self.view.hold(image)),
            ViewChange::Access => self.secrets.is_stale = true,
            ViewChange::Restored
            | ViewChange::Layers
            | ViewChange::Drain(_)
            | ViewChange::Layout
            | ViewChange::Cluster
            | ViewChange::Image(_)
            | ViewChange::Other => {}
        }
    }

    fn check_leadership(&mut self, env: &mut dyn Env) {
        let serving = match &self.meta {
            Meta::Voter(node) => node.is_serving() && self.mirror.is_ready(),
            _ => false,
        };
        if serving != self.director.is_leading() {
            if serving {
                self.director.lead(&self.view, env.now());
            } else {
                self.director.resign();
            }
            self.config.status.set(|status| status.leading = serving);
        }
    }

    /// Asks for everything that is due; the director's part is large and done once per step.
    fn plan(&mut self, env: &mut dyn Env, direct: bool) {
        let now = env.now();
        let node = self.config.node;
        let seen = self.mirror.revision();
        let live = self.view.live().get(&node).map(|live| live.session);
        if !self.registrar.is_registered() {
            let old = self.registrar.old_slices(&self.config);
            self.registrar.old.look(&self.view, seen, old);
            let traits = |disk: DiskUuid| {
                let found = self.config.status.traits(disk)?;
                Some((disk, (seen, crate::layout::traits_of(&self.view, &self.mirror, disk, &found))))
            };
            self.registrar.traits = self.config.disks.iter().filter_map(|disk| traits(disk.uuid)).collect();
        }
        let todo = self.registrar.on_tick(&self.config, now, seen, live, self.fresh);
        self.registrar_does(env, todo);
        if direct
            && self.may_copy()
            && let Some(copy) = self.copies.pump(&self.mirror, now)
        {
            self.config.status.set(|status| status.copy = Some(Arc::new(copy)));
        }
        self.plan_new_disks(env);
        if self.mirror.is_ready() {
            self.plan_access(env);
            self.plan_quotas(env);
        }
        let plans = if direct { self.director.plan(&self.view, now) } else { Vec::new() };
        for plan in plans {
            self.ask(env, Requester::Director(plan.batch), plan.request);
        }
        if self.reconciler.is_due(now) && self.mirror.is_ready() {
            let (roster, leads) = (self.roster(), self.director.is_leading());
            self.barrier.own.read = crate::readers::to_list(&self.view.layers, self.server.open_snapshots());
            let settled = self.view.settled();
            self.reconciler.readers.look(&self.view.layers, &self.mirror, settled, leads, now);
            let requests = self.reconciler.plan(&self.view, &roster, leads, now);
            let steps = self.reconciler.plan_retention(&self.view, &self.mirror, now, env.wall());
            for (step, request) in steps.into_iter().enumerate() {
                self.ask(env, Requester::Retention(step), request);
            }
            for request in requests {
                self.ask(env, Requester::Reconciler, request);
            }
            let works = leads && !self.view.holdings().are_hints();
            let mut jobs = if works { crate::problems::jobs(&self.view) } else { Default::default() };
            meta::usage::share_workers(&self.mirror.accounts, &mut jobs);
            self.config.status.set(|status| status.jobs = jobs);
        }
        if self.registrar.is_registered() {
            let session = self.registrar.session();
            for txn in self.pg_requests.plan(&self.view, session) {
                self.ask(env, Requester::PgRequests(txn.batch), txn.request);
            }
            let is_urgent = self.feed.fence.sum_up(now);
            self.barrier.knows_records(session, self.feed.fence.known, is_urgent);
            if let Some(request) = self.barrier.plan(&self.view, node, session, now) {
                self.ask(env, Requester::Barrier, request);
            }
            self.publish_client_stalls(env);
            self.plan_split_reports(env);
            if let Some(request) = self.stats.plan(node, session, now, env.wall()) {
                self.ask(env, Requester::Stats(session), request);
            }
            if self.stop == Stop::No {
                self.admit_opened_disks(env);
                self.plan_salvages(env);
                self.plan_inventory(env);
                self.plan_scrubs(env);
                let own = &self.config.disks;
                for (core, msg) in self.spindles.look(&self.view, own) {
                    self.feed.order(core, msg);
                }
                for (core, msg) in self.slow_disks.look(&self.mirror, &self.view, own, now) {
                    self.feed.order(core, msg);
                }
            }
            let mounts = || self.server.mounts(&self.mirror, &self.view);
            if let Some(request) = self.mounts.plan(mounts, &self.mirror, node, session, now) {
                self.ask(env, Requester::Mounts, request);
            }
            let process = self.registrar.process();
            if let Some(request) = self.marks.plan(&self.config, &self.view, session, process, now) {
                self.ask(env, Requester::Marks, request);
            }
        }
    }

    fn plan_scrubs(&mut self, env: &mut dyn Env) {
        let (now, wall_ms) = (env.now(), env.wall().0);
        for (core, msg) in self.scrubs.look(&self.view, self.config.node, now, wall_ms) {
            self.feed.send(core, msg);
        }
        if let Some(request) = self.scrubs.plan(&self.view, self.registrar.session(), wall_ms) {
            self.ask(env, Requester::Scrubs, request);
        }
    }

    pub(crate) fn registrar_does(&mut self, env: &mut dyn Env, todo: Vec<RegistrarAction>) {
        for one in todo {
            match one {
                RegistrarAction::Submit(ask, request) => self.ask(env, Requester::Registrar(ask), request),
                RegistrarAction::Registered(session) => {
                    tracing::info!(node = %self.config.node, %session, "registered");
                    self.feed.open(&self.view, session);
                    self.stats.restart();
                    self.tell_awaited(env.now());
                    self.config.status.set(|status| {
                        status.phase = Phase::Registered;
                        status.session = Some(session);
                    });
                }
                RegistrarAction::Lost(session) => {
                    self.feed.shut(session);
                    self.pg_requests.clear();
                    self.scrubs.clear();
                    self.fresh = SessionId(env.random().max(1));
                    self.config.status.set(|status| {
                        status.phase = Phase::Starting(Awaited::Metadata);
                        status.session = Some(session);
                    });
                }
                RegistrarAction::Authority(until) => {
                    self.authority = self.authority.max(until);
                    if matches!(self.stop, Stop::No | Stop::HandingOver { .. }) {
                        self.feed.lease(self.authority);
                    }
                }
                RegistrarAction::Refuse(slices) => {
                    slices.into_iter().for_each(|(slice, why)| self.refuse_slice(slice, why));
                }
                RegistrarAction::Fail(error) => self.fail(error),
                RegistrarAction::Revoked => self.revoked(env),
            }
        }
    }

    pub(crate) fn answered(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) {
        let Some(requester) = self.tickets.remove(&ticket) else { return };
        let now = env.now();
        match requester {
            Requester::Client(call) => self.serve(env, |server, scene| server.reply(scene, call, reply)),
            Requester::Access => self.access_answered(now),
            Requester::Registrar(ask) => {
                let wall = env.wall();
                let todo = self.registrar.on_reply(&self.config, now, wall, self.fresh, ask, reply);
                self.registrar_does(env, todo);
            }
            Requester::Director(batch) => self.director.on_reply(batch, &reply, now),
            Requester::PgRequests(batch) => self.pg_requests.on_reply(&self.view, batch, &reply),
            Requester::Scrubs => self.scrubs.on_reply(&reply, now),
            Requester::Mounts => self.mounts.on_reply(),
            Requester::Reconciler => self.reconciler.on_reply(),
            Requester::Retention(step) => self.reconciler.on_retention_reply(step, &reply),
            Requester::Barrier => self.barrier.in_flight = false,
            Requester::SplitReport => self.reporter.in_flight = self.reporter.in_flight.saturating_sub(1),
            Requester::Salvage => self.damaged.in_flight = self.damaged.in_flight.saturating_sub(1),
            Requester::ClientStalls => self.stall_publisher.in_flight = false,
            Requester::Marks => self.marks.on_reply(),
            Requester::Usage => self.quotas.in_flight = false,
            Requester::NewDisk(disk) => self.new_disks.on_reply(disk, &reply, now),
            Requester::OpenedDisk => self.opening.on_reply(now),
            Requester::Inventory => self.inventories.on_reply(now),
            Requester::Stats(session) => {
                if session == self.registrar.session() {
                    self.stats.on_reply(matches!(reply, MetaReply::Applied { .. }));
                }
            }
        }
    }
}
