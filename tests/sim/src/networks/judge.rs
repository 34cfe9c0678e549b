//! Runs one fault and its repair, and judges what guests and the administrator see of them.
//!
//! Each complaint begins with the name of its rule. `docs/internals/simulator.md` has the rules.

use super::fault::{Fault, FaultKind, Role, Target};
use super::parts::{self, Nodes, Quorum};
use super::scene::{Activity, Machine, Network, VOTERS};
use super::script::{RATE_PERIOD_NS, Script};
use crate::stalls::problems_of;
use crate::world::Over;
use engine_control::problems::{Problem, ProblemKind, Scope};
use serde::{Deserialize, Serialize};
use sim_env::clock::{MS, Nanos, SEC};
use std::collections::BTreeMap;
use wire::control::{MetaReply, MetaRequest};

/// Where packets stop, guests are served again within this time.
const FAILOVER_NS: Nanos = 5 * SEC;
/// After that no request waits for longer than a dead host would make it.
const WAIT_MAX_NS: Nanos = SEC;
/// Within this many seconds the rate is back, and `status` names the culprit.
const DETECTION_S: u64 = 30;
const RATE_PERCENT_MIN: u64 = 80;
/// From the repair to an empty list of problems.
const CLEAN_S: u64 = 120;
/// How long CPUs are overloaded.
const BUSY_S: u64 = 600;
const FLAP_PERIOD_S: u64 = 5;
const FLAP_DOWN_S: u64 = 2;
const SNAPSHOT_PERIOD_S: u64 = 5;

/// How a case has ended rightly.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CaseOutcome {
    /// A part continued, and served its guests in time.
    Served,
    /// No part could serve everything, and `status` said why.
    Explained,
    /// Everybody was slow, and nobody was left out.
    Endured,
}

struct Judge<'a> {
    script: &'a mut Script,
    fault: Fault,
    began: Nanos,
    /// Any one of these has to continue.
    parts: Vec<Nodes>,
    suspects: Nodes,
    /// The nodes that hypervisors have been talking to.
    primaries: Nodes,
    /// The nodes of each PG.
    members: Vec<Nodes>,
    /// What `status` showed at the last look.
    problems: Vec<Problem>,
    /// The request for the last snapshot.
    snapshot: Option<u64>,
    /// The first complaint under each rule.
    complaints: BTreeMap<&'static str, String>,
}

pub(super) fn run(script: &mut Script, fault: Fault) -> Result<CaseOutcome, Over> {
    let pgs = script.world.cluster.board.borrow().pgs();
    let mut judge = Judge {
        fault,
        began: script.now(),
        parts: parts::largest_serving(script.scene, fault.target, &quorums_of_pgs(script)),
        suspects: parts::suspects(script.scene, fault.target),
        primaries: script.nodes_of(&Vec::from_iter(pgs.iter().filter_map(|(_, pg)| pg.primary))),
        members: pgs.iter().map(|(_, pg)| script.nodes_of(&pg.target)).collect(),
        problems: Vec::new(),
        snapshot: None,
        complaints: BTreeMap::new(),
        script,
    };
    let outcome = judge.play();

    let complaints = judge.complaints.into_iter().map(|(rule, why)| format!("{rule}: {why}"));
    script.world.violations.extend(complaints);
    if script.world.violations.is_empty() { outcome } else { Err(Over) }
}

/// Each PG needs its pool's minimum of members, and enough current ones to read from.
fn quorums_of_pgs(script: &Script) -> Vec<Quorum> {
    let cluster = &script.world.cluster;
    let readable = cluster.options.code.map_or(1, |code| code.data().into());

    let mut quorums = Vec::new();
    for (_, pg) in cluster.board.borrow().pgs() {
        quorums.push(Quorum { among: script.nodes_of(&pg.target), count: cluster.options.min_copies.into() });
        quorums.push(Quorum { among: script.nodes_of(&pg.in_sync), count: readable });
    }
    quorums
}

/// The node that is the subject of a problem, or the first of its room.
fn blamed_node(problem: &Problem) -> Option<usize> {
    match problem.subject.scope {
        Scope::Node(node) | Scope::Domain(node) => Some(node.0 as usize - 1),
        _ => None,
    }
}

fn summary(problems: &[Problem]) -> String {
    let entries =
        problems.iter().map(|problem| format!("{} of {}", problem.kind.name(), problem.subject.name));
    format!("[{}]", Vec::from_iter(entries).join(", "))
}

impl Judge<'_> {
    fn complain(&mut self, rule: &'static str, why: String) {
        let second = (self.script.now() - self.began) / SEC;
        self.complaints.entry(rule).or_insert_with(|| format!("at +{second} s {why}"));
    }

    fn play(&mut self) -> Result<CaseOutcome, Over> {
        self.endure_fault()?;
        let served = self.judge_guests();
        self.judge_members();

        let repaired = self.script.now();
        self.script.repair();
        self.await_clean()?;
        for guest in served {
            if let Err(why) = self.check_waits(guest, repaired, FAILOVER_NS) {
                self.complain("return", why);
            }
        }

        let world = &mut self.script.world;
        world.read_back(DETECTION_S * SEC)?;
        world.judge_history();
        if world.unclean().is_none() {
            world.judge_readable_replicas();
        }

        Ok(match self.fault.target {
            Target::Everybody => CaseOutcome::Endured,
            _ if self.parts.is_empty() => CaseOutcome::Explained,
            _ => CaseOutcome::Served,
        })
    }

    /// How long the fault lasts at least. It continues until `status` shows it, or should have.
    fn duration_s(&self) -> u64 {
        match self.fault.kind {
            FaultKind::Busy => BUSY_S,
            FaultKind::RootDisk => DETECTION_S,
            kind if kind.only_slows() => DETECTION_S + RATE_PERIOD_NS / SEC,
            _ => (FAILOVER_NS + RATE_PERIOD_NS) / SEC,
        }
    }

    fn endure_fault(&mut self) -> Result<(), Over> {
        let duration_s = self.duration_s();
        let flaps = self.fault.kind == FaultKind::Flapping;

        for second in 0_u64.. {
            let is_overdue = second >= DETECTION_S;
            let is_shown = self.is_shown();
            if is_overdue && !is_shown {
                self.complain("unnamed", format!("status has {}", summary(&self.problems)));
            }
            if second >= duration_s && (is_shown || is_overdue) {
                break;
            }

            if second == 0 || (flaps && second.is_multiple_of(FLAP_PERIOD_S)) {
                self.script.inject(self.fault, self.began + duration_s * SEC);
            } else if flaps && second % FLAP_PERIOD_S == FLAP_DOWN_S {
                self.script.repair();
            }
            if self.script.scene.activity == Activity::Snapshots && second.is_multiple_of(SNAPSHOT_PERIOD_S) {
                self.take_snapshot()?;
            }
            self.pass_second()?;
        }
        Ok(())
    }

    /// Runs to the next full second of the fault, and looks at `status`.
    fn pass_second(&mut self) -> Result<(), Over> {
        // `status` reads, and so leaves a node that has no quorum. A mere watch would stay there.
        self.script.world.post(MetaRequest::Range { prefix: placement::key::CLUSTER.to_owned(), limit: 1 });
        self.script.world.run_to(self.began + (self.script.now() - self.began + 1).next_multiple_of(SEC))?;

        let problems = problems_of(&self.script.world.cluster);
        if summary(&problems) != summary(&self.problems) {
            tracing::info!("status: {:?}", Vec::from_iter(problems.iter().map(|problem| &problem.sentence)));
        }
        if let Some(problem) = problems.iter().find(|problem| self.blames_innocent(problem)) {
            self.complain("innocent", format!("status says \"{}\"", problem.sentence));
        }
        self.problems = problems;
        Ok(())
    }

    fn blames_innocent(&self, problem: &Problem) -> bool {
        // Where the loss is everywhere, or no part can serve, any node may truly be without its lease.
        let is_down =
            matches!(problem.kind, ProblemKind::NodeDown | ProblemKind::VoterDown | ProblemKind::DomainDown);
        let may_be_down = match self.fault.target {
            Target::Everybody => self.fault.kind == FaultKind::Lossy,
            Target::Links(_) => self.parts.is_empty(),
            _ => false,
        };
        if is_down && may_be_down {
            return false;
        }

        let blames_a_disk = matches!(problem.subject.scope, Scope::Disk(_));
        blames_a_disk || blamed_node(problem).is_some_and(|node| !self.suspects.contains(&node))
    }

    /// Whether `status` shows the fault, if it has to.
    fn is_shown(&self) -> bool {
        let hits_only_clients =
            self.fault.target.role() == Role::Client || self.script.scene.network == Network::Public;
        let names_suspect = |problem: &Problem| {
            let is_cause =
                |node: &usize| problem.may_stem_from(Scope::Node(self.script.world.cluster.nodes[*node].id));
            let is_of_client = problem.subject.scope == Scope::Client && hits_only_clients;
            blamed_node(problem).is_some_and(|node| self.suspects.contains(&node))
                || (is_of_client && self.suspects.iter().any(is_cause))
        };
        // `status` then fails, and says that there is no quorum.
        let lacks_quorum =
            || self.script.world.cluster.nodes.iter().all(|node| node.status.get().awaited.is_some());

        !self.has_culprit()
            || self.problems.iter().any(names_suspect)
            || (self.parts.is_empty() && lacks_quorum())
    }

    /// Whether the fault is in something of a node that the cluster uses.
    fn has_culprit(&self) -> bool {
        let scene = self.script.scene;
        match self.fault.target {
            _ if self.suspects.is_empty() => false,
            // The transport continues over TCP, and has metrics of its own.
            _ if scene.network == Network::RdmaOnly => false,
            Target::Host(Machine::Node(node)) if self.fault.kind == FaultKind::RootDisk => node < VOTERS,
            Target::Link(Machine::Client(_), Machine::Node(node)) => self.primaries.contains(&node),
            // No data takes this link.
            Target::Link(..) => scene.network != Network::Public,
            _ => true,
        }
    }

    /// From when on the cluster has to work as without the faulty part.
    fn recovered_at(&self) -> Nanos {
        self.began + if self.fault.kind.only_slows() { DETECTION_S * SEC } else { FAILOVER_NS }
    }

    fn take_snapshot(&mut self) -> Result<(), Over> {
        let next = self.script.request_snapshot()?;
        let Some(last) = self.snapshot.replace(next) else { return Ok(()) };
        if self.script.now() < self.recovered_at() + SNAPSHOT_PERIOD_S * SEC {
            return Ok(());
        }

        let answer = self.script.world.cluster.board.borrow_mut().answers.remove(&last);
        let settled = self.script.world.keys().view().unwrap_or_default().settled();
        if !matches!(answer, Some(Ok(MetaReply::Applied { revision })) if revision <= settled) {
            self.complain(
                "snapshot",
                format!("the last one has {answer:?}, and nodes have seen revision {settled}"),
            );
        }
        Ok(())
    }

    fn check_waits(&self, guest: usize, since: Nanos, limit: Nanos) -> Result<(), String> {
        let wait = self.script.requests[guest].borrow().longest_in(since..self.script.now());
        if wait.end - wait.start <= limit {
            return Ok(());
        }

        let [from, to] = [wait.start, wait.end].map(|at| at.saturating_sub(self.began) / MS);
        Err(format!("guest {} has waited from +{from} to +{to} ms", self.script.scene.machine_of(guest)))
    }

    /// Whether the guests have to bear a slow part: without it, some PG would have no member to spare.
    fn is_rate_excused(&self, part: &Nodes) -> bool {
        let options = &self.script.world.cluster.options;
        let protected = options.code.map_or(1, |code| usize::from(code.data())) + 1;
        let lacks_spare = |members: &Nodes| members.intersection(part).count() < protected;
        self.fault.kind.only_slows() && self.members.iter().any(lacks_spare)
    }

    fn check_guest(&self, guest: usize, part: &Nodes) -> Result<(), String> {
        if self.is_rate_excused(part) {
            return self.check_waits(guest, self.began, FAILOVER_NS);
        }

        self.check_waits(guest, self.recovered_at(), WAIT_MAX_NS)?;
        if self.fault.kind == FaultKind::Flapping {
            self.check_waits(guest, self.began, FAILOVER_NS)?;
        }

        let percent = 100 * self.script.recent_rate(guest) / self.script.sound_rates[guest];
        if percent < RATE_PERCENT_MIN {
            return Err(format!("guest {} has {percent} % of its rate", self.script.scene.machine_of(guest)));
        }
        Ok(())
    }

    /// Returns the guests of the part that has continued.
    fn judge_guests(&mut self) -> Vec<usize> {
        let scene = self.script.scene;
        if self.fault.target == Target::Everybody && (0..scene.guests()).any(|guest| self.is_stuck(guest)) {
            self.complain("unserved", "a guest makes no progress".to_owned());
        }

        let mut failures = Vec::new();
        for part in &self.parts {
            let guests = parts::guests_of(scene, self.fault.target, part);
            match guests.iter().try_for_each(|guest| self.check_guest(*guest, part)) {
                Ok(()) => return guests,
                Err(why) => failures.push(why),
            }
        }

        failures.dedup();
        if !failures.is_empty() {
            self.complain("unserved", failures.join(", and "));
        }
        Vec::new()
    }

    fn is_stuck(&self, guest: usize) -> bool {
        self.check_waits(guest, self.began, DETECTION_S * SEC).is_err()
    }

    /// Only suspects may be missing from their PGs, and no more than necessary.
    fn judge_members(&mut self) {
        let Some(part) = self.parts.first() else { return };
        let mut missing = Nodes::new();
        for (_, pg) in self.script.world.cluster.board.borrow().pgs() {
            missing.extend(self.script.nodes_of(&pg.target).difference(&self.script.nodes_of(&pg.acting)));
        }

        if missing.len() + part.len() > self.script.scene.nodes() || !missing.is_subset(&self.suspects) {
            let numbers = Vec::from_iter(missing.iter().map(|node| node + 1));
            self.complain("excess", format!("the nodes {numbers:?} are left out"));
        }
    }

    fn await_clean(&mut self) -> Result<(), Over> {
        for _ in 0..CLEAN_S {
            self.pass_second()?;
            let all_serve =
                self.script.world.cluster.nodes.iter().all(|node| node.status.get().awaited.is_none());
            if all_serve && self.problems.is_empty() && self.script.world.unclean().is_none() {
                return Ok(());
            }
        }

        let pg = self.script.world.unclean().unwrap_or_default();
        self.complain("unclean", format!("status has {} {pg}", summary(&self.problems)));
        Ok(())
    }
}
