//! Sums up which nodes and leaders clients miss, within fixed bounds. The director and the services act on the result.

use placement::stalls::{ClientMiss, MISSES_MAX, Miss, MissTarget, Reporter};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use wire::NodeId;

/// The places in one node's record, for administrators' clients and for all restricted keys together. One takes up to 500 bytes.
const TRUSTED_MAX: usize = 128;
const RESTRICTED_MAX: usize = 64;
/// The nodes that lose their primaries on the word of restricted keys alone, so that no tenant can crowd all on a few.
const RESTRICTED_NODES_MAX: usize = 1;

/// Whose word counts once. A restricted client may have many addresses, so only its key counts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Complainant {
    Host(IpAddr),
    Key(String),
}

impl Complainant {
    pub fn of(reporter: &Reporter) -> Self {
        reporter.restricted_key.clone().map_or(Self::Host(reporter.address), Self::Key)
    }
}

/// Keeps one miss for each address and target. Each complainant gets one place before any gets a second.
pub fn summarize<'a>(reports: impl Iterator<Item = (&'a Reporter, &'a Miss)>) -> Vec<ClientMiss> {
    let mut seen: BTreeMap<Complainant, BTreeSet<_>> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (reporter, miss) in reports {
        let own = seen.entry(Complainant::of(reporter)).or_default();
        if own.len() < MISSES_MAX && own.insert((reporter.address, &miss.target)) {
            ranked.push((own.len(), reporter, miss));
        }
    }
    ranked.sort_unstable();

    let trusted = ranked.iter().filter(|(_, reporter, _)| reporter.restricted_key.is_none());
    let restricted = ranked.iter().filter(|(_, reporter, _)| reporter.restricted_key.is_some());
    let placed = trusted.take(TRUSTED_MAX).chain(restricted.take(RESTRICTED_MAX));
    placed.map(|&(_, reporter, miss)| ClientMiss { reporter: reporter.clone(), miss: miss.clone() }).collect()
}

/// The nodes that should not be primaries, each with the number of its complainants.
pub(crate) fn missed_nodes<'a>(misses: impl Iterator<Item = &'a ClientMiss>) -> BTreeMap<NodeId, u32> {
    let mut by_node: BTreeMap<NodeId, BTreeSet<Complainant>> = BTreeMap::new();
    for ClientMiss { reporter, miss } in misses {
        if let MissTarget::Node { node } = miss.target {
            by_node.entry(node).or_default().insert(Complainant::of(reporter));
        }
    }

    let (trusted, mut restricted): (Vec<_>, Vec<_>) =
        by_node.into_iter().partition(|(_, all)| all.iter().any(|it| matches!(it, Complainant::Host(_))));
    restricted.sort_by_key(|(_, all)| Reverse(all.len()));
    restricted.truncate(RESTRICTED_NODES_MAX);
    trusted.into_iter().chain(restricted).map(|(node, all)| (node, all.len() as u32)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::connectivity::LinkFault;

    fn miss(key: Option<&str>, host: u8, node: u64) -> ClientMiss {
        let reporter = Reporter {
            restricted_key: key.map(str::to_owned),
            address: [192, 0, 2, host].into(),
            host: "h".repeat(64),
            program: "p".repeat(64),
        };
        let target = MissTarget::Node { node: NodeId(node) };
        ClientMiss { reporter, miss: Miss { target, fault: LinkFault::Silent, is_after_move: false } }
    }

    #[test]
    fn threads_count_once_and_restricted_keys_move_one_node() {
        let mut all = vec![miss(None, 1, 7), miss(None, 1, 7), miss(None, 2, 7), miss(Some("ben"), 3, 4)];
        all.extend((1..6).map(|node| miss(Some("anna"), node as u8, node)));
        assert_eq!(missed_nodes(all.iter()), [(NodeId(4), 2), (NodeId(7), 2)].into());
    }

    #[test]
    fn every_host_keeps_a_place_in_a_bounded_record() {
        let keys = [Some("anna"), None];
        let all = Vec::from_iter((0..5_000).map(|at| miss(keys[at % 2], (at / 100) as u8, at as u64 % 100)));
        let summary = summarize(all.iter().map(|it| (&it.reporter, &it.miss)));

        assert_eq!(BTreeSet::from_iter(summary.iter().map(|it| Complainant::of(&it.reporter))).len(), 51);
        assert_eq!(summary.len(), TRUSTED_MAX + MISSES_MAX);
        assert!(serde_json::to_string(&summary).unwrap().len() < 64_000);
    }
}
