//! A node that has no state of the metadata, or none that it may continue from: its region is blank, or has lost what this
//! node once acknowledged. It announces that to the nodes that it knows, until one of two things happens:
//!
//! - The leader of its group fills it (`running::filling`).
//! - Where nobody knows any metadata, the configured voters found a group. Each announces with whom it would, and the
//!   lowest-numbered one writes the first state (`region`). The group exists from that write on. The others are then filled.
//!
//! # Invariants
//!
//! - A waiting node neither votes, nor stands for election, nor answers a heartbeat.
//! - It founds a group only on a blank region and free disks, and only when all other founders have offered the same.

use crate::bounds::{FOUND_FRESH_TICKS, RESEND_TICKS, WAIT_FAST_TICKS, WAIT_TICKS, WAITING_PEERS_MAX};
use crate::codec::Body;
use crate::context::{Ctx, MetaConfig};
use crate::error::{MetaError, WaitReason};
use crate::group::{GROUP_KEY, Group};
use crate::journal::blocks::HardState;
use crate::journal::{FillGrant, InitialState};
use crate::members::KnownVoters;
use crate::planted::Bug;
use crate::region::Bootstrap;
use reactor::invariant::holds;
use reactor::{Env, Token};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::VoterAddress;
use wire::{NodeId, Revision};

#[derive(Debug)]
struct FoundingOffer {
    tick: u64,
    founders: Vec<NodeId>,
}

#[derive(Default, Debug)]
struct Peer {
    offer: Option<FoundingOffer>,
    /// The tick of the last announcement to it.
    announced_at: Option<u64>,
}

#[derive(Debug)]
pub struct Waiting {
    reason: WaitReason,
    are_disks_free: bool,
    /// A grant counts only if it repeats this number, so one for an earlier wait does not.
    nonce: u64,
    ticks: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// The earlier writes that may still change the region.
    in_flight: Vec<Token>,
    grant: Option<FillGrant>,
    successors: Option<KnownVoters>,
}

impl Waiting {
    pub fn new(env: &mut dyn Env, reason: WaitReason, in_flight: Vec<Token>) -> Self {
        Self {
            reason,
            are_disks_free: false,
            nonce: env.random(),
            ticks: 0,
            peers: BTreeMap::new(),
            in_flight,
            grant: None,
            successors: None,
        }
    }

    pub fn set_disks_free(&mut self, are_free: bool) {
        self.are_disks_free = are_free;
    }

    pub fn reason(&self) -> &WaitReason {
        &self.reason
    }

    /// The voters according to a node that knows that this one is not a member.
    pub fn successors(&self) -> Option<&KnownVoters> {
        self.successors.as_ref()
    }

    /// With whom this node would found a group, in order. The list is empty if there is metadata already.
    fn founders(&self, config: &MetaConfig) -> Vec<NodeId> {
        let may_found = self.are_disks_free && self.reason == WaitReason::Blank && config.is_founder();
        let mut founders = if may_found { config.voters.clone() } else { Vec::new() };
        founders.sort_unstable();
        founders
    }

    /// Returns `None` for a node beyond `WAITING_PEERS_MAX`, which is ignored.
    fn track_peer(&mut self, node: NodeId) -> Option<&mut Peer> {
        let has_room = self.peers.len() < WAITING_PEERS_MAX || self.peers.contains_key(&node);
        has_room.then(|| self.peers.entry(node).or_default())
    }

    /// Says that this node waits, to each peer at most once a tick.
    fn announce(&mut self, ctx: &mut Ctx<'_>, to: NodeId) {
        let now = self.ticks;
        if let Some(peer) = self.track_peer(to)
            && peer.announced_at != Some(now)
        {
            peer.announced_at = Some(now);
            ctx.send(to, Body::Waits { nonce: self.nonce, founds: self.founders(ctx.config) });
        }
    }

    pub fn on_disk(&mut self, token: Token) {
        self.in_flight.retain(|other| *other != token);
    }

    pub fn on_tick(&mut self, ctx: &mut Ctx<'_>) {
        self.ticks += 1;
        let interval = if self.ticks < WAIT_FAST_TICKS { RESEND_TICKS } else { WAIT_TICKS };

        // A node that knows of no group stays silent until a leader wants it.
        let config = ctx.config;
        let knows_group = config.is_founder() || !config.remembered.is_empty();
        if !knows_group || !self.ticks.is_multiple_of(interval) {
            return;
        }

        for node in BTreeSet::from_iter(config.voters.iter().chain(&config.remembered)) {
            if *node != config.node {
                self.announce(ctx, *node);
            }
        }
    }

    pub fn on_message(&mut self, ctx: &mut Ctx<'_>, from: NodeId, body: Body) {
        match body {
            Body::Waits { founds, .. } => {
                let offer = FoundingOffer { tick: self.ticks, founders: founds };
                if let Some(peer) = self.track_peer(from) {
                    peer.offer = Some(offer);
                }
            }
            Body::Fill { nonce, term, owes } if nonce == self.nonce => {
                let mut hard = HardState { term, vote: from.0, commit: 0 };
                if ctx.config.planted.has(Bug::FilledVoteForgotten) {
                    hard.vote = 0;
                }
                self.grant = Some(FillGrant { hard, owes, nonce });
            }
            Body::NotMember { index, voters }
                if self.successors().is_none_or(|known| known.index <= index) =>
            {
                self.successors = Some(KnownVoters { index, voters });
            }
            Body::Here { .. } => self.announce(ctx, from),
            _ if body.is_from_leader() => self.on_leader_message(ctx, from),
            // The message is late, or its sender takes this node for a running voter.
            _ => {}
        }
    }

    fn on_leader_message(&mut self, ctx: &mut Ctx<'_>, leader: NodeId) {
        self.successors = None;
        self.announce(ctx, leader);
    }

    fn has_offered(&self, node: NodeId, founders: &[NodeId]) -> bool {
        let offer = self.peers.get(&node).and_then(|peer| peer.offer.as_ref());
        offer.is_some_and(|offer| self.ticks - offer.tick <= FOUND_FRESH_TICKS && offer.founders == founders)
    }

    fn should_found(&self, config: &MetaConfig, founders: &[NodeId]) -> bool {
        let agreed = founders
            .iter()
            .filter(|node| **node == config.node || self.has_offered(**node, founders))
            .count();

        let mut should_found = founders.first() == Some(&config.node) && agreed == founders.len();
        if config.planted.has(Bug::FoundedByMajority) {
            should_found = 2 * agreed > founders.len();
        }
        should_found
    }

    /// Returns what the region is to be formatted with, when the wait is over.
    pub fn poll(
        &mut self,
        env: &mut dyn Env,
        config: &MetaConfig,
    ) -> Result<Option<InitialState>, MetaError> {
        if !self.in_flight.is_empty() {
            return Ok(None);
        }
        if let Some(grant) = self.grant.take() {
            return Ok(Some(InitialState::Empty(grant)));
        }

        let founders = self.founders(config);
        if !self.should_found(config, &founders) {
            return Ok(None);
        }
        holds(self.reason == WaitReason::Blank && self.are_disks_free);

        let with_address = |node| VoterAddress { node, address: config.address_of(node).to_owned() };
        let bootstrap = Bootstrap {
            cluster: config.cluster,
            node: config.node,
            voters: founders.into_iter().map(with_address).collect(),
            revision: Revision(1),
            keys: vec![(GROUP_KEY.to_owned(), Group::random(env).json())],
            serves_alone: false,
        };
        Ok(Some(InitialState::Founded(bootstrap.snapshot(config.region_len)?)))
    }
}
