//! What a node's threads do for its `CopyKeeper`, in virtual time, and what the node's start and a rebuild read from its disks.
//!
//! The journal goes through the control core to the stores, as in production. A node writes its catalogues from a process of its own, so
//! those writes bypass the cores here too. They take time, hang and fail with their disk, and are torn when the process ends.

use crate::check::space;
use crate::cluster::{CLUSTER, Cluster, NodeState};
use crate::options::Options;
use engine::ToControl;
use engine_control::ControlStatus;
use engine_control::keeper::{CopyKeeper, KeeperTask, NodeCatalogue, StatePacker, WriteOutcome};
use engine_control::restored::{Backup, CatalogueSlots, Journal, state_to_rebuild};
use engine_store::{CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog};
use sim_env::clock::{MS, Nanos};
use sim_env::disk::SimDisk;
use sim_env::rng::Stream;
use sim_env::universe::DiskId;
use wire::{DiskUuid, NodeId};

/// How often a node's main thread polls its keeper.
const POLL_NS: Nanos = 100 * MS;
/// The mean time that packing a catalogue takes, and writing one.
const TASK_NS: Nanos = 50 * MS;

struct CatalogueWrite {
    disk: DiskUuid,
    device: DiskId,
    offset: u64,
    bytes: Vec<u8>,
    ends_at: Nanos,
}

impl CatalogueWrite {
    /// Each unit that the device writes atomically arrives, or does not.
    fn tear(&self, device: &mut SimDisk, rng: &mut Stream) {
        if device.gone {
            return;
        }

        let unit = device.profile.atomic_bytes as usize;
        let mut mixed = space::read(device, self.offset, self.bytes.len());
        for (old, new) in mixed.chunks_mut(unit).zip(self.bytes.chunks(unit)) {
            if rng.coin() {
                old.copy_from_slice(new);
            }
        }
        device.preload(self.offset, &mixed);
    }
}

/// The keeper of one process, with its tasks in flight.
pub(crate) struct SimKeeper {
    packer: StatePacker,
    core: CopyKeeper,
    rng: Stream,
    next_poll: Nanos,
    /// The result of the job that runs, and when it ends.
    packing: Option<(Option<NodeCatalogue>, Nanos)>,
    writes: Vec<CatalogueWrite>,
    /// It is not polled, so no further copy of the metadata reaches the disks.
    pub(crate) is_stalled: bool,
}

impl SimKeeper {
    /// For the process of a node that has this number.
    pub(crate) fn new(options: &Options, node: NodeId, process: u64) -> Self {
        Self {
            packer: StatePacker::new(node),
            core: CopyKeeper::new(node, options.thresholds),
            rng: Stream::new(options.seed, &format!("keeper {node} {process}")),
            next_poll: 0,
            packing: None,
            writes: Vec::new(),
            is_stalled: false,
        }
    }

    fn end_tasks(&mut self, devices: &mut [SimDisk], failure_ppm: u32, now: Nanos) {
        if let Some((catalogue, _)) = self.packing.take_if(|(_, ends_at)| *ends_at <= now) {
            self.core.on_catalogue_packed(catalogue);
        }

        for write in self.writes.extract_if(.., |write| write.ends_at <= now) {
            let device = &mut devices[write.device];
            let has_failed = device.gone || self.rng.chance(device.transient_error_ppm.max(failure_ppm));
            let outcome = if has_failed {
                write.tear(device, &mut self.rng);
                WriteOutcome::Failed
            } else {
                device.preload(write.offset, &write.bytes);
                WriteOutcome::Stored
            };
            self.core.on_catalogue_written(write.disk, outcome);
        }
    }
}

fn catalogue_slots(device: &SimDisk, disk: DiskUuid) -> CatalogueSlots {
    CatalogueSlots(
        CATALOG_OFFSETS.map(|at| Catalog::decode(&space::read(device, at, CATALOG_GAP_BYTES), disk)),
    )
}

impl Cluster {
    /// Polls a node's keeper as often as the node's main thread does.
    pub(crate) fn poll_keeper(&mut self, index: usize) {
        let now = self.universe.now;
        let node = &mut self.nodes[index];
        let keeper = &mut node.keeper;
        if node.state != NodeState::Running || keeper.is_stalled || now < keeper.next_poll {
            return;
        }
        keeper.next_poll = now + POLL_NS;

        let clock = &self.universe.hosts[node.host].clock;
        keeper.end_tasks(&mut self.universe.disks, self.options.catalogue_failure_ppm, now);
        if let Some(state) = keeper.packer.pack_waiting(&node.status, clock.wall_ms(now)) {
            keeper.core.on_state(state);
        }

        let first_slice = |disk| {
            let layout = node.layouts.iter().find(|layout| layout.disk == disk)?;
            layout.slices.first().map(|entry| entry.slice)
        };
        for task in keeper.core.poll(clock.local(now), &node.status, &first_slice) {
            self.start_task(index, task);
        }
    }

    fn start_task(&mut self, index: usize, task: KeeperTask) {
        let now = self.universe.now;
        let node = &mut self.nodes[index];
        let keeper = &mut node.keeper;
        match task {
            KeeperTask::PackCatalogue(job) => {
                keeper.packing = Some((job.run(), now + keeper.rng.latency(TASK_NS)));
            }
            KeeperTask::WriteCatalogue { disk, packed } => {
                let at = node.layouts.iter().position(|layout| layout.disk == disk);
                let device = node.disks[at.unwrap_or_else(|| panic!("disk {disk} is not open"))];
                let drive = &self.universe.disks[device];

                let write = catalogue_slots(drive, disk).next_write(disk, &packed);
                let (offset, bytes) =
                    write.unwrap_or_else(|| panic!("a catalogue has {} bytes", packed.len()));
                let ends_at = now.max(drive.hangs_until) + keeper.rng.latency(TASK_NS);
                keeper.writes.push(CatalogueWrite { disk, device, offset, bytes, ends_at });
            }
            KeeperTask::KeepJournal { slice, request } => {
                self.tell_control(index, ToControl::KeepJournal { slice, request });
            }
        }
    }

    /// A node's process ends in the middle of its writes.
    pub(crate) fn tear_catalogue_writes(&mut self, index: usize) {
        let keeper = &mut self.nodes[index].keeper;
        for write in keeper.writes.drain(..) {
            write.tear(&mut self.universe.disks[write.device], &mut keeper.rng);
        }
    }

    /// The newest catalogue of each disk of a node.
    pub(crate) fn catalogues(&self, index: usize) -> Vec<Backup> {
        let node = &self.nodes[index];
        let disks = node.disks.iter().zip(&node.layouts);
        disks
            .filter_map(|(id, layout)| catalogue_slots(&self.universe.disks[*id], layout.disk).newest())
            .collect()
    }

    /// The journal of each disk of a node.
    pub(crate) fn journals(&self, index: usize) -> Vec<Journal> {
        self.nodes[index].disks.iter().filter_map(|id| Journal::decode(&self.stored_journal(*id))).collect()
    }

    /// What `meta rebuild` finds on a node.
    pub(crate) fn state_on_disks(&self, index: usize) -> Option<Backup> {
        state_to_rebuild(CLUSTER, self.journals(index), self.catalogues(index))
    }

    /// Hands a starting control core the copies on its node's disks.
    pub(crate) fn offer_copies(&self, index: usize, status: &ControlStatus) {
        for catalogue in self.catalogues(index) {
            status.offer_catalogue(catalogue);
        }
        for journal in self.journals(index) {
            status.offer_journal(journal);
        }
    }
}
