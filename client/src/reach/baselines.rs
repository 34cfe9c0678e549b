//! The lowest round-trip time that a new connection to each node has had. A node may be far away by design, so a path is late only
//! in comparison with that.

use crate::map::{ClusterMap, Endpoint};
use reactor::{ConnId, Env};
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::{NodeId, SessionId};

const NS_PER_US: u64 = 1_000;

struct Baseline {
    session: SessionId,
    ip: IpAddr,
    round_trip_us: u32,
}

/// At most one for each live node.
#[derive(Default)]
pub(crate) struct Baselines(BTreeMap<NodeId, Baseline>);

impl Baselines {
    pub(crate) fn on_connected(&mut self, env: &dyn Env, map: &ClusterMap, conn: ConnId, to: Endpoint) {
        // A node that comes back may have been moved.
        self.0.retain(|node, baseline| map.session_of(*node) == Some(baseline.session));

        let Some(session) = map.session_of(to.node) else { return };
        let measured_us = env.delivery(conn).map(|sent| sent.min_round_trip_us);
        let Some(round_trip_us @ 1..) = measured_us else { return };

        let baseline = self.0.entry(to.node).or_insert(Baseline { session, ip: to.addr.ip(), round_trip_us });
        baseline.round_trip_us = baseline.round_trip_us.min(round_trip_us);
    }

    /// A leader shares that of the node on its host. It is zero for any other address.
    pub(super) fn round_trip_ns(&self, ip: IpAddr) -> u64 {
        let on_host = self.0.values().filter(|baseline| baseline.ip == ip);
        on_host.map(|baseline| u64::from(baseline.round_trip_us) * NS_PER_US).min().unwrap_or(0)
    }
}
