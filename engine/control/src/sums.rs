//! Who gets the reports on PGs, and where the problems and figures come from that follow from them (`meta::sums`).
//!
//! In a large cluster a node that does not vote subscribes without those reports, and asks its voter for the sums when it is scraped.
//! It gets the reports only while a subscriber of its own watches them, or its voter has no sums.
//!
//! # Invariant
//!
//! While the mirror lacks the reports, no subscriber that watches them gets a snapshot, and they are summed only without a lease,
//! when nothing counts that follows from them.

use crate::core::ControlCore;
use crate::drive::{MetaRoute, Requester};
use crate::health::HealthInputs;
use meta::sums::{SUMS_POLL_MS, SumsAnswer, SumsQuery};
use reactor::{Env, Mono, Retry};
use wire::Revision;
use wire::control::{MetaReply, MetaRequest};

/// What a node asks its voter for. The nodes of one voter share its rounds.
const SCRAPE_QUERY: SumsQuery = SumsQuery { revision: Revision(0), age_ms: 5_000 };
/// How long the reports keep coming after they were last needed, in milliseconds.
const LINGER_MS: u64 = 60_000;

#[derive(Default)]
pub(crate) struct SumsClient {
    retry: Retry,
    needs_reports_until: Mono,
}

impl ControlCore {
    fn lacks_pg_reports(&self) -> bool {
        matches!(&self.meta, MetaRoute::Remote(uplink) if uplink.lacks_pg_reports())
    }

    /// Subscribes again when the reports are needed, or no longer.
    pub(crate) fn tick_pg_reports(&mut self, env: &mut dyn Env) {
        let is_separate = self.view.separates_pg_reports();
        self.stats.set_separate_pgs(is_separate);

        let MetaRoute::Remote(uplink) = &mut self.meta else { return };
        if is_separate && self.server.needs_pg_reports() {
            self.sums.needs_reports_until = env.now().plus_ms(LINGER_MS);
        }

        let omits = is_separate && env.now() >= self.sums.needs_reports_until;
        uplink.set_position(self.mirror.history.position());
        uplink.omit_pg_reports(env, omits);
        self.server.lacks_pg_reports |= uplink.lacks_pg_reports();
    }

    /// Serves the subscribers that have waited for the reports. All that has arrived must have been applied.
    pub(crate) fn follow_pg_reports(&mut self) {
        if self.server.lacks_pg_reports && !self.lacks_pg_reports() && self.mirror.is_ready() {
            self.server.lacks_pg_reports = false;
            self.server.queue_awaited_snapshots(&self.mirror, &self.view);
        }
    }

    /// Works on an assessment for one turn, if somebody waits for one.
    pub(crate) fn drive_health(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let has_lease = self.authority_until > now;
        let is_asked = std::mem::take(&mut self.server.wants_sums) && self.health.is_rested(now);
        let is_scraped = !self.scrapes.is_empty();

        if self.server.lacks_pg_reports && has_lease {
            self.health.abandon_round();
            let is_due = self.sums.retry.is_due(now) && now >= self.sums.needs_reports_until;
            if is_scraped && is_due && !self.health.is_reusable(now) {
                let query = MetaRequest::Range { prefix: SCRAPE_QUERY.prefix(), limit: 1 };
                self.sums.retry.started();
                self.submit(env, Requester::Sums, query);
            }
        } else if is_asked || is_scraped || self.health.is_busy() {
            let roster = &self.roster();
            let Self { view, mirror, health, .. } = self;
            health.advance(&HealthInputs {
                view,
                mirror,
                roster,
                has_lease,
                is_asked,
                now,
                wall: env.wall(),
            });
        }
    }

    /// Whether a scrape would get an assessment that is too old.
    pub(crate) fn awaits_assessment(&self, now: Mono) -> bool {
        let asks_voter = self.server.lacks_pg_reports && self.authority_until > now;
        self.health.is_busy() || asks_voter && !self.health.is_reusable(now)
    }

    pub(crate) fn on_sums_reply(&mut self, now: Mono, reply: &MetaReply) {
        self.sums.retry.ended();
        self.sums.retry.schedule(now.plus_ms(SUMS_POLL_MS));

        let MetaReply::Range { items, .. } = reply else { return };
        match SumsAnswer::of(items) {
            SumsAnswer::Ready(assessment) => self.health.adopt(assessment, now.plus_ms(SCRAPE_QUERY.age_ms)),
            SumsAnswer::Pending => {}
            SumsAnswer::Declined => self.sums.needs_reports_until = now.plus_ms(LINGER_MS),
        }
    }
}
