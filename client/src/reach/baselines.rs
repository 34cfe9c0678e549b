//! The lowest round-trip time that a new connection to each node has had. A node may be far away by design, so a path is late only
//! in comparison with that.

use reactor::{ConnId, Env};
use std::collections::BTreeMap;
use std::net::IpAddr;

const NS_PER_US: u64 = 1_000;
/// More than a cluster has. Beyond that they are learned again.
const HOSTS_MAX: usize = 4_096;

/// In microseconds. They outlast a node's restart, which must not turn a fault into distance.
#[derive(Default)]
pub(crate) struct Baselines(BTreeMap<IpAddr, u32>);

impl Baselines {
    pub(crate) fn on_connected(&mut self, env: &dyn Env, conn: ConnId, ip: IpAddr) {
        let measured_us = env.delivery(conn).map(|sent| sent.min_round_trip_us);
        let Some(round_trip_us @ 1..) = measured_us else { return };

        if self.0.len() >= HOSTS_MAX {
            self.0.clear();
        }
        let baseline_us = self.0.entry(ip).or_insert(round_trip_us);
        *baseline_us = round_trip_us.min(*baseline_us);
    }

    /// A leader shares that of the node on its host. It is zero for any other address.
    pub(super) fn round_trip_ns(&self, ip: IpAddr) -> u64 {
        self.0.get(&ip).map_or(0, |baseline_us| u64::from(*baseline_us) * NS_PER_US)
    }
}
