//! A whole metadata group in one thread: simulated disks, network and time, driven by a seed. Every
//! outcome of a seed repeats exactly.
//!
//! While it runs it checks what must hold at every moment: outputs of a watcher fold to the replica's
//! keys, revisions rise, a
//! term has one leader, and replicas at the same index are equal.

use crate::bounds::{META_TICK_MS, REQUEST_DEADLINE_MS};
use crate::codec::Packet;
use crate::planted::Planted;
use crate::{Item, MetaConfig, MetaError, MetaNode, MetaOutput, Standing, WaitReason};
use reactor::{Arena, DiskIndex, DiskInfo, DiskOp, Mono, WallMs};
use sim_env::clock::MS;
use sim_env::disk::{DiskProfile, SimDisk, Submitter};
use sim_env::rng::Stream;
use sim_env::scripted::{Call, DiskQueue, ScriptedEnv};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Change, KeyValue, MetaReply, MetaRequest, VoterAddress, Write};
use wire::{ClusterId, NodeId, Revision};

const DISK_QUEUE_DEPTH: usize = 64;
/// The world draws the time of each operation itself, from `Options::disk_us`.
const DISK_PROFILE: DiskProfile = DiskProfile {
    read_ns: 0,
    write_ns: 0,
    flush_ns: 0,
    block_ns: 0,
    queue_depth: DISK_QUEUE_DEPTH,
    atomic_bytes: 512,
    spindle: None,
};
/// A write that is cut short keeps none of its sectors, a few, half of them, most or all.
const LANDING_PPM: [u32; 5] = [0, 100_000, 500_000, 900_000, 1_000_000];

/// A small generator with a good spread (splitmix64).
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
    /// Below `n`; 0 when `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.bits().checked_rem(n).unwrap_or(0)
    }
    /// True with a probability of `per_mille` / 1000.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }
}

/// What a watcher of one node has seen since the node started.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// Keys as the changes say.
    pub keys: BTreeMap<String, KeyValue>,
    /// Revision of the last changes.
    pub last: Option<Revision>,
    /// All changes, with the time they came.
    pub log: Vec<(u64, Revision, Vec<Change>)>,
}

/// A node of the group.
pub struct Slot {
    /// What the voter calls.
    pub env: ScriptedEnv,
    /// The disk with its region.
    pub disk: SimDisk,
    /// Bytes read so far.
    pub read_bytes: u64,
    /// No disk operation ends.
    pub disk_hangs: bool,
    /// The voter, while it runs.
    pub node: Option<MetaNode>,
    /// Its watcher.
    pub watch: Watch,
    /// Why it stopped by itself, or what it has lost.
    pub failed: Option<MetaError>,
    /// The keys that it has handed over when it diverged.
    pub diverged: Option<Vec<KeyValue>>,
    /// Its disks belong to no metadata.
    pub free: bool,
    life: u32,
    origin_ns: u64,
    paused: bool,
    /// Life, index and watcher's revision that were last compared.
    checked: (u32, u64, Option<Revision>),
}

impl Slot {
    #[allow(clippy::expect_used)] // A harness: without memory there is no test.
    fn new(random: &mut Random, region_bytes: u64) -> Self {
        let info = DiskInfo { size_bytes: region_bytes + (1 << 20), write_through: false, discard_bytes: 0 };
        let mut disk = SimDisk::new(info, DISK_PROFILE, Stream::new(random.bits(), "disk"));
        disk.landing_ppm = &LANDING_PPM;

        let mut env = ScriptedEnv::new(random.bits(), Arena::new(1 << 18).expect("memory"));
        env.core = wire::CONTROL_CORE;
        env.disks.push(DiskQueue { info, depth: DISK_QUEUE_DEPTH, in_flight: 0 });

        Self {
            env,
            disk,
            read_bytes: 0,
            disk_hangs: false,
            node: None,
            watch: Watch::default(),
            failed: None,
            diverged: None,
            free: true,
            life: 0,
            origin_ns: random.below(1 << 40),
            paused: false,
            checked: (0, 0, None),
        }
    }

    fn set_clocks(&mut self, now: u64) {
        self.env.now = Mono(self.origin_ns + now);
        self.env.wall = WallMs(self.env.now.0 / MS);
    }

    /// How often the node has been started.
    pub fn life(&self) -> u32 {
        self.life
    }
}

enum Happening {
    Deliver { from: usize, to: usize, bytes: Vec<u8> },
    DiskDone { node: usize, life: u32, number: u64 },
    Tick { node: usize, life: u32 },
}

/// How a world behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// Voters that found the group: the first nodes.
    pub voters: u64,
    /// Nodes that may become voters.
    pub spares: u64,
    /// Bytes of the region.
    pub region: u64,
    /// Messages lost, per mille.
    pub loss: u64,
    /// Messages doubled, per mille.
    pub doubled: u64,
    /// Longest delay of a message.
    pub delay_us: u64,
    /// Longest disk operation.
    pub disk_us: u64,
    /// Bugs.
    pub planted: Planted,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            voters: 3,
            spares: 0,
            region: 8 << 20,
            loss: 0,
            doubled: 0,
            delay_us: 500,
            disk_us: 300,
            planted: Planted::none(),
        }
    }
}

/// The cluster of every world.
pub const CLUSTER: ClusterId = ClusterId(0xD15C);

/// A group and its surroundings.
pub struct World {
    /// Nanoseconds since the start.
    pub now: u64,
    /// Randomness of the surroundings.
    pub random: Random,
    /// The nodes.
    pub slots: Vec<Slot>,
    /// How it behaves.
    pub options: Options,
    /// Replies by ticket: when, and what.
    pub replies: BTreeMap<u64, (u64, MetaReply)>,
    /// Digest of everything that has happened.
    pub trace: u64,
    queue: BTreeMap<(u64, u64), Happening>,
    next: u64,
    cut: BTreeSet<(usize, usize)>,
    /// Digest of the keys at an applied index, of any node.
    states: BTreeMap<u64, (u64, usize)>,
    /// Elected leader of a term.
    leaders: BTreeMap<u64, NodeId>,
    next_ticket: u64,
}

fn mix(digest: u64, value: u64) -> u64 {
    Random(digest ^ value.wrapping_mul(0xff51_afd7_ed55_8ccd)).bits()
}

fn digest_bytes(bytes: &[u8]) -> u64 {
    (bytes.len() as u64) << 32 | u64::from(crc32fast::hash(bytes))
}

#[allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // A harness: it is to fail loudly.
impl World {
    /// A group of new nodes, all started.
    pub fn new(seed: u64, options: Options) -> Self {
        let mut random = Random(seed);
        let nodes = options.voters + options.spares;
        let slots = (0..nodes).map(|_| Slot::new(&mut random, options.region)).collect();
        let mut world = Self {
            now: 0,
            random,
            slots,
            options,
            replies: BTreeMap::new(),
            trace: 0,
            queue: BTreeMap::new(),
            next: 0,
            cut: BTreeSet::new(),
            states: BTreeMap::new(),
            leaders: BTreeMap::new(),
            next_ticket: 1,
        };
        for node in 0..world.slots.len() {
            world.start(node);
        }
        world
    }

    /// A node's identifier.
    pub fn id(node: usize) -> NodeId {
        NodeId(node as u64 + 1)
    }

    /// Where it would be reached.
    pub fn address(node: usize) -> VoterAddress {
        VoterAddress { node: Self::id(node), address: format!("10.0.0.{}:7700", node + 1) }
    }

    /// What a node is started with.
    pub fn config(&self, node: usize) -> MetaConfig {
        MetaConfig {
            node: Self::id(node),
            voters: (0..self.options.voters as usize).map(Self::id).collect(),
            remembered: Vec::new(),
            seen: None,
            committed: Revision(0),
            addresses: (0..self.options.voters as usize).map(Self::address).collect(),
            cluster: CLUSTER,
            disk: DiskIndex(0),
            region_offset: 1 << 20,
            region_len: self.options.region,
            tokens: 0x0a00_0000_0000_0000,
            planted: self.options.planted,
        }
    }

    fn at(&mut self, delay_ns: u64, happening: Happening) {
        self.next += 1;
        self.queue.insert((self.now + delay_ns, self.next), happening);
    }

    /// Starts a node that does not run.
    pub fn start(&mut self, node: usize) {
        let config = self.config(node);
        self.open_with(node, config);
    }

    /// Starts a node with a configuration of its own.
    pub fn open_with(&mut self, node: usize, config: MetaConfig) {
        let now = self.now;
        let slot = &mut self.slots[node];
        assert!(slot.node.is_none());
        slot.life += 1;
        slot.paused = false;
        slot.watch = Watch::default();
        slot.set_clocks(now);
        let mut meta = MetaNode::open(&mut slot.env, config);
        meta.set_free(&mut slot.env, slot.free);
        slot.node = Some(meta);
        let life = slot.life;
        self.settle(node);
        let first = self.random.below(META_TICK_MS * MS);
        self.at(first, Happening::Tick { node, life });
    }

    /// Power cut.
    pub fn crash(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        slot.node = None;
        slot.disk.power_cut();
        slot.env.disks[0].in_flight = 0;
        self.trace = mix(self.trace, 77 + node as u64);
    }

    /// Stops a node's clock-driven and message-driven work without losing memory.
    pub fn pause(&mut self, node: usize, paused: bool) {
        self.slots[node].paused = paused;
    }

    /// Cuts or restores the way from `a` to `b`, one direction.
    pub fn link(&mut self, a: usize, b: usize, up: bool) {
        if up {
            self.cut.remove(&(a, b));
        } else {
            self.cut.insert((a, b));
        }
    }

    /// Cuts a node off from all others.
    pub fn isolate(&mut self, node: usize) {
        for other in 0..self.slots.len() {
            self.link(node, other, false);
            self.link(other, node, false);
        }
    }

    /// Restores all ways.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// The voter, which must run.
    pub fn node(&self, node: usize) -> &MetaNode {
        self.slots[node].node.as_ref().expect("runs")
    }

    /// Does something with a voter, then lets out what it has to say.
    pub fn with(&mut self, node: usize, f: impl FnOnce(&mut MetaNode, &mut ScriptedEnv)) {
        let now = self.now;
        let slot = &mut self.slots[node];
        slot.set_clocks(now);
        f(slot.node.as_mut().expect("runs"), &mut slot.env);
        self.settle(node);
    }

    /// Submits a request; the result is its ticket.
    pub fn submit(&mut self, node: usize, request: MetaRequest) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.with(node, |meta, env| meta.submit(env, ticket, request));
        ticket
    }

    /// Flushes a node, starts its disk operations, and takes its outputs.
    fn settle(&mut self, node: usize) {
        let life = self.slots[node].life;
        let slot = &mut self.slots[node];
        let Some(meta) = &mut slot.node else { return };
        meta.flush(&mut slot.env);

        while let Some(call) = self.slots[node].env.calls.pop_front() {
            let Call::Submit { disk, op, token } = call else { panic!("a voter has no use for {call:?}") };
            let from = Submitter { core: 0, index: disk, token };
            let (number, _) = self.slots[node].disk.submit(from, op, self.now).expect("the queue has room");

            let delay = 1 + self.random.below(self.options.disk_us * 1000);
            self.at(delay, Happening::DiskDone { node, life, number });
        }

        while let Some(output) = self.slots[node].node.as_mut().and_then(MetaNode::poll) {
            self.output(node, output);
        }
        self.check(node);
    }

    fn output(&mut self, node: usize, output: MetaOutput) {
        match output {
            MetaOutput::Send { to, bytes } => {
                assert!(bytes.len() <= crate::bounds::MESSAGE_BYTES_MAX);
                let to = to.0 as usize - 1;
                Packet::decode(&bytes).expect("own bytes");
                if self.cut.contains(&(node, to)) || self.random.chance(self.options.loss) {
                    return;
                }
                if self.random.chance(self.options.doubled) {
                    let delay = self.random.below(self.options.delay_us * 20_000);
                    self.at(delay, Happening::Deliver { from: node, to, bytes: bytes.clone() });
                }
                let delay = 1 + self.random.below(self.options.delay_us * 1000);
                self.at(delay, Happening::Deliver { from: node, to, bytes });
            }
            MetaOutput::Reply { ticket, reply } => {
                self.trace = mix(self.trace, ticket);
                let before = self.replies.insert(ticket, (self.now, reply));
                assert!(before.is_none(), "ticket {ticket} was answered twice");
            }
            MetaOutput::Changes { revision, changes } => self.changes(node, revision, changes),
            MetaOutput::State(kv) => {
                let watch = &self.slots[node].watch;
                let changes = crate::difference(watch.keys.values(), kv.records());
                if watch.last.is_none() || !changes.is_empty() {
                    self.changes(node, kv.revision(), changes);
                }
            }
            MetaOutput::Leader { leader, term, is_me } => {
                self.trace = mix(self.trace, term);
                if is_me {
                    let known = *self.leaders.entry(term).or_insert(Self::id(node));
                    assert_eq!(Some(known), leader, "two leaders in term {term}");
                }
            }
            MetaOutput::Diverged { items, .. } => self.slots[node].diverged = Some(items),
            MetaOutput::Waits(WaitReason::Blank) => {}
            MetaOutput::Waits(WaitReason::Lost(error)) | MetaOutput::Failed(error) => {
                self.slots[node].failed = Some(error);
            }
        }
    }

    fn changes(&mut self, node: usize, revision: Revision, changes: Vec<Change>) {
        let now = self.now;
        let watch = &mut self.slots[node].watch;
        assert!(watch.last.is_none_or(|last| last < revision), "node {node}: {revision} again");
        watch.last = Some(revision);
        for change in &changes {
            match change {
                Change::Put(item) => {
                    // Baselines and snapshots bring keys of many revisions, others of exactly theirs.
                    assert!(item.mod_revision <= revision);
                    watch.keys.insert(item.key.clone(), item.clone());
                }
                Change::Delete { key } => {
                    assert!(watch.keys.remove(key).is_some(), "{key} deleted but never put");
                }
            }
        }
        watch.log.push((now, revision, changes));
    }

    fn check(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        let Some(meta) = slot.node.as_ref().filter(|meta| meta.is_ready()) else { return };
        let now = (slot.life, meta.status().applied_index, slot.watch.last);
        if slot.checked == now {
            return;
        }
        slot.checked = now;
        let digest =
            meta.kv().range("").fold(meta.kv().revision().0, |digest, (key, item): (&str, &Item)| {
                let digest = mix(digest, digest_bytes(key.as_bytes()));
                mix(mix(digest, item.mod_revision.0), digest_bytes(item.value.as_bytes()))
            });
        let index = meta.status().applied_index;
        let known = *self.states.entry(index).or_insert((digest, node));
        assert_eq!(known.0, digest, "nodes {} and {node} differ at index {index}", known.1);
        let watched = slot.watch.keys.values().map(|item| (item.key.as_str(), item.mod_revision));
        let held = meta.kv().range("").map(|(key, item)| (key, item.mod_revision));
        assert!(watched.eq(held), "the watcher of node {node} does not see what the node holds");
    }

    /// Lets the next thing happen.
    pub fn step(&mut self) {
        let Some(((at, _), happening)) = self.queue.pop_first() else { return };
        self.now = self.now.max(at);
        self.trace = mix(self.trace, at);
        match happening {
            Happening::Deliver { from, to, bytes } => {
                if self.slots[to].paused {
                    return self.at(MS, Happening::Deliver { from, to, bytes });
                }
                self.trace = mix(self.trace, digest_bytes(&bytes));
                if self.slots[to].node.is_some() && !self.cut.contains(&(from, to)) {
                    self.with(to, |meta, env| meta.on_message(env, Self::id(from), &bytes));
                }
            }
            Happening::DiskDone { node, life, number } => {
                if self.slots[node].life != life || self.slots[node].node.is_none() {
                    return;
                }
                if self.slots[node].paused || self.slots[node].disk_hangs {
                    return self.at(MS, Happening::DiskDone { node, life, number });
                }

                let slot = &mut self.slots[node];
                let (from, op, result) = slot.disk.complete(number).expect("it is in flight");
                slot.env.disks[0].in_flight -= 1;
                if let DiskOp::Read { buf, .. } = &op {
                    slot.read_bytes += buf.len() as u64;
                }
                self.with(node, |meta, env| meta.on_disk(env, from.token, result, op));
            }
            Happening::Tick { node, life } => {
                if self.slots[node].life != life || self.slots[node].node.is_none() {
                    return;
                }
                self.at(META_TICK_MS * MS, Happening::Tick { node, life });
                if !self.slots[node].paused {
                    self.with(node, |meta, env| meta.on_tick(env));
                }
            }
        }
    }

    /// Runs for this long.
    pub fn run_ms(&mut self, ms: u64) {
        let until = self.now + ms * MS;
        while self.queue.keys().next().is_some_and(|(at, _)| *at <= until) {
            self.step();
        }
        self.now = until;
    }

    /// Runs until `done`, at most this long; whether it came to be.
    pub fn run_until(&mut self, ms: u64, mut done: impl FnMut(&World) -> bool) -> bool {
        let until = self.now + ms * MS;
        while !done(self) {
            if self.queue.keys().next().is_none_or(|(at, _)| *at > until) {
                return false;
            }
            self.step();
        }
        true
    }

    /// The node that leads and serves.
    pub fn leader(&self) -> Option<usize> {
        let serves = |slot: &Slot| slot.node.as_ref().is_some_and(MetaNode::is_serving) && !slot.paused;
        let serving: Vec<usize> = (0..self.slots.len()).filter(|n| serves(&self.slots[*n])).collect();
        serving.into_iter().max_by_key(|node| self.node(*node).status().term)
    }

    /// Waits for a leader.
    pub fn elect(&mut self) -> usize {
        assert!(
            // After a common start a voter that is missing is waited for.
            self.run_until(15_000, |w| w.leader().is_some()),
            "no leader after 15 s: {:?}",
            self.failures()
        );
        self.leader().expect("just seen")
    }

    /// Waits until all running members are ready and have applied the same.
    pub fn converge(&mut self) {
        let same = |w: &World| {
            let nodes = w.slots.iter().filter_map(|slot| slot.node.as_ref());
            let members =
                nodes.filter(|node| !matches!(node.standing(), Standing::Waits | Standing::Outside));
            let mut seen = members.map(|node| {
                let status = node.status();
                (status.ready, status.applied_index, status.leader.is_some())
            });
            let first = seen.next();
            first.is_some_and(|first| first.0 && first.2 && seen.all(|other| other == first))
        };
        assert!(self.run_until(30_000, same), "no convergence: {}", self.describe());
    }

    /// Why nodes have stopped by themselves.
    pub fn failures(&self) -> Vec<(usize, MetaError)> {
        let failed = |(n, slot): (usize, &Slot)| slot.failed.clone().map(|error| (n, error));
        self.slots.iter().enumerate().filter_map(failed).collect()
    }

    /// Everything, for a failed assertion.
    pub fn describe(&self) -> String {
        let one = |slot: &Slot| match &slot.node {
            Some(node) => {
                format!("{:?} of {:?} {:?}{}", node.standing(), node.members(), node.status(), node.waiting())
            }
            None => "down".to_owned(),
        };
        self.slots.iter().map(one).collect::<Vec<_>>().join("\n") + &format!("{:?}", self.failures())
    }

    /// Submits and waits for the answer.
    pub fn call(&mut self, node: usize, request: MetaRequest) -> MetaReply {
        let ticket = self.submit(node, request);
        let limit = REQUEST_DEADLINE_MS + 1_000;
        assert!(self.run_until(limit, |w| w.replies.contains_key(&ticket)), "no answer: {}", self.describe());
        self.replies[&ticket].1.clone()
    }

    /// Puts a key and expects success.
    pub fn put(&mut self, node: usize, key: &str, value: &str) -> Revision {
        match self.call(node, put(key, value)) {
            MetaReply::Applied { revision } => revision,
            other => panic!("put {key}: {other:?}"),
        }
    }

    /// Asks for a change of the voters.
    pub fn change(&mut self, node: usize, add: &[usize], remove: &[usize]) -> MetaReply {
        self.call(node, Self::change_request(add, remove))
    }

    /// A request for a change of the voters.
    pub fn change_request(add: &[usize], remove: &[usize]) -> MetaRequest {
        MetaRequest::ChangeVoters {
            add: add.iter().map(|node| Self::address(*node)).collect(),
            remove: remove.iter().map(|node| Self::id(*node)).collect(),
        }
    }

    /// The voters, when the change is complete; waits for that.
    pub fn settled(&mut self, node: usize) -> Vec<NodeId> {
        for _ in 0..200 {
            if let MetaReply::Voters { members, settled: true, .. } = self.call(node, MetaRequest::Voters) {
                return members.into_iter().map(|member| member.node).collect();
            }
            self.run_ms(50);
        }
        panic!("the voters do not settle: {}", self.describe());
    }

    /// From now on there is another group, whose terms and entries start over.
    pub fn start_over(&mut self) {
        self.leaders.clear();
        self.states.clear();
    }

    /// Reads keys, linearizable, and expects success. Those that the store writes itself come when they are asked for.
    pub fn range(&mut self, node: usize, prefix: &str) -> Vec<KeyValue> {
        match self.call(node, MetaRequest::Range { prefix: prefix.to_owned(), limit: 1000 }) {
            MetaReply::Range { items, .. } if prefix == "/" => items.into_iter().filter(is_foreign).collect(),
            MetaReply::Range { items, .. } => items,
            other => panic!("range {prefix}: {other:?}"),
        }
    }

    /// The keys a node holds.
    pub fn held(&self, node: usize) -> Vec<KeyValue> {
        self.node(node).kv().records().filter(|item| is_foreign(item)).cloned().collect()
    }
}

/// Whether the store has not written the key by itself.
fn is_foreign(item: &KeyValue) -> bool {
    item.key != crate::GROUP_KEY && item.key != crate::VOTERS_KEY && !item.key.starts_with(crate::LEAPS)
}

/// A transaction that puts one key.
pub fn put(key: &str, value: &str) -> MetaRequest {
    let write = Write::Put { key: key.to_owned(), value: value.to_owned(), lease: None };
    MetaRequest::Txn { compares: vec![], writes: vec![write] }
}

/// A transaction that puts one key bound to a lease.
pub fn put_leased(key: &str, value: &str, lease: u64) -> MetaRequest {
    let write = Write::Put { key: key.to_owned(), value: value.to_owned(), lease: Some(lease) };
    MetaRequest::Txn { compares: vec![], writes: vec![write] }
}
