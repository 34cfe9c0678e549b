//! A host as its service sees it: the way to the metadata, the kernel's address, and the threads of leaders.

use super::metadata::Metadata;
use super::users::{Use, Users, date_ms};
use crate::world::Counts;
use placement::files::{ADDRESS_HOLDER, Network, S3Service, Service, leader_key};
use placement::key;
use reactor::Mono;
use serde_json::json;
use serve_election::{
    ADDRESS_LIFETIME_S, Activity, Bounds, Election, Formats, Host, Record, ServiceDetails, Ticket, Volumes,
};
use sim_env::rng::Stream;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use wire::control::{MetaReply, MetaRequest};
use wire::{ImageId, SessionId};

/// The address of a machine that runs no service.
pub const NEIGHBOUR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
/// Stands for each host's own address.
pub const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// Each release can lead the format of its number.
pub const FIRST_RELEASE: u32 = 1;
/// The services' grace period for restarts, in milliseconds.
pub const GRACE_MS: u64 = 12_000;
/// A record that was there for this long has reached every service that follows the metadata.
pub const NOTICE_MS: u64 = 4_000;
/// How late the kernel notices the end of an address's lifetime.
const EXPIRY_SLACK_MS: u64 = 900;

// The steps that checks count.
pub const LEADS: &str = "leads a volume";
pub const GIVES_WAY: &str = "gives way";
pub const REMOVES_ADDRESS: &str = "removes the address";

/// All that is outside the hosts.
pub struct Shared {
    pub now: Mono,
    pub rng: Stream,
    pub metadata: Metadata,
    pub address: Option<IpAddr>,
    pub volumes: Volumes,
    pub users: Users,
    pub formats: BTreeMap<ImageId, u32>,
    /// When a service of each release that may lead was last on record, and had been for `NOTICE_MS`.
    pub last_seen: BTreeMap<u32, Mono>,
    /// The hosts that answer for an address on the segment.
    pub answering: Vec<(usize, IpAddr)>,
    /// The host in a client's neighbour cache.
    pub cached: Option<usize>,
    pub violation: Option<String>,
    pub steps: Vec<String>,
    pub counts: Counts,
}

impl Shared {
    pub fn note(&mut self, host: usize, what: &'static str) {
        self.steps.push(format!("{} ms, host {host}: {what}", self.now.0 / 1_000_000));
        *self.counts.entry(what).or_default() += 1;
    }

    pub fn note_volume(&mut self, host: usize, volume: ImageId, what: &'static str) {
        self.steps.push(format!("{} ms, host {host}, volume {volume}: {what}", self.now.0 / 1_000_000));
        *self.counts.entry(what).or_default() += 1;
    }

    pub fn note_use(&mut self, volume: ImageId, what: &'static str) {
        self.steps.push(format!("{} ms, volume {volume}: {what}", self.now.0 / 1_000_000));
        *self.counts.entry(what).or_default() += 1;
    }
}

#[derive(Default)]
pub struct LeaderThread {
    has_hold: bool,
    is_stopping: bool,
    /// `None` until it serves.
    pub activity: Option<Activity>,
    /// Since when it has been idle, by what its users really do.
    pub idle_since: Option<Mono>,
}

pub enum Message {
    Request(SessionId, Ticket, MetaRequest),
    Reply(SessionId, Ticket, MetaReply),
    /// The log of the metadata up to here.
    Watch(usize),
}

#[derive(Default)]
pub struct Machine {
    pub index: usize,
    pub session: SessionId,
    pub release: u32,
    pub may_lead: bool,
    pub bounds: Bounds,
    /// The kernel lets the service add addresses.
    pub may_add: bool,
    pub nfs: Option<IpAddr>,
    pub s3: Option<IpAddr>,
    /// Another program has the ports of all stores.
    pub are_ports_taken: bool,
    pub has_carrier: bool,
    pub is_excluded: bool,
    pub paused_until: Mono,
    pub partitioned_until: Mono,
    pub slow_until: Mono,
    pub leaders_fail_until: Mono,
    /// The kernel's address, and the end of its lifetime.
    pub added: Option<(IpAddr, Mono)>,
    pub selected: Option<IpAddr>,
    pub is_probe_answered: bool,
    pub leaders: BTreeMap<ImageId, LeaderThread>,
    /// When it last had `leaders_max` leaders, none of which was idle.
    pub saturated_at: Option<Mono>,
    /// How often it has failed to lead each volume, since a check has last cleared this.
    pub failures: BTreeMap<ImageId, u64>,
    /// Each with the time of its arrival. They overtake each other, as they do when a client changes its node.
    pub in_flight: Vec<(Mono, Message)>,
    pub tickets: u64,
}

impl Machine {
    pub fn record(&self, volumes: &Volumes) -> Record {
        let mut s3 = S3Service::default();
        s3.address = self.s3.and(Some(OWN));
        if self.s3.is_some() && !self.are_ports_taken {
            s3.stores =
                volumes.iter().filter(|(_, it)| it.options.port.is_some()).map(|(id, _)| *id).collect();
        }
        let service = Service {
            host: self.index.to_string(),
            version: String::new(),
            nfs: self.nfs.and(Some((OWN, 2049).into())),
            may_lead: self.may_lead,
            failures: BTreeMap::new(),
            address_failure: None,
        };
        let formats = Formats { files: self.release, s3: self.release };
        let details = ServiceDetails {
            formats,
            nfs_bound: self.nfs,
            s3_bound: self.s3,
            is_excluded: self.is_excluded,
            ..ServiceDetails::default()
        };
        Record { service, s3: Some(s3), details }
    }

    pub fn add(&mut self, address: IpAddr, now: Mono) {
        self.added = Some((address, now.plus_ms(u64::from(ADDRESS_LIFETIME_S) * 1000 + EXPIRY_SLACK_MS)));
    }
}

/// One host and its surroundings.
pub struct Environment<'a> {
    pub machine: &'a mut Machine,
    pub shared: &'a mut Shared,
}

impl Environment<'_> {
    fn require(&mut self, holds: bool, what: &str) {
        if !holds {
            self.shared.violation.get_or_insert(format!("host {} {what}", self.machine.index));
        }
    }

    pub fn is_connected(&self) -> bool {
        self.shared.now >= self.machine.partitioned_until
    }

    pub fn post(&mut self, message: Message) {
        let limit_ms = if self.shared.now < self.machine.slow_until { 1_500 } else { 40 };
        let arrival = self.shared.now.plus_ms(self.shared.rng.below(limit_ms));
        self.machine.in_flight.push((arrival, message));
    }

    /// Gives each leader a turn. Their holds share the service's lease.
    pub fn run_leaders(&mut self, election: &mut Election) {
        for (image, mut thread) in std::mem::take(&mut self.machine.leaders) {
            let allowed = election.format(image);
            let Some(result) = self.run_leader(image, &mut thread, allowed) else {
                self.machine.leaders.insert(image, thread);
                continue;
            };

            if self.shared.metadata.lease_of(&key::holder_alive(image)) == Some(self.machine.session.0) {
                self.shared.metadata.delete(&leader_key(image));
                self.shared.metadata.set_holder(image, None);
            }
            if result.is_err() {
                *self.machine.failures.entry(image).or_default() += 1;
            }
            election.on_leader_ended(self.shared.now, image, result);
        }

        let in_use = self.machine.leaders.values().filter(|thread| thread.idle_since.is_none());
        if in_use.count() >= self.machine.bounds.leaders_max {
            self.machine.saturated_at = Some(self.shared.now);
        }
    }

    /// Returns its result if it ends.
    fn run_leader(
        &mut self,
        image: ImageId,
        thread: &mut LeaderThread,
        allowed: u32,
    ) -> Option<Result<(), String>> {
        let lease = self.machine.session.0;
        let holder = self.shared.metadata.lease_of(&key::holder_alive(image));
        if thread.is_stopping || holder != thread.has_hold.then_some(lease) {
            return Some(Ok(()));
        }
        if !thread.has_hold {
            thread.has_hold = self.shared.metadata.has_lease(lease);
            if thread.has_hold {
                self.shared.metadata.set_holder(image, Some(self.machine.session));
            }
            return None;
        }

        let format = self.shared.formats[&image];
        if self.shared.now < self.machine.leaders_fail_until || format > self.machine.release {
            return Some(Err("it cannot open the volume".to_owned()));
        }
        if self.shared.metadata.lease_of(&leader_key(image)).is_none() {
            self.shared.note_volume(self.machine.index, image, LEADS);
        }
        self.serve(image, thread);
        self.publish(image);
        if allowed > format {
            self.migrate(image, allowed);
        }
        None
    }

    /// Answers calls, and does the store's own work if that is due.
    fn serve(&mut self, image: ImageId, thread: &mut LeaderThread) {
        let now = self.shared.now;
        let activity = thread.activity.get_or_insert(Activity { used_at: now, has_had_client: false });
        if self.shared.users.uses.get(&image) == Some(&Use::Calls) {
            *activity = Activity { used_at: now, has_had_client: true };
        }
        if self.shared.users.work_due.get(&image).is_some_and(|due| *due <= now) {
            self.shared.users.work_due.remove(&image);
            self.shared.note_volume(self.machine.index, image, "does a store's own work");
            activity.used_at = now;
        }

        let Bounds { idle_after_ms, unused_idle_after_ms, .. } = self.machine.bounds;
        let wait_ms = if activity.has_had_client { idle_after_ms } else { unused_idle_after_ms };
        if now < activity.used_at.plus_ms(wait_ms) || self.shared.users.keep_awake(image) {
            thread.idle_since = None;
        } else {
            thread.idle_since.get_or_insert(now);
        }
    }

    /// Keeps the leader's record up to date.
    fn publish(&mut self, image: ImageId) {
        let mut record = json!({"host": self.machine.index.to_string(), "address": "192.0.2.1:1"});
        let work_due_ms = self.shared.users.work_due.get(&image).map_or(u64::MAX, |due| date_ms(*due));
        record["work_due_ms"] = json!(work_due_ms);

        let files = &self.shared.metadata.view.files;
        let is_outdated = files.work_due_ms.get(&image) != Some(&work_due_ms);
        if is_outdated || !files.leaders.contains_key(&image) {
            self.shared.metadata.put(leader_key(image), record.to_string(), Some(self.machine.session.0));
        }
    }

    fn migrate(&mut self, image: ImageId, format: u32) {
        let mut older = self.shared.last_seen.range(..format);
        let is_safe = older.all(|(_, seen)| seen.plus_ms(GRACE_MS - NOTICE_MS) < self.shared.now);
        self.require(is_safe, "migrates a volume beyond a service that runs or restarts");
        self.require(format <= self.machine.release, "migrates a volume beyond its own release");

        self.shared.formats.insert(image, format);
        self.shared.note(self.machine.index, "migrates a volume");
    }
}

impl Host for Environment<'_> {
    fn send(&mut self, request: MetaRequest) -> Ticket {
        self.machine.tickets += 1;
        let ticket = Ticket(self.machine.tickets);
        self.post(Message::Request(self.machine.session, ticket, request));
        ticket
    }

    fn start_leader(&mut self, volume: ImageId) -> Result<(), String> {
        let is_first = self.machine.leaders.insert(volume, LeaderThread::default()).is_none();
        self.require(is_first, "starts a second leader of one volume");
        self.require(self.machine.may_lead, "starts a leader without the right");
        self.require(
            self.machine.leaders.len() <= self.machine.bounds.leaders_max,
            "starts too many leaders",
        );
        self.require(!self.shared.volumes[&volume].options.stopped, "starts a leader of a stopped volume");
        Ok(())
    }

    fn stop_leader(&mut self, volume: ImageId) {
        if let Some(thread) = self.machine.leaders.get_mut(&volume) {
            thread.is_stopping = true;
        }
    }

    fn note_handover(&mut self, volume: ImageId, _rival: &str) {
        self.shared.note_volume(self.machine.index, volume, GIVES_WAY);
    }

    fn note_retirement(&mut self, volume: ImageId) {
        self.shared.note_volume(self.machine.index, volume, "retires an idle leader");
    }

    fn note_lease(&mut self, _is_valid: bool) {}

    fn select_link(&mut self, address: Network) -> Result<(), String> {
        self.machine.selected = self.machine.has_carrier.then_some(address.address);
        self.machine.selected.map(drop).ok_or_else(|| "no carrier".to_owned())
    }

    fn send_probe(&mut self) -> Result<(), String> {
        let Machine { index, selected, .. } = *self.machine;
        let is_on_a_host =
            self.shared.answering.iter().any(|(host, ip)| *host != index && Some(*ip) == selected);
        self.machine.is_probe_answered |= is_on_a_host || selected == Some(NEIGHBOUR);
        Ok(())
    }

    fn finish_probes(&mut self) -> Result<(), String> {
        if std::mem::take(&mut self.machine.is_probe_answered) { Err("in use".to_owned()) } else { Ok(()) }
    }

    fn add_address(&mut self) -> Result<(), String> {
        let has_claim = self.shared.metadata.lease_of(ADDRESS_HOLDER) == Some(self.machine.session.0);
        self.require(has_claim, "adds the address without a claim in the metadata");
        self.require(self.machine.selected != Some(NEIGHBOUR), "takes a neighbour's address");
        self.require(self.machine.selected.is_some(), "adds the address without a link");

        let address = self.machine.selected.filter(|_| self.machine.may_add).ok_or("not permitted")?;
        if self.machine.added.is_none() {
            self.shared.note(self.machine.index, "adds the address");
        }
        self.machine.add(address, self.shared.now);
        Ok(())
    }

    fn announce_address(&mut self) -> Result<(), String> {
        self.require(self.machine.added.is_some(), "announces an address that it does not have");
        if self.machine.has_carrier {
            self.shared.cached = Some(self.machine.index);
        }
        Ok(())
    }

    fn remove_address(&mut self) {
        if self.machine.added.take().is_some() {
            self.shared.note(self.machine.index, REMOVES_ADDRESS);
        }
    }
}
