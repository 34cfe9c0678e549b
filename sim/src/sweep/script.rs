//! What happens in a scene, before and after the damage.

use super::blocks::{self, Block, Role};
use super::client::{Model, Request, SweepClient};
use super::{Absence, Layout, Scene};
use crate::options::Options;
use crate::run::Planted;
use crate::world::{Over, World};
use client::ClientCore;
use engine_control::txn::change::change_settings;
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::disk::{Damage, Spindle};
use sim_env::net::NetOptions;
use std::cell::RefCell;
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
/// How long a host stays out: longer than a lost block is waited for.
const OUT_NS: Nanos = (OUT_AFTER_S + 75) * SEC;
/// The longest that the cluster may take for what it does by itself.
pub(super) const LIMIT_NS: Nanos = 100 * SEC;

pub(super) struct Script {
    pub(super) scene: Scene,
    pub(super) world: World,
    pub(super) model: Rc<RefCell<Model>>,
    /// The node that has the bad block.
    pub(super) victim: usize,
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
        Self { scene, world: World::new(options, planted, None), model: Rc::default(), victim: 0 }
    }

    /// Ages the cluster, and begins the other host's absence.
    pub(super) fn before_damage(&mut self) -> Result<(), Over> {
        self.world.set_up()?;
        let hosts = self.hosts_by_member();
        self.victim = hosts[self.scene.victim];
        let other = hosts[(self.scene.victim + 1) % usize::from(self.scene.layout.width()).max(2)];

        let options = client::Options { io_timeout_ms: Some(IO_TIMEOUT_MS), ..client::Options::default() };
        let core = ClientCore::new(self.world.cluster.control_addrs(), options);
        let client = SweepClient { core, model: self.model.clone(), handle: None };
        self.world.cluster.start_program(self.world.cluster.clients[0], Box::new(client));

        self.write((0..OLD_OBJECTS).map(|object| object * OBJECT).chain(OLD_WRITES))?;
        self.world.cluster.stop_node(self.victim);
        self.world.pass(REST_NS)?;
        self.world.bring_all_back();
        self.world.pass(REST_NS)?;
        self.compact_journal()?;
        self.write(LOGGED_WRITES)?;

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
        self.write(LATE_WRITES)?;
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

    pub(super) fn spoil(&mut self, block: Block, damage: Damage) {
        if block.role == Role::BareIndex {
            let in_use = blocks::of_slice(&self.world.cluster, self.victim);
            for parity in in_use.into_iter().filter(|block| block.role == Role::Parity) {
                self.spoil(parity, damage);
            }
        }

        let disk = &mut self.world.cluster.universe.disks[block.disk];
        // The place of the next commit may never have been written.
        if !disk.damage(block.number, damage) {
            disk.preload(block.number * wire::BLOCK_BYTES as u64, &[1; wire::BLOCK_BYTES]);
            assert!(disk.damage(block.number, damage), "{block:?} cannot be damaged");
        }
    }

    /// The rest of the outage, until all hosts run.
    pub(super) fn after_damage(&mut self) -> Result<(), Over> {
        if let Some([first, second, _]) = self.scene.boot_order {
            (0..self.world.cluster.nodes.len()).for_each(|node| self.world.cluster.power_off(node));
            // One voter alone decides nothing, so a longer wait would change nothing.
            self.world.cluster.bring_back(first);
            self.world.pass(REST_NS)?;
            self.world.cluster.bring_back(second);
            self.world.pass(BOOT_GAP_NS)?;
        } else if self.scene.absence == Absence::Out {
            self.world.pass(OUT_NS)?;
        }

        // Reads may fail now, but must not be wrong. Without an outage, the scrub is to be the first that meets the block.
        if self.scene.absence != Absence::None || self.scene.boot_order.is_some() {
            self.read_all()?;
        }
        self.world.bring_all_back();
        self.world.pass(REST_NS)
    }

    fn write(&mut self, blocks: impl IntoIterator<Item = u64>) -> Result<(), Over> {
        self.request(blocks.into_iter().map(Request::Write).collect())?;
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
