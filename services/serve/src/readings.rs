//! What a service polls from the metadata, since no watch reports it: the pools' space, what quotas leave, and the cluster's date.

use client::AdminTicket;
use meta::clock::{CLOCK, CLOCK_INTERVAL_MS, ClockReading, ClusterTime};
use meta::selection::NODE_REPORTS;
use meta::txn::{Keys, forecast::NodeReports};
use meta::usage::{AccountUsage, KeyScope, UsageQuery, UsageReport};
use meta::view::View;
use reactor::Mono;
use s3::RunningTime;
use std::collections::{BTreeMap, BTreeSet};
use volume::Now;
use volume_client::EventLoop;
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

/// One reading of the cluster's clock.
#[derive(Clone, Copy)]
pub(crate) struct ClusterDate {
    pub read_at: Mono,
    /// Milliseconds since 1970.
    pub date_ms: u64,
    /// The cluster's running time, once it has stored one.
    pub running: Option<RunningTime>,
    pub matches_host_clock: bool,
}

impl ClusterDate {
    /// The date at a later moment, in milliseconds.
    pub(crate) fn at(&self, now: Mono) -> u64 {
        self.date_ms + now.since(self.read_at) / 1_000_000
    }
}

/// The running time at a date. What the cluster has stored is up to an interval old, and only the date tells by how much. A date that
/// is further away has jumped, or the cluster was down.
fn running_ms(stored: ClusterTime, date_ms: u64) -> u64 {
    if date_ms.abs_diff(stored.date_ms) > 2 * CLOCK_INTERVAL_MS {
        return stored.running_ms;
    }
    stored.running_ms.saturating_add(date_ms).saturating_sub(stored.date_ms)
}

/// The bytes that the tightest quota of its pool and its owners leaves to a volume.
fn quota_left(report: &UsageReport, view: &View, volume: ImageId) -> Option<u64> {
    let image = view.image_records().get(&volume)?;
    let pool = &view.pools().get(&image.pool)?.name;
    let row_of = |key: &String| report.keys.get(report.keys.binary_search_by(|row| row.name.cmp(key)).ok()?);

    let keys = view.access.owners.owners(pool, &image.name).filter_map(row_of);
    let pools = report.pools.iter().filter(|row| row.name == *pool);
    keys.chain(pools).filter_map(AccountUsage::bytes_left).min()
}

/// The requests of one poll, and their replies so far.
struct PollRound {
    started_at: Mono,
    pending: BTreeSet<AdminTicket>,
    /// The request among them that a node may decline.
    selection: Option<AdminTicket>,
    keys: Keys,
}

/// The request for a page of usage, and the pages before it.
struct UsageRequest {
    ticket: AdminTicket,
    query: UsageQuery,
    earlier: Vec<AccountUsage>,
}

impl UsageRequest {
    fn send(event_loop: &mut EventLoop, query: UsageQuery, earlier: Vec<AccountUsage>) -> Self {
        let request = MetaRequest::Range { prefix: query.prefix(), limit: 1 };
        Self { ticket: event_loop.with(|client, env| client.meta(env, request)), query, earlier }
    }
}

/// The latest readings. A round that fails, or whose records cannot be parsed, leaves them as they are until the next one.
pub(crate) struct ClusterReadings {
    pub reports: NodeReports,
    pub date: Option<ClusterDate>,
    /// The bytes that quotas of keys and pools leave to the volumes that this service leads.
    pub quota_left: BTreeMap<ImageId, u64>,
    round: Option<PollRound>,
    /// This request is not part of the round, so that the date never waits for it.
    usage_request: Option<UsageRequest>,
}

impl ClusterReadings {
    pub(crate) fn new() -> Self {
        Self {
            reports: NodeReports(BTreeMap::new()),
            date: None,
            quota_left: BTreeMap::new(),
            round: None,
            usage_request: None,
        }
    }

    /// Starts a round, unless the last one began less than `interval_ms` ago.
    pub(crate) fn refresh(&mut self, event_loop: &mut EventLoop, now: Mono, interval_ms: u64) {
        if self.round.as_ref().is_some_and(|round| now < round.started_at.plus_ms(interval_ms)) {
            return;
        }

        let mut pending = BTreeSet::new();
        let mut selection = None;
        for prefix in ClockReading::reads() {
            let is_selection = prefix == NODE_REPORTS;
            let request = MetaRequest::Range { prefix, limit: u32::MAX };
            let ticket = event_loop.with(|client, env| client.meta(env, request));
            pending.insert(ticket);
            selection = selection.or(is_selection.then_some(ticket));
        }
        self.round = Some(PollRound { started_at: now, pending, selection, keys: Keys::default() });

        let query = UsageQuery::first(KeyScope::OwnersOfVolumes);
        self.usage_request = Some(UsageRequest::send(event_loop, query, Vec::new()));
    }

    pub(crate) fn is_usage_request(&self, ticket: AdminTicket) -> bool {
        self.usage_request.as_ref().is_some_and(|request| request.ticket == ticket)
    }

    /// Takes the usage of keys and pools.
    pub(crate) fn on_usage(
        &mut self,
        event_loop: &mut EventLoop,
        reply: MetaReply,
        view: &View,
        led: impl Iterator<Item = ImageId>,
    ) {
        let Some(UsageRequest { query, earlier, .. }) = self.usage_request.take() else { return };
        let mut keys = Keys::default();
        if keys.add(reply).is_err() {
            return;
        }
        let Ok(report) = keys.get::<UsageReport>(&query.prefix()) else { return };

        let mut report = report.unwrap_or_default();
        let next = query.next(&report);
        report.keys.splice(..0, earlier);
        if let Some(next) = next {
            self.usage_request = Some(UsageRequest::send(event_loop, next, report.keys));
            return;
        }

        self.quota_left =
            led.filter_map(|volume| Some((volume, quota_left(&report, view, volume)?))).collect();
    }

    /// Takes a reply of the metadata. Those to other requests are ignored.
    pub(crate) fn on_reply(&mut self, event_loop: &mut EventLoop, ticket: AdminTicket, reply: MetaReply) {
        let Some(round) = &mut self.round else { return };
        if !round.pending.contains(&ticket) {
            return;
        }

        // An unusable reply stays pending, so that the round never completes.
        let is_empty = matches!(&reply, MetaReply::Range { items, .. } if items.is_empty());
        if is_empty && round.selection == Some(ticket) || round.keys.add(reply).is_err() {
            return;
        }
        round.pending.remove(&ticket);

        if round.pending.is_empty() {
            let keys = std::mem::take(&mut round.keys);
            self.update(&keys, event_loop.now());
        }
    }

    fn update(&mut self, keys: &Keys, now: Now) {
        let host_ms = now.wall_ms();
        let Ok(reports) = NodeReports::of(keys) else { return };
        let Ok(ClockReading { date_ms, is_current, .. }) = ClockReading::of(keys, host_ms) else { return };
        let Ok(stored) = keys.get::<ClusterTime>(CLOCK) else { return };

        self.reports = reports;

        // A date from before an outage would revive links that have expired, and refuse right signatures. A service without a date
        // leads no store, so requests wait. One that has a date counts on from it.
        if !is_current {
            return;
        }

        let running = stored.map(|stored| RunningTime { at: now.mono, ms: running_ms(stored, date_ms) });
        self.date =
            Some(ClusterDate { read_at: now.mono, date_ms, running, matches_host_clock: date_ms == host_ms });
    }
}
