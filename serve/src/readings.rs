//! What a service reads of the cluster from time to time, since no watch tells it: the pools' space, and the date.

use client::AdminTicket;
use files_gateway::EventLoop;
use meta::clock::{CLOCK, CLOCK_INTERVAL_MS, Reading, Time};
use meta::txn::{Keys, forecast::Reports};
use reactor::Mono;
use s3::RunningTime;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaReply, MetaRequest};

/// The cluster's date.
#[derive(Clone, Copy)]
pub(crate) struct Date {
    /// A moment, and the milliseconds since 1970 then.
    pub at: (Mono, u64),
    /// Its running time then, once it has stored one.
    pub running: Option<RunningTime>,
    /// This host's clock agrees.
    pub is_sure: bool,
}

/// The running time at a date. What the cluster has stored is up to an interval old, and only the date tells by how much. A date that
/// is further away has jumped, or the cluster was down.
fn running_ms(stored: Time, date_ms: u64) -> u64 {
    if date_ms.abs_diff(stored.date_ms) > 2 * CLOCK_INTERVAL_MS {
        return stored.running_ms;
    }
    stored.running_ms.saturating_add(date_ms).saturating_sub(stored.date_ms)
}

/// See the module.
pub(crate) struct Readings {
    pub reports: Reports,
    pub date: Option<Date>,
    /// The last round of requests: when it began, those without an answer yet, and the answers.
    round: Option<(Mono, BTreeSet<AdminTicket>, Keys)>,
}

impl Readings {
    pub(crate) fn new() -> Self {
        Self { reports: Reports(BTreeMap::new()), date: None, round: None }
    }

    /// Reads again, if the last time is this long ago.
    pub(crate) fn refresh(&mut self, station: &mut EventLoop, now: Mono, age_ms: u64) {
        if self.round.as_ref().is_none_or(|(at, ..)| at.plus_ms(age_ms) <= now) {
            let ask = |prefix| {
                station.with(|client, env| client.meta(env, MetaRequest::Range { prefix, limit: u32::MAX }))
            };
            self.round = Some((now, Reading::reads().into_iter().map(ask).collect(), Keys::default()));
        }
    }

    /// Takes any reply of the metadata.
    pub(crate) fn hear(&mut self, station: &mut EventLoop, ticket: AdminTicket, reply: MetaReply) {
        let Some((_, open, keys)) = self.round.as_mut().filter(|(_, open, _)| open.contains(&ticket)) else {
            return;
        };
        if keys.add(reply).is_err() || !open.remove(&ticket) || !open.is_empty() {
            return;
        }
        let (keys, now) = (std::mem::take(keys), station.now());
        let own_ms = now.wall.0.max(0) as u64 / 1_000_000;
        if let (Ok(reports), Ok(Reading { date_ms, .. })) = (Reports::of(&keys), Reading::of(&keys, own_ms)) {
            let Ok(stored) = keys.get::<Time>(CLOCK) else { return };
            let running = stored.map(|stored| RunningTime { at: now.mono, ms: running_ms(stored, date_ms) });
            self.reports = reports;
            self.date = Some(Date { at: (now.mono, date_ms), running, is_sure: date_ms == own_ms });
        }
    }
}
