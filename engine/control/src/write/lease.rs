//! How a node comes to take part and keeps its authority.
//!
//! ```text
//! Waiting <──> Reading
//!  ^ └──> Granting ──> Writing ──> AwaitingView ──> Registered
//!  └──────────────── lease lost: a new session ─────────┘
//! ```
//! `registration` decides what is read and written. This module sends the requests, and renews the lease.
//!
//! # Invariants
//!
//! - Authority lasts until the end of a grant, and so ends before the lease does: `reactor::session::LeaseHolder` has the argument.
//! - Every grant counts only once a linearizable read after it has found `/live/N` with this session. So the node also notices a
//!   lease that was revoked, or lost with the voters' memory.
//! - Others wait for a live node, so one that cannot follow the map neither registers nor renews (`Fitness`).
//! - A node that has left never registers again.
//! - A session whose lease was lost is never used again.
//! - At most one update of `/live/N` is in flight.

use crate::config::{ControlConfig, ControlError};
use crate::decide::registration::{
    Fetched, Readiness, RefusedSlice, Registration, RegistrationKey, RegistrationTxn,
};
use crate::periods::RETRY_MS;
use crate::planted::Bug;
use crate::records::{put, put_leased, while_live};
use crate::route::Hedging;
use placement::{Cluster, Live, key};
use reactor::invariant::holds;
use reactor::session::{LeaseGrant, LeaseHolder, LeaseTerms, Renewal, RenewalTicket};
use reactor::{Mono, WallMs};
use wire::control::{Compare, KeyValue, MetaReply, MetaRequest};
use wire::{DiskUuid, Revision, SessionId, SliceId};

/// Renewals in flight at once. More would not help: one that succeeds is enough.
const RENEWALS_MAX: u32 = 4;

/// The request that a reply belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrarRequest {
    /// Reads a key that the registration depends on.
    Read(RegistrationKey),
    /// Creates `/cluster`.
    CreateCluster,
    /// Creates the lease.
    Grant(RenewalTicket),
    /// Takes disks that have gone back in time out of some in-sync sets, ahead of the registration.
    DropOldCopies,
    /// Writes the registration, under this grant.
    Register(LeaseGrant),
    /// Renews the lease.
    Renew(RenewalTicket),
    /// Reads `/live/N` to confirm this grant.
    Confirm(LeaseGrant),
    /// Rewrites `/live/N`.
    UpdateLive,
    /// Revokes the lease at a clean stop.
    Revoke,
}

impl RegistrarRequest {
    /// What another voter's answer is good for, if the node's own is late.
    pub(crate) fn hedging(self) -> Option<Hedging> {
        match self {
            Self::Renew(_) | Self::Confirm(_) => Some(Hedging::Answer),
            // A registration needs the node's own map.
            Self::Read(_) | Self::Grant(_) => Some(Hedging::Evidence),
            _ => None,
        }
    }
}

/// What the registrar's owner has to do.
#[derive(Clone, PartialEq, Debug)]
pub enum RegistrarAction {
    /// Submit this request, and pass its reply to `on_reply`.
    Submit(RegistrarRequest, MetaRequest),
    /// The node is registered under this session: data cores get it, the lease and their PGs.
    Registered(SessionId),
    /// The session is over: data cores get the next one, and nothing else until it is registered.
    Lost(SessionId),
    /// Data cores may serve until then.
    Authority(Mono),
    /// These slices must not serve.
    Refuse(Vec<RefusedSlice>),
    /// The node cannot continue.
    Fail(ControlError),
    /// The lease is revoked, or could not be.
    Revoked,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RegistrationStage {
    /// The next attempt begins at this time.
    Waiting(Mono),
    Reading,
    Granting,
    Writing,
    /// The registration is committed at `revision`, and gives authority `until` then. The node's view does not show it yet.
    AwaitingView {
        revision: Revision,
        until: Mono,
    },
    Registered {
        revision: Revision,
    },
    /// The node is stopping.
    Left,
}

/// How well the node follows the map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fitness {
    Current,
    /// It keeps the lease that it has, and takes no new one.
    CatchingUp,
    /// It lets its lease run out.
    Stale,
}

pub struct Registrar {
    pub(crate) fitness: Fitness,
    stage: RegistrationStage,
    session: SessionId,
    pub(crate) registration: Registration,
    renewals_in_flight: u32,
    lease: LeaseHolder,
    /// The lease is left to run out.
    is_lapsing: bool,
    /// What the node has to announce in `/live/N`. The registrar adds the session and the slices that are being opened.
    pub(crate) live: Live,
    /// Damaged slices that keep their places, like those that are being opened.
    salvaging: Vec<SliceId>,
    /// What `/live/N` says, or will once the write in flight is applied. `None` if that is unknown.
    published: Option<Live>,
    update_in_flight: bool,
}

impl Registrar {
    pub fn new(config: &ControlConfig, session: SessionId) -> Self {
        Self {
            fitness: Fitness::CatchingUp,
            stage: RegistrationStage::Waiting(Mono(0)),
            session,
            registration: Registration::new(session),
            renewals_in_flight: 0,
            lease: lease_of(config, session),
            is_lapsing: false,
            live: Live::default(),
            salvaging: Vec::new(),
            published: None,
            update_in_flight: false,
        }
    }

    /// The session in use.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// The first session, which names the process.
    pub fn process(&self) -> SessionId {
        self.registration.process()
    }

    /// Whether the node takes part.
    pub fn is_registered(&self) -> bool {
        matches!(self.stage, RegistrationStage::Registered { .. })
    }

    /// Has the node register again. The lease is not revoked: the data cores may serve until it has run out.
    pub(crate) fn stop_renewing(&mut self) {
        if !self.is_lapsing {
            tracing::warn!("a disk is not what the cluster remembers: the node registers again");
            self.is_lapsing = true;
        }
    }

    /// Announces by how many bytes a disk is larger than when it was prepared.
    pub fn set_grown(&mut self, disk: DiskUuid, unused_bytes: u64) {
        self.live.grown.insert(disk, unused_bytes);
        self.live.grown.retain(|_, bytes| *bytes > 0);
    }

    pub fn set_salvaging(&mut self, slices: Vec<SliceId>) {
        self.salvaging = slices;
    }

    /// Does what is due. `live_session` is the one under `/live/N` in the view, and `next_session` was never used.
    pub fn on_tick(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        view_revision: Revision,
        live_session: Option<SessionId>,
        next_session: SessionId,
    ) -> Vec<RegistrarAction> {
        use RegistrationStage::*;

        match self.stage {
            Waiting(until) if now >= until => self.attempt(config, now),
            AwaitingView { revision, until } if view_revision >= revision => {
                self.stage = Registered { revision };
                self.lease.expedite();

                let mut actions =
                    vec![RegistrarAction::Registered(self.session), RegistrarAction::Authority(until)];
                actions.extend(self.on_tick(config, now, view_revision, live_session, next_session));
                actions
            }
            Registered { revision } if view_revision >= revision && live_session != Some(self.session) => {
                self.on_lease_lost(config, now, next_session)
            }
            Registered { .. } | AwaitingView { .. } => {
                let update = self.update_live(config);
                let renewal = self.renew(now);
                update.into_iter().chain(renewal).collect()
            }
            Waiting(_) | Reading | Granting | Writing | Left => Vec::new(),
        }
    }

    /// Takes the next step towards a registration.
    fn attempt(&mut self, config: &ControlConfig, now: Mono) -> Vec<RegistrarAction> {
        match self.registration.advance(config, self.session, now) {
            Ok(Readiness::Read(keys)) => {
                self.stage = RegistrationStage::Reading;
                let submit =
                    |key| RegistrarAction::Submit(RegistrarRequest::Read(key), read(key.name(config.node)));
                keys.into_iter().map(submit).collect()
            }
            Ok(Readiness::AwaitsCores | Readiness::AwaitsView) => self.wait_until(now),
            Ok(Readiness::AwaitsMetadata) => self.retry_later(now),
            Ok(Readiness::Ready { refused }) if self.fitness != Fitness::Current => {
                self.retry_later(now);
                vec![RegistrarAction::Refuse(refused)]
            }
            Ok(Readiness::Ready { refused }) => {
                self.stage = RegistrationStage::Granting;
                let ticket = self.lease.start_renewal(now);
                self.lease.expedite();
                let grant = RegistrarAction::Submit(RegistrarRequest::Grant(ticket), self.lease.request());
                vec![RegistrarAction::Refuse(refused), grant]
            }
            Err(error) => vec![RegistrarAction::Fail(error)],
        }
    }

    fn wait_until(&mut self, until: Mono) -> Vec<RegistrarAction> {
        self.stage = RegistrationStage::Waiting(until);
        Vec::new()
    }

    fn retry_later(&mut self, now: Mono) -> Vec<RegistrarAction> {
        self.wait_until(now.plus_ms(RETRY_MS))
    }

    fn on_lease_lost(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        next_session: SessionId,
    ) -> Vec<RegistrarAction> {
        tracing::warn!(node = %config.node, session = %self.session, "lease lost, registering again");

        let lost_session = std::mem::replace(&mut self.session, next_session);
        if config.planted.has(Bug::KeepSessionAfterLostLease) {
            self.session = lost_session;
        }

        self.registration.forget_records();
        self.published = None;
        self.lease = lease_of(config, self.session);
        self.renewals_in_flight = 0;
        self.is_lapsing = false;
        self.stage = RegistrationStage::Waiting(now);
        vec![RegistrarAction::Lost(self.session)]
    }

    fn renew(&mut self, now: Mono) -> Option<RegistrarAction> {
        let is_suspended = self.is_lapsing || self.fitness == Fitness::Stale;
        if now < self.lease.due() || self.renewals_in_flight >= RENEWALS_MAX || is_suspended {
            return None;
        }
        self.renewals_in_flight += 1;

        let renewal = RegistrarRequest::Renew(self.lease.start_renewal(now));
        Some(RegistrarAction::Submit(renewal, self.lease.request()))
    }

    /// The value for `/live/N`. Slices that are being opened are also listed as failed, for readers that do not know `opening`.
    fn live_record(&self) -> Live {
        let mut live = Live {
            session: self.session,
            first_session: Some(self.process()).filter(|first| *first != self.session),
            opening: self.registration.opening().to_vec(),
            ..self.live.clone()
        };
        live.opening.retain(|slice| !live.failed.contains(slice));
        live.failed.extend(&live.opening);
        live.opening.extend(&self.salvaging);
        live
    }

    /// Rewrites `/live/N` if it is out of date. The key must neither come back to life nor replace that of a later session.
    fn update_live(&mut self, config: &ControlConfig) -> Option<RegistrarAction> {
        let live = self.live_record();
        if self.update_in_flight || self.published.as_ref() == Some(&live) {
            return None;
        }

        let compares = vec![while_live(config.node, self.session)];
        let writes = vec![put_leased(key::live(config.node), &live, self.session)];
        self.published = Some(live);
        self.update_in_flight = true;
        Some(RegistrarAction::Submit(RegistrarRequest::UpdateLive, MetaRequest::Txn { compares, writes }))
    }

    /// Takes a reply. `wall` dates a new cluster, and `next_session` was never used.
    pub fn on_reply(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        wall: WallMs,
        next_session: SessionId,
        request: RegistrarRequest,
        reply: MetaReply,
    ) -> Vec<RegistrarAction> {
        use RegistrarRequest::*;
        use RegistrationStage::{AwaitingView, Granting, Left, Reading, Writing};

        match (request, reply, self.stage) {
            // A late reply must not start another registration.
            (Read(_) | CreateCluster | Renew(_) | Confirm(_), _, Left) => Vec::new(),

            (Read(RegistrationKey::Cluster), MetaReply::Range { items, revision, .. }, _) => {
                match Fetched::<Cluster>::find(&items, key::CLUSTER).record {
                    Some(cluster) if cluster.id != config.cluster => {
                        let error = ControlError::OtherCluster { own: config.cluster, theirs: cluster.id };
                        vec![RegistrarAction::Fail(error)]
                    }
                    Some(_) => self.on_read(config, now, RegistrationKey::Cluster, &items, revision),
                    None => self.create_cluster(config, now, wall),
                }
            }

            // The group does not change, so the reply to an earlier attempt will do.
            (Read(key @ RegistrationKey::Group), MetaReply::Range { items, revision, .. }, _)
            | (Read(key), MetaReply::Range { items, revision, .. }, Reading) => {
                self.on_read(config, now, key, &items, revision)
            }
            (Read(_), _, Reading) => self.retry_later(now),
            (CreateCluster, ..) => self.wait_until(now),

            (Grant(ticket), reply @ MetaReply::Lease { .. }, Granting) => {
                match self.lease.on_reply(now, ticket, &reply) {
                    Renewal::Extended(grant) | Renewal::Lapsed(grant) => self.register(config, grant, now),
                    Renewal::Failed => self.retry_later(now),
                }
            }
            (Register(grant), MetaReply::Applied { revision }, Writing)
                if grant.lease() == self.session.0 =>
            {
                self.stage = AwaitingView { revision, until: self.confirm(config, grant, now) };
                Vec::new()
            }
            // A comparison may have failed, or there are more old copies to drop.
            (Grant(_) | Register(_) | DropOldCopies, _, Granting | Writing) => {
                self.registration.forget_node_records();
                self.retry_later(now)
            }
            // The attempt that sent the request has been given up.
            (Read(_) | Grant(_) | Register(_) | DropOldCopies, ..) => Vec::new(),

            // The session that sent the request has been lost.
            (Renew(ticket), ..) if ticket.lease != self.session.0 => Vec::new(),
            (Confirm(grant), ..) if grant.lease() != self.session.0 => Vec::new(),

            (Renew(ticket), reply @ MetaReply::Lease { .. }, _) => {
                match self.lease.on_reply(now, ticket, &reply) {
                    Renewal::Extended(grant) | Renewal::Lapsed(grant) => {
                        vec![RegistrarAction::Submit(Confirm(grant), read(key::live(config.node)))]
                    }
                    Renewal::Failed => self.on_lease_lost(config, now, next_session),
                }
            }
            (Confirm(grant), MetaReply::Range { items, .. }, _) => {
                self.end_renewal();
                let live = Fetched::<Live>::find(&items, &key::live(config.node)).record;
                if live.is_some_and(|live| live.session == self.session) {
                    vec![RegistrarAction::Authority(self.confirm(config, grant, now))]
                } else {
                    self.on_lease_lost(config, now, next_session)
                }
            }
            (Renew(_) | Confirm(_), ..) => {
                self.end_renewal();
                Vec::new()
            }

            (UpdateLive, reply, _) => {
                self.on_live_updated(&reply);
                Vec::new()
            }
            (Revoke, ..) => vec![RegistrarAction::Revoked],
        }
    }

    /// The store has had `/live/N` with this session since the grant. Returns the end of the authority that this gives.
    fn confirm(&mut self, config: &ControlConfig, grant: LeaseGrant, now: Mono) -> Mono {
        self.lease.resume(grant);

        if config.planted.has(Bug::LeaseWithoutMargin) {
            return now.plus_ms(config.lease_ttl_ms);
        }
        grant.end()
    }

    fn end_renewal(&mut self) {
        self.renewals_in_flight = self.renewals_in_flight.saturating_sub(1);
    }

    fn on_live_updated(&mut self, reply: &MetaReply) {
        holds(self.update_in_flight);
        self.update_in_flight = false;

        if !matches!(reply, MetaReply::Applied { .. }) {
            self.published = None;
        }
    }

    fn on_read(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        key: RegistrationKey,
        items: &[KeyValue],
        revision: Revision,
    ) -> Vec<RegistrarAction> {
        self.registration.on_read(config.node, key, items, revision);
        if self.registration.awaits_reads_beside(key) {
            return Vec::new();
        }

        self.stage = RegistrationStage::Waiting(now);
        self.attempt(config, now)
    }

    /// The founding voters create `/cluster`, and other nodes wait for them.
    fn create_cluster(&mut self, config: &ControlConfig, now: Mono, wall: WallMs) -> Vec<RegistrarAction> {
        if !config.voters.iter().any(|voter| voter.node == config.node) {
            return self.retry_later(now);
        }

        let compares = vec![Compare::ModRevision { key: key::CLUSTER.to_owned(), revision: Revision(0) }];
        let writes = vec![put(key::CLUSTER.to_owned(), &Cluster { id: config.cluster, created_ms: wall.0 })];
        vec![RegistrarAction::Submit(RegistrarRequest::CreateCluster, MetaRequest::Txn { compares, writes })]
    }

    fn register(&mut self, config: &ControlConfig, grant: LeaseGrant, now: Mono) -> Vec<RegistrarAction> {
        let live = self.live_record();
        let action = match self.registration.plan(config, &live, &self.live.failed) {
            RegistrationTxn::Outdated => return self.retry_later(now),
            RegistrationTxn::DropOldCopies(txn) => {
                RegistrarAction::Submit(RegistrarRequest::DropOldCopies, txn)
            }
            RegistrationTxn::Register(txn) => RegistrarAction::Submit(RegistrarRequest::Register(grant), txn),
        };

        self.published = Some(live);
        self.stage = RegistrationStage::Writing;
        vec![action]
    }

    /// Ends the lease, so that others take over at once.
    pub fn leave(&mut self) -> RegistrarAction {
        use RegistrationStage::*;

        match std::mem::replace(&mut self.stage, Left) {
            Writing | AwaitingView { .. } | Registered { .. } => RegistrarAction::Submit(
                RegistrarRequest::Revoke,
                MetaRequest::LeaseRevoke { lease: self.session.0 },
            ),
            Waiting(_) | Reading | Granting | Left => RegistrarAction::Revoked,
        }
    }
}

/// A linearizable read of one key.
fn read(key: String) -> MetaRequest {
    MetaRequest::Range { prefix: key, limit: 1 }
}

fn lease_of(config: &ControlConfig, session: SessionId) -> LeaseHolder {
    LeaseHolder::new(session.0, LeaseTerms { ttl_ms: config.lease_ttl_ms, renew_ms: config.lease_renew_ms })
}
