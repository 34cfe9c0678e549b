//! A cluster in the universe: nodes with their disks and processes, client machines, and the harness's own.

use crate::admin::{Admin, AdminState};
use crate::ambush::Lookout;
use crate::apps::client::AppClient;
use crate::apps::ledger::Ledger;
use crate::check::history::History;
use crate::check::primaries::{Primaries, Watcher};
use crate::keeper::SimKeeper;
use crate::keys::Files;
use crate::layers::client::TreeClient;
use crate::meta::client::MetaClient;
use crate::options::Options;
use crate::pairs::Ssd;
use crate::run::Planted;
use crate::threads::{OWNER, Queues, WORKERS};
use crate::workload::{Mode, Tolerance, WorkClient, WorkloadState};
use engine::metrics::{CoreMetrics, SliceMetrics};
use engine::{DataCore, DataCoreConfig, ScrubRate, SliceConfig, ToControl, ToData};
use engine_control::restored::Backup;
use engine_control::{
    ControlConfig, ControlCore, ControlStatus, LEASE_RENEW_MS, LEASE_TTL_MS, MetaCopy, MetaRegion, Phase,
    Voter,
};
use engine_store::{DiskPlan, DiskSuper, SliceEntry, StoreOptions};
use placement::{Disk, Slice};
use reactor::{DiskIndex, DiskInfo, Service};
use sim_env::clock::{NodeClock, SEC};
use sim_env::disk::{DiskProfile, SimDisk};
use sim_env::rng::Stream;
use sim_env::universe::{CoreSpec, DiskId, HostId, Universe};
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use wire::access::Keyring;
use wire::{CONTROL_CORE, ClusterId, CoreId, DiskUuid, NodeId, SliceId};

/// The cluster's name.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x51e0);
/// Where control cores listen.
pub(crate) const CONTROL_PORT: u16 = 700;
/// Bytes of the metadata store's region: small, so that its log wraps and snapshots are taken.
pub(crate) const META_BYTES: u64 = 4 << 20;
const NODES_PER_SUBNET: usize = 250;
/// Bytes of a control core's and a client's arena.
const SMALL_ARENA_BYTES: usize = 8 << 20;

/// Pause of the init system before it starts a process again (`deploy/systemd`).
const RESTART_NS: u64 = SEC;
/// Clients of the metadata store's own workload give up on a request after this long: the store itself does
/// after 5 s, and both shall happen.
const META_TIMEOUT_MS: u64 = 4_000;

/// How a node is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// Its process runs.
    Running,
    /// Its process is stopped by a signal.
    Paused,
    /// It was asked to stop and is finishing.
    Stopping,
    /// It has power and no process.
    Dead,
    /// It has no power.
    Off,
    /// It is not installed yet, or gone for good.
    Absent,
}

/// A node.
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// Its machine.
    pub host: HostId,
    /// How it is.
    pub state: NodeState,
    /// Its data disks.
    pub disks: Vec<DiskId>,
    /// What is on them.
    pub layouts: Vec<DiskSuper>,
    pub(crate) ssd: Option<Ssd>,
    pub(crate) meta_disk: DiskId,
    /// The voters that its configuration names.
    pub(crate) voters: Vec<NodeId>,
    /// Those that it heard of last.
    last_voters: Vec<Voter>,
    /// Its processes so far.
    starts: u64,
    /// What the last one says of itself.
    pub(crate) status: Arc<ControlStatus>,
    /// What copies the metadata to its disks, in the last process.
    pub(crate) keeper: SimKeeper,
    /// The metadata that it has saved because the other voters had forgotten it.
    pub diverged: Option<Arc<MetaCopy>>,
    /// When that one was seen to have ended by itself.
    ended_at: Option<u64>,
}

/// What a process counts, kept after its end.
struct Counted {
    node: usize,
    /// Its node's first process.
    first: bool,
    metrics: Arc<CoreMetrics>,
    /// Losses of memory seen so far.
    lost: u64,
    lost_in_part: u64,
}

/// The cluster.
pub struct Cluster {
    /// The world it lives in.
    pub universe: Universe,
    /// What the seed decided.
    pub options: Rc<Options>,
    /// Its nodes.
    pub nodes: Vec<Node>,
    /// The clients' machines.
    pub clients: Vec<HostId>,
    clients_replaced: u8,
    /// The harness's machine.
    harness: HostId,
    /// The harness's client.
    pub board: Rc<RefCell<AdminState>>,
    /// The workload.
    pub desk: Rc<WorkloadState>,
    /// The looker-on.
    pub primaries: Rc<RefCell<Primaries>>,
    /// Waits for the moment of an ambush.
    pub lookout: Rc<RefCell<Lookout>>,
    /// From now on, clients that are started give up on operations after this long.
    pub patience_ms: Option<u64>,
    pub(crate) planted: Option<Planted>,
    pub(crate) files: Rc<Files>,
    rng: Stream,
    counted: Vec<Counted>,
    /// Disks exchanged so far.
    exchanged: u64,
}

pub(crate) fn node_ip(index: usize) -> Ipv4Addr {
    // The subnets from 1 on are those of other machines.
    let subnet = if index < NODES_PER_SUBNET { 0 } else { 100 + index / NODES_PER_SUBNET };
    Ipv4Addr::new(10, 0, subnet as u8, 1 + (index % NODES_PER_SUBNET) as u8)
}

impl Cluster {
    /// Prepares disks, and starts every node's process and the harness's client.
    pub fn new(options: Rc<Options>, planted: Option<Planted>) -> Self {
        let mut universe = Universe::new(options.seed);
        universe.sched = options.sched;
        universe.net.options = options.net;
        let mut rng = Stream::new(options.seed, "cluster");
        let primaries = Rc::new(RefCell::new(Primaries::default()));
        let lookout = Rc::new(RefCell::new(Lookout::default()));
        universe.observer = Some(Box::new(Watcher::new(primaries.clone(), lookout.clone())));
        universe.trace.describe_mesh =
            |msg| match (msg.downcast_ref::<ToData>(), msg.downcast_ref::<ToControl>()) {
                (Some(msg), _) => format!("{msg:?}"),
                (_, Some(msg)) => format!("{msg:?}"),
                (None, None) => String::new(),
            };
        let nodes =
            (0..options.nodes).map(|index| prepare(&mut universe, &options, &mut rng, index)).collect();
        let clients = (0..options.clients)
            .map(|index| {
                let clock = draw_clock(&options, &mut rng);
                universe.add_host(Ipv4Addr::new(10, 0, 1, 1 + index as u8), clock)
            })
            .collect();
        let harness = universe.add_host(Ipv4Addr::new(10, 0, 2, 1), NodeClock::default());
        let tolerance = Tolerance {
            media: options.faults.damage > 0 || options.faults.write_fault > 0 || options.is_beyond_reading(),
            no_space: options.may_fill_up(),
        };
        let mut history = History::default();
        if options.code.is_some() && options.beyond.is_none() {
            history.watch_for_torn_reads();
        }
        let desk = WorkloadState {
            offloaded: Rc::default(),
            history: RefCell::new(history),
            mode: Cell::new(Mode::Work),
            now: Cell::new(0),
            processes: RefCell::new(vec![0; options.clients]),
            busy: RefCell::new(vec![0; options.clients]),
            read_back: RefCell::new(vec![false; options.clients]),
            made_room: RefCell::new(vec![false; options.clients]),
            tolerate: tolerance,
            beyond: options.beyond.is_some(),
            open_ops: RefCell::default(),
            waits: RefCell::default(),
            meta: RefCell::default(),
            ledger: RefCell::new(options.apps.as_ref().map_or_else(Ledger::default, |mix| {
                Ledger::new(mix, options.images, options.clients, tolerance.media || tolerance.no_space)
            })),
            unread: RefCell::default(),
            model: RefCell::default(),
        };
        let mut cluster = Self {
            universe,
            files: Files::new(&options),
            options,
            nodes,
            clients,
            clients_replaced: 0,
            harness,
            board: Rc::default(),
            desk: Rc::new(desk),
            primaries,
            lookout,
            patience_ms: None,
            planted,
            rng,
            counted: Vec::new(),
            exchanged: 0,
        };
        for index in 0..cluster.options.year.unwrap_or(cluster.nodes.len()) {
            cluster.start_node(index);
        }
        cluster.start_admin();
        cluster
    }

    /// Starts the harness's client, with an empty board.
    pub(crate) fn start_admin(&mut self) {
        self.board.take();
        self.start_program(
            self.harness,
            Box::new(Admin::new(self.control_addrs(), self.board.clone(), self.files.clone())),
        );
    }

    /// Starts a program on a machine that is not a node, in the place of what runs there.
    pub(crate) fn start_program(&mut self, host: HostId, service: Box<dyn Service>) {
        if self.universe.hosts.get(host).is_some_and(|host| !host.cores.is_empty()) {
            self.universe.kill(host);
        }
        self.spawn(host, CoreId(0), SMALL_ARENA_BYTES, Vec::new(), service);
    }

    fn spawn(
        &mut self,
        host: HostId,
        id: CoreId,
        arena_bytes: usize,
        disks: Vec<DiskId>,
        service: Box<dyn Service>,
    ) {
        let spawned = self.universe.spawn(host, CoreSpec { id, arena_bytes, disks, service });
        assert!(spawned.is_ok(), "no memory for an arena");
    }

    /// Where control cores listen.
    pub fn control_addrs(&self) -> Vec<SocketAddr> {
        (0..self.nodes.len()).map(|index| SocketAddr::from((node_ip(index), CONTROL_PORT))).collect()
    }

    /// Starts a node's process: a control core and its data cores.
    pub fn start_node(&mut self, index: usize) {
        if index >= self.nodes.len() {
            return;
        }
        let status: Arc<ControlStatus> = Arc::default();
        self.offer_copies(index, &status);

        let node = &mut self.nodes[index];
        node.state = NodeState::Running;
        node.starts += 1;
        node.keeper = SimKeeper::new(&self.options, node.id, node.starts);
        if let Some((.., voters)) = node.status.get().label {
            node.last_voters = voters;
        }
        let secrets = self.files.of_node(index);
        secrets.iter().for_each(|secrets| status.offer_secrets(secrets.clone()));
        (node.status, node.ended_at) = (status.clone(), None);
        let first = node.starts == 1;
        let (id, host, meta_disk, data_disks) = (node.id, node.host, node.meta_disk, node.devices());
        let cores = self.options.cores;
        let cluster_ip = self.universe.hosts[host].cluster_ip.map(IpAddr::V4);
        // Slices are dealt to cores in turn; a core sees all disks, as in production.
        let mut per_core: Vec<Vec<SliceConfig>> = vec![Vec::new(); usize::from(cores)];
        let mut disks = Vec::new();
        let mut next = 0;
        for (disk_index, layout) in node.layouts.iter().enumerate() {
            let mut slices = Vec::new();
            for entry in &layout.slices {
                let core = next % usize::from(cores);
                next += 1;
                if let Some(list) = per_core.get_mut(core) {
                    let geometry = layout.geometry(entry, DiskIndex(node.disks.len() as u16));
                    list.push(SliceConfig { disk: DiskIndex(disk_index as u16), geometry });
                }
                slices.push(Slice { id: entry.slice, core: core as u16, size_bytes: entry.len });
            }
            disks.push(Disk { uuid: layout.disk, path: String::new(), slices });
        }
        let voter = |node: &NodeId| Voter {
            node: *node,
            addr: SocketAddr::from((node_ip(node.0 as usize - 1), CONTROL_PORT)),
        };
        let voters = node.voters.iter().map(voter).collect();
        for disk in disks.iter().filter(|_| self.options.racks.is_some()) {
            status.offer_traits(disk.uuid, crate::racks::traits(id));
        }
        for disk in disks.iter().filter(|_| self.options.spindle.is_some()) {
            status.offer_traits(disk.uuid, crate::spindles::traits());
        }
        let control = ControlConfig {
            node: id,
            host: format!("host-{}", id.0),
            cluster: CLUSTER,
            control_listen: SocketAddr::from((node_ip(index), CONTROL_PORT)),
            advertise: IpAddr::V4(node_ip(index)),
            cluster_network: cluster_ip.map(|address| placement::files::Network { address, bits: 24 }),
            http_listen: None,
            metrics_token: None,
            lacks_io_uring: false,
            links: None,
            voters,
            meta: Some(MetaRegion {
                disk: DiskIndex(0),
                offset: 0,
                len: META_BYTES,
                assumed_len: META_BYTES,
            }),
            data_cores: cores,
            disks,
            disk_labels: Vec::new(),
            last_voters: node.last_voters.clone(),
            problems: Vec::new(),
            session: None,
            lease_ttl_ms: LEASE_TTL_MS,
            lease_renew_ms: LEASE_RENEW_MS,
            judges_slowness: true,
            thresholds: self.options.thresholds,
            registry: Default::default(),
            status: status.clone(),
            version: "sim".to_owned(),
            planted: self.planted.map(Planted::control).unwrap_or_default(),
            meta_planted: self.planted.map(Planted::consensus).unwrap_or_default(),
        };
        self.spawn(
            host,
            CONTROL_CORE,
            SMALL_ARENA_BYTES,
            vec![meta_disk],
            Box::new(ControlCore::new(control)),
        );
        for (core, slices) in per_core.into_iter().enumerate() {
            let ids: Vec<SliceId> = slices.iter().map(|slice| slice.geometry.slice).collect();
            let metrics = Arc::new(CoreMetrics::new(&ids));
            self.counted.push(Counted {
                node: index,
                first,
                metrics: metrics.clone(),
                lost: 0,
                lost_in_part: 0,
            });
            let config = DataCoreConfig {
                cluster: CLUSTER,
                node: id,
                listen: SocketAddr::from((node_ip(index), 0)),
                cluster_listen: cluster_ip.map(|address| SocketAddr::new(address, 0)),
                slices,
                metrics,
                store: StoreOptions {
                    cluster: Some(CLUSTER),
                    memory_bytes: self.options.memory_bytes,
                    dirty_objects_max: self.options.dirty_objects_max,
                    history_changes: self.options.history_changes,
                    discard: true,
                    hard_disk: false,
                    spare_catalog: true,
                    defrag: self.options.defrag(),
                    planted: self.planted.and_then(Planted::store).into(),
                    eager_reuse: self.options.eager_reuse,
                },
                memory: (self.options.memory_bytes > 0)
                    .then(|| engine::MemoryBudget::new(self.options.memory_bytes as u64).into()),
                scrub_rate: ScrubRate::default(),
                disk_timeout_s: engine::DISK_TIMEOUT_S,
                disk_probe_s: engine::DISK_PROBE_S,
                tombstones_s: self.options.tombstones_s(),
                window_objects: self.options.window_objects,
                keyring: Keyring::of(secrets.as_ref()).into(),
                planted: self.planted.map(Planted::engine).unwrap_or_default(),
            };
            let arena = self.options.arena_bytes;
            let service = Box::new(DataCore::new(config));
            self.spawn(host, CoreId(core as u16), arena, data_disks.clone(), service);
        }
    }

    /// Whether a primary has begun to serve without anybody's memory since the last call, and a node whose
    /// first process has done so.
    pub fn memory_lost(&mut self) -> (bool, Option<NodeId>) {
        let (mut lost, mut wrongly) = (false, None);
        for counted in &mut self.counted {
            // Only layers keep both effects of a change that is made twice in a row.
            let in_part = counted.metrics.memory_lost_in_part.get();
            lost |= std::mem::replace(&mut counted.lost_in_part, in_part) < in_part
                && self.options.layers.is_some();
            let now = counted.metrics.memory_lost.get();
            if now > counted.lost {
                counted.lost = now;
                lost = true;
                if counted.first {
                    wrongly = self.nodes.get(counted.node).map(|node| node.id);
                }
            }
        }
        (lost, wrongly)
    }

    /// Objects that scrubs have compared, and copies that they found bad or different.
    pub fn scrubbed(&self) -> (u64, u64) {
        self.counted.iter().fold((0, 0), |(objects, bad), counted| {
            (objects + counted.metrics.scrubbed_objects.get(), bad + counted.metrics.scrub_errors.get())
        })
    }

    /// Objects erased that PGs had left behind.
    pub fn orphans_erased(&self) -> u64 {
        self.total(|core| core.erased.get())
    }

    /// The sum of a counter over all data cores there have been.
    pub(crate) fn total(&self, counter: impl Fn(&CoreMetrics) -> u64) -> u64 {
        self.counted.iter().map(|counted| counter(&counted.metrics)).sum()
    }

    /// A number of a slice, as its node's last process says.
    pub fn gauge(&self, node: usize, slice: SliceId, which: impl Fn(&SliceMetrics) -> u64) -> u64 {
        let process = self.counted.iter().rev().filter(|counted| counted.node == node);
        let mut slices = process.take(usize::from(self.options.cores)).flat_map(|c| c.metrics.slices());
        slices.find(|known| known.slice == slice).map_or(0, |known| which(&known))
    }

    /// A node that still looks for what PGs have left behind.
    pub fn strays_pending(&self) -> Option<NodeId> {
        let cores = usize::from(self.options.cores);
        (0..).zip(&self.nodes).find_map(|(index, node)| {
            let process = self.counted.iter().rev().filter(|counted| counted.node == index).take(cores);
            let pending = process.map(|counted| counted.metrics.strays_pending.get()).sum::<u64>();
            (pending > 0).then_some(node.id)
        })
    }

    /// Kills a node's process.
    pub fn kill_node(&mut self, index: usize) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        node.state = NodeState::Dead;
        self.universe.kill(node.host);
        self.tear_catalogue_writes(index);
    }

    /// Cuts a node's power.
    pub fn power_off(&mut self, index: usize) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        node.state = NodeState::Off;
        let mut disks = node.devices();
        disks.push(node.meta_disk);
        self.universe.power_off(node.host, &disks);
        self.tear_catalogue_writes(index);
    }

    /// The disk on which a node keeps its part of the metadata.
    pub(crate) fn region(&mut self, index: usize) -> &mut SimDisk {
        &mut self.universe.disks[self.nodes[index].meta_disk]
    }

    /// An empty disk takes the place of one of a node that has no process.
    pub fn exchange_disk(&mut self, index: usize, at: usize) {
        self.exchanged += 1;
        let number = (self.options.nodes * self.options.disks) as u64 + self.exchanged;
        let Some(node) = self.nodes.get_mut(index) else { return };
        let (Some(id), Some(layout)) = (node.disks.get(at).copied(), node.layouts.get_mut(at)) else {
            return;
        };
        if let Some(disk) = self.universe.disks.get_mut(id) {
            disk.exchange_for_empty();
        }
        node.ssd.iter_mut().for_each(|ssd| ssd.forget(layout.disk));
        if let Some(new) = format_disk(
            &mut self.universe,
            (id, node.ssd.as_mut()),
            node.id,
            number,
            self.options.slices as u64,
        ) {
            *layout = new;
        }
    }

    /// Asks a node's process to stop cleanly.
    pub fn stop_node(&mut self, index: usize) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        node.state = NodeState::Stopping;
        self.tell_control(index, ToControl::Stop);
    }

    /// Sends a message to a node's control core, if that runs.
    pub(crate) fn tell_control(&mut self, index: usize, message: ToControl) {
        let is_control =
            |core: &usize| self.universe.cores.get(*core).is_some_and(|core| core.id == CONTROL_CORE);
        let cores = &self.universe.hosts[self.nodes[index].host].cores;
        if let Some(core) = cores.iter().copied().find(is_control) {
            self.universe.tell(core, CONTROL_CORE, Box::new(message));
        }
    }

    /// Brings a node back, whatever had become of it.
    pub fn bring_back(&mut self, index: usize) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        let host = node.host;
        match node.state {
            NodeState::Running | NodeState::Absent => {}
            NodeState::Paused => {
                node.state = NodeState::Running;
                self.universe.resume(host);
            }
            NodeState::Stopping | NodeState::Dead => {
                // A process that does not finish its stop is killed, as an init system does.
                self.universe.kill(host);
                self.start_node(index);
            }
            NodeState::Off => {
                self.universe.power_on(host);
                self.start_node(index);
            }
        }
    }

    /// Keeps the nodes' copies of the metadata, and starts processes again that have ended because they could not continue, as
    /// the init system does.
    pub fn supervise(&mut self) {
        let now = self.universe.now;
        if self.options.keys {
            let mut rng = self.rng.fork();
            self.keep_secrets(&mut rng);
        }
        for index in 0..self.nodes.len() {
            self.poll_keeper(index);

            let Some(node) = self.nodes.get_mut(index) else { return };
            if let Some(copy) = node.status.diverged() {
                if let Some(state) = Backup::of(&copy, 0) {
                    node.status.offer_diverged_state(state);
                }
                node.diverged = Some(copy);
                node.status.saved_diverged();
            }
            if node.state != NodeState::Running || !matches!(node.status.get().phase, Phase::Failed(_)) {
                continue;
            }
            if now >= *node.ended_at.get_or_insert(now) + RESTART_NS {
                self.kill_node(index);
                self.start_node(index);
            }
        }
    }

    /// Stops a node's process by signal.
    pub fn pause_node(&mut self, index: usize) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        node.state = NodeState::Paused;
        self.universe.pause(node.host);
    }

    /// Starts client process `index` on its machine.
    pub fn start_client(&mut self, index: usize) {
        let Some(&host) = self.clients.get(index) else { return };
        let usual = (self.options.io_timeout_ms > 0).then_some(self.options.io_timeout_ms);
        let options = client::Options {
            io_timeout_ms: self.patience_ms.or(usual),
            on_no_space: client::OnNoSpace::Fail,
            bug: self.planted.and_then(Planted::client),
            ..client::Options::default()
        };
        let rng = self.rng.fork();
        let mut addrs = self.control_addrs();
        let first = index % addrs.len().max(1);
        addrs.rotate_left(first);
        let (all, desk) = (self.options.clone(), self.desk.clone());
        let mut core = self.new_client(index, &addrs, options);

        let queues = self.options.threads.then(|| Queues::new(desk.offloaded.clone()));
        if let Some(queues) = &queues {
            core.enable_fair_sharing();
            core.set_channels(Box::new(queues.clone()));
            for worker in (1..=WORKERS).map(CoreId) {
                // Each follows the map through another node, so that the threads hear of changes at different times.
                addrs.rotate_left(1);
                let thread = queues.worker(worker, self.new_client(index, &addrs, options));
                self.spawn(host, worker, SMALL_ARENA_BYTES, Vec::new(), thread);
            }
        }

        let service: Box<dyn Service> = match &self.options.apps {
            Some(mix) => Box::new(AppClient::new(index, core, all, mix.clone(), desk, rng)),
            None if let Some(mix) = &self.options.meta => {
                let options = client::Options { admin_timeout_ms: META_TIMEOUT_MS, ..options };
                Box::new(MetaClient::new(index, addrs, options, &all, mix.clone(), desk, rng))
            }
            None if let Some(mix) = &self.options.layers => {
                let planted = self.planted.map(Planted::control);
                Box::new(TreeClient::new(
                    index,
                    core,
                    all,
                    mix.clone(),
                    desk,
                    rng,
                    planted.unwrap_or_default(),
                ))
            }
            None => Box::new(WorkClient::new(index, core, all, desk, rng)),
        };
        let service = if let Some(queues) = queues { queues.thread(service) } else { service };
        self.spawn(host, OWNER, SMALL_ARENA_BYTES, Vec::new(), service);
    }

    pub(crate) fn new_client(
        &self,
        index: usize,
        addrs: &[SocketAddr],
        options: client::Options,
    ) -> client::ClientCore {
        let mut core = client::ClientCore::new(addrs.to_vec(), options);
        let files = self.files.clone();
        core.set_key(move |_| files.of_workload());
        if let Some(node) = self.nodes.get(index % self.nodes.len().max(1)).filter(|_| self.options.near) {
            core.set_host(client::Host::named(&format!("host-{}", node.id.0)));
        }
        core
    }

    /// Stops client process `index` and starts another one on another machine in its place. Where the stopped one is.
    pub fn replace_client(&mut self, index: usize) -> Option<HostId> {
        let clock = draw_clock(&self.options, &mut self.rng);
        let ip = Ipv4Addr::new(10, 0, 3, 1 + self.clients_replaced);
        self.clients_replaced = self.clients_replaced.checked_add(1)?;
        let host = self.universe.add_host(ip, clock);
        let former = std::mem::replace(self.clients.get_mut(index)?, host);
        self.universe.pause(former);
        self.start_client(index);
        Some(former)
    }

    /// Kills client process `index`: what it had in flight has an unknown outcome.
    pub fn kill_client(&mut self, index: usize) {
        if let Some(&host) = self.clients.get(index) {
            self.universe.kill(host);
        }
        if let Some(busy) = self.desk.busy.borrow_mut().get_mut(index) {
            *busy = 0;
        }
        self.desk.open_ops.borrow_mut().retain(|(client, _), _| *client != index);
    }

    /// All slices, with the disk they lie on.
    pub fn slices(&self) -> Vec<(DiskId, SliceEntry)> {
        self.nodes
            .iter()
            .flat_map(|node| node.disks.iter().zip(&node.layouts))
            .flat_map(|(&disk, layout)| layout.slices.iter().map(move |entry| (disk, *entry)))
            .collect()
    }
}

fn draw_clock(options: &Options, rng: &mut Stream) -> NodeClock {
    let drift = i64::from(options.drift_ppm);
    NodeClock {
        origin: rng.below(1 << 50),
        drift_ppm: (rng.below(2 * drift as u64 + 1) as i64 - drift) as i32,
        wall_skew_ms: rng.below(240_000) as i64 - 120_000,
    }
}

/// Prepares an empty disk as the disk of a node with this number; no two disks have the same.
fn format_disk(
    universe: &mut Universe,
    (id, ssd): (DiskId, Option<&mut Ssd>),
    node: NodeId,
    number: u64,
    slices: u64,
) -> Option<DiskSuper> {
    let disk = universe.disks.get_mut(id)?;
    let plan = DiskPlan {
        cluster: CLUSTER,
        disk: DiskUuid(u128::from(number) + 1),
        node: Some(node),
        disk_bytes: disk.info().size_bytes,
        slices: (0..slices).map(|nth| SliceId(100 * (number + 1) + nth)).collect(),
    };
    if let Some(ssd) = ssd {
        return ssd.pair(universe, id, &plan);
    }
    for (offset, bytes) in plan.writes().ok()? {
        disk.preload(offset, &bytes);
    }
    plan.layout().ok()
}

fn prepare(universe: &mut Universe, options: &Options, rng: &mut Stream, index: usize) -> Node {
    let clock = draw_clock(options, rng);
    let host = universe.add_host(node_ip(index), clock);
    universe.hosts[host].cluster_ip =
        options.cluster_network.then(|| Ipv4Addr::new(10, 1, 0, 1 + index as u8));
    let info = |size_bytes| DiskInfo {
        size_bytes,
        write_through: options.write_through,
        discard_bytes: options.discard_bytes,
    };
    let mut ssd =
        options.pairs.then(|| Ssd::new(universe.add_disk(info(Ssd::bytes(options)), options.disk), options));
    let mut disks = Vec::new();
    let mut layouts = Vec::new();
    let slice_bytes =
        options.slice_bytes * if options.tight_node.is_some_and(|at| at != index) { 4 } else { 1 };
    let disk_count = if options.witness == Some(index) { 0 } else { options.disks };
    let sizes = options.disk_sizes.map_or(vec![1; disk_count], |sizes| sizes[index].to_vec());
    for (disk, size) in sizes.into_iter().enumerate() {
        let profile = DiskProfile { spindle: options.spindle, ..options.disk };
        let id = universe.add_disk(info((1 << 20) + size * slice_bytes * options.slices as u64), profile);
        let number = (index * options.disks + disk) as u64;
        let node = NodeId(index as u64 + 1);
        layouts.extend(format_disk(universe, (id, ssd.as_mut()), node, number, options.slices as u64));
        disks.push(id);
    }
    let meta_disk = universe.add_disk(info(META_BYTES), options.disk);
    Node {
        id: NodeId(index as u64 + 1),
        host,
        state: NodeState::Absent,
        disks,
        layouts,
        ssd,
        meta_disk,
        voters: (1..=options.voters.min(options.nodes) as u64).map(NodeId).collect(),
        last_voters: Vec::new(),
        starts: 0,
        status: Arc::default(),
        keeper: SimKeeper::new(options, NodeId(index as u64 + 1), 0),
        diverged: None,
        ended_at: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_seed_draws_reaches_the_network_and_the_scheduler() {
        for seed in 0..20 {
            let options = Rc::new(Options::draw(seed));
            let cluster = Cluster::new(options.clone(), None);
            assert_eq!(cluster.universe.net.options, options.net, "seed {seed}");
            assert_eq!(cluster.universe.sched, options.sched, "seed {seed}");
        }
    }
}
