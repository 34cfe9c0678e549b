//! Pools with rails: few partners for a core, as even as without, and no move that nobody has asked for.
#![allow(clippy::unwrap_used)] // helpers of tests

mod common;

use common::{GIB, cluster, node};
use placement::layout::{Layout, Spread};
use placement::{FailureDomain, Node, Rule, Topology, assign};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use wire::SliceId;

type Lists = Vec<Vec<SliceId>>;

fn rule(pg_count: u32, rails: Option<u8>) -> Rule {
    let spread = Spread { rails, ..Spread::default() };
    Rule { copies: 3, pg_count, failure_domain: FailureDomain::Host, seed: 1, spread }
}

/// With a layout, so that disks are balanced too.
fn topology(nodes: &[Node]) -> Topology {
    let mut layout = Layout::default();
    for disk in nodes.iter().flat_map(|node| &node.disks) {
        layout.disks.entry(disk.uuid).or_default().class = Some("ssd".into());
    }
    Topology::new(nodes).with(&layout)
}

/// The most cores of one host with which a core shares a PG.
fn partners(all: &Topology, lists: &Lists) -> usize {
    let mut partners: BTreeMap<_, BTreeSet<u16>> = BTreeMap::new();
    for list in lists {
        let spots = Vec::from_iter(list.iter().map(|slice| all.spot(*slice).unwrap()));
        for own in &spots {
            for other in &spots {
                partners.entry((own.node, own.core, other.node)).or_default().insert(other.core);
            }
        }
    }
    partners.values().map(BTreeSet::len).max().unwrap()
}

/// The PGs for each GiB of the fullest slice.
fn fullest(all: &Topology, lists: &Lists) -> f64 {
    let mut loads: BTreeMap<SliceId, f64> = BTreeMap::new();
    for slice in lists.iter().flatten() {
        *loads.entry(*slice).or_default() += GIB as f64 / all.spot(*slice).unwrap().size_bytes as f64;
    }
    loads.into_values().fold(0.0, f64::max)
}

fn moved(before: &Lists, after: &Lists) -> usize {
    before.iter().zip(after).map(|(old, new)| new.iter().filter(|slice| !old.contains(slice)).count()).sum()
}

#[test]
fn a_core_has_one_partner_on_each_host_and_a_lost_disk_is_rebuilt_from_all_others() {
    let nodes = cluster(5, 8, 8, 8);
    let all = topology(&nodes);
    assert_eq!(partners(&all, &assign(&all, &rule(4096, None), &[]).unwrap()), 8);

    let lists = assign(&all, &rule(4096, Some(8)), &[]).unwrap();
    assert_eq!(partners(&all, &lists), 1);

    let disk_of = |slice: &SliceId| all.spot(*slice).unwrap().disk;
    let lost = nodes[0].disks[0].uuid;
    let degraded = lists.iter().filter(|list| list.iter().any(|slice| disk_of(slice) == lost));
    let sources: BTreeSet<_> = degraded.flatten().map(disk_of).filter(|disk| *disk != lost).collect();
    assert_eq!(sources.len(), 4 * 8);
}

#[test]
fn the_reference_cluster_fills_as_evenly_as_without_rails() {
    let all = topology(&cluster(50, 12, 8, 12));
    for pgs in [4_656, 12_416] {
        let [plain, railed] = [None, Some(8)].map(|rails| assign(&all, &rule(pgs, rails), &[]).unwrap());
        assert_eq!(fullest(&all, &railed), fullest(&all, &plain), "{pgs} PGs");
    }
}

#[test]
fn each_doubling_of_the_rails_moves_half_and_fewer_rails_move_nothing() {
    let all = topology(&cluster(4, 2, 8, 8));
    let mut lists = assign(&all, &rule(1024, None), &[]).unwrap();
    for rails in [2, 4, 8] {
        let next = assign(&all, &rule(1024, Some(rails)), &lists).unwrap();
        let percent = 100 * moved(&lists, &next) / (3 * 1024);
        assert!((45..=60).contains(&percent), "{rails} rails move {percent} %");
        lists = next;
    }

    assert_eq!(partners(&all, &lists), 1);
    for rails in [Some(4), None] {
        assert_eq!(moved(&lists, &assign(&all, &rule(1024, rails), &lists).unwrap()), 0);
    }
}

#[test]
fn the_children_of_a_split_stay_on_their_parents_slices() {
    let all = topology(&cluster(3, 1, 8, 8));
    let parents = assign(&all, &rule(24, Some(8)), &[]).unwrap();
    let children = [&parents[..]; 3].concat();
    assert_eq!(moved(&children, &assign(&all, &rule(72, Some(8)), &children).unwrap()), 0);
}

#[test]
fn the_other_slices_of_a_disk_stand_in_for_a_failed_one_until_it_is_back() {
    let all = topology(&cluster(3, 1, 8, 8));
    let rule = rule(512, Some(8));
    let whole = assign(&all, &rule, &[]).unwrap();

    let failed = all.spots()[3].slice;
    let without = assign(&all.only(|spot| spot.slice != failed), &rule, &whole).unwrap();
    assert!(without.iter().all(|list| list.len() == 3));
    assert_eq!(moved(&whole, &without), 64);

    let repaired = assign(&all, &rule, &without).unwrap();
    assert_eq!((moved(&without, &repaired), partners(&all, &repaired)), (64, 1));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn unequal_hosts_fill_as_evenly_as_without_rails_while_they_join(
        hosts in prop::collection::vec((1u64..4, 0u32..5, 1u64..4), 4..7),
    ) {
        let host = |(id, &(disks, exponent, size)): (u64, &(u64, u32, u64))| {
            node(id, &format!("h{id}"), disks, 1 << exponent, 4, (size * 160 * GIB) >> exponent)
        };
        let nodes: Vec<Node> = (1..).zip(&hosts).map(host).collect();

        let mut lists = [Lists::new(), Lists::new()];
        for count in 3..=nodes.len() {
            let all = topology(&nodes[..count]);
            let rules = [rule(2048, None), rule(2048, Some(8))];
            lists = [0, 1].map(|at| assign(&all, &rules[at], &lists[at]).unwrap());

            prop_assert!(lists[1].iter().all(|list| list.len() == 3));
            prop_assert!(fullest(&all, &lists[1]) <= 1.1 * fullest(&all, &lists[0]));
            prop_assert_eq!(moved(&lists[1], &assign(&all, &rules[1], &lists[1]).unwrap()), 0);
        }
    }
}
