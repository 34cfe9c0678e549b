//! Judges the contents of the tree by turning everything into operations on the heads' registers.
//!
//! A snapshot is a read during its command. To be one cut, that read also begins no earlier than any write that its group holds.
//! Cloning and rolling back write a snapshot's values, shrinking writes zeroes. A bitmap that calls a block unchanged has read it.

use super::Mix;
use super::model::{Claim, Model, Reset, Span};
use crate::check::history::{BlockAccess, BlockAddress, History, OpRecord, Stamp, Value, show};
use crate::check::linear::{Linearizability, search};
use sim_env::trace::stamp;
use std::collections::BTreeMap;
use wire::ImageId;

/// The first number of the clients that stand for commands and bitmaps.
const IMPLIED: usize = 1_000_000;

/// The write of each value but zero, and its image.
pub(super) struct Writes<'a>(BTreeMap<Value, (ImageId, OpRecord)>, &'a History);

impl<'a> Writes<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let mut writes = BTreeMap::new();
        for (place, ops) in history.blocks() {
            for op in ops {
                if let BlockAccess::Write(value @ 1..) = op.did {
                    writes.insert(value, (ImageId(place.image as u64), op));
                }
            }
        }
        Self(writes, history)
    }

    pub(super) fn image(&self, value: Value) -> Option<ImageId> {
        self.0.get(&value).map(|(image, _)| *image)
    }

    /// Whether it may have been made twice, and so lie in two layers.
    pub(super) fn may_repeat(&self, value: Value) -> bool {
        self.0.get(&value).is_some_and(|(_, op)| self.1.memory.may_be_forgotten(op))
    }
}

/// What is wrong, and how many cells were too hard to judge.
pub(super) fn contents(mix: &Mix, model: &Model, history: &History) -> (Vec<String>, u64) {
    let (writes, mut undecided) = (Writes::of(history), 0);
    let mut wrong: Vec<String> =
        model.claims.iter().filter_map(|claim| refute(mix, model, &writes, claim)).collect();
    let mut real: BTreeMap<BlockAddress, Vec<OpRecord>> = history.blocks().collect();
    for (place, mut implied) in implied(mix, model, &writes, &real) {
        // Only time orders them, so those that overlap get different clients.
        implied.sort_by_key(|op| op.start);
        let mut ends: Vec<Option<Stamp>> = Vec::new();
        for op in &mut implied {
            let lane = ends.iter().position(|end| *end < Some(op.start)).unwrap_or(ends.len());
            ends.resize(ends.len().max(lane + 1), None);
            (ends[lane], op.client) = (op.end, IMPLIED + lane);
        }
        real.entry(place).or_default().extend(implied);
    }
    for (place, mut ops) in real {
        ops.sort_by_key(|op| op.start);
        let judge =
            |ops: &[OpRecord]| search(ops, &|op| op.client < IMPLIED && history.memory.may_be_forgotten(op));
        match judge(&ops) {
            Linearizability::Legal => {}
            Linearizability::Undecided => undecided += 1,
            Linearizability::Illegal(why) => {
                let up_to = |last: &OpRecord| -> Vec<OpRecord> {
                    let counts =
                        |op: &&OpRecord| op.start <= last.start || matches!(op.did, BlockAccess::Write(_));
                    ops.iter().filter(counts).copied().collect()
                };
                let first = ops.partition_point(|op| judge(&up_to(op)) == Linearizability::Legal);
                let culprit = ops.get(first).copied();
                ops.retain(|op| culprit.is_none_or(|culprit| Some(op.start) <= culprit.end));
                wrong.push(format!(
                    "linearizability: {place}: {why}\n{}    first at\n{}",
                    show(&ops),
                    show(culprit.as_slice())
                ));
            }
        }
    }
    (wrong, undecided)
}

/// The operations that commands and bitmaps amount to.
fn implied(
    mix: &Mix,
    model: &Model,
    writes: &Writes<'_>,
    real: &BTreeMap<BlockAddress, Vec<OpRecord>>,
) -> BTreeMap<BlockAddress, Vec<OpRecord>> {
    let mut all: BTreeMap<BlockAddress, Vec<OpRecord>> = BTreeMap::new();
    let place = |image: ImageId, cell: BlockAddress| BlockAddress { image: image.0 as usize, ..cell };
    let mut add = |place: BlockAddress, Span { start, end, at, .. }: Span, did: Option<BlockAccess>| {
        let end = end.or(Some(Stamp::MAX));
        all.entry(place).or_default().extend(did.map(|did| OpRecord {
            client: IMPLIED,
            did,
            start,
            end,
            at,
        }));
    };
    let mut cuts = BTreeMap::new();
    for ((image, _), snap) in &model.snaps {
        let own = snap.cells.values().filter_map(|value| writes.0.get(value)).filter(|(of, _)| of == image);
        // One that began too late is refuted in its own cell.
        let starts = own.map(|(_, op)| op.start).filter(|start| Some(*start) < snap.span.end);
        let cut = cuts.entry(snap.span.revision).or_insert(snap.span.start);
        *cut = starts.fold(*cut, Stamp::max);
    }
    for cell in mix.all_cells() {
        for ((image, _), snap) in &model.snaps {
            let span = Span { start: cuts[&snap.span.revision], ..snap.span };
            add(place(*image, cell), span, snap.value(cell).map(BlockAccess::Read));
        }
        for (image, volume) in &model.images {
            for (span, reset) in &volume.resets {
                let value = match *reset {
                    Reset::To(source) => model.snaps[&source].value(cell),
                    Reset::Cut(to, from) => (to..from).contains(&cell.offset()).then_some(0),
                };
                add(place(*image, cell), *span, value.map(BlockAccess::Write));
            }
        }
    }
    for claim in model.claims.iter().filter(|claim| claim.view.is_none()) {
        // A bitmap may show a discard that is not durable yet.
        let is_discarding = |op: &OpRecord| {
            op.did == BlockAccess::Write(0)
                && Some(op.start) < claim.span.end
                && op.end.is_none_or(|end| end > claim.span.start)
        };
        let same = claim.blocks.iter().filter(|(_, differs)| !differs);
        for cell in same.flat_map(|(block, _)| mix.cells(*block)) {
            let place = place(claim.image, cell);
            if !real.get(&place).is_some_and(|ops| ops.iter().any(is_discarding)) {
                add(place, claim.span, other_value(model, claim, cell).map(BlockAccess::Read));
            }
        }
    }
    all
}

fn other_value(model: &Model, claim: &Claim, cell: BlockAddress) -> Option<Value> {
    claim.other.map_or(Some(0), |other| model.snaps[&other].value(cell))
}

/// A claim about a snapshot misses no difference, and invents none in a block that is written as a whole.
fn refute(mix: &Mix, model: &Model, writes: &Writes<'_>, claim: &Claim) -> Option<String> {
    let Claim { image, view, other, .. } = *claim;
    let snap = &model.snaps[&(image, view?)];
    claim.blocks.iter().find_map(|&(block, differs)| {
        let values = |cell| snap.value(cell).zip(other_value(model, claim, cell));
        let (own, theirs) = mix.cells(block).filter_map(values).find(|&(own, theirs)| {
            // A whiteout differs from what it hides, even if that is a hole.
            let is_vague = mix.has_sectors(block) || writes.may_repeat(own) || own == 0 && other.is_some();
            if differs { own == theirs && !is_vague } else { own != theirs }
        })?;
        let (at, called) = (stamp(claim.span.at), if differs { "different" } else { "equal" });
        Some(format!(
            "diff: block {block} has {own} in {image}@{} and {theirs} in {other:?}, called {called} at {at}",
            view?
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layers::model::Snap;
    use wire::{Layer, Revision};

    #[test]
    fn a_group_snapshot_may_hold_a_write_only_with_those_acknowledged_before_it() {
        let mix = crate::options::Options::draw(1).with_layers().layers.unwrap();
        let cell = mix.all_cells().last().unwrap();
        for (held, is_cut) in [([0, 0], true), ([1, 0], true), ([1, 2], true), ([0, 2], false)] {
            let (mut history, mut model) = (History::default(), Model::default());
            let span = Span { start: 0, end: Some(100), revision: Revision(1), at: 0 };
            for (image, value) in (1..).zip(held) {
                let write = history.begin_write(image, 0, BlockAddress { image, ..cell }, 1);
                history.change_done(&write);
                let (name, cells) = (String::new(), [(cell, value)].into());
                let snap = Snap {
                    name,
                    bytes: u64::MAX,
                    span,
                    cells,
                    listed: true,
                    doomed: false,
                    is_source: false,
                };
                model.snaps.insert((ImageId(image as u64), Layer::BASE), snap);
            }
            assert_eq!(contents(&mix, &model, &history).0.is_empty(), is_cut, "{held:?}");
        }
    }
}
