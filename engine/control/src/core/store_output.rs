//! Takes what the route to the metadata store has brought: replies, changes, and messages for the other voters.

use super::ControlCore;
use crate::config::{ControlError, Phase};
use crate::observe::incoming::Incoming;
use crate::restored::copies::MetaCopy;
use crate::route::{Handover, UplinkEvent};
use consensus::{MetaNode, MetaOutput, WaitReason};
use reactor::Env;
use reactor::session::Refusal;
use wire::control::{ControlMsg, MetaReply};
use wire::{ClusterId, NodeId};

impl ControlCore {
    /// Returns whether there was any output.
    pub(super) fn poll_route(&mut self, env: &mut dyn Env) -> bool {
        let mut has_output = self.poll_standby(env);
        has_output |= self.poll_voter(env);
        has_output |= self.poll_uplink(env);

        if let Some(Handover { replies, replica }) =
            self.route.follow_voters(env, self.node.facts(), self.incoming.is_empty())
        {
            for (ticket, reply) in replies {
                self.on_reply(env, ticket, reply);
            }
            self.arrivals().push_replica(replica);
        }
        has_output
    }

    fn poll_standby(&mut self, env: &mut dyn Env) -> bool {
        let id = self.node.config.node;
        let mut has_output = false;
        while let Some(output) = self.route.standby_mut().and_then(MetaNode::poll) {
            has_output = true;
            match output {
                MetaOutput::Send { to, bytes } => self.send_raft(env, to, bytes),
                MetaOutput::Reply { ticket, reply } => self.on_own_reply(env, ticket, reply),
                MetaOutput::Diverged { revision, items } => {
                    self.route.on_diverged(&self.node.config, MetaCopy { revision, items })
                }
                MetaOutput::Failed(error) => self.route.drop_standby(id, &error),
                MetaOutput::Waits(WaitReason::Lost(error)) => {
                    tracing::warn!(node = %id, %error, "this node's part of the metadata waits to be filled");
                }
                MetaOutput::Waits(WaitReason::Blank)
                | MetaOutput::State(_)
                | MetaOutput::Changes { .. }
                | MetaOutput::Leader { .. } => {}
            }
        }
        has_output
    }

    fn poll_voter(&mut self, env: &mut dyn Env) -> bool {
        let mut has_output = false;
        while let Some(output) = self.route.voter_mut().and_then(MetaNode::poll) {
            has_output = true;
            match output {
                MetaOutput::Send { to, bytes } => self.send_raft(env, to, bytes),
                MetaOutput::Reply { ticket, reply } => self.on_own_reply(env, ticket, reply),
                MetaOutput::State(kv) => self.arrivals().push_replica(*kv),
                MetaOutput::Changes { revision, changes } => self.arrivals().push_changes(revision, changes),
                // `follow_leadership` asks the voter, which has logged the change.
                MetaOutput::Leader { .. } => {}
                MetaOutput::Waits(reason) => self.route.begin_wait(env, self.node.facts(), reason),
                MetaOutput::Diverged { revision, items } => {
                    self.route.on_diverged(&self.node.config, MetaCopy { revision, items })
                }
                MetaOutput::Failed(error) => self.node.fail(error.into()),
            }
        }
        has_output
    }

    fn poll_uplink(&mut self, env: &mut dyn Env) -> bool {
        let Some(uplink) = self.route.uplink_mut() else { return false };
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
                UplinkEvent::Progress => self.route.on_progress(),
                UplinkEvent::RolledBack => self.node.fail(ControlError::MetadataRolledBack),
                UplinkEvent::OtherCluster(theirs) => self.on_other_cluster(theirs),
                UplinkEvent::Denied(voter, why) => self.route.log_denial(env.now(), voter, why),
                UplinkEvent::OtherGroup(voter, theirs) => {
                    self.route.log_refusal(&self.node.config, env.now(), voter, Refusal::OtherGroup(theirs))
                }
            }
        }
        has_events
    }

    fn on_own_reply(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) {
        if self.route.on_own_reply(ticket, &reply) {
            self.on_reply(env, ticket, reply);
        }
    }

    /// A voter belongs to another cluster. Before the registration that is a mistake in the configuration
    /// that trying again cannot cure; later it may be one misdirected address among good ones.
    fn on_other_cluster(&mut self, theirs: ClusterId) {
        let own = self.node.config.cluster;
        if matches!(self.node.config.status.get().phase, Phase::Starting(_)) {
            self.node.fail(ControlError::OtherCluster { own, theirs });
        } else {
            tracing::error!(node = %self.node.config.node, %own, %theirs, "a voter belongs to another cluster");
        }
    }

    /// Raft's messages may be lost: what cannot be sent now is not kept. A member that has just come back may not know
    /// where a leader is that joined meanwhile, and hears of it only in the entries that answers to that leader bring:
    /// then they go back on the leader's own connection.
    fn send_raft(&mut self, env: &mut dyn Env, to: NodeId, bytes: Vec<u8>) {
        let msg = ControlMsg::Raft { bytes };
        if !self.route.send_to_member(env, self.node.facts(), to, &msg) {
            self.node.server.send_raft(env, to, &msg);
        }
    }

    /// Where what arrives of the map is to be queued.
    fn arrivals(&mut self) -> &mut Incoming {
        self.route.on_progress();
        &mut self.incoming
    }
}
