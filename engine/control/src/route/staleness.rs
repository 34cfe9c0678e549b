//! Notices that the map does not arrive although the store answers, as behind a port that drops large packets.
//!
//! Others wait for every live node to see their changes. So a node with a *stale* map stops renewing its lease, and sends its
//! subscribers to other nodes. A map that arrives slowly is not stale, and neither is that of a cluster without a quorum.

use crate::periods::STALE_AFTER_MS;

#[derive(Default)]
pub(crate) struct Staleness {
    /// For how long the loop has run since a newer revision was known, while nothing has arrived.
    behind_ms: Option<u64>,
}

impl Staleness {
    /// A read has shown a revision that the mirror lacks.
    pub(crate) fn on_newer_revision(&mut self) {
        self.behind_ms.get_or_insert(0);
    }

    /// Something of the map has arrived, or its source has nothing more to send.
    pub(crate) fn on_progress(&mut self) {
        if self.is_stale() {
            tracing::warn!("the map arrives again");
        }
        self.behind_ms = None;
    }

    pub(crate) fn on_tick(&mut self, ran_ms: u64) {
        let was_stale = self.is_stale();
        if let Some(behind_ms) = &mut self.behind_ms {
            *behind_ms += ran_ms;
        }

        if self.is_stale() && !was_stale {
            tracing::error!(
                "the voters answer, but the map does not arrive: this node gives up its lease. Check its network and MTU"
            );
        }
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.behind_ms >= Some(STALE_AFTER_MS)
    }
}
