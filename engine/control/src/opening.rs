//! Disks that take long to open do not hold up the other disks of their node.
//!
//! After `TIMEOUT_MS` the node registers, and `/live/N` lists the slices of such disks as `opening`: they keep their places, and
//! are members of nothing. Only an open slice shows how far it has come, so each of these disks is judged (`claims`) when its last
//! slice is open. It serves once its record names this process.
//!
//! A disk that turns out to have gone back in time has to leave the in-sync sets first, which is part of a registration. So the node
//! lets its lease run out, and registers again.
//!
//! *Limits:* the node waits for all disks while restored metadata is unconfirmed, as that goes by what all slices hold, and while
//! a node is up that does not know `opening`, as its director would move their copies away.
//!
//! # Invariants
//!
//! - A disk stays `opening` until its record names this process, or all its slices have been given up.
//! - At most one claim is in flight.

use crate::claims;
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::lease::RETRY_MS;
use crate::records::{put, while_live};
use placement::{Disk, Feature, key};
use reactor::{Env, Mono, Retry};
use wire::SliceId;
use wire::control::{Compare, MetaRequest};

/// How long a node waits for all its disks, in milliseconds: those that open at once join in one step.
const TIMEOUT_MS: u64 = 2_000;

/// When the node registers without some disks, and when it claims the next one.
#[derive(Default)]
pub(crate) struct OpeningDisks {
    started: Mono,
    /// The node registers whether or not all its disks are open.
    is_deferring: bool,
    retry: Retry,
}

impl OpeningDisks {
    pub(crate) fn new(started: Mono) -> Self {
        Self { started, ..Self::default() }
    }

    /// A claim has been answered. The map shows whether it succeeded.
    pub(crate) fn on_reply(&mut self, now: Mono) {
        self.retry.ended();
        self.retry.schedule(now.plus_ms(RETRY_MS));
    }
}

/// What becomes of a disk that the node has registered as opening.
enum Admission {
    Wait,
    Claim(MetaRequest),
    /// It serves, or has failed.
    Decided,
    RegisterAgain,
}

impl ControlCore {
    /// Whether each slice of a disk has opened or failed.
    pub(crate) fn has_opened(&self, disk: &Disk) -> bool {
        disk.slices.iter().all(|slice| self.opened.contains_key(&slice.id))
    }

    /// The size with which a slice is registered before it is open, if it may be: the one that it had, so that no copy moves. A
    /// slice that the map does not know is new, and opens at once.
    pub(crate) fn size_while_opening(&self, slice: SliceId) -> Option<u64> {
        if !self.opening.is_deferring {
            return None;
        }

        let published = self.view.nodes().get(&self.config.node)?;
        let mut slices = published.disks.iter().flat_map(|disk| &disk.slices);
        slices.find(|known| known.id == slice).map(|known| known.size_bytes)
    }

    /// Lets the node register when it has waited long enough for its disks.
    pub(crate) fn defer_slow_disks(&mut self, now: Mono) {
        let is_due =
            !self.registrar.registration.has_record() && now >= self.opening.started.plus_ms(TIMEOUT_MS);
        if !is_due || !self.mirror.is_ready() || !self.incoming.is_empty() {
            return;
        }

        let mut others = self.view.live().iter().filter(|(node, _)| **node != self.config.node);
        self.opening.is_deferring = !self.view.holdings().are_hints()
            && others.all(|(_, live)| live.supports(Feature::OpeningSlices));
        self.update_node_record();
    }

    /// Lets the disks serve that have opened since the registration.
    pub(crate) fn admit_opened_disks(&mut self, env: &mut dyn Env) {
        let registration = &self.registrar.registration;
        if registration.opening().is_empty() || !self.opening.retry.is_due(env.now()) {
            return;
        }

        let is_due = |disk: &&Disk| registration.is_opening(disk) && registration.can_judge(disk);
        let due: Vec<Disk> = self.config.disks.iter().filter(is_due).cloned().collect();
        for disk in due {
            match self.admission(&disk) {
                Admission::Wait => {}
                Admission::Claim(request) => {
                    self.opening.retry.started();
                    return self.submit(env, Requester::OpenedDisk, request);
                }
                Admission::Decided => {
                    tracing::info!(disk = %disk.uuid, path = disk.path, "the opening of a disk has ended");
                    self.registrar.registration.end_opening(&disk);
                }
                Admission::RegisterAgain => self.registrar.stop_renewing(),
            }
        }
    }

    fn admission(&self, disk: &Disk) -> Admission {
        let node = self.config.node;
        let process = self.registrar.process();
        let generations = self.registrar.registration.generations();
        let (known, revision) = self.view.disk(disk.uuid).unzip();

        let is_retired = known.is_some_and(|record| record.retired.is_some());
        if is_retired || self.registrar.registration.is_refused(disk.uuid) {
            let is_given_up = disk.slices.iter().all(|slice| self.registrar.live.failed.contains(&slice.id));
            return if is_given_up { Admission::Decided } else { Admission::Wait };
        }
        if claims::judge(node, process, disk, generations, known).is_err() {
            return Admission::RegisterAgain;
        }

        if known.is_some_and(|record| record.process == process) {
            return Admission::Decided;
        }

        let compares = vec![
            while_live(node, self.registrar.session()),
            Compare::ModRevision { key: key::disk(disk.uuid), revision: revision.unwrap_or_default() },
        ];
        let claim = claims::record(node, process, disk, generations, known);
        Admission::Claim(MetaRequest::Txn { compares, writes: vec![put(key::disk(disk.uuid), &claim)] })
    }
}
