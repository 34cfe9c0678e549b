//! Logs when a client loses the node that gives it the map, and when it has another. Failed attempts in between are only counted.

use crate::stall_timer::NS_PER_MS;
use reactor::{CloseReason, Mono, OUTAGE_LOG};
use std::net::SocketAddr;

#[derive(Default)]
pub(super) enum ConnectionLog {
    /// No node has answered yet. If none does, the caller gets an error.
    #[default]
    Starting,
    Connected(SocketAddr),
    Lost {
        since: Mono,
        failed_attempts: u64,
    },
}

impl ConnectionLog {
    pub(super) fn on_greeted(&mut self, node: SocketAddr, now: Mono) {
        if let Self::Lost { since, failed_attempts } = std::mem::replace(self, Self::Connected(node)) {
            let after_ms = now.since(since) / NS_PER_MS;
            tracing::info!(target: OUTAGE_LOG, after_ms, failed_attempts, "this client follows the map at {node}");
        }
    }

    pub(super) fn on_closed(&mut self, reason: CloseReason, now: Mono) {
        match self {
            Self::Starting => {}
            Self::Lost { failed_attempts, .. } => *failed_attempts += 1,
            Self::Connected(node) => {
                if reason == CloseReason::Local {
                    tracing::info!(target: OUTAGE_LOG, "this client leaves {node}: that node is silent, behind or avoided, or the key has changed");
                } else {
                    tracing::info!(target: OUTAGE_LOG, "this client has lost {node}, which gave it the map: {reason}");
                }
                *self = Self::Lost { since: now, failed_attempts: 0 };
            }
        }
    }
}
