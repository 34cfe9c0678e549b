//! The background's rounds and bounds. A primary asks for a turn by joining a round; at the end of each batch the core
//! gives out turns as far as its bounds and the clients' share allow.

use crate::config::NS_PER_S;
use crate::slab::Key;
use placement::Settings;
use reactor::Mono;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// PGs that wait for a turn, and what all of them have in flight.
#[derive(Default)]
pub(crate) struct Rounds {
    /// PGs with a member that is ready for its next window.
    pub(crate) backfilling: VecDeque<Key>,
    /// PGs that await newest states.
    pub(crate) divergent: VecDeque<Key>,
    /// Changes in flight that make such a state everybody's.
    pub(crate) deciding: usize,
    pub(crate) recovering: RecoveryRound,
    pub(crate) recovery_rate: RateLimit,
    /// Recoveries in flight that no client waits for.
    pub(crate) background_recoveries: usize,
    /// Recoveries that a full store made wait, each behind its PG.
    pub(crate) parked_recoveries: Vec<(Key, Key)>,
    /// PGs with tombstones to purge.
    pub(crate) purging: VecDeque<Key>,
    /// Purges in flight.
    pub(crate) purges: usize,
    /// Deletions of orphans in flight.
    pub(crate) deleting: Vec<Key>,
    /// Recovery has brought an object of a removed image, perhaps after the last pass.
    pub(crate) orphan_returned: bool,
    /// The PG of each scrub that is asked for; only the first one runs.
    pub(crate) scrubbing: VecDeque<Key>,
    pub(crate) scrub_rate: RateLimit,
    /// Blocks of coded objects that wait to be handed over.
    pub(crate) decoded: VecDeque<Key>,
    /// Peers that are to hear of stable versions.
    pub(crate) stable_pending: Vec<usize>,
    /// The slice that had the last turn to move blocks.
    pub(crate) moving: usize,
    /// PGs that have to count what exempt snapshots hold.
    pub(crate) counting: VecDeque<Key>,
    /// PGs with a report due.
    pub(crate) reports: Vec<Key>,
    /// The state of some PG may have changed, so `reports` is checked at the end of this batch.
    pub(crate) reports_due: bool,
}

/// PGs with something to recover, in turn.
#[derive(Debug, Default)]
pub(crate) struct RecoveryRound {
    /// No queue is empty.
    queues: BTreeMap<Urgency, VecDeque<Key>>,
}

impl RecoveryRound {
    /// Takes the first PG of the most urgent queue that is not paused.
    #[inline]
    pub(crate) fn take_due(&mut self, settings: &Settings) -> Option<(Urgency, Key)> {
        if self.queues.is_empty() {
            return None;
        }

        let (&urgency, queue) = self.queues.iter_mut().find(|(urgency, _)| !urgency.is_paused(settings))?;
        let key = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&urgency);
        }
        Some((urgency, key))
    }

    pub(crate) fn push_back(&mut self, urgency: Urgency, key: Key) {
        self.queues.entry(urgency).or_default().push_back(key);
    }

    /// Returns a PG that could not use its turn.
    pub(crate) fn push_front(&mut self, urgency: Urgency, key: Key) {
        self.queues.entry(urgency).or_default().push_front(key);
    }
}

/// Spaces work out so that it keeps to a number of bytes a second.
#[derive(Debug, Default)]
pub(crate) struct RateLimit {
    bytes_per_second: Option<NonZeroU64>,
    /// The last piece, which is paid for at the rate that holds now.
    last_bytes: u64,
    last_at: Mono,
}

impl RateLimit {
    pub(crate) fn set(&mut self, bytes_per_second: Option<NonZeroU64>) {
        self.bytes_per_second = bytes_per_second;
    }

    /// When the next piece may begin.
    pub(crate) fn due_at(&self) -> Mono {
        let Some(rate) = self.bytes_per_second else { return Mono(0) };
        self.last_at.plus_ns(self.last_bytes * NS_PER_S / rate)
    }

    /// A piece begins. Time before `earliest` that was not used is lost.
    pub(crate) fn spend(&mut self, earliest: Mono, bytes: u64) {
        self.last_at = self.due_at().max(earliest);
        self.last_bytes = bytes;
    }
}

/// How much a PG needs what it recovers, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Urgency {
    /// Copies are lacking. It can lose this many more.
    Degraded { spare: u8 },
    /// All are there, and some are to be elsewhere.
    Misplaced,
}

impl Urgency {
    fn is_paused(self, settings: &Settings) -> bool {
        match self {
            Self::Degraded { .. } => settings.norecover,
            Self::Misplaced => settings.norebalance,
        }
    }
}
