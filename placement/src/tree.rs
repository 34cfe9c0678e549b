//! Who reads which blocks of an image's layers: what space is counted by, and what compaction goes by.
//!
//! A *view* is a snapshot or the head. It reads each block from its highest layer that has it. Rollbacks make the layers a tree,
//! whose branches are ranges of numbers. Stacks are given with their highest layer first.

use crate::records::layers::Lineage;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::{Level, blocks};
use wire::{Layer, OBJECT_BLOCKS};

/// The views of one image, by their top layers.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    views: BTreeMap<Layer, Lineage>,
    /// The first layer of each branch, the layer that it grows from, and how many views have it.
    branches: BTreeMap<(Layer, Layer), usize>,
}

/// The views that look through to a layer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Readers {
    /// The blocks that any of them looks for there.
    pub wanted: u32,
    /// Those that several do.
    pub shared: u32,
    /// The view that looks for each of the others.
    pub sole: [Layer; OBJECT_BLOCKS],
    /// The next object above, if the very same views have it.
    twin: Option<Level>,
    any: bool,
}

impl Readers {
    fn of(view: Layer) -> Self {
        Self { wanted: u32::MAX, sole: [view; OBJECT_BLOCKS], any: true, ..Self::default() }
    }

    fn join(&mut self, other: Self) {
        if !self.any {
            *self = other;
        } else if other.any {
            blocks(other.wanted & !self.wanted).for_each(|block| self.sole[block] = other.sole[block]);
            self.shared |= other.shared | self.wanted & other.wanted;
            self.wanted |= other.wanted;
            self.twin = None;
        }
    }
}

/// A change of a stack that no view can tell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compaction {
    /// The object goes.
    Delete(Layer),
    /// These blocks of it go.
    Trim(Layer, u32),
    /// All blocks of one object are copied to another, and the first goes.
    Move {
        /// The one with less data.
        from: Layer,
        /// The other.
        to: Layer,
    },
}

impl Tree {
    /// Adds a view.
    pub fn insert(&mut self, view: Lineage) {
        self.remove(view.layer);
        view.gaps.iter().for_each(|(below, first)| *self.branches.entry((*first, *below)).or_default() += 1);
        self.views.insert(view.layer, view);
    }

    /// Removes one; whether it was there.
    pub fn remove(&mut self, layer: Layer) -> bool {
        let Some(view) = self.views.remove(&layer) else { return false };
        for (below, first) in view.gaps {
            if let Some(views @ 2..) = self.branches.remove(&(first, below)) {
                self.branches.insert((first, below), views - 1);
            }
        }
        true
    }

    /// The view with this top layer.
    pub fn view(&self, layer: Layer) -> Option<&Lineage> {
        self.views.get(&layer)
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }

    /// The highest layer that the head shares with a snapshot. Those above it may be changed.
    pub fn frozen_top(&self, head: &Lineage) -> Option<Layer> {
        let mut top = None;
        for (layer, view) in self.views.range(..head.layer).rev() {
            if top >= Some(*layer) {
                break;
            }
            top = top.max(Some(head.fork_with(view)));
        }
        top
    }

    /// The gaps of a view, lowest first, in which no view has its top and no branch begins or forks off.
    pub fn unused_gaps(&self, view: &Lineage) -> impl Iterator<Item = (Layer, Layer)> {
        let ends: BTreeSet<Layer> =
            self.branches.keys().flat_map(|(first, below)| [*first, *below]).collect();
        view.gaps.iter().copied().filter(move |(below, above)| {
            let highest = ends
                .range(..*above)
                .next_back()
                .max(self.views.range(..*above).next_back().map(|view| view.0));
            highest <= Some(below)
        })
    }

    /// Calls `each` with every object of a stack and its readers. Returns the blocks that some view finds in no layer.
    pub fn walk(&self, stack: &[Level], mut each: impl FnMut(Level, &Readers)) -> u32 {
        let mut branches = self.branches.keys().rev().peekable();
        let mut forks: BTreeMap<Layer, Readers> = BTreeMap::new();
        let (mut readers, mut above) = (Readers::default(), Layer(u32::MAX));
        for level in stack.iter().map(Some).chain([None]) {
            let layer = level.map_or(Layer::BASE, |level| level.layer);
            loop {
                let branch = branches.next_if(|(first, _)| *first > layer);
                let lowest = branch.map_or(layer, |(first, _)| *first);
                // A third view changes nothing.
                self.views
                    .range(lowest..above)
                    .take(2)
                    .for_each(|(view, _)| readers.join(Readers::of(*view)));
                while let Some(fork) = forks.last_entry().filter(|fork| *fork.key() >= lowest) {
                    readers.join(fork.remove());
                }
                above = lowest;
                let Some((_, below)) = branch else { break };
                forks.entry(*below).or_default().join(std::mem::take(&mut readers));
            }
            if let Some(level) = level {
                each(*level, &readers);
                readers.wanted &= !level.present;
                readers.shared &= !level.present;
                readers.twin = Some(*level);
            }
        }
        readers.wanted
    }

    /// The next step towards a stack without garbage and with as few objects as its views allow. What frees space comes first.
    ///
    /// While an image `inherits`, its whiteouts hide the parent, and its base layer belongs to flattening.
    pub fn compaction(&self, stack: &[Level], inherits: bool) -> Option<Compaction> {
        let trim = |level: Level, garbage: u32| match garbage {
            _ if garbage == level.present => Some(Compaction::Delete(level.layer)),
            0 => None,
            _ => Some(Compaction::Trim(level.layer, garbage)),
        };
        let (mut trimmed, mut needless, mut moved) = (None, None, None);
        self.walk(stack, |level, readers| {
            trimmed = trim(level, level.present & !readers.wanted).or(trimmed);
            // All views that have a layer have the same ones beneath it.
            if let Some(block) = blocks(level.present & !level.data & readers.wanted).next()
                && let Some(view) = self.view(readers.sole[block])
            {
                let lower = stack.iter().skip(stack.partition_point(|other| other.layer >= level.layer));
                needless =
                    trim(level, needless_whiteouts(view, level, lower.copied(), inherits)).or(needless);
            }
            if let Some(twin) = readers.twin.filter(|_| !inherits || level.layer != Layer::BASE) {
                let (from, to) = if twin.data.count_ones() <= level.data.count_ones() {
                    (twin, level)
                } else {
                    (level, twin)
                };
                moved = Some(Compaction::Move { from: from.layer, to: to.layer });
            }
        });
        trimmed.or(needless).or(moved)
    }
}

/// The whiteouts of an object without which a view that has it reads zeroes all the same. `lower` is the stack beneath it.
pub fn needless_whiteouts(
    view: &Lineage,
    level: Level,
    lower: impl IntoIterator<Item = Level>,
    inherits: bool,
) -> u32 {
    let whiteouts = level.present & !level.data;
    let beneath = flattened(view, lower, whiteouts);
    (if inherits { beneath.present } else { whiteouts }) & !beneath.data
}

/// Where a view finds the `wanted` blocks: the objects of a stack, each cut down to the blocks that are read from it.
#[inline]
pub fn sources(
    view: &Lineage,
    stack: impl IntoIterator<Item = Level>,
    mut wanted: u32,
) -> impl Iterator<Item = Level> {
    let mut stack = stack.into_iter();
    std::iter::from_fn(move || {
        if wanted == 0 {
            return None;
        }
        let level = stack.find(|level| level.present & wanted != 0 && view.has(level.layer))?;
        let present = level.present & wanted;
        wanted &= !present;
        Some(Level { present, data: level.data & present, ..level })
    })
}

/// What a view has of the `wanted` blocks, as if it were one layer.
pub fn flattened(view: &Lineage, stack: impl IntoIterator<Item = Level>, wanted: u32) -> Level {
    let add = |sum: Level, level: Level| Level {
        present: sum.present | level.present,
        data: sum.data | level.data,
        ..sum
    };
    sources(view, stack, wanted).fold(Level { layer: view.layer, present: 0, data: 0 }, add)
}

/// The blocks that two views read from different layers, without those that are holes in both.
pub fn difference(one: &Lineage, other: &Lineage, stack: &[Level], inherits: bool) -> u32 {
    let apart = stack.iter().filter(|level| one.has(level.layer) != other.has(level.layer));
    let changed = apart.fold(0, |changed, level| changed | level.present);
    let [one, other] = [one, other].map(|view| flattened(view, stack.iter().copied(), changed));
    one.data | other.data | if inherits { one.present ^ other.present } else { 0 }
}
