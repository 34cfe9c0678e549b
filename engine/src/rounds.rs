//! The background's rounds and bounds. A primary asks for a turn by joining a round; at the end of each batch the core
//! gives out turns as far as its bounds and the clients' share allow.

use crate::slab::Key;
use placement::Settings;
use reactor::Mono;
use std::collections::VecDeque;

/// PGs that wait for a turn, and what all of them have in flight.
#[derive(Default)]
pub(crate) struct Rounds {
    /// PGs whose own list is being read or swept.
    pub(crate) scans: VecDeque<Key>,
    /// PGs that await newest states.
    pub(crate) divergent: VecDeque<Key>,
    /// Changes in flight that make such a state everybody's.
    pub(crate) deciding: usize,
    pub(crate) recovering: RecoveryRound,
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
    /// When the scrub rate allows the next check.
    pub(crate) scrub_at: Mono,
    /// Blocks of coded objects that wait to be handed over.
    pub(crate) decoded: VecDeque<Key>,
    /// Peers that are to hear of stable versions.
    pub(crate) stable_pending: Vec<usize>,
    /// The slice that had the last turn to move blocks.
    pub(crate) moving: usize,
    /// PGs with a report due.
    pub(crate) reports: Vec<Key>,
    /// The state of some PG may have changed, so `reports` is checked at the end of this batch.
    pub(crate) reports_due: bool,
}

/// PGs with something to recover, in turn.
#[derive(Debug, Default)]
pub(crate) struct RecoveryRound {
    degraded: VecDeque<Key>,
    misplaced: VecDeque<Key>,
}

impl RecoveryRound {
    /// The most urgent queue that has a PG and is not paused.
    pub(crate) fn due(&self, settings: &Settings) -> Option<Urgency> {
        if !settings.norecover && !self.degraded.is_empty() {
            return Some(Urgency::Degraded);
        }
        (!settings.norebalance && !self.misplaced.is_empty()).then_some(Urgency::Misplaced)
    }

    pub(crate) fn queue(&mut self, urgency: Urgency) -> &mut VecDeque<Key> {
        match urgency {
            Urgency::Degraded => &mut self.degraded,
            Urgency::Misplaced => &mut self.misplaced,
        }
    }
}

/// How much a PG needs what it recovers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// Copies are lacking.
    Degraded,
    /// All are there, and some are to be elsewhere.
    Misplaced,
}
