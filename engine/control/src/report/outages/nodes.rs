//! Nodes that come and go, their failed slices, and their exclusions.

use super::OutageLine::{self, Info, Warning};
use crate::view::View;
use placement::Live;
use placement::connectivity::Exclusion;
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, SessionId, SliceId};

/// What was last seen of a node.
struct KnownNode {
    process: SessionId,
    /// `None` while it is down.
    session: Option<SessionId>,
    is_leaving: bool,
    failed: Vec<SliceId>,
}

#[derive(Default)]
pub(super) struct NodeChanges {
    known: BTreeMap<NodeId, KnownNode>,
    excluded: BTreeSet<NodeId>,
    out: BTreeSet<NodeId>,
}

/// A node for people. Its host's name is quoted, as anything may stand in it.
fn named(view: &View, node: NodeId) -> String {
    match view.nodes().get(&node) {
        Some(record) => format!("node {node} on {:?}", record.host),
        None => format!("node {node}"),
    }
}

fn arrival_cause(before: Option<&KnownNode>, live: &Live) -> &'static str {
    match before {
        Some(before) if before.process == live.process() => "it had lost its lease, and has registered again",
        Some(_) => "it has been restarted",
        None => "it has registered",
    }
}

fn exclusion_cause(exclusion: &Exclusion) -> String {
    match exclusion.evidence.links.first() {
        Some(link) if exclusion.lost_leases == 0 => format!(
            "the link from node {} to node {} {} (faulty links: {})",
            link.reporter, link.peer, link.fault, exclusion.evidence.link_count
        ),
        None if exclusion.lost_leases == 0 => {
            format!("it has {} faulty links", exclusion.evidence.link_count)
        }
        _ => format!("it has lost its lease {} times", exclusion.lost_leases),
    }
}

impl NodeChanges {
    /// Follows a change of `/live/N`.
    pub(super) fn follow_live(&mut self, view: &View, node: NodeId) -> Vec<OutageLine> {
        let name = || named(view, node);
        let Some(live) = view.live().get(&node) else {
            let Some(known) = self.known.get_mut(&node) else { return Vec::new() };
            return match known.session.take() {
                Some(_) if known.is_leaving => {
                    vec![Info(format!("{} is down: it has stopped cleanly", name()))]
                }
                Some(_) => vec![Warning(format!("{} is down: its lease has ended", name()))],
                None => Vec::new(),
            };
        };

        let mut lines = Vec::new();
        let before = self.known.get(&node);
        let same_session = before.filter(|before| before.session == Some(live.session));
        if same_session.is_none() {
            lines.push(Info(format!("{} is up: {}", name(), arrival_cause(before, live))));
        }
        if live.leaving && !same_session.is_some_and(|before| before.is_leaving) {
            lines.push(Info(format!("{} is stopping", name())));
        }

        let is_new = |slice: &&SliceId| same_session.is_none_or(|before| !before.failed.contains(slice));
        let failed = Vec::from_iter(live.failed.iter().filter(is_new).map(SliceId::to_string));
        if !failed.is_empty() {
            lines.push(Warning(format!(
                "{} has given up slices: {}. Its own log says why",
                name(),
                failed.join(", ")
            )));
        }

        let known = KnownNode {
            process: live.process(),
            session: Some(live.session),
            is_leaving: live.leaving,
            failed: live.failed.clone(),
        };
        self.known.insert(node, known);
        lines
    }

    /// Follows who is excluded, and who is marked out. It costs nothing while nobody is.
    pub(super) fn follow_standing(&mut self, view: &View) -> Vec<OutageLine> {
        if self.known.len() > view.nodes().len() {
            self.known.retain(|node, known| known.session.is_some() || view.nodes().contains_key(node));
        }

        let mut lines = self.follow_exclusions(view);
        lines.extend(self.follow_marks(view));
        lines
    }

    fn follow_exclusions(&mut self, view: &View) -> Vec<OutageLine> {
        let verdict = view.connectivity.verdict();
        if self.excluded.iter().eq(verdict.excluded.keys()) {
            return Vec::new();
        }

        let mut lines = Vec::new();
        for (node, exclusion) in verdict.excluded.iter().filter(|(node, _)| !self.excluded.contains(node)) {
            lines.push(Warning(format!(
                "{} is excluded: {}",
                named(view, *node),
                exclusion_cause(exclusion)
            )));
        }

        for node in self.excluded.iter().filter(|node| !verdict.excluded.contains_key(node)) {
            let cause = match view.live().get(node) {
                None => "it is down",
                Some(_) if verdict.returned.contains_key(node) => "its probation is over",
                Some(_) => "the faults are no longer taken for its own, or it has been restarted",
            };
            lines.push(Info(format!("{} is no longer excluded: {cause}", named(view, *node))));
        }

        self.excluded = verdict.excluded.keys().copied().collect();
        lines
    }

    fn follow_marks(&mut self, view: &View) -> Vec<OutageLine> {
        if self.out == *view.out() {
            return Vec::new();
        }

        let mut lines = Vec::new();
        for node in view.out().difference(&self.out) {
            let absence = if view.live().contains_key(node) { "excluded" } else { "down" };
            let name = named(view, *node);
            lines.push(Warning(format!(
                "{name} is marked out, and its copies move: it has been {absence} for too long"
            )));
        }

        for node in self.out.difference(view.out()) {
            let cause = if view.nodes().contains_key(node) { "it is back" } else { "it has been forgotten" };
            lines.push(Info(format!("{} is no longer marked out: {cause}", named(view, *node))));
        }

        self.out.clone_from(view.out());
        lines
    }
}
