//! Which node to use as the way to the metadata store, and which next. Clients, nodes that do not vote, and voters on a detour all
//! choose by these rules:
//!
//! 1. A node that the owner has found to answer comes first.
//! 2. Otherwise every candidate gets its turn before any gets a second one. Those that should be best may be gone for good.
//! 3. Within such a round the better `Rank` comes first, and then the order of the list, from the present node on.
//! 4. An answer of the store begins a new round.
//!
//! The owner decides when to leave a node, as that depends on what it has at stake: a map, a lease, or transactions in flight.

use std::collections::BTreeSet;
use wire::control::MetaRequest;

/// Any key would do: only the answer matters, and its revision.
const PROBE_PREFIX: &str = "/cluster";

/// A read that shows whether a node is a way to the store. One that is cut off from the leader still answers every ping.
pub fn store_probe() -> MetaRequest {
    MetaRequest::Range { prefix: PROBE_PREFIX.to_owned(), limit: 1 }
}

/// What is known of a candidate, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rank {
    /// Nothing speaks against it.
    Usual,
    /// Its network is faulty.
    Avoided,
    /// It may only know who votes by now.
    LastResort,
}

/// The choice among candidates, which are addresses or whatever else names a node.
#[derive(Debug)]
pub struct VoterChooser<T> {
    /// Each occurs once.
    candidates: Vec<(T, Rank)>,
    /// The candidates that were left in this round.
    tried: BTreeSet<T>,
    /// It need not be a candidate any more.
    current: Option<T>,
    preferred: Option<T>,
}

impl<T> Default for VoterChooser<T> {
    fn default() -> Self {
        Self { candidates: Vec::new(), tried: BTreeSet::new(), current: None, preferred: None }
    }
}

impl<T: Copy + Ord> VoterChooser<T> {
    /// Replaces the candidates, and returns whether they differ. One that is named twice keeps its first place and rank.
    pub fn set_candidates(&mut self, candidates: impl IntoIterator<Item = (T, Rank)>) -> bool {
        let mut seen = BTreeSet::new();
        let distinct = Vec::from_iter(candidates.into_iter().filter(|(node, _)| seen.insert(*node)));

        let differs = distinct != self.candidates;
        self.candidates = distinct;
        differs
    }

    /// The candidates, in the order in which they were given.
    pub fn candidates(&self) -> &[(T, Rank)] {
        &self.candidates
    }

    /// `None` for a node that is not a candidate.
    pub fn rank(&self, node: T) -> Option<Rank> {
        self.candidates.iter().find(|(candidate, _)| *candidate == node).map(|(_, rank)| *rank)
    }

    /// The node to use.
    pub fn current(&self) -> Option<T> {
        self.current.or(self.candidates.first().map(|(node, _)| *node))
    }

    /// Begins at this node. `None` stands for the first candidate.
    pub fn set_current(&mut self, node: Option<T>) {
        self.current = node;
    }

    /// Makes this node the next, because it has answered.
    pub fn prefer(&mut self, node: T) {
        self.preferred = Some(node);
    }

    /// Forgets who has had a turn: the store has answered, or the candidates are others.
    pub fn begin_round(&mut self) {
        self.tried.clear();
    }

    /// All candidates but the current one, in the order in which they are to be tried.
    pub fn others(&self) -> Vec<(T, Rank)> {
        let mut others = self.candidates.clone();
        if let Some(position) = others.iter().position(|(node, _)| Some(*node) == self.current()) {
            others.rotate_left(position);
            others.remove(0);
        }

        others.sort_by_key(|(node, rank)| (self.tried.contains(node), *rank));
        others
    }

    /// Leaves the current node, and returns the next. The only candidate follows itself.
    pub fn advance(&mut self) -> Option<T> {
        let known: BTreeSet<T> = self.candidates.iter().map(|(node, _)| *node).collect();
        self.tried.extend(self.current());
        self.tried.retain(|node| known.contains(node));
        if self.tried == known {
            self.begin_round();
        }

        let next = self.others().first().map(|(node, _)| *node);
        self.current = self.preferred.take().or(next).or(self.current);
        self.current()
    }
}

#[cfg(test)]
mod tests {
    use super::Rank::*;
    use super::*;

    fn chooser(ranks: &[Rank], current: u8) -> VoterChooser<u8> {
        let mut chooser = VoterChooser::default();
        chooser.set_candidates((0..).zip(ranks.iter().copied()));
        chooser.set_current(Some(current));
        chooser
    }

    fn turns(chooser: &mut VoterChooser<u8>, count: usize) -> Vec<u8> {
        (0..count).map(|_| chooser.advance().unwrap()).collect()
    }

    #[test]
    fn every_candidate_gets_a_turn_in_each_round_and_the_better_ones_first() {
        const COUNT: usize = 4;
        let all = [Usual, Avoided, LastResort];

        for case in 0..all.len().pow(COUNT as u32) {
            let ranks: [Rank; COUNT] =
                std::array::from_fn(|at| all[case / all.len().pow(at as u32) % all.len()]);
            for start in 0..COUNT as u8 {
                let mut chooser = chooser(&ranks, start);
                let first = turns(&mut chooser, COUNT - 1);
                assert!(first.is_sorted_by_key(|node| ranks[*node as usize]), "{ranks:?}: {first:?}");
                assert_eq!(BTreeSet::from_iter(first.into_iter().chain([start])).len(), COUNT);
                assert_eq!(BTreeSet::from_iter(turns(&mut chooser, COUNT)).len(), COUNT);
            }
        }
    }

    #[test]
    fn an_answer_begins_a_new_round() {
        let mut chooser = chooser(&[Usual, Usual, Avoided], 0);
        assert_eq!(chooser.advance(), Some(1));
        chooser.begin_round();
        assert_eq!(turns(&mut chooser, 2), [0, 2]);
    }

    #[test]
    fn a_node_that_has_answered_comes_next_once() {
        let mut chooser = chooser(&[Usual, Usual, LastResort], 0);
        chooser.prefer(2);
        assert_eq!(turns(&mut chooser, 2), [2, 1]);
    }

    #[test]
    fn a_node_that_is_no_candidate_any_more_is_left_for_the_best() {
        assert_eq!(turns(&mut chooser(&[Avoided, Usual], 9), 3), [1, 0, 1]);
        assert_eq!(turns(&mut chooser(&[Usual], 9), 2), [0, 0]);
    }
}
