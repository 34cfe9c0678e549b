//! The life of a store: it opens, serves and closes, or fails at any of those steps.
//!
//! # Invariants
//!
//! - The state never goes back, and a store that has failed stays so.
//! - `StoreEvent::Opened` comes at most once. After a salvage it waits for the checkpoint, or for the store's failure.

use reactor::invariant::OrBug;
use reactor::{Env, Mono};

use crate::slice::open::Opening;
use crate::slice::salvage::DamagedPart;
use crate::slice::store::SliceStore;
use crate::types::{OpenError, OpenReport, StoreError, StoreEvent};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum StoreState {
    #[default]
    Opening,
    Serving,
    Closing,
    Closed,
    Failed(StoreError),
}

#[derive(Default)]
pub(crate) struct Lifecycle {
    state: StoreState,
    opening: Option<Box<Opening>>,
    damaged_part: Option<DamagedPart>,
    /// The report of an opening that has dropped pages. It waits for their checkpoint: no new record may meet the old log.
    deferred_report: Option<OpenReport>,
}

impl Lifecycle {
    #[inline]
    pub(crate) fn is_opening(&self) -> bool {
        self.state == StoreState::Opening
    }

    /// Whether new operations are accepted.
    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        self.state == StoreState::Serving
    }

    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.state == StoreState::Closing
    }

    /// Whether commits and checkpoints continue, as they do while the store closes.
    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, StoreState::Serving | StoreState::Closing)
    }

    pub(crate) fn opening(&self) -> Option<&Opening> {
        self.opening.as_deref()
    }

    pub(crate) fn opening_mut(&mut self) -> Option<&mut Opening> {
        self.opening.as_deref_mut()
    }

    /// Lends the opening to one of its steps. `None` if it has ended.
    pub(crate) fn take_opening(&mut self) -> Option<Box<Opening>> {
        self.opening.take()
    }

    /// Keeps the opening until its next step.
    pub(crate) fn keep_opening(&mut self, opening: Box<Opening>) {
        self.opening = Some(opening);
    }

    pub(crate) fn fail_opening(&mut self, why: StoreError) {
        self.opening = None;
        self.state = StoreState::Failed(why);
    }

    /// Ends the opening, and returns its report.
    pub(crate) fn begin_serving(&mut self) -> Option<OpenReport> {
        let report = self.opening.take().or_bug()?.report;
        self.state = StoreState::Serving;
        Some(report)
    }

    pub(crate) fn defer_report(&mut self, report: OpenReport) {
        self.deferred_report = Some(report);
    }

    pub(crate) fn take_deferred_report(&mut self) -> Option<OpenReport> {
        self.deferred_report.take()
    }

    pub(crate) fn damaged_part(&self) -> Option<DamagedPart> {
        self.damaged_part
    }

    pub(crate) fn note_damage(&mut self, part: DamagedPart) {
        self.damaged_part = Some(part);
    }
}

impl SliceStore {
    /// Whether the store serves, and if not, why.
    pub fn state(&self) -> Result<(), StoreError> {
        match self.lifecycle.state {
            StoreState::Serving => Ok(()),
            StoreState::Failed(why) => Err(why),
            StoreState::Opening | StoreState::Closing | StoreState::Closed => Err(StoreError::NotOpen),
        }
    }

    /// Why the store has stopped by itself, if it has.
    pub fn failure(&self) -> Option<StoreError> {
        match self.lifecycle.state {
            StoreState::Failed(why) => Some(why),
            _ => None,
        }
    }

    /// Ends the store: what is queued becomes durable, then everything is checkpointed unless that would take seconds, then
    /// `StoreEvent::Closed`. New operations are refused from now on.
    pub fn close(&mut self, env: &mut dyn Env) {
        match self.lifecycle.state {
            StoreState::Serving => {
                self.lifecycle.state = StoreState::Closing;
                self.flush(env);
            }
            StoreState::Closing | StoreState::Closed => {}
            StoreState::Opening => {
                self.lifecycle.state = StoreState::Closed;
                self.lifecycle.opening = None;
                self.events.push_back(StoreEvent::Closed(Ok(())));
            }
            StoreState::Failed(why) => self.events.push_back(StoreEvent::Closed(Err(why))),
        }
    }

    #[inline]
    pub(crate) fn finish_closing(&mut self) {
        if self.lifecycle.state == StoreState::Closing
            && self.log.is_idle()
            && self.checkpoints_are_over()
            && !self.superblock.is_writing_anchor()
            && !self.background.has_changes_in_flight()
            && self.moves_in_flight() == 0
            && self.reads.in_progress() == 0
        {
            self.lifecycle.state = StoreState::Closed;
            self.events.push_back(StoreEvent::Closed(Ok(())));
        }
    }

    /// Stops the store: every mutation not yet acknowledged fails.
    pub(crate) fn fail(&mut self, why: StoreError) {
        if matches!(self.lifecycle.state, StoreState::Failed(_)) {
            return;
        }

        tracing::error!(slice = self.device.slice().0, error = %why, "store failed");
        let was_closing = self.lifecycle.state == StoreState::Closing;
        self.lifecycle.state = StoreState::Failed(why);
        self.release_acks(Mono(0));
        self.log.abort(|ticket| self.events.push_back(StoreEvent::Done { ticket, result: Err(why) }));

        if self.lifecycle.deferred_report.take().is_some() {
            let error = if let StoreError::Failed(error) = why { error.into() } else { OpenError::NoSpace };
            self.events.push_back(StoreEvent::Opened(Err(error)));
        }

        if was_closing {
            self.events.push_back(StoreEvent::Closed(Err(why)));
        }
    }

    /// Gives the store up: everything in progress fails now, and nothing is asked of the device any more.
    /// What it still ends brings back memory and nothing else.
    pub fn abandon(&mut self) {
        if self.device.is_abandoned() || self.lifecycle.state == StoreState::Closed {
            return;
        }

        self.lifecycle.opening = None;
        self.lifecycle.deferred_report = None;
        self.fail(StoreError::Abandoned);
        self.fail_reads(StoreError::Abandoned);
        self.device.abandon();
    }
}
