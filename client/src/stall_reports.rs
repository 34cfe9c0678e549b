//! Requests that have waited for long are logged, and reported to the node that serves the map (`placement::stalls`).
//!
//! The client's timer samples the operations in flight once a second (`stalled_operations`), so the data path does nothing for it. Services
//! add the requests that wait in front of the client with `note_stall`. While nothing is stalled, nothing is sent or allocated.

use crate::core::ClientCore;
use crate::op::ImageHandle;
use crate::stalled_operations;
use crate::stalls::{KeptNote, SAMPLE_INTERVAL_MS, SentReport, StallNote};
use placement::stalls::{BLOCKERS_MAX, Blocker, REPORT_INTERVAL_MS, STALL_MS, StallReport, StalledRequests};
use reactor::{Env, Mono, Shortage, frames};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::ControlMsg;

/// How long a service's note counts.
const NOTE_TTL_MS: u64 = 3 * SAMPLE_INTERVAL_MS;

impl ClientCore {
    /// Has this function take the log's lines about stalled requests, if the program has no `tracing` subscriber.
    pub fn set_fallback_log(&mut self, write_line: fn(&str)) {
        self.stalls.log.fallback = Some(write_line);
    }

    /// Adds requests to the reports, if they have waited for long enough. The caller repeats that about once a second while they wait.
    pub fn note_stall(&mut self, now: Mono, note: StallNote) {
        if note.waited_ms >= STALL_MS {
            self.stalls.notes.insert(note.image, KeptNote { note, expires: now.plus_ms(NOTE_TTL_MS) });
        }
    }

    /// `note_stall` for changes that have failed for lack of space, and that the caller keeps trying.
    pub fn note_space_wait(&mut self, image: ImageHandle, count: u32, waited_ms: u64) {
        let Some(info) = self.info(image) else { return };
        let blocker = Blocker::Space { pool: info.pool };
        self.note_stall(self.io.now, StallNote { image: info.id, name: None, blocker, count, waited_ms });
    }

    /// Samples, logs and reports, if that is due.
    pub(crate) fn report_stalls(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.stalls.next_sample {
            return;
        }
        self.stalls.next_sample = now.plus_ms(SAMPLE_INTERVAL_MS);

        let report = self.sample_stalls(env);

        let name_of = |image: ImageId| {
            let known = self.map.image(image).map(|record| record.name.clone());
            let noted = || self.stalls.notes.get(&image)?.note.name.clone();
            known.or_else(noted).unwrap_or_else(|| format!("image number {image}"))
        };
        self.stalls.log.update(now, &report, name_of);

        #[cfg(feature = "planted")]
        if self.options.bug == Some(crate::planted::Bug::StallsNotReported) {
            return;
        }
        self.send_stall_report(env, &report);
    }

    fn sample_stalls(&mut self, env: &dyn Env) -> StallReport {
        let now = env.now();
        let mut all = stalled_operations::sample(&self.io, &mut self.stalls.timer, now);

        self.stalls.notes.retain(|_, kept| now < kept.expires);
        for KeptNote { note, .. } in self.stalls.notes.values() {
            all.push(StalledRequests::new(note.image, note.blocker, note.count, note.waited_ms));
        }

        let mut by_blocker: BTreeMap<Blocker, StalledRequests> = BTreeMap::new();
        for mut requests in all {
            requests.blocker = self.root_cause(env, requests.blocker);
            by_blocker
                .entry(requests.blocker)
                .and_modify(|merged| merged.merge(&requests))
                .or_insert(requests);
        }
        StallReport { stalls: by_blocker.into_values().take(BLOCKERS_MAX).collect() }
    }

    /// The client's own condition, where that explains a blocker.
    fn root_cause(&self, env: &dyn Env, blocker: Blocker) -> Blocker {
        match blocker {
            Blocker::UnreachableNode { .. } | Blocker::UnreachableLeader { .. } => match env.shortage() {
                Some(Shortage::OpenFiles { limit }) => Blocker::OpenFiles { limit: limit as u64 },
                Some(Shortage::Connections { limit }) => Blocker::Connections { limit: limit as u64 },
                None => blocker,
            },
            // Without a node, the client would not hear of a new primary or leader.
            Blocker::NoPrimary { .. } | Blocker::NoLeader { .. } if !self.control.is_up() => {
                Blocker::Metadata
            }
            _ => blocker,
        }
    }

    /// An empty report is only sent to withdraw another. One that cannot be sent is due again with the next sample.
    fn send_stall_report(&mut self, env: &mut dyn Env, report: &StallReport) {
        let Some(conn) = self.control.usable() else { return };
        let now = env.now();

        let has_stalls = !report.stalls.is_empty();
        let is_due = match self.stalls.sent {
            Some(sent) if sent.conn == conn => !has_stalls || now >= sent.repeat_at,
            _ => has_stalls,
        };

        if is_due
            && let Ok(json) = serde_json::to_string(report)
            && let Some(frame) = frames::control(&ControlMsg::Stats { json })
            && env.send(conn, frame).is_ok()
        {
            let repeat_at = now.plus_ms(REPORT_INTERVAL_MS);
            self.stalls.sent = has_stalls.then_some(SentReport { conn, repeat_at });
        }
    }
}
