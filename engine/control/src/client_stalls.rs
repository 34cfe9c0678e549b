//! Publishes what this node's clients report of their stalled requests. Nothing is written while they report none.

use crate::records::{put_leased, while_live};
use crate::server::Server;
use crate::view::View;
use placement::stalls::client_stalls_key;
use reactor::{Mono, Retry};
use wire::control::{MetaRequest, Write};
use wire::{NodeId, SessionId};

/// How soon the first report is published.
const CHECK_INTERVAL_MS: u64 = 500;
/// The shortest time between two writes, however often clients report. Every node receives each of them.
const WRITE_INTERVAL_MS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct StallPublisher {
    retry: Retry,
}

impl StallPublisher {
    /// The key is written for as long as there are stalls, and deleted for as long as it is there, so no failure needs handling.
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

        let has_stalls = server.expire_stall_reports(now);
        if !has_stalls && !view.troubles().client_stalls().contains_key(&node) {
            return None;
        }
        self.retry.schedule(now.plus_ms(WRITE_INTERVAL_MS));
        self.retry.started();

        let key = client_stalls_key(node);
        let write = if has_stalls {
            put_leased(key, &server.client_stalls(), session)
        } else {
            Write::Delete { key }
        };
        Some(MetaRequest::Txn { compares: vec![while_live(node, session)], writes: vec![write] })
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}
