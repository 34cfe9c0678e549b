//! Searches for an order of concurrent operations that respects real time and gives every answer.
//!
//! The search goes depth first, and never visits the same state with the same remaining operations twice.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence, NEVER};
use std::collections::BTreeSet;
use std::fmt::Debug;

const VISITS_MAX: usize = 1_000_000;

/// The sequential specification.
pub trait Model: Clone + Ord + Debug {
    /// An operation with its answer.
    type Op: Debug;

    /// The next state, if this state can give that answer.
    fn apply(&self, op: &Self::Op) -> Option<Self>;
}

/// A prefix of an order. It has all events before `next`, but for those in `skipped`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Prefix<M> {
    next: usize,
    skipped: Vec<usize>,
    state: M,
}

pub fn judge<M: Model>(initial: M, events: &[Event<M::Op>]) -> Checked<Evidence> {
    let mut stack = vec![Prefix { next: 0, skipped: Vec::new(), state: initial.clone() }];
    let mut visited = BTreeSet::new();
    let mut furthest: Option<&Event<M::Op>> = None;
    let mut furthest_state = initial;

    while let Some(prefix) = stack.pop() {
        let remaining = prefix.skipped.iter().copied().chain(prefix.next..events.len());
        let answered = remaining.clone().map(|index| &events[index]).filter(|event| event.end != NEVER);
        let Some(first_to_end) = answered.min_by_key(|event| event.end) else {
            return Ok(super::handovers(events));
        };
        if furthest.is_none_or(|event| event.end < first_to_end.end) {
            furthest = Some(first_to_end);
            furthest_state = prefix.state.clone();
        }

        // The stack yields last what is pushed first. Operations without an answer have mostly had no effect.
        let mut candidates: Vec<_> =
            remaining.take_while(|index| !first_to_end.precedes(&events[*index])).collect();
        candidates.sort_by_key(|index| std::cmp::Reverse(events[*index].end));

        for index in candidates {
            let Some(state) = prefix.state.apply(&events[index].what) else { continue };
            let skipped = prefix.skipped.iter().copied().filter(|it| *it != index).chain(prefix.next..index);
            let longer = Prefix { next: prefix.next.max(index + 1), skipped: skipped.collect(), state };
            if visited.insert(longer.clone()) {
                stack.push(longer);
            }
        }

        if visited.len() > VISITS_MAX {
            return Anomaly::Inconclusive.found(format!("no order was found among {VISITS_MAX} prefixes"));
        }
    }

    let event = furthest.map(ToString::to_string).unwrap_or_default();
    Anomaly::NotLinearizable
        .found(format!("no order gets past {event}; one reaches it with {furthest_state:?}"))
}
