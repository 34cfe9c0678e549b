//! Visits of idle stores: each gets a leader for a moment when it has work of its own, such as lifecycle rules and old uploads.
//!
//! A store's leader says in its record until when it has no work, and every service remembers that. Nothing is stored, so a service
//! visits each store once after its own start. It also does so daily, which covers whatever has changed a store without a leader.

use reactor::Mono;
use std::collections::BTreeMap;
use wire::ImageId;

const DAY_MS: u64 = 86_400_000;
/// The shortest time between two visits. At midnight all stores with lifecycle rules are due.
const PAUSE_MS: u64 = 250;
/// How long a visit waits for a leader.
const WAIT_MS: u64 = 10_000;

/// What the metadata says about a store that is not stopped.
#[derive(Clone, Copy)]
pub(crate) enum Leadership {
    Vacant,
    /// Its leader has no work before this date, in milliseconds. That is 0 if it has some now, or does not say.
    Led {
        work_due_ms: u64,
    },
}

#[derive(Clone, Copy, Default)]
struct Visit {
    due_ms: u64,
    /// The end of the wait for a leader, once the visit has begun.
    waits_until: Option<Mono>,
}

pub(crate) struct Visits {
    retry_ms: u64,
    stores: BTreeMap<ImageId, Visit>,
    next_at: Mono,
}

impl Visits {
    /// `retry_ms` is the pause after a visit that has got no leader.
    pub(crate) fn new(retry_ms: u64) -> Self {
        Self { retry_ms, stores: BTreeMap::new(), next_at: Mono(0) }
    }

    /// Whether a store is to get a leader now.
    pub(crate) fn is_waiting(&self, store: ImageId) -> bool {
        self.stores.get(&store).is_some_and(|visit| visit.waits_until.is_some())
    }

    /// `date_ms` is the cluster's date. Without `has_room` no further visit begins.
    pub(crate) fn step(
        &mut self,
        stores: impl Iterator<Item = (ImageId, Leadership)>,
        now: Mono,
        date_ms: u64,
        has_room: bool,
    ) {
        let before = std::mem::take(&mut self.stores);
        let mut most_overdue = None;

        for (store, leadership) in stores {
            let mut visit = before.get(&store).copied().unwrap_or_default();
            if let Leadership::Led { work_due_ms } = leadership {
                visit = Visit { due_ms: work_due_ms.min(date_ms + DAY_MS), waits_until: None };
            } else if visit.waits_until.is_some_and(|until| now >= until) {
                visit = Visit { due_ms: date_ms + self.retry_ms, waits_until: None };
            } else if visit.waits_until.is_none() && is_due(visit.due_ms, date_ms) {
                most_overdue = most_overdue.into_iter().chain([(visit.due_ms, store)]).min();
            }
            self.stores.insert(store, visit);
        }

        if has_room
            && now >= self.next_at
            && let Some((due_ms, store)) = most_overdue
        {
            self.next_at = now.plus_ms(PAUSE_MS);
            self.stores.insert(store, Visit { due_ms, waits_until: Some(now.plus_ms(WAIT_MS)) });
        }
    }
}

/// Only a date that has jumped back puts a visit off by much more than a day.
fn is_due(due_ms: u64, date_ms: u64) -> bool {
    due_ms <= date_ms || due_ms > date_ms + 2 * DAY_MS
}

#[cfg(test)]
mod tests {
    use super::Leadership::{Led, Vacant};
    use super::*;

    const TODAY_MS: u64 = 1000 * DAY_MS;
    const RETRY_MS: u64 = crate::Bounds::DEFAULT.visit_retry_ms;

    /// Takes a step at this time after the start, and returns the stores that wait.
    fn step(visits: &mut Visits, stores: &[Leadership], after_ms: u64) -> Vec<usize> {
        let numbered = (0..).map(ImageId).zip(stores.iter().copied());
        visits.step(numbered, Mono(0).plus_ms(after_ms), TODAY_MS + after_ms, true);
        (0..stores.len()).filter(|store| visits.is_waiting(ImageId(*store as _))).collect()
    }

    #[test]
    fn a_store_is_visited_when_its_work_is_due_and_otherwise_daily() {
        let mut visits = Visits::new(RETRY_MS);
        let resting = Led { work_due_ms: u64::MAX };
        step(&mut visits, &[resting, Led { work_due_ms: TODAY_MS + 5_000 }], 0);

        assert!(step(&mut visits, &[Vacant, Vacant], 4_999).is_empty());
        assert_eq!(step(&mut visits, &[Vacant, Vacant], 5_000), [1]);
        assert!(step(&mut visits, &[Vacant, resting], 6_000).is_empty());
        assert!(step(&mut visits, &[Vacant, Vacant], DAY_MS - 1).is_empty());
        assert_eq!(step(&mut visits, &[Vacant, Vacant], DAY_MS), [0]);
    }

    #[test]
    fn unknown_stores_take_turns_and_one_without_a_leader_is_tried_again() {
        let mut visits = Visits::new(RETRY_MS);
        assert_eq!(step(&mut visits, &[Vacant, Vacant], 0), [0]);
        assert_eq!(step(&mut visits, &[Vacant, Vacant], PAUSE_MS - 1), [0]);
        assert_eq!(step(&mut visits, &[Vacant, Vacant], PAUSE_MS), [0, 1]);

        assert!(step(&mut visits, &[Vacant, Led { work_due_ms: u64::MAX }], WAIT_MS).is_empty());
        assert_eq!(step(&mut visits, &[Vacant, Vacant], WAIT_MS + RETRY_MS), [0]);
    }

    #[test]
    fn unfinished_work_a_stop_and_a_jump_of_the_date_bring_a_visit() {
        let mut visits = Visits::new(RETRY_MS);
        step(&mut visits, &[Led { work_due_ms: 0 }], 0);
        assert_eq!(step(&mut visits, &[Vacant], 1_000), [0]);

        step(&mut visits, &[Led { work_due_ms: u64::MAX }], 2_000);
        step(&mut visits, &[], 3_000);
        assert_eq!(step(&mut visits, &[Vacant], 4_000), [0]);

        step(&mut visits, &[Led { work_due_ms: u64::MAX }], 5_000);
        visits.step([(ImageId(0), Vacant)].into_iter(), Mono(0).plus_ms(6_000), TODAY_MS - 9 * DAY_MS, true);
        assert!(visits.is_waiting(ImageId(0)));
    }
}
