//! The arbiter: concludes from all nodes' reports of faulty links which nodes the cluster continues without, and publishes that as the
//! verdict (`placement::connectivity`). It decides on the node whose voter leads. `director::routing` acts on the verdict.
//!
//! `faults` and `flapping` gather the evidence, `choice` picks the nodes, and `exclusions` lets them return.
//!
//! # Invariants
//!
//! - Safety does not depend on the verdict. Epochs and leases fence whatever it says.
//! - A sound cluster has no verdict.
//! - At most one request is in flight. The verdict is written until the view shows it, so no failure needs handling.

mod choice;
mod cover;
mod exclusions;
mod faults;
mod flapping;
mod survey;

use crate::decide::director::Director;
use crate::periods::{EVERY_TICK_MS, ROUTE_SUMMARY_MS, VERDICT_RENEW_MS, VERDICT_TTL_MS};
use crate::records::put_leased;
use crate::view::View;
use exclusions::Exclusions;
use flapping::LostLeases;
use placement::connectivity::{NETWORK_VERDICT, NetworkVerdict};
use reactor::{Mono, Retry};
use survey::Survey;
use wire::control::{MetaReply, MetaRequest, Write};
use wire::{NodeId, SessionId};

/// The lease keeps the verdict in memory, where it can be written although the metadata's region is full. It guards nothing.
const VERDICT_LEASE: SessionId = SessionId(u64::from_be_bytes(*b"verdict!"));

#[derive(Default)]
pub struct Arbiter {
    poll: Retry,
    renewal: Retry,
    summary: Retry,
    lost_leases: LostLeases,
    /// Only while this node leads.
    exclusions: Option<Exclusions>,
}

impl Arbiter {
    /// Whether it is time for `plan`.
    pub fn is_due(&self, now: Mono) -> bool {
        self.poll.is_due(now)
    }

    /// Takes a tick of the node's loop that should have come at `due`.
    pub fn on_tick(&mut self, due: Mono, now: Mono) {
        self.lost_leases.on_tick(due, now);
    }

    /// The request that is due on the node `own`. It is to be followed by `on_reply`.
    pub fn plan(
        &mut self,
        view: &View,
        director: &Director,
        own: NodeId,
        voters: &[NodeId],
        now: Mono,
    ) -> Option<MetaRequest> {
        self.poll.schedule(now.plus_ms(EVERY_TICK_MS));
        let reregistered = self.lost_leases.follow(view, now);
        if !director.is_leading() {
            return None;
        }

        let published = view.connectivity.verdict();
        let exclusions = self.exclusions.get_or_insert_with(|| Exclusions::new(published.clone(), now));
        if self.summary.is_due(now)
            && let Some(routes) = director.route_summary()
        {
            self.summary.schedule(now.plus_ms(ROUTE_SUMMARY_MS));
            exclusions.set_routes(routes);
        }

        let survey = Survey { view, lost_leases: &self.lost_leases, leader: own, voters };
        exclusions.advance(&survey, &reregistered, now);

        let request = publication(view, exclusions.verdict(), self.renewal.is_due(now))?;
        self.poll.started();
        Some(request)
    }

    pub fn on_reply(&mut self, reply: &MetaReply, now: Mono) {
        self.poll.ended();
        match reply {
            MetaReply::Lease { ttl_ms: 1.. } => {
                self.renewal.schedule(now.plus_ms(VERDICT_RENEW_MS));
                // A verdict may be waiting for the lease.
                self.poll.schedule(now);
            }
            MetaReply::Applied { .. } => {}
            // The lease may have ended.
            _ => self.renewal.schedule(now),
        }
    }

    /// Each leadership continues from the published verdict.
    pub fn on_leadership_change(&mut self) {
        self.exclusions = None;
    }
}

/// The next step towards the store's having this verdict.
fn publication(view: &View, verdict: &NetworkVerdict, is_renewal_due: bool) -> Option<MetaRequest> {
    let is_empty = *verdict == NetworkVerdict::default();
    if is_renewal_due && !is_empty {
        return Some(MetaRequest::LeaseKeep { lease: VERDICT_LEASE.0, ttl_ms: VERDICT_TTL_MS });
    }

    let published = view.connectivity.verdict();
    if verdict == published {
        return None;
    }

    let key = NETWORK_VERDICT.to_owned();
    let write = if is_empty { Write::Delete { key } } else { put_leased(key, verdict, VERDICT_LEASE) };
    Some(MetaRequest::Txn { compares: vec![view.connectivity.verdict_unchanged()], writes: vec![write] })
}
