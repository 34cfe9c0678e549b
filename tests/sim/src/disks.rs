//! Disks that fail as a whole: a drive that returns errors, that hangs, that somebody pulls out, and an empty one in the
//! place of an old one.
//!
//! A disk that hung is taken back by its process. One that failed in another way is not, where others have what it holds:
//! somebody has to start the process again, which happens here some time after the drive works again.

use crate::cluster::{Cluster, NodeState};
use crate::nemesis::Nemesis;
use sim_env::clock::{MS, SEC};
use sim_env::disk::Contents;
use sim_env::universe::DiskId;
use std::fmt;

/// Longest time in which a disk ends nothing. Longer than a core waits (`engine::DISK_TIMEOUT_S`), and short enough for
/// everything to have ended before the run does.
const HANG_MAX_NS: u64 = 15 * SEC;
/// How long it takes to exchange a disk, at least.
const EXCHANGE_NS: u64 = 3 * SEC;
/// Reads, or all operations, that fail on a disk that fails some, parts per million.
const ERRORS_PPM: [u32; 2] = [2_000, 300_000];

/// Longest time by which disks go back.
const BACK_MAX_NS: u64 = 3 * SEC;
/// From the start of their node until its placement groups have been compared.
const COMPARE_NS: u64 = 2 * SEC;

/// Disks that are not what they were when their node starts again.
#[derive(Clone)]
pub(crate) struct Past {
    node: usize,
    what: What,
    /// Everybody loses power at the same time.
    all: bool,
}

#[derive(Clone)]
enum What {
    /// They are as they were when these copies were made.
    Copies(Vec<(DiskId, Contents)>),
    /// One of them is empty.
    Empty,
    /// The first one is that of another node, whose process finds the other.
    Swapped(usize),
    /// The same, until they are put right.
    SwappedBack(usize),
}

impl Past {
    /// Whether something has to be put right.
    pub(crate) fn has_begun(&self) -> bool {
        matches!(self.what, What::SwappedBack(_))
    }
}

impl fmt::Debug for Past {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match &self.what {
            What::Copies(_) => "as they were",
            What::Empty => "with an empty one",
            What::Swapped(_) => "exchanged with another node's",
            What::SwappedBack(_) => "its own again",
        };
        write!(f, "disks of node {} {what}, all without power: {}", self.node, self.all)
    }
}

impl Nemesis {
    /// Chooses a node whose disks will not be what they were, and when.
    pub(crate) fn plan_past(&mut self, cluster: &mut Cluster) -> Option<&'static str> {
        let node = self.pick_node(cluster)?;
        let other = self.pick_node(cluster).filter(|other| *other != node);
        let disks = cluster.nodes[node].devices().into_iter();
        let copies = || disks.map(|id| (id, cluster.universe.disks[id].contents())).collect();
        let all = self.rng.coin();
        let (name, what) = match (self.rng.below(8), other) {
            (0, Some(other)) if !cluster.options.pairs => ("swapped disks", What::Swapped(other)),
            (1, _) if cluster.options.copies > 2 => ("emptied disk", What::Empty),
            _ if all => ("old disks after a blackout", What::Copies(copies())),
            _ => ("old disks", What::Copies(copies())),
        };
        let at = cluster.universe.now + self.rng.between(50 * MS, BACK_MAX_NS);
        self.will_go_back(at, Past { node, what, all });
        Some(name)
    }

    /// The time has come.
    pub(crate) fn go_back(&mut self, cluster: &mut Cluster, past: Past) {
        // Another copy that is behind, and the old one would be the best there is.
        let unclean = cluster.board.borrow().unclean(cluster.options.pg_count as usize).is_some();
        if unclean && !past.has_begun() {
            return;
        }
        let Past { node, what, all } = past;
        let until = cluster.universe.now + self.rng.latency(cluster.options.fault_for_ns);
        if all {
            self.blackout(cluster, until);
        } else {
            cluster.power_off(node);
            self.will_bring_back(until, node);
        }
        match what {
            What::Copies(copies) => {
                self.uncompared_until = until + COMPARE_NS;
                for (id, copy) in copies {
                    cluster.universe.disks[id].put_back(&copy);
                }
            }
            What::Empty => {
                cluster.exchange_disk(node, 0);
                self.will_bring_back(until + EXCHANGE_NS, node);
            }
            What::Swapped(other) | What::SwappedBack(other) => {
                cluster.power_off(other);
                self.will_bring_back(until, other);
                cluster.swap_disks(node, other);
                if let What::Swapped(_) = what {
                    let what = What::SwappedBack(other);
                    self.will_go_back(until + EXCHANGE_NS, Past { node, what, all: false });
                }
            }
        }
    }

    /// A data disk of a node goes wrong.
    pub(crate) fn break_disk(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let node = self.pick_node(cluster)?;
        let disks = cluster.nodes[node].devices();
        let id = *self.rng.pick(&disks)?;
        let now = cluster.universe.now;
        let errors = *self.rng.pick(&ERRORS_PPM)?;
        // A copy that cannot be read is as good as none: only where others are whole may that be.
        let kinds = if cluster.options.gentle { 4 } else { 2 };
        let disk = &mut cluster.universe.disks[id];
        let kind = self.rng.below(kinds);
        let name = match kind {
            0 => {
                let for_ns = if self.rng.coin() { HANG_MAX_NS } else { until - now };
                disk.hangs_until = now + for_ns.min(HANG_MAX_NS);
                "hanging disk"
            }
            1 => {
                disk.gone = true;
                "vanished disk"
            }
            2 => {
                disk.read_error_ppm = errors;
                "failing reads"
            }
            _ => {
                disk.transient_error_ppm = errors;
                "failing disk"
            }
        };
        self.say(cluster, &format!("{name}: {id} of node {}", cluster.nodes[node].id));
        if kind > 0 { &mut self.gave_up } else { &mut self.hung }.insert(node);
        self.will_repair_disks(until.max(cluster.universe.disks[id].hangs_until), node);
        Some(name)
    }

    /// The disks work again, and somebody starts the process that may have given one up.
    pub(crate) fn repair_disks(&mut self, cluster: &mut Cluster, node: usize) {
        for id in cluster.nodes[node].devices() {
            cluster.universe.disks[id].repair();
        }
        if self.gave_up.remove(&node) {
            cluster.restart(node);
        }
    }

    /// An empty disk, prepared as any, takes the place of one that is full of data. It is never put back.
    pub(crate) fn exchange_disk(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let node = self.pick_node(cluster)?;
        let at = self.rng.below(cluster.nodes[node].disks.len() as u64) as usize;
        if self.rng.coin() {
            cluster.kill_node(node);
        } else {
            cluster.power_off(node);
        }
        self.say(cluster, &format!("exchanges disk {at} of node {}", cluster.nodes[node].id));
        cluster.exchange_disk(node, at);
        // It takes longer than the lease of the process that had the old one: a node that is back before with other disks
        // is taken for another one with the same number.
        self.will_bring_back(until.max(cluster.universe.now + EXCHANGE_NS), node);
        Some("new disk")
    }
}

impl Cluster {
    /// A PG that still names a slice of a disk that was taken out: it counts as clean until its node's lease ends.
    pub(crate) fn exchanged_member(&self) -> Option<String> {
        let slices = self.slices();
        self.board.borrow().pgs().iter().find_map(|(pg, record)| {
            let gone =
                record.acting.iter().find(|slice| slices.iter().all(|(_, entry)| entry.slice != **slice))?;
            Some(format!("PG {pg} names slice {gone}, whose disk was exchanged"))
        })
    }

    /// Two nodes without power get each other's first disk.
    fn swap_disks(&mut self, one: usize, other: usize) {
        let (Some(a), Some(b)) = (self.nodes[one].disks.first(), self.nodes[other].disks.first()) else {
            return;
        };
        let (a, b) = (*a, *b);
        let contents = [a, b].map(|id| self.universe.disks[id].contents());
        self.universe.disks[a].put_back(&contents[1]);
        self.universe.disks[b].put_back(&contents[0]);
        let theirs = self.nodes[other].layouts[0].clone();
        self.nodes[other].layouts[0] = std::mem::replace(&mut self.nodes[one].layouts[0], theirs);
    }

    /// Ends a node's process and starts another. One that is stopped only ends: whoever has stopped it brings the node
    /// back.
    pub fn restart(&mut self, index: usize) {
        let state = self.nodes[index].state;
        if matches!(state, NodeState::Running | NodeState::Paused | NodeState::Stopping) {
            self.kill_node(index);
        }
        if state == NodeState::Running {
            self.bring_back(index);
        }
    }
}
