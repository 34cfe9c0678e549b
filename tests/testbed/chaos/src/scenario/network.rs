//! Links that are cut, in one direction or both, and links that are slow.

use super::{Scenario, usual};
use crate::error::ChaosError;
use crate::net::{Direction, PORT, SlowBy};
use crate::stage::{IMAGE, Stage};
use admin_cluster::cluster::Cluster;
use client::OpenMode;
use placement::pg_of;
use placement::stalls::CLIENT_STALLS;
use std::time::Duration;
use testbed_rig::lan::SWITCH_ADDRESS;
use wire::ObjectId;

/// New clients during each cut: each begins with any node.
const NEWCOMERS: usize = 3;
/// How long requests stay overdue, for the judge of stalls to ask several times.
const JUDGING_TIME: Duration = Duration::from_secs(8);

/// Nodes that do not hear each other, or not one of them.
pub const PARTITION: Scenario = Scenario {
    name: "partition",
    about: "a node's cable, one pair of nodes, one direction of a pair, all that a node sends, or hears, is cut",
    needs_links: true,
    setting: usual,
    run: partition,
};

/// What is cut. Clients reach every node but the one without a cable.
#[derive(Clone, Copy, Debug)]
enum Cut {
    Cable(usize),
    Pair(usize, usize),
    Direction(usize, usize),
    Mouth(usize),
    Ears(usize),
}

impl Cut {
    /// The directions that are cut, where it is not the cable.
    fn directions(self, nodes: usize) -> Vec<(usize, usize)> {
        let others = |of: usize| (0..nodes).filter(move |other| *other != of);
        match self {
            Cut::Cable(_) => Vec::new(),
            Cut::Pair(a, b) => vec![(a, b), (b, a)],
            Cut::Direction(from, to) => vec![(from, to)],
            Cut::Mouth(of) => others(of).map(|to| (of, to)).collect(),
            Cut::Ears(of) => others(of).map(|from| (from, of)).collect(),
        }
    }

    fn make(self, stage: &mut Stage) -> Result<(), ChaosError> {
        stage.rig.harm.partitions += 1;
        if let Cut::Cable(index) = self {
            stage.rig.net.cut(index)?;
        }
        let directions = self.directions(stage.rig.nodes());
        directions.into_iter().try_for_each(|(from, to)| stage.rig.net.lose(from, to))
    }

    fn repair(self, stage: &Stage) -> Result<(), ChaosError> {
        if let Cut::Cable(index) = self {
            stage.rig.net.join(index)?;
        }
        let directions = self.directions(stage.rig.nodes());
        directions.into_iter().try_for_each(|(from, to)| stage.rig.net.deliver(from, to))
    }
}

/// Clients that come while something is cut: whichever node they try first, they open their image.
fn newcomers(stage: &mut Stage) -> Result<(), ChaosError> {
    for _ in 0..NEWCOMERS {
        Cluster::at(&stage.rig.controls())?.open(IMAGE, OpenMode::ReadOnly)?;
    }
    Ok(())
}

fn partition(stage: &mut Stage) -> Result<(), ChaosError> {
    for _ in 0..stage.form.rounds() {
        let mut order: Vec<usize> = (0..stage.rig.nodes()).collect();
        stage.rng.shuffle(&mut order);
        let &[a, b, ..] = order.as_slice() else { return Ok(()) };
        let mut cuts = [Cut::Cable(a), Cut::Pair(a, b), Cut::Direction(a, b), Cut::Mouth(a), Cut::Ears(b)];
        stage.rng.shuffle(&mut cuts);
        for cut in cuts {
            stage.say(&format!("{cut:?} is cut"));
            cut.make(stage)?;
            let before = stage.timeline.answered();
            let went_on = newcomers(stage)
                .and_then(|()| stage.operations(100))
                .and_then(|()| stage.hold_between(500, 3000));
            let meanwhile = stage.timeline.answered() - before;
            cut.repair(stage)?;
            went_on?;
            stage.say(&format!("repaired; {meanwhile} operations were answered meanwhile"));
            stage.operations(100)?;
            stage.rig.wait_clean()?;
        }
    }
    Ok(())
}

/// A fault that only the clients see.
pub const MISSED_NODE: Scenario = Scenario {
    name: "missed_node",
    about: "the clients do not reach one node, and later no data port, while all nodes reach each other",
    needs_links: true,
    setting: usual,
    run: missed_node,
};

fn missed_node(stage: &mut Stage) -> Result<(), ChaosError> {
    // The clients' image is small, and need not have an object at every primary.
    let image = stage.rig.admin.image(IMAGE)?;
    let records = stage.rig.records()?;
    let first_object = ObjectId { pool: image.pool, image: image.id, index: 0 };
    let primary = records.get(&pg_of(first_object, records.len() as u32)).and_then(|record| record.primary);

    let mut victim = 0;
    for index in 0..stage.rig.nodes() {
        if stage.rig.slices(index)?.iter().any(|slice| Some(*slice) == primary) {
            victim = index;
        }
    }

    stage.say(&format!("the clients miss node {}", victim + 1));
    stage.rig.harm.partitions += 1;
    stage.rig.net.hide_from_clients(victim)?;

    stage.rig.wait_replaced(victim)?;
    stage.operations(400)?;
    stage.rig.net.show_to_clients(victim)?;

    // No primary can help clients that reach only the control ports. Their stalls must be reported.
    stage.say("the clients miss the data ports of all nodes");
    let requests = format!("ip saddr {SWITCH_ADDRESS} tcp dport != {PORT}");
    for index in 0..stage.rig.nodes() {
        stage.rig.net.drop_packets(index, &[Direction::ToNode], &requests)?;
    }

    let timeline = stage.timeline.clone();
    stage.rig.wait_until("an overdue request", |_| Ok(timeline.overdue_clients() != 0))?;
    stage.hold(JUDGING_TIME)?;
    for index in 0..stage.rig.nodes() {
        stage.rig.net.pass_packets(index)?;
    }

    stage.operations(100)?;
    stage.rig.wait_until("the end of the reports", |rig| Ok(rig.admin.range(CLIENT_STALLS)?.is_empty()))
}

/// Latency and loss on all links.
pub const SLOW_NETWORK: Scenario = Scenario {
    name: "slow_network",
    about: "every link gets latency and loss; a node is killed meanwhile",
    needs_links: true,
    setting: usual,
    run: slow_network,
};

fn slow_network(stage: &mut Stage) -> Result<(), ChaosError> {
    for _ in 0..stage.form.rounds() {
        for index in 0..stage.rig.nodes() {
            if stage.rig.net.slow(index)? == SlowBy::Bucket && index == 0 {
                stage.say("this kernel has no netem: links queue and drop in token buckets instead");
            }
        }
        stage.operations(400)?;
        let victim = stage.rng.below(stage.rig.nodes() as u64) as usize;
        stage.say(&format!("node {} is killed", victim + 1));
        stage.rig.kill(victim)?;
        stage.operations(200)?;
        stage.rig.start_nodes(&[victim])?;
        stage.operations(200)?;
        for index in 0..stage.rig.nodes() {
            stage.rig.net.quicken(index)?;
        }
        stage.rig.wait_clean()?;
    }
    Ok(())
}
