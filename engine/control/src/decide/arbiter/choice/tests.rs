use super::*;
use placement::connectivity::LinkPath;
use std::cell::Cell;
use std::ops::RangeInclusive;

const LOSSY: LinkFault = LinkFault::Lossy { percent: 10 };
const SILENT: LinkFault = LinkFault::Silent;

type Cluster = BTreeMap<NodeId, NodeTraits>;

fn cluster(hosts: u64) -> Cluster {
    let node = |id| NodeTraits { host: format!("h{id}"), serves_data: true, ..NodeTraits::default() };
    (1..=hosts).map(|id| (NodeId(id), node(id))).collect()
}

fn with_rooms(mut nodes: Cluster, last_of_first: u64) -> Cluster {
    for (id, node) in &mut nodes {
        node.location.insert(Level::Room, if id.0 <= last_of_first { "a" } else { "b" }.into());
    }
    nodes
}

fn ids(numbers: impl IntoIterator<Item = u64>) -> Nodes {
    numbers.into_iter().map(NodeId).collect()
}

fn between(low: RangeInclusive<u64>, high: RangeInclusive<u64>, fault: LinkFault) -> Vec<FaultyLink> {
    let pairs = low.flat_map(|a| high.clone().filter(move |b| a < *b).map(move |b| (NodeId(a), NodeId(b))));
    pairs.map(|(reporter, peer)| FaultyLink { reporter, peer, fault, path: LinkPath::Public }).collect()
}

fn choose(nodes: &Cluster, links: &[FaultyLink]) -> Choice {
    NetworkSituation { nodes, links, unserved_without: &|_| 0 }.choose()
}

fn subsets<T: Copy>(all: &[T]) -> impl Iterator<Item = Vec<T>> {
    (0..1 << all.len())
        .map(|bits| (0..all.len()).filter(|at| bits >> at & 1 == 1).map(|at| all[at]).collect())
}

fn covers(nodes: &Nodes, links: &[FaultyLink]) -> bool {
    links.iter().all(|link| nodes.contains(&link.reporter) || nodes.contains(&link.peer))
}

fn fewest_of_five(links: &[FaultyLink]) -> usize {
    subsets(&[1, 2, 3, 4, 5]).map(ids).filter(|set| covers(set, links)).map(|set| set.len()).min().unwrap()
}

#[test]
fn every_set_of_cuts_among_five_hosts_excludes_the_fewest_and_the_next_leader_agrees() {
    for links in subsets(&between(1..=5, 1..=5, SILENT)) {
        let mut nodes = cluster(5);
        let choice = choose(&nodes, &links);
        assert!(covers(&choice.excluded, &links) && !choice.is_widespread(), "{links:?}");
        assert_eq!(choice.excluded.len(), fewest_of_five(&links), "{links:?}");

        for (id, node) in &mut nodes {
            node.is_excluded = choice.excluded.contains(id);
            node.is_leader = choice.excluded.first() == Some(id);
        }
        assert_eq!(choose(&nodes, &links), choice);
    }
}

#[test]
fn every_set_of_slow_links_among_five_hosts_excludes_a_minority_or_nobody() {
    for links in subsets(&between(1..=5, 1..=5, LOSSY)) {
        let choice = choose(&with_rooms(cluster(5), 5), &links);
        match fewest_of_five(&links) {
            3.. => assert_eq!(choice, Choice { excluded: ids([]), tolerance: Tolerance::Loss }),
            fewest => assert!(choice.excluded.len() == fewest && covers(&choice.excluded, &links)),
        }
    }
}

#[test]
fn any_two_links_of_a_bad_host_name_it_even_if_it_leads_and_another_was_blamed() {
    let mut nodes = cluster(7);
    nodes.get_mut(&NodeId(1)).unwrap().is_leader = true;
    nodes.get_mut(&NodeId(2)).unwrap().is_excluded = true;
    for fault in [SILENT, LOSSY] {
        for links in subsets(&between(1..=1, 2..=7, fault)).filter(|links| links.len() > 1) {
            assert_eq!(choose(&nodes, &links).excluded, ids([1]));
        }
    }
}

#[test]
fn a_host_that_is_cut_off_goes_although_everybody_is_slow() {
    let links = [between(1..=1, 2..=5, SILENT), between(2..=5, 2..=5, LOSSY)].concat();
    assert_eq!(choose(&cluster(5), &links), Choice { excluded: ids([1]), tolerance: Tolerance::Loss });
}

#[test]
fn a_slow_link_between_equal_halves_excludes_one_only_if_it_is_a_room() {
    let links = between(1..=3, 4..=6, LOSSY);
    assert_eq!(choose(&with_rooms(cluster(6), 3), &links).excluded, ids(4..=6));
    assert!(choose(&cluster(6), &links).is_widespread());
}

#[test]
fn of_two_ends_the_witness_or_the_unresponsive_one_goes() {
    let mut nodes = cluster(3);
    nodes.get_mut(&NodeId(1)).unwrap().serves_data = false;
    assert_eq!(choose(&nodes, &between(1..=1, 2..=2, SILENT)).excluded, ids([1]));

    nodes.get_mut(&NodeId(3)).unwrap().is_leader = true;
    assert_eq!(choose(&nodes, &between(2..=2, 3..=3, SILENT)).excluded, ids([2]));
    assert_eq!(choose(&nodes, &between(2..=2, 3..=3, LinkFault::Unresponsive)).excluded, ids([3]));
}

#[test]
fn hosts_count_rather_than_nodes() {
    let mut nodes = cluster(5);
    for node in nodes.values_mut().take(3) {
        node.host = "large".into();
    }
    assert_eq!(choose(&nodes, &between(1..=3, 4..=5, SILENT)).excluded, ids(1..=3));
}

#[test]
fn among_300_hosts_the_side_that_can_serve_goes_on_and_few_parts_are_weighed() {
    let links = between(1..=140, 141..=300, SILENT);
    assert_eq!(choose(&cluster(300), &links).excluded, ids(1..=140));

    let weighed = Cell::new(0);
    let unserved_without = &|nodes: &Nodes| {
        weighed.set(weighed.get() + 1);
        usize::from(nodes.contains(&NodeId(1)))
    };
    let choice = NetworkSituation { nodes: &cluster(300), links: &links, unserved_without }.choose();
    assert_eq!((choice.excluded, weighed.get()), (ids(141..=300), 2));
}

#[test]
fn among_300_hosts_each_fault_costs_one_host_and_general_slowness_none() {
    let links =
        [between(1..=1, 2..=300, SILENT), between(2..=299, 300..=300, LOSSY), between(7..=7, 8..=8, SILENT)];
    assert_eq!(choose(&cluster(300), &links.concat()).excluded, ids([1, 8, 300]));
    assert_eq!(choose(&cluster(300), &between(1..=300, 1..=300, LOSSY)).excluded, ids([]));
}

#[test]
fn a_node_that_is_worse_than_the_general_slowness_goes() {
    let late = LinkFault::Late { ms: 30, stalled_percent: None };
    for (general, worse, tolerance) in
        [(late, LOSSY, Tolerance::Delay), (LOSSY, LinkFault::Unresponsive, Tolerance::Loss)]
    {
        let links = [between(1..=4, 1..=4, general), between(1..=4, 5..=5, worse)].concat();
        assert_eq!(choose(&cluster(5), &links), Choice { excluded: ids([5]), tolerance });
    }

    let overload = between(1..=5, 1..=5, LinkFault::Unresponsive);
    assert_eq!(choose(&cluster(5), &overload).excluded, ids([]));
}

#[test]
fn a_node_that_hangs_goes_also_where_all_share_one_host() {
    let mut nodes = cluster(3);
    for node in nodes.values_mut() {
        node.host = "only".into();
    }
    assert_eq!(choose(&nodes, &between(1..=2, 3..=3, LinkFault::Unresponsive)).excluded, ids([3]));
    assert_eq!(choose(&nodes, &between(1..=1, 2..=3, SILENT)).excluded, ids([1]));
}

#[test]
fn hosts_that_lack_descriptors_are_excluded_and_never_their_sound_peers() {
    for exhausted in subsets(&[1, 2, 3, 4]).map(ids).filter(|set| set.len() < 4) {
        let mut nodes = cluster(4);
        for (id, node) in &mut nodes {
            node.lacks_descriptors = exhausted.contains(id);
        }

        let mut links = between(1..=4, 1..=4, SILENT);
        links.retain(|link| ends(link).iter().any(|end| exhausted.contains(end)));
        assert_eq!(choose(&nodes, &links).excluded, exhausted);
        assert_eq!(choose(&nodes, &[]).excluded, ids([]), "the connections that they have still work");
    }
}
