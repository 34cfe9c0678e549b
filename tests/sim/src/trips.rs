//! What operations on a coded pool wait for: round trips, and reads and writes of devices.
//!
//! One client works on a quiet cluster. Every frame about its object, and every device operation, carries the longest chain of
//! such waits that led to it. The chain of the last answer must be what `docs/internals/measurements.md` says.

use crate::check::history::{BlockAddress, recognise};
use crate::options::Options;
use crate::workload::{WORK, fill_all, image_name, poisoned};
use crate::world::{Over, World};
use client::{AdminDone, ClientCore, ImageHandle, Op, OpenMode};
use placement::ScrubPlan;
use reactor::{DiskOp, Env, Event, MeshMsg, Service, Token};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::net::NetOptions;
use sim_env::universe::{HostId, Observer, SchedOptions};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use wire::shard::Shard;
use wire::{BLOCK_BYTES, CONTROL_CORE, CoreId, FrameKind, Header, OBJECT_BLOCKS, Version};

const OBJECT: u64 = OBJECT_BLOCKS as u64;
/// Objects of the image.
const OBJECTS: u64 = 16;
/// Writes in order that are in flight.
const DEPTH: usize = 32;
/// This many of them make one version, at least on average.
const JOINED_MIN: u64 = 4;
/// In which versions become stable and members are sealed.
const QUIET_NS: Nanos = 1_500 * MS;
const LIMIT_NS: Nanos = 30 * SEC;

impl Options {
    /// One placement group on hosts of one core, and no faults.
    pub(crate) fn draw_trips(seed: u64) -> Self {
        let drawn = Self::draw(seed);
        Self {
            trips: true,
            nodes: 3,
            min_copies: 2,
            pg_count: 1,
            cores: 1,
            disks: 1,
            slices: 1,
            slice_bytes: 64 << 20,
            write_through: true,
            images: 1,
            clients: 1,
            image_bytes: OBJECTS * wire::OBJECT_BYTES as u64,
            net: NetOptions { rdma_ppm: drawn.net.rdma_ppm, ..NetOptions::default() },
            sched: SchedOptions::default(),
            faults: Default::default(),
            dirty_objects_max: 65_536,
            memory_bytes: 64 << 20,
            thresholds: Default::default(),
            move_every_ns: 0,
            scrub: ScrubPlan { light_secs: 0, deep_secs: 0 },
            ..drawn
        }
    }
}

/// Ways across the network, device reads and device writes, one after the other.
type Chain = [u32; 3];

#[derive(Default)]
struct Chains {
    /// The longest that has reached each host.
    hosts: BTreeMap<HostId, Chain>,
    /// By receiver, kind, request and slice.
    frames: BTreeMap<(HostId, u8, u64, u64), Chain>,
    devices: BTreeMap<(HostId, Token), Chain>,
    versions: BTreeSet<Version>,
}

impl Chains {
    fn after(&self, host: HostId, kind: usize) -> Chain {
        let mut chain = self.hosts.get(&host).copied().unwrap_or_default();
        chain[kind] += 1;
        chain
    }
}

struct Tracker(Rc<RefCell<Chains>>);

impl Observer for Tracker {
    fn frame_sent(&mut self, _: Nanos, from: HostId, to: HostId, _: reactor::ConnId, header: &Header) {
        let chains = &mut *self.0.borrow_mut();
        // Nobody waits for these two.
        if header.object.image.0 != 0 && !matches!(header.kind, FrameKind::SubStable | FrameKind::SubSeal) {
            chains
                .frames
                .insert((to, header.kind as u8, header.request, header.slice.0), chains.after(from, 0));
        }
        if header.kind == FrameKind::SubShard {
            chains.versions.insert(header.version);
        }
    }

    fn mesh_posted(&mut self, _: Nanos, _: HostId, _: CoreId, _: CoreId, _: &MeshMsg) {}

    fn disk_submitted(&mut self, host: HostId, core: CoreId, token: Token, op: &DiskOp) {
        let chains = &mut *self.0.borrow_mut();
        let kind = match op {
            _ if core == CONTROL_CORE || !chains.hosts.contains_key(&host) => return,
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } => 1,
            DiskOp::Write { .. } | DiskOp::Flush => 2,
            DiskOp::Discard { .. } => return,
        };
        chains.devices.insert((host, token), chains.after(host, kind));
    }

    fn delivered(&mut self, host: HostId, core: CoreId, event: &Event) {
        let chains = &mut *self.0.borrow_mut();
        let chain = match event {
            _ if core == CONTROL_CORE => None,
            Event::Frame { frame: reactor::Frame { header, .. }, .. } => {
                chains.frames.remove(&(host, header.kind as u8, header.request, header.slice.0))
            }
            Event::DiskDone { token, .. } => chains.devices.remove(&(host, *token)),
            _ => None,
        };
        if let Some(chain) = chain {
            let known = chains.hosts.entry(host).or_default();
            *known = std::array::from_fn(|at| known[at].max(chain[at]));
        }
    }
}

/// What the harness and its client share. Block `n` is always written with the value `n + 1`.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Blocks, and whether they are to be written.
    pub(crate) waiting: VecDeque<(Range<u64>, bool)>,
    /// How many at once, if not `DEPTH`.
    pub(crate) depth: Option<usize>,
    pub(crate) in_flight: usize,
    pub(crate) wrong: Vec<String>,
}

pub(crate) struct Worker {
    pub(crate) core: ClientCore,
    pub(crate) jobs: Rc<RefCell<Jobs>>,
    pub(crate) handle: Option<ImageHandle>,
}

impl Worker {
    fn start_next(&mut self, env: &mut dyn Env, jobs: &mut Jobs) -> Option<()> {
        let (blocks, writes) =
            jobs.waiting.front().filter(|_| jobs.in_flight < jobs.depth.unwrap_or(DEPTH))?;
        let (first, offset) = (blocks.start, blocks.start * BLOCK_BYTES as u64);
        let mut buf = poisoned(env, (blocks.end - first) as usize * BLOCK_BYTES)?;
        if *writes {
            fill_all(&mut buf, BlockAddress { image: 0, block: first }, first + 1);
        }
        let op = if *writes { Op::Write { offset, buf } } else { Op::Read { offset, buf } };
        self.core.submit(env, self.handle?, op, first).ok()?;
        jobs.in_flight += 1;
        jobs.waiting.pop_front().map(drop)
    }
}

impl Service for Worker {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.open(env, &image_name(0), OpenMode::ReadWrite);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => env.set_timer(env.now().plus_ms(5), WORK),
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        let jobs = self.jobs.clone();
        let jobs = &mut jobs.borrow_mut();
        while let Some(done) = self.core.poll_admin() {
            if let AdminDone::Opened { result, .. } = done {
                self.handle = result.ok();
            }
        }
        while let Some(done) = self.core.poll() {
            jobs.in_flight -= 1;
            let mut blocks =
                (done.user..).zip(done.buf.iter().flat_map(|buf| buf.as_slice().chunks(BLOCK_BYTES)));
            let is_right = blocks
                .all(|(block, bytes)| recognise(BlockAddress { image: 0, block }, bytes) == Some(block + 1));
            if done.result.is_err() || !is_right {
                jobs.wrong.push(format!(
                    "trips: block {}: {:?}, right contents: {is_right}",
                    done.user, done.result
                ));
            }
        }
        while self.start_next(env, jobs).is_some() {}
        self.core.flush(env);
    }
}

struct Run<'a> {
    world: &'a mut World,
    jobs: Rc<RefCell<Jobs>>,
    chains: Rc<RefCell<Chains>>,
}

impl Run<'_> {
    /// Does these on a quiet cluster.
    fn work(&mut self, all: impl IntoIterator<Item = Range<u64>>, writes: bool) -> Result<Chains, Over> {
        self.world.pass(QUIET_NS)?;
        self.chains.take();
        let jobs = self.jobs.clone();
        jobs.borrow_mut().waiting.extend(all.into_iter().map(|blocks| (blocks, writes)));
        self.world.until(LIMIT_NS, "an answer to the client", |_| {
            let jobs = jobs.borrow();
            (jobs.in_flight + jobs.waiting.len() > 0).then(|| format!("{} are in flight", jobs.in_flight))
        })?;
        self.world.violations.append(&mut jobs.borrow_mut().wrong);
        Ok(self.chains.take())
    }

    /// One operation must take this many round trips, device reads and device writes.
    fn expect(
        &mut self,
        case: &'static str,
        blocks: Range<u64>,
        [trips, reads, writes]: Chain,
    ) -> Result<(), Over> {
        let chains = self.work([blocks.clone()], writes > 0)?;
        let took = chains.hosts.get(&self.world.cluster.clients[0]).copied().unwrap_or_default();
        let wanted = [2 * trips, reads, writes];
        if took != wanted {
            self.world.violations.push(format!(
                "trips: a {case} of blocks {blocks:?} took {took:?} ways, device reads and writes, not {wanted:?}"
            ));
        }
        *self.world.nemesis.counts.entry(case).or_default() += 1;
        Ok(())
    }

    fn all(&mut self) -> Result<(), Over> {
        let board = self.world.cluster.board.clone();
        let (pool, (_, record)) = board.borrow().pools().pop().zip(board.borrow().pgs().pop()).ok_or(Over)?;
        let mut data: Vec<_> = record
            .acting
            .iter()
            .filter_map(|slice| Some((*slice, pool.scheme().shard(&record, *slice)?)))
            .collect();
        data.retain(|(_, shard)| !shard.is_parity());
        let (own, others): (Vec<_>, Vec<_>) =
            data.iter().partition(|(slice, _)| record.primary == Some(*slice));
        let (Some(&(_, own)), Some(&(member, other))) = (own.first(), others.first()) else {
            self.world.violations.push(format!("trips: the primary holds no data: {record:?}"));
            return Err(Over);
        };
        let whole = |object: u64| object * OBJECT..(object + 1) * OBJECT;
        let row_one = |object: u64, shard: Shard| {
            let block = object * OBJECT + u64::from(shard.first()) + 1;
            block..block + 1
        };
        // Connections are made first.
        self.work([whole(0)], true)?;
        self.work([whole(0)], false)?;

        self.expect("write of a whole object", whole(0), [2, 0, 1])?;
        self.expect("read of a whole object", whole(0), [1, 1, 0])?;
        self.expect("write into an empty row", row_one(1, own), [2, 0, 1])?;
        self.expect("write beside the primary's block", row_one(1, other), [2, 1, 1])?;
        self.expect("write beside a member's block", row_one(0, own), [3, 1, 1])?;
        for &(_, shard) in &data {
            self.expect("read", row_one(0, shard), [1, 1, 0])?;
        }

        // Into new objects, then over them.
        let log = 2 * OBJECT..OBJECTS * OBJECT;
        for _ in 0..2 {
            let versions = self.work(log.clone().map(|block| block..block + 1), true)?.versions.len() as u64;
            let writes = log.end - log.start;
            *self.world.nemesis.counts.entry("write in order").or_default() += writes;
            *self.world.nemesis.counts.entry("version made of those").or_default() += versions;
            if versions * JOINED_MIN > writes {
                let text =
                    format!("trips: {writes} writes in order at depth {DEPTH} made {versions} versions");
                self.world.violations.push(text);
            }
            self.work((2..OBJECTS).map(whole), false)?;
        }

        let cluster = &mut self.world.cluster;
        let holds = |node: &crate::cluster::Node| node.layouts[0].slices[0].slice == member;
        let node = cluster.nodes.iter().position(holds).ok_or(Over)?;
        cluster.kill_node(node);
        self.work([whole(0)], false)?;
        self.world.pass(2 * QUIET_NS)?;
        self.work([whole(0)], false)?;
        self.expect("degraded read", row_one(0, other), [2, 1, 0])?;
        self.world.bring_all_back();
        self.world.pass(QUIET_NS)?;
        self.world.settle()
    }
}

impl World {
    pub(crate) fn count_trips(&mut self) -> Result<(), Over> {
        let (jobs, chains): (Rc<RefCell<Jobs>>, Rc<RefCell<Chains>>) = Default::default();
        let cluster = &mut self.cluster;
        let core = ClientCore::new(cluster.control_addrs(), client::Options::default());
        cluster
            .start_program(cluster.clients[0], Box::new(Worker { core, jobs: jobs.clone(), handle: None }));
        cluster.universe.observer = Some(Box::new(Tracker(chains.clone())));
        Run { world: self, jobs, chains }.all()?;
        self.judge_readable_replicas();
        self.look_at_space()
    }
}
