//! The one way to keep out what has misbehaved: a node, a member, a disk, a voter or a path.
//!
//! To take it back at once would repeat the harm, and never to take it back would need a person. So it stays out for a *term*, and is
//! then tried again. A *relapse* doubles the term, so that what keeps failing costs ever less. What has been sound for long is *forgiven*.

use crate::{Backoff, Mono};

/// The times of one kind of probation.
#[derive(Clone, Copy, Debug)]
pub struct ProbationRule {
    /// The first term, and the longest.
    pub term: Backoff,
    /// A symptom that comes this long after the end of a term is not a relapse, in milliseconds.
    pub forgiven_after_ms: u64,
}

impl ProbationRule {
    /// The term of a relapse after one of this length. 0 stands for no earlier term.
    pub fn term_after(self, last_term_ms: u64) -> u64 {
        last_term_ms.saturating_mul(2).clamp(self.term.min_ms, self.term.max_ms)
    }

    /// From when a term that has ended at this time no longer counts.
    pub fn forgiven_at(self, term_end: Mono) -> Mono {
        term_end.plus_ms(self.forgiven_after_ms)
    }
}

/// The latest term of one subject. It is kept after its end, to recognise a relapse. The default has never had one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Probation {
    term_ms: u64,
    end: Mono,
}

impl Probation {
    /// Begins a term, which is longer than the last unless that is forgiven.
    pub fn begin(&mut self, now: Mono, rule: ProbationRule) {
        let last_term_ms = if now < rule.forgiven_at(self.end) { self.term_ms } else { 0 };
        self.term_ms = rule.term_after(last_term_ms);
        self.restart(now);
    }

    /// Has the present term count from now, as its symptom lasts.
    pub fn restart(&mut self, now: Mono) {
        self.end = now.plus_ms(self.term_ms);
    }

    /// Moves the end of the present term. A relapse still counts by its full length.
    pub fn set_end(&mut self, end: Mono) {
        self.end = end;
    }

    /// The end of the latest term.
    pub fn end(&self) -> Mono {
        self.end
    }

    /// Whether the subject is to stay out.
    pub fn is_in_force(&self, now: Mono) -> bool {
        now < self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: ProbationRule =
        ProbationRule { term: Backoff { min_ms: 10, max_ms: 50 }, forgiven_after_ms: 100 };

    /// Begins a term so long after the end of the last, and returns its length.
    fn term_after_pause(probation: &mut Probation, pause_ms: u64) -> u64 {
        let now = probation.end().plus_ms(pause_ms);
        assert!(!probation.is_in_force(now));
        probation.begin(now, RULE);
        (0..).find(|ms| !probation.is_in_force(now.plus_ms(*ms))).unwrap()
    }

    #[test]
    fn each_relapse_doubles_the_term_up_to_its_bound_until_it_is_forgiven() {
        let mut probation = Probation::default();
        let terms = [0, 0, 99, 0, 0, 100, 0].map(|pause_ms| term_after_pause(&mut probation, pause_ms));
        assert_eq!(terms, [10, 20, 40, 50, 50, 10, 20]);
    }

    #[test]
    fn a_symptom_that_lasts_is_no_relapse() {
        let mut probation = Probation::default();
        probation.begin(Mono(0), RULE);
        probation.restart(Mono(0).plus_ms(9));

        assert_eq!(probation.end(), Mono(0).plus_ms(19));
        assert_eq!(term_after_pause(&mut probation, 0), 20);
    }
}
