//! The tree of layers against a model in which every view has a full copy of its blocks.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use placement::gaps::EmptyGaps;
use placement::layers::Lineage;
use placement::tree::{Compaction, Tree, difference};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::{Level, blocks};
use wire::{ImageId, Layer};

/// Which write each block is from; 0 is zeroes.
type Blocks = BTreeMap<usize, usize>;

fn levels(stored: &BTreeMap<Layer, Blocks>) -> Vec<Level> {
    let mask = |blocks: &Blocks, least| {
        blocks.iter().filter(|(_, write)| **write >= least).map(|(block, _)| 1 << block).sum()
    };
    stored
        .iter()
        .rev()
        .map(|(layer, blocks)| Level { layer: *layer, present: mask(blocks, 0), data: mask(blocks, 1) })
        .collect()
}

proptest! {
    #[test]
    fn compaction_keeps_every_view_and_nothing_else(steps in prop::collection::vec((0..8u8, 1..64u32), 0..80)) {
        run(&steps);
    }
}

/// Of these of four PGs.
fn report(ends: BTreeSet<Layer>, pgs: std::ops::Range<u32>) -> EmptyGaps {
    let mut report = EmptyGaps { ends, ..EmptyGaps::new(ImageId(1), 4) };
    pgs.for_each(|pg| report.add_pg(pg));
    report
}

#[test]
fn a_gap_goes_only_when_each_pg_has_reported_it_once() {
    let head = Lineage { layer: Layer(4), gaps: vec![(Layer(0), Layer(2)), (Layer(2), Layer(4))] };
    let left = |reports: &[EmptyGaps]| {
        let mut lineage = head.clone();
        lineage.drop_empty_gaps(&head, reports.iter());
        lineage.gaps.len()
    };
    let both = |pgs| report([Layer(2), Layer(4)].into(), pgs);
    assert_eq!(left(&[both(0..1), both(1..4)]), 0);
    assert_eq!(left(&[both(0..1), report([Layer(2)].into(), 1..4)]), 1);
    assert_eq!([left(&[]), left(&[both(0..3)]), left(&[both(0..2), both(1..3)])], [2; 3]);

    // A volume with a names pool needs the reports of both pools.
    let of = |pool, report| EmptyGaps { pool: Some(wire::PoolId(pool)), ..report };
    assert_eq!([left(&[of(1, both(0..4))]), left(&[of(1, both(0..4)), of(2, both(0..3))])], [2; 2]);
    assert_eq!(left(&[of(1, both(0..4)), of(2, report([Layer(2)].into(), 0..4))]), 1);
}

fn run(steps: &[(u8, u32)]) {
    let mut tree = Tree::default();
    let mut stored = BTreeMap::<Layer, Blocks>::new();
    // The head comes first.
    let mut views = vec![(Lineage::default(), Blocks::new())];
    tree.insert(Lineage::default());
    for (number, (what, draw)) in steps.iter().enumerate() {
        let (head, chosen) = (views[0].0.layer, *draw as usize % views.len());
        match what {
            0..4 => {
                for block in blocks(*draw) {
                    let write = if *what == 0 { 0 } else { number + 1 };
                    stored.entry(head).or_default().insert(block, write);
                    views[0].1.insert(block, write);
                    views[0].1.retain(|_, write| *write != 0);
                }
            }
            6 if chosen > 0 => assert!(tree.remove(views.remove(chosen).0.layer)),
            _ => {
                if *what == 7 && chosen > 0 {
                    // All is compacted, so unused gaps are empty. Nodes may report any of them.
                    let before = views[0].0.clone();
                    let ends = tree
                        .unused_gaps(&before)
                        .map(|(_, end)| end)
                        .filter(|end| draw >> (end.0 % 6) & 1 == 1);
                    let report = report(ends.collect(), 0..4);
                    tree.remove(head);
                    views[0] = views[chosen].clone();
                    views[0].0.drop_empty_gaps(&before, [&report].into_iter());
                    let gap = (views[0].0.layer, Layer(head.0 + 1));
                    views[0].0.gaps.push(gap);
                } else {
                    views.push(views[0].clone());
                }
                views[0].0.layer = Layer(head.0 + 1);
                tree.insert(views[0].0.clone());
            }
        }
        while let Some(step) = tree.compaction(&levels(&stored), false) {
            match step {
                Compaction::Delete(layer) => drop(stored.remove(&layer)),
                Compaction::Trim(layer, mask) => {
                    stored.entry(layer).or_default().retain(|block, _| mask >> block & 1 == 0)
                }
                Compaction::Move { from, to } => {
                    let moved = stored.remove(&from).unwrap_or_default();
                    stored.entry(to).or_default().extend(moved);
                }
            }
        }
        check(&tree, &stored, &views);
    }
}

fn check(tree: &Tree, stored: &BTreeMap<Layer, Blocks>, views: &[(Lineage, Blocks)]) {
    let (stack, (head, now)) = (levels(stored), &views[0]);
    for (view, expected) in views {
        let mut read: Blocks = stored
            .iter()
            .filter(|(layer, _)| view.has(**layer))
            .flat_map(|(_, blocks)| blocks.clone())
            .collect();
        read.retain(|_, write| *write != 0);
        assert_eq!(read, *expected);
        let differs: u32 =
            (0..32).filter(|block| now.get(block) != expected.get(block)).map(|block| 1 << block).sum();
        assert_eq!(difference(head, view, &stack, false), differs);
    }
    tree.walk(&stack, |level, readers| {
        for block in blocks(level.present & !level.data) {
            let view = tree.view(readers.sole[block]).unwrap();
            let mut below = stored.range(..level.layer).rev().filter(|(layer, _)| view.has(**layer));
            assert!(below.find_map(|(_, blocks)| blocks.get(&block)) > Some(&0), "a whiteout hides data");
        }
        for block in blocks(level.data) {
            let mut reading =
                views.iter().filter(|(_, has)| has.get(&block) == stored[&level.layer].get(&block));
            match readers.shared >> block & 1 {
                0 => assert!(reading.map(|(view, _)| view.layer).eq([readers.sole[block]])),
                _ => assert!(reading.nth(1).is_some()),
            }
        }
    });
    let classes: BTreeSet<Vec<bool>> =
        stored.keys().map(|layer| views.iter().map(|(view, _)| view.has(*layer)).collect()).collect();
    assert_eq!(classes.len(), stored.len(), "objects with the same views are merged");
    let is_frozen = |layer: &Layer| head.has(*layer) && views[1..].iter().any(|(view, _)| view.has(*layer));
    assert_eq!(tree.frozen_top(head), (0..head.layer.0).map(Layer).rfind(is_frozen));
}
