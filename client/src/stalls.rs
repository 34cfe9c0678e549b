//! Requests that have waited for long are logged, and reported to the node that serves the map (`placement::stalls`). So are the
//! faulty links that `reach` finds.
//!
//! The client's timer samples the operations in flight once a second, so the data path does nothing for it. Services
//! add the requests that wait in front of the client with `note_stall`. While nothing is stalled, nothing is sent or allocated.

mod log;

use crate::context::ClientContext;
use crate::planted::Bug;
use crate::stall_timer::{SAMPLE_INTERVAL_MS, StallTimer};
use log::StallLog;
use placement::stalls::{
    BLOCKERS_MAX, Blocker, MISSES_MAX, Miss, REPORT_INTERVAL_MS, STALL_MS, StallReport, StalledRequests,
};
use reactor::{ConnId, Env, Mono, Shortage, frames};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::ControlMsg;

/// How long a service's note counts.
const NOTE_TTL_MS: u64 = 3 * SAMPLE_INTERVAL_MS;

/// Requests to one image that wait in front of the client.
#[derive(Debug)]
pub struct StallNote {
    /// The image, which need not be open.
    pub image: ImageId,
    /// Its name, for the log.
    pub name: Option<String>,
    /// Whom they wait for.
    pub blocker: Blocker,
    /// How many they are.
    pub count: u32,
    /// How long the oldest has waited.
    pub waited_ms: u64,
}

struct KeptNote {
    note: StallNote,
    expires: Mono,
}

/// A report that is not empty, which a node has been sent.
#[derive(Clone, Copy)]
struct SentReport {
    conn: ConnId,
    repeat_at: Mono,
}

#[derive(Default)]
pub(crate) struct Stalls {
    next_sample: Mono,
    timer: StallTimer,
    notes: BTreeMap<ImageId, KeptNote>,
    report: StallReport,
    sent: Option<SentReport>,
    log: StallLog,
}

impl Stalls {
    pub(crate) fn set_fallback_log(&mut self, write_line: fn(&str)) {
        self.log.fallback = Some(write_line);
    }

    pub(crate) fn add_note(&mut self, now: Mono, note: StallNote) {
        if note.waited_ms >= STALL_MS {
            self.notes.insert(note.image, KeptNote { note, expires: now.plus_ms(NOTE_TTL_MS) });
        }
    }

    /// A change is reported with the next tick.
    pub(crate) fn set_misses(&mut self, mut misses: Vec<Miss>) {
        misses.truncate(MISSES_MAX);
        if misses == self.report.misses {
            return;
        }

        self.log.write_misses(&self.report.misses, &misses);
        self.report.misses = misses;
        if let Some(sent) = &mut self.sent {
            sent.repeat_at = Mono(0);
        }
    }

    /// Samples, logs and reports, if that is due.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, cx: &ClientContext) {
        if env.now() >= self.next_sample {
            self.update_stalls(env, cx);
        }

        if cx.options.planted().has(Bug::StallsNotReported) {
            return;
        }
        self.publish(env, cx);
    }

    fn update_stalls(&mut self, env: &dyn Env, cx: &ClientContext) {
        let now = env.now();
        self.next_sample = now.plus_ms(SAMPLE_INTERVAL_MS);
        self.report.stalls = self.sample(env, cx);

        let name_of = |image: ImageId| {
            let known = cx.map.image(image).map(|record| record.name.clone());
            let noted = || self.notes.get(&image)?.note.name.clone();
            known.or_else(noted).unwrap_or_else(|| format!("image number {image}"))
        };
        self.log.update(now, &self.report, name_of);
    }

    fn sample(&mut self, env: &dyn Env, cx: &ClientContext) -> Vec<StalledRequests> {
        let now = env.now();
        let mut all = cx.io.sample_stalls(&mut self.timer, now);

        self.notes.retain(|_, kept| now < kept.expires);
        for KeptNote { note, .. } in self.notes.values() {
            all.push(StalledRequests::new(note.image, note.blocker, note.count, note.waited_ms));
        }

        let mut by_blocker: BTreeMap<Blocker, StalledRequests> = BTreeMap::new();
        for mut requests in all {
            requests.blocker = Self::root_cause(env, cx, requests.blocker);
            by_blocker
                .entry(requests.blocker)
                .and_modify(|merged| merged.merge(&requests))
                .or_insert(requests);
        }
        by_blocker.into_values().take(BLOCKERS_MAX).collect()
    }

    /// The client's own condition, where that explains a blocker.
    fn root_cause(env: &dyn Env, cx: &ClientContext, blocker: Blocker) -> Blocker {
        match blocker {
            // The node is not to blame if it has gone over to rebuilt metadata.
            Blocker::UnreachableNode { .. } if cx.control.meets_only_foreign_nodes() => Blocker::Metadata,
            Blocker::UnreachableNode { .. } | Blocker::UnreachableLeader { .. } => match env.shortage() {
                Some(Shortage::OpenFiles { limit }) => Blocker::OpenFiles { limit: limit as u64 },
                Some(Shortage::Connections { limit }) => Blocker::Connections { limit: limit as u64 },
                None => blocker,
            },
            // Without a node, the client would not hear of a new primary or leader.
            Blocker::NoPrimary { .. } | Blocker::NoLeader { .. } if !cx.control.is_up() => Blocker::Metadata,
            _ => blocker,
        }
    }

    /// An empty report is only sent to withdraw another. One that cannot be sent is due again with the next tick.
    fn publish(&mut self, env: &mut dyn Env, cx: &ClientContext) {
        let Some(conn) = cx.control.usable() else { return };
        let now = env.now();

        let has_entries = !self.report.is_empty();
        let is_due = match self.sent {
            Some(sent) if sent.conn == conn => !has_entries || now >= sent.repeat_at,
            _ => has_entries,
        };

        if is_due
            && let Ok(json) = serde_json::to_string(&self.report)
            && let Some(frame) = frames::control(&ControlMsg::Stats { json })
            && env.send(conn, frame).is_ok()
        {
            let repeat_at = now.plus_ms(REPORT_INTERVAL_MS);
            self.sent = has_entries.then_some(SentReport { conn, repeat_at });
        }
    }
}
