//! Publishes what the node has observed of its slices, its primaries and its links.

use super::{Answer, NodeState, Part, Tag, Turn};
use crate::periods::REWRITE_MS;
use crate::records::publish;
use placement::connectivity::{LinkReport, link_report_key};
use reactor::Retry;

/// Writes `/stats/N`. The statistics know which of their parts is due.
pub(super) struct StatsReporter;

impl Part for StatsReporter {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let session = node.registrar.session();
        let node_count = node.view.nodes().len();

        if let Some(request) =
            node.stats.plan(node.config.node, session, node_count, turn.now, turn.env.wall())
        {
            turn.submit_tagged(Tag(session.0), request);
        }
    }

    fn on_reply(&mut self, node: &mut NodeState, answer: &Answer) {
        // A new session writes all statistics again.
        if answer.tag == Tag(node.registrar.session().0) {
            node.stats.on_reply(&answer.reply);
        }
    }
}

/// Writes the node's faulty links, one write at a time. There is no record while all are sound.
#[derive(Default)]
pub(super) struct LinkReporter {
    retry: Retry,
}

impl Part for LinkReporter {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let id = node.config.node;
        let wanted = Some(node.probes.report()).filter(|report| **report != LinkReport::default());
        if node.view.connectivity.reports().get(&id) == wanted || !self.retry.is_due(turn.now) {
            return;
        }

        self.retry.schedule(turn.now.plus_ms(REWRITE_MS));
        self.retry.started();
        turn.submit(publish(link_report_key(id), wanted, id, node.registrar.session()));
    }

    /// The view shows whether the write has succeeded.
    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}
