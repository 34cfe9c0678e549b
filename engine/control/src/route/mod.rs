//! The node's route to the metadata store: its own voter, or a connection to that of another node.
//!
//! `voters` changes between the two as the group does, and `detour` when the node's own voter is worse than another. `links` has the
//! connections. `staleness` notices a route that answers but brings no map, and `resignation` a leader that should not lead.
//!
//! # Invariant
//!
//! The node has at most one `MetaNode`: as its source, or on standby.

mod detour;
mod links;
mod own_group;
mod resignation;
mod staleness;
mod voters;

pub(crate) use detour::Hedging;
pub(crate) use links::{Uplink, UplinkEvent};
pub(crate) use voters::Handover;

use crate::config::{Awaited, ControlConfig, Voter};
use crate::decide::NodeFacts;
use crate::identity::NodeIdentity;
use crate::periods::LOG_REPEAT_MS;
use crate::restored::copies::MetaCopy;
use consensus::{Group, MetaNode};
use detour::Detour;
use links::{Link, LinkEvent, PortLoss};
use own_group::OwnGroup;
use reactor::session::Refusal;
use reactor::{CloseReason, ConnId, Env, Frame, LoopStep, Mono};
use resignation::Resignation;
use staleness::Staleness;
use std::rc::Rc;
use std::sync::Arc;
use wire::access::{Denial, Key};
use wire::control::{ControlMsg, MetaReply, MetaRequest};
use wire::{NodeId, Revision, Status};

/// Where requests go and the map comes from.
#[derive(Default)]
enum Source {
    /// Before the start.
    #[default]
    None,
    /// The node's own voter.
    Voter(Box<MetaNode>),
    /// A connection to another node's voter.
    Remote(Box<Uplink>),
}

/// What a frame has meant to the route.
pub(crate) enum RouteInput {
    /// It has come on another connection.
    Foreign,
    Handled,
    /// Another voter has answered the request with this ticket.
    Reply(u64, MetaReply),
}

#[derive(Default)]
pub(crate) struct MetaRoute {
    source: Source,
    /// This node's member of the metadata group, while that is not the source.
    standby: Option<Box<MetaNode>>,
    /// The connections to the other members.
    links: Vec<Link>,
    /// The revision of the voters that the uplink knows. `None` if its list has to be refreshed anyway.
    voters_seen: Option<Revision>,
    own_group: OwnGroup,
    detour: Detour,
    staleness: Staleness,
    resignation: Resignation,
    port_loss: PortLoss,
    /// The member waits until `StatusInner::diverged` is saved.
    is_saving_diverged: bool,
    /// When a refusal by a voter may be logged next.
    log_denial_at: Mono,
    /// See `Identity::barred`.
    pub(crate) barred: Rc<[NodeId]>,
}

impl MetaRoute {
    /// The node's own voter, if it is the source.
    pub(crate) fn voter(&self) -> Option<&MetaNode> {
        if let Source::Voter(node) = &self.source { Some(node) } else { None }
    }

    pub(crate) fn voter_mut(&mut self) -> Option<&mut MetaNode> {
        if let Source::Voter(node) = &mut self.source { Some(node) } else { None }
    }

    pub(crate) fn standby_mut(&mut self) -> Option<&mut MetaNode> {
        self.standby.as_deref_mut()
    }

    /// This node's member of the group, whether it is the source or not.
    pub(crate) fn member(&self) -> Option<&MetaNode> {
        self.voter().or(self.standby.as_deref())
    }

    pub(crate) fn member_mut(&mut self) -> Option<&mut MetaNode> {
        match &mut self.source {
            Source::Voter(node) => Some(node),
            _ => self.standby.as_deref_mut(),
        }
    }

    pub(crate) fn uplink(&self) -> Option<&Uplink> {
        if let Source::Remote(uplink) = &self.source { Some(uplink) } else { None }
    }

    pub(crate) fn uplink_mut(&mut self) -> Option<&mut Uplink> {
        if let Source::Remote(uplink) = &mut self.source { Some(uplink) } else { None }
    }

    /// The group as the metadata describes it.
    pub(crate) fn group(&self) -> Option<&Group> {
        self.own_group.record().map(|group| &**group)
    }

    /// What the voter's region has left for new keys.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.voter()?.room_bytes()
    }

    pub(crate) fn is_on_detour(&self) -> bool {
        self.detour.is_active()
    }

    /// See `staleness`.
    pub(crate) fn is_stale(&self) -> bool {
        self.staleness.is_stale()
    }

    /// Something of the map has arrived.
    pub(crate) fn on_progress(&mut self) {
        self.staleness.on_progress();
    }

    /// A read has shown a revision that the mirror lacks.
    pub(crate) fn on_newer_revision(&mut self) {
        self.staleness.on_newer_revision();
    }

    /// Who this node is in its hellos. `key` is the one that it authenticates with.
    pub(crate) fn identity(&self, facts: NodeFacts<'_>, key: Option<Key>, now: Mono) -> NodeIdentity {
        NodeIdentity {
            cluster: facts.config.cluster,
            node: facts.config.node,
            session: facts.session,
            group: self.own_group.record().cloned(),
            group_id: self.own_group.id(facts.config),
            key,
            lacks_metadata: self.own_group.has_waited_long(now) || self.is_stale(),
            barred: Rc::clone(&self.barred),
        }
    }

    /// What a node waits for that is ready itself.
    pub(crate) fn obstacle(&self, config: &ControlConfig) -> Awaited {
        if let Some(error) = self.voter().and_then(MetaNode::fault) {
            return Awaited::Region(error);
        }

        let voters: Vec<Voter> = match &self.source {
            Source::Voter(node) if node.leader().is_none() => {
                self.links.iter().filter(|link| !link.is_up()).map(|link| link.voter()).collect()
            }
            Source::Remote(uplink) if !uplink.is_up() => config.voters.clone(),
            _ => Vec::new(),
        };
        if voters.is_empty() { Awaited::Metadata } else { Awaited::Voters(voters) }
    }

    /// Sends a request on its way. Returns false if there is no source yet.
    #[must_use]
    pub(crate) fn submit(
        &mut self,
        env: &mut dyn Env,
        facts: NodeFacts<'_>,
        ticket: u64,
        request: MetaRequest,
        hedging: Option<Hedging>,
    ) -> bool {
        match &mut self.source {
            Source::Voter(node) => {
                if let Some(hedging) = hedging {
                    self.detour.watch(ticket, hedging, &request);
                }
                node.submit(env, ticket, request);
                self.hedge_own_voter(env, facts);
            }
            Source::Remote(uplink) => uplink.submit(env, ticket, request),
            Source::None => return false,
        }
        true
    }

    /// Takes a reply of the node's own member. Returns whether the requester is to get it.
    pub(crate) fn on_own_reply(&mut self, ticket: u64, reply: &MetaReply) -> bool {
        self.detour.on_own_reply(ticket, reply)
    }

    /// Returns whether a link to that member has taken the message.
    pub(crate) fn send_to_member(
        &mut self,
        env: &mut dyn Env,
        facts: NodeFacts<'_>,
        to: NodeId,
        msg: &ControlMsg,
    ) -> bool {
        self.link_to(facts, to).is_some_and(|link| link.send(env, msg))
    }

    /// Passes on that a data core could not reach a node. It is only a hint, and may be lost.
    pub(crate) fn report_unreachable(&self, env: &mut dyn Env, node: NodeId) {
        match &self.source {
            Source::Voter(voter) => {
                if let Some(link) = self.links.iter().find(|link| Some(link.peer()) == voter.leader()) {
                    link.send(env, &ControlMsg::Refused { node });
                }
            }
            Source::Remote(uplink) => uplink.report_unreachable(env, node),
            Source::None => {}
        }
    }

    /// Ends the connections that this node has opened to another.
    pub(crate) fn drop_links_to(&mut self, env: &mut dyn Env, node: NodeId) {
        for link in self.links.iter_mut().filter(|link| link.peer() == node) {
            link.drop_connection(env);
        }
        if let Some(uplink) = self.uplink_mut().filter(|uplink| uplink.peer() == node) {
            uplink.try_next_voter(env);
        }
    }

    pub(crate) fn set_key(&mut self, env: &mut dyn Env, key: Option<Key>) {
        for link in &mut self.links {
            link.set_key(env, key);
        }
        if let Some(uplink) = self.uplink_mut() {
            uplink.set_key(env, key);
        }
    }

    /// `is_follower` says whether a node's uplink is subscribed here.
    pub(crate) fn on_tick(
        &mut self,
        env: &mut dyn Env,
        facts: NodeFacts<'_>,
        step: LoopStep,
        is_follower: impl Fn(NodeId) -> bool,
    ) {
        for link in &mut self.links {
            link.on_tick(env);
        }

        if let Some(uplink) = self.uplink_mut() {
            uplink.on_tick(env);
            // Two former voters that followed each other would never get another change.
            if is_follower(uplink.peer()) {
                uplink.try_next_voter(env);
            }
        }

        if let Some(node) = self.member_mut() {
            node.on_tick(env);
        }
        self.tick_detour(env, facts, step);
        self.prune_links(env);
        self.tick_staleness(env.now(), step);
    }

    fn tick_detour(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>, step: LoopStep) {
        let is_route_late = self.uplink().is_some_and(|uplink| uplink.is_late(env.now()));
        self.detour.on_tick(env, step, self.standby.as_deref_mut(), is_route_late);

        self.hedge_own_voter(env, facts);
        if let Source::Voter(own) = &self.source {
            self.detour.probe_faster_voters(env, own, &self.links);
        }
    }

    fn tick_staleness(&mut self, now: Mono, step: LoopStep) {
        let is_current = match &self.source {
            Source::Voter(node) => !self.detour.is_outrun(node),
            Source::Remote(uplink) => uplink.is_current(now),
            Source::None => true,
        };
        if is_current {
            self.staleness.on_progress();
        }
        self.staleness.on_tick(step.ran_ms());
    }

    /// Has a leader hand over where another would do better, and end the leases of voters whose processes are gone.
    pub(crate) fn tick_leadership(&mut self, env: &dyn Env, facts: NodeFacts<'_>) {
        let own = match &mut self.source {
            Source::Voter(node) => Some(node),
            _ => self.standby.as_mut(),
        };
        let Some(own) = own else { return };
        if self.port_loss.sample(env, &self.links) && own.is_serving() {
            self.resignation.on_loss(env.now());
        }
        self.resignation.on_tick(facts.view, facts.config.node, own, env.now());

        // The clients of a voter whose process is gone should not wait for the election and then for a whole lease.
        for link in self.links.iter().filter(|link| link.is_refused()) {
            if let Some(live) = facts.view.live().get(&link.peer()) {
                own.backdate_lease(live.session.0);
            }
        }
    }

    pub(crate) fn on_connected(&mut self, env: &mut dyn Env, me: &NodeIdentity, conn: ConnId) {
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            link.on_connected(env, me);
        } else if let Some(uplink) = self.uplink_mut().filter(|uplink| uplink.owns(conn)) {
            uplink.on_connected(env, me, conn);
        }
    }

    pub(crate) fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        if let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) {
            let is_gone = link.on_closed(env, reason);
            let peer = link.peer();
            if is_gone && let Some(node) = self.member_mut() {
                node.on_peer_gone(env, peer);
            }
        } else if let Some(uplink) = self.uplink_mut().filter(|uplink| uplink.owns(conn)) {
            uplink.on_closed(env, conn, reason);
        }
    }

    pub(crate) fn on_frame(
        &mut self,
        env: &mut dyn Env,
        config: &ControlConfig,
        me: &NodeIdentity,
        conn: ConnId,
        frame: &Frame,
    ) -> RouteInput {
        let Some(link) = self.links.iter_mut().find(|link| link.owns(conn)) else {
            let Some(uplink) = self.uplink_mut().filter(|uplink| uplink.owns(conn)) else {
                return RouteInput::Foreign;
            };
            uplink.on_frame(env, me, conn, frame);
            return RouteInput::Handled;
        };

        let voter = link.peer();
        match link.on_frame(env, me, frame) {
            LinkEvent::Refused(refusal) => self.log_refusal(config, env.now(), voter, refusal),
            LinkEvent::Message(ControlMsg::Raft { bytes }) => self.on_raft_message(env, voter, &bytes),
            LinkEvent::Message(ControlMsg::MetaReply { ticket, reply }) => {
                if self.detour.on_hedged_reply(voter, ticket, &reply) {
                    return RouteInput::Reply(ticket, reply);
                }
            }
            // Raft and the detour repeat what they could not send.
            LinkEvent::Message(_) | LinkEvent::Up | LinkEvent::Nothing => {}
        }
        RouteInput::Handled
    }

    pub(crate) fn on_raft_message(&mut self, env: &mut dyn Env, from: NodeId, bytes: &[u8]) {
        if let Some(node) = self.member_mut() {
            node.on_message(env, from, bytes);
        }
    }

    pub(crate) fn log_refusal(&mut self, config: &ControlConfig, now: Mono, voter: NodeId, refusal: Refusal) {
        match refusal {
            // The voter has not found this node's secret among its own, and cannot tell yet whether it is a key.
            Refusal::Refused(Status::NoMetadata) => self.log_denial(now, voter, Denial::UnknownKey),
            Refusal::Refused(status) => tracing::error!(%voter, %status, "a voter refuses this node"),
            Refusal::Denied(why, _) => self.log_denial(now, voter, why),
            Refusal::OtherCluster(theirs) => {
                tracing::error!(%voter, %theirs, "a voter belongs to another cluster")
            }
            Refusal::OtherGroup(theirs) => self.own_group.log_foreign_voter(config, now, voter, theirs),
            // The link has logged what else a person can fix.
            _ => {}
        }
    }

    /// Logs that a voter does not let this node in.
    pub(crate) fn log_denial(&mut self, now: Mono, voter: NodeId, why: Denial) {
        if now >= self.log_denial_at {
            self.log_denial_at = now.plus_ms(LOG_REPEAT_MS);
            tracing::error!(
                %voter, %why,
                "this node and a voter have different secrets. The one that has lost its file `secret`, or has missed a change, \
                 gets it again with `drystone cluster join HOST --token TOKEN`"
            );
        }
    }

    /// The member has committed changes that the others have lost. It gives up its region only when these keys are saved in a file.
    pub(crate) fn on_diverged(&mut self, config: &ControlConfig, copy: MetaCopy) {
        tracing::error!(
            node = %config.node, revision = %copy.revision,
            "the other voters have forgotten committed changes of the metadata: this node saves its state, and then takes theirs"
        );
        config.status.set(|status| status.diverged = Some(Arc::new(copy)));
        self.is_saving_diverged = true;
    }

    /// Lets the member continue once its diverged keys are saved. Returns the file that the node is to report.
    pub(crate) fn poll_diverged(&mut self, env: &mut dyn Env, config: &ControlConfig) -> Option<String> {
        let status = config.status.lock();
        let file = status.diverged_file.clone();
        let is_saved = self.is_saving_diverged && status.diverged.is_none();
        drop(status);

        // Only the leap's record, which comes with the fill, tells whether this process has seen any of the lost changes.
        if is_saved {
            self.is_saving_diverged = false;
            if let Some(node) = self.member_mut() {
                node.release_region(env);
            }
        }
        file
    }
}
