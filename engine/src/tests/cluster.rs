//! Cores in the small world, a scripted director, and a scripted client.

use super::world::{DiskMem, Due, SSD, Shared, World};
use crate::config::{DataCoreConfig, SliceConfig};
use crate::metrics::CoreMetrics;
use crate::msg::{Member, MeshMessage, PgUpdate, ToControl, ToData};
use crate::planted::Planted;
use crate::slab::Key;
use crate::ticket;
use crate::{DataCore, PgState};
use engine_store::{DiskPlan, Presence, SsdSuper, StoreError, StoreOptions};
use placement::{PgRecord, Pool};
use reactor::session::{hello_frame, parse_hello};
use reactor::*;
use sim_env::ScriptedEnv;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::control::{Hello, Role};
use wire::*;

pub(super) const CLUSTER: ClusterId = ClusterId(77);
pub(super) const PG: PgId = PgId { pool: PoolId(1), index: 0 };
pub(super) const CLIENT: usize = 100;
pub(super) const DISK_BYTES: u64 = 64 << 20;
/// Virtual nanoseconds a wait may take.
const LIMIT_NS: u64 = 20_000_000_000;

pub(super) fn slice(node: usize) -> SliceId {
    SliceId(node as u64 + 1)
}

pub(super) fn addr(node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 1000 + node as u16))
}

pub(super) fn object(index: u64) -> ObjectId {
    ObjectId { pool: PG.pool, image: ImageId(1), index }
}

pub(super) struct Node {
    pub(super) core: DataCore,
    /// Its calls take effect after each event, and at the next step if a test has made them.
    pub(super) env: ScriptedEnv,
}

pub(super) struct Cluster {
    pub(super) world: Shared,
    pub(super) nodes: BTreeMap<usize, Node>,
    pub(super) paused: BTreeSet<usize>,
    pub(super) record: PgRecord,
    pub(super) late: placement::late::LateCopies,
    geometry: BTreeMap<usize, SliceConfig>,
    /// Of the nodes that are up, as far as the director knows.
    pub(super) sessions: BTreeMap<usize, SessionId>,
    pub(super) client_events: Vec<Event>,
    pub(super) replies: BTreeMap<u64, Frame>,
    pub(super) welcomed: BTreeMap<ConnId, Hello>,
    pub(super) closed: BTreeSet<ConnId>,
    request: u64,
    planted: Planted,
    /// Changes that a slice remembers, from its next start on.
    pub(super) history_changes: usize,
    pub(super) window_objects: usize,
    pub(super) dirty_objects_max: u32,
    pub(super) memory_bytes: usize,
    /// What a new primary gets.
    pub(super) lease_ms: u64,
    /// Nodes hear of a new record up to this much later, in nanoseconds.
    pub(super) news_ns: u64,
    disk_bytes: u64,
    /// What was told and seen to.
    obeyed: usize,
    /// Tombstones stay for this long, in seconds.
    pub(super) tombstones_s: u32,
    /// Processor time of the longest step of any core, if a test has set it to zero. The clock costs a system call.
    pub(super) longest: Option<Duration>,
    /// Of the pool.
    pub(super) copies: u8,
    pub(super) min_copies: u8,
    pub(super) code: Option<shard::Code>,
    /// Of each node, in a coded pool.
    pub(super) positions: Vec<u8>,
}

/// Time that this thread has been on a processor.
fn on_cpu() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Cluster {
    /// Three nodes with prepared disks, their cores running, no PG yet.
    pub(super) fn new(seed: u64) -> Self {
        Self::with(seed, Planted::none())
    }

    /// The same, with a deliberate bug in every core.
    pub(super) fn with(seed: u64, planted: Planted) -> Self {
        Self::on_disks(seed, planted, DISK_BYTES)
    }

    /// The same, on disks of this size.
    pub(super) fn on_disks(seed: u64, planted: Planted, disk_bytes: u64) -> Self {
        let world = World::new(seed);
        let mut cluster = Self {
            world,
            nodes: BTreeMap::new(),
            paused: BTreeSet::new(),
            record: PgRecord::default(),
            late: BTreeMap::new(),
            geometry: BTreeMap::new(),
            sessions: BTreeMap::new(),
            client_events: Vec::new(),
            replies: BTreeMap::new(),
            welcomed: BTreeMap::new(),
            closed: BTreeSet::new(),
            request: 0,
            planted,
            disk_bytes,
            obeyed: 0,
            tombstones_s: 0,
            longest: None,
            history_changes: engine_store::HISTORY_CHANGES,
            window_objects: crate::WINDOW_OBJECTS,
            dirty_objects_max: StoreOptions::default().dirty_objects_max,
            memory_bytes: StoreOptions::default().memory_bytes,
            lease_ms: 60_000,
            news_ns: 0,
            copies: 3,
            min_copies: 1,
            code: None,
            positions: Vec::new(),
        };
        for node in 0..3 {
            cluster.prepare(node);
            cluster.start(node);
        }
        cluster
    }

    fn disk_plan(&self, node: usize) -> DiskPlan {
        DiskPlan {
            cluster: CLUSTER,
            disk: DiskUuid(node as u128 + 1),
            node: Some(NodeId(node as u64 + 1)),
            disk_bytes: self.disk_bytes,
            slices: vec![slice(node)],
        }
    }

    pub(super) fn prepare(&mut self, node: usize) {
        let plan = self.disk_plan(node);
        let layout = plan.layout().unwrap();
        self.geometry.insert(node, SliceConfig { disk: DiskIndex(0), geometry: layout.slices[0].geometry() });

        let disk = DiskMem::prepared(self.disk_bytes, plan.writes().unwrap());
        self.world.borrow_mut().disks.insert(node, disk);
    }

    /// The same with an SSD in front of the disk.
    pub(super) fn prepare_pair(&mut self, node: usize) {
        const SHARE_BYTES: u64 = 16 << 20;
        const SSD_BYTES: u64 = 2 * SHARE_BYTES;

        let mut table = SsdSuper::new(CLUSTER, DiskUuid(!(node as u128)), SSD_BYTES);
        let pair = self.disk_plan(node).pair(&mut table, SHARE_BYTES, "").unwrap();
        let geometry = pair.superblock.geometry(&pair.superblock.slices[0], SSD);
        self.geometry.insert(node, SliceConfig { disk: DiskIndex(0), geometry });

        let mut world = self.world.borrow_mut();
        world.disks.insert(node, DiskMem::prepared(self.disk_bytes, pair.disk));
        world.ssds.insert(node, DiskMem::prepared(SSD_BYTES, pair.ssd));
    }

    /// Starts a node's process and waits until its slice is open.
    pub(super) fn start(&mut self, node: usize) {
        self.spawn(node);
        self.wait("slice opens", |c| {
            c.told()
                .iter()
                .any(|(n, msg)| *n == node && matches!(msg, ToControl::SliceOpened { result: Ok(_), .. }))
        });
    }

    /// Starts a node's process.
    pub(super) fn spawn(&mut self, node: usize) {
        let life = self.world.borrow().life.get(&node).copied().unwrap_or(0);
        let session = SessionId(1000 * (node as u64 + 1) + life);
        self.sessions.insert(node, session);
        let config = DataCoreConfig {
            cluster: CLUSTER,
            node: NodeId(node as u64 + 1),
            listen: addr(node),
            cluster_listen: None,
            slices: vec![self.geometry[&node]],
            metrics: Arc::new(CoreMetrics::new(&[slice(node)])),
            store: StoreOptions {
                memory_bytes: self.memory_bytes,
                history_changes: self.history_changes,
                dirty_objects_max: self.dirty_objects_max,
                ..Default::default()
            },
            memory: None,
            scrub_rate: crate::ScrubRate::default(),
            disk_timeout_s: crate::config::DISK_TIMEOUT_S,
            disk_probe_s: crate::config::DISK_PROBE_S,
            tombstones_s: self.tombstones_s,
            window_objects: self.window_objects,
            keyring: Default::default(),
            planted: self.planted,
        };
        let mut env = self.world.borrow_mut().new_env(node);
        let mut core = DataCore::new(config);
        core.start(&mut env);
        self.world.borrow_mut().take_calls(node, &mut env);
        self.nodes.insert(node, Node { core, env });
        self.world.borrow_mut().told.clear();
        self.tell(node, ToData::Identity { session });
    }

    pub(super) fn crash(&mut self, node: usize) {
        self.nodes.remove(&node);
        self.paused.remove(&node);
        self.world.borrow_mut().crash(node);
    }

    /// A message from the node's control core, at once.
    pub(super) fn tell(&mut self, node: usize, msg: ToData) {
        let event = Event::Mesh { from: CONTROL_CORE, msg: msg.into_mesh() };
        let mut world = self.world.borrow_mut();
        let now = world.now;
        world.at(now, node, Due::Event(event));
    }

    pub(super) fn told(&self) -> std::cell::Ref<'_, Vec<(usize, ToControl)>> {
        std::cell::Ref::map(self.world.borrow(), |world| &world.told)
    }

    pub(super) fn lease(&mut self, node: usize, ms: u64) {
        let until = Mono(self.world.borrow().now).plus_ms(ms);
        self.tell(node, ToData::Lease { until });
    }

    pub(super) fn update(&self) -> PgUpdate {
        let pool = Pool {
            id: PG.pool,
            name: "p".into(),
            copies: self.copies,
            min_copies: self.min_copies,
            code: self.code,
            pg_count: 1,
            failure_domain: Default::default(),
            removing: false,
            scrub: Default::default(),
        };
        let members = (0..self.positions.len().max(3))
            .map(|node| Member {
                slice: slice(node),
                node: NodeId(node as u64 + 1),
                session: self.sessions.get(&node).copied(),
                addr: addr(node),
            })
            .collect();
        // One revision per record: in-sync changes under one epoch come later than the epoch.
        let revision = Revision(self.record.epoch.0 * 100 + self.record.in_sync.len() as u64);
        PgUpdate {
            pg: PG,
            pool,
            record: self.record.clone(),
            revision,
            members,
            lost: Default::default(),
            late: self.late.clone(),
            awaits_dropped: false,
        }
    }

    /// The director decides: a new epoch with this primary, these members and these in-sync ones.
    pub(super) fn decide(&mut self, primary: usize, acting: &[usize], in_sync: &[usize]) {
        self.record = self.next_record(primary, acting, in_sync);
        self.announce();
        let ms = self.lease_ms;
        self.lease(primary, ms);
    }

    pub(super) fn next_record(&self, primary: usize, acting: &[usize], in_sync: &[usize]) -> PgRecord {
        PgRecord {
            epoch: Epoch(self.record.epoch.0 + 1),
            target: (0..self.code.map_or(3, |code| code.width().into())).map(slice).collect(),
            positions: self
                .positions
                .iter()
                .enumerate()
                .map(|(node, at)| (slice(node), shard::Position(*at)))
                .collect(),
            acting: acting.iter().map(|n| slice(*n)).collect(),
            primary: Some(slice(primary)),
            primary_session: self.sessions.get(&primary).copied(),
            in_sync: in_sync.iter().map(|n| slice(*n)).collect(),
            ..PgRecord::default()
        }
    }

    /// As `decide`, for the copies that the record's `target` names; only `nodes` are told.
    pub(super) fn decide_for(
        &mut self,
        nodes: &[usize],
        primary: usize,
        acting: &[usize],
        in_sync: &[usize],
    ) {
        let target = self.record.target.clone();
        self.record = PgRecord { target, ..self.next_record(primary, acting, in_sync) };
        self.announce_to(nodes);
        let ms = self.lease_ms;
        self.lease(primary, ms);
    }

    /// Every live node's control core passes the record on.
    pub(super) fn announce(&mut self) {
        // A paused process hears when it wakes, if somebody tells it then.
        let nodes: Vec<usize> =
            self.nodes.keys().copied().filter(|node| !self.paused.contains(node)).collect();
        self.announce_to(&nodes);
    }

    pub(super) fn announce_to(&mut self, nodes: &[usize]) {
        for &node in nodes {
            let event = Event::Mesh { from: CONTROL_CORE, msg: ToData::Pg(self.update()).into_mesh() };
            let mut world = self.world.borrow_mut();
            let late = if self.news_ns > 0 { world.random() % self.news_ns } else { 0 };
            let at = world.now + late;
            world.at(at, node, Due::Event(event));
        }
    }

    /// Does what the control core does with `InSync`.
    pub(super) fn obey_in_sync(&mut self) {
        let epoch = self.record.epoch;
        let asked: Vec<SliceId> = self
            .told()
            .iter()
            .filter_map(|(_, msg)| match msg {
                ToControl::InSync { epoch: at, slice, .. } if *at == epoch => Some(*slice),
                _ => None,
            })
            .collect();
        let mut changed = false;
        for slice in asked {
            if !self.record.in_sync.contains(&slice) {
                self.record.in_sync.push(slice);
                changed = true;
            }
        }
        if changed {
            self.announce();
        }
    }

    /// Does what the control core does with `Late`, `Absentee` and `InSync`, for five seconds.
    pub(super) fn obey_late(&mut self) {
        for _ in 0..50 {
            self.pass(100);
            let copies = self.told().iter().rev().find_map(|(_, msg)| match msg {
                ToControl::Late { epoch, copies, .. } if *epoch == self.record.epoch => Some(copies.clone()),
                _ => None,
            });
            if let Some(copies) = copies.filter(|copies| *copies != self.late) {
                self.late = copies;
                self.announce();
            }
            self.obey_absentees();
            self.obey_in_sync();
        }
    }

    pub(super) fn obey_absentees(&mut self) {
        let mut record = self.record.clone();
        for (_, msg) in self.told().iter() {
            if let ToControl::Absentee { epoch, slice, update, .. } = msg
                && *epoch == record.epoch
            {
                record = record.with_absentee_update(*slice, *update);
            }
        }

        if record != self.record {
            self.record = record;
            self.announce();
        }
    }

    /// Does what the control core does with `Renew`.
    fn obey_renew(&mut self) {
        let (epoch, told) = (self.record.epoch, self.told().len());
        let from = if told < self.obeyed { 0 } else { self.obeyed };
        let above = self.told()[from..].iter().find_map(|(_, msg)| match msg {
            ToControl::Renew { epoch: at, above, .. } if *at == epoch => Some(*above),
            _ => None,
        });
        self.obeyed = told;
        if let Some(above) = above {
            self.record.epoch = Epoch(above.0 + 1);
            self.announce();
        }
    }

    /// Waits until every member holds everything and is recorded as in sync.
    pub(super) fn recover(&mut self, primary: usize) {
        self.wait("recovered", |c| {
            c.obey_in_sync();
            c.reported(primary, PgState::Clean)
        });
    }

    /// Lets the next thing happen. False when nothing is left.
    pub(super) fn step(&mut self) -> bool {
        for (node, Node { env, .. }) in &mut self.nodes {
            self.world.borrow_mut().take_calls(*node, env);
        }
        self.obey_renew();
        let next = {
            let world = self.world.borrow();
            let due = world.queue.iter().find(|(_, (node, ..))| !self.paused.contains(node));
            due.map(|(at, _)| *at)
        };
        let Some(at) = next else { return false };
        let (node, life, due) = {
            let mut world = self.world.borrow_mut();
            world.now = world.now.max(at.0);
            // A test may call any core between two steps.
            for Node { env, .. } in self.nodes.values_mut() {
                env.now = Mono(world.now);
            }
            world.queue.remove(&at).unwrap()
        };
        if life != self.world.borrow().life.get(&node).copied().unwrap_or(0) {
            return true;
        }

        if let Some(Node { core, env }) = self.nodes.get_mut(&node) {
            let event = self.world.borrow_mut().event_for(node, env, due);
            let began = self.longest.map(|_| on_cpu());
            core.event(env, event);
            core.flush(env);
            self.longest = self.longest.max(began.map(|began| on_cpu() - began));
            self.world.borrow_mut().take_calls(node, env);
        } else if let (CLIENT, Due::Event(event)) = (node, due) {
            self.client_event(event);
        }
        true
    }

    fn client_event(&mut self, event: Event) {
        match event {
            Event::Frame { conn, frame } if frame.header.kind == FrameKind::Hello => {
                self.welcomed.insert(conn, parse_hello(&frame).unwrap());
            }
            Event::Frame { frame, .. } => {
                if let Some(payload) = &frame.payload {
                    assert!(frame.crcs.matches(payload.as_slice()), "a reply's payload fits its checksums");
                }
                self.replies.insert(frame.header.request, frame);
            }
            Event::Closed { conn, .. } => {
                self.closed.insert(conn);
            }
            other => self.client_events.push(other),
        }
    }

    /// Runs until a condition holds; fails the test when it does not within the limit.
    pub(super) fn wait(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        let limit = self.world.borrow().now + LIMIT_NS;
        while !done(self) {
            assert!(self.step() && self.world.borrow().now < limit, "never happened: {what}");
        }
    }

    /// Runs for some virtual time.
    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.world.borrow().now + ms * 1_000_000;
        let mut world = self.world.borrow_mut();
        // Something has to be due at the end, so that time gets there.
        world.at(end, CLIENT, Due::Event(Event::Timer { token: Token(0) }));
        drop(world);
        while self.world.borrow().now < end && self.step() {}
    }

    // The client.

    pub(super) fn connect_without_hello(&mut self, node: usize) -> ConnId {
        let mut world = self.world.borrow_mut();
        let conn = world.new_conn();
        world.connect(CLIENT, conn, addr(node));
        conn
    }

    pub(super) fn send_frame(&mut self, conn: ConnId, frame: Frame) {
        self.world.borrow_mut().send(conn, frame);
    }

    /// Opens a connection as incarnation `incarnation` of session 5 and waits for the welcome.
    pub(super) fn dial(&mut self, node: usize, incarnation: u64) -> ConnId {
        let conn = self.dial_as(node, Some(CLUSTER), incarnation);
        self.wait("welcome", |c| c.welcomed.contains_key(&conn));
        conn
    }

    pub(super) fn dial_as(&mut self, node: usize, cluster: Option<ClusterId>, incarnation: u64) -> ConnId {
        let conn = self.connect_without_hello(node);
        let hello = Hello { cluster, role: Role::Client, session: SessionId(5), incarnation, refused: 0 };
        self.send_frame(conn, hello_frame(&hello, 0).unwrap());
        conn
    }

    pub(super) fn request(&mut self, conn: ConnId, mut header: Header, data: Option<Vec<u8>>) -> u64 {
        self.request += 1;
        header.request = self.request;
        if header.pg == PgId::default() {
            header.pg = PG;
        }
        if header.epoch == Epoch(0) {
            header.epoch = self.record.epoch;
        }
        let crcs = data.as_deref().map(BlockCrcs::of).unwrap_or_default();
        header.payload_len = data.as_ref().map_or(0, Vec::len) as u32;
        let payload = data.map(|data| IoBuf::copy_of(&data).unwrap());
        self.send_frame(conn, Frame { header, crcs, payload });
        self.request
    }

    pub(super) fn write(&mut self, conn: ConnId, index: u64, block: u32, fill: u8) -> u64 {
        let mut header = Header::new(FrameKind::Write, 0);
        header.object = object(index);
        header.block = block;
        header.blocks = 1;
        self.request(conn, header, Some(vec![fill; BLOCK_BYTES]))
    }

    pub(super) fn read(&mut self, conn: ConnId, index: u64, block: u32) -> u64 {
        let mut header = Header::new(FrameKind::Read, 0);
        header.object = object(index);
        header.block = block;
        header.blocks = 1;
        self.request(conn, header, None)
    }

    pub(super) fn zero(&mut self, conn: ConnId, index: u64, block: u32, blocks: u16) -> u64 {
        let mut header = Header::new(FrameKind::Zero, 0);
        header.object = object(index);
        header.block = block;
        header.blocks = blocks;
        self.request(conn, header, None)
    }

    pub(super) fn delete(&mut self, conn: ConnId, index: u64) -> u64 {
        let mut header = Header::new(FrameKind::Delete, 0);
        header.object = object(index);
        self.request(conn, header, None)
    }

    pub(super) fn status(&mut self, request: u64) -> Status {
        self.wait("an answer", |c| c.replies.contains_key(&request));
        self.replies[&request].header.status
    }

    /// Writes and waits for success.
    pub(super) fn put(&mut self, conn: ConnId, index: u64, block: u32, fill: u8) {
        let request = self.write(conn, index, block, fill);
        assert_eq!(self.status(request), Status::Ok);
    }

    /// Reads a block and returns its first byte; the whole block must be of that byte.
    pub(super) fn get(&mut self, conn: ConnId, index: u64, block: u32) -> u8 {
        let request = self.read(conn, index, block);
        if self.finds_only_holes(request) {
            return 0;
        }
        assert_eq!(self.status(request), Status::Ok);
        self.byte_of(request)
    }

    /// Whether a read of an image with layers is answered with a bare referral, which a client takes for zeroes.
    pub(super) fn finds_only_holes(&mut self, request: u64) -> bool {
        let status = self.status(request);
        let reply = &self.replies[&request];
        status == Status::Inherited && reply.payload.is_none() && reply.header.referral().blocks == 0
    }

    pub(super) fn byte_of(&self, request: u64) -> u8 {
        let data = self.replies[&request].payload.as_ref().unwrap();
        let first = data.as_slice()[0];
        assert!(data.as_slice().iter().all(|byte| *byte == first), "a block is of one write");
        first
    }

    // Disks.

    pub(super) fn disk(&mut self, node: usize, change: impl FnOnce(&mut DiskMem)) {
        change(self.world.borrow_mut().disks.get_mut(&node).unwrap());
    }

    pub(super) fn ssd(&mut self, node: usize, change: impl FnOnce(&mut DiskMem)) {
        change(self.world.borrow_mut().ssds.get_mut(&node).unwrap());
    }

    /// Why the node's slice failed, if it told its control core.
    pub(super) fn slice_failed(&self, node: usize) -> Option<String> {
        self.told().iter().find_map(|(from, msg)| match msg {
            ToControl::SliceFailed { why, .. } if *from == node => Some(why.text.clone()),
            _ => None,
        })
    }

    /// Whether the node's control core knows that copies should leave its slice.
    pub(super) fn is_failing(&self, node: usize) -> bool {
        let of = |(from, msg): &(usize, ToControl)| match msg {
            ToControl::SliceStat { stat, .. } if *from == node => Some(stat.is_failing()),
            _ => None,
        };
        self.told().iter().rev().find_map(of).unwrap_or(false)
    }

    /// Puts empty objects on a node's slice, past everybody.
    pub(super) fn fill(&mut self, node: usize, objects: impl Iterator<Item = u64>) {
        let ticket = Key::NONE.tagged(ticket::NONE);
        let version = Version { epoch: Epoch(1), counter: 1 };
        for index in objects {
            loop {
                let Node { core, env } = self.nodes.get_mut(&node).unwrap();
                let store = core.shared.slices[0].store.as_deref_mut().unwrap();
                match store.zero(env, ticket, object(index), version, 0, 1) {
                    Ok(()) => break,
                    Err(StoreError::Busy) => {
                        store.flush(env);
                        assert!(self.step());
                    }
                    Err(error) => panic!("{error}"),
                }
            }
        }
        self.pass(100);
    }

    // Looking inside.

    pub(super) fn presence(&self, node: usize, index: u64) -> Presence {
        self.nodes[&node].core.shared.store_ref(0).unwrap().lookup(object(index))
    }

    /// Whether these nodes hold the same objects in the same versions.
    pub(super) fn equal(&self, nodes: &[usize]) -> bool {
        let list = |node: usize| {
            let mut found = Vec::new();
            let store = self.nodes[&node].core.shared.store_ref(0).unwrap();
            store.list(Default::default(), u32::MAX, |_| true, &mut found);
            let mut all: Vec<_> = found.iter().map(|e| (e.object, e.version, e.tombstone)).collect();
            all.sort_unstable();
            all
        };
        nodes.windows(2).all(|pair| list(pair[0]) == list(pair[1]))
    }

    /// Whether the last report has this state, and no flag.
    pub(super) fn reported(&self, node: usize, state: PgState) -> bool {
        self.reported_as(node, &state.name())
    }

    /// Whether the last report has these words.
    pub(super) fn reported_as(&self, node: usize, state: &str) -> bool {
        let epoch = self.record.epoch;
        let told = self.told();
        let last = told.iter().rev().find_map(|(from, msg)| match msg {
            ToControl::PgReport(report) if *from == node && report.epoch == epoch => {
                Some(report.state.clone())
            }
            _ => None,
        });
        last.as_deref() == Some(state)
    }

    pub(super) fn wait_state(&mut self, node: usize, state: PgState) {
        self.wait(&state.name(), |c| c.reported(node, state));
    }

    /// Nothing of the data path is left in flight on a node.
    pub(super) fn assert_idle(&self, node: usize) {
        let core = &self.nodes[&node].core;
        assert_eq!(
            (core.shared.ops.len(), core.subs.len(), core.shared.entries.len(), core.work.recoveries.len()),
            (0, 0, 0, 0)
        );
        assert_eq!(core.shared.entry_index.len(), 0);
        assert!(core.pgs.iter().all(|(_, pg)| pg.locals.iter().all(|local| local.inflight == 0)));
    }
}
