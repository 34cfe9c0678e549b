//! Years of administration with real processes: commands drawn at random, two at a time and some of them killed, on one to seven
//! nodes under a verified load. Nobody accepts a loss, so there must be none.
//!
//! One year, or further ones until `DRYSTONE_YEAR_SECONDS` are over. `DRYSTONE_YEAR_SEED` is that of the first.

use admin_cluster::state::ClusterState;
use admin_reports::health::{ClusterStatus, Health};
use engine_control::txn::disks::is_retired;
use placement::key;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::clients::{Clients, verify};
use testbed_system::{TestCluster, pattern, said, wait_until};
use wire::NodeId;

const FORTNIGHTS: u64 = 26;
/// Hosts at one time, and in a whole year.
const HOSTS_MAX: (usize, u64) = (7, 14);
const IMAGE_BYTES: u64 = 32 << 20;
/// What no shrinking takes of the image `kept`.
const KEPT_BYTES: usize = 9 << 20;
/// In which a command must end, and the cluster be clean after the last one.
const LIMIT: Duration = Duration::from_secs(180);
/// What `status` says some time after an import was killed. Only the administrator can finish it.
const UNFINISHED_IMPORT: &str = "image scratch has an unfinished import";

struct Year {
    cluster: TestCluster,
    draws: std::vec::IntoIter<u8>,
    /// The hosts that exist, all of them running between two steps.
    hosts: Vec<u64>,
    installed: u64,
    disks_made: u64,
}

fn index(node: u64) -> usize {
    node as usize - 1
}

impl Year {
    fn below(&mut self, bound: usize) -> usize {
        usize::from(self.draws.next().unwrap()) % bound
    }

    fn any(&mut self, of: &[u64]) -> u64 {
        of.get(self.below(of.len().max(1))).copied().unwrap_or(1)
    }

    fn state(&self) -> ClusterState {
        let mut state = None;
        wait_until("the metadata to answer", || {
            state = ClusterState::read(&mut self.cluster.admin()).ok();
            state.is_some()
        });
        state.unwrap()
    }

    fn new_disk(&mut self) -> String {
        self.disks_made += 1;
        format!("{}/new{} --create 1G --slices 2", self.cluster.dir.path().display(), self.disks_made)
    }

    fn import_command(&self) -> String {
        format!("image import {}/import scratch --pool p --again", self.cluster.dir.path().display())
    }

    fn draw(&mut self, kind: usize, state: &ClusterState) -> String {
        let (view, hosts) = (&state.view, self.hosts.clone());
        let (voters, others): (Vec<u64>, Vec<u64>) =
            hosts.iter().partition(|node| state.roster.has(NodeId(**node)));
        let node = self.any(&hosts);
        let disk = view.nodes()[&NodeId(node)].disks.first().map(|disk| disk.uuid).unwrap_or_default();
        match kind {
            0 => format!("node drain {node} --partial"),
            1 => format!("node drain {node} --primaries-only"),
            2 | 3 => format!(
                "node undrain {}",
                self.any(&view.drains().keys().map(|node| node.0).collect::<Vec<_>>())
            ),
            4 => format!("node rm {}", self.any(&view.nodes().keys().map(|node| node.0).collect::<Vec<_>>())),
            5 => format!("disk retire {disk} --force"),
            6 => format!("disk replace {disk} {} --force", self.new_disk()),
            7 | 8 => format!("pool set p --copies {}", self.any(&[1, 2, 2, 3, 3, 3])),
            9 => format!("meta voters replace {} {}", self.any(&voters), self.any(&others)),
            10 | 11 => format!(
                "meta voters add {} {}",
                others.first().unwrap_or(&node),
                others.last().unwrap_or(&node)
            ),
            12 => {
                format!("image resize kept --shrink --force --size {}", KEPT_BYTES + 4096 * self.below(256))
            }
            13 => self.import_command(),
            _ => "image rm scratch --force".to_owned(),
        }
    }

    /// Any of them may be refused or killed; none may crash, hang, or leave its outcome open.
    fn give_two_commands(&mut self) {
        let (state, first) = (self.state(), self.below(15));
        let kinds = [first, if self.below(3) == 0 { first } else { self.below(15) }];
        let lines = kinds.map(|kind| self.draw(kind, &state));
        let start = |line: &String| {
            let mut command = self.cluster.command(&line.split(' ').collect::<Vec<_>>());
            command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
        };
        for (mut child, line) in lines.each_ref().map(start).into_iter().zip(&lines) {
            // Commands that move an image's data wait for placement groups that wait for a disk.
            let patience = match self.below(5) {
                0 => Duration::from_millis(self.below(256) as u64),
                _ if line.starts_with("image") => Duration::from_secs(10),
                _ => LIMIT,
            };
            let end = wait_for_exit(&mut child, Deadline::after(patience)).unwrap();
            child.kill().unwrap();
            let said = said(&child.wait_with_output().unwrap());
            let outcome = said.lines().find(|line| line.starts_with("error")).unwrap_or(if end.is_some() {
                "done"
            } else {
                "killed"
            });
            println!("  {line}: {outcome}");
            assert!(!said.contains("outcome unknown"), "{said}");
            assert!(end.map_or(patience < LIMIT, |end| matches!(end.code(), Some(0 | 1))), "{said}");
        }
    }

    /// Every host gets a disk, and a configuration that names its disks.
    fn tend_disks(&mut self) {
        wait_until("new disks to be taken", || {
            self.cluster.admin().range(key::NEW_DISKS).is_ok_and(|wishes| wishes.is_empty())
        });
        let mut state = self.state();
        for node in self.hosts.clone() {
            let paths = |state: &ClusterState| -> Vec<PathBuf> {
                let disks = state.view.nodes()[&NodeId(node)].disks.iter();
                disks
                    .filter(|disk| !is_retired(&state.view, disk.uuid))
                    .map(|disk| disk.path.clone().into())
                    .collect()
            };
            if paths(&state).is_empty() {
                let line = format!("disk add {} --node {node}", self.new_disk());
                self.cluster.ok(&line.split(' ').collect::<Vec<_>>());
                state = self.state();
            }
            self.cluster.fleet.nodes[index(node)].disks = paths(&state);
        }
    }

    fn install(&mut self) {
        let roster = self.state().roster;
        if self.hosts.len() < HOSTS_MAX.0 && self.installed < HOSTS_MAX.1 {
            self.cluster
                .fleet
                .nodes
                .iter_mut()
                .for_each(|node| node.voter = roster.voters.contains(&node.id));
            self.installed += 1;
            println!("  host {} is added", self.installed);
            self.cluster.start_node(index(self.installed));
            self.hosts.push(self.installed);
        }
    }

    fn take_away(&mut self, node: u64, how: &str) {
        println!("  host {node} {how}");
        self.cluster.fleet.kill(index(node)).unwrap();
        self.hosts.retain(|host| *host != node);
        wait_until("it to be seen down", || !self.state().is_up(NodeId(node)));
    }

    /// As the manual says, and on the command's word alone.
    fn give_back(&mut self, node: u64) {
        let output =
            self.cluster.command(&["node", "drain", &node.to_string(), "--wait", "30"]).output().unwrap();
        if output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("no majority") {
            self.take_away(node, "is given back");
            self.cluster.ok(&["node", "rm", &node.to_string()]);
        }
    }

    fn lose(&mut self, node: u64) {
        let state = self.make_whole();
        let copies = usize::from(state.view.pools().values().next().unwrap().copies);
        if copies > 1
            && self.hosts.len() > copies
            && (state.spare_voters() > 0 || !state.roster.has(NodeId(node)))
        {
            self.take_away(node, "dies for good");
            self.make_whole();
        }
    }

    /// Follows the advice of `status`, if it names an import that was killed.
    fn finish_import(&self) {
        let is_named = || self.cluster.ok(&["status"]).contains(UNFINISHED_IMPORT);
        if is_named() {
            println!("  the import is repeated");
            self.cluster.run(&self.import_command());
            wait_until("the import to be off the list of problems", || !is_named());
        }
    }

    /// Ends all drains, waits until the cluster has done the rest by itself, and compares `status` with the truth.
    fn make_whole(&mut self) -> ClusterState {
        let state = self.state();
        for node in state.view.drains().keys() {
            self.cluster.ok(&["node", "undrain", &node.to_string()]);
        }
        if state.view.pools().values().any(|pool| usize::from(pool.copies) > self.hosts.len()) {
            self.cluster.ok(&["pool", "set", "p", "--copies", &self.hosts.len().to_string()]);
        }
        let exists = |node: &NodeId| self.hosts.contains(&node.0);
        let is_whole = |status: &ClusterStatus| {
            let voters = status.voters.iter().filter(|node| exists(node)).count();
            let is_well = voters == status.voters.len() && status.nodes.len() == self.hosts.len();
            assert!(is_well || status.health != Health::Ok, "{status:?}");

            // Nobody splits the pool here, so a grown cluster rightly advises that.
            let is_advice =
                |line: &String| line.contains("pool set p --pgs") || line.contains(UNFINISHED_IMPORT);
            let has_faults = !status.problems.iter().all(is_advice);
            let health = if status.problems.is_empty() { Health::Ok } else { Health::Warning };
            status.is_clean()
                && status.nodes.iter().all(|node| node.up == exists(&node.id))
                && voters == status.voters.len().min(self.hosts.len())
                && has_faults != is_well
                && status.health == health
        };
        if let Err(error) =
            ClusterStatus::wait_for(&mut self.cluster.admin(), "a whole cluster", LIMIT, is_whole)
        {
            panic!("{error}\n{}{}", self.cluster.ok(&["status"]), self.cluster.ok(&["explain", "pg"]));
        }
        wait_until("the voters to be settled", || self.cluster.admin().voters().is_ok_and(|now| now.settled));
        self.finish_import();

        let state = self.state();
        for image in state.images.iter().filter(|image| image.name != "i" && !image.removing) {
            let mut wanted = pattern(1, KEPT_BYTES);
            wanted.resize(image.size_bytes as usize, 0);
            assert!(self.cluster.export(&image.name) == wanted, "image {} has changed", image.name);
        }
        state
    }
}

impl Drop for Year {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.cluster.dir.keep();
            println!("logs and disks stay in {}", self.cluster.dir.path().display());
        }
    }
}

fn live(seed: u64) {
    println!("year {seed}");
    let mut cluster = TestCluster::prepared_with(HOSTS_MAX.1, &["--buffer-bytes", "16MiB"]);
    cluster.fleet.nodes.iter_mut().skip(1).for_each(|node| node.voter = false);
    cluster.start_node(0);
    cluster.ok(&["set", "out_after", "5s"]);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "8"]);
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    cluster.import("kept", &pattern(1, KEPT_BYTES));
    let clients = Clients::start(&cluster.fleet.controls(), 2, IMAGE_BYTES);
    clients.slow_down(20);
    clients.more(10);
    let mut year =
        Year { cluster, draws: pattern(seed, 4096).into_iter(), hosts: vec![1], installed: 1, disks_made: 0 };
    for fortnight in 0..FORTNIGHTS {
        year.give_two_commands();
        year.tend_disks();
        // The cluster grows in the first half of the year, and shrinks in the second.
        let (grows, node) = (fortnight < FORTNIGHTS / 2, year.any(&year.hosts.clone()));
        match year.below(8) {
            0 => year.install(),
            1..=3 if grows => year.install(),
            1..=3 => year.give_back(node),
            4 => year.lose(node),
            5 | 6 => {
                println!("  node {node} is killed");
                year.cluster.fleet.kill(index(node)).unwrap();
                year.cluster.start_node(index(node));
                wait_until("all to be up", || year.state().view.live().len() == year.hosts.len());
            }
            _ => {}
        }
    }
    year.make_whole();
    clients.more(10);
    verify(&year.cluster, &clients.finish());
    let scrub = year.cluster.ok(&["pg", "scrub", "--pool", "p", "--deep"]);
    assert!(scrub.contains("all copies are there and equal"), "{scrub}");
}

#[test]
fn years_of_administration_lose_nothing() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let deadline = Deadline::after(Duration::from_secs(number("DRYSTONE_YEAR_SECONDS").unwrap_or(0)));
    for seed in number("DRYSTONE_YEAR_SEED").unwrap_or(1).. {
        live(seed);
        if deadline.passed() {
            break;
        }
    }
}
