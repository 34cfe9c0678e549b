//! The voters change while the cluster runs. This node's route to the store and its connections to the voters follow them.
//!
//! A node that has room for the metadata holds a `MetaNode` whether it votes or not. Until it votes, that is on standby: it waits
//! with a blank region or is being filled, and the node follows a voter as any non-voter does. When it votes and is
//! as far as what this node has seen, it becomes the route to the store. A voter that was removed goes the other way,
//! and so does one whose region cannot be written, until it can: the node's disks serve all the same. So does a voter on a
//! `detour`, which continues voting.
//!
//! # Invariant
//!
//! The route changes only when all received changes have been applied, and the new route starts no earlier than the mirror.

use super::links::{Link, Uplink, UplinkCandidates};
use super::{MetaRoute, Source};
use crate::config::{ControlConfig, ControlError, DiskLabel, Voter};
use crate::decide::NodeFacts;
use crate::observe::mirror::Mirror;
use crate::txn::votes::Roster;
use consensus::bounds::VOTERS_MAX;
use consensus::{Kv, MetaConfig, MetaError, MetaNode, Standing, VOTERS_KEY};
use reactor::invariant::{OrBug, holds, impossible};
use reactor::{Env, OUTAGE_LOG};
use serde::Deserialize;
use std::net::SocketAddr;
use wire::control::{MetaReply, VoterAddress};
use wire::{NodeId, Revision};

/// Disk operations of the metadata voter carry this in their upper half.
const META_TOKENS: u64 = 0xc1 << 56;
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

pub(super) fn known_voters(mirror: &Mirror) -> VotersRecord {
    let item = mirror.get(VOTERS_KEY);
    item.and_then(|item| serde_json::from_str(&item.value).ok()).unwrap_or_default()
}

/// What the node's own voter takes over from the uplink.
pub(crate) struct Handover {
    /// The answers to the requests that the uplink had sent, by their tickets.
    pub replies: Vec<(u64, MetaReply)>,
    /// The voter's keys, from which the map continues.
    pub replica: Kv,
}

impl MetaRoute {
    /// Opens the route that the configuration names. `follow_voters` corrects it when the region has been read.
    pub(crate) fn open(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>) -> Result<(), ControlError> {
        let config = facts.config;
        let meta = meta_config(config);
        if config.voters.iter().any(|voter| voter.node == config.node) {
            let Some(meta) = meta else {
                let uplink = Uplink::new(&self.uplink_candidates(facts).nodes, env.random(), Revision(0))
                    .ok_or(ControlError::Config("a voter needs a metadata region"))?;
                self.source = Source::Remote(Box::new(uplink));
                return Ok(());
            };

            let others = config.voters.iter().filter(|voter| voter.node != config.node);
            self.links = others.map(|voter| Link::new(*voter)).collect();
            self.source = Source::Voter(Box::new(MetaNode::open(env, meta)));
            return Ok(());
        }

        let uplink = Uplink::new(&config.voters, env.random(), Revision(0))
            .ok_or(ControlError::Config("there must be a voter"))?;
        self.source = Source::Remote(Box::new(uplink));
        self.standby = meta.map(|meta| Box::new(MetaNode::open(env, meta)));
        Ok(())
    }

    /// Who votes. A group that an early version founded has no key for that until its voters change.
    pub(crate) fn roster(&self, mirror: &Mirror) -> Roster {
        let known = known_voters(mirror);
        let nodes = |list: &[VoterEntry]| list.iter().map(|voter| voter.node).collect();
        let voters = if known.voters.is_empty() {
            self.member().map(MetaNode::members).unwrap_or_default()
        } else {
            nodes(&known.voters)
        };
        Roster { voters, joining: nodes(&known.joining), leaving: nodes(&known.leaving) }
    }

    /// Where a node's control core is reached. What the configuration says comes first: it may have been changed
    /// because all addresses have.
    pub(super) fn address_of(&self, facts: NodeFacts<'_>, node: NodeId) -> Option<SocketAddr> {
        let configured = facts.config.voters.iter().find(|voter| voter.node == node).map(|voter| voter.addr);
        let registered = || facts.view.nodes().get(&node).map(|record| record.control);
        let own = self.member();
        let replicated = || own?.address_of(node)?.parse().ok();
        let published = || {
            let known = known_voters(facts.mirror).voters;
            known.iter().find(|voter| voter.node == node)?.address.as_ref()?.parse().ok()
        };

        let remembered = || {
            let mut all = facts.config.disk_labels.iter().flat_map(|label| &label.voters);
            all.find(|voter| voter.node == node).map(|voter| voter.addr)
        };
        configured.or_else(registered).or_else(replicated).or_else(published).or_else(remembered)
    }

    /// The connection to a member, made when there is none.
    pub(super) fn link_to(&mut self, facts: NodeFacts<'_>, node: NodeId) -> Option<&Link> {
        if !self.links.iter().any(|link| link.peer() == node) && self.links.len() < LINKS_MAX {
            let addr = self.address_of(facts, node).filter(|_| node != facts.config.node)?;
            self.links.push(Link::new(Voter { node, addr }));
        }
        self.links.iter().find(|link| link.peer() == node)
    }

    /// Ends connections to nodes that are not members any more, when others need the room: until then they carry the
    /// news that a node was removed.
    pub(super) fn prune_links(&mut self, env: &mut dyn Env) {
        if self.links.len() < LINKS_MAX {
            return;
        }

        let Some(node) = self.member_mut() else { return };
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
    fn present_voters(&self, facts: NodeFacts<'_>) -> Vec<Voter> {
        let own = self.member();
        let latest = own.and_then(|own| own.latest_voters()).filter(|known| !known.voters.is_empty());
        let latest = latest.filter(|known| known.index > facts.mirror.revision().0);
        let addr_of =
            |node: NodeId, address: &str| self.address_of(facts, node).or_else(|| address.parse().ok());
        let mut present: Vec<Voter> = match latest {
            Some(known) => known
                .voters
                .iter()
                .filter_map(|latest| {
                    Some(Voter { node: latest.node, addr: addr_of(latest.node, &latest.address)? })
                })
                .collect(),
            None => known_voters(facts.mirror)
                .voters
                .iter()
                .filter_map(|known| Some(Voter { node: known.node, addr: addr_of(known.node, "")? }))
                .collect(),
        };

        present.retain(|voter| voter.node != facts.config.node);
        // Nodes spread over the voters.
        let start = facts.config.node.0 % present.len().max(1) as u64;
        present.rotate_left(start as usize);
        present
    }

    /// The nodes that this one can follow, the present voters first. After them come those in its
    /// own region and those it was started with: each may be one no more, but knows later ones. A node that knows none asks
    /// any other node.
    pub(super) fn uplink_candidates(&self, facts: NodeFacts<'_>) -> UplinkCandidates {
        let mut all = self.present_voters(facts);
        let voting = all.len();

        let own = self.member();
        let members = own.map(|own| own.members()).unwrap_or_default();
        all.extend(
            members.into_iter().filter_map(|node| Some(Voter { node, addr: self.address_of(facts, node)? })),
        );
        all.extend(facts.config.voters.iter().chain(&facts.config.last_voters));
        all.extend(facts.config.disk_labels.iter().flat_map(|label| &label.voters));
        all.retain(|voter| voter.node != facts.config.node);
        if all.is_empty() {
            let nodes = facts.view.nodes().values().filter(|node| node.id != facts.config.node);
            all.extend(nodes.map(|node| Voter { node: node.id, addr: node.control }));
        }

        let mut seen = std::collections::BTreeSet::new();
        all.retain(|voter| seen.insert(voter.node));
        let excluded = seen.into_iter().filter(|node| facts.view.connectivity.is_excluded(*node)).collect();
        UplinkCandidates { nodes: all, voting, excluded }
    }

    /// Asks the other voters too, while the node's own keeps the registrar waiting.
    pub(super) fn hedge_own_voter(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>) {
        let Source::Voter(own) = &self.source else { return };
        if !self.detour.needs_hedging(own) || own.standing() != Standing::Voter {
            return;
        }

        for voter in own.voters() {
            // A follower may have had no reason to connect to another.
            self.link_to(facts, voter);
            if let Some(link) = self.links.iter().find(|link| link.peer() == voter) {
                self.detour.hedge(env, link);
            }
        }
    }

    /// The member on standby has stopped. The node serves its disks all the same.
    pub(crate) fn drop_standby(&mut self, node: NodeId, error: &MetaError) {
        tracing::error!(%node, %error, "this node cannot become a metadata voter");
        self.standby = None;
    }

    /// Why this node cannot vote, although it should.
    pub(crate) fn voting_fault(&self, facts: NodeFacts<'_>) -> Option<String> {
        match self.member() {
            Some(own) => own.fault().map(|error| format!("its metadata region cannot be written: {error}")),
            None => self.roster(facts.mirror).has(facts.config.node).then(|| NO_REGION.to_owned()),
        }
    }

    /// Tells this node's voter how large the regions of the other members are.
    pub(crate) fn follow_member_regions(&mut self, facts: NodeFacts<'_>) {
        let (Some(region), Some(voter)) = (facts.config.meta, self.member()) else { return };
        let others = voter.members().into_iter().filter(|member| *member != facts.config.node);
        let records = others.filter_map(|member| facts.view.nodes().get(&member));
        let lengths = records.map(|record| record.meta_bytes.unwrap_or(region.assumed_len)).collect();

        if let Some(voter) = self.member_mut() {
            voter.set_member_regions(lengths);
        }
    }

    /// Changes the source when this node has become a voter or is none any more. All output of the present one must have been polled.
    /// `is_applied` says that all of it is in the mirror, too.
    pub(crate) fn follow_voters(
        &mut self,
        env: &mut dyn Env,
        facts: NodeFacts<'_>,
        is_applied: bool,
    ) -> Option<Handover> {
        match &self.source {
            Source::Voter(node) if is_applied && self.needs_uplink(facts, node) => {
                self.leave_group(env, facts, None)
            }
            Source::Voter(node) if is_applied => {
                if let Some(via) = self.detour.due_via(node) {
                    self.leave_group(env, facts, Some(via));
                }
            }
            Source::Remote(uplink)
                if is_applied && self.is_standby_ready(facts) && !self.stays_on_detour(facts, uplink) =>
            {
                return self.enter_group(env, facts);
            }
            Source::Remote(_) => self.follow_uplink(facts),
            Source::Voter(_) | Source::None => {}
        }
        None
    }

    fn needs_uplink(&self, facts: NodeFacts<'_>, voter: &MetaNode) -> bool {
        match voter.standing() {
            // A learner may be removed again without ever being sent that entry.
            Standing::Outside | Standing::Learner => true,
            // The only voter has nobody to follow.
            Standing::Stalled => self.roster(facts.mirror).voters != [facts.config.node],
            _ => false,
        }
    }

    fn is_standby_ready(&self, facts: NodeFacts<'_>) -> bool {
        self.standby.as_ref().is_some_and(|node| {
            let votes = node.standing() == Standing::Voter && node.fault().is_none();
            votes && node.is_ready() && node.kv().revision() >= facts.mirror.revision()
        })
    }

    /// A leader needs its director at once, and a voter on probation is better than no route.
    fn stays_on_detour(&self, facts: NodeFacts<'_>, uplink: &Uplink) -> bool {
        let is_leader = self.standby.as_ref().is_some_and(|node| node.is_serving());
        let is_only_route = self.detour.is_own_voter_usable() && !uplink.is_following();
        // Small reads often pass a lossy link, and the next detour would cut off clients' transactions.
        let is_excluded = facts.view.connectivity.is_excluded(facts.config.node);
        let is_over = self.detour.is_probation_over() && !is_excluded && !uplink.has_changes_in_flight();
        self.detour.is_active() && !is_leader && !is_only_route && !is_over
    }

    fn enter_group(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>) -> Option<Handover> {
        let mut node = self.standby.take().or_bug()?;
        if self.detour.is_active() {
            tracing::info!(target: OUTAGE_LOG, node = %facts.config.node, "this node follows its own voter again");
        } else {
            tracing::info!(target: OUTAGE_LOG, node = %facts.config.node, "this node is a metadata voter from now on");
        }
        self.detour.end();

        let kv = node.kv().clone();
        holds(kv.revision() >= facts.mirror.revision());

        let before = match std::mem::replace(&mut self.source, Source::None) {
            Source::Remote(uplink) => uplink.end(env),
            Source::Voter(_) | Source::None => {
                impossible();
                return None;
            }
        };
        for (ticket, request) in before.unsent {
            node.submit(env, ticket, request);
        }

        self.source = Source::Voter(node);
        Some(Handover { replies: before.replies, replica: kv })
    }

    /// Starts to follow another voter. `via` names that of a detour.
    fn leave_group(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>, via: Option<NodeId>) {
        holds(self.standby.is_none());

        // The uplink begins with a present voter if one is known: the other candidates may have been removed, too.
        let candidates = self.uplink_candidates(facts);
        let start = match candidates.nodes.iter().position(|voter| Some(voter.node) == via) {
            Some(position) => position as u64,
            None => env.random() % candidates.voting.max(1) as u64,
        };
        let Some(mut uplink) = Uplink::new(&candidates.nodes, start, facts.mirror.revision()) else {
            // No other node is known yet.
            return;
        };
        uplink.set_candidates(candidates);
        uplink.set_position(facts.mirror.history.position());
        uplink.on_tick(env);

        if let Some(via) = via {
            tracing::warn!(node = %facts.config.node, %via, "this voter misses the leader, or its disk stalls; its node follows another voter");
            self.detour.begin();
        } else {
            tracing::warn!(node = %facts.config.node, "this node does not vote any more; it follows another voter");
        }

        if let Source::Voter(mut node) = std::mem::replace(&mut self.source, Source::Remote(Box::new(uplink)))
        {
            // The lease is to be renewed elsewhere, now.
            node.abandon_requests();
            self.standby = Some(node);
        }
    }

    /// Has the uplink's list of voters refreshed, whatever the store says.
    pub(crate) fn refresh_voters(&mut self) {
        self.voters_seen = None;
    }

    /// The uplink learns of new voters: at once from the store, and within a second from the node's own region.
    fn follow_uplink(&mut self, facts: NodeFacts<'_>) {
        if let Source::Remote(uplink) = &mut self.source {
            uplink.set_position(facts.mirror.history.position());
        }

        let at = facts.mirror.revision_of(VOTERS_KEY);
        if self.voters_seen == Some(at) {
            return;
        }

        self.voters_seen = Some(at);
        let candidates = self.uplink_candidates(facts);
        if let Source::Remote(uplink) = &mut self.source {
            uplink.set_candidates(candidates);
        }
    }
}
