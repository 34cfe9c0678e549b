//! How a node comes to take part and keeps its authority.
//!
//! ```text
//! asking ──> waiting for slices ──> asking about disks ──> lease ──> writing /nodes/N and /live/N ──> waiting for the view ──> registered
//!                                     ^                                                                  │
//!                                     └──────────────────── lease lost: a new session ───────────────────┘
//! ```
//! Authority is counted from the moment a renewal was sent, less a margin for drift, and only when a
//! linearizable read after the renewal still finds `/live/N` with this session: a lease that had run out
//! and was created again by the renewal itself gives none, because the key went with the old one.

use crate::claims::{Answers, Generations, OldCopies, Refusal};
use crate::config::{ControlConfig, ControlError, DRIFT_MARGIN_PERCENT};
use crate::planted::Bug;
use consensus::{GROUP_KEY, Group};
use placement::{Announcement, Cluster, Disk, FailureReason, Live, Node, key};
use reactor::{Mono, WallMs};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue, MetaReply, MetaRequest, Write};
use wire::{DiskUuid, Revision, SessionId, SliceId};

/// Pause after a failed step, in milliseconds.
pub(crate) const RETRY_MS: u64 = 20;
/// Renewals on their way at once: more are not worth sending, the first to succeed does it.
const RENEWALS_MAX: u32 = 4;

/// What an answer belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    /// `Range` of `/cluster`.
    Cluster,
    /// `Txn` creating it.
    CreateCluster,
    /// `Range` of `/group`.
    Group,
    /// `Range` of the node's record.
    Node,
    /// `Range` of the node's liveness.
    Live,
    /// `Range` of what is known of a disk.
    Disk(DiskUuid),
    /// `LeaseKeep` before the registration, sent then.
    Grant(Mono),
    /// The registration.
    Register(Mono),
    /// Before it, `Txn` by which disks that have gone back in time are in sync no more: one of several.
    Leave,
    /// A renewal, sent then.
    Renew(Mono, SessionId),
    /// The read that confirms it.
    Confirm(Mono, SessionId),
    /// `/live/N` with other failed or full slices, or saying that the node leaves.
    News,
    /// `LeaseRevoke` of a clean stop.
    Revoke,
}

/// What the owner is to do.
#[derive(Clone, PartialEq, Debug)]
pub enum RegistrarAction {
    /// Submit; the answer goes to `on_reply` with the same `Ask`.
    Submit(Ask, MetaRequest),
    /// The node is registered under this session: data cores get it, the lease and their PGs.
    Registered(SessionId),
    /// The session is over: data cores get the next one, and nothing else until it is registered.
    Lost(SessionId),
    /// Data cores may serve until then.
    Authority(Mono),
    /// These slices must not serve, and why.
    Refuse(Vec<(SliceId, FailureReason)>),
    /// The node cannot continue.
    Fail(ControlError),
    /// The lease is revoked, or could not be.
    Revoked,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RegistrationStage {
    Asking,
    Waiting(Mono),
    Granting,
    Writing,
    AwaitingView { revision: Revision, until: Mono },
    Registered { revision: Revision },
    Left,
}

impl Default for RegistrationStage {
    fn default() -> Self {
        Self::Waiting(Mono(0))
    }
}

#[derive(Default)]
pub struct Registrar {
    pub(crate) step: RegistrationStage,
    pub(crate) session: SessionId,
    /// The first session: it names the process.
    pub(crate) process: SessionId,
    cluster_known: bool,
    /// The metadata group, when it was asked for, and when there is one: an older version's has no name.
    pub(crate) group: Option<Option<Group>>,
    pub(crate) node: Option<(Option<KeyValue>, Revision)>,
    pub(crate) live: Option<(Option<Live>, Revision)>,
    pub(crate) disks: Answers,
    /// The metadata store's revision when it answered about them.
    pub(crate) heard: Revision,
    pub(crate) old: OldCopies,
    /// The traits to write for its disks, if any are to be, and the revision that they were planned from.
    pub(crate) traits: BTreeMap<DiskUuid, (Revision, Option<(Compare, Write)>)>,
    /// Disks whose slices the data cores were told to give up.
    pub(crate) refused: Vec<DiskUuid>,
    /// Since when another process is alive in this one's place.
    pub(crate) twin_since: Option<Mono>,
    renewals: u32,
    next_renewal: Mono,
    /// The record to publish, once the data cores are ready.
    pub(crate) record: Option<Node>,
    pub(crate) generations: Generations,
    /// The slices of the disks that were not open when `generations` were taken.
    unopened: Vec<SliceId>,
    /// Damaged slices that keep their places, like those that are being opened.
    pub(crate) salvaging: Vec<SliceId>,
    /// The lease is left to run out.
    is_lapsing: bool,
    /// What `/live/N` is to say, apart from the session.
    pub(crate) news: Live,
    /// What `/live/N` says.
    written: Option<Live>,
    news_in_flight: bool,
}

impl Registrar {
    /// Before anything.
    pub fn new(session: SessionId) -> Self {
        Self { session, process: session, ..Self::default() }
    }

    /// The session in use.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// The first session of this process.
    pub fn process(&self) -> SessionId {
        self.process
    }

    /// Whether the node takes part.
    pub fn is_registered(&self) -> bool {
        matches!(self.step, RegistrationStage::Registered { .. })
    }

    /// All data cores listen, and all slices but the `unopened` ones are open or have failed.
    pub fn ready(&mut self, record: Node, generations: Generations, unopened: Vec<SliceId>) {
        self.record = Some(record);
        self.generations = generations;
        self.unopened = unopened;
    }

    /// Whether `generations` say how far a disk has come.
    pub(crate) fn can_judge(&self, disk: &Disk) -> bool {
        !disk.slices.iter().any(|slice| self.unopened.contains(&slice.id))
    }

    /// Whether the registration leaves it to `opening` to judge and claim a disk.
    pub(crate) fn is_opening(&self, disk: &Disk) -> bool {
        disk.slices.iter().any(|slice| self.news.opening.contains(&slice.id))
    }

    /// Lets a disk serve, as far as its slices have not failed.
    pub(crate) fn end_opening(&mut self, disk: &Disk) {
        self.news.opening.retain(|opening| disk.slices.iter().all(|slice| slice.id != *opening));
    }

    /// Has the node register again. The lease is not revoked: the data cores may serve until it has run out.
    pub(crate) fn stop_renewing(&mut self) {
        if !std::mem::replace(&mut self.is_lapsing, true) {
            tracing::warn!("a disk is not what the cluster remembers: the node registers again");
        }
    }

    /// By how many bytes a disk is larger than when it was prepared.
    pub fn set_grown(&mut self, disk: DiskUuid, unused_bytes: u64) {
        self.news.grown.insert(disk, unused_bytes);
        self.news.grown.retain(|_, bytes| *bytes > 0);
    }

    /// Does what is due. `seen` is the view's revision, `live` the session under `/live/N` in it.
    pub fn on_tick(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        seen: Revision,
        live: Option<SessionId>,
        fresh: SessionId,
    ) -> Vec<RegistrarAction> {
        match self.step {
            RegistrationStage::Waiting(until) if now >= until => self.ask(config, now),
            RegistrationStage::AwaitingView { revision, until } if seen >= revision => {
                self.step = RegistrationStage::Registered { revision };
                self.next_renewal = now;
                let mut todo =
                    vec![RegistrarAction::Registered(self.session), RegistrarAction::Authority(until)];
                todo.extend(self.on_tick(config, now, seen, live, fresh));
                todo
            }
            RegistrationStage::Registered { revision } if seen >= revision && live != Some(self.session) => {
                self.lost(config, now, fresh)
            }
            RegistrationStage::Registered { .. } | RegistrationStage::AwaitingView { .. } => {
                self.renew(config, now)
            }
            _ => Vec::new(),
        }
    }

    fn ask(&mut self, config: &ControlConfig, now: Mono) -> Vec<RegistrarAction> {
        let range = |key: String| MetaRequest::Range { prefix: key, limit: 1 };
        if self.is_new() {
            self.step = RegistrationStage::Asking;
            let mut todo = Vec::new();
            if !self.cluster_known {
                todo.push(RegistrarAction::Submit(Ask::Cluster, range(key::CLUSTER.to_owned())));
            }
            if self.group.is_none() {
                todo.push(RegistrarAction::Submit(Ask::Group, range(GROUP_KEY.to_owned())));
            }
            todo.push(RegistrarAction::Submit(Ask::Node, range(key::node(config.node))));
            todo.push(RegistrarAction::Submit(Ask::Live, range(key::live(config.node))));
            self.node = None;
            self.live = None;
            self.disks.clear();
            return todo;
        }
        if self.record.is_none() {
            self.step = RegistrationStage::Waiting(now);
            return Vec::new();
        }
        if let Some(todo) = self.wait_for_twin(config, now) {
            return todo;
        }
        let unknown: Vec<DiskUuid> =
            self.all_disks().map(|disk| disk.uuid).filter(|disk| !self.disks.contains_key(disk)).collect();
        if !unknown.is_empty() {
            self.step = RegistrationStage::Asking;
            let asked = |disk| RegistrarAction::Submit(Ask::Disk(disk), range(key::disk(disk)));
            return unknown.into_iter().map(asked).collect();
        }
        // A disk that opens from here on is not part of this registration: the checks below would have missed it.
        self.news.opening.clone_from(&self.unopened);
        let old = self.old_slices(config);
        let traits_are_stale = self.traits.values().any(|(seen, _)| *seen < self.heard);
        if traits_are_stale || !old.is_empty() && !self.old.knows(&old, self.heard) {
            self.step = RegistrationStage::Waiting(now.plus_ms(RETRY_MS));
            return Vec::new();
        }
        let refused = self.refused(config);
        let own = self.record.as_ref().map_or(0, |record| record.disks.len());
        // A node without a disk that may serve may still be needed as a voter: were it to stop, an administrator who
        // puts back copies of the disks of most nodes would find the whole cluster dumb. One that was given only other
        // nodes' disks has the wrong configuration.
        let theirs =
            |refusal: &Refusal| matches!(refusal, Refusal::OtherNode { .. } | Refusal::OtherGroup { .. });
        if own > 0 && refused.iter().filter(|(_, refusal)| theirs(refusal)).count() == own {
            let why: Vec<String> = refused.iter().map(|(_, refusal)| refusal.to_string()).collect();
            return vec![RegistrarAction::Fail(ControlError::Disks(why.join("; ")))];
        }
        self.refused = refused.iter().map(|(disk, _)| disk.uuid).collect();
        let slices = refused.iter().flat_map(|(disk, refusal)| {
            disk.slices.iter().map(move |slice| (slice.id, refusal.reason(&config.problems)))
        });
        let mut todo = vec![RegistrarAction::Refuse(slices.collect())];
        self.step = RegistrationStage::Granting;
        let keep = MetaRequest::LeaseKeep { lease: self.session.0, ttl_ms: config.lease_ttl_ms };
        todo.push(RegistrarAction::Submit(Ask::Grant(now), keep));
        todo
    }

    /// Whether something is still to be asked.
    fn is_new(&self) -> bool {
        !self.cluster_known || self.group.is_none() || self.node.is_none() || self.live.is_none()
    }

    fn lost(&mut self, config: &ControlConfig, now: Mono, fresh: SessionId) -> Vec<RegistrarAction> {
        tracing::warn!(node = %config.node, session = %self.session, "lease lost, registering again");
        if !config.planted.has(Bug::KeepSessionAfterLostLease) {
            self.session = fresh;
        }
        self.node = None;
        self.live = None;
        self.disks.clear();
        self.written = None;
        self.renewals = 0;
        self.is_lapsing = false;
        self.step = RegistrationStage::Waiting(now);
        vec![RegistrarAction::Lost(self.session)]
    }

    fn renew(&mut self, config: &ControlConfig, now: Mono) -> Vec<RegistrarAction> {
        let mut todo = Vec::new();
        if self.written.as_ref() != Some(&self.live_now()) && !self.news_in_flight {
            todo.extend(self.write_news(config));
        }
        if now >= self.next_renewal && self.renewals < RENEWALS_MAX && !self.is_lapsing {
            self.renewals += 1;
            self.next_renewal = now.plus_ms(config.lease_renew_ms);
            let request = MetaRequest::LeaseKeep { lease: self.session.0, ttl_ms: config.lease_ttl_ms };
            todo.push(RegistrarAction::Submit(Ask::Renew(now, self.session), request));
        }
        todo
    }

    fn live_now(&self) -> Live {
        let mut live =
            Live { session: self.session, announcement: Announcement::of_this_build(), ..self.news.clone() };
        live.opening.retain(|slice| !live.failed.contains(slice));
        live.failed.extend(&live.opening);
        live.opening.extend(&self.salvaging);
        live
    }

    /// The value of `/live/N`, which counts as written from now on.
    pub(crate) fn live_value(&mut self) -> Option<String> {
        let live = self.written.insert(self.live_now());
        serde_json::to_string(live).ok()
    }

    /// Only while the key is this session's: it must neither come back to life nor, held up on its way,
    /// replace that of a later session.
    fn write_news(&mut self, config: &ControlConfig) -> Option<RegistrarAction> {
        let key = key::live(config.node);
        let value = self.live_value()?;
        self.news_in_flight = true;
        let lease = self.session.0;
        let compares = vec![Compare::Bound { key: key.clone(), lease }];
        let writes = vec![Write::Put { key, value, lease: Some(lease) }];
        Some(RegistrarAction::Submit(Ask::News, MetaRequest::Txn { compares, writes }))
    }

    /// End of the authority that a renewal sent at `sent` gives.
    fn until(config: &ControlConfig, sent: Mono, now: Mono) -> Mono {
        if config.planted.has(Bug::LeaseWithoutMargin) {
            return now.plus_ms(config.lease_ttl_ms);
        }
        sent.plus_ms(authority_ms(config.lease_ttl_ms))
    }

    /// An answer. `wall` dates a new cluster, `fresh` is a session that was never used.
    pub fn on_reply(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        wall: WallMs,
        fresh: SessionId,
        ask: Ask,
        reply: MetaReply,
    ) -> Vec<RegistrarAction> {
        let retry = RegistrationStage::Waiting(now.plus_ms(RETRY_MS));
        match (ask, reply) {
            (Ask::Cluster, MetaReply::Range { items, .. }) => self.on_cluster(config, now, wall, items),
            (Ask::CreateCluster, _) => {
                self.step = RegistrationStage::Waiting(now);
                Vec::new()
            }
            (Ask::Group, MetaReply::Range { items, .. }) => {
                self.group = Some(exactly(items, GROUP_KEY).0.and_then(|item| Group::parse(&item.value)));
                self.on_asked(config, now)
            }
            (Ask::Node, MetaReply::Range { items, .. }) if self.step == RegistrationStage::Asking => {
                self.node = Some(exactly(items, &key::node(config.node)));
                self.on_asked(config, now)
            }
            (Ask::Live, MetaReply::Range { items, .. }) if self.step == RegistrationStage::Asking => {
                self.live = Some(parsed(items, &key::live(config.node)));
                self.on_asked(config, now)
            }
            (Ask::Disk(disk), MetaReply::Range { items, revision, .. })
                if self.step == RegistrationStage::Asking =>
            {
                self.heard = self.heard.max(revision);
                self.disks.insert(disk, parsed(items, &key::disk(disk)));
                if self.all_disks().all(|disk| self.disks.contains_key(&disk.uuid)) {
                    self.step = RegistrationStage::Waiting(now);
                    return self.ask(config, now);
                }
                Vec::new()
            }
            (Ask::Grant(sent), MetaReply::Lease { ttl_ms }) if self.step == RegistrationStage::Granting => {
                let next = if ttl_ms > 0 { self.register(config, sent) } else { None };
                if next.is_none() {
                    self.step = retry;
                }
                next.into_iter().collect()
            }
            (Ask::Register(sent), MetaReply::Applied { revision })
                if self.step == RegistrationStage::Writing =>
            {
                self.step =
                    RegistrationStage::AwaitingView { revision, until: Self::until(config, sent, now) };
                Vec::new()
            }
            (Ask::Renew(sent, session), MetaReply::Lease { ttl_ms }) if session == self.session => {
                if ttl_ms == 0 {
                    return self.lost(config, now, fresh);
                }
                let request = MetaRequest::Range { prefix: key::live(config.node), limit: 1 };
                vec![RegistrarAction::Submit(Ask::Confirm(sent, session), request)]
            }
            (Ask::Confirm(sent, session), MetaReply::Range { items, .. }) if session == self.session => {
                self.renewals = self.renewals.saturating_sub(1);
                let (live, _) = parsed::<Live>(items, &key::live(config.node));
                if live.is_some_and(|live| live.session == session) {
                    vec![RegistrarAction::Authority(Self::until(config, sent, now))]
                } else {
                    self.lost(config, now, fresh)
                }
            }
            (Ask::Renew(_, session) | Ask::Confirm(_, session), _) => {
                if session == self.session {
                    self.renewals = self.renewals.saturating_sub(1);
                }
                Vec::new()
            }
            (Ask::News, reply) => {
                self.news_in_flight = false;
                if !matches!(reply, MetaReply::Applied { .. }) {
                    self.written = None; // tried again
                }
                Vec::new()
            }
            (Ask::Revoke, _) => vec![RegistrarAction::Revoked],
            (Ask::Cluster | Ask::Group | Ask::Node | Ask::Live | Ask::Disk(_), _) => {
                if self.step == RegistrationStage::Asking {
                    self.step = retry;
                }
                Vec::new()
            }
            (Ask::Grant(_) | Ask::Register(_) | Ask::Leave, _) => {
                if matches!(self.step, RegistrationStage::Granting | RegistrationStage::Writing) {
                    // A comparison may have failed, or there is more to leave: look again.
                    (self.node, self.live) = (None, None);
                    self.step = retry;
                }
                Vec::new()
            }
        }
    }

    fn on_cluster(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        wall: WallMs,
        items: Vec<KeyValue>,
    ) -> Vec<RegistrarAction> {
        match parsed::<Cluster>(items, key::CLUSTER).0 {
            Some(cluster) if cluster.id == config.cluster => {
                self.cluster_known = true;
                self.on_asked(config, now)
            }
            Some(cluster) => {
                let (own, theirs) = (config.cluster, cluster.id);
                vec![RegistrarAction::Fail(ControlError::OtherCluster { own, theirs })]
            }
            None if config.voters.iter().any(|voter| voter.node == config.node) => {
                let cluster = Cluster { id: config.cluster, created_ms: wall.0 };
                let Ok(value) = serde_json::to_string(&cluster) else { return Vec::new() };
                let key = key::CLUSTER.to_owned();
                let compares = vec![Compare::ModRevision { key: key.clone(), revision: Revision(0) }];
                let writes = vec![Write::Put { key, value, lease: None }];
                vec![RegistrarAction::Submit(Ask::CreateCluster, MetaRequest::Txn { compares, writes })]
            }
            None => {
                // The voters are about to create it.
                self.step = RegistrationStage::Waiting(now.plus_ms(RETRY_MS));
                Vec::new()
            }
        }
    }

    fn on_asked(&mut self, config: &ControlConfig, now: Mono) -> Vec<RegistrarAction> {
        if self.is_new() {
            return Vec::new();
        }
        self.step = RegistrationStage::Waiting(now);
        self.ask(config, now)
    }

    /// Ends the lease, so that others take over at once.
    pub fn leave(&mut self) -> RegistrarAction {
        let was_registered = matches!(
            self.step,
            RegistrationStage::Registered { .. }
                | RegistrationStage::AwaitingView { .. }
                | RegistrationStage::Writing
        );
        self.step = RegistrationStage::Left;
        if was_registered {
            RegistrarAction::Submit(Ask::Revoke, MetaRequest::LeaseRevoke { lease: self.session.0 })
        } else {
            RegistrarAction::Revoked
        }
    }
}

/// A key among those that begin like it, and its revision: 0 if it is not there.
fn exactly(items: Vec<KeyValue>, key: &str) -> (Option<KeyValue>, Revision) {
    let item = items.into_iter().find(|item| item.key == key);
    let revision = item.as_ref().map_or(Revision(0), |item| item.mod_revision);
    (item, revision)
}

/// The same with its value, if that can be read.
fn parsed<T: serde::de::DeserializeOwned>(items: Vec<KeyValue>, key: &str) -> (Option<T>, Revision) {
    let (item, revision) = exactly(items, key);
    (item.and_then(|item| serde_json::from_str(&item.value).ok()), revision)
}

/// How much of a lease its owner uses.
fn authority_ms(ttl_ms: u64) -> u64 {
    ttl_ms * (100 - DRIFT_MARGIN_PERCENT) / 100
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{LEASE_RENEW_MS, LEASE_TTL_MS, TICK_MS};

    #[test]
    fn authority_ends_first_on_slewed_clocks_and_outlasts_two_lost_renewals() {
        let authority = authority_ms(LEASE_TTL_MS);
        let (slowed_owner, hastened_leader) = (authority * 12 / 11, LEASE_TTL_MS * 12 / 13);
        assert!(
            slowed_owner < hastened_leader,
            "serves for {slowed_owner} ms, replaced after {hastened_leader}"
        );
        assert!(authority > 3 * LEASE_RENEW_MS + TICK_MS);
    }
}
