//! The nodes' reports of faulty links, and the leader's verdict: a part of the `View`.

use super::{id_after, parse, set};
use placement::connectivity::{LINK_REPORTS, LinkFault, LinkReport, NETWORK_VERDICT, NetworkVerdict};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue};
use wire::{NodeId, Revision};

/// The records of `placement::connectivity`, parsed.
#[derive(Debug, Default)]
pub struct Connectivity {
    reports: BTreeMap<NodeId, LinkReport>,
    verdict: NetworkVerdict,
    verdict_revision: Revision,
    generation: u64,
}

impl Connectivity {
    /// Applies the change of a key. Returns whether it belongs here.
    pub(super) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> bool {
        if let Some(node) = id_after(name, LINK_REPORTS) {
            set(&mut self.reports, node, item.and_then(parse));
        } else if name == NETWORK_VERDICT {
            self.verdict = item.and_then(parse).unwrap_or_default();
            self.verdict_revision = item.map_or(Revision(0), |item| item.mod_revision);
        } else {
            return false;
        }

        self.generation += 1;
        true
    }

    /// The reports, by their authors.
    pub fn reports(&self) -> &BTreeMap<NodeId, LinkReport> {
        &self.reports
    }

    /// It is empty in a sound cluster.
    pub fn verdict(&self) -> &NetworkVerdict {
        &self.verdict
    }

    /// Holds until somebody writes the verdict.
    pub fn verdict_unchanged(&self) -> Compare {
        Compare::ModRevision { key: NETWORK_VERDICT.to_owned(), revision: self.verdict_revision }
    }

    /// Grows with each change of a report or the verdict.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn is_excluded(&self, node: NodeId) -> bool {
        self.verdict.excluded.contains_key(&node)
    }

    pub fn lacks_descriptors(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| report.lacks_descriptors)
    }

    /// The worse of what the two ends report of their link.
    pub fn fault_between(&self, one: NodeId, other: NodeId) -> Option<LinkFault> {
        let reported = |reporter, peer| Some(self.reports.get(&reporter)?.peers.get(&peer)?.fault);
        reported(one, other).max(reported(other, one))
    }
}
