//! The log from which an outage can be understood. It follows the map, so every node has the same story, whoever has decided.
//!
//! # Invariants
//!
//! - Only a change of the map is logged. So an idle cluster writes nothing, and neither does a node that catches up after its start.
//! - The lines of one `LOG_SUMMARY_MS` do not grow with the number of PGs or images.

mod epochs;
mod holds;
mod nodes;
#[cfg(test)]
mod tests;

use crate::observe::mirror::Mirror;
use crate::periods::LOG_SUMMARY_MS;
use crate::view::{View, ViewChange};
use epochs::PgChanges;
use holds::HoldChanges;
use nodes::NodeChanges;
use reactor::{Mono, OUTAGE_LOG};
use wire::control::Change;

/// A line of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum OutageLine {
    /// Something has failed.
    Warning(String),
    Info(String),
}

impl OutageLine {
    pub(crate) fn write(&self) {
        match self {
            Self::Warning(text) => tracing::warn!(target: OUTAGE_LOG, "{text}"),
            Self::Info(text) => tracing::info!(target: OUTAGE_LOG, "{text}"),
        }
    }
}

#[derive(Default)]
pub(crate) struct OutageLog {
    /// The node has had a whole and current map, so that what follows is news.
    has_map: bool,
    nodes: NodeChanges,
    pgs: PgChanges,
    holds: HoldChanges,
    /// When the sums are to be logged.
    summary_due: Option<Mono>,
    lines: Vec<OutageLine>,
}

impl OutageLog {
    /// Takes some changes of one revision, before the mirror has them.
    pub(crate) fn before_changes(&mut self, mirror: &Mirror, view: &View, changes: &[Change], now: Mono) {
        if self.has_map && self.holds.add(mirror, view, changes, &mut self.lines) {
            self.begin_summary(now);
        }
    }

    pub(crate) fn on_view_change(&mut self, view: &View, change: ViewChange, now: Mono) {
        match change {
            ViewChange::Live { node, .. } => {
                let lines = self.nodes.follow_live(view, node);
                self.add_cause(lines);
            }
            ViewChange::Pg(pg) if self.has_map && self.pgs.add(view, pg) => self.begin_summary(now),
            _ => {}
        }
    }

    /// The view has all of a revision. Until the node is registered, that may be an old one from its own disk.
    pub(crate) fn on_revision(&mut self, view: &View, is_registered: bool) {
        let lines = self.nodes.follow_standing(view);
        self.add_cause(lines);
        self.has_map |= is_registered;
    }

    /// The lines that are due.
    pub(crate) fn take_lines(&mut self, now: Mono) -> Vec<OutageLine> {
        if self.summary_due.take_if(|due| now >= *due).is_some() {
            self.lines.extend(self.pgs.take_summary());
            self.lines.extend(self.holds.take_summary());
        }
        std::mem::take(&mut self.lines)
    }

    fn begin_summary(&mut self, now: Mono) {
        self.summary_due.get_or_insert(now.plus_ms(LOG_SUMMARY_MS));
    }

    /// What has become of the PGs so far is logged first, since these lines are not its cause.
    fn add_cause(&mut self, lines: Vec<OutageLine>) {
        if self.has_map && !lines.is_empty() {
            self.lines.extend(self.pgs.take_summary());
            self.lines.extend(lines);
        }
    }
}
