//! A few control cores, metadata voters included, on the simulated environment. The tests play the data cores and the clients.
#![allow(dead_code, clippy::unwrap_used, clippy::expect_used)] // every test uses its own part

use engine::msg::{Opened, PgReport};
use engine::{MeshMessage, ToControl, ToData};
use engine_control::{ControlConfig, ControlCore, ControlStatus, MetaRegion, Planted, StatusInner, Voter};
use placement::{Disk, Slice};
use reactor::*;
use sim_env::clock::{Nanos, NodeClock, US};
use sim_env::disk::DiskProfile;
use sim_env::net::{Fabric, Impairment};
use sim_env::rng::Stream;
use sim_env::universe::{CoreIdx, DiskId, HostId, Observer};
use sim_env::{SimEnv, StepOutcome, Universe};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use wire::control::{ControlMsg, Hello, Role};
use wire::{
    BlockCrcs, CONTROL_CORE, ClusterId, CoreId, DiskUuid, FrameKind, Header, NodeId, SessionId, SliceId,
    block_crc,
};

pub use sim_env::clock::MS;

pub const CLUSTER: ClusterId = ClusterId(0xc1);
const SEED: u64 = 1;
const MTU: usize = 1_500;
const ARENA_BYTES: usize = 16 << 20;
const DISK: DiskInfo = DiskInfo { size_bytes: 16 << 20, write_through: true, discard_bytes: 0 };
const DISK_PROFILE: DiskProfile = DiskProfile {
    read_ns: 100 * US,
    write_ns: 100 * US,
    flush_ns: 100 * US,
    block_ns: 0,
    queue_depth: 1024,
    atomic_bytes: 4096,
    spindle: None,
};
/// Where all data cores claim to listen. No fault cuts this host off, and it refuses every connection, so no probe finds a faulty link.
/// These tests show what leases and routes do by themselves; the simulator's sweep of networks has them together with exclusions.
const DATA_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 1);
const CLIENTS_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);

/// A host whose CPU and root disk are overloaded. Each wait is drawn at random, and most are far shorter than the longest.
#[derive(Clone, Copy, Default, Debug)]
pub struct Overload {
    /// The longest wait for the next time slice.
    pub cpu_wait_ms: u64,
    pub time_slice_ms: u64,
    pub disk_wait_ms: u64,
    /// The longest wait of a frame for the kernel.
    pub send_wait_ms: u64,
}

/// Every attempt to connect: when, in ms, and to whom.
#[derive(Clone, Default)]
struct Dialled(Rc<RefCell<Vec<(u64, SocketAddr)>>>);

impl Observer for Dialled {
    fn frame_sent(&mut self, _: Nanos, _: HostId, _: HostId, _: ConnId, _: &Header) {}
    fn mesh_posted(&mut self, _: Nanos, _: HostId, _: CoreId, _: CoreId, _: &MeshMsg) {}
    fn dialled(&mut self, at: Nanos, to: SocketAddr) {
        self.0.borrow_mut().push((at / MS, to));
    }
}

/// A participant: one run of a node with its control core, or a bare client.
#[derive(Default)]
struct Party {
    host: HostId,
    core: CoreIdx,
    disk: DiskId,
    service: Option<ControlCore>,
    /// All that a client has received, or what a node has yet to handle.
    inbox: VecDeque<Event>,
    overload: Overload,
    /// When its latest time slice begins.
    scheduled_at: Nanos,
    status: Arc<ControlStatus>,
}

/// The faults of a host's network interface.
#[derive(Clone, Copy, Default)]
struct Interface {
    is_cut: bool,
    loses_large_packets: bool,
    /// The time that each KiB takes on its way to the host.
    incoming_kib_ns: Nanos,
    outgoing_jitter_ns: Nanos,
}

pub struct Rig {
    universe: Universe,
    parties: Vec<Party>,
    /// The party of each core of the universe.
    owners: Vec<usize>,
    /// Of each host.
    interfaces: Vec<Interface>,
    /// Pairs of hosts without a link, in both orders.
    parted: BTreeSet<(HostId, HostId)>,
    /// What the parties' data cores have been told.
    told: Vec<(usize, CoreId, ToData)>,
    dialled: Dialled,
    cpu_waits: Stream,
    events: u64,
    pub voters: Vec<Voter>,
    /// Nodes that have been started.
    started: BTreeSet<u64>,
}

fn ip(node: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, node as u8)
}

/// The control address of a node.
pub fn address(node: u64) -> SocketAddr {
    SocketAddr::from((ip(node), 7000 + node as u16))
}

pub fn http_address(node: u64) -> SocketAddr {
    SocketAddr::from((ip(node), 9000 + node as u16))
}

pub fn slice(node: u64, core: u16) -> SliceId {
    SliceId(node * 10 + u64::from(core))
}

impl Rig {
    /// No node yet; these will be the voters.
    pub fn new(voters: &[u64]) -> Self {
        let mut rig = Self {
            universe: Universe::new(SEED),
            parties: Vec::new(),
            owners: Vec::new(),
            interfaces: Vec::new(),
            parted: BTreeSet::new(),
            told: Vec::new(),
            dialled: Dialled::default(),
            cpu_waits: Stream::new(SEED, "cpu"),
            events: 0,
            voters: voters.iter().map(|id| Voter { node: NodeId(*id), addr: address(*id) }).collect(),
            started: BTreeSet::new(),
        };
        rig.universe.observer = Some(Box::new(rig.dialled.clone()));

        rig.host_at(DATA_IP);

        // The host of a voter that does not run refuses connections.
        for id in voters {
            rig.host_at(ip(*id));
        }
        rig
    }

    pub fn now_ms(&self) -> u64 {
        self.universe.now / MS
    }

    /// When somebody tried to reach this node's control core, in ms.
    pub fn dialled(&self, node: u64) -> Vec<u64> {
        self.dialled.0.borrow().iter().filter(|(_, to)| *to == address(node)).map(|(at, _)| *at).collect()
    }

    pub fn config(&self, id: u64) -> ControlConfig {
        let slices = (0..2).map(|core| Slice { id: slice(id, core), core, size_bytes: 1 << 30 }).collect();
        ControlConfig {
            node: NodeId(id),
            host: format!("host{id}"),
            cluster: CLUSTER,
            control_listen: address(id),
            advertise: ip(id).into(),
            cluster_network: None,
            http_listen: Some(http_address(id)),
            metrics_token: None,
            lacks_io_uring: false,
            links: Some(engine_control::LinksPage::new(|| "[]".to_owned())),
            voters: self.voters.clone(),
            meta: Some(MetaRegion { disk: DiskIndex(0), offset: 0, len: 8 << 20, assumed_len: 8 << 20 }),
            data_cores: 2,
            disks: vec![Disk { uuid: DiskUuid(u128::from(id)), path: String::new(), slices }],
            last_voters: Vec::new(),
            disk_labels: Vec::new(),
            problems: Vec::new(),
            session: None,
            lease_ttl_ms: engine_control::LEASE_TTL_MS,
            lease_renew_ms: engine_control::LEASE_RENEW_MS,
            judges_slowness: true,
            thresholds: engine_control::Thresholds::SMALL,
            registry: prometheus::Registry::new(),
            status: Arc::default(),
            version: "test".into(),
            planted: Planted::none(),
            meta_planted: consensus::planted::Planted::none(),
        }
    }

    /// Adds the host if it is new.
    fn host_at(&mut self, ip: Ipv4Addr) -> HostId {
        if let Some(host) = self.universe.hosts.iter().position(|host| host.ip == ip) {
            return host;
        }

        let host = self.universe.add_host(ip, NodeClock::default());
        self.interfaces.push(Interface::default());
        self.apply_network_faults();
        host
    }

    /// Spawns a core of the party that is added next.
    fn spawn(&mut self, host: HostId, id: CoreId, arena_bytes: usize, disks: Vec<DiskId>) -> CoreIdx {
        self.owners.push(self.parties.len());
        self.universe.spawn_driven(host, id, Arena::new(arena_bytes).unwrap(), disks)
    }

    fn env(&mut self, party: usize) -> SimEnv<'_> {
        self.universe.env(self.parties[party].core)
    }

    /// Starts a node; its data cores report at once. `disk_of` is an earlier run whose disk it takes over.
    pub fn start(&mut self, config: ControlConfig, disk_of: Option<usize>) -> usize {
        let id = config.node.0;
        let me = self.start_opening(config, disk_of);
        self.finish_opening(me, id);
        me
    }

    /// Starts a node whose data cores listen, and have not opened their slices.
    pub fn start_opening(&mut self, config: ControlConfig, disk_of: Option<usize>) -> usize {
        let id = config.node.0;
        let SocketAddr::V4(listen) = config.control_listen else { panic!("hosts have addresses of IPv4") };
        let host = self.host_at(*listen.ip());
        let disk = match disk_of {
            Some(earlier) => self.parties[earlier].disk,
            None => self.universe.add_disk(DISK, DISK_PROFILE),
        };

        let core = self.spawn(host, CONTROL_CORE, ARENA_BYTES, vec![disk]);
        for data_core in 0..config.data_cores {
            self.spawn(host, CoreId(data_core), 0, Vec::new());
        }

        let status = config.status.clone();
        let mut service = ControlCore::new(config);
        service.start(&mut self.universe.env(core));
        service.flush(&mut self.universe.env(core));

        let me = self.parties.len();
        self.parties.push(Party { host, core, disk, service: Some(service), status, ..Party::default() });
        for core in 0..2 {
            let addr = SocketAddr::from((DATA_IP, 8000 + id as u16 * 10 + core));
            self.tell(me, core, ToControl::Listening { addr, cluster_addr: None });
        }
        me
    }

    pub fn finish_opening(&mut self, me: usize, id: u64) {
        // The first start finds new disks, every other one finds its slices further than the one before left them.
        let is_new = self.started.insert(id);
        let generation = if is_new { 1 << 32 } else { (self.events + 2) << 32 };
        for core in 0..2 {
            self.tell(
                me,
                core,
                ToControl::SliceOpened {
                    slice: slice(id, core),
                    result: Ok(Opened { size_bytes: 1 << 30, generation, cuts: Default::default() }),
                },
            );
        }
    }

    pub fn start_node(&mut self, id: u64) -> usize {
        let config = self.config(id);
        self.start(config, None)
    }

    /// Participants' wall clocks are wrong by this much from now on.
    pub fn set_clocks(&mut self, off_ms: &[(usize, i64)]) {
        for (node, off_ms) in off_ms {
            self.universe.hosts[self.parties[*node].host].clock.wall_skew_ms = *off_ms;
        }
    }

    /// A data core says something.
    pub fn tell(&mut self, node: usize, core: u16, msg: ToControl) {
        self.universe.tell(self.parties[node].core, CoreId(core), msg.into_mesh());
    }

    /// What the data cores of a node were told so far.
    pub fn told(&self, node: usize) -> Vec<(CoreId, String)> {
        self.with_told(node, |(_, core, msg)| Some((*core, format!("{msg:?}"))))
    }

    pub fn with_told<T>(&self, node: usize, f: impl FnMut(&(usize, CoreId, ToData)) -> Option<T>) -> Vec<T> {
        self.told.iter().filter(|(n, ..)| *n == node).filter_map(f).collect()
    }

    /// The cores of a node say of every PG that waits for it that they do not serve it any more. Returns how many.
    pub fn consent(&mut self, node: usize) -> usize {
        let session = self.status(node).session;
        let records = self.core(node).view().pgs().iter().map(|(pg, entry)| (*pg, entry.record.clone()));
        let asked: Vec<_> =
            records.filter(|(_, r)| r.primary.is_none() && r.primary_session == session).collect();
        for (pg, record) in &asked {
            let state = "handed-over".into();
            let report = PgReport {
                pg: *pg,
                epoch: record.epoch,
                state,
                objects: 0,
                bytes: 0,
                missing: 0,
                images: None,
            };
            self.tell(node, (record.acting[0].0 % 10) as u16, ToControl::PgReport(report));
        }
        asked.len()
    }

    pub fn status(&self, node: usize) -> StatusInner {
        self.parties[node].status.get()
    }

    /// The node's file of secrets is written, if the control core has asked for that.
    pub fn keep_secrets(&self, node: usize) {
        if let Some(secrets) = self.status(node).secrets {
            self.parties[node].status.kept_secrets(&secrets);
        }
    }

    pub fn core(&self, node: usize) -> &ControlCore {
        self.parties[node].service.as_ref().unwrap()
    }

    /// The process is gone.
    pub fn kill(&mut self, node: usize) {
        self.parties[node].service = None;
        self.universe.kill(self.parties[node].host);
    }

    fn interface(&mut self, node: usize) -> &mut Interface {
        &mut self.interfaces[self.parties[node].host]
    }

    /// Gives every path the faults of its two hosts.
    fn apply_network_faults(&mut self) {
        for (from, sender) in self.interfaces.iter().enumerate() {
            for (to, receiver) in self.interfaces.iter().enumerate().filter(|(to, _)| *to != from) {
                let impairment = Impairment {
                    mtu: (sender.loses_large_packets || receiver.loses_large_packets).then_some(MTU),
                    jitter_ns: sender.outgoing_jitter_ns,
                    kib_ns: receiver.incoming_kib_ns,
                    ..Impairment::default()
                };
                self.universe.impair(Fabric::Public, from, to, impairment);

                let is_blocked = sender.is_cut || receiver.is_cut || self.parted.contains(&(from, to));
                self.universe.set_blocked(from, to, is_blocked);
            }
        }
    }

    /// No packet passes from or to the node, or they pass again.
    pub fn cut(&mut self, node: usize, cut: bool) {
        self.interface(node).is_cut = cut;
        self.apply_network_faults();
    }

    /// Cuts the links between two groups of nodes.
    pub fn part(&mut self, some: &[usize], others: &[usize]) {
        for one in some.iter().map(|node| self.parties[*node].host) {
            for other in others.iter().map(|node| self.parties[*node].host) {
                self.parted.extend([(one, other), (other, one)]);
            }
        }
        self.apply_network_faults();
    }

    pub fn lose_large_frames(&mut self, node: usize) {
        self.interface(node).loses_large_packets = true;
        self.apply_network_faults();
    }

    pub fn slow_disk(&mut self, node: usize, operation_ms: u64) {
        self.universe.disks[self.parties[node].disk].delay_ns = operation_ms * MS;
    }

    /// Ends those three faults. The connections that were stuck time out.
    pub fn repair_links(&mut self) {
        self.universe.time_out_stuck_connections();
        self.parted.clear();
        for interface in &mut self.interfaces {
            interface.loses_large_packets = false;
        }
        self.apply_network_faults();

        for disk in &mut self.universe.disks {
            disk.delay_ns = 0;
        }
    }

    /// Limits what each connection brings to a node.
    pub fn throttle(&mut self, node: usize, bytes_per_ms: u64) {
        self.interface(node).incoming_kib_ns = 1024 * MS / bytes_per_ms;
        self.apply_network_faults();
    }

    pub fn overload(&mut self, node: usize, overload: Overload) {
        self.parties[node].overload = overload;
        self.universe.disks[self.parties[node].disk].jitter_ns = overload.disk_wait_ms * MS;
        self.interface(node).outgoing_jitter_ns = overload.send_wait_ms * MS;
        self.apply_network_faults();
    }

    /// Delivers the next event; false when there is none before `until`.
    fn step(&mut self, until: Nanos) -> bool {
        loop {
            if let Some((core, event)) = self.universe.take_event() {
                self.deliver(core, event);
                return true;
            }
            if self.universe.next_at().is_none_or(|at| at > until) {
                return false;
            }
            if let StepOutcome::Harness(node) = self.universe.step() {
                self.run_node(node as usize);
                return true;
            }
        }
    }

    fn deliver(&mut self, core: CoreIdx, event: Event) {
        self.events += 1;
        let owner = self.owners[core];
        let party = &mut self.parties[owner];
        if core != party.core {
            let Event::Mesh { msg, .. } = event else { panic!("a data core got {event:?}") };
            let msg = ToData::from_mesh(msg).expect("only core messages");
            return self.told.push((owner, self.universe.cores[core].id, msg));
        }

        party.inbox.push_back(event);

        // After the end of its time slice, a node waits for the next one.
        let now = self.universe.now;
        if now > party.scheduled_at + party.overload.time_slice_ms * MS {
            party.scheduled_at = now + self.cpu_waits.wait(party.overload.cpu_wait_ms * MS);
            if party.scheduled_at > now {
                self.universe.call_at(party.scheduled_at, owner as u64);
            }
        }
        if party.scheduled_at <= now {
            self.run_node(owner);
        }
    }

    /// Lets a running node handle what has arrived.
    fn run_node(&mut self, node: usize) {
        let Party { core, service: Some(service), inbox, .. } = &mut self.parties[node] else { return };
        while let Some(event) = inbox.pop_front() {
            let mut env = self.universe.env(*core);
            service.event(&mut env, event);
            service.flush(&mut env);
            if service.finished() {
                return self.kill(node);
            }
        }
    }

    /// Runs until the condition holds; panics after `limit_ms`. Returns how long it took.
    pub fn until(&mut self, limit_ms: u64, what: &str, mut done: impl FnMut(&Rig) -> bool) -> u64 {
        let from = self.now_ms();
        let limit = self.universe.now + limit_ms * MS;
        while !done(self) {
            assert!(self.step(limit), "{what}: not within {limit_ms} ms");
        }
        self.now_ms() - from
    }

    pub fn run(&mut self, ms: u64) {
        let until = self.universe.now + ms * MS;
        while self.step(until) {}
        self.universe.now = until;
    }

    /// A client. All clients share a host.
    pub fn client(&mut self) -> Client {
        let host = self.host_at(CLIENTS_IP);
        let core = self.spawn(host, CoreId(0), ARENA_BYTES, Vec::new());
        self.parties.push(Party { host, core, ..Party::default() });
        Client { me: self.parties.len() - 1, conn: ConnId(0), tickets: 0 }
    }
}

/// A connection to a control core, driven by hand.
pub struct Client {
    me: usize,
    pub conn: ConnId,
    tickets: u64,
}

pub fn frame(kind: FrameKind, bytes: &[u8]) -> Frame {
    let bare = if kind == FrameKind::Hello { Header::hello(0) } else { Header::new(kind, 0) };
    let header = Header { payload_len: bytes.len() as u32, ..bare };
    Frame { header, crcs: BlockCrcs::one(block_crc(bytes)), payload: Some(IoBuf::copy_of(bytes).unwrap()) }
}

impl Client {
    pub fn connect(&mut self, rig: &mut Rig, to: SocketAddr, framing: Framing) {
        self.conn = rig.env(self.me).connect(to, framing);
        let (me, conn) = (self.me, self.conn);
        rig.until(100, "connected", |rig| {
            rig.parties[me].inbox.iter().any(|e| matches!(e, Event::Connected { conn: c } if *c == conn))
        });
    }

    pub fn send(&mut self, rig: &mut Rig, frame: Frame) {
        rig.env(self.me).send(self.conn, frame).unwrap();
    }

    pub fn send_bytes(&mut self, rig: &mut Rig, bytes: &[u8]) {
        let bytes = IoBuf::copy_of(bytes).unwrap();
        rig.env(self.me).send_bytes(self.conn, bytes).unwrap();
    }

    pub fn is_closed(&self, rig: &Rig) -> bool {
        let closed = |e: &Event| matches!(e, Event::Closed { conn, .. } if *conn == self.conn);
        rig.parties[self.me].inbox.iter().any(closed)
    }

    /// All bytes received on the connection.
    pub fn bytes(&self, rig: &Rig) -> String {
        let mut out = Vec::new();
        for event in &rig.parties[self.me].inbox {
            if let Event::Bytes { conn, bytes } = event
                && *conn == self.conn
            {
                out.extend_from_slice(bytes.as_slice());
            }
        }
        String::from_utf8(out).unwrap()
    }

    fn frames(&self, rig: &Rig) -> Vec<(FrameKind, Vec<u8>)> {
        let of = |e: &Event| match e {
            Event::Frame { conn, frame } if *conn == self.conn => {
                Some((frame.header.kind, frame.payload.as_ref().unwrap().as_slice().to_vec()))
            }
            _ => None,
        };
        rig.parties[self.me].inbox.iter().filter_map(of).collect()
    }

    pub fn hellos(&self, rig: &Rig) -> Vec<Hello> {
        let frames = self.frames(rig).into_iter();
        frames.filter(|(k, _)| *k == FrameKind::Hello).map(|(_, b)| Hello::decode(&b).unwrap()).collect()
    }

    pub fn messages(&self, rig: &Rig) -> Vec<ControlMsg> {
        let frames = self.frames(rig).into_iter();
        frames
            .filter(|(k, _)| *k == FrameKind::Control)
            .map(|(_, b)| ControlMsg::decode(&b).unwrap())
            .collect()
    }

    pub fn hello(&mut self, rig: &mut Rig, cluster: Option<ClusterId>) -> Hello {
        let hello = Hello { cluster, role: Role::Client, session: SessionId(5), incarnation: 1, refused: 0 };
        self.send(rig, frame(FrameKind::Hello, &hello.encode()));
        rig.until(100, "hello", |rig| !self.hellos(rig).is_empty());
        self.hellos(rig).remove(0)
    }

    pub fn tell(&mut self, rig: &mut Rig, msg: &ControlMsg) {
        self.send(rig, frame(FrameKind::Control, &msg.encode()));
    }

    /// Connects and greets.
    pub fn open(&mut self, rig: &mut Rig, node: u64) {
        self.connect(rig, address(node), Framing::Frames);
        assert_eq!(self.hello(rig, None).refused, 0);
    }

    pub fn ask(&mut self, rig: &mut Rig, request: wire::control::MetaRequest) -> wire::control::MetaReply {
        self.tickets += 1;
        let ticket = self.tickets;
        self.tell(rig, &ControlMsg::Meta { ticket, request });
        let answer = |rig: &Rig| {
            self.messages(rig).into_iter().find_map(|msg| match msg {
                ControlMsg::MetaReply { ticket: t, reply } if t == ticket => Some(reply),
                _ => None,
            })
        };
        rig.until(8000, "answer", |rig| answer(rig).is_some());
        answer(rig).unwrap()
    }

    /// Reads what an administrative function needs.
    pub fn read(&mut self, rig: &mut Rig, prefixes: &[String]) -> engine_control::txn::Keys {
        let mut keys = engine_control::txn::Keys::default();
        for request in engine_control::txn::ranges(prefixes) {
            keys.add(self.ask(rig, request)).unwrap();
        }
        keys
    }
}
