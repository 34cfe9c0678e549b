//! The judge of silent stalls, which runs in every scenario, and the scenario in which a client misses one node.

use crate::check::waits::{OVERDUE_NS, REPORTING_NS};
use crate::cluster::{Cluster, Node, NodeState};
use crate::options::Options;
use crate::world::{Over, World};
use engine_control::Phase;
use engine_control::problems::{self, Problem, ProblemKind, Severity};
use placement::stalls::{Blocker, CLIENT_STALLS, NodeStalls};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::rng::Stream;

const QUORUM_INTERVAL_NS: Nanos = SEC;
/// For a client to send a request to the node that it misses, and to wait until that is overdue.
const STALL_LIMIT_NS: Nanos = 4 * OVERDUE_NS;
/// For reports to end after their cause.
const END_LIMIT_NS: Nanos = 20 * SEC;

#[derive(Default)]
pub(crate) struct StallJudge {
    /// Each sample is judged once and at once, and never by a later list.
    judged_at: Nanos,
    quorum_checked_at: Nanos,
    /// When no node was registered. `status` fails then, and the harness's watch stands still.
    no_quorum_at: Nanos,
    /// How often an overdue request has been compared with the list.
    verdicts: u64,
}

/// How a stall ends.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Repair,
    Kill,
    Freeze,
}

impl Options {
    /// What a seed decides where a client misses a node.
    pub fn draw_stalls(seed: u64) -> Self {
        Self {
            stalls: true,
            year: None,
            nodes: Stream::new(seed, "stalls").between(3, 4) as usize,
            voters: 3,
            // With a second copy the primaries would move, and nothing would stall.
            copies: 1,
            min_copies: 1,
            images: 1,
            io_timeout_ms: 0,
            safety_ns: SEC,
            ..Self::draw_year(seed)
        }
    }
}

/// The list of problems without its notes.
pub(crate) fn problems_of(cluster: &Cluster) -> Vec<Problem> {
    let board = cluster.board.borrow();
    let stats = board.decode::<placement::NodeStats>(placement::key::STATS);
    let date_ms = stats.iter().find_map(|(_, stats)| stats.wall_ms).unwrap_or(0);

    let mut list =
        problems::of_keys(&board.read(&[String::new()]), &board.roster(), date_ms).unwrap_or_default();
    // The simulated wall clocks always differ. That explains no wait, and would keep the list from ever being empty.
    list.retain(|problem| problem.severity > Severity::Note && problem.kind != ProblemKind::ClockWrong);
    list
}

/// The node that serves the beginning of the image, which every workload uses.
fn first_primary(cluster: &Cluster) -> Option<&Node> {
    let board = cluster.board.borrow();
    let (_, image) = board.decode::<placement::Image>(placement::key::IMAGES).pop()?;
    let object = wire::ObjectId { pool: image.pool, image: image.id, index: 0 };
    let wanted = placement::pg_of(object, cluster.options.pg_count);
    let (_, record) = board.pgs().into_iter().find(|(pg, _)| *pg == wanted)?;

    cluster.nodes.iter().find(|node| {
        node.layouts.iter().flat_map(|disk| &disk.slices).any(|entry| Some(entry.slice) == record.primary)
    })
}

fn reported_blockers(cluster: &Cluster) -> Vec<Blocker> {
    let records = cluster.board.borrow().decode::<NodeStalls>(CLIENT_STALLS);
    records.iter().flat_map(|(_, node)| &node.stalls).map(|stall| stall.requests.blocker).collect()
}

impl World {
    /// It is a violation if a request has waited for 30 s and the list of problems is empty. This only reads, and changes no trace.
    pub(crate) fn judge_stalls(&mut self) {
        let now = self.cluster.universe.now;
        let judge = &mut self.stall_judge;
        let since = std::mem::replace(&mut judge.judged_at, now);

        if now >= judge.quorum_checked_at + QUORUM_INTERVAL_NS {
            judge.quorum_checked_at = now;
            let mut running = self.cluster.nodes.iter().filter(|node| node.state == NodeState::Running);
            if !running.any(|node| matches!(node.status.get().phase, Phase::Registered)) {
                judge.no_quorum_at = now;
            }
        }
        if now < judge.no_quorum_at + REPORTING_NS {
            return;
        }

        let Some(waited_ns) = self.cluster.desk.waits.borrow().overdue_ns(since) else { return };
        judge.verdicts += 1;
        if problems_of(&self.cluster).is_empty() {
            self.violations.push(format!(
                "health: at {} a request has waited for {} s, and the list of problems is empty",
                sim_env::trace::stamp(now),
                waited_ns / SEC
            ));
        }
    }

    /// Cuts the first client off from one node, until the judge has seen an overdue request. Nothing else is wrong meanwhile.
    pub(crate) fn miss_a_node(&mut self) -> Result<(), Over> {
        let mut rng = Stream::new(self.cluster.options.seed, "missed node");
        self.pass(rng.between(500, 2_000) * MS)?;

        let client = self.cluster.clients[0];
        let node = first_primary(&self.cluster).ok_or(Over)?;
        let expected = Blocker::UnreachableNode { node: node.id };
        let directions = [(client, node.host), (node.host, client)];
        for (from, to) in rng.weighted((2, &directions[..]), &[(1, &directions[..1]), (1, &directions[1..])])
        {
            self.cluster.universe.set_blocked(*from, *to, true);
        }

        let deadline = self.cluster.universe.now + STALL_LIMIT_NS;
        while self.stall_judge.verdicts == 0 && self.cluster.universe.now < deadline {
            self.pass(SEC)?;
        }

        let blockers = reported_blockers(&self.cluster);
        let is_listed =
            problems_of(&self.cluster).iter().any(|problem| problem.kind == ProblemKind::RequestsStalled);
        // A thread that has offloaded a request does not know what its worker waits for.
        let blames_another = blockers.iter().any(|blocker| ![expected, Blocker::Queue].contains(blocker));
        if !is_listed || !blockers.contains(&expected) || blames_another {
            self.violations
                .push(format!("health: {expected:?} is to be listed, and clients report {blockers:?}"));
            return Err(Over);
        }

        self.end_stall(rng.weighted((1, Ending::Repair), &[(1, Ending::Kill), (1, Ending::Freeze)]))
    }

    fn end_stall(&mut self, ending: Ending) -> Result<(), Over> {
        let client = self.cluster.clients[0];
        match ending {
            Ending::Repair => self.cluster.universe.heal_network(),
            Ending::Kill => self.cluster.kill_client(0),
            Ending::Freeze => self.cluster.universe.pause(client),
        }
        self.until(END_LIMIT_NS, &format!("the end of the reports after {ending:?}"), |cluster| {
            reported_blockers(cluster).first().map(|blocker| format!("{blocker:?} is left"))
        })?;

        self.cluster.universe.heal_network();
        match ending {
            Ending::Repair => {}
            Ending::Kill => self.cluster.start_client(0),
            Ending::Freeze => self.cluster.universe.resume(client),
        }
        Ok(())
    }
}
