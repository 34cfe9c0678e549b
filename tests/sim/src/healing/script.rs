//! Sets a scene up, fills it, and injects its faults.

use super::fault::{FaultKind, Part};
use super::full::Belongings;
use super::guest::{Guest, GuestState};
use super::loan::Lendable;
use super::scene::{Contents, IMAGE_OBJECTS, Scene};
use crate::cluster::NodeState;
use crate::racks::put;
use crate::run::Planted;
use crate::sweep::harness::Guarded;
use crate::world::{Over, World};
use engine_control::txn::change::change_settings;
use engine_control::txn::forecast::NodeReports;
use engine_control::txn::layout::{DiskChange, set_disks};
use engine_control::txn::{AdminError, Keys, disks, nodes, want_scrub};
use engine_control::view::View;
use placement::layout::{self, Spread};
use placement::{DrainScope, Image, PgRecord, Pool, Retired, ScrubDepth, key};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::disk::SimDisk;
use sim_env::net::{Fabric, Impairment};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use wire::control::MetaRequest;
use wire::shard::Position;
use wire::{BLOCK_BYTES, DiskUuid, NodeId, ObjectId, SliceId};

/// How often the harness polls. At its usual rate it would take more steps than the cluster.
const POLL_MS: u64 = 30;
const FILL_LIMIT_NS: Nanos = 60 * SEC;
/// For the nodes' reports to show what has been written.
pub(super) const REPORTS_NS: Nanos = 2 * SEC;
/// It stands for the default's ten minutes.
pub(super) const OUT_AFTER_S: u64 = 15;
/// A host that swaps is stopped for this long, and then runs until the harness's next poll.
const SWAP_PAUSE_NS: Nanos = 300 * MS;
const SLOW_DISK_NS: Nanos = 150 * MS;
const LOSS_PPM: u32 = 20_000;
const READ_ERROR_PPM: u32 = 300_000;
/// Longer than the lease of the process that had the old disks.
const EXCHANGE_NS: Nanos = 3 * SEC;

pub(super) struct Script {
    pub(super) scene: Scene,
    pub(super) world: Lendable<World>,
    pub(super) guest: Rc<RefCell<GuestState>>,
    /// What a pool of mixed contents holds beside the guest's image.
    pub(super) belongings: Belongings,
    /// The parts that have died, and have no successor.
    pub(super) dead: Vec<Part>,
    /// The objects that are not written yet, with the PGs in turn.
    pub(super) unwritten: VecDeque<u64>,
    /// How many objects fill the fullest disk of the sound cluster.
    pub(super) capacity_objects: u64,
    swapping_host: Option<usize>,
}

impl Guarded for Script {
    fn world(&self) -> &World {
        &self.world
    }
}

impl Script {
    pub(super) fn new(scene: Scene, planted: Option<Planted>) -> Self {
        let mut world = World::new(scene.options(), planted, None);
        world.cluster.universe.trace.covers_contents = false;
        world.set_poll_interval(POLL_MS);
        Self {
            scene,
            world: Lendable::new(world),
            guest: Rc::default(),
            belongings: Belongings::default(),
            dead: Vec::new(),
            unwritten: VecDeque::new(),
            capacity_objects: 0,
            swapping_host: None,
        }
    }

    /// Ends the run with a violation.
    pub(super) fn fail(&mut self, why: String) -> Over {
        self.world.violations.push(why);
        Over
    }

    pub(super) fn keys(&self) -> Keys {
        self.world.cluster.board.borrow().read(&[String::new()])
    }

    /// The map, and what the nodes report.
    pub(super) fn map(&self) -> (View, NodeReports) {
        let keys = self.keys();
        (keys.view().unwrap_or_default(), NodeReports::of(&keys).unwrap_or_default())
    }

    pub(super) fn pool(&self) -> Pool {
        self.world.cluster.board.borrow().pools().remove(0)
    }

    pub(super) fn records(&self) -> Vec<PgRecord> {
        self.world.cluster.board.borrow().pgs().into_iter().map(|(_, record)| record).collect()
    }

    pub(super) fn node_of(&self, host: usize) -> NodeId {
        self.world.cluster.nodes[host].id
    }

    fn disks_of(&self, part: Part) -> impl Iterator<Item = usize> + use<> {
        part.disk.map_or(0..self.scene.hardware.hosts[part.host].len(), |disk| disk..disk + 1)
    }

    fn uuids_of(&self, part: Part) -> Vec<DiskUuid> {
        self.disks_of(part).map(|disk| self.world.cluster.nodes[part.host].layouts[disk].disk).collect()
    }

    pub(super) fn slices_of(&self, part: Part) -> BTreeSet<SliceId> {
        let layouts = &self.world.cluster.nodes[part.host].layouts;
        self.disks_of(part).flat_map(|disk| &layouts[disk].slices).map(|entry| entry.slice).collect()
    }

    fn device(&mut self, host: usize, disk: usize) -> &mut SimDisk {
        let cluster = &mut self.world.cluster;
        &mut cluster.universe.disks[cluster.nodes[host].disks[disk]]
    }

    pub(super) fn fill(&mut self) -> Result<(), Over> {
        self.world.set_up()?;
        self.world.change("settings", |keys| {
            Ok(change_settings(keys, |settings| settings.out_after_s = OUT_AFTER_S)?.1)
        })?;
        if let Some(per_domain) = self.world.cluster.options.shards_per_host {
            let spread = Spread { per_domain: Some(per_domain), ..Spread::default() };
            let writes = vec![put(layout::pool_key(self.pool().id), &spread)];
            self.world.change("layout", |_| {
                Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() })
            })?;
        }
        self.world.pass(REPORTS_NS)?;
        self.world.settle()?;

        self.start_guest();
        self.capacity_objects = self.count_capacity();
        match self.scene.contents {
            Contents::Plain => {
                self.write_up_to(self.scene.fill_percent);
                self.await_guest(&self.guest.clone())?;
            }
            Contents::Mixed => self.fill_mixed()?,
        }

        self.guest.borrow_mut().is_overwriting = true;
        self.world.pass(REPORTS_NS)
    }

    pub(super) fn await_guest(&mut self, guest: &RefCell<GuestState>) -> Result<(), Over> {
        self.world.until(FILL_LIMIT_NS, "setup: the fill", |_| (!guest.borrow().is_done()).then(String::new))
    }

    /// The images in the order of their creation.
    pub(super) fn images(&self) -> Vec<Image> {
        let images = self.world.cluster.board.borrow().decode::<Image>(key::IMAGES);
        images.into_iter().map(|(_, image)| image).collect()
    }

    /// The numbers of an image's objects, for each PG.
    pub(super) fn objects_by_pg(&self, image: &Image) -> Vec<Vec<u64>> {
        let pg_count = self.world.cluster.options.pg_count;
        let mut by_pg = vec![Vec::new(); pg_count as usize];
        for index in 0..IMAGE_OBJECTS {
            let pg = placement::pg_of(ObjectId { pool: image.pool, image: image.id, index }, pg_count);
            by_pg[pg.index as usize].push(index);
        }
        by_pg
    }

    fn start_guest(&mut self) {
        // Real PGs have millions of objects, and so are of one size.
        let by_pg = self.objects_by_pg(&self.images()[0]);
        let rounds = by_pg.iter().map(Vec::len).min().unwrap_or(0);
        self.unwritten =
            (0..rounds).flat_map(|round| by_pg.iter().map(move |objects| objects[round])).collect();

        let cluster = &mut self.world.cluster;
        let core = cluster.new_client(0, &cluster.control_addrs(), client::Options::default());
        cluster.start_program(cluster.clients[0], Box::new(Guest::new(core, 0, self.guest.clone())));
    }

    fn count_capacity(&self) -> u64 {
        let (_, reports) = self.map();
        let pool = self.pool();
        let records = self.records();
        let shard_bytes = pool.scheme().blocks(Some(Position(0))) * BLOCK_BYTES as u64;

        let objects_of = |(slice, stat): (SliceId, &placement::SliceStat)| {
            let pgs = records.iter().filter(|record| record.target.contains(&slice)).count() as u64;
            (stat.size_bytes * u64::from(pool.pg_count)).checked_div(pgs * shard_bytes)
        };
        reports.slices().filter_map(objects_of).min().unwrap_or(0)
    }

    /// Gives the guest the objects that would take the fullest disk of the sound cluster to this level.
    pub(super) fn write_up_to(&mut self, percent: u64) {
        let given = IMAGE_OBJECTS.min(self.capacity_objects * percent / 100) as usize;
        let mut guest = self.guest.borrow_mut();
        let more = given.saturating_sub(guest.given);

        guest.given += more;
        guest.to_write.extend(self.unwritten.drain(..more));
    }

    /// Lets a second pass, in which a host that swaps runs only for moments.
    pub(super) fn pass_second(&mut self) -> Result<(), Over> {
        let end = self.world.cluster.universe.now + SEC;
        while let Some(host) =
            self.swapping_host.filter(|host| self.world.cluster.nodes[*host].state == NodeState::Running)
            && self.world.cluster.universe.now < end
        {
            self.world.cluster.pause_node(host);
            self.world.pass(SWAP_PAUSE_NS)?;
            self.world.cluster.bring_back(host);
            self.world.pass(POLL_MS * MS)?;
        }
        self.world.run_to(end)?;
        self.tend_store()?;

        let mut violations = std::mem::take(&mut self.guest.borrow_mut().violations);
        violations.append(&mut self.belongings.scratch.borrow_mut().violations);
        let Some(violation) = violations.into_iter().next() else { return Ok(()) };
        Err(self.fail(format!("{violation}; the slices have {}", self.fill_levels())))
    }

    /// How full each slice is, and with how many PGs.
    pub(super) fn fill_levels(&self) -> String {
        let (view, reports) = self.map();
        let levels = reports.slices().map(|(slice, stat)| {
            let percent = (stat.used_bytes * 100).checked_div(stat.size_bytes).unwrap_or(0);
            format!("{percent} % in {} PGs", view.pgs_of_slice(slice).count())
        });
        Vec::from_iter(levels).join(", ")
    }

    pub(super) fn kill(&mut self, part: Part) {
        self.dead.push(part);
        match part.disk {
            Some(disk) => self.device(part.host, disk).gone = true,
            None => self.world.cluster.power_off(part.host),
        }
    }

    /// Makes a part work badly, or well again with `None`.
    pub(super) fn set_ailment(&mut self, part: Part, ailment: Option<FaultKind>) {
        let is_slow = ailment == Some(FaultKind::Slow);
        if let Some(disk) = part.disk {
            let device = self.device(part.host, disk);
            device.delay_ns = if is_slow { SLOW_DISK_NS } else { 0 };
            device.read_error_ppm = if ailment == Some(FaultKind::Worn) { READ_ERROR_PPM } else { 0 };
            return;
        }

        self.swapping_host = is_slow.then_some(part.host);
        let loss_ppm = if ailment == Some(FaultKind::Lossy) { LOSS_PPM } else { 0 };
        let cluster = &mut self.world.cluster;
        let own = cluster.nodes[part.host].host;
        for other in (0..cluster.universe.hosts.len()).filter(|other| *other != own) {
            for [from, to] in [[own, other], [other, own]] {
                cluster.universe.impair(
                    Fabric::Public,
                    from,
                    to,
                    Impairment { loss_ppm, ..Impairment::default() },
                );
            }
        }
    }

    /// Has every PG read all its copies.
    pub(super) fn scrub(&mut self) -> Result<(), Over> {
        let pgs = self.world.cluster.board.borrow().pgs();
        for (pg, _) in pgs {
            self.world.change("scrub", |keys| want_scrub(keys, pg, ScrubDepth::Deep))?;
        }
        Ok(())
    }

    /// The transaction that empties a part, or its refusal.
    pub(super) fn plan_drain(&self, part: Part, keys: &Keys) -> Result<MetaRequest, AdminError> {
        if part.disk.is_none() {
            return nodes::drain_node(keys, self.node_of(part.host), DrainScope::Everything, 0);
        }

        let change = DiskChange::Drain;
        let request = set_disks(keys, &self.uuids_of(part).into_iter().collect(), &change)?;
        Ok(request.unwrap_or(MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() }))
    }

    /// Retires the disks of a dead part, and starts its host with empty ones.
    pub(super) fn replace(&mut self, part: Part) -> Result<(), Over> {
        for disk in self.uuids_of(part) {
            self.world
                .change("retirement", |keys| Ok(disks::retire_disk(keys, disk, &Retired::default())?.1))?;
        }

        self.dead.retain(|dead| *dead != part);
        self.world.cluster.power_off(part.host);
        for disk in self.disks_of(part) {
            self.device(part.host, disk).repair();
            self.world.cluster.exchange_disk(part.host, disk);
        }
        self.world.pass(EXCHANGE_NS)?;
        self.world.cluster.bring_back(part.host);
        Ok(())
    }
}
