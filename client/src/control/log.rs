//! Logs when a client loses the node that gives it the map, and when it has another. Failed attempts in between are only counted.

use crate::stall_timer::NS_PER_MS;
use reactor::{CloseReason, Mono, OUTAGE_LOG};
use std::net::SocketAddr;
use thiserror::Error;

/// Why a client closes a connection that has worked.
#[derive(Clone, Copy, Debug, Error)]
pub(super) enum CloseCause {
    #[error("it does not answer")]
    Silent,
    #[error("it brings no answer of the metadata store")]
    NoQuorum,
    #[error("its map is older than this client's")]
    Behind,
    #[error("its messages do not fit this client's map")]
    Inconsistent,
    #[error("it is avoided, or lets a lease run out, and another node answers")]
    BetterNode,
    #[error("the client's key has changed")]
    NewKey,
    #[error("it may belong to another cluster")]
    Foreign,
    #[error("its release is too old")]
    TooOld,
    #[error("a message could not be sent to it")]
    SendFailed,
}

#[derive(Default)]
pub(super) enum ConnectionLog {
    /// No node has answered yet. If none does, the caller gets an error.
    #[default]
    Starting,
    Connected {
        node: SocketAddr,
        /// What to log if this side closes. The link's keepalive does that without giving a cause.
        cause: CloseCause,
    },
    Lost {
        since: Mono,
        failed_attempts: u64,
    },
    /// Another client of this process tells the same story.
    Muted,
}

impl ConnectionLog {
    /// This node serves the client.
    pub(super) fn on_served(&mut self, node: SocketAddr, now: Mono) {
        match *self {
            Self::Connected { .. } | Self::Muted => return,
            Self::Starting => {}
            Self::Lost { since, failed_attempts } => {
                let after_ms = now.since(since) / NS_PER_MS;
                tracing::info!(target: OUTAGE_LOG, after_ms, failed_attempts, "this client follows the map at {node}");
            }
        }
        *self = Self::Connected { node, cause: CloseCause::Silent };
    }

    pub(super) fn on_closing(&mut self, why: CloseCause) {
        if let Self::Connected { cause, .. } = self {
            *cause = why;
        }
    }

    pub(super) fn on_closed(&mut self, reason: CloseReason, now: Mono) {
        match self {
            Self::Starting | Self::Muted => {}
            Self::Lost { failed_attempts, .. } => *failed_attempts += 1,
            Self::Connected { node, cause } => {
                if reason == CloseReason::Local {
                    tracing::info!(target: OUTAGE_LOG, "this client leaves {node}: {cause}");
                } else {
                    tracing::info!(target: OUTAGE_LOG, "this client has lost {node}, which gave it the map: {reason}");
                }
                *self = Self::Lost { since: now, failed_attempts: 0 };
            }
        }
    }
}
