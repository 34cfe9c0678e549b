//! Nodes that refuse clients, or even their peers, because they have too many connections.

use super::{Facts, Problem, ProblemKind, Subject};
use crate::names::node_name;
use placement::LimitMet;

const FEWER_CLIENTS: &str = "run fewer client threads; `drystone status --links` lists the connections";
pub(super) const MORE_FILES: &str =
    "raise LimitNOFILE= in the node's unit, and the limit of its running process with prlimit";

pub(super) fn check(&Facts { view, reports, .. }: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (&node, stats) in &reports.0 {
        let (limit, remedy) = match stats.limit_met {
            Some(LimitMet::OpenFiles { limit }) => (format!("its limit of {limit} open files"), MORE_FILES),
            Some(LimitMet::Connections { limit }) => {
                (format!("the limit of {limit} on one core"), FEWER_CLIENTS)
            }
            Some(LimitMet::Other) => ("a limit that its log names".to_owned(), FEWER_CLIENTS),
            None => continue,
        };

        let name = node_name(view, node);
        let effect = if view.connectivity.lacks_descriptors(node) {
            "has run out of file descriptors"
        } else {
            "refuses further clients"
        };
        let sentence = format!("{name} {effect}: it has too many connections for {limit}");
        problems.push(Problem::new(
            ProblemKind::ConnectionLimit,
            Subject::node(view, node),
            sentence,
            remedy,
        ));
    }
    problems
}
