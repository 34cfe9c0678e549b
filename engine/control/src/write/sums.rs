//! Who gets the reports on PGs, and where the problems and figures come from that follow from them (`meta::sums`).
//!
//! A node that does not vote subscribes without those reports, and asks its voter for the sums when it is scraped.
//! It gets the reports only while a subscriber of its own watches them, or its voter declines to answer.
//!
//! # Invariant
//!
//! While the mirror lacks the reports, no subscriber that watches them gets a snapshot, and they are summed only without a lease,
//! when nothing counts that follows from them.

use super::{Answer, NodeState, Part, Turn};
use crate::observe::health::{HealthInputs, HealthMonitor, by_cost};
use crate::periods::{ASSESSMENT_REUSE_MS, PG_REPORTS_LINGER_MS, SUMS_AGE_MIN_MS};
use crate::route::MetaRoute;
use crate::thresholds::Thresholds;
use meta::sums::{SUMS_POLL_MS, SumsAnswer, SumsReader};
use reactor::{Env, Mono, Retry};
use wire::Revision;
use wire::control::{MetaReply, MetaRequest};

#[derive(Default)]
pub(crate) struct Sums {
    pub health: HealthMonitor,
    /// A request for the metrics waits.
    pub is_scraped: bool,
    reader: SumsReader,
    retry: Retry,
    needs_reports_until: Mono,
}

/// Whether the node gets its sums from its voter.
fn asks_voter(node: &NodeState, now: Mono) -> bool {
    node.server.lacks_pg_reports && node.has_lease(now)
}

/// How old the sums may be that a node gets, and for how long it then uses them. The nodes of one voter thus share its rounds.
fn age_ms(node: &NodeState) -> u64 {
    by_cost(ASSESSMENT_REUSE_MS / 2, &node.view).max(SUMS_AGE_MIN_MS)
}

impl Sums {
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self { health: HealthMonitor::new(thresholds), ..Self::default() }
    }

    /// Subscribes again when the reports are needed, or no longer.
    pub(crate) fn on_tick(&mut self, env: &mut dyn Env, node: &mut NodeState, route: &mut MetaRoute) {
        let Some(uplink) = route.uplink_mut() else { return };
        if node.server.needs_pg_reports() {
            self.needs_reports_until = env.now().plus_ms(PG_REPORTS_LINGER_MS);
        }

        let omits = env.now() >= self.needs_reports_until;
        uplink.set_position(node.mirror.history.position());
        uplink.omit_pg_reports(env, omits);
        node.server.lacks_pg_reports |= uplink.lacks_pg_reports();
    }

    /// Works on an assessment for one turn, if somebody waits for one.
    pub(crate) fn assess(&mut self, env: &dyn Env, node: &mut NodeState, route: &MetaRoute) {
        let now = env.now();
        let is_asked = std::mem::take(&mut node.server.wants_sums) && self.health.is_rested(now);

        if asks_voter(node, now) {
            self.health.abandon_round();
        } else if is_asked || self.is_scraped || self.health.is_busy() {
            self.health.advance(&HealthInputs {
                view: &node.view,
                mirror: &node.mirror,
                roster: &route.roster(&node.mirror),
                has_lease: node.has_lease(now),
                is_asked,
                now,
                wall: env.wall(),
            });
        }
    }

    /// Whether a scrape would get an assessment that is too old.
    pub(crate) fn is_pending(&self, node: &NodeState, now: Mono) -> bool {
        self.health.is_busy() || asks_voter(node, now) && !self.health.is_reusable(now)
    }
}

impl Part for Sums {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_due = self.retry.is_due(now) && now >= self.needs_reports_until;

        if self.is_scraped && is_due && asks_voter(node, now) && !self.health.is_reusable(now) {
            self.retry.started();
            turn.submit(MetaRequest::Range {
                prefix: self.reader.prefix(Revision(0), age_ms(node)),
                limit: 1,
            });
        }
    }

    fn on_reply(&mut self, node: &mut NodeState, answer: &Answer) {
        let now = answer.now;
        self.retry.ended();
        self.retry.schedule(now.plus_ms(SUMS_POLL_MS));

        let MetaReply::Range { items, .. } = &answer.reply else { return };
        match self.reader.take(items) {
            SumsAnswer::Ready(assessment) => self.health.adopt(*assessment, now.plus_ms(age_ms(node))),
            SumsAnswer::Partial | SumsAnswer::Pending => {}
            SumsAnswer::Declined => self.needs_reports_until = now.plus_ms(PG_REPORTS_LINGER_MS),
        }
    }
}
