//! What happens in a scene, before and after the damage.

use super::blocks::{self, Block, Role};
use super::client::{Model, Request, SweepClient};
use super::fault::Fault;
use super::harness::Guarded;
use super::{Absence, Layout, Scene};
use crate::options::Options;
use crate::run::Planted;
use crate::world::{Over, World};
use client::ClientCore;
use engine_control::txn::change::change_settings;
use serde::{Deserialize, Serialize};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::disk::{SimDisk, Spindle};
use sim_env::net::NetOptions;
use sim_env::universe::DiskId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use wire::control::{MetaRequest, Write};
use wire::shard::Code;
use wire::{OBJECT_BLOCKS, SliceId};

pub(super) const OBJECT: u64 = OBJECT_BLOCKS as u64;
/// The rows of an object under 2+1.
pub(super) const ROWS: u64 = OBJECT / 2;
/// The objects in the checkpoint: one more than a page has.
const OLD_OBJECTS: u64 = engine_store::page::SLOTS_PER_PAGE as u64 + 1;
/// What is written before the checkpoint, after the first block of each object: whole rows, and an overwrite.
const OLD_WRITES: [u64; 5] = [1, ROWS, ROWS + 1, OBJECT + ROWS, 2 * OBJECT];
/// What only the log has: an overwrite, and a new object.
const LOGGED_WRITES: [u64; 2] = [3 * OBJECT, OLD_OBJECTS * OBJECT];
/// What an absent host misses: one of an object's two rows, an object of the second page, and a new object.
pub(super) const LATE_WRITES: [u64; 3] = [1, (OLD_OBJECTS - 1) * OBJECT, (OLD_OBJECTS + 1) * OBJECT];

/// The bytes of a value that is written until the Raft journal has been compacted.
const FILLER_BYTES: usize = 8000;
const IO_TIMEOUT_MS: u64 = 5_000;
const OUT_AFTER_S: u64 = 10;
/// A stop ends within this time, and a slice comes to rest.
pub(super) const REST_NS: Nanos = 2_500 * MS;
/// The time between two boots: longer than voters and then placement groups wait for one that is late.
const BOOT_GAP_NS: Nanos = 25 * SEC;
/// The same for a host that boots late: longer than lost blocks are waited for, and than tombstones are kept.
const LATE_BOOT_GAP_NS: Nanos = 180 * SEC;
/// How long a host stays out: longer than a lost block is waited for.
const OUT_NS: Nanos = (OUT_AFTER_S + 75) * SEC;
/// The longest that the cluster may take for what it does by itself.
pub(super) const LIMIT_NS: Nanos = 100 * SEC;

/// How often the harness polls after the damage. At its usual rate it would take more steps than the idle cluster.
const POLL_MS: u64 = 50;

/// A part of the outage after the damage. In some scenes nothing happens in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Stage {
    PowerCut,
    FirstBoot,
    /// The second host boots, and the last one, or one that is out, stays away.
    Wait,
    Read,
    /// All hosts come back.
    Return,
    /// The outage is over, and the judge begins.
    End,
}

impl Stage {
    pub(super) const ALL: [Self; 6] =
        [Self::PowerCut, Self::FirstBoot, Self::Wait, Self::Read, Self::Return, Self::End];
}

/// Acknowledged writes of the client.
struct WriteBatch {
    blocks: Vec<u64>,
    /// How many writes each device had taken before them, and afterwards.
    before: Vec<usize>,
    after: Vec<usize>,
}

pub(super) struct Script {
    pub(super) scene: Scene,
    pub(super) world: World,
    pub(super) model: Rc<RefCell<Model>>,
    /// The node that has the fault.
    pub(super) victim: usize,
    /// The other members that have taken all writes.
    witnesses: Vec<usize>,
    batches: Vec<WriteBatch>,
}

impl Guarded for Script {
    fn world(&self) -> &World {
        &self.world
    }
}

impl Script {
    pub(super) fn new(scene: Scene, planted: Option<Planted>) -> Self {
        let copies = scene.layout.width();
        let spares = usize::from(scene.absence == Absence::Out);
        let options = Options {
            trips: false,
            nodes: (usize::from(copies) + spares).max(3),
            voters: 3,
            copies,
            min_copies: copies.div_ceil(2),
            code: Code::new(2, 1).ok().filter(|_| scene.layout == Layout::Coded),
            pairs: scene.layout == Layout::Pairs,
            spindle: (scene.layout == Layout::Pairs).then_some(Spindle::HDD),
            net: NetOptions::default(),
            write_through: false,
            discard_bytes: 0,
            ..Options::draw_trips(1)
        };

        let mut world = World::new(options, planted, None);
        for disk in &mut world.cluster.universe.disks {
            disk.record_writes();
        }
        Self { scene, world, model: Rc::default(), victim: 0, witnesses: Vec::new(), batches: Vec::new() }
    }

    /// Ages the cluster, and begins the other host's absence.
    pub(super) fn before_damage(&mut self) -> Result<(), Over> {
        self.world.set_up()?;
        let hosts = self.hosts_by_member();
        self.victim = hosts[self.scene.victim];
        let other = hosts[(self.scene.victim + 1) % usize::from(self.scene.layout.width()).max(2)];
        self.witnesses = hosts[..usize::from(self.scene.layout.width())].to_vec();
        self.witnesses
            .retain(|host| *host != self.victim && (*host != other || self.scene.absence == Absence::None));

        let options = client::Options { io_timeout_ms: Some(IO_TIMEOUT_MS), ..client::Options::default() };
        let core = ClientCore::new(self.world.cluster.control_addrs(), options);
        let client = SweepClient { core, model: self.model.clone(), handle: None };
        self.world.cluster.start_program(self.world.cluster.clients[0], Box::new(client));

        self.write((0..OLD_OBJECTS).map(|object| object * OBJECT).chain(OLD_WRITES))?;
        self.restart_victim()?;
        self.compact_journal()?;
        for block in LOGGED_WRITES {
            self.write([block])?;
        }

        match self.scene.absence {
            Absence::None => {}
            Absence::Maintenance => self.world.cluster.stop_node(other),
            Absence::Out => {
                self.world.change("setting", |keys| {
                    Ok(change_settings(keys, |settings| settings.out_after_s = OUT_AFTER_S)?.1)
                })?;
                self.world.cluster.kill_node(other);
            }
        }
        self.world.pass(REST_NS)?;
        for block in LATE_WRITES {
            self.write([block])?;
        }
        self.world.set_poll_interval(POLL_MS);
        self.world.pass(REST_NS)
    }

    /// Stops it in order, which takes a checkpoint, and starts it again.
    pub(super) fn restart_victim(&mut self) -> Result<(), Over> {
        self.world.cluster.stop_node(self.victim);
        self.world.pass(REST_NS)?;
        self.world.bring_all_back();
        self.world.pass(REST_NS)
    }

    /// All nodes: first those of the placement group's members, in their order.
    fn hosts_by_member(&self) -> Vec<usize> {
        let pgs = self.world.cluster.board.borrow().pgs();
        let members = &pgs[0].1.target;
        let mut hosts: Vec<usize> = (0..self.world.cluster.nodes.len()).collect();
        hosts.sort_by_key(|node| members.iter().take_while(|slice| **slice != self.slice_of(*node)).count());
        hosts
    }

    pub(super) fn slice_of(&self, node: usize) -> SliceId {
        self.world.cluster.nodes[node].layouts[0].slices[0].slice
    }

    /// Writes metadata until every voter has replaced its first snapshot.
    fn compact_journal(&mut self) -> Result<(), Over> {
        for voter in 0..self.world.cluster.options.voters {
            while blocks::snapshot(&self.world.cluster, voter).is_none_or(|(head, _)| head.log_start == 0) {
                let value = format!("{:?}", "x".repeat(FILLER_BYTES));
                let writes = vec![Write::Put { key: "/filler".to_owned(), value, lease: None }];
                let request = MetaRequest::Txn { compares: Vec::new(), writes };
                self.world.change("filler", |_| Ok(request.clone()))?;
            }
        }
        Ok(())
    }

    pub(super) fn blocks_in_use(&self) -> Vec<Block> {
        let mut blocks = Vec::from_iter(blocks::of_slice(&self.world.cluster, self.victim));
        // The metadata does not know who is primary, so one member of each layout stands for all.
        if self.scene.victim == 0 {
            blocks.extend(blocks::of_region(&self.world.cluster, self.victim));
        }
        blocks
    }

    /// All that can happen to the victim's drives now.
    pub(super) fn faults(&self) -> Vec<Fault> {
        let mut in_use = self.blocks_in_use();
        let mut faults = Vec::new();
        if !self.scene.boots_late {
            faults.extend(Fault::of_single_blocks(&in_use));
        }

        in_use.retain(|block| block.role != Role::BareIndex);
        faults.extend(Fault::of_runs(&in_use));
        faults.extend(Fault::of_writes(&self.world.cluster, &in_use));

        // A slice goes back as far as the client's first write, and a voter as far as its compaction.
        let node = &self.world.cluster.nodes[self.victim];
        for disk in node.devices() {
            faults.extend(self.rollbacks(Role::Drive, disk, &self.batches[0]));
        }
        if in_use.iter().any(|block| block.role == Role::Journal) {
            faults.extend(self.rollbacks(Role::Region, node.meta_disk, &self.batches[1]));
        }
        faults
    }

    fn rollbacks(&self, role: Role, disk: DiskId, oldest: &WriteBatch) -> impl Iterator<Item = Fault> {
        let writes = oldest.before[disk]..self.device_writes()[disk];
        writes.map(move |write| Fault::Rollback { role, disk, write })
    }

    /// The stage at which the victim boots, if the scene cuts its power.
    pub(super) fn boot_of_victim(&self) -> Option<Stage> {
        let place = self.scene.boot_order?.iter().position(|host| *host == self.victim)?;
        Some([Stage::FirstBoot, Stage::Wait, Stage::Return][place])
    }

    /// Rolls a device of the victim back. In a scene without a power cut, the victim alone has one.
    pub(super) fn roll_back(&mut self, disk: DiskId, write: usize) -> Result<(), Over> {
        if self.scene.boot_order.is_some() {
            self.world.cluster.universe.disks[disk].roll_back_to(write);
            return Ok(());
        }

        self.world.cluster.power_off(self.victim);
        self.world.cluster.universe.disks[disk].roll_back_to(write);
        self.boot(self.victim, REST_NS)
    }

    fn device_writes(&self) -> Vec<usize> {
        self.world.cluster.universe.disks.iter().map(SimDisk::recorded_writes).collect()
    }

    fn blocks_of(&self, is_meant: impl Fn(&WriteBatch) -> bool) -> BTreeSet<u64> {
        self.batches.iter().filter(|batch| is_meant(batch)).flat_map(|batch| batch.blocks.clone()).collect()
    }

    /// The image's blocks that the client has written.
    pub(super) fn written_blocks(&self) -> BTreeSet<u64> {
        self.blocks_of(|_| true)
    }

    /// The image's blocks whose writes have their records in this commit.
    pub(super) fn recorded_in(&self, commit: Block) -> BTreeSet<u64> {
        let disk = commit.disk;
        let write = self.world.cluster.universe.disks[disk].last_write_to(commit.number);
        self.blocks_of(|batch| {
            write.is_some_and(|write| (batch.before[disk]..batch.after[disk]).contains(&write))
        })
    }

    /// The image's blocks whose writes a rollback undoes.
    pub(super) fn forgotten_by(&self, fault: Fault) -> BTreeSet<u64> {
        let Fault::Rollback { role: Role::Drive, disk, write } = fault else { return BTreeSet::new() };
        self.blocks_of(|batch| write < batch.after[disk])
    }

    /// Plays one stage. `fault` is the one that has been injected so far.
    pub(super) fn play_stage(&mut self, stage: Stage, fault: Option<Fault>) -> Result<(), Over> {
        let Scene { absence, boot_order, boots_late, .. } = self.scene;
        match (stage, boot_order) {
            (Stage::PowerCut, Some(_)) => {
                (0..self.world.cluster.nodes.len()).for_each(|node| self.world.cluster.power_off(node));
                Ok(())
            }
            // One voter alone decides nothing, so a longer wait would change nothing.
            (Stage::FirstBoot, Some([first, ..])) => self.boot(first, REST_NS),
            (Stage::Wait, Some([_, second, _])) => {
                self.boot(second, if boots_late { LATE_BOOT_GAP_NS } else { BOOT_GAP_NS })
            }
            (Stage::Wait, None) if absence == Absence::Out => self.world.pass(OUT_NS),
            // Without an outage, the scrub is to be the first that meets the block.
            (Stage::Read, None) if absence == Absence::None => Ok(()),
            (Stage::Read, _) => self.read_during_outage(fault),
            (Stage::Return, _) => {
                self.world.bring_all_back();
                self.world.pass(REST_NS)
            }
            (Stage::PowerCut | Stage::FirstBoot | Stage::Wait, None) | (Stage::End, _) => Ok(()),
        }
    }

    fn boot(&mut self, node: usize, wait: Nanos) -> Result<(), Over> {
        self.world.cluster.bring_back(node);
        self.world.pass(wait)
    }

    /// Reads may fail now, but must not be wrong.
    fn read_during_outage(&mut self, fault: Option<Fault>) -> Result<(), Over> {
        if let Some(fault) = fault {
            self.model.borrow_mut().unknowable = self.known_only_to_last_host(fault);
        }
        self.read_all()?;
        self.model.borrow_mut().unknowable.clear();
        Ok(())
    }

    /// The blocks whose last write a rollback has left only on the host that boots last. The others cannot tell that from an ordinary
    /// power cut, after which they have to serve.
    fn known_only_to_last_host(&self, fault: Fault) -> BTreeSet<u64> {
        if self.scene.boot_order.is_none_or(|[.., last]| self.witnesses != [last]) {
            return BTreeSet::new();
        }

        let mut blocks = self.forgotten_by(fault);
        if self.scene.absence != Absence::None {
            blocks.retain(|block| LATE_WRITES.contains(block));
        }
        blocks
    }

    fn write(&mut self, blocks: impl IntoIterator<Item = u64>) -> Result<(), Over> {
        let blocks = Vec::from_iter(blocks);
        let before = self.device_writes();
        self.request(blocks.iter().copied().map(Request::Write).collect())?;
        self.batches.push(WriteBatch { blocks, before, after: self.device_writes() });

        let failed = self.model.borrow().failed.clone();
        self.require(failed.is_empty(), || format!("writes of the blocks {failed:?} have failed"))
    }

    pub(super) fn read_all(&mut self) -> Result<(), Over> {
        let reads = self.model.borrow().values.keys().copied().map(Request::Read).collect();
        self.request(reads)
    }

    fn request(&mut self, requests: Vec<Request>) -> Result<(), Over> {
        let model = self.model.clone();
        model.borrow_mut().waiting.extend(requests);
        self.world.until(LIMIT_NS, "the client's answers", |_| (!model.borrow().is_idle()).then(String::new))
    }

    /// Ends the run with a violation unless something holds.
    pub(super) fn require(&mut self, holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), Over> {
        if holds {
            return Ok(());
        }
        self.world.violations.push(otherwise());
        Err(Over)
    }
}
