//! An administrator who has copies moved about while clients work: nodes are drained and taken back, the pool gets
//! fewer copies and more, and recovery, rebalancing and scrubs are forbidden for a while. What is left behind on slices
//! has to be erased in the end. In a coded pool a node is often down while it is drained, and comes back as the next one is drained:
//! its slices then get other positions than those of which they still hold shards.

use crate::cluster::{Cluster, NodeState};
use crate::world::{Over, World};
use engine_control::txn::Keys;
use engine_control::txn::change::{PoolChange, change_pool, change_settings};
use engine_control::txn::nodes::{drain_node, undrain_node};
use placement::DrainScope;
use sim_env::clock::{MS, SEC};
use sim_env::rng::Stream;
use std::collections::BTreeMap;
use wire::control::MetaRequest;
use wire::shard::Position;
use wire::{NodeId, PgId, SliceId};

/// From clean PGs to slices with nothing on them but what belongs there: two passes, the second after the first
/// had to wait for something, and the time in which cores hear of the last records.
const ERASE_LIMIT_NS: u64 = 90 * SEC;
/// In which the last records come to every core.
const NEWS_NS: u64 = 2 * SEC;

/// The administrator.
pub struct Moves {
    rng: Stream,
    next_at: u64,
    drained: Option<NodeId>,
    in_flight: Option<u64>,
    /// The position that each slice had last.
    positions: BTreeMap<(PgId, SliceId), Position>,
    /// Requests made.
    pub made: u64,
    /// What is forbidden and allowed follows a stream and a clock of its own.
    flags: Stream,
    next_flag_at: u64,
    flag_in_flight: Option<u64>,
    /// Times that something was forbidden.
    pub forbidden: u64,
}

impl Moves {
    /// Of a seed.
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Stream::new(seed, "moves"),
            next_at: 0,
            drained: None,
            in_flight: None,
            positions: BTreeMap::new(),
            made: 0,
            flags: Stream::new(seed, "flags"),
            next_flag_at: 0,
            flag_in_flight: None,
            forbidden: 0,
        }
    }

    fn draw(&mut self, cluster: &Cluster, keys: &Keys, pool: &str) -> Option<MetaRequest> {
        let options = &cluster.options;
        // Redundancy has to outlive a copy that is damaged beside a node that is away.
        let may_shrink = options.faults.damage == 0 && options.code.is_none();
        if may_shrink && self.rng.chance(400_000) {
            let copies = 2 + self.rng.below(2) as u8;
            let change = PoolChange {
                copies: Some(copies),
                min_copies: Some(options.min_copies),
                ..PoolChange::default()
            };
            return change_pool(keys, pool, &change).ok().map(|(_, request)| request);
        }
        if let Some(node) = self.drained.take() {
            return undrain_node(keys, node).ok();
        }
        let node = cluster.nodes[self.rng.below(cluster.nodes.len() as u64) as usize].id;
        let scope = if self.rng.chance(200_000) { DrainScope::Primaries } else { DrainScope::Everything };
        self.drained = Some(node);
        drain_node(keys, node, scope, 0).ok()
    }
}

impl World {
    /// Asks for the next move when it is due; one request after the other.
    pub(crate) fn move_copies(&mut self, pool: &str) {
        let every_ns = self.cluster.options.move_every_ns;
        if every_ns == 0 || self.is_healing() || self.cluster.options.racks.is_some() {
            return;
        }
        let now = self.cluster.universe.now;
        if self.moves.in_flight.is_some_and(|number| !self.answered(number)) {
            return;
        }
        self.moves.in_flight = None;
        if self.moves.next_at == 0 {
            self.moves.next_at = now + self.moves.rng.latency(every_ns);
        }
        if now < self.moves.next_at {
            return;
        }
        self.moves.next_at = now + 100 * MS + self.moves.rng.latency(every_ns);
        let keys = self.keys();
        if let Some(request) = self.moves.draw(&self.cluster, &keys, pool) {
            self.moves.in_flight = Some(self.post(request));
            self.moves.made += 1;
            if self.cluster.options.code.is_some() {
                self.shift_positions();
            }
        }
    }

    /// What goes with a drain, or with its end, in a coded pool.
    fn shift_positions(&mut self) {
        for (pg, record) in self.cluster.board.borrow().pgs() {
            for (slice, position) in record.positions {
                if self.moves.positions.insert((pg, slice), position).is_some_and(|was| was != position) {
                    *self.nemesis.counts.entry("slice back with another position").or_default() += 1;
                }
            }
        }
        let Some(node) = self.moves.drained else {
            self.moves.next_at = self.cluster.universe.now;
            return;
        };
        let (at, options) = (node.0 as usize - 1, &self.cluster.options);
        let may_die = !options.gentle && self.cluster.nodes[at].state == NodeState::Running;
        if may_die && self.moves.rng.coin() {
            self.nemesis.say(&self.cluster, &format!("kills node {node}, which is drained"));
            self.cluster.kill_node(at);
            self.nemesis.will_bring_back(self.moves.next_at, at);
        }
    }

    /// Forbids or allows something to the whole cluster when it is time.
    pub(crate) fn set_flags(&mut self) {
        let every_ns = self.cluster.options.flags_every_ns;
        let now = self.cluster.universe.now;
        let waits = self.moves.flag_in_flight.is_some_and(|number| !self.answered(number));
        if every_ns == 0 || self.is_healing() || waits || now < self.moves.next_flag_at {
            return;
        }
        self.moves.flag_in_flight = None;
        self.moves.next_flag_at = now + self.moves.flags.latency(every_ns);
        let drawn = [self.moves.flags.coin(), self.moves.flags.coin(), self.moves.flags.coin()];
        let fills_up = self.cluster.options.layers.as_ref().is_some_and(|mix| mix.fills_up);
        let full = fills_up.then(|| if self.moves.flags.coin() { 1 } else { 95 });
        let change = change_settings(&self.keys(), |settings| {
            [settings.norecover, settings.norebalance, settings.noscrub] = drawn;
            if let Some(percent) = full {
                [settings.nearfull_percent, settings.backfillfull_percent, settings.full_percent] =
                    [percent; 3];
            }
        });
        if let Ok((_, request)) = change {
            self.moves.flag_in_flight = Some(self.post(request));
            self.moves.forbidden += u64::from(drawn.contains(&true));
        }
    }

    /// Everything is allowed again, and slices may be filled to the last.
    pub(crate) fn allow_everything(&mut self) -> Result<(), Over> {
        if self.cluster.options.flags_every_ns == 0 {
            return Ok(());
        }
        self.change("settings", |keys| {
            change_settings(keys, |settings| *settings = Default::default()).map(|(_, request)| request)
        })
    }

    /// Waits until no slice looks for anything left behind.
    pub(crate) fn sweep(&mut self) -> Result<(), Over> {
        let heard = self.cluster.universe.now + NEWS_NS;
        self.until(ERASE_LIMIT_NS, "erasing what PGs have left behind", |cluster| {
            if cluster.universe.now < heard {
                return Some("cores have not heard yet".to_owned());
            }
            cluster.strays_pending().map(|node| format!("node {node} has not done with it"))
        })
    }
}
