//! The order of the list: the worst first, and each cause directly before its consequences.

use super::{Problem, ProblemKind, Severity};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The longest chain of causes that is followed: a client waits for a pool, which waits for a node, whose rack is down.
const CHAIN_MAX: usize = 8;
/// How many problems an abridged list has.
const SHOWN_MAX: usize = 20;
/// How many problems of one kind are shown before those of all other kinds have a place.
const SHOWN_OF_KIND: usize = 5;

/// Sorts the problems and sets their `cause`. That is the root of the chain, so a cause has no cause itself.
pub(super) fn fold(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by_key(|problem| (Reverse(problem.severity), problem.kind, problem.subject.scope));
    let roots = find_roots(&problems);

    // A group takes the place of its first member, which is its worst.
    let mut places = BTreeMap::new();
    let mut groups: BTreeMap<usize, Vec<Problem>> = BTreeMap::new();
    for (index, (problem, root)) in problems.into_iter().zip(roots).enumerate() {
        let place = *places.entry(root).or_insert(index);
        let group = groups.entry(place).or_default();
        if index == root {
            group.insert(0, problem);
        } else {
            group.push(problem);
        }
    }

    let mut folded = Vec::new();
    for mut group in groups.into_values() {
        for consequence in group.iter_mut().skip(1) {
            consequence.cause = Some(folded.len());
        }
        folded.append(&mut group);
    }
    folded
}

/// For each problem, the index of its first cause, or else its own. A note explains nothing, as it may not be shown.
fn find_roots(problems: &[Problem]) -> Vec<usize> {
    let faults = problems.iter().enumerate().filter(|(_, problem)| problem.severity > Severity::Note);
    let indices: BTreeMap<_, usize> =
        faults.map(|(index, problem)| ((problem.kind, problem.subject.scope), index)).collect();

    let cause_of = |index: &usize| {
        problems.get(*index)?.possible_causes.iter().find_map(|cause| indices.get(cause).copied())
    };
    let root_of =
        |index| std::iter::successors(Some(index), cause_of).take(CHAIN_MAX).last().unwrap_or(index);
    (0..problems.len()).map(root_of).collect()
}

/// The warnings and errors that fit on a screen.
pub struct Abridged<'a> {
    /// In the order of the list. The cause of each is among them.
    pub shown: Vec<&'a Problem>,
    pub omitted: usize,
}

/// Chooses from a folded list so that a thousand problems of one kind do not hide the only one of another.
pub fn abridge(problems: &[Problem]) -> Abridged<'_> {
    let mut counts: BTreeMap<ProblemKind, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (index, problem) in
        problems.iter().enumerate().filter(|(_, problem)| problem.severity > Severity::Note)
    {
        let count = counts.entry(problem.kind).or_default();
        ranked.push((SHOWN_OF_KIND.min(*count), index, problem));
        *count += 1;
    }
    ranked.sort_by_key(|(rank, ..)| *rank);

    let mut shown = BTreeMap::new();
    for &(_, index, problem) in &ranked {
        let unshown_cause = problem.cause.filter(|cause| !shown.contains_key(cause));
        if shown.len() + usize::from(unshown_cause.is_some()) < SHOWN_MAX {
            shown.extend(unshown_cause.and_then(|cause| Some((cause, problems.get(cause)?))));
            shown.insert(index, problem);
        }
    }
    Abridged { omitted: ranked.len() - shown.len(), shown: shown.into_values().collect() }
}

#[cfg(test)]
mod tests {
    use super::ProblemKind::*;
    use super::*;
    use crate::problems::{Scope, Subject};
    use wire::NodeId;

    fn problem(kind: ProblemKind, node: u64) -> Problem {
        Problem::new(kind, Subject::new(Scope::Node(NodeId(node)), ""), "", "")
    }

    #[test]
    fn a_chain_is_folded_under_its_root_which_ranks_as_its_worst_consequence() {
        let scope = Scope::Node(NodeId(1));
        let folded = fold(vec![
            problem(RestoreUnconfirmed, 1),
            problem(PgsNotServing, 1).caused_by(DiskFailed, scope).caused_by(NodeDown, scope),
            problem(NodeDown, 1).caused_by(DomainDown, scope),
            problem(DomainDown, 1),
            problem(VoterDown, 2).caused_by(NodeDown, Scope::Node(NodeId(2))),
        ]);

        assert_eq!(
            Vec::from_iter(folded.iter().map(|problem| (problem.kind, problem.cause))),
            [
                (DomainDown, None),
                (PgsNotServing, Some(0)),
                (NodeDown, Some(0)),
                (RestoreUnconfirmed, None),
                (VoterDown, None)
            ]
        );
    }

    #[test]
    fn an_abridged_list_has_every_kind_and_the_causes_of_what_it_shows() {
        let mut all =
            Vec::from_iter((0..100).flat_map(|id| [problem(LostBlocks, id), problem(NodeDown, id)]));
        let last_node = Scope::Node(NodeId(99));
        all.extend([problem(VoterDown, 99).caused_by(NodeDown, last_node), problem(AccessOpen, 0)]);

        let folded = fold(all);
        let Abridged { shown, omitted } = abridge(&folded);
        assert_eq!((shown.len(), omitted), (20, 181));
        assert_eq!((shown[18].subject.scope, shown[19].kind), (last_node, VoterDown));
    }
}
