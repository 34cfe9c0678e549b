//! The hosts at which the move of a leader has stalled a client before 0.11.0.
//!
//! Such a client reports no misses, and remembers none. So these hosts are kept for as long as the reason for the move is.

use super::Peers;
use placement::stalls::{Blocker, ClientMiss, ClientStall, MissTarget};
use wire::ImageId;

impl Peers {
    /// Notes the leaders that a node's clients cannot reach, unless those clients report misses.
    pub(super) fn note_stranding_hosts(&mut self, stalls: &[ClientStall], misses: &[ClientMiss]) {
        for stall in stalls.iter().filter(|stall| misses.iter().all(|entry| entry.reporter != stall.reporter))
        {
            for volume in &stall.requests.images {
                if let Blocker::UnreachableLeader { address } = stall.requests.blocker
                    && self.leader_addresses.get(volume) == Some(&address)
                    && let Some(host) = self.leader_hosts.get(volume)
                {
                    self.stranding_hosts.insert((*volume, host.clone()));
                }
            }
        }
    }

    /// Forgets a host once no client misses the volume's leader on another one.
    pub(super) fn forget_stranding_hosts(&mut self) {
        let all = &self.misses;
        self.stranding_hosts.retain(|(moved, to)| {
            all.values().flatten().any(|entry| {
                matches!(&entry.miss.target, MissTarget::Leader { volume, host } if volume == moved && host != to)
            })
        });
    }

    pub(crate) fn strands_older_clients(&self, volume: ImageId, host: &str) -> bool {
        self.stranding_hosts.contains(&(volume, host.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::files;
    use placement::stalls::{StalledRequests, client_stalls_key};
    use serde_json::{Value, json};
    use std::net::SocketAddr;
    use wire::control::KeyValue;
    use wire::{NodeId, Revision, SessionId};

    fn put(peers: &mut Peers, key: &str, value: &Value) {
        let item = KeyValue {
            key: key.to_owned(),
            value: value.to_string(),
            mod_revision: Revision(1),
            lease: None,
        };
        peers.apply(key, Some(&item));
    }

    #[test]
    fn the_stall_of_an_older_client_counts_only_against_a_move() {
        let volume = ImageId(2);
        let address: SocketAddr = "192.0.2.2:1".parse().unwrap();
        let [older, newer] = [1, 2].map(|node| client_stalls_key(NodeId(node)));
        let reporter = json!({"address": "192.0.2.9", "host": "", "program": ""});
        let requests = StalledRequests::new(volume, Blocker::UnreachableLeader { address }, 1, 10_000);
        let stalled = json!({"stalls": [{"reporter": reporter, "requests": requests}]});
        let target = MissTarget::Leader { volume, host: "a".to_owned() };
        let miss = json!({"reporter": reporter, "miss": {"target": target, "fault": "silent"}});

        let mut peers = Peers::new(SessionId(1));
        put(&mut peers, &files::leader_key(volume), &json!({"host": "b", "address": address}));
        put(&mut peers, &older, &stalled);
        assert!(!peers.strands_older_clients(volume, "b"));

        put(&mut peers, &newer, &json!({"stalls": [], "misses": [miss]}));
        put(&mut peers, &older, &stalled);
        peers.apply(&older, None);
        assert!(peers.strands_older_clients(volume, "b"));

        peers.apply(&newer, None);
        assert!(!peers.strands_older_clients(volume, "b"));
    }
}
