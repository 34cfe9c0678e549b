//! Who holds the service address.
//!
//! A *candidate* has a carrier in the address's network, and knows that no other machine has the address. The candidates that leave
//! least unanswered claim it in the metadata, and a holder gives way to a better one.
//!
//! Invariant: a service adds or renews the address only while the metadata has its claim. The watch cannot prove that, as it may
//! lag. The proof is the reply to a claim, if the lease has not lapsed and no release was sent since that claim.

use crate::peers::Peers;
use crate::{Bug, HAND_OVER_MS, Host, LEASE_MS, RENEW_MS, Record, Situation, Ticket};
use placement::files::{ADDRESS_HOLDER, Network};
use reactor::Mono;
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::Revision;
use wire::control::{Compare, MetaRequest, Write};

/// How long the kernel keeps the address after its last renewal, in seconds.
pub const ADDRESS_LIFETIME_S: u32 = 2;
/// Announcements of a new holder, one with each renewal. The last holder's kernel answers for the address until its lifetime ends,
/// which it notices up to a second late. So they go on for longer than that.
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
        self.address.filter(|_| self.candidacy.is_verified && self.candidacy.failure.is_none())
    }

    pub(crate) fn is_added(&self) -> bool {
        self.renewals > 0
    }

    pub(crate) fn on_applied(&mut self, ticket: Ticket) {
        self.is_granted |= self.claims.remove(&ticket).is_some();
    }

    pub(crate) fn revoke_grant(&mut self) {
        self.is_granted = false;
    }

    pub(crate) fn forget_claims(&mut self) {
        self.claims.clear();
        self.revoke_grant();
    }

    pub(crate) fn step(&mut self, situation: &Situation<'_>, host: &mut dyn Host) {
        let wanted = situation.peers.address.filter(|_| situation.own.is_gateway());
        let address = wanted.map(|network| network.address);
        if address != self.address {
            self.remove(host);
            *self = Self { address, ..Self::default() };
        }
        if let Some(wanted) = wanted {
            self.check_link(wanted, situation, host);
            self.verify(wanted.address, situation, host);
        }

        let gives_way = self.compare_with_candidates(situation);
        if gives_way || !self.candidacy.is_verified || situation.now < self.candidacy.retry_at {
            self.remove(host);
            if self.is_granted || situation.is_tick {
                self.release(situation.peers, host);
            }
            return;
        }

        if situation.planted.has(Bug::WatchGrantsAddress) {
            self.is_granted = situation.has_lease && situation.peers.own_claim().is_some();
        }
        self.claim(situation, host);
        if !self.is_granted {
            self.remove(host);
        } else if situation.is_tick || !self.is_added() {
            self.hold(situation, host);
        }
    }

    fn check_link(&mut self, wanted: Network, situation: &Situation<'_>, host: &mut dyn Host) {
        if situation.planted.has(Bug::CarrierIgnored) && self.is_added() {
            return;
        }
        if !situation.is_tick {
            return;
        }
        match host.select_link(wanted) {
            Ok(()) if self.candidacy.has_link => {}
            Ok(()) => self.candidacy = Candidacy { has_link: true, ..Candidacy::default() },
            Err(why) => self.candidacy = Candidacy { failure: Some(why), ..Candidacy::default() },
        }
    }

    /// Another candidate's word is enough, so a takeover neither waits for probes nor takes the last holder for a stranger.
    fn verify(&mut self, address: IpAddr, situation: &Situation<'_>, host: &mut dyn Host) {
        let Situation { now, peers, .. } = *situation;
        let candidacy = &mut self.candidacy;
        if !candidacy.has_link || candidacy.is_verified {
            return;
        }
        let verified = Candidacy { has_link: true, is_verified: true, ..Candidacy::default() };
        if situation.planted.has(Bug::ProbesSkipped) {
            *candidacy = verified;
            return;
        }

        let is_vouched_for = peers.others.values().any(|other| other.is_candidate_for(address));
        if is_vouched_for || peers.claim.is_some() {
            // The holder may have answered, so these probes prove nothing.
            let _ = host.finish_probes();
            *candidacy = Candidacy { is_verified: is_vouched_for, ..verified };
            if !is_vouched_for {
                // A holder that stops goes on answering during its handover.
                candidacy.retry_at = now.plus_ms(HAND_OVER_MS + RENEW_MS);
            }
            return;
        }
        if !situation.is_tick || now < candidacy.retry_at {
            return;
        }

        let is_last = candidacy.probes_sent == PROBES;
        let result = if is_last { host.finish_probes() } else { host.send_probe() };
        match result {
            Ok(()) if is_last => *candidacy = verified,
            Ok(()) => candidacy.probes_sent += 1,
            Err(why) => {
                candidacy.probes_sent = 0;
                candidacy.failure = Some(why);
                candidacy.retry_at = now.plus_ms(PROBE_RETRY_MS);
            }
        }
    }

    /// Returns whether to leave the address to a candidate that answers more.
    fn compare_with_candidates(&mut self, situation: &Situation<'_>) -> bool {
        let Some(address) = self.address else { return false };
        if situation.planted.has(Bug::NeverYields) && self.is_added() {
            return false;
        }
        let weight = |record: &Record| {
            record.gaps(address, situation.volumes.iter().map(|(image, it)| (*image, &it.options))).weight()
        };

        let own = weight(situation.own);
        if !situation
            .peers
            .others
            .values()
            .any(|other| other.is_candidate_for(address) && weight(other) < own)
        {
            self.outranked_since = None;
            return false;
        }
        let since = *self.outranked_since.get_or_insert(situation.now);
        !self.is_added() || situation.now >= since.plus_ms(YIELD_AFTER_MS)
    }

    /// An own claim without a grant is written again. Its new revision also defeats a release that is still in flight.
    fn claim(&mut self, situation: &Situation<'_>, host: &mut dyn Host) {
        let Situation { now, peers, .. } = *situation;
        let revision = match peers.own_claim() {
            None if peers.claim.is_none() => Revision(0),
            Some(revision) if !self.is_granted => revision,
            _ => return,
        };
        if !situation.has_lease || now < self.claim_at {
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

    fn hold(&mut self, situation: &Situation<'_>, host: &mut dyn Host) {
        assert!(self.candidacy.has_link, "an address is verified only on a selected link");
        let announcements = if situation.planted.has(Bug::AnnouncedOnce) { 1 } else { ANNOUNCEMENTS };

        self.renewals += 1;
        let mut result = host.add_address();
        if result.is_ok() && self.renewals <= announcements {
            result = host.announce_address();
        }

        if result.is_err() {
            self.candidacy.retry_at = situation.now.plus_ms(ADD_RETRY_MS);
            self.remove(host);
            self.release(situation.peers, host);
        }
        if !situation.planted.has(Bug::FailedCandidateStays) {
            self.candidacy.failure = result.err();
        }
    }

    fn remove(&mut self, host: &mut dyn Host) {
        if std::mem::take(&mut self.renewals) > 0 {
            host.remove_address();
        }
    }
}
