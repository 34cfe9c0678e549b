//! The voters change while the cluster runs. This node's route to the store and its connections to the voters follow them.
//!
//! A node that has room for the metadata holds a `MetaNode` whether it votes or not. Until it votes, `spare` waits
//! with a blank region or is being filled, and the node follows a voter as any non-voter does. When it votes and is
//! as far as what this node has seen, it becomes the route to the store. A voter that was removed goes the other way,
//! and so does one whose region cannot be written, until it can: the node's disks serve all the same. So does a voter on a
//! `detour`, which goes on voting.
//!
//! # Invariants
//!
//! - The node has at most one `MetaNode`: its voter or its spare.
//! - The route changes only when all received changes have been applied, and the new route starts no earlier than the mirror.

use crate::config::{ControlConfig, ControlError, DiskLabel, Voter};
use crate::copies::MetaCopy;
use crate::core::{ControlCore, META_TOKENS};
use crate::drive::MetaRoute;
use crate::links::{Link, Uplink, UplinkCandidates};
use crate::txn::votes::Roster;
use consensus::bounds::VOTERS_MAX;
use consensus::{MetaConfig, MetaError, MetaNode, MetaOutput, Standing, VOTERS_KEY, WaitReason};
use placement::Feature;
use reactor::Env;
use reactor::invariant::{OrBug, holds, impossible};
use serde::Deserialize;
use std::net::SocketAddr;
use wire::control::{MetaReply, VoterAddress};
use wire::{NodeId, Revision};

/// Connections to members of the group: twice the voters while all of them change.
const LINKS_MAX: usize = 2 * VOTERS_MAX;

/// Why a voter that has no part in the group cannot vote.
const NO_REGION: &str = "it runs without its metadata region, until it is restarted";

/// The parts that are needed here of the value of `VOTERS_KEY`.
#[derive(Deserialize, Default)]
pub(crate) struct VotersRecord {
    #[serde(default)]
    pub voters: Vec<VoterEntry>,
    #[serde(default)]
    pub joining: Vec<VoterEntry>,
    #[serde(default)]
    pub leaving: Vec<VoterEntry>,
}

#[derive(Deserialize)]
pub(crate) struct VoterEntry {
    pub node: NodeId,
    pub address: Option<String>,
}

/// The revision of the metadata's copy on this node's disks.
fn copied_revision(config: &ControlConfig, label: &DiskLabel) -> Option<Revision> {
    config.status.copied_revision(label.group)
}

/// A revision that this node's metadata region must have reached, by the word of its disks.
///
/// An only voter has stored all that it has applied, and no other would bring it up to date. So its disks' copy of the metadata counts
/// too. Otherwise an older region would give the numbers of later images out again, with their data.
fn stored_revision(config: &ControlConfig, label: &DiskLabel) -> Revision {
    let is_only_voter = matches!(label.voters.as_slice(), [voter] if voter.node == config.node);
    match copied_revision(config, label) {
        Some(revision) if is_only_voter => revision.max(label.revision),
        _ => label.revision,
    }
}

fn meta_config(config: &ControlConfig) -> Option<MetaConfig> {
    let region = config.meta?;
    let remembered = config.disk_labels.iter().flat_map(|label| &label.voters);
    let newest = config.disk_labels.iter().max_by_key(|label| label.revision);
    let address = |voter: &Voter| VoterAddress { node: voter.node, address: voter.addr.to_string() };
    Some(MetaConfig {
        node: config.node,
        voters: config.voters.iter().map(|voter| voter.node).collect(),
        remembered: remembered.map(|voter| voter.node).collect(),
        seen: newest.map(|label| (label.group, stored_revision(config, label))),
        committed: newest.and_then(|label| copied_revision(config, label)).unwrap_or_default(),
        addresses: config.voters.iter().map(address).collect(),
        cluster: config.cluster,
        disk: region.disk,
        region_offset: region.offset,
        region_len: region.len,
        tokens: META_TOKENS,
        planted: config.meta_planted,
    })
}

impl ControlCore {
    /// Opens the route that the configuration names. `follow_voters` corrects it when the region has been read.
    pub(crate) fn open_meta(&mut self, env: &mut dyn Env) -> Result<(), ControlError> {
        let config = &self.config;
        let meta = meta_config(config);
        if config.voters.iter().any(|voter| voter.node == config.node) {
            let Some(meta) = meta else {
                let uplink = Uplink::new(&self.uplink_candidates().nodes, env.random(), Revision(0))
                    .ok_or(ControlError::Config("a voter needs a metadata region"))?;
                self.meta = MetaRoute::Remote(Box::new(uplink));
                return Ok(());
            };

            let others = config.voters.iter().filter(|voter| voter.node != config.node);
            self.links = others.map(|voter| Link::new(*voter)).collect();
            self.meta = MetaRoute::Voter(Box::new(MetaNode::open(env, meta)));
            return Ok(());
        }

        let uplink = Uplink::new(&config.voters, env.random(), Revision(0))
            .ok_or(ControlError::Config("there must be a voter"))?;
        self.meta = MetaRoute::Remote(Box::new(uplink));
        self.spare = meta.map(|meta| Box::new(MetaNode::open(env, meta)));
        Ok(())
    }

    /// This node's member of the group, whether it is the route to the store or not.
    fn meta_node(&self) -> Option<&MetaNode> {
        match &self.meta {
            MetaRoute::Voter(node) => Some(node),
            _ => self.spare.as_deref(),
        }
    }

    pub(crate) fn meta_node_mut(&mut self) -> Option<&mut MetaNode> {
        match &mut self.meta {
            MetaRoute::Voter(node) => Some(node),
            _ => self.spare.as_deref_mut(),
        }
    }

    pub(crate) fn known_voters(&self) -> VotersRecord {
        let item = self.mirror.get(VOTERS_KEY);
        item.and_then(|item| serde_json::from_str(&item.value).ok()).unwrap_or_default()
    }

    /// Who votes. A group that an early version founded has no key for that until its voters change.
    pub(crate) fn roster(&self) -> Roster {
        let known = self.known_voters();
        let nodes = |list: &[VoterEntry]| list.iter().map(|voter| voter.node).collect();
        let voters = if known.voters.is_empty() {
            self.meta_node().map(MetaNode::members).unwrap_or_default()
        } else {
            nodes(&known.voters)
        };
        Roster { voters, joining: nodes(&known.joining), leaving: nodes(&known.leaving) }
    }

    /// Where a node's control core is reached. What the configuration says comes first: it may have been changed
    /// because all addresses have.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let configured = self.config.voters.iter().find(|voter| voter.node == node).map(|voter| voter.addr);
        let registered = || self.view.nodes().get(&node).map(|record| record.control);
        let own = self.meta_node();
        let replicated = || own?.address_of(node)?.parse().ok();
        let published = || {
            let known = self.known_voters().voters;
            known.iter().find(|voter| voter.node == node)?.address.as_ref()?.parse().ok()
        };

        let remembered = || {
            let mut all = self.config.disk_labels.iter().flat_map(|label| &label.voters);
            all.find(|voter| voter.node == node).map(|voter| voter.addr)
        };
        configured.or_else(registered).or_else(replicated).or_else(published).or_else(remembered)
    }

    /// The connection to a member, made when there is none.
    pub(crate) fn link_to(&mut self, node: NodeId) -> Option<&Link> {
        if !self.links.iter().any(|link| link.peer() == node) && self.links.len() < LINKS_MAX {
            let addr = self.address_of(node).filter(|_| node != self.config.node)?;
            self.links.push(Link::new(Voter { node, addr }));
        }
        self.links.iter().find(|link| link.peer() == node)
    }

    /// Ends connections to nodes that are no members any more, when others need the room: until then they carry the
    /// news that a node was removed.
    pub(crate) fn prune_links(&mut self, env: &mut dyn Env) {
        if self.links.len() < LINKS_MAX {
            return;
        }

        let Some(node) = self.meta_node_mut() else { return };
        let is_voter = node.standing() == Standing::Voter;
        let members = node.members();
        if !is_voter || self.links.iter().all(|link| members.contains(&link.peer())) {
            return;
        }

        self.links.retain_mut(|link| {
            let stays = members.contains(&link.peer());
            if !stays {
                link.drop_connection(env);
            }
            stays
        });
    }

    /// Who votes, by the newest that this node knows, without itself: the store as it has seen it, or what its part in
    /// the group knows or was told when it was removed. Log indexes and revisions are the same numbers.
    fn present_voters(&self) -> Vec<Voter> {
        let own = self.meta_node();
        let latest = own.and_then(|own| own.latest_voters()).filter(|known| !known.voters.is_empty());
        let latest = latest.filter(|known| known.index > self.mirror.revision().0);
        let addr_of = |node: NodeId, address: &str| self.address_of(node).or_else(|| address.parse().ok());
        let mut present: Vec<Voter> = match latest {
            Some(known) => known
                .voters
                .iter()
                .filter_map(|latest| {
                    Some(Voter { node: latest.node, addr: addr_of(latest.node, &latest.address)? })
                })
                .collect(),
            None => self
                .known_voters()
                .voters
                .iter()
                .filter_map(|known| Some(Voter { node: known.node, addr: addr_of(known.node, "")? }))
                .collect(),
        };

        present.retain(|voter| voter.node != self.config.node);
        // Nodes spread over the voters.
        let start = self.config.node.0 % present.len().max(1) as u64;
        present.rotate_left(start as usize);
        present
    }

    /// The nodes that this one can follow, the present voters first. After them come those in its
    /// own region and those it was started with: each may be one no more, but knows later ones. A node that knows none asks
    /// any other node.
    pub(crate) fn uplink_candidates(&self) -> UplinkCandidates {
        let mut all = self.present_voters();
        let voting = all.len();

        let own = self.meta_node();
        let members = own.map(|own| own.members()).unwrap_or_default();
        all.extend(members.into_iter().filter_map(|node| Some(Voter { node, addr: self.address_of(node)? })));
        all.extend(self.config.voters.iter().chain(&self.config.last_voters));
        all.extend(self.config.disk_labels.iter().flat_map(|label| &label.voters));
        all.retain(|voter| voter.node != self.config.node);
        if all.is_empty() {
            let nodes = self.view.nodes().values().filter(|node| node.id != self.config.node);
            all.extend(nodes.map(|node| Voter { node: node.id, addr: node.control }));
        }

        let mut seen = collections::SortedSet::new();
        all.retain(|voter| seen.insert(voter.node));
        let excluded = seen.into_iter().filter(|node| self.view.connectivity.is_excluded(*node)).collect();
        UplinkCandidates { nodes: all, voting, excluded }
    }

    /// Asks the other voters too, while the node's own keeps the registrar waiting.
    pub(crate) fn hedge_own_voter(&mut self, env: &mut dyn Env) {
        let MetaRoute::Voter(own) = &self.meta else { return };
        if !self.detour.needs_hedging(own) || own.standing() != Standing::Voter {
            return;
        }

        // Without a verdict, losing the lease is the quicker way out of the PGs, and back into them after the repair.
        if !self.view.supports(Feature::NetworkVerdicts) {
            return;
        }

        for voter in own.voters() {
            // A follower may have had no reason to connect to another.
            self.link_to(voter);
            if let Some(link) = self.links.iter().find(|link| link.peer() == voter) {
                self.detour.hedge(env, link);
            }
        }
    }

    pub(crate) fn on_own_voter_reply(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) {
        if self.detour.on_own_reply(ticket, &reply) {
            self.on_reply(env, ticket, reply);
        }
    }

    /// Handles the output of the spare. Returns whether there was any.
    pub(crate) fn poll_spare(&mut self, env: &mut dyn Env) -> bool {
        let mut has_output = false;
        while let Some(output) = self.spare.as_mut().and_then(|node| node.poll()) {
            has_output = true;
            match output {
                MetaOutput::Send { to, bytes } => self.send_raft(env, to, bytes),
                MetaOutput::Reply { ticket, reply } => self.on_own_voter_reply(env, ticket, reply),
                MetaOutput::Diverged { revision, items } => self.on_diverged(MetaCopy { revision, items }),
                MetaOutput::Failed(error) => self.spare_failed(&error),
                MetaOutput::Waits(WaitReason::Lost(error)) => {
                    tracing::warn!(node = %self.config.node, %error, "this node's part of the metadata waits to be filled");
                }
                MetaOutput::Waits(WaitReason::Blank)
                | MetaOutput::State(_)
                | MetaOutput::Changes { .. }
                | MetaOutput::Leader { .. } => {}
            }
        }
        has_output
    }

    /// The node serves its disks all the same.
    fn spare_failed(&mut self, error: &MetaError) {
        tracing::error!(node = %self.config.node, %error, "this node cannot become a metadata voter");
        self.spare = None;
    }

    /// Publishes whether this node can vote.
    pub(crate) fn publish_voting_fault(&mut self) {
        let node = self.config.node;
        let why = match self.meta_node() {
            Some(own) => own.fault().map(|error| format!("its metadata region cannot be written: {error}")),
            None => self.roster().has(node).then(|| NO_REGION.to_owned()),
        };
        if why == self.registrar.live.cannot_vote {
            return;
        }

        match &why {
            Some(why) => {
                tracing::error!(%node, why, "this node cannot vote: look at the file system of its data_dir")
            }
            None => tracing::warn!(%node, "this node's metadata region works again"),
        }
        self.registrar.live.cannot_vote = why;
    }

    /// Tells this node's voter how large the regions of the other members are.
    pub(crate) fn follow_member_regions(&mut self) {
        let (Some(region), Some(voter)) = (self.config.meta, self.meta_node()) else { return };
        let others = voter.members().into_iter().filter(|member| *member != self.config.node);
        let records = others.filter_map(|member| self.view.nodes().get(&member));
        let lengths = records.map(|record| record.meta_bytes.unwrap_or(region.assumed_len)).collect();

        if let Some(voter) = self.meta_node_mut() {
            voter.set_member_regions(lengths);
        }
    }

    /// Publishes how full this voter's store is, once it is nearly full.
    pub(crate) fn publish_metadata_use(&mut self) {
        let keys = match &self.meta {
            MetaRoute::Voter(node) => node.status().key_bytes,
            _ => consensus::MetaUsage::default(),
        };
        let percent = (keys.used * 100 / keys.capacity.max(1)).min(100) as u8;

        // Every client hears of a change, so the figure does not follow a store that wavers by a percent.
        let published = &mut self.registrar.live.metadata_percent;
        if *published != Some(percent + 1) {
            *published = (percent >= crate::problems::METADATA_WARNING_PERCENT).then_some(percent);
        }
    }

    /// Changes the route to the store when this node has become a voter or is none any more. All output of the present route
    /// must have been polled.
    pub(crate) fn follow_voters(&mut self, env: &mut dyn Env) {
        let is_applied = self.incoming.is_empty();
        match &self.meta {
            MetaRoute::Voter(node) if is_applied && self.needs_uplink(node) => self.leave_group(env, None),
            MetaRoute::Voter(node) if is_applied => {
                if let Some(via) = self.detour.due_via(node) {
                    self.leave_group(env, Some(via));
                }
            }
            MetaRoute::Remote(uplink)
                if is_applied && self.is_spare_ready() && !self.stays_on_detour(uplink) =>
            {
                self.enter_group(env)
            }
            MetaRoute::Remote(_) => self.follow_uplink(),
            MetaRoute::Voter(_) | MetaRoute::None => {}
        }
    }

    fn needs_uplink(&self, voter: &MetaNode) -> bool {
        match voter.standing() {
            // A learner may be removed again without ever being sent that entry.
            Standing::Outside | Standing::Learner => true,
            // The only voter has nobody to follow.
            Standing::Stalled => self.roster().voters != [self.config.node],
            _ => false,
        }
    }

    fn is_spare_ready(&self) -> bool {
        self.spare.as_ref().is_some_and(|node| {
            let votes = node.standing() == Standing::Voter && node.fault().is_none();
            votes && node.is_ready() && node.kv().revision() >= self.mirror.revision()
        })
    }

    /// A leader needs its director at once, and a voter on probation is better than no route.
    fn stays_on_detour(&self, uplink: &Uplink) -> bool {
        let is_leader = self.spare.as_ref().is_some_and(|node| node.is_serving());
        let is_only_route = self.detour.is_own_voter_usable() && !uplink.is_following();
        // Small reads often pass a lossy link, and the next detour would cut off clients' transactions.
        let is_excluded = self.view.connectivity.is_excluded(self.config.node);
        let is_over = self.detour.is_probation_over() && !is_excluded && !uplink.has_changes_in_flight();
        self.detour.is_active() && !is_leader && !is_only_route && !is_over
    }

    fn enter_group(&mut self, env: &mut dyn Env) {
        let Some(mut node) = self.spare.take().or_bug() else { return };
        if self.detour.is_active() {
            tracing::info!(node = %self.config.node, "this node follows its own voter again");
        } else {
            tracing::info!(node = %self.config.node, "this node is a metadata voter from now on");
        }
        self.detour.end();

        let kv = node.kv().clone();
        holds(kv.revision() >= self.mirror.revision());

        let before = match std::mem::replace(&mut self.meta, MetaRoute::None) {
            MetaRoute::Remote(uplink) => uplink.end(env),
            MetaRoute::Voter(_) | MetaRoute::None => return impossible(),
        };
        for (ticket, request) in before.unsent {
            node.submit(env, ticket, request);
        }

        self.meta = MetaRoute::Voter(node);
        for (ticket, reply) in before.replies {
            self.on_reply(env, ticket, reply);
        }
        self.arrivals().push_replica(kv);
    }

    /// Starts to follow another voter. `via` names that of a detour.
    fn leave_group(&mut self, env: &mut dyn Env, via: Option<NodeId>) {
        holds(self.spare.is_none());

        // The uplink begins with a present voter if one is known: the other candidates may have been removed, too.
        let candidates = self.uplink_candidates();
        let start = match candidates.nodes.iter().position(|voter| Some(voter.node) == via) {
            Some(position) => position as u64,
            None => env.random() % candidates.voting.max(1) as u64,
        };
        let Some(mut uplink) = Uplink::new(&candidates.nodes, start, self.mirror.revision()) else {
            // No other node is known yet.
            return;
        };
        uplink.set_candidates(candidates);
        uplink.set_position(self.mirror.history.position());
        uplink.on_tick(env);

        if let Some(via) = via {
            tracing::warn!(node = %self.config.node, %via, "this voter misses the leader, or its disk stalls; its node follows another voter");
            self.detour.begin();
        } else {
            tracing::warn!(node = %self.config.node, "this node does not vote any more; it follows another voter");
        }

        if let MetaRoute::Voter(mut node) =
            std::mem::replace(&mut self.meta, MetaRoute::Remote(Box::new(uplink)))
        {
            // The lease is to be renewed elsewhere, now.
            node.abandon_requests();
            self.spare = Some(node);
        }
    }

    /// The uplink learns of new voters: at once from the store, and within a second from the node's own region.
    fn follow_uplink(&mut self) {
        if let MetaRoute::Remote(uplink) = &mut self.meta {
            uplink.set_position(self.mirror.history.position());
        }

        let at = self.mirror.revision_of(VOTERS_KEY);
        if at == self.voters_seen && !self.voters_due {
            return;
        }

        self.voters_seen = at;
        self.voters_due = false;
        let candidates = self.uplink_candidates();
        if let MetaRoute::Remote(uplink) = &mut self.meta {
            uplink.set_candidates(candidates);
        }
    }
}
