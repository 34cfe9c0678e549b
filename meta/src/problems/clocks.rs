//! Detects clock skew between nodes.
//!
//! Nothing expires early by a wrong wall clock (see `crate::clock`). But people compare logs by it, scrubs are dated by it, and
//! certificates and backups around the cluster may depend on it.

use super::{Problem, ProblemKind, Scope, Subject};
use crate::clock::OFF_MAX_MS;
use crate::txn::format_seconds;
use placement::{Node, NodeStats};
use std::collections::BTreeMap;
use wire::NodeId;

const MINUTE_MS: u64 = 60_000;

/// Returns a warning for each node whose wall clock is far from the median of the others.
pub(super) fn skew_warnings(
    nodes: &BTreeMap<NodeId, Node>,
    stats: &BTreeMap<NodeId, NodeStats>,
) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for (id, report) in stats {
        let Some(wall_ms) = report.wall_ms else { continue };
        let others = stats.iter().filter(|(other, _)| *other != id);
        let mut other_clocks: Vec<u64> = others.filter_map(|(_, report)| report.wall_ms).collect();
        let Some(median_ms) = median_nearest_to(&mut other_clocks, wall_ms) else { continue };

        let skew_ms = wall_ms.abs_diff(median_ms);
        if skew_ms <= OFF_MAX_MS {
            continue;
        }

        let host = nodes.get(id).map_or("?", |node| node.host.as_str());
        let direction = if wall_ms > median_ms { "ahead of" } else { "behind" };
        let skew = format_seconds(skew_ms / MINUTE_MS * 60);
        let sentence = format!(
            "node {id} ({host}) has a wrong wall clock: {skew} {direction} the other nodes' (harmless to data)"
        );
        let remedy = "set the clock, and check that the host reaches its time servers";
        warnings.push(Problem::new(
            ProblemKind::ClockWrong,
            Subject::new(Scope::Node(*id), host),
            sentence,
            remedy,
        ));
    }
    warnings
}

/// The median of `values`. For an even count it is the point between the two middle values that is nearest to `own`, so that
/// of three nodes the two whose clocks agree are not blamed for the third.
fn median_nearest_to(values: &mut [u64], own: u64) -> Option<u64> {
    values.sort_unstable();

    let last_index = values.len().checked_sub(1)?;
    let low = values.get(last_index / 2)?;
    let high = values.get(values.len() / 2)?;
    Some(own.clamp(*low, *high))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000;
    const MINUTE: i64 = 60_000;

    /// The warnings for nodes whose clocks are off by this many minutes.
    fn warnings(off: &[i64]) -> Vec<String> {
        let stats = |off: &i64| NodeStats {
            wall_ms: Some(NOW.saturating_add_signed(off * MINUTE)),
            ..NodeStats::default()
        };
        let reports = (1..).map(NodeId).zip(off.iter().map(stats)).collect();
        skew_warnings(&BTreeMap::new(), &reports).into_iter().map(|problem| problem.sentence).collect()
    }

    #[test]
    fn the_clock_that_differs_from_the_others_is_named_and_only_that() {
        let warning = |node: u64, what: &str| {
            vec![format!(
                "node {node} (?) has a wrong wall clock: {what} the other nodes' (harmless to data)"
            )]
        };
        assert_eq!(warnings(&[0, 1, 185]), warning(3, "3 h 4 min ahead of"));
        assert_eq!(warnings(&[-185, 1, 0]), warning(1, "3 h 5 min behind"));
        assert_eq!(warnings(&[0, 0, 60 * 24 * 366, 0, 1]), warning(3, "366 d ahead of"));
        // With only two nodes, either clock may be the wrong one.
        assert_eq!(warnings(&[0, 60]).len(), 2);
    }

    #[test]
    fn reports_of_different_age_are_no_difference_of_clocks() {
        for right in [&[][..], &[0], &[0, -1], &[0, 5, 0], &[-1, -1, 0, 0]] {
            assert_eq!(warnings(right), Vec::<String>::new(), "{right:?}");
        }
        // A report without a time is not compared.
        let silent = BTreeMap::from([(NodeId(1), NodeStats::default())]);
        assert_eq!(skew_warnings(&BTreeMap::new(), &silent), []);
    }
}
