//! `instructions write|read N [LAYOUT]`: N operations of 4 KiB against three nodes, to be counted by callgrind.
//!
//! The cores are the ones that ship, with their stores, three copies of each PG between them; clock, disks and
//! network are the simulated ones, so that the same instructions run every time. The test beside it runs this
//! with two different N: the difference, divided by the operations, is the work for one operation on all
//! three nodes together, the simulated devices' share included. The command is for that test; a person runs
//! `cargo test -p bench-instructions -- --nocapture`.
//!
//! Start reading at `main`.

#![forbid(unsafe_code)]

mod client;

use client::{Client, Work};
use engine::metrics::CoreMetrics;
use engine::msg::{ImageName, Member, PgUpdate};
use engine::{DataCore, DataCoreConfig, MeshMessage, Planted, SliceConfig, ToControl, ToData};
use engine_store::{DiskPlan, PrepareError, StoreOptions};
use placement::{PgRecord, PgWord, Pool};
use reactor::{DiskIndex, DiskInfo, Env, Event, Mono, Service};
use sim_env::clock::{NodeClock, SEC, US};
use sim_env::disk::DiskProfile;
use sim_env::universe::{CoreIdx, CoreSpec, DiskId, StepOutcome, Universe};
use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use wire::access::{Caller, Key, Keyring, NamedRights, NodeSecrets, Rights, Secret};
use wire::shard::{Code, Position};
use wire::{
    BLOCK_BYTES, CONTROL_CORE, ClusterId, CoreId, DiskUuid, Epoch, ImageId, NodeId, PgId, PoolId, Revision,
    SessionId, SliceId,
};

const CLUSTER: ClusterId = ClusterId(77);

const NODES: u64 = 3;
const DISK_BYTES: u64 = 256 << 20;
const ARENA_BYTES: usize = 64 << 20;
const PORT: u16 = 7000;
/// Virtual time that everything may take.
const LIMIT_NS: u64 = 600 * SEC;

/// Why nothing could be counted.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("usage: instructions write|read OPERATIONS [two-slices|two-cores|coded|keys]")]
    Usage,
    #[error("prepare a disk: {0}")]
    Prepare(#[from] PrepareError),
    #[error("no memory for a core's buffers")]
    NoBuffers(#[from] reactor::NoBuffers),
    #[error("{0} did not happen in {LIMIT_NS} ns of virtual time")]
    Late(&'static str),
    #[error("an operation failed")]
    Operation,
}

/// What the cores told their nodes' control cores.
type ControlInbox = Rc<RefCell<Vec<ToControl>>>;

/// A control core that only listens.
struct Control(ControlInbox);

impl Service for Control {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, _: &mut dyn Env, event: Event) {
        if let Event::Mesh { msg, .. } = event
            && let Ok(msg) = ToControl::from_mesh(msg)
        {
            self.0.borrow_mut().push(msg);
        }
    }
    fn flush(&mut self, _: &mut dyn Env) {}
}

fn ip(node: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, node as u8)
}

/// A PG, alone in its pool and on a slice of each node, and the core that serves it there.
#[derive(Clone, Copy)]
struct Lane {
    pool: PoolId,
    core: CoreId,
    /// In place of three copies.
    code: Option<Code>,
    /// The cluster is closed, and the client has a user's key.
    keys: bool,
}

impl Lane {
    fn pg(self) -> PgId {
        PgId { pool: self.pool, index: 0 }
    }

    fn slice(self, node: u64) -> SliceId {
        SliceId(node * 10 + u64::from(self.pool.0))
    }
}

fn addr(node: u64, core: CoreId) -> SocketAddr {
    SocketAddr::from((ip(node), PORT + core.0))
}

fn prepare(
    universe: &mut Universe,
    node: u64,
    slice: SliceId,
    index: DiskIndex,
) -> Result<(DiskId, SliceConfig), Failed> {
    let plan = DiskPlan {
        cluster: CLUSTER,
        disk: DiskUuid(u128::from(slice.0)),
        node: Some(NodeId(node)),
        disk_bytes: DISK_BYTES,
        slices: vec![slice],
    };
    let info = DiskInfo { size_bytes: DISK_BYTES, write_through: true, discard_bytes: 0 };
    let profile = DiskProfile {
        read_ns: 20 * US,
        write_ns: 20 * US,
        flush_ns: 50 * US,
        block_ns: 500,
        queue_depth: 1024,
        atomic_bytes: 4096,
        spindle: None,
    };
    let disk = universe.add_disk(info, profile);
    for (offset, mut bytes) in plan.writes()? {
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        if let Some(disk) = universe.disks.get_mut(disk) {
            disk.preload(offset, &bytes);
        }
    }
    let geometry = plan.layout()?.slices.first().map(|entry| entry.geometry()).ok_or(Failed::Usage)?;
    Ok((disk, SliceConfig { disk: index, geometry }))
}

fn user_key() -> Key {
    Key::new(CLUSTER, Secret::new([2; 32]))
}

fn keyring() -> Keyring {
    let mut keyring = Keyring::of(Some(&NodeSecrets::closed(CLUSTER, Secret::new([1; 32]))));
    let rights = Rights { images: vec!["vm*".into()], ..Rights::default() };
    let (verifier, user) = (user_key().secret().verifier(), NamedRights { name: "user".into(), rights });
    keyring.accepted.insert(verifier.id, (verifier, Caller::Key(user.into())));
    keyring
}

/// Starts a node; returns the core of each lane.
fn spawn(
    universe: &mut Universe,
    node: u64,
    lanes: &[Lane],
    told: &ControlInbox,
) -> Result<Vec<CoreIdx>, Failed> {
    let host = universe.add_host(ip(node), NodeClock::default());
    let control = Box::new(Control(told.clone()));
    universe
        .spawn(host, CoreSpec { id: CONTROL_CORE, arena_bytes: 0, disks: Vec::new(), service: control })?;
    let mut cores = Vec::new();
    for lanes in lanes.chunk_by(|a, b| a.core == b.core) {
        let id = lanes.first().ok_or(Failed::Usage)?.core;
        let ids: Vec<SliceId> = lanes.iter().map(|lane| lane.slice(node)).collect();
        let prepared = ids.iter().zip(0..).map(|(slice, at)| prepare(universe, node, *slice, DiskIndex(at)));
        let (disks, slices) = prepared.collect::<Result<_, _>>()?;
        let config = DataCoreConfig {
            cluster: CLUSTER,
            node: NodeId(node),
            listen: addr(node, id),
            cluster_listen: None,
            slices,
            metrics: Arc::new(CoreMetrics::new(&ids)),
            store: StoreOptions::default(),
            memory: None,
            scrub_rate: engine::ScrubRate::default(),
            disk_timeout_s: engine::DISK_TIMEOUT_S,
            disk_probe_s: engine::DISK_PROBE_S,
            tombstones_s: engine::TOMBSTONES_S,
            window_objects: engine::WINDOW_OBJECTS,
            keyring: if lanes.iter().any(|lane| lane.keys) { keyring().into() } else { Default::default() },
            planted: Planted::none(),
        };
        let service = Box::new(DataCore::new(config));
        let core = universe.spawn(host, CoreSpec { id, arena_bytes: ARENA_BYTES, disks, service })?;
        cores.extend(lanes.iter().map(|_| core));
    }
    Ok(cores)
}

/// All nodes are members and in sync, the first is the primary.
fn update(lane: Lane) -> PgUpdate {
    let slice = |node| lane.slice(node);
    let slices: Vec<SliceId> = (1..=NODES).map(slice).collect();
    let pool = Pool {
        id: lane.pool,
        name: "p".into(),
        copies: 3,
        min_copies: 2,
        code: lane.code,
        pg_count: 1,
        failure_domain: Default::default(),
        removing: false,
        scrub: Default::default(),
    };
    let record = PgRecord {
        epoch: Epoch(1),
        target: slices.clone(),
        acting: slices.clone(),
        primary: Some(slice(1)),
        primary_session: Some(SessionId(1)),
        positions: slices.iter().copied().zip((0..).map(Position)).filter(|_| lane.code.is_some()).collect(),
        in_sync: slices,
        ..PgRecord::default()
    };
    let member = |node| Member {
        slice: slice(node),
        node: NodeId(node),
        session: Some(SessionId(node)),
        addr: addr(node, lane.core),
    };
    PgUpdate {
        pg: lane.pg(),
        pool,
        record,
        revision: Revision(1),
        members: (1..=NODES).map(member).collect(),
        lost: Default::default(),
        late: Default::default(),
        awaits_dropped: false,
    }
}

fn until(universe: &mut Universe, what: &'static str, mut done: impl FnMut() -> bool) -> Result<(), Failed> {
    while !done() {
        if universe.step() == StepOutcome::Empty || universe.now > LIMIT_NS {
            return Err(Failed::Late(what));
        }
    }
    Ok(())
}

fn run() -> Result<(), Failed> {
    let mut arguments = std::env::args().skip(1);
    let work = match arguments.next().as_deref() {
        Some("write") => Work::Write,
        Some("read") => Work::Read,
        _ => return Err(Failed::Usage),
    };
    let count: u64 = arguments.next().and_then(|count| count.parse().ok()).ok_or(Failed::Usage)?;

    let lane = |pool, core| Lane { pool: PoolId(pool), core: CoreId(core), code: None, keys: false };
    let lanes = match arguments.next().as_deref() {
        None => vec![lane(1, 0)],
        Some("two-slices") => vec![lane(1, 0), lane(2, 0)],
        Some("two-cores") => vec![lane(1, 0), lane(2, 1)],
        Some("coded") => vec![Lane { code: Code::new(2, 1).ok(), ..lane(1, 0) }],
        Some("keys") => vec![Lane { keys: true, ..lane(1, 0) }],
        Some(_) => return Err(Failed::Usage),
    };
    let count = count / lanes.len() as u64;
    let mut universe = Universe::new(1);
    universe.trace.covers_contents = false;
    let told = ControlInbox::default();
    let mut cores = Vec::new();
    for node in 1..=NODES {
        cores.push(spawn(&mut universe, node, &lanes, &told)?);
    }
    let open = |msg: &ToControl| matches!(msg, ToControl::SliceOpened { result: Ok(_), .. });
    until(&mut universe, "the slices open", || {
        told.borrow().iter().filter(|msg| open(msg)).count() == NODES as usize * lanes.len()
    })?;
    for (cores, node) in cores.iter().zip(1..) {
        for (core, lane) in cores.iter().zip(&lanes) {
            universe.tell(*core, CONTROL_CORE, ToData::Identity { session: SessionId(node) }.into_mesh());
            universe.tell(*core, CONTROL_CORE, ToData::Lease { until: Mono(2 * LIMIT_NS) }.into_mesh());
            let name = ImageName {
                pool: lane.pool,
                pool_name: "p".into(),
                name: "vm1".into(),
                is_suspended: false,
                open_snapshots: Default::default(),
            };
            universe.tell(
                *core,
                CONTROL_CORE,
                ToData::Names([(ImageId(1), Some(name.into()))].into()).into_mesh(),
            );
            if lane.code.is_some() {
                let records = ToData::Records { revision: Revision(1), is_awaited: true };
                universe.tell(*core, CONTROL_CORE, records.into_mesh());
            }
            universe.tell(*core, CONTROL_CORE, ToData::Pg(update(*lane)).into_mesh());
        }
    }
    let clean = |msg: &ToControl| matches!(msg, ToControl::PgReport(report) if PgWord::parse(&report.state).eq(PgWord::HEALTHY));
    until(&mut universe, "the PGs are active", || {
        told.borrow().iter().filter(|msg| clean(msg)).count() >= lanes.len()
    })?;

    let host = universe.add_host(ip(NODES + 1), NodeClock::default());
    let mut clients = Vec::new();
    for (lane, id) in lanes.iter().zip((0..).map(CoreId)) {
        let work =
            if work == Work::Read && lane.code.is_some() { Work::ReadShard(lane.slice(1)) } else { work };
        let (client, progress) =
            Client::new(addr(1, lane.core), lane.pg(), lane.keys.then(user_key), work, count);
        universe.spawn(
            host,
            CoreSpec { id, arena_bytes: ARENA_BYTES, disks: Vec::new(), service: Box::new(client) },
        )?;
        clients.push(progress);
    }
    for progress in clients {
        until(&mut universe, "all operations", || {
            progress.borrow().failed || progress.borrow().done == count
        })?;
        if progress.borrow().failed {
            return Err(Failed::Operation);
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("instructions: {error}");
            ExitCode::FAILURE
        }
    }
}
