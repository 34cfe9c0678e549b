//! Resetting the connections of the service address's former holders.
//!
//! A client whose request was acknowledged sends nothing more, so it never learns that the holder's host has died. Each holder
//! therefore records its connections in the metadata, and the next one sends each a *tickle*: an ACK outside the window. The client
//! answers that, and the kernel, which does not know the connection, resets it. A live connection takes no harm from a tickle.
//!
//! Invariant: a holder reads the record before it writes it, and keeps what it has inherited there until its last round of tickles.

use crate::Ticket;
use placement::files::CONNECTIONS;
use reactor::{Backoff, Mono};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use wire::control::{MetaReply, MetaRequest, Write};

/// All holders share this lease. It fences nothing, and only keeps the record off the disks.
const RECORD_LEASE: u64 = u64::from_be_bytes(*b"tickles!");
/// The record outlasts the reboot of the only service's host.
const RECORD_TTL_MS: u64 = 600_000;
/// How often the lease is renewed and the record is read back. It is lost if all voters restart.
const REFRESH_MS: u64 = 10_000;
/// How often the connections are listed, and failed requests are repeated.
const SCAN_MS: u64 = 500;
/// Every node gets each version of the record, so a large one is written less often.
const WRITTEN_BYTES_PER_MS: u64 = 32;

/// The bound of the record. It has room for the 11,024 connections of NFS and S3 from 1,000 hosts with the longest addresses.
const RECORD_BYTES_MAX: usize = 120 << 10;
/// The most that a client's port adds to the record.
const PORT_BYTES: usize = "65535,".len();
/// The most that a host adds beside its address.
const HOST_BYTES: usize = r#""65535":{"":[]},"#.len();

/// Tickles can be lost, and clients can be slow to learn the new holder's MAC address. The rounds span about two minutes.
const ROUNDS: u32 = 10;
const ROUND_PAUSE: Backoff = Backoff { min_ms: 500, max_ms: 30_000 };
/// This keeps a step far shorter than the service's lease.
const STEP_TICKLES_MAX: usize = 512;

/// A TCP connection to the service address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Connection {
    pub server_port: u16,
    pub client: SocketAddr,
}

/// The clients' ports, by the server's port and the client's address.
type ConnectionRecord = BTreeMap<u16, BTreeMap<IpAddr, BTreeSet<u16>>>;

/// What [`Tickles`] does to the world.
pub trait TickleHost {
    /// Sends a request to the metadata. Its outcome goes to [`Tickles::on_reply`].
    fn send_request(&mut self, request: MetaRequest) -> Ticket;
    /// The connections that this host has at the address, or `None` if they cannot be listed.
    fn list_connections(&mut self) -> Option<Vec<Connection>>;
    fn send_tickle(&mut self, connection: Connection);
}

/// Beyond the bound, connections to the busiest port are left out, so that a crowd at S3 does not displace NFS.
fn build_record(mut connections: Vec<Connection>) -> ConnectionRecord {
    let mut counts: BTreeMap<u16, usize> = BTreeMap::new();
    for connection in &connections {
        *counts.entry(connection.server_port).or_default() += 1;
    }
    connections.sort_by_key(|connection| counts.get(&connection.server_port));

    let mut record = ConnectionRecord::new();
    let mut bytes = 0;
    for Connection { server_port, client } in connections {
        bytes += PORT_BYTES;
        if !record.get(&server_port).is_some_and(|hosts| hosts.contains_key(&client.ip())) {
            bytes += HOST_BYTES + client.ip().to_string().len();
        }
        if bytes > RECORD_BYTES_MAX {
            break;
        }
        record.entry(server_port).or_default().entry(client.ip()).or_default().insert(client.port());
    }
    record
}

fn connections_of(record: &ConnectionRecord) -> Vec<Connection> {
    let mut connections = Vec::new();
    for (&server_port, hosts) in record {
        for (&ip, ports) in hosts {
            connections
                .extend(ports.iter().map(|&port| Connection { server_port, client: (ip, port).into() }));
        }
    }
    connections
}

/// The request that is in flight, or comes next.
#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Renew,
    Read,
    Write,
}

/// The state of one tenure of the address.
#[derive(Default)]
pub struct Tickles {
    phase: Phase,
    in_flight: Option<Ticket>,
    request_at: Mono,
    refresh_at: Mono,
    /// The record as it was last read or written.
    stored: ConnectionRecord,
    /// The connections of former holders. This is `None` until the record has been read.
    inherited: Option<Vec<Connection>>,
    /// The rest of the present round.
    unsent: Vec<Connection>,
    rounds: u32,
    round_at: Mono,
}

impl Tickles {
    /// Takes the outcome of any request; `None` is a failure.
    pub fn on_reply(&mut self, now: Mono, ticket: Ticket, reply: Option<&MetaReply>) {
        if self.in_flight.take_if(|own| *own == ticket).is_none() {
            return;
        }

        match reply {
            Some(MetaReply::Lease { .. }) => self.phase = Phase::Read,
            Some(MetaReply::Range { items, .. }) => {
                // A record that this release cannot read counts as absent.
                let record = items.first().and_then(|item| serde_json::from_str(&item.value).ok());
                self.stored = record.unwrap_or_default();
                self.inherited.get_or_insert_with(|| connections_of(&self.stored));
                self.refresh_at = now.plus_ms(REFRESH_MS);
                self.phase = Phase::Write;
            }
            Some(MetaReply::Applied { .. }) => {}
            _ => {
                self.request_at = self.request_at.max(now.plus_ms(SCAN_MS));
                self.phase = Phase::Renew;
            }
        }
    }

    /// Does what is due. The address must be on this host.
    pub fn step(&mut self, now: Mono, host: &mut dyn TickleHost) {
        self.send_tickles(now, host);

        if self.in_flight.is_none() && self.request_at <= now {
            self.in_flight = self.next_request(now, host).map(|request| host.send_request(request));
        }
    }

    fn send_tickles(&mut self, now: Mono, host: &mut dyn TickleHost) {
        let Some(inherited) = &mut self.inherited else { return };
        if self.unsent.is_empty() && self.rounds == ROUNDS {
            inherited.clear();
        } else if self.unsent.is_empty() && self.round_at <= now {
            self.unsent.clone_from(inherited);
            self.round_at = now.plus_ms(ROUND_PAUSE.pause_ms(self.rounds));
            self.rounds += 1;
        }

        for connection in self.unsent.drain(..self.unsent.len().min(STEP_TICKLES_MAX)) {
            host.send_tickle(connection);
        }
    }

    fn next_request(&mut self, now: Mono, host: &mut dyn TickleHost) -> Option<MetaRequest> {
        match self.phase {
            Phase::Read => Some(MetaRequest::Range { prefix: CONNECTIONS.to_owned(), limit: 1 }),
            Phase::Write if now < self.refresh_at => self.update_record(now, host),
            Phase::Write | Phase::Renew => {
                Some(MetaRequest::LeaseKeep { lease: RECORD_LEASE, ttl_ms: RECORD_TTL_MS })
            }
        }
    }

    fn update_record(&mut self, now: Mono, host: &mut dyn TickleHost) -> Option<MetaRequest> {
        self.request_at = now.plus_ms(SCAN_MS);

        let mut connections = host.list_connections()?;
        connections.extend(self.inherited.iter().flatten());
        let record = build_record(connections);
        if record == self.stored {
            return None;
        }

        let value = serde_json::json!(record).to_string();
        self.stored = record;
        self.request_at = now.plus_ms(SCAN_MS.max(value.len() as u64 / WRITTEN_BYTES_PER_MS));

        let write = Write::Put { key: CONNECTIONS.to_owned(), value, lease: Some(RECORD_LEASE) };
        Some(MetaRequest::Txn { compares: Vec::new(), writes: vec![write] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;

    fn crowd(server_port: u16, hosts: u16, count: u16) -> Vec<Connection> {
        let address = |index: u16| Ipv6Addr::from_bits(u128::MAX - u128::from(index % hosts));
        (0..count)
            .map(|index| Connection { server_port, client: (address(index), 50_000 + index).into() })
            .collect()
    }

    #[test]
    fn a_full_service_fits_the_record_and_a_larger_crowd_displaces_only_itself() {
        assert_eq!(connections_of(&build_record(crowd(9000, 1000, 11_024))).len(), 11_024);

        let record = build_record([crowd(443, 10_000, 10_000), crowd(2049, 1024, 1024)].concat());
        assert!(serde_json::json!(record).to_string().len() <= RECORD_BYTES_MAX);
        assert_eq!(record[&2049].len(), 1024);
        assert!((1..10_000).contains(&record[&443].len()));
    }
}
