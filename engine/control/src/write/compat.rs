//! The clients before 0.6.0 that a node names in its report on a split.
//!
//! Such a client keeps the PG of a request for good. So the split waits while one follows the pool's PGs, and one that asks for them
//! during the pause gets its answer afterwards (`Server::queue_snapshot`).

use super::NodeState;
use crate::periods::OLD_CLIENT_LINGER_MS;
use collections::SortedMap;
use placement::split::{NAMED_MAX, OldClient};
use reactor::Mono;
use wire::PoolId;

/// The older clients that last followed a pool.
struct RecentClients {
    clients: Vec<OldClient>,
    /// Until when they are reported.
    until: Mono,
}

#[derive(Default)]
pub(super) struct OldClients {
    recent: SortedMap<PoolId, RecentClients>,
}

impl OldClients {
    /// Forgets the clients that have been gone for long enough.
    pub(super) fn expire(&mut self, now: Mono) {
        self.recent.retain(|_, recent| now < recent.until);
    }

    /// Notes the older clients that are connected, and returns those to report.
    pub(super) fn update(&mut self, node: &NodeState, pool: PoolId, now: Mono) -> Vec<OldClient> {
        let clients: Vec<OldClient> = node.server.old_clients(&node.mirror, pool).take(NAMED_MAX).collect();
        if !clients.is_empty() {
            self.recent.insert(pool, RecentClients { clients, until: now.plus_ms(OLD_CLIENT_LINGER_MS) });
        }
        self.recent.get(&pool).map(|recent| recent.clients.clone()).unwrap_or_default()
    }
}
