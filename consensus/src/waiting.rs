//! A node that has no state of the metadata, or none that it may go on from: its region is blank, or has lost what this
//! node once confirmed. It neither votes nor stands for election, and tells those that it knows that it waits.
//!
//! - The leader of its group fills it (`filling`).
//! - Where nobody knows any metadata, the voters of the configuration found a group together: each says with whom it would,
//!   and the lowest-numbered one writes the first state when all others have said so (`region`). With that write the group
//!   exists; cut off before, there is none. The others are filled like any voter.

use crate::blocks::Hard;
use crate::bounds::{
    FOUND_FRESH_TICKS, LEADER_SILENT_TICKS, OLD_LEADER_TICKS, WAIT_FAST_TICKS, WAIT_TICKS, WAITING_PEERS_MAX,
};
use crate::codec::Body;
use crate::error::MetaError;
use crate::group::{GROUP_KEY, Group};
use crate::journal_open::Begin;
use crate::node::{Ctx, MetaConfig};
use crate::planted::Bug;
use crate::region::Bootstrap;
use crate::running::Running;
use reactor::Env;
use std::collections::BTreeMap;
use wire::control::VoterAddress;
use wire::{GroupId, NodeId, Revision};

/// Why a node waits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WaitReason {
    /// Its region is blank.
    Blank,
    /// Its region has lost something, or went back to an older state.
    Lost(MetaError),
}

/// What is known of another node.
#[derive(Default, Debug)]
struct Peer {
    /// When it said so, and with whom it would found a group.
    founds: Option<(u64, Vec<NodeId>)>,
    /// When it was told last that this node waits.
    told: Option<u64>,
    /// Since when it leads and does not answer, and when it was last heard as a leader.
    leads: Option<(u64, u64)>,
}

/// A node that waits.
#[derive(Debug)]
pub struct Waiting {
    pub lack: WaitReason,
    nonce: u64,
    ticks: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// Writes of before that may still change the region.
    settling: Vec<u64>,
    /// What the region is to become as soon as they have ended.
    next: Option<Begin>,
    /// Who votes, as told by somebody who knows that this node does not, and the index at which that was so.
    pub successors: Option<(u64, Vec<VoterAddress>)>,
}

impl Waiting {
    pub fn new(env: &mut dyn Env, lack: WaitReason, settling: Vec<u64>) -> Self {
        let nonce = env.random();
        Self { lack, nonce, ticks: 0, peers: BTreeMap::new(), settling, next: None, successors: None }
    }

    /// With whom this node would found a group, sorted; nobody when there is metadata already.
    fn founds(&self, config: &MetaConfig, free: bool) -> Vec<NodeId> {
        let may = free && self.lack == WaitReason::Blank && config.voters.contains(&config.node);
        let mut voters = if may { config.voters.clone() } else { Vec::new() };
        voters.sort_unstable();
        voters
    }

    fn peer(&mut self, node: NodeId) -> Option<&mut Peer> {
        let room = self.peers.len() < WAITING_PEERS_MAX || self.peers.contains_key(&node);
        room.then(|| self.peers.entry(node).or_default())
    }

    fn tell(&mut self, ctx: &mut Ctx<'_>, to: NodeId, free: bool) {
        let (now, nonce) = (self.ticks, self.nonce);
        let founds = self.founds(ctx.config, free);
        let Some(peer) = self.peer(to) else { return };
        if peer.told.replace(now) != Some(now) {
            Running::send(ctx, to, Body::Waits { nonce, founds });
        }
    }

    /// A write of before has ended.
    pub fn on_disk(&mut self, op: u64) {
        self.settling.retain(|settling| *settling != op);
    }

    /// One tick has passed.
    pub fn on_tick(&mut self, ctx: &mut Ctx<'_>, free: bool) {
        self.ticks += 1;
        let often = if self.ticks < WAIT_FAST_TICKS { 2 } else { WAIT_TICKS };
        if !self.ticks.is_multiple_of(often) {
            return;
        }
        let known = ctx.config.voters.iter().chain(&ctx.config.remembered).copied();
        let mut known: Vec<NodeId> = known.filter(|node| *node != ctx.config.node).collect();
        known.sort_unstable();
        known.dedup();
        // Who is in no configuration is wanted by a leader, or by nobody.
        if ctx.config.voters.contains(&ctx.config.node) || !ctx.config.remembered.is_empty() {
            known.into_iter().for_each(|node| self.tell(ctx, node, free));
        }
    }

    /// A packet of another node.
    pub fn on_body(&mut self, ctx: &mut Ctx<'_>, from: NodeId, body: &Body, free: bool) {
        let now = self.ticks;
        match body {
            Body::Waits { founds, .. } => {
                if let Some(peer) = self.peer(from) {
                    peer.founds = Some((now, founds.clone()));
                }
            }
            Body::Fill { nonce, term, owes } if *nonce == self.nonce => {
                let vote = if ctx.config.planted.has(Bug::FilledVoteForgotten) { 0 } else { from.0 };
                let hard = Hard { term: *term, vote, commit: 0 };
                self.next = Some(Begin::Empty { hard, owes: *owes, nonce: *nonce });
            }
            Body::NotMember { index, voters }
                if self.successors.as_ref().is_none_or(|(known, _)| known <= index) =>
            {
                self.successors = Some((*index, voters.clone()));
            }
            Body::Here { .. } => self.tell(ctx, from, free),
            leads if leads.is_leaders() => {
                self.successors = None;
                self.tell(ctx, from, free);
                let Some(peer) = self.peer(from) else { return };
                let known = peer.leads.filter(|(_, last)| now - last <= LEADER_SILENT_TICKS);
                let since = known.map_or(now, |(since, _)| since);
                peer.leads = Some((since, now));
                if now - since > OLD_LEADER_TICKS {
                    // A leader of an older version, which knows new members only: it sends them its log and the rest.
                    let hard = Hard { term: 0, vote: 0, commit: 0 };
                    self.next = Some(Begin::Empty { hard, owes: 0, nonce: 0 });
                }
            }
            _ => {}
        }
    }

    /// What the region is to become, when it is time.
    pub fn next(&mut self, env: &mut dyn Env, config: &MetaConfig, free: bool) -> Option<Begin> {
        if !self.settling.is_empty() {
            return None;
        }
        if self.next.is_some() {
            return self.next.take();
        }
        let founds = self.founds(config, free);
        let agrees = |node: &&NodeId| {
            let said = self.peers.get(node).and_then(|peer| peer.founds.as_ref());
            said.is_some_and(|(at, with)| self.ticks - at <= FOUND_FRESH_TICKS && *with == founds)
        };
        let good = 1 + founds.iter().filter(|node| **node != config.node).filter(agrees).count();
        let enough = match config.planted.has(Bug::FoundedByMajority) {
            true => 2 * good > founds.len(),
            false => good == founds.len(),
        };
        let first = founds.first() == Some(&config.node) || config.planted.has(Bug::FoundedByMajority);
        (first && enough && !founds.is_empty()).then(|| {
            let identity = GroupId(u128::from(env.random()) << 64 | u128::from(env.random()));
            let address = |node: &NodeId| {
                let known = config.addresses.iter().find(|known| known.node == *node).cloned();
                known.unwrap_or(VoterAddress { node: *node, address: String::new() })
            };
            Begin::State(Box::new(Bootstrap {
                cluster: config.cluster,
                node: config.node,
                voters: founds.iter().map(address).collect(),
                revision: Revision(1),
                keys: vec![(GROUP_KEY.to_owned(), Group::new(identity).json())],
                serves_alone: false,
            }))
        })
    }
}
