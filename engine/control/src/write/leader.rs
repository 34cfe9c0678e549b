//! The parts that write only on the node whose voter leads. Their decisions are in `decide`.

use super::{Answer, NodeState, Part, Tag, Turn};
use crate::config::ControlConfig;
use crate::decide::arbiter::Arbiter;
use crate::decide::director::Director;
use crate::decide::leaps::last_leap;
use crate::decide::reconciler::Reconciler;
use reactor::Mono;

/// The arbiter's request. The director numbers its own from 1.
const VERDICT: Tag = Tag(0);
/// A request about nodes, votes or disks. Those of the cleanup are tagged with their index.
const MEMBERSHIP: Tag = Tag(u64::MAX);

/// Writes the records of PGs, and the verdict on the network. The two depend on each other.
pub(crate) struct Direction {
    pub director: Director,
    pub arbiter: Arbiter,
}

impl Direction {
    pub(super) fn new(config: &ControlConfig) -> Self {
        Self { director: Director::new(config.planted), arbiter: Arbiter::default() }
    }
}

impl Part for Direction {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        if turn.is_first_round {
            self.director.read_reports(&node.view, &|of| node.mirror.report_of(of), now);
            for txn in self.director.plan(&node.view, now) {
                turn.submit_tagged(Tag(txn.batch), txn.request);
            }
        }

        if self.arbiter.is_due(now) && node.mirror.is_ready() {
            let voters = if node.is_leading { turn.route.roster(&node.mirror).voters } else { Vec::new() };
            if let Some(request) =
                self.arbiter.plan(&node.view, &self.director, node.config.node, &voters, now)
            {
                turn.submit_tagged(VERDICT, request);
            }
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        match answer.tag {
            VERDICT => self.arbiter.on_reply(&answer.reply, answer.now),
            Tag(batch) => self.director.on_reply(batch, &answer.reply, answer.now),
        }
    }

    fn on_leadership(&mut self, node: &NodeState, now: Mono) {
        if node.is_leading {
            self.director.lead(&node.view, now);
            self.director.set_last_leap(last_leap(&node.mirror));
        } else {
            self.director.resign();
        }
        self.arbiter.on_leadership_change();
    }
}

/// Writes what the reconciler asks for, and publishes the background work on images.
pub(crate) struct Upkeep {
    pub reconciler: Reconciler,
}

impl Upkeep {
    pub(super) fn new(config: &ControlConfig) -> Self {
        Self { reconciler: Reconciler::new(config.planted, config.meta) }
    }
}

impl Part for Upkeep {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        if !self.reconciler.is_due(turn.now) {
            return;
        }

        let roster = turn.route.roster(&node.mirror);
        let requests = self.reconciler.plan(&node.view, &roster, node.is_leading, turn.now);
        let steps = self.reconciler.plan_retention(&node.view, &node.mirror, turn.now, turn.env.wall());

        for (step, request) in (0..).zip(steps) {
            turn.submit_tagged(Tag(step), request);
        }
        for request in requests {
            turn.submit_tagged(MEMBERSHIP, request);
        }
        publish_jobs(node);
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        match answer.tag {
            MEMBERSHIP => self.reconciler.on_reply(),
            Tag(step) => self.reconciler.on_retention_reply(step as usize, &answer.reply),
        }
    }
}

/// Only the leader's node works on images, and not by unconfirmed records.
fn publish_jobs(node: &NodeState) {
    let may_work = node.is_leading && !node.view.holdings().are_hints();
    let mut jobs = if may_work { crate::problems::jobs(&node.view) } else { Default::default() };
    meta::usage::share_workers(&node.mirror.accounts, &mut jobs);
    node.config.status.set(|status| status.jobs = jobs);
}
