//! One host of five half works. Clients must continue as if it were dead, `status` must name it and no other, and after the repair
//! the cluster must become clean by itself.

use super::Scenario;
use crate::congestion::Congestion;
use crate::error::ChaosError;
use crate::faulty::Fault;
use crate::net::{CLUSTER_NETWORK, Direction};
use crate::rig::POOL;
use crate::stage::{Form, Setting, Stage};
use admin_reports::health::ClusterStatus;
use engine_control::problems::Scope;
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};

/// The names of these scenarios begin with this.
pub const PREFIX: &str = "half-";

const NODES: usize = 5;
const VOTERS: usize = 3;
/// The nodes of each room. Each has one voter.
const ROOM_A: [usize; 2] = [0, 3];
const ROOM_B: [usize; 2] = [1, 4];
const WITNESS: usize = 2;

/// No operation may take longer where packets stop.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// By then the culprit is named, and clients have `RATE_MIN_PERCENT` of their rate back.
const REACTION_TIME: Duration = Duration::from_secs(30);
const RATE_MIN_PERCENT: u64 = 80;
/// Rates are measured over this time. It is also the period of a flapping link.
const WINDOW: Duration = Duration::from_secs(5);
const FLAP_DOWN: Duration = Duration::from_secs(2);

type Run = fn(&mut Stage) -> Result<(), ChaosError>;

const fn scenario(name: &'static str, about: &'static str, run: Run) -> Scenario {
    Scenario { name, about, needs_links: true, setting: five_hosts, run }
}

pub const ONE_WAY: Scenario = scenario("half-one-way", "a host sends, and receives nothing", |stage| {
    for_each_role(stage, |stage, node| dropping(stage, node, &[Direction::ToNode], "", Effect::Stops))
});

pub const NARROW: Scenario = scenario("half-mtu", "a host's port drops large packets", |stage| {
    let large = "meta length gt 1200";
    for_each_role(stage, |stage, node| dropping(stage, node, &Direction::BOTH, large, Effect::Stops))
});

pub const LOSSY: Scenario = scenario("half-lossy", "a host's port drops a tenth of its packets", |stage| {
    let a_tenth = "numgen random mod 10 0";
    for_each_role(stage, |stage, node| dropping(stage, node, &Direction::BOTH, a_tenth, Effect::Slows))
});

pub const LATE: Scenario =
    scenario("half-late", "a host's packets wait in a long queue", |stage| for_each_role(stage, late));

pub const FLAPPING: Scenario =
    scenario("half-flapping", "a host's link is down for 2 s in every 5", |stage| {
        for_each_role(stage, flapping)
    });

pub const PAUSED: Scenario =
    scenario("half-paused", "a node stands still, while its kernel answers", |stage| {
        for_each_role(stage, paused)
    });

pub const LINK: Scenario =
    scenario("half-link", "two hosts reach all but each other", |stage| for_each_role(stage, cut_link));

pub const ROOT_DISK: Scenario =
    scenario("half-root-disk", "the metadata leader's root disk stalls", stalled_root_disk);

pub const ROOMS: Scenario =
    scenario("half-rooms", "two rooms reach their witness, but not each other", cut_between_rooms);

pub const OWN_NETWORK: Scenario = Scenario {
    setting: with_cluster_network,
    ..scenario("half-cluster-network", "a host loses only the nodes' own network", |stage| {
        let own = format!("ip daddr {CLUSTER_NETWORK}");
        for_each_role(stage, |stage, node| dropping(stage, node, &Direction::BOTH, &own, Effect::Stops))
    })
};

/// Clients keep one operation in flight, so that their rate shows every wait.
fn five_hosts(_: &Form) -> Setting {
    let mut setting = Setting { fio: false, ..Setting::default() };
    setting.rig.nodes = NODES;
    setting.rig.voters = VOTERS;
    setting.rig.pgs = Some(32);
    setting.load.clients = 2;
    setting.load.depth = 1;
    setting.load.rate = 50;
    setting
}

fn with_cluster_network(form: &Form) -> Setting {
    let mut setting = five_hosts(form);
    setting.rig.flags = &["--cluster-network", CLUSTER_NETWORK];
    setting
}

/// What a fault does to packets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Stops,
    Slows,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Leader,
    Voter,
    Plain,
}

/// The short form draws one role.
fn for_each_role(
    stage: &mut Stage,
    harm: impl Fn(&mut Stage, usize) -> Result<(), ChaosError>,
) -> Result<(), ChaosError> {
    let mut roles = [Role::Leader, Role::Voter, Role::Plain];
    stage.rng.shuffle(&mut roles);

    for role in roles.into_iter().take(stage.form.rounds() as usize) {
        let leader = stage.rig.meta_leader()?;
        let node = match role {
            Role::Leader => leader,
            Role::Voter => (leader + 1) % VOTERS,
            Role::Plain => VOTERS,
        };

        stage.say(&format!("node {} ({role:?})", node + 1));
        harm(stage, node)?;
    }
    Ok(())
}

/// The judge of one fault, from before it begins until after its repair.
struct Trial {
    effect: Effect,
    /// `status` must name exactly one of these sets of nodes.
    culprits: Vec<BTreeSet<usize>>,
    answers_before: u64,
}

impl Trial {
    fn begin(stage: &mut Stage, effect: Effect, culprits: &[&[usize]]) -> Result<Self, ChaosError> {
        let culprits = culprits.iter().map(|nodes| nodes.iter().copied().collect()).collect();
        let answers_before = answers_during(stage, wait)?;
        Ok(Self { effect, culprits, answers_before })
    }

    /// Call it right after the fault has begun. `window` takes `WINDOW`, and keeps the fault going.
    fn watch(
        &self,
        stage: &mut Stage,
        window: impl Fn(&mut Stage) -> Result<(), ChaosError>,
    ) -> Result<(), ChaosError> {
        let reaction = Deadline::after(REACTION_TIME);
        while !reaction.passed() {
            window(stage)?;
        }

        let named = named_nodes(stage)?;
        let percent = 100 * answers_during(stage, &window)? / self.answers_before.max(1);
        let numbers: Vec<usize> = named.iter().map(|node| node + 1).collect();
        let seen = format!("clients have {percent} % of their rate, and status names the nodes {numbers:?}");
        if percent < RATE_MIN_PERCENT || !self.culprits.contains(&named) {
            return Err(ChaosError::Demand(seen));
        }

        stage.say(&seen);
        Ok(())
    }

    /// Call it right after the repair.
    fn end(self, stage: &mut Stage) -> Result<(), ChaosError> {
        let since_repair = Stopwatch::start();
        stage.rig.wait_clean()?;
        stage.say(&format!("clean {:.0?} after the repair", since_repair.elapsed()));
        stage.operations(self.answers_before)?;

        let slowest = stage.timeline.slowest();
        if self.effect == Effect::Stops && slowest > PAUSE_MAX {
            return Err(ChaosError::Demand(format!("an operation took {slowest:?}")));
        }
        Ok(())
    }
}

fn wait(stage: &mut Stage) -> Result<(), ChaosError> {
    stage.hold(WINDOW)
}

fn answers_during(
    stage: &mut Stage,
    window: impl Fn(&mut Stage) -> Result<(), ChaosError>,
) -> Result<u64, ChaosError> {
    let before = stage.timeline.answered();
    window(stage)?;
    Ok(stage.timeline.answered() - before)
}

/// The nodes that are the subject of a problem.
fn named_nodes(stage: &mut Stage) -> Result<BTreeSet<usize>, ChaosError> {
    let status = ClusterStatus::read(&mut stage.rig.admin)?;
    let nodes = status.problem_list.iter().filter_map(|problem| match problem.subject.scope {
        Scope::Node(node) => Some(node.0 as usize - 1),
        _ => None,
    });
    Ok(nodes.collect())
}

fn dropping(
    stage: &mut Stage,
    node: usize,
    directions: &[Direction],
    packets: &str,
    effect: Effect,
) -> Result<(), ChaosError> {
    let trial = Trial::begin(stage, effect, &[&[node]])?;

    stage.rig.harm.partitions += 1;
    stage.rig.net.drop_packets(node, directions, packets)?;
    trial.watch(stage, wait)?;

    stage.rig.net.pass_packets(node)?;
    trial.end(stage)
}

fn late(stage: &mut Stage, node: usize) -> Result<(), ChaosError> {
    let trial = Trial::begin(stage, Effect::Slows, &[&[node]])?;

    let congestion = Congestion::start(&stage.rig.net, node)?;
    trial.watch(stage, wait)?;

    congestion.end(&stage.rig.net)?;
    trial.end(stage)
}

fn flapping(stage: &mut Stage, node: usize) -> Result<(), ChaosError> {
    let trial = Trial::begin(stage, Effect::Slows, &[&[node]])?;

    trial.watch(stage, |stage| {
        stage.rig.harm.partitions += 1;
        stage.rig.net.cut(node)?;
        stage.hold(FLAP_DOWN)?;
        stage.rig.net.join(node)?;
        stage.hold(WINDOW - FLAP_DOWN)
    })?;

    trial.end(stage)
}

fn paused(stage: &mut Stage, node: usize) -> Result<(), ChaosError> {
    let trial = Trial::begin(stage, Effect::Stops, &[&[node]])?;

    stage.rig.pause(node)?;
    trial.watch(stage, wait)?;

    stage.rig.resume(node)?;
    trial.end(stage)
}

fn cut_link(stage: &mut Stage, node: usize) -> Result<(), ChaosError> {
    let other = (node + 1) % stage.rig.nodes();
    separate(stage, &[node], &[other])
}

/// Cuts all links between two groups of nodes. Either group may be excluded.
fn separate(stage: &mut Stage, ours: &[usize], theirs: &[usize]) -> Result<(), ChaosError> {
    let pairs = ours.iter().flat_map(|&one| theirs.iter().map(move |&other| (one, other)));
    let directions: Vec<(usize, usize)> =
        pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect();
    let trial = Trial::begin(stage, Effect::Stops, &[ours, theirs])?;

    stage.rig.harm.partitions += 1;
    directions.iter().try_for_each(|&(from, to)| stage.rig.net.lose(from, to))?;
    trial.watch(stage, wait)?;

    directions.iter().try_for_each(|&(from, to)| stage.rig.net.deliver(from, to))?;
    trial.end(stage)
}

fn cut_between_rooms(stage: &mut Stage) -> Result<(), ChaosError> {
    for (room, nodes) in [("a", &ROOM_A[..]), ("b", &ROOM_B), ("c", &[WITNESS])] {
        for node in nodes {
            stage.rig.command(&["node", "set", &(node + 1).to_string(), "--room", room, "--yes"])?;
        }
    }

    // A witness has a vote, and no data.
    for disk in stage.rig.disks(WITNESS)? {
        stage.rig.command(&["disk", "drain", &disk.display().to_string(), "--yes"])?;
    }

    let layout = ["--copies=4", "--min-copies=2", "--failure-domain=room", "--per-domain=2"];
    stage.rig.command(&[["pool", "set", POOL, "--yes"], layout].concat())?;
    wait(stage)?;
    stage.rig.wait_clean()?;

    separate(stage, &ROOM_A, &ROOM_B)
}

fn stalled_root_disk(stage: &mut Stage) -> Result<(), ChaosError> {
    for voter in 0..VOTERS {
        stage.rig.move_meta_to_faulty_disk(voter)?;
        stage.rig.wait_clean()?;
    }
    let leader = stage.rig.meta_leader()?;
    let trial = Trial::begin(stage, Effect::Stops, &[&[leader]])?;

    stage.rig.harm.disk_faults += 1;
    stage.rig.root_disks[&leader].set(Fault::Hang);
    trial.watch(stage, wait)?;

    stage.rig.root_disks[&leader].set(Fault::None);
    trial.end(stage)
}
