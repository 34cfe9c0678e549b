//! Nodes whose wall clock is wrong. Nothing expires early by such a clock (`meta::clock`). But people compare logs by it, scrubs
//! are dated by it, and certificates and backups around the cluster may depend on it.

use meta::clock::OFF_MAX_MS;
use placement::{Node, NodeStats};
use std::collections::BTreeMap;
use wire::NodeId;

/// What is to be said of clocks: a line for each that is wrong.
pub(super) fn wrong(nodes: &[Node], stats: &BTreeMap<NodeId, NodeStats>) -> Vec<String> {
    let clocks: BTreeMap<NodeId, u64> =
        stats.iter().filter_map(|(node, stats)| Some((*node, stats.wall_ms?))).collect();
    let problem = |(node, own): (&NodeId, &u64)| {
        let mut others: Vec<u64> =
            clocks.iter().filter(|(other, _)| *other != node).map(|(_, wall)| *wall).collect();
        let right = median(&mut others, *own)?;
        let off = own.abs_diff(right);
        let record = nodes.iter().find(|known| known.id == *node);
        let host = record.map_or("?", |known| known.host.as_str());
        let effect = match record.is_some_and(|known| !known.is_at_least(0, 4)) {
            true => "when it leads, its version empties the trash by that clock: set the clock",
            false => "harmless to data",
        };
        let way = if *own > right { "ahead of" } else { "behind" };
        let far = crate::units::Seconds(off / 60_000 * 60);
        (off > OFF_MAX_MS).then(|| {
            format!("node {node} ({host}) has a wrong wall clock: {far} {way} the other nodes' ({effect})")
        })
    };
    clocks.iter().filter_map(problem).collect()
}

/// The median; of an even number what lies between the two in the middle and nearest to `own`: of three nodes the two
/// whose clocks agree must not be blamed for the third's.
fn median(of: &mut [u64], own: u64) -> Option<u64> {
    of.sort_unstable();
    let (low, high) = (of.get(of.len().checked_sub(1)? / 2)?, of.get(of.len() / 2)?);
    Some(own.clamp(*low, *high))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000;
    const MINUTE: i64 = 60_000;

    /// What is said of nodes whose clocks are off by this many minutes.
    fn said(off: &[i64]) -> Vec<String> {
        let stats = |off: &i64| NodeStats {
            wall_ms: Some(NOW.saturating_add_signed(off * MINUTE)),
            ..NodeStats::default()
        };
        wrong(&[], &(1..).map(NodeId).zip(off.iter().map(stats)).collect())
    }

    #[test]
    fn the_clock_that_differs_from_the_others_is_named_and_only_that() {
        let one = |node: u64, what: &str| {
            vec![format!(
                "node {node} (?) has a wrong wall clock: {what} the other nodes' (harmless to data)"
            )]
        };
        assert_eq!(said(&[0, 1, 185]), one(3, "3 h 4 min ahead of"));
        assert_eq!(said(&[-185, 1, 0]), one(1, "3 h 5 min behind"));
        assert_eq!(said(&[0, 0, 60 * 24 * 366, 0, 1]), one(3, "366 d ahead of"));
        // Of two nobody knows which.
        assert_eq!(said(&[0, 60]).len(), 2);
    }

    #[test]
    fn reports_of_different_age_are_no_difference_of_clocks() {
        for right in [&[][..], &[0], &[0, -1], &[0, 5, 0], &[-1, -1, 0, 0]] {
            assert_eq!(said(right), Vec::<String>::new(), "{right:?}");
        }
        // A node of an older version says nothing of its clock.
        let silent = BTreeMap::from([(NodeId(1), NodeStats::default())]);
        assert_eq!(wrong(&[], &silent), Vec::<String>::new());
    }
}
