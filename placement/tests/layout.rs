//! Classes, weights, racks and SSDs in the rule; balance by bytes; large pools.
#![allow(clippy::unwrap_used, clippy::expect_used)] // helpers of tests

mod common;

use common::{GIB, cluster, node};
use placement::layout::{DiskTraits, Layout, Level, Spread, Weight};
use placement::{Assigner, FailureDomain, LOOKS_PER_STEP, Node, Rule, Topology, assign};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::{DiskUuid, SliceId};

type Lists = Vec<Vec<SliceId>>;

/// All disks are `ssd`, and the nodes are dealt to racks in turn.
fn layout(nodes: &[Node], racks: u64) -> Layout {
    let mut layout = Layout::default();
    for node in nodes {
        layout.nodes.insert(node.id, [(Level::Rack, format!("r{}", node.id.0 % racks))].into());
        for disk in &node.disks {
            layout.disks.entry(disk.uuid).or_default().class = Some("ssd".into());
        }
    }
    layout
}

fn rule(copies: u8, pg_count: u32, in_rack: Option<u8>) -> Rule {
    let mut spread = Spread::default();
    (spread.level, spread.per_domain) = (in_rack.map(|_| Level::Rack), in_rack);
    Rule { copies, pg_count, failure_domain: FailureDomain::Host, seed: 1, spread }
}

fn moved(before: &Lists, after: &Lists) -> usize {
    before.iter().zip(after).map(|(b, a)| a.iter().filter(|s| !b.contains(s)).count()).sum()
}

/// By the records, not by the topology's domains.
fn check(all: &Topology, layout: &Layout, rule: &Rule, lists: &Lists) {
    for list in lists {
        let spots: Vec<_> = list.iter().map(|slice| all.spot(*slice).unwrap()).collect();
        let traits = |at: usize| &layout.disks[&spots[at].disk];
        let fronts: BTreeSet<_> =
            (0..list.len()).map(|at| traits(at).behind.unwrap_or(spots[at].disk)).collect();
        assert_eq!(fronts.len(), usize::from(rule.copies));
        let on_host = if rule.failure_domain == FailureDomain::Host { Some(1) } else { None };
        let on_host = on_host.or(rule.spread.per_domain.filter(|_| rule.spread.level.is_none()));
        for (at, spot) in spots.iter().enumerate() {
            assert!(traits(at).weight > Weight::NONE && rule.spread.takes(traits(at).class.as_deref()));
            assert!(spots.iter().filter(|s| s.node == spot.node).count() <= on_host.unwrap_or(99).into());
            if rule.spread.level.is_some() {
                let beside = spots.iter().filter(|s| layout.nodes[&s.node] == layout.nodes[&spot.node]);
                assert!(beside.count() <= rule.spread.per_domain.unwrap().into());
            }
            let leads =
                |at| rule.spread.primary_class.is_some() && traits(at).class == rule.spread.primary_class;
            assert!(leads(0) || !leads(at));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn the_rule_holds_through_changes_of_classes_weights_ssds_and_labels(
        hosts in 3u64..10, racks in 2u64..5, copies in 2u8..7, pgs in 1u32..80, by_disk in any::<bool>(),
        in_rack in prop::option::of(1u8..4), changes in prop::collection::vec((0usize..30, 0u8..8), 1..10),
        rails in prop::option::of(Just(8)),
    ) {
        let nodes = cluster(hosts, 3, 2, 2);
        let (mut layout, mut rule, mut lists) = (layout(&nodes, racks), rule(copies, pgs, in_rack), Lists::new());
        (rule.spread.classes, rule.spread.primary_class) = (vec!["ssd".into(), "nvme".into()], Some("nvme".into()));
        rule.spread.rails = rails;
        if by_disk {
            (rule.failure_domain, rule.spread.per_domain) = (FailureDomain::Disk, in_rack.or(Some(2)));
        }
        for (at, change) in changes {
            let node = &nodes[at % nodes.len()];
            let traits = layout.disks.get_mut(&node.disks[at % 3].uuid).unwrap();
            match change {
                0 | 1 => traits.class = Some(["hdd", "nvme"][usize::from(change)].into()),
                2..=4 => traits.weight = Weight([0, 400, 3000][usize::from(change) - 2]),
                5 | 6 => node.disks[..2].iter().for_each(|disk| {
                    layout.disks.get_mut(&disk.uuid).unwrap().behind = Some(DiskUuid(node.id.0.into()));
                }),
                _ => drop(layout.nodes.remove(&node.id)),
            }
            let all = Topology::new(&nodes).with(&layout);
            let placed = assign(&all, &rule, &lists);
            prop_assert_eq!(placed.is_ok(), all.places(rule.failure_domain, &rule.spread) >= copies.into());
            let Ok(placed) = placed else { continue };
            check(&all, &layout, &rule, &placed);
            prop_assert_eq!(moved(&placed, &assign(&all, &rule, &placed).unwrap()), 0);
            lists = placed;
        }
    }
}

#[test]
fn what_does_not_fit_is_refused_with_what_would() {
    let nodes = cluster(4, 2, 1, 1);
    let mut layout = layout(&nodes, 2);
    let why = |layout: &Layout, rule: &Rule| {
        assign(&Topology::new(&nodes).with(layout), rule, &[]).unwrap_err().to_string()
    };
    assert_eq!(
        why(&layout, &rule(3, 8, Some(1))),
        "the pool needs 3 places with at most 1 in one rack, and the cluster has 2 in 2 racks: add racks, or allow 2 in \
         one rack"
    );
    let mut hdd = rule(3, 8, None);
    hdd.spread.classes = vec!["hdd".into()];
    assert_eq!(why(&layout, &hdd), "no usable disk has the class hdd: choose ssd, or give disks that class");
    layout.disks.get_mut(&nodes[0].disks[0].uuid).unwrap().class = Some("hdd".into());
    assert!(
        why(&layout, &hdd)
            .contains("3 different hosts with usable disks of the class hdd, the cluster has 1")
    );
    layout.nodes.retain(|node, _| node.0 > 2);
    assert!(why(&layout, &rule(3, 8, Some(2))).contains("in which rack each host stands (2 without one"));
    layout.disks.values_mut().for_each(|traits| traits.behind = Some(DiskUuid(1)));
    let by_disk = Rule { failure_domain: FailureDomain::Disk, ..rule(2, 8, None) };
    assert!(why(&layout, &by_disk).ends_with("Disks behind one SSD count as one"));
}

#[test]
fn a_replacement_keeps_class_and_weight_but_neither_a_drain_nor_flash_for_a_pair() {
    let traits = |class: &str, weight, behind| {
        let mut traits = DiskTraits::default();
        (traits.class, traits.weight, traits.behind) = (Some(class.into()), Weight(weight), behind);
        traits
    };
    let (plain, ssd) = (traits("hdd", 1000, None), Some(DiskUuid(9)));
    assert_eq!(traits("ssd", 500, None).passed_on(&plain), traits("ssd", 500, None));
    assert_eq!(traits("ssd", 0, None).passed_on(&traits("hdd", 1000, ssd)), traits("hdd", 1000, ssd));
    assert_eq!(traits("cold", 500, ssd).passed_on(&plain), traits("cold", 500, None));
}

/// By how many percent the fullest disk is above the mean, where each pool holds this many bytes.
fn fullest(all: &Topology, pools: &[Lists], contents: [f64; 5]) -> f64 {
    let mut disks: BTreeMap<DiskUuid, (f64, f64)> = BTreeMap::new();
    for spot in all.spots().iter().filter(|spot| spot.weight > Weight::NONE) {
        disks.entry(spot.disk).or_default().1 += spot.weighted_bytes() as f64;
    }
    for (lists, bytes) in pools.iter().zip(contents) {
        for slice in lists.iter().flatten() {
            disks.get_mut(&all.spot(*slice).unwrap().disk).unwrap().0 += bytes / lists.len() as f64;
        }
    }
    let mean =
        disks.values().map(|disk| disk.0).sum::<f64>() / disks.values().map(|disk| disk.1).sum::<f64>();
    disks.values().map(|(used, size)| used / size / mean * 100.0 - 100.0).fold(0.0, f64::max)
}

/// The places that slices must gain for a pool to lie on them in proportion to their sizes, counted by disk.
fn must_move(all: &Topology, before: &Lists) -> f64 {
    let places = before.iter().flatten().count() as f64;
    let bytes: f64 = all.spots().iter().map(|spot| spot.weighted_bytes() as f64).sum();
    let mut lack: BTreeMap<DiskUuid, f64> = BTreeMap::new();
    for spot in all.spots() {
        *lack.entry(spot.disk).or_default() += places * spot.weighted_bytes() as f64 / bytes;
    }
    for spot in before.iter().flatten().filter_map(|slice| all.spot(*slice)) {
        *lack.entry(spot.disk).or_default() -= 1.0;
    }
    lack.values().map(|lack| lack.max(0.0)).sum()
}

#[test]
fn five_skewed_pools_fill_unequal_disks_alike_and_changes_move_little() {
    place_five_pools(None);
    place_five_pools(Some(8));
}

fn place_five_pools(rails: Option<u8>) {
    let host = |id: u64| node(id, &format!("h{id}"), 2 + id % 2, 4, 4, [10, 19, 38][id as usize % 3] * GIB);
    let shapes = [(3, 1024), (3, 512), (2, 1024), (4, 512), (3, 512)];
    let skews =
        [[80., 10., 5., 4., 1.], [1., 80., 10., 5., 4.], [4., 1., 80., 10., 5.], [5., 4., 1., 80., 10.]];
    let mut nodes: Vec<Node> = (1..=10).map(host).collect();
    let (mut pools, mut plain) = (vec![Lists::new(); 5], vec![Lists::new(); 5]);
    for (step, what) in
        ["new", "a host joins", "a disk leaves", "half a weight", "a drain"].iter().enumerate()
    {
        match step {
            1 => nodes.push(host(11)),
            2 => drop(nodes[1].disks.pop()),
            _ => {}
        }
        let mut layout = layout(&nodes, 1);
        for (at, weight) in [(4, 500), (6, 0)].into_iter().take(step.saturating_sub(2)) {
            layout.disks.get_mut(&nodes[at].disks[0].uuid).unwrap().weight = Weight(weight);
        }
        let (bare, all) = (Topology::new(&nodes), Topology::new(&nodes).with(&layout));
        let (mut moves, mut must) = (0, 0.0);
        for (seed, (copies, pgs)) in shapes.into_iter().enumerate() {
            let mut rule = Rule { seed: seed as u64, ..rule(copies, pgs, None) };
            rule.spread.rails = rails;
            plain[seed] = assign(&bare, &rule, &plain[seed]).unwrap();
            let upgraded = assign(&all, &rule, &plain[seed]).unwrap();
            assert!(step > 2 || upgraded == plain[seed], "classes alone move nothing");
            let lists = assign(&all, &rule, &pools[seed]).unwrap();
            (moves, must) = (moves + moved(&pools[seed], &lists), must + must_move(&all, &pools[seed]));
            pools[seed] = lists;
        }
        let worst = |all, pools| skews.iter().map(|skew| fullest(all, pools, *skew)).fold(0.0, f64::max);
        let (now, by_slices) = (worst(&all, &pools), worst(&bare, &plain));
        println!(
            "{what}: fullest +{now:.1} % (without a layout +{by_slices:.1} %), {moves} moves of {must:.0}"
        );
        assert!(now <= 3.0 && moves as f64 <= 1.1 * must, "{what}");
    }
}

/// A pool is created; then a host joins, and one leaves. `each` gets the looks of each change, and those of its longest step.
fn place_large(hosts: u64, pgs: u32, mut each: impl FnMut(&str, u64, u64)) {
    for (racks, rails) in [(3, None), (10, None), (3, Some(8)), (10, Some(8))] {
        let (mut nodes, mut rule, mut lists) =
            (cluster(hosts, 10, 8, 8), rule(3, pgs, Some(1)), Lists::new());
        rule.spread.rails = rails;
        for what in ["new", "a host joins", "a host leaves"] {
            match what {
                "a host joins" => nodes.push(node(hosts + 1, "new", 10, 8, 8, 10 * GIB)),
                "a host leaves" => drop(nodes.remove(3)),
                _ => {}
            }
            let layout = layout(&nodes, racks);
            let all = Topology::new(&nodes).with(&layout);
            let (mut assigner, mut most) =
                (Assigner::new(Arc::new(all.clone()), rule.clone(), lists).unwrap(), 0);
            lists = loop {
                let before = assigner.looks();
                let done = assigner.step(LOOKS_PER_STEP);
                most = most.max(assigner.looks() - before);
                if let Some(lists) = done {
                    break lists;
                }
            };
            each(&format!("{racks} racks, rails {rails:?}, {what}"), assigner.looks(), most);
            check(&all, &layout, &rule, &lists);
            let (used, led): (BTreeSet<_>, BTreeSet<_>) =
                (lists.iter().flatten().collect(), lists.iter().map(|list| list[0]).collect());
            assert_eq!([used.len(), led.len()], [all.spots().len(); 2]);
        }
    }
}

#[test]
fn the_work_for_a_large_pool_grows_with_its_pgs_and_comes_in_short_steps() {
    place_large(20, 8_000, |what, looks, most| {
        assert!(
            looks <= 1_000 * 8_000 && most <= 3 * LOOKS_PER_STEP,
            "{what}: {looks} looks, {most} in one step"
        );
    });
}

#[test]
#[ignore = "measures time: `make bench` runs it"]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it measures")]
fn a_hundred_thousand_pgs_on_ten_thousand_slices() {
    let mut since = std::time::Instant::now();
    place_large(125, 100_000, |what, looks, most| {
        println!("{what}: {:.1?}, {looks} looks, at most {most} in one step", since.elapsed());
        since = std::time::Instant::now();
    });
}
