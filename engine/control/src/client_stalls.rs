//! Publishes what this node's clients report of their stalled requests and faulty links. Nothing is written while they report none.

use crate::records::publish;
use crate::server::Server;
use crate::view::View;
use placement::stalls::{ClientMiss, client_stalls_key};
use reactor::{Mono, Retry};
use wire::control::MetaRequest;
use wire::{NodeId, SessionId};

/// How soon the first report is published.
const CHECK_INTERVAL_MS: u64 = 200;
/// The shortest time between two writes, unless the misses of administrators' clients change. Every node receives each write.
const WRITE_INTERVAL_MS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct StallPublisher {
    retry: Retry,
    quiet_until: Mono,
}

fn trusted(misses: &[ClientMiss]) -> impl Iterator<Item = &ClientMiss> {
    misses.iter().filter(|miss| miss.reporter.restricted_key.is_none())
}

impl StallPublisher {
    /// The key is written for as long as it differs from the reports, so no failure needs handling.
    pub(crate) fn plan(
        &mut self,
        server: &mut Server,
        view: &View,
        node: NodeId,
        session: SessionId,
        now: Mono,
    ) -> Option<MetaRequest> {
        if !self.retry.is_due(now) {
            return None;
        }
        self.retry.schedule(now.plus_ms(CHECK_INTERVAL_MS));

        let has_reports = server.expire_stall_reports(now);
        let published = view.troubles().client_stalls().get(&node);
        let published_misses = published.into_iter().flat_map(|record| trusted(&record.misses));
        if now < self.quiet_until && published_misses.eq(trusted(&server.client_misses())) {
            return None;
        }

        let wanted = has_reports.then(|| server.client_stalls());
        if wanted.as_ref() == published {
            return None;
        }
        self.quiet_until = now.plus_ms(WRITE_INTERVAL_MS);
        self.retry.started();

        Some(publish(client_stalls_key(node), wanted.as_ref(), node, session))
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}
