//! Faults: what happens to a running cluster, and when it ends.

use crate::cluster::{Cluster, NodeState};
use crate::disks::Past;
use sim_env::clock::{MS, SEC};
use sim_env::disk::{Damage, WriteFault};
use sim_env::rng::Stream;
use sim_env::trace::stamp;
use sim_env::universe::HostId;
use std::collections::BTreeSet;

/// Something that was broken and will be repaired.
#[derive(Clone, Debug)]
enum Wound {
    Node(usize),
    /// Links, from and to.
    Links(Vec<(HostId, HostId)>),
    /// No wound yet: these links are about to be cut, until then.
    Fraying(Vec<(HostId, HostId)>, u64),
    /// The disks of a node.
    Disks(usize),
    Client(usize),
    /// A client's process that another one has replaced.
    Former(HostId),
    /// No wound yet: disks are about to go back in time.
    Past(Past),
    /// No wound yet: an ambush waits for its moment.
    Ambush,
    /// No wound yet: this node is about to be killed, and stays away until then.
    Dying(usize, u64),
}

/// The source of faults.
pub struct Nemesis {
    pub(crate) rng: Stream,
    wounds: Vec<(u64, Wound)>,
    /// Data at rest is damaged on this node only: one copy of an object at most.
    victim: usize,
    /// Some of it cannot be read at all.
    made_unreadable: bool,
    /// Nodes whose processes may have given a disk up.
    pub(crate) gave_up: BTreeSet<usize>,
    /// Until when disks that went back may not have been compared with the other copies.
    pub(crate) uncompared_until: u64,
    /// Nodes of which a disk has hung: they take it back by themselves.
    pub(crate) hung: BTreeSet<usize>,
    verbose: bool,
    /// Faults so far, by name.
    pub counts: std::collections::BTreeMap<&'static str, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(clippy::enum_variant_names, reason = "a write fault is what the disk calls it")]
pub(crate) enum Fault {
    Kill,
    Power,
    Blackout,
    Pause,
    Stop,
    Partition,
    OneWay,
    Link,
    Clog,
    Reset,
    SlowDisk,
    ClientKill,
    ClientReplaced,
    Damage,
    WriteFault,
    BadDisk,
    NewDisk,
    OldDisk,
    Late,
    Dropped,
    Ambush,
    Takeover,
}

/// For how long a member hears nothing from its primary before that dies: every client has sent a change by then.
const UNEVEN_NS: u64 = 50 * MS;

/// For how long a client cannot reach the successors: longer than they take to serve the other clients.
const RESEND_DELAY_NS: u64 = 2 * SEC;

/// Writes of blocks that data must have outlived before it rots: a log's tail that rots looks like a log
/// that ended earlier, and no store can tell.
const REST_BLOCKS: u64 = 2_000;

impl Nemesis {
    /// The faults of a seed.
    pub fn new(seed: u64, nodes: usize, verbose: bool) -> Self {
        let mut rng = Stream::new(seed, "nemesis");
        let victim = rng.below(nodes as u64) as usize;
        Self {
            rng,
            wounds: Vec::new(),
            victim,
            made_unreadable: false,
            gave_up: BTreeSet::new(),
            uncompared_until: 0,
            hung: BTreeSet::new(),
            verbose,
            counts: Default::default(),
        }
    }

    pub(crate) fn say(&self, cluster: &Cluster, text: &str) {
        if self.verbose {
            eprintln!("{} nemesis: {text}", stamp(cluster.universe.now));
        }
    }

    /// Whether it says what it does.
    pub fn is_verbose(&self) -> bool {
        self.verbose
    }

    /// When the next fault is due.
    pub fn next_at(&mut self, cluster: &Cluster) -> u64 {
        cluster.universe.now + self.rng.latency(cluster.options.fault_every_ns)
    }

    /// Repairs what is due.
    pub fn repair_due(&mut self, cluster: &mut Cluster) {
        let now = cluster.universe.now;
        let (due, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.wounds).into_iter().partition(|w| w.0 <= now);
        self.wounds = left;
        for (_, wound) in due {
            self.repair(cluster, wound);
        }
    }

    fn repair(&mut self, cluster: &mut Cluster, wound: Wound) {
        self.say(cluster, &format!("repairs {wound:?}"));
        match wound {
            Wound::Node(index) => cluster.bring_back(index),
            Wound::Links(links) => {
                for (from, to) in links {
                    cluster.universe.set_blocked(from, to, false);
                }
            }
            Wound::Fraying(links, until) => self.cut(cluster, links, until),
            Wound::Client(index) => cluster.start_client(index),
            Wound::Former(host) => cluster.universe.resume(host),
            Wound::Disks(index) => self.repair_disks(cluster, index),
            Wound::Past(past) => self.go_back(cluster, past),
            Wound::Ambush => cluster.lookout.borrow_mut().give_up(),
            Wound::Dying(index, until) => {
                cluster.kill_node(index);
                self.will_bring_back(until, index);
            }
        }
    }

    /// Somebody else has taken a node away: it comes back then.
    pub fn will_bring_back(&mut self, at: u64, node: usize) {
        self.wounds.retain(|(_, wound)| !matches!(wound, Wound::Node(other) if *other == node));
        self.wounds.push((at, Wound::Node(node)));
    }

    /// Its disks will work again then.
    pub(crate) fn will_repair_disks(&mut self, at: u64, node: usize) {
        self.wounds.push((at, Wound::Disks(node)));
    }

    /// Disks will go back in time then.
    pub(crate) fn will_go_back(&mut self, at: u64, past: Past) {
        self.wounds.push((at, Wound::Past(past)));
    }

    /// An ambush will have waited long enough then.
    pub(crate) fn will_give_up(&mut self, at: u64) {
        self.wounds.retain(|(_, wound)| !matches!(wound, Wound::Ambush));
        self.wounds.push((at, Wound::Ambush));
    }

    /// These nodes stay as they are.
    pub fn leave(&mut self, nodes: &[usize]) {
        self.wounds.retain(|(_, wound)| !matches!(wound, Wound::Node(node) if nodes.contains(node)));
    }

    /// Repairs everything.
    pub fn heal(&mut self, cluster: &mut Cluster) {
        self.heal_all_but_disks(cluster);
        self.exchange_bad_disks(cluster);
    }

    /// Repairs everything but what is wrong on the disks.
    pub fn heal_all_but_disks(&mut self, cluster: &mut Cluster) {
        self.wounds.retain(|(_, wound)| !matches!(wound, Wound::Past(past) if !past.has_begun()));
        // Disks that are put right leave nodes to be started.
        while let Some((_, wound)) = self.wounds.pop() {
            self.repair(cluster, wound);
        }
        cluster.universe.heal_network();
        cluster.universe.net.options.reset_ppm = 0;
        cluster.universe.net.options.loss_ppm = 0;
        cluster.universe.net.options.corrupt_ppm = 0;
        cluster.universe.net.options.credits_kept_ppm = 0;
        for disk in &mut cluster.universe.disks {
            disk.repair();
        }
        // What hangs may do so for longer than anybody wants to wait at the end.
        self.gave_up.append(&mut self.hung);
        for node in std::mem::take(&mut self.gave_up) {
            cluster.restart(node);
        }
        self.say(cluster, "heals everything");
    }

    /// A slice rightly refuses to open when it cannot read the block where its log may continue, or the data of its last
    /// commits: nobody can tell what was never written there from what was acknowledged. An operator would exchange the
    /// drive and start the node again. Other data that cannot be read keeps no slice closed.
    fn exchange_bad_disks(&mut self, cluster: &mut Cluster) {
        if !self.made_unreadable {
            return;
        }
        for disk in cluster.nodes[self.victim].devices() {
            cluster.universe.disks[disk].lift_unreadable();
        }
        if cluster.nodes[self.victim].state == NodeState::Running {
            cluster.kill_node(self.victim);
            cluster.bring_back(self.victim);
        }
    }

    /// Lets something happen.
    pub fn strike(&mut self, cluster: &mut Cluster) {
        let weights = cluster.options.faults;
        let first = (weights.kill, Fault::Kill);
        let rest = [
            (weights.power, Fault::Power),
            (weights.blackout, Fault::Blackout),
            (weights.pause, Fault::Pause),
            (weights.stop, Fault::Stop),
            (weights.partition, Fault::Partition),
            (weights.one_way, Fault::OneWay),
            (weights.link, Fault::Link),
            (weights.clog, Fault::Clog),
            (weights.reset, Fault::Reset),
            (weights.slow_disk, Fault::SlowDisk),
            (weights.client_kill, Fault::ClientKill),
            (weights.client_replaced, Fault::ClientReplaced),
            (weights.damage, Fault::Damage),
            (weights.write_fault, Fault::WriteFault),
            (weights.bad_disk, Fault::BadDisk),
            (weights.new_disk, Fault::NewDisk),
            (weights.old_disk, Fault::OldDisk),
            (weights.late, Fault::Late),
            (weights.dropped, Fault::Dropped),
            (weights.ambush, Fault::Ambush),
            (weights.takeover, Fault::Takeover),
        ];
        if first.0 + rest.iter().map(|(weight, _)| weight).sum::<u32>() == 0 {
            return;
        }
        let fault = self.rng.weighted(first, &rest);
        if cluster.options.gentle && !self.may_strike_gently(cluster, fault) {
            return;
        }
        let until = cluster.universe.now + self.rng.latency(cluster.options.fault_for_ns);
        let away = cluster.options.down_for_ns;
        let until = match fault {
            Fault::Kill if away > 0 => cluster.universe.now + self.rng.latency(away),
            _ => until,
        };
        let happened = match fault {
            Fault::Kill | Fault::Power | Fault::Pause | Fault::Stop => {
                self.strike_node(cluster, fault, until)
            }
            Fault::Blackout => self.blackout(cluster, until),
            Fault::Partition | Fault::OneWay => self.partition(cluster, fault == Fault::OneWay, until),
            Fault::Link => self.cut_link(cluster, until),
            Fault::Clog => self.clog(cluster, until),
            Fault::Reset => cluster.universe.reset_random_connection().then_some("reset"),
            Fault::SlowDisk => self.slow_disk(cluster, until),
            Fault::ClientKill => self.kill_client(cluster, until),
            Fault::ClientReplaced => self.replace_client(cluster, until),
            Fault::Damage => self.damage(cluster),
            Fault::WriteFault => self.write_fault(cluster),
            Fault::BadDisk => self.break_disk(cluster, until),
            Fault::NewDisk => self.exchange_disk(cluster, until),
            Fault::OldDisk => self.plan_past(cluster),
            Fault::Late => self.hold_up(cluster, until),
            Fault::Dropped => self.drop_member(cluster, until),
            Fault::Takeover => self.force_takeover(cluster, until),
            Fault::Ambush => {
                self.lay_ambush(cluster, false);
                None
            }
        };
        if let Some(name) = happened {
            *self.counts.entry(name).or_default() += 1;
        }
    }

    /// In gentle seeds, whatever takes a node away waits until nothing else is broken.
    fn may_strike_gently(&self, cluster: &Cluster, fault: Fault) -> bool {
        let light = matches!(
            fault,
            Fault::Reset | Fault::ClientKill | Fault::ClientReplaced | Fault::SlowDisk | Fault::Damage
        );
        light
            || (!self.wounds.iter().any(|(_, wound)| !matches!(wound, Wound::Client(_) | Wound::Former(_)))
                && !cluster.lookout.borrow().is_about_to_strike()
                && cluster.board.borrow().unclean(cluster.options.pg_count as usize).is_none())
    }

    fn strike_node(&mut self, cluster: &mut Cluster, fault: Fault, until: u64) -> Option<&'static str> {
        let index = self.pick_node(cluster)?;
        self.say(
            cluster,
            &format!("{fault:?} node {} (host {})", cluster.nodes[index].id, cluster.nodes[index].host),
        );
        self.wounds.push((until, Wound::Node(index)));
        match fault {
            Fault::Kill => cluster.kill_node(index),
            Fault::Power => cluster.power_off(index),
            Fault::Stop => cluster.stop_node(index),
            _ => cluster.pause_node(index),
        }
        Some(match fault {
            Fault::Kill => "kill",
            Fault::Power => "power cut",
            Fault::Stop => "stop",
            _ => "pause",
        })
    }

    /// A node whose process may end now.
    pub(crate) fn pick_node(&mut self, cluster: &Cluster) -> Option<usize> {
        let up: Vec<usize> =
            (0..cluster.nodes.len()).filter(|&at| cluster.nodes[at].state == NodeState::Running).collect();
        self.rng.pick(&up).copied()
    }

    pub(crate) fn blackout(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        self.say(cluster, "blackout");
        self.wounds.retain(|(_, wound)| !matches!(wound, Wound::Node(_)));
        for index in 0..cluster.nodes.len() {
            if cluster.nodes[index].state == NodeState::Absent {
                continue;
            }
            cluster.power_off(index);
            let late = self.rng.below(SEC);
            self.wounds.push((until + late, Wound::Node(index)));
        }
        Some("blackout")
    }

    fn partition(&mut self, cluster: &mut Cluster, one_way: bool, until: u64) -> Option<&'static str> {
        let hosts: Vec<HostId> =
            cluster.nodes.iter().map(|node| node.host).chain(cluster.clients.iter().copied()).collect();
        // Either one host apart, or a random half; of the links between, both directions or one.
        let apart: Vec<HostId> = if self.rng.coin() {
            self.rng.pick(&hosts).copied().into_iter().collect()
        } else {
            hosts.iter().copied().filter(|_| self.rng.coin()).collect()
        };
        let mut links = Vec::new();
        for &a in &apart {
            for &b in hosts.iter().filter(|host| !apart.contains(host)) {
                links.push((a, b));
                if !one_way {
                    links.push((b, a));
                }
            }
        }
        if one_way && self.rng.coin() {
            links = links.into_iter().map(|(a, b)| (b, a)).collect();
        }
        self.say(cluster, &format!("blocks {links:?}"));
        for &(from, to) in &links {
            cluster.universe.set_blocked(from, to, true);
        }
        self.wounds.push((until, Wound::Links(links)));
        Some(if one_way { "one-way partition" } else { "partition" })
    }

    /// Two nodes no longer reach each other; whoever reaches both is the bridge between them.
    fn cut_link(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let mut hosts: Vec<HostId> = cluster.nodes.iter().map(|node| node.host).collect();
        self.rng.shuffle(&mut hosts);
        let [a, b, ..] = hosts.as_slice() else { return None };
        self.cut(cluster, vec![(*a, *b), (*b, *a)], until);
        Some("cut link")
    }

    fn drop_member(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let mut hosts: Vec<HostId> = cluster.nodes.iter().map(|node| node.host).collect();
        self.rng.shuffle(&mut hosts);
        let [member, primary, others @ ..] = hosts.as_slice() else { return None };
        let (alone_at, until) = (cluster.universe.now + self.rng.between(1_000, 1_500) * MS, until + 2 * SEC);
        self.cut(cluster, vec![(*member, *primary), (*primary, *member)], until);
        let rest = others.iter().flat_map(|other| [(*member, *other), (*other, *member)]);
        self.wounds.push((alone_at, Wound::Fraying(rest.collect(), until)));
        Some("dropped member")
    }

    /// A node dies before one of its members has its last changes, and one client is late in sending its own to the successors.
    fn force_takeover(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let index = self.pick_node(cluster)?;
        let primary = cluster.nodes[index].host;
        let others: Vec<HostId> =
            cluster.nodes.iter().map(|node| node.host).filter(|host| *host != primary).collect();
        let member = *self.rng.pick(&others)?;
        let client = *self.rng.pick(&cluster.clients)?;
        self.say(cluster, &format!("host {primary} is to die, unheard by {member}; client {client} is late"));

        let dies_at = cluster.universe.now + UNEVEN_NS;
        let resends_at = dies_at + RESEND_DELAY_NS;
        cluster.universe.clog(primary, member, resends_at);
        for other in others {
            cluster.universe.clog(client, other, resends_at);
        }

        self.wounds.push((dies_at, Wound::Dying(index, until.max(resends_at))));
        Some("takeover")
    }

    fn cut(&mut self, cluster: &mut Cluster, links: Vec<(HostId, HostId)>, until: u64) {
        self.say(cluster, &format!("cuts {links:?}"));
        for &(from, to) in &links {
            cluster.universe.set_blocked(from, to, true);
        }
        self.wounds.push((until, Wound::Links(links)));
    }

    fn clog(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let hosts: Vec<HostId> =
            cluster.nodes.iter().map(|node| node.host).chain(cluster.clients.iter().copied()).collect();
        let (from, to) = (*self.rng.pick(&hosts)?, *self.rng.pick(&hosts)?);
        self.say(cluster, &format!("clogs {from} to {to}"));
        cluster.universe.clog(from, to, until);
        Some("clog")
    }

    /// A node is cut off from the others, and what is on its way from it to one of them, or from all of them to it,
    /// arrives late: when somebody else has taken its place, as a rule. Clients reach everybody.
    fn hold_up(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let mut hosts: Vec<HostId> = cluster.nodes.iter().map(|node| node.host).collect();
        self.rng.shuffle(&mut hosts);
        let (apart, others) = hosts.split_first()?;
        let (apart, receiver) = (*apart, *others.first()?);
        let mut cut = Vec::new();
        if self.rng.coin() {
            cluster.universe.clog(apart, receiver, until);
            cut.extend(others.iter().filter(|other| **other != receiver).map(|other| (apart, *other)));
            cut.extend(others.iter().map(|other| (*other, apart)));
        } else {
            for other in others {
                cluster.universe.clog(*other, apart, until);
                cut.push((apart, *other));
            }
        }
        self.say(cluster, &format!("host {apart} apart from {others:?}, blocks {cut:?}, the rest is late"));
        for &(from, to) in &cut {
            cluster.universe.set_blocked(from, to, true);
        }
        let back = until + self.rng.latency(cluster.options.fault_for_ns / 2);
        self.wounds.push((back, Wound::Links(cut)));
        Some("late frames")
    }

    fn slow_disk(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let disk = self.rng.below(cluster.universe.disks.len() as u64) as usize;
        let factor = self.rng.weighted((2, 20), &[(1, 500)]);
        self.say(cluster, &format!("disk {disk} is {factor} times slower"));
        cluster.universe.disks[disk].slow = (until, factor);
        Some("slow disk")
    }

    fn kill_client(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let index = self.rng.below(cluster.clients.len() as u64) as usize;
        if self.wounds.iter().any(|(_, wound)| matches!(wound, Wound::Client(at) if *at == index)) {
            return None;
        }
        self.say(cluster, &format!("kills client {index}"));
        cluster.kill_client(index);
        let soon = until.min(cluster.universe.now + 200 * MS);
        self.wounds.push((soon, Wound::Client(index)));
        Some("client kill")
    }

    fn replace_client(&mut self, cluster: &mut Cluster, until: u64) -> Option<&'static str> {
        let index = self.rng.below(cluster.clients.len() as u64) as usize;
        if self.wounds.iter().any(|(_, wound)| matches!(wound, Wound::Client(at) if *at == index)) {
            return None;
        }
        self.say(cluster, &format!("stops client {index}, and another one takes its image"));
        let former = cluster.replace_client(index)?;
        self.wounds.push((until, Wound::Former(former)));
        Some("client replaced")
    }

    fn damage(&mut self, cluster: &mut Cluster) -> Option<&'static str> {
        let disks = cluster.nodes[self.victim].devices();
        let disk = *self.rng.pick(&disks)?;
        let blocks = cluster.universe.disks[disk].resting_blocks(cluster.options.data_mark(), REST_BLOCKS);
        let block = *self.rng.pick(&blocks)?;
        let damage =
            self.rng.weighted((1, Damage::BitRot), &[(1, Damage::Unreadable), (1, Damage::ZeroedSector)]);
        self.say(cluster, &format!("{damage:?} at disk {disk} block {block}"));
        self.made_unreadable |= damage == Damage::Unreadable;
        cluster.universe.disks[disk].damage(block, damage).then_some("damage")
    }

    fn write_fault(&mut self, cluster: &mut Cluster) -> Option<&'static str> {
        let disks = cluster.nodes[self.victim].devices();
        let disk = *self.rng.pick(&disks)?;
        let blocks = cluster.universe.disks[disk].resting_blocks(cluster.options.data_mark(), REST_BLOCKS);
        let fault = match self.rng.pick(&blocks) {
            Some(&to) if self.rng.coin() => WriteFault::Misdirected { to },
            _ => WriteFault::Lost,
        };
        self.say(cluster, &format!("{fault:?} on disk {disk}"));
        cluster.universe.disks[disk].arm(fault, cluster.options.data_mark());
        Some("write fault")
    }
}
