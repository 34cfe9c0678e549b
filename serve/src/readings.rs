//! What a service polls from the metadata, since no watch reports it: the pools' space, and the cluster's date.

use client::AdminTicket;
use meta::clock::{CLOCK, CLOCK_INTERVAL_MS, ClockReading, ClusterTime};
use meta::txn::{Keys, forecast::NodeReports};
use reactor::Mono;
use s3::RunningTime;
use std::collections::{BTreeMap, BTreeSet};
use volume::Now;
use volume_client::EventLoop;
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

/// The running time at a date. What the cluster has stored is up to an interval old, and only the date tells by how much. A date that
/// is further away has jumped, or the cluster was down.
fn running_ms(stored: ClusterTime, date_ms: u64) -> u64 {
    if date_ms.abs_diff(stored.date_ms) > 2 * CLOCK_INTERVAL_MS {
        return stored.running_ms;
    }
    stored.running_ms.saturating_add(date_ms).saturating_sub(stored.date_ms)
}

/// The requests of one poll, and their replies so far.
struct PollRound {
    started_at: Mono,
    pending: BTreeSet<AdminTicket>,
    keys: Keys,
}

/// The latest readings. A round that fails, or whose records cannot be parsed, leaves them as they are until the next one.
pub(crate) struct ClusterReadings {
    pub reports: NodeReports,
    pub date: Option<ClusterDate>,
    round: Option<PollRound>,
}

impl ClusterReadings {
    pub(crate) fn new() -> Self {
        Self { reports: NodeReports(BTreeMap::new()), date: None, round: None }
    }

    /// Starts a round, unless the last one began less than `interval_ms` ago.
    pub(crate) fn refresh(&mut self, event_loop: &mut EventLoop, now: Mono, interval_ms: u64) {
        if self.round.as_ref().is_some_and(|round| now < round.started_at.plus_ms(interval_ms)) {
            return;
        }

        let mut pending = BTreeSet::new();
        for prefix in ClockReading::reads() {
            let request = MetaRequest::Range { prefix, limit: u32::MAX };
            pending.insert(event_loop.with(|client, env| client.meta(env, request)));
        }
        self.round = Some(PollRound { started_at: now, pending, keys: Keys::default() });
    }

    /// Takes a reply of the metadata. Those to other requests are ignored.
    pub(crate) fn on_reply(&mut self, event_loop: &mut EventLoop, ticket: AdminTicket, reply: MetaReply) {
        let Some(round) = &mut self.round else { return };
        if !round.pending.contains(&ticket) {
            return;
        }

        // An unusable reply stays pending, so that the round never completes.
        if round.keys.add(reply).is_err() {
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
        let Ok(ClockReading { date_ms, .. }) = ClockReading::of(keys, host_ms) else { return };
        let Ok(stored) = keys.get::<ClusterTime>(CLOCK) else { return };

        let running = stored.map(|stored| RunningTime { at: now.mono, ms: running_ms(stored, date_ms) });
        self.reports = reports;
        self.date =
            Some(ClusterDate { read_at: now.mono, date_ms, running, matches_host_clock: date_ms == host_ms });
    }
}
