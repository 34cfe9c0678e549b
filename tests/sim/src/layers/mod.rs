//! A changing tree of images: snapshots, clones, rollbacks, resizes and removals while clients work.
//!
//! `client` does the I/O, and the first one also runs the `operator`. Both note what they did and saw in the `model`. `judge` checks
//! the contents, `recount` the disks. None of them uses `placement::tree`, or the lineages in the metadata. `full` fills the
//! pool beneath all that.

pub(crate) mod client;
mod full;
mod judge;
pub(crate) mod model;
mod operator;
mod recount;

use crate::check::history::BlockAddress;
use crate::options::Options;
use crate::workload::Mode;
use crate::world::{ENOUGH, Over, World};
use model::{Goal, Model};
use placement::{PG_STRIPE_OBJECTS, key, layers};
use sim_env::clock::{MS, Nanos, SEC};
use sim_env::rng::Stream;
use std::cell::RefMut;
use std::ops::Range;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, SECTOR_BYTES};

/// The pool that some clones go to.
pub(crate) const OTHER_POOL: &str = "other";
pub(crate) const OTHER_PGS: u32 = 2;
const BLOCK: u64 = BLOCK_BYTES as u64;
const OBJECT: u64 = OBJECT_BLOCKS as u64;
const SECTORS: u64 = (BLOCK_BYTES / SECTOR_BYTES) as u64;
/// Blocks at the start of each window that are written by the sector.
const SECTOR_BLOCKS: u64 = 2;
/// For each step after the faults.
const LIMIT_NS: u64 = 120 * SEC;
/// Pauses before each look at the disks, in seconds.
const PAUSES_S: [u64; 7] = [2, 2, 4, 8, 16, 32, 64];

/// What a seed decides about this workload.
#[derive(Clone, Debug)]
pub struct Mix {
    /// The blocks that are used of every image. Each window lies in a stripe of its own, across the border of an object.
    windows: Vec<Range<u64>>,
    /// Mean pause between two commands.
    command_every_ns: Nanos,
    /// The commands and their weights.
    commands: Vec<(u32, operator::Kind)>,
    /// Now and then slices count as full with next to nothing on them.
    pub(crate) fills_up: bool,
    /// Slices really fill up.
    ballast: Option<full::Plan>,
}

impl Mix {
    /// The registers that a block consists of: itself, or its sectors.
    fn cells(&self, block: u64) -> impl Iterator<Item = BlockAddress> + use<> {
        let (first, count) = match self.has_sectors(block) {
            true => (BlockAddress::sector(0, block * SECTORS), SECTORS),
            false => (BlockAddress { image: 0, block }, 1),
        };
        (0..count).map(move |nth| first.nth(nth))
    }

    fn has_sectors(&self, block: u64) -> bool {
        self.windows.iter().any(|window| (window.start..window.start + SECTOR_BLOCKS).contains(&block))
    }

    fn blocks(&self) -> impl Iterator<Item = u64> + '_ {
        self.windows.iter().cloned().flatten()
    }

    fn all_cells(&self) -> impl Iterator<Item = BlockAddress> + '_ {
        self.blocks().flat_map(|block| self.cells(block))
    }

    /// The windows of an image of this size.
    fn within(&self, bytes: u64) -> Vec<Range<u64>> {
        let cut = self.windows.iter().map(|window| window.start..window.end.min(bytes / BLOCK));
        cut.filter(|window| !window.is_empty()).collect()
    }
}

impl Options {
    /// The same cluster and faults under this workload.
    pub(crate) fn with_layers(mut self) -> Self {
        let mut rng = Stream::new(self.seed, "layers");
        let fills_up = self.may_fill_up();
        let len = rng.weighted((3, 8), &[(2, 20), (1, 44)]);
        let starts = (0..rng.between(2, 3)).map(|stripe| (stripe * PG_STRIPE_OBJECTS + 1) * OBJECT - 5);
        let windows: Vec<_> = starts.map(|start| start..start + len).collect();
        self.image_bytes = windows.last().map_or(0, |window| window.end * BLOCK);
        (self.images, self.clients, self.slice_bytes) = (self.images.min(2), self.clients.max(2), 64 << 20);
        (self.exclusive, self.successors, self.pg_count) = (false, false, self.pg_count.min(8));
        (self.depth, self.safety_ns) = (self.depth.min(12), self.safety_ns.min(15 * SEC));
        self.think_ns = self.depth as u64 * rng.weighted((2, 10 * MS), &[(1, 3 * MS), (1, 30 * MS)]);
        self.zero_ppm = rng.weighted((2, 200_000), &[(1, 30_000), (1, 500_000)]);
        self.faults.client_kill += 2;
        if fills_up {
            (self.flags_every_ns, self.slice_bytes) = (SEC, 36 << 20);
        }
        let command_every_ns = rng.weighted((2, 100 * MS), &[(1, 30 * MS), (1, 300 * MS)]);
        let commands = operator::Kind::draw(&mut rng);
        self.layers = Some(Mix { windows, fills_up, command_every_ns, commands, ballast: None });
        self
    }
}

impl World {
    fn model(&self) -> RefMut<'_, Model> {
        self.cluster.desk.model.borrow_mut()
    }

    /// Finishes what commands have begun, reads everything before and after compaction, and judges contents and space.
    pub(crate) fn bring_tree_to_rest(&mut self, mix: &Mix) -> Result<(), Over> {
        self.cluster.desk.mode.set(Mode::ReadBack);
        self.reach(Goal::Tidy)?;
        self.read_tree(mix)?;
        let mut spaces = Default::default();
        self.eventually(|world| {
            let (stacks, desk) = (world.stacks(), &world.cluster.desk);
            spaces = recount::spaces(mix, &desk.model.borrow(), &desk.history.borrow(), &stacks)?;
            Ok(())
        })?;
        self.model().spaces = spaces;
        self.read_tree(mix)
    }

    /// Removes every image. Nothing may be left of them.
    pub(crate) fn fell_tree(&mut self) -> Result<(), Over> {
        self.reach(Goal::Empty)?;
        self.eventually(|world| {
            use layers::{FLATTENING, LAYERS, OPTIONS, SNAPSHOT_NAMES, SNAPSHOTS};
            let names = key::image_name("");
            let prefixes = [key::IMAGES, &names, LAYERS, SNAPSHOTS, SNAPSHOT_NAMES, OPTIONS, FLATTENING];
            let board = world.cluster.board.borrow();
            let key = board.keys.keys().find(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
            let left =
                key.cloned().or_else(|| world.stacks().first_key_value().map(|left| format!("{left:?}")));
            left.map_or(Ok(()), |left| Err(format!("every image is removed, and {left} is left")))
        })?;
        self.judge_emptied_pool()?;
        self.pass(SEC)?;
        self.settle()?;
        self.judge_replicas(|_| true);
        let counts = std::mem::take(&mut self.model().counts);
        self.nemesis.counts.extend(counts);
        self.nemesis.counts.extend([
            ("snapshot reads served by members", self.cluster.total(|core| core.snapshot_copy_reads.get())),
            ("blocks moved by compaction", self.cluster.total(|core| core.compacted_bytes.get()) / BLOCK),
        ]);
        Ok(())
    }

    fn reach(&mut self, goal: Goal) -> Result<(), Over> {
        self.model().goal = Some(goal);
        self.until(LIMIT_NS, "the last commands", |cluster| {
            let model = cluster.desk.model.borrow();
            model.goal.map(|goal| format!("{goal:?}: {:?}", model.unfinished()))
        })
    }

    fn read_tree(&mut self, mix: &Mix) -> Result<(), Over> {
        let errands = client::read_back(mix, &self.model());
        self.model().errands = errands;
        self.until(LIMIT_NS, "reading the tree", |cluster| {
            let (model, busy) = (cluster.desk.model.borrow(), cluster.desk.busy.borrow());
            let next = model.errands.last();
            (next.is_some() || busy.iter().any(|ops| *ops > 0)).then(|| format!("{busy:?}, then {next:?}"))
        })?;
        let (wrong, undecided) = judge::contents(mix, &self.model(), &self.cluster.desk.history.borrow());
        self.undecided = undecided;
        self.violations.extend(wrong.into_iter().take(ENOUGH));
        if self.violations.is_empty() { Ok(()) } else { Err(Over) }
    }

    /// Background work has to make this true.
    fn eventually(&mut self, mut check: impl FnMut(&Self) -> Result<(), String>) -> Result<(), Over> {
        let mut wrong = String::new();
        for pause_s in PAUSES_S {
            self.pass(pause_s * SEC)?;
            self.settle()?;
            match check(self) {
                Ok(()) => return Ok(()),
                Err(why) => wrong = why,
            }
        }
        self.violations.push(format!("recount: {wrong}"));
        Err(Over)
    }
}
