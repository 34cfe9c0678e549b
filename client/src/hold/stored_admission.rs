//! The record of an admission, with its destination's notes. `admission` writes those.

use crate::stored_hold::Machine;
use placement::Successor;
use serde::{Deserialize, Serialize};
use wire::Revision;

/// How long an admission outlasts its last successor, in milliseconds.
const REOPENING_MS: u64 = 10_000;

/// Tells whether the process of a host has ended.
pub(super) type HasEnded<'a> = &'a dyn Fn(&str, u32) -> bool;

/// What the destination has done with the image.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    Unopened,
    /// This process has it open for a successor.
    Open {
        pid: u32,
        boot_id: Option<String>,
    },
    /// Its service has closed it, and the successor may come back.
    Interrupted,
    Closed,
}

#[derive(Serialize, Deserialize)]
struct Progress {
    stage: Stage,
    /// The admission as it was granted.
    granted: Successor,
    /// See `HoldRecords::admission_revision`.
    revision: Revision,
    closings: u64,
}

/// An admission's record, with what only clients read.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredAdmission {
    #[serde(flatten)]
    pub successor: Successor,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    progress: Option<Progress>,
}

impl StoredAdmission {
    pub(super) fn stage(&self) -> &Stage {
        self.progress.as_ref().map_or(&Stage::Unopened, |progress| &progress.stage)
    }

    pub(super) fn granted(&self) -> &Successor {
        self.progress.as_ref().map_or(&self.successor, |progress| &progress.granted)
    }

    /// The revision that the record had before its destination first rewrote it.
    pub(super) fn original_revision(&self) -> Option<Revision> {
        self.progress.as_ref().map(|progress| progress.revision)
    }

    /// The process that has the image open, if it still runs. `machine` must be the destination.
    pub(super) fn live_opener(&self, machine: &Machine, has_ended: HasEnded) -> Option<u32> {
        let Stage::Open { pid, boot_id } = self.stage() else { return None };
        let has_rebooted = matches!((boot_id, &machine.boot_id), (Some(then), Some(now)) if then != now);
        (!has_rebooted && !has_ended(&machine.host, *pid)).then_some(*pid)
    }

    pub(super) fn is_abandoned_on(&self, machine: &Machine, has_ended: HasEnded) -> bool {
        let was_in_use = matches!(self.stage(), Stage::Open { .. } | Stage::Interrupted);
        was_in_use && self.successor.host == machine.host && self.live_opener(machine, has_ended).is_none()
    }

    pub(super) fn at_stage(&self, stage: Stage, revision: Revision) -> Self {
        let granted = self.granted().clone();
        let mut successor = granted.clone();
        let mut closings = self.progress.as_ref().map_or(0, |progress| progress.closings);

        // The cluster deletes a record when its date has passed and its countdown has ended, and counts down again for each new date.
        // This host's clock may be wrong, so the date is taken from before the grant.
        if stage == Stage::Closed {
            closings = closings.saturating_add(1);
            let granted_ms = granted.until_ms.saturating_sub(granted.lasts_ms.unwrap_or(0));
            successor.until_ms = granted_ms.saturating_sub(closings);
            successor.lasts_ms = Some(REOPENING_MS);
        }
        Self { successor, progress: Some(Progress { stage, granted, revision, closings }) }
    }
}
