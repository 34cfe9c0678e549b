//! `serve_election`: the decisions of `drystone serve`, as a state machine.
//!
//! Each service publishes a [`Record`] under a lease, and follows those of the others (`peers`). From them it decides which volumes
//! it tries to lead (`leaders`), how far those may be migrated (`formats`), and whether it holds the service address (`address`).
//! Volumes are led on demand, and some idle leaders are kept (`cache`). Leaders and the address leave a host whose links are faulty
//! (`standing`), and leaders are told of their room (`limits`). The metadata settles every race. All else that it needs of the world is in [`Host`].

#![forbid(unsafe_code)]

mod address;
mod bounds;
mod cache;
mod formats;
mod leaders;
mod limits;
mod peers;
mod planted;
mod standing;
mod tickles;
mod visits;

pub use address::ADDRESS_LIFETIME_S;
pub use bounds::Bounds;
pub use leaders::RETRY_MS;
pub use limits::{FullSlices, is_pool_full};
pub use meta::services::{CoverageGaps, Formats, PartFailure, Record, ServiceDetails};
pub use planted::Bug;
pub use tickles::{Connection, TickleHost, Tickles};

use address::AddressElection;
use formats::FormatGate;
use leaders::LeaderElection;
use peers::Peers;
use placement::files::{FsOptions, Kind, Network, service_key};
use reactor::session::{LeaseHolder, LeaseTerms, Renewal, RenewalTicket, usable_ms};
use reactor::{Mono, Planted};
use std::collections::BTreeMap;
use wire::control::{KeyValue, MetaReply, MetaRequest, Write};
use wire::{ImageId, SessionId};

/// The lease of a service's records, in milliseconds.
pub const LEASE_MS: u64 = 2_000;
/// How often the lease and the address are renewed.
pub const RENEW_MS: u64 = 300;
/// The longest time between two steps.
pub const STEP_MS: u64 = 100;
/// How long a service that stops waits for another to take its address.
const HAND_OVER_MS: u64 = 500;

/// Identifies a request to the metadata.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

/// What a service does to the world. No call waits. Errors are sentences for the service's record.
pub trait Host {
    /// Sends a request to the metadata. Its reply goes to [`Election::on_reply`].
    fn send(&mut self, request: MetaRequest) -> Ticket;
    /// Starts a leader, which competes for the volume's hold. Its end goes to [`Election::on_leader_ended`].
    fn start_leader(&mut self, volume: ImageId) -> Result<(), String>;
    /// Asks a leader to end.
    fn stop_leader(&mut self, volume: ImageId);
    /// Logs that a leader was stopped in favour of the service on another host.
    fn note_handover(&mut self, volume: ImageId, rival: &str);
    /// Logs that a leader was stopped because it is idle.
    fn note_retirement(&mut self, volume: ImageId);
    /// Logs that the service's lease has lapsed, or that it is valid again.
    fn note_lease(&mut self, is_valid: bool);
    /// Selects an interface in the address's network that has a carrier. The calls below act on that address and interface.
    fn select_link(&mut self, address: Network) -> Result<(), String>;
    /// Asks the neighbours whether one of them has the address.
    fn send_probe(&mut self) -> Result<(), String>;
    /// Ends a series of probes. Fails if a neighbour has answered.
    fn finish_probes(&mut self) -> Result<(), String>;
    /// Adds the address for [`ADDRESS_LIFETIME_S`], or renews it.
    fn add_address(&mut self) -> Result<(), String>;
    /// Tells the neighbours that the address is here.
    fn announce_address(&mut self) -> Result<(), String>;
    /// Removes the address that was added.
    fn remove_address(&mut self);
}

/// A file system or a store.
#[derive(Clone, Debug)]
pub struct Volume {
    pub kind: Kind,
    pub options: FsOptions,
    /// This service has all that it needs to lead the volume.
    pub can_lead: bool,
    /// Somebody waits for it or has it mounted, or its last leader has died: see `meta::view::View::is_needed`.
    pub is_needed: bool,
    /// The date of a store's next work of its own in milliseconds, if it has a leader that says so.
    pub work_due_ms: Option<u64>,
    /// That of its leader in this service, from the leader's first turn on.
    pub activity: Option<Activity>,
}

/// What a leader has done lately.
#[derive(Clone, Copy, Debug)]
pub struct Activity {
    /// When it last had a request, a client or work of its own.
    pub used_at: Mono,
    /// It has had a request since its start.
    pub has_had_client: bool,
}

/// All volumes outside the trash.
pub type Volumes = BTreeMap<ImageId, Volume>;

/// What all decisions of one step are based on.
struct StepContext<'a> {
    now: Mono,
    /// The cluster's date in milliseconds, once the service has read it.
    date_ms: Option<u64>,
    /// This step renews the lease.
    is_tick: bool,
    has_lease: bool,
    own: &'a Record,
    peers: &'a Peers,
    volumes: &'a Volumes,
    planted: Planted<Bug>,
}

/// The decisions of one service.
pub struct Election {
    peers: Peers,
    leaders: LeaderElection,
    formats: FormatGate,
    address: AddressElection,
    lease: LeaseHolder,
    /// Whether the lease was valid at the last step. `None` until it has been granted.
    had_lease: Option<bool>,
    /// The renewals in flight. Those that are too old to extend the lease are dropped.
    renewals: BTreeMap<Ticket, RenewalTicket>,
    /// The deadline of the handover, once the service stops.
    leave_by: Option<Mono>,
    planted: Planted<Bug>,
}

impl Election {
    /// `migrate_after_ms` is the longest absence of a service that still counts as a restart.
    pub fn new(session: SessionId, migrate_after_ms: u64, bounds: Bounds, planted: Planted<Bug>) -> Self {
        Self {
            peers: Peers::new(session),
            leaders: LeaderElection::new(bounds),
            formats: FormatGate::new(migrate_after_ms),
            address: AddressElection::default(),
            renewals: BTreeMap::new(),
            lease: LeaseHolder::new(session.0, LeaseTerms { ttl_ms: LEASE_MS, renew_ms: RENEW_MS }),
            had_lease: None,
            leave_by: None,
            planted,
        }
    }

    /// Takes a change of any key of the metadata; `None` is a deletion.
    pub fn on_change(&mut self, name: &str, item: Option<&KeyValue>) {
        self.peers.apply(name, item);
        if name == placement::files::ADDRESS_HOLDER && self.peers.own_claim().is_none() {
            self.address.revoke_grant();
        }
    }

    /// Takes a reply of the metadata. Those to others' requests are ignored, and a failed request needs no call.
    pub fn on_reply(&mut self, now: Mono, ticket: Ticket, reply: &MetaReply) {
        self.check_lease(now);

        if let Some(renewal) = self.renewals.remove(&ticket) {
            self.on_renewed(now, renewal, reply);
        } else if let MetaReply::Applied { .. } = reply {
            self.address.on_applied(ticket);
        }
    }

    fn on_renewed(&mut self, now: Mono, mut renewal: RenewalTicket, reply: &MetaReply) {
        if self.planted.has(Bug::LeaseCountedFromReply) {
            renewal.sent = now.plus_ms(LEASE_MS - usable_ms(LEASE_MS));
        }

        // `check_lease` has just given up all that depended on the former lease.
        if let Renewal::Lapsed(grant) = self.lease.on_reply(now, renewal, reply) {
            self.lease.resume(grant);
        }
    }

    /// A leader has ended. Losing the race for the hold, or the hold itself, is not a failure.
    pub fn on_leader_ended(&mut self, now: Mono, volume: ImageId, result: Result<(), String>) {
        self.leaders.on_ended(now, volume, result);
    }

    /// Gives up what depends on the lease, if that may have expired.
    fn check_lease(&mut self, now: Mono) {
        if now < self.lease.valid_until() {
            return;
        }

        self.formats.on_lapse(now, self.planted);
        if self.planted.has(Bug::AddressOutlivesLease) {
            return;
        }
        self.address.forget_claims();
    }

    /// Makes all decisions that are due. `own` is what the service knows of itself, or `None` until it has read the metadata.
    /// `date_ms` is the cluster's date, without which no store is visited.
    pub fn step(
        &mut self,
        now: Mono,
        date_ms: Option<u64>,
        own: Option<Record>,
        volumes: &Volumes,
        host: &mut dyn Host,
    ) {
        if self.leave_by.is_some() {
            return;
        }
        self.check_lease(now);
        let has_lease = now < self.lease.valid_until();
        self.log_lease(has_lease, host);

        let is_tick = now >= self.lease.due();
        if is_tick {
            self.renew(now, host);
        }

        let Some(own) = own else {
            self.formats.on_lapse(now, self.planted);
            return;
        };

        let context = StepContext {
            now,
            date_ms,
            is_tick,
            has_lease,
            own: &own,
            peers: &self.peers,
            volumes,
            planted: self.planted,
        };
        self.formats.step(&context);
        self.leaders.step(&context, host);
        self.address.step(&context, host);

        if is_tick && has_lease {
            self.publish(own, host);
        }
    }

    fn log_lease(&mut self, has_lease: bool, host: &mut dyn Host) {
        if self.had_lease == Some(!has_lease) {
            host.note_lease(has_lease);
        }
        if has_lease || self.had_lease.is_some() {
            self.had_lease = Some(has_lease);
        }
    }

    fn renew(&mut self, now: Mono, host: &mut dyn Host) {
        self.renewals.retain(|_, renewal| now < renewal.sent.plus_ms(LEASE_MS));

        let renewal = self.lease.start_renewal(now);
        self.renewals.insert(host.send(self.lease.request()), renewal);
    }

    fn publish(&self, mut own: Record, host: &mut dyn Host) {
        own.service.failures = self.leaders.failures.clone();
        own.service.address_failure = self.address.failure().cloned();
        own.details.candidate_for = self.address.candidate_for();
        own.details.leads_on_demand = self.leaders.waits_for_demand();

        if self.peers.published.as_ref() != Some(&own)
            && let Ok(value) = serde_json::to_string(&own)
        {
            let session = self.peers.session;
            let write = Write::Put { key: service_key(session), value, lease: Some(session.0) };
            host.send(MetaRequest::Txn { compares: Vec::new(), writes: vec![write] });
        }
    }

    /// The newest format to which a volume may be migrated, as of the last step.
    pub fn format(&self, volume: ImageId) -> u32 {
        self.formats.allowed(volume)
    }

    /// Whether the metadata has the record of a volume's leader.
    pub fn has_leader(&self, volume: ImageId) -> bool {
        self.peers.leader_hosts.contains_key(&volume)
    }

    /// Why this service has last failed to lead a volume.
    pub fn failure(&self, volume: ImageId) -> Option<&String> {
        self.leaders.failures.get(&volume)
    }

    /// Gives everything to the others. The address stays on the host, so that the caller can close its clients' connections once
    /// they would find it elsewhere. The caller then removes it.
    pub fn leave(&mut self, now: Mono, host: &mut dyn Host) {
        self.leave_by = Some(now.plus_ms(HAND_OVER_MS));

        let write = Write::Delete { key: service_key(self.peers.session) };
        host.send(MetaRequest::Txn { compares: Vec::new(), writes: vec![write] });
        self.address.release(&self.peers, host);
        self.leaders.stop_all(host);
    }

    /// Whether the handover is done, or has taken too long.
    pub fn has_left(&self, now: Mono) -> bool {
        let has_successor = self.peers.others.values().any(Record::is_gateway);
        let is_taken = self.peers.claim.is_some() && self.peers.own_claim().is_none();
        let is_address_handed_over = !self.address.is_added() || !has_successor || is_taken;

        let is_done = self.peers.published.is_none() && is_address_handed_over;
        self.leave_by.is_some_and(|deadline| is_done || now >= deadline)
    }
}
