//! Publishes what this node's clients report of their stalled requests and faulty links. Nothing is written while they report none.

use crate::publisher::{PublishContext, Publisher};
use crate::records::put_or_delete;
use crate::server::Server;
use crate::view::View;
use placement::stalls::{ClientMiss, client_stalls_key};
use reactor::Mono;
use wire::control::MetaRequest;

/// How soon the first report is published.
const CHECK_INTERVAL_MS: u64 = 200;
/// The shortest time between two writes, unless the misses of administrators' clients change. Every node receives each write.
const WRITE_INTERVAL_MS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct StallPublisher {
    pub(crate) publisher: Publisher,
    quiet_until: Mono,
}

fn trusted(misses: &[ClientMiss]) -> impl Iterator<Item = &ClientMiss> {
    misses.iter().filter(|miss| miss.reporter.restricted_key.is_none())
}

impl StallPublisher {
    /// The write that is due.
    pub(crate) fn plan(
        &mut self,
        context: PublishContext<'_>,
        server: &mut Server,
        view: &View,
    ) -> Option<MetaRequest> {
        let PublishContext { node, session, now, .. } = context;
        let request = self.publisher.plan(context, CHECK_INTERVAL_MS, || {
            let has_reports = server.expire_stall_reports(now);
            let published = view.troubles().client_stalls().get(&node);
            let published_misses = published.into_iter().flat_map(|record| trusted(&record.misses));
            if now < self.quiet_until && published_misses.eq(trusted(&server.client_misses())) {
                return None;
            }

            let wanted = has_reports.then(|| server.client_stalls());
            Some(put_or_delete(client_stalls_key(node), wanted.as_ref(), session))
        })?;

        self.quiet_until = now.plus_ms(WRITE_INTERVAL_MS);
        Some(request)
    }
}
