//! The data path's side of `reach`: which peers keep parts waiting, and how parts get away from faulty ones.

use super::Io;
use crate::map::{ClusterMap, Endpoint};
use crate::part::{Part, PartState};
use crate::peer::{OVERDUE_MS, PeerWait, SLOW_MS};
use reactor::{ConnId, Env};
use std::collections::BTreeSet;
use wire::NodeId;

impl Io {
    /// Where a connection leads, if to a data core.
    pub(crate) fn endpoint_of(&mut self, conn: ConnId) -> Option<Endpoint> {
        self.peers.by_conn(conn).map(|(_, peer)| peer.endpoint())
    }

    /// The peers for which an operation waits or has waited for long. `step_ms` has passed since the last call.
    pub(crate) fn sample_waits(&mut self, step_ms: u64) -> Vec<PeerWait> {
        let mut waits = Vec::new();
        for (_, peer) in self.peers.iter_mut() {
            let oldest = peer.oldest_part().and_then(|part| self.ops.get(self.parts.get(part)?.op));
            let waited_ns = oldest.map_or(0, |op| self.now.since(op.accepted.max(op.not_before)));
            let wait = peer.sample_wait(step_ms, waited_ns);
            if wait.waited_ms >= SLOW_MS {
                waits.push(wait);
            }
        }
        waits
    }

    /// Has these nodes asked only as primaries. If one is silent, the parts that another node could answer are taken back from it,
    /// which takes the end of their connection.
    pub(crate) fn avoid(&mut self, env: &mut dyn Env, map: &ClusterMap, nodes: &BTreeSet<NodeId>) {
        for (index, peer) in self.peers.iter_mut() {
            peer.is_avoided = nodes.contains(&peer.node());

            let has_other_way = |part: &Part| {
                part.peer == index
                    && matches!(part.state, PartState::InFlight { .. })
                    && map.pg(part.pg).peer != index
            };
            if peer.is_avoided
                && peer.silent_ms() >= OVERDUE_MS
                && self.parts.iter().any(|(_, part)| has_other_way(part))
            {
                peer.link.close(env);
            }
        }
    }
}
