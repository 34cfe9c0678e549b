//! Sets a scene up, and injects and repairs its faults.

use super::fault::{Fault, FaultKind, Target};
use super::guest::{Guest, Requests};
use super::parts::Nodes;
use super::scene::{Activity, IMAGE_OBJECTS, LEADER, Layout, Machine, PGS, Scene, VOTERS};
use crate::cluster::Cluster;
use crate::racks::put;
use crate::run::Planted;
use crate::sweep::harness::Guarded;
use crate::workload::image_name;
use crate::world::{Over, World};
use engine_control::txn::snapshots::{self, NewSnapshot};
use placement::layout::{self, Level, Location, Spread};
use placement::{Image, key};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::net::Impairment;
use sim_env::universe::{HostId, SchedOptions};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use wire::control::MetaRequest;
use wire::{ObjectId, SliceId};

/// How often the harness polls. At its usual rate it would take more steps than the cluster.
const POLL_MS: u64 = 100;
/// For each step of the setup.
const SETUP_LIMIT_NS: Nanos = 60 * SEC;
/// Enough for a node to stop, or to start and catch up.
const RESTART_NS: Nanos = 3 * SEC;
const ELECTIONS_MAX: usize = 20;
/// Until the last connection has switched to RDMA.
const WARM_UP_NS: Nanos = 11 * SEC;
/// The period over which a rate is measured.
pub(super) const RATE_PERIOD_NS: Nanos = 10 * SEC;
/// On overloaded CPUs, the chance that a core is preempted during a batch, and the longest time of that.
const PREEMPTION_PPM: u32 = 200_000;
const PREEMPTION_NS: Nanos = 100 * MS;

pub(super) struct Script {
    pub(super) scene: Scene,
    pub(super) world: World,
    /// Those of each guest.
    pub(super) requests: Vec<Rc<RefCell<Requests>>>,
    /// The rate of each guest in the sound cluster.
    pub(super) sound_rates: Vec<u64>,
}

impl Guarded for Script {
    fn world(&self) -> &World {
        &self.world
    }
}

fn leader_of(cluster: &Cluster) -> Option<usize> {
    cluster.nodes.iter().position(|node| node.status.get().leading)
}

impl Script {
    pub(super) fn new(scene: Scene, planted: Option<Planted>) -> Self {
        let mut world = World::new(scene.options(), planted, None);
        world.cluster.universe.trace.covers_contents = false;
        world.set_poll_interval(POLL_MS);
        Self { scene, world, requests: Vec::new(), sound_rates: Vec::new() }
    }

    pub(super) fn now(&self) -> Nanos {
        self.world.cluster.universe.now
    }

    /// Ends the run with a violation.
    pub(super) fn fail(&mut self, why: String) -> Over {
        self.world.violations.push(why);
        Over
    }

    pub(super) fn warm_up(&mut self) -> Result<(), Over> {
        self.impair_paths(None);
        self.world.set_up()?;
        if matches!(self.scene.layout, Layout::Rooms { .. }) {
            self.label_rooms()?;
        }
        self.elect_leader()?;
        self.world.settle()?;

        for guest in 0..self.scene.guests() {
            self.start_guest(guest)?;
        }
        self.world.pass(WARM_UP_NS + RATE_PERIOD_NS)?;
        self.sound_rates = (0..self.scene.guests()).map(|guest| self.recent_rate(guest)).collect();

        if self.scene.activity == Activity::Recovery {
            self.begin_recovery()?;
        }
        let leader = leader_of(&self.world.cluster);
        if leader != Some(LEADER) || self.sound_rates.contains(&0) {
            return Err(
                self.fail(format!("setup: {leader:?} leads, and the rates are {:?}", self.sound_rates))
            );
        }
        Ok(())
    }

    pub(super) fn recent_rate(&self, guest: usize) -> u64 {
        self.requests[guest].borrow().rate_in(self.now() - RATE_PERIOD_NS..self.now())
    }

    fn label_rooms(&mut self) -> Result<(), Over> {
        let pool = self.world.cluster.board.borrow().pools()[0].id;
        let spread = Spread { level: Some(Level::Room), per_domain: Some(2), ..Spread::default() };
        let mut writes = vec![put(layout::pool_key(pool), &spread)];
        for (index, node) in self.world.cluster.nodes.iter().enumerate() {
            let label =
                self.scene.room_of(Machine::Node(index)).map(|room| (Level::Room, format!("{room:?}")));
            writes.push(put(layout::node_key(node.id), &Location::from_iter(label)));
        }
        self.world.change("layout", |_| Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() }))
    }

    /// Restarts other leaders, so that a host has the same role in every build.
    fn elect_leader(&mut self) -> Result<(), Over> {
        for _ in 0..ELECTIONS_MAX {
            let Some(other) = leader_of(&self.world.cluster).filter(|leader| *leader != LEADER) else {
                break;
            };
            self.world.cluster.kill_node(other);
            self.world.pass(RESTART_NS)?;
            self.world.bring_all_back();
            self.world.pass(RESTART_NS)?;
        }
        Ok(())
    }

    fn image_of(&mut self, guest: usize) -> Result<Image, Over> {
        let images = self.world.cluster.board.borrow().decode::<Image>(key::IMAGES);
        let image = images.into_iter().map(|(_, image)| image).find(|image| image.name == image_name(guest));
        image.ok_or_else(|| self.fail(format!("setup: guest {guest} has no image")))
    }

    fn start_guest(&mut self, number: usize) -> Result<(), Over> {
        let image = self.image_of(number)?;
        let pg_of = |index| placement::pg_of(ObjectId { pool: image.pool, image: image.id, index }, PGS);
        let objects = BTreeMap::from_iter((0..IMAGE_OBJECTS).map(|index| (pg_of(index), index)));
        assert_eq!(objects.len(), PGS as usize, "the image is too small to reach every PG");

        // The first guest gets its map from the leader, and the second from a node without a vote. The map names the others.
        let cluster = &mut self.world.cluster;
        let addrs = [cluster.control_addrs()[number * VOTERS % self.scene.nodes()]];
        let core = cluster.new_client(number, &addrs, client::Options::default());

        let guest = Guest::new(core, cluster.desk.clone(), number, objects.into_values().collect());
        self.requests.push(guest.requests.clone());
        cluster.start_program(cluster.clients[number], Box::new(guest));
        Ok(())
    }

    fn begin_recovery(&mut self) -> Result<(), Over> {
        self.world.cluster.kill_node(self.scene.nodes() - 1);
        self.world.set_poll_interval(1);
        self.world.pass(RESTART_NS)?;

        self.world.bring_all_back();
        self.world.until(SETUP_LIMIT_NS, "setup: a recovery", |cluster| {
            let pgs = cluster.board.borrow().pgs();
            let recovers =
                pgs.iter().any(|(_, pg)| pg.acting.iter().any(|slice| !pg.in_sync.contains(slice)));
            (!recovers).then(String::new)
        })?;
        self.world.set_poll_interval(POLL_MS);
        Ok(())
    }

    /// Asks for a snapshot of the last guest's image, and returns the number of the request.
    pub(super) fn request_snapshot(&mut self) -> Result<u64, Over> {
        let image = self.image_of(self.scene.guests() - 1)?.id;
        let new = NewSnapshot { image, name: format!("at-{}", self.now()), period_s: None };
        match snapshots::create(&self.world.keys(), &[new], 0) {
            Ok((_, request)) => Ok(self.world.post(request)),
            Err(error) => Err(self.fail(format!("snapshot: {error}"))),
        }
    }

    /// The nodes that have these slices.
    pub(super) fn nodes_of(&self, slices: &[SliceId]) -> Nodes {
        let has_one = |node: &usize| {
            let disks = &self.world.cluster.nodes[*node].layouts;
            disks.iter().flat_map(|disk| &disk.slices).any(|entry| slices.contains(&entry.slice))
        };
        (0..self.scene.nodes()).filter(has_one).collect()
    }

    /// The machine on which a simulated process runs. The administrator has one of its own, in the first room.
    fn machine_at(&self, host: HostId) -> Machine {
        let cluster = &self.world.cluster;
        let node = cluster.nodes.iter().position(|node| node.host == host).map(Machine::Node);
        let guest = cluster.clients.iter().position(|client| *client == host);
        node.or(guest.map(|guest| self.scene.machine_of(guest)))
            .unwrap_or(Machine::Client(self.scene.guests()))
    }

    /// A stalled disk continues at `until`. All else lasts until `repair`.
    pub(super) fn inject(&mut self, fault: Fault, until: Nanos) {
        tracing::info!(?fault, "the fault begins");
        let cluster = &mut self.world.cluster;
        match (fault.kind, fault.target) {
            (FaultKind::Paused, Target::Host(Machine::Node(node))) => cluster.pause_node(node),
            (FaultKind::Paused, Target::Host(Machine::Client(guest))) => {
                cluster.universe.pause(cluster.clients[guest])
            }
            (FaultKind::RootDisk, Target::Host(Machine::Node(node))) => {
                cluster.region(node).hangs_until = until
            }
            (FaultKind::Busy, _) => {
                cluster.universe.sched.stall_ppm = PREEMPTION_PPM;
                cluster.universe.sched.stall_ns = PREEMPTION_NS;
            }
            _ => self.impair_paths(Some(fault)),
        }
    }

    /// Gives each way its distance, and what a fault adds.
    fn impair_paths(&mut self, fault: Option<Fault>) {
        let hosts = 0..self.world.cluster.universe.hosts.len();
        for from in hosts.clone() {
            for to in hosts.clone() {
                let [sender, receiver] = [from, to].map(|host| self.machine_at(host));
                let mut impairment = fault
                    .map_or(Impairment::default(), |fault| fault.impairment(self.scene, sender, receiver));
                impairment.delay_ns += self.scene.distance_ns(sender, receiver);
                self.world.cluster.universe.impair(self.scene.network.faulty_fabric(), from, to, impairment);
            }
        }
    }

    pub(super) fn repair(&mut self) {
        tracing::info!("the fault ends");
        self.world.bring_all_back();
        self.world.cluster.universe.heal_network();
        self.impair_paths(None);

        let cluster = &mut self.world.cluster;
        cluster.universe.sched = SchedOptions::default();
        for client in &cluster.clients {
            cluster.universe.resume(*client);
        }
    }
}
