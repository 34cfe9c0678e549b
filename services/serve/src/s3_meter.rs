//! Adds what this service has answered for each tenant's stores to the tenants' records: see `meta::s3_traffic`.
//!
//! The supervisor reads the stores' counters, and a thread writes what has come since. It holds one amount for each tenant while the
//! cluster cannot be reached. A service that is killed loses what it has not written.

use crate::locked;
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_reports::s3_traffic::TrafficWriter;
use meta::s3_traffic::S3Traffic;
use meta::view::View;
use placement::tenants::tenant_in;
use reactor::{Backoff, Mono};
use s3_http::{EndpointCounters, EndpointStats};
use serve_election::PartFailure;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use support_os::supervised::SupervisedThread;
use wire::{ImageId, SessionId};

/// The shortest pause between two rounds of writes.
const PAUSE_MS: u64 = 10_000;
/// The pause grows with the tenants that were written, so that a service makes at most about one transaction a second.
const PAUSE_PER_TENANT_MS: u64 = 1_000 / admin_reports::s3_traffic::TENANTS_PER_TXN as u64;
/// How long a round waits for each answer. A service that stops during an outage waits for its last round.
const REQUEST_TIMEOUT_MS: u64 = 2_000;

const HTTP_FORBIDDEN: u16 = 403;
const HTTP_FIRST_SERVER_ERROR: u16 = 500;

/// A tenant does not pay for the provider's probes and faults, or for strangers who are refused.
fn billable(stats: &EndpointStats) -> S3Traffic {
    let billed = stats.requests.iter().filter(|(operation, status, _)| {
        *operation != s3_http::HEALTH_OPERATION
            && *status != HTTP_FORBIDDEN
            && *status < HTTP_FIRST_SERVER_ERROR
    });
    S3Traffic {
        requests: billed.map(|(_, _, count)| count).sum(),
        received_bytes: stats.received_bytes,
        sent_bytes: stats.sent_bytes,
    }
}

fn tenant_of(view: &View, image_name: &str) -> Option<String> {
    let is_tenants = view.access.tenants.owns(image_name) || view.access.suspended.owns(image_name);
    tenant_in(image_name).filter(|_| is_tenants).map(str::to_owned)
}

fn write_round(contact: &Contact, writer: &Mutex<TrafficWriter>) -> Result<(), Error> {
    let options = client::Options { admin_timeout_ms: REQUEST_TIMEOUT_MS, ..client::Options::default() };
    let mut cluster = contact.connect_with(&contact.addresses()?, options)?;
    locked(writer).write(&mut cluster)
}

struct MeteredStore {
    counters: Arc<EndpointCounters>,
    /// It stays when the store is removed, for the requests that were still in flight.
    tenant: Option<String>,
    /// `None` before the first collection.
    collected: Option<S3Traffic>,
}

pub(crate) struct Meter {
    contact: Contact,
    stores: BTreeMap<ImageId, MeteredStore>,
    /// What has not been handed to the writer.
    unwritten: BTreeMap<String, S3Traffic>,
    /// The thread locks it for a whole round.
    writer: Arc<Mutex<TrafficWriter>>,
    thread: SupervisedThread<Error>,
    write_at: Mono,
    may_write: bool,
}

impl Meter {
    pub(crate) fn new(contact: &Contact, session: SessionId) -> Self {
        Self {
            contact: contact.clone(),
            stores: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            writer: Arc::new(Mutex::new(TrafficWriter::new(session))),
            thread: SupervisedThread::new("S3 traffic", Backoff::constant(PAUSE_MS), Mono(0)),
            write_at: Mono(0),
            may_write: false,
        }
    }

    /// The counters of a store. They are the same for as long as anybody has them.
    pub(crate) fn counters(&mut self, store: ImageId) -> Arc<EndpointCounters> {
        let new = || MeteredStore { counters: Arc::default(), tenant: None, collected: None };
        self.stores.entry(store).or_insert_with(new).counters.clone()
    }

    /// Credits what the stores have answered since the last call to those who owned them at that call.
    fn collect(&mut self, view: &View) {
        self.stores.retain(|image, store| {
            // This is read first, so that the last reading of the counters misses nothing.
            let is_in_use = Arc::strong_count(&store.counters) > 1;
            let former = store.tenant.clone();
            if let Some((_, _, name)) = view.names_of(*image) {
                store.tenant = tenant_of(view, name);
            }
            let payer = if store.collected.is_some() { &former } else { &store.tenant };

            let total = billable(&store.counters.snapshot());
            let added = total.since(store.collected.replace(total).unwrap_or_default());
            if let Some(tenant) = payer.as_ref().filter(|_| !added.is_zero()) {
                let unwritten = self.unwritten.entry(tenant.clone()).or_default();
                *unwritten = unwritten.plus(added);
            }
            is_in_use
        });
    }

    /// A restricted key may not write the records.
    pub(crate) fn step(&mut self, view: &View, is_restricted: bool, now: Mono) {
        self.collect(view);
        self.may_write = !is_restricted;
        if self.thread.poll(now)
            && let Some(error) = self.thread.failure()
        {
            tracing::debug!(%error, "the tenants' S3 traffic will be recorded later");
        }
        if !self.may_write || self.thread.is_running() || now < self.write_at {
            return;
        }

        let tenants = self.hand_over();
        if tenants > 0 {
            self.write_at = now.plus_ms(PAUSE_MS.max(tenants as u64 * PAUSE_PER_TENANT_MS));
            let contact = self.contact.clone();
            let writer = self.writer.clone();
            self.thread.spawn(now, move |_| write_round(&contact, &writer));
        }
    }

    /// Returns for how many tenants the writer has something to write. No round may be running.
    fn hand_over(&mut self) -> usize {
        let mut writer = locked(&self.writer);
        for (tenant, traffic) in std::mem::take(&mut self.unwritten) {
            writer.add(tenant, traffic);
        }
        writer.pending_tenants()
    }

    pub(crate) fn failure(&self) -> Option<PartFailure> {
        let sentence = format!("cannot record the S3 traffic of tenants: {}", self.thread.lasting_failure()?);
        Some(PartFailure { sentence, is_optional: true })
    }

    /// Writes the rest, after the last request has ended.
    pub(crate) fn finish(mut self, view: &View) {
        // The amounts of a round that has failed are still with the writer.
        let _ = self.thread.join();
        self.collect(view);
        if !self.may_write || self.hand_over() == 0 {
            return;
        }

        if let Err(error) = write_round(&self.contact, &self.writer) {
            tracing::warn!("the latest S3 traffic of tenants is not recorded: {error}");
        }
    }
}
