//! Faults that wait for a moment of a coded pool's protocol.
//!
//! A primary dies when some members have a change and others not, alone, with a member, or with everybody's power. Then the same
//! may happen to its successor, while that completes or stamps an object that it found in dispute.

use crate::cluster::{Cluster, NodeState};
use crate::nemesis::Nemesis;
use sim_env::clock::{MS, SEC};
use sim_env::universe::HostId;
use std::collections::BTreeSet;
use wire::{FrameKind, Header, ObjectId};

/// The harness's tag for the death itself.
pub(crate) const STRIKE: u64 = 12;
/// How long an ambush waits for a change, and for a divergence.
const TIMEOUT_NS: (u64, u64) = (300 * MS, 6 * SEC);

/// Watches the network for the moment.
#[derive(Default)]
pub struct Lookout {
    /// Shards that are still let pass; `None`: nothing is awaited.
    skip: Option<u64>,
    /// In a divergence only shards of these objects count: members were asked for their states.
    disputed: Option<BTreeSet<ObjectId>>,
    /// Who has sent the awaited shard, until it is dead.
    sender: Option<HostId>,
    /// That was in this very step.
    pub(crate) is_sprung: bool,
}

impl Lookout {
    pub(crate) fn frame_sent(&mut self, from: HostId, header: &Header) {
        let Some(skip) = self.skip else { return };
        match (header.kind, &mut self.disputed) {
            (FrameKind::SubStates, Some(disputed)) => drop(disputed.insert(header.object)),
            (FrameKind::SubShard, Some(disputed)) if !disputed.contains(&header.object) => {}
            (FrameKind::SubShard, _) => {
                self.skip = skip.checked_sub(1);
                if self.skip.is_none() {
                    (self.sender, self.is_sprung) = (Some(from), true);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn is_about_to_strike(&self) -> bool {
        self.sender.is_some()
    }

    /// Nothing is awaited any more.
    pub(crate) fn give_up(&mut self) {
        self.skip = None;
    }
}

impl Nemesis {
    /// Waits for a change, or for one that resolves a divergence.
    pub(crate) fn lay_ambush(&mut self, cluster: &Cluster, in_divergence: bool) {
        let mut lookout = cluster.lookout.borrow_mut();
        if lookout.skip.is_some() || lookout.sender.is_some() {
            return;
        }
        lookout.skip = Some(self.rng.below(cluster.options.copies.into()));
        lookout.disputed = in_divergence.then(BTreeSet::new);
        self.will_give_up(cluster.universe.now + if in_divergence { TIMEOUT_NS.1 } else { TIMEOUT_NS.0 });
    }

    /// The shard was sent. What its sender has for some of the others is held up, until it is dead.
    pub(crate) fn spring_ambush(&mut self, cluster: &mut Cluster) {
        let Some(from) = cluster.lookout.borrow().sender else { return };
        let options = cluster.options.clone();
        // Before the answers, or after them and whatever the primary does then.
        let answer_ns = 2 * options.net.latency_ns + options.disk.write_ns + options.disk.flush_ns;
        let span_ns = self.rng.weighted((1, answer_ns), &[(1, 3 * answer_ns + 3 * MS)]);
        let at = cluster.universe.now + self.rng.below(span_ns);
        let until = at + self.rng.latency(options.fault_for_ns / 4);
        let mut others: Vec<HostId> = cluster.nodes.iter().map(|node| node.host).collect();
        others.retain(|host| *host != from);
        self.rng.shuffle(&mut others);
        others.truncate(self.rng.between(1, others.len() as u64) as usize);
        self.say(cluster, &format!("ambush: holds up what host {from} sends to {others:?}"));
        others.into_iter().for_each(|to| cluster.universe.clog(from, to, until));
        cluster.universe.call_at(at, STRIKE);
    }

    /// The sender dies, if faults still `strike`.
    pub(crate) fn end_ambush(&mut self, cluster: &mut Cluster, strike: bool) {
        let (sender, in_divergence) = {
            let mut lookout = cluster.lookout.borrow_mut();
            (lookout.sender.take(), lookout.disputed.is_some())
        };
        let runs =
            |node: &crate::cluster::Node| Some(node.host) == sender && node.state == NodeState::Running;
        let Some(primary) = cluster.nodes.iter().position(runs).filter(|_| strike) else { return };
        let is_gentle = cluster.options.gentle;
        let until = cluster.universe.now + self.rng.latency(cluster.options.fault_for_ns);
        *self
            .counts
            .entry(if in_divergence { "death in a divergence" } else { "death in a change" })
            .or_default() += 1;
        let with = if is_gentle { 0 } else { self.rng.weighted((5, 0), &[(2, 1), (1, 2)]) };
        if with == 2 {
            self.blackout(cluster, until);
            *self.counts.entry("blackout in a change").or_default() += 1;
        } else {
            let member = self.pick_node(cluster).filter(|node| with == 1 && *node != primary);
            for node in [primary].into_iter().chain(member) {
                self.say(cluster, &format!("ambush: node {} dies", cluster.nodes[node].id));
                if self.rng.coin() {
                    cluster.kill_node(node)
                } else {
                    cluster.power_off(node)
                }
                // The others continue without it, or meet it again.
                let away_ns = self.rng.latency(cluster.options.fault_for_ns);
                self.will_bring_back(cluster.universe.now + away_ns, node);
            }
        }
        if !is_gentle && self.rng.chance(700_000) {
            self.lay_ambush(cluster, true);
        }
    }
}
