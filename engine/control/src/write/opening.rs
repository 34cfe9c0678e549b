//! Disks that take long to open do not hold up the other disks of their node.
//!
//! After `OPENING_WAIT_MS` the node registers, and `/live/N` lists the slices of such disks as `opening`: they keep their places, and
//! are members of nothing. Each of these disks is judged when it is open (`decide::admission`).
//!
//! A disk that turns out to have gone back in time has to leave the in-sync sets first, which is part of a registration. So the node
//! lets its lease run out, and registers again.
//!
//! *Limits:* the node waits for all disks while restored metadata is unconfirmed, as that goes by what all slices hold.
//!
//! # Invariants
//!
//! - A disk stays `opening` until its record names this process, or all its slices have been given up.
//! - At most one claim is in flight.

use super::{Answer, NodeState, Part, Turn};
use crate::decide::admission::{Admission, admission};
use crate::periods::{OPENING_WAIT_MS, RETRY_MS};
use placement::Disk;
use reactor::{Mono, Retry};

/// When the node registers without some disks, and when it claims the next one.
#[derive(Default)]
pub(crate) struct OpeningDisks {
    started: Mono,
    retry: Retry,
}

impl OpeningDisks {
    pub(crate) fn start(&mut self, now: Mono) {
        self.started = now;
    }

    /// Lets the node register when it has waited long enough for its disks. All that has arrived of the map must have been applied.
    pub(crate) fn defer_slow_disks(&self, node: &mut NodeState, now: Mono) {
        let is_due =
            !node.registrar.registration.has_record() && now >= self.started.plus_ms(OPENING_WAIT_MS);
        if !is_due || !node.mirror.is_ready() {
            return;
        }

        node.defers_slow_disks = !node.view.holdings().are_hints();
        node.update_node_record();
    }
}

impl Part for OpeningDisks {
    /// Lets the disks serve that have opened since the registration.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let registration = &node.registrar.registration;
        if registration.opening().is_empty() || !self.retry.is_due(turn.now) {
            return;
        }

        let is_due = |disk: &&Disk| registration.is_opening(disk) && registration.can_judge(disk);
        let due: Vec<Disk> = node.config.disks.iter().filter(is_due).cloned().collect();
        for disk in due {
            match admission(node.facts(), &node.registrar.registration, &node.registrar.live.failed, &disk) {
                Admission::Wait => {}
                Admission::Claim(request) => {
                    self.retry.started();
                    return turn.submit(request);
                }
                Admission::Decided => {
                    tracing::info!(disk = %disk.uuid, path = disk.path, "the opening of a disk has ended");
                    node.registrar.registration.end_opening(&disk);
                }
                Admission::RegisterAgain => node.registrar.stop_renewing(),
            }
        }
    }

    /// The map shows whether the claim has succeeded.
    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        self.retry.ended();
        self.retry.schedule(answer.now.plus_ms(RETRY_MS));
    }
}
