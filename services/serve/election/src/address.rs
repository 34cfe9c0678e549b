//! Who holds the service address.
//!
//! A *candidate* has a carrier in the address's network, and knows that no other machine has the address. The candidates that leave
//! least unanswered claim it in the metadata, and a holder gives way to a better one. Those on excluded hosts come last.
//!
//! Invariant: a service adds or renews the address only while the metadata has its claim. The watch cannot prove that, as it may
//! lag. The proof is the reply to a claim, if the lease has not lapsed and no release was sent since that claim.

use crate::peers::Peers;
use crate::{Bug, HAND_OVER_MS, Host, LEASE_MS, RENEW_MS, Record, StepContext, Ticket};
use placement::files::{ADDRESS_HOLDER, Network};
use reactor::Mono;
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::Revision;
use wire::control::{Compare, MetaRequest, Write};

/// How long the kernel keeps the address after its last renewal, in seconds.
pub const ADDRESS_LIFETIME_S: u32 = 2;
/// Announcements of a new holder, one with each renewal. The last holder's kernel answers for the address until its lifetime ends,
/// which it notices up to a second late. So they continue for longer than that.
const ANNOUNCEMENTS: u64 = (ADDRESS_LIFETIME_S as u64 + 2) * 1000 / RENEW_MS;
/// Probes without an answer that prove the address free, as in RFC 5227.
const PROBES: u32 = 3;
/// The pause after a probe was answered, in milliseconds.
const PROBE_RETRY_MS: u64 = 1_000;
/// The pause after the kernel has refused the address.
const ADD_RETRY_MS: u64 = 10_000;
/// How long a better candidate has to be there before the holder gives way. A move breaks all connections, so neither a store's
/// port that is just being opened nor the record of a dead service may cause one.
const YIELD_AFTER_MS: u64 = LEASE_MS + 1_000;

/// How far this service is from being a candidate. It starts again with each address, and with each loss of the link.
#[derive(Default)]
struct Candidacy {
    has_link: bool,
    probes_sent: u32,
    /// No other machine has the address.
    is_verified: bool,
    failure: Option<String>,
    retry_at: Mono,
}

impl Candidacy {
    fn unverified() -> Self {
        Self { has_link: true, ..Self::default() }
    }

    fn verified() -> Self {
        Self { is_verified: true, ..Self::unverified() }
    }

    /// Sends the next probe, or evaluates the series after its last one.
    fn probe(&mut self, now: Mono, host: &mut dyn Host) {
        let is_complete = self.probes_sent == PROBES;
        let result = if is_complete { host.finish_probes() } else { host.send_probe() };

        match result {
            Ok(()) if is_complete => *self = Self::verified(),
            Ok(()) => self.probes_sent += 1,
            Err(why) => {
                self.probes_sent = 0;
                self.failure = Some(why);
                self.retry_at = now.plus_ms(PROBE_RETRY_MS);
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct AddressElection {
    address: Option<IpAddr>,
    candidacy: Candidacy,
    outranked_since: Option<Mono>,
    /// When each claim in flight was sent. Those older than a lease are dropped.
    claims: BTreeMap<Ticket, Mono>,
    claim_at: Mono,
    is_granted: bool,
    /// How often the address was added or renewed; 0 while it is not on this host.
    renewals: u64,
}

impl AddressElection {
    pub(crate) fn failure(&self) -> Option<&String> {
        self.candidacy.failure.as_ref()
    }

    /// A service that has failed to add the address still tries when that is free, but no other gives way to it.
    pub(crate) fn candidate_for(&self) -> Option<IpAddr> {
        let is_candidate = self.candidacy.is_verified && self.candidacy.failure.is_none();
        if is_candidate { self.address } else { None }
    }

    pub(crate) fn is_added(&self) -> bool {
        self.renewals > 0
    }

    pub(crate) fn on_applied(&mut self, ticket: Ticket) {
        if self.claims.remove(&ticket).is_some() {
            self.is_granted = true;
        }
    }

    pub(crate) fn revoke_grant(&mut self) {
        self.is_granted = false;
    }

    pub(crate) fn forget_claims(&mut self) {
        self.claims.clear();
        self.revoke_grant();
    }

    pub(crate) fn step(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        let wanted = if context.own.is_gateway() { context.peers.address } else { None };
        let address = wanted.map(|network| network.address);
        if address != self.address {
            self.remove(host);
            *self = Self { address, ..Self::default() };
        }

        if let Some(wanted) = wanted {
            self.check_link(wanted, context, host);
            self.verify(wanted.address, context, host);
        }

        let should_yield = self.compare_with_candidates(context);
        if should_yield || !self.candidacy.is_verified || context.now < self.candidacy.retry_at {
            self.remove(host);
            if self.is_granted || context.is_tick {
                self.release(context.peers, host);
            }
            return;
        }

        if context.planted.has(Bug::WatchGrantsAddress) {
            self.is_granted = context.has_lease && context.peers.own_claim().is_some();
        }
        self.claim(context, host);
        if !self.is_granted {
            self.remove(host);
        } else if context.is_tick || !self.is_added() {
            self.hold(context, host);
        }
    }

    fn check_link(&mut self, wanted: Network, context: &StepContext<'_>, host: &mut dyn Host) {
        if context.planted.has(Bug::CarrierIgnored) && self.is_added() {
            return;
        }
        if !context.is_tick {
            return;
        }

        match host.select_link(wanted) {
            Ok(()) if self.candidacy.has_link => {}
            Ok(()) => self.candidacy = Candidacy::unverified(),
            Err(why) => self.candidacy = Candidacy { failure: Some(why), ..Candidacy::default() },
        }
    }

    /// Another candidate's word is enough, so a takeover neither waits for probes nor takes the last holder for a stranger.
    fn verify(&mut self, address: IpAddr, context: &StepContext<'_>, host: &mut dyn Host) {
        let StepContext { now, peers, .. } = *context;
        let candidacy = &mut self.candidacy;
        if !candidacy.has_link || candidacy.is_verified {
            return;
        }
        if context.planted.has(Bug::ProbesSkipped) {
            *candidacy = Candidacy::verified();
            return;
        }

        let is_vouched_for = peers.others.values().any(|other| other.is_candidate_for(address));
        if is_vouched_for || peers.claim.is_some() {
            // The holder may have answered, so these probes prove nothing.
            let _ = host.finish_probes();

            if is_vouched_for {
                *candidacy = Candidacy::verified();
            } else {
                // A holder that stops continues answering during its handover.
                let retry_at = now.plus_ms(HAND_OVER_MS + RENEW_MS);
                *candidacy = Candidacy { retry_at, ..Candidacy::unverified() };
            }
        } else if context.is_tick && now >= candidacy.retry_at {
            candidacy.probe(now, host);
        }
    }

    /// Returns whether to leave the address to a candidate that answers more, or is not excluded.
    fn compare_with_candidates(&mut self, context: &StepContext<'_>) -> bool {
        let Some(address) = self.address else { return false };
        if context.planted.has(Bug::NeverYields) && self.is_added() {
            return false;
        }

        if context.planted.has(Bug::ExcludedHolderStays) && context.own.is_excluded() {
            return false;
        }

        let gaps_of = |record: &Record| {
            let volumes = context.volumes.iter().map(|(image, volume)| (*image, &volume.options));
            (record.is_excluded(), record.gaps(address, volumes).weight())
        };
        let own_gaps = gaps_of(context.own);
        let mut rivals = context.peers.others.values().filter(|other| other.is_candidate_for(address));
        if !rivals.any(|rival| gaps_of(rival) < own_gaps) {
            self.outranked_since = None;
            return false;
        }

        let since = *self.outranked_since.get_or_insert(context.now);
        !self.is_added() || context.own.is_excluded() || context.now >= since.plus_ms(YIELD_AFTER_MS)
    }

    /// An own claim without a grant is written again. Its new revision also defeats a release that is still in flight.
    fn claim(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        let StepContext { now, peers, .. } = *context;
        let revision = match peers.own_claim() {
            None if peers.claim.is_none() => Revision(0),
            Some(revision) if !self.is_granted => revision,
            _ => return,
        };
        if !context.has_lease || now < self.claim_at {
            return;
        }

        let key = ADDRESS_HOLDER.to_owned();
        let value = serde_json::json!(peers.session).to_string();
        let ticket = host.send(MetaRequest::Txn {
            compares: vec![Compare::ModRevision { key: key.clone(), revision }],
            writes: vec![Write::Put { key, value, lease: Some(peers.session.0) }],
        });

        self.claims.retain(|_, sent| now < sent.plus_ms(LEASE_MS));
        self.claims.insert(ticket, now);
        self.claim_at = now.plus_ms(RENEW_MS);
    }

    pub(crate) fn release(&mut self, peers: &Peers, host: &mut dyn Host) {
        self.forget_claims();

        if let Some(revision) = peers.own_claim() {
            let key = ADDRESS_HOLDER.to_owned();
            host.send(MetaRequest::Txn {
                compares: vec![Compare::ModRevision { key: key.clone(), revision }],
                writes: vec![Write::Delete { key }],
            });
        }
    }

    fn hold(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        assert!(self.candidacy.has_link, "an address is verified only on a selected link");

        let mut announcements = ANNOUNCEMENTS;
        if context.planted.has(Bug::AnnouncedOnce) {
            announcements = 1;
        }

        self.renewals += 1;
        let mut result = host.add_address();
        if result.is_ok() && self.renewals <= announcements {
            result = host.announce_address();
        }

        if result.is_err() {
            self.candidacy.retry_at = context.now.plus_ms(ADD_RETRY_MS);
            self.remove(host);
            self.release(context.peers, host);
        }
        if context.planted.has(Bug::FailedCandidateStays) {
            return;
        }
        self.candidacy.failure = result.err();
    }

    fn remove(&mut self, host: &mut dyn Host) {
        if self.is_added() {
            self.renewals = 0;
            host.remove_address();
        }
    }
}
