//! Publishes what this node's clients report of their stalled requests. Nothing is written while they report none.

use crate::core::ControlCore;
use crate::drive::Requester;
use placement::key;
use placement::stalls::client_stalls_key;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use wire::control::{Compare, MetaRequest, Write};

/// How soon the first report is published.
const CHECK_INTERVAL_MS: u64 = 500;
/// The shortest time between two writes, however often clients report. Every node receives each of them.
const WRITE_INTERVAL_MS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct StallPublisher {
    next_check: Mono,
    pub in_flight: bool,
}

impl ControlCore {
    /// The key is written for as long as there are stalls, and deleted for as long as it is there, so no failure needs handling.
    pub(crate) fn publish_client_stalls(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.stall_publisher.next_check || self.stall_publisher.in_flight {
            return;
        }
        self.stall_publisher.next_check = now.plus_ms(CHECK_INTERVAL_MS);

        let has_stalls = self.server.expire_stall_reports(now);
        let node = self.config.node;
        if !has_stalls && !self.view.troubles().client_stalls().contains_key(&node) {
            return;
        }
        self.stall_publisher.next_check = now.plus_ms(WRITE_INTERVAL_MS);

        let key = client_stalls_key(node);
        let lease = self.registrar.session().0;
        let write = if has_stalls {
            let Some(value) = serde_json::to_string(&self.server.client_stalls()).ok().or_bug() else {
                return;
            };
            Write::Put { key, value, lease: Some(lease) }
        } else {
            Write::Delete { key }
        };

        self.stall_publisher.in_flight = true;
        let compares = vec![Compare::Bound { key: key::live(node), lease }];
        self.ask(env, Requester::ClientStalls, MetaRequest::Txn { compares, writes: vec![write] });
    }
}
