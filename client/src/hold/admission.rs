//! An admission serves one migration. If that fails, it must not let the next machine on its host take the image.
//!
//! So a successor's client notes in the admission that it has the image open. When the last successor has closed it without a change,
//! the admission is cut down to a moment, in which a probe may be followed by the machine itself. The cluster then deletes it.
//!
//! A service that has stopped or died cannot know whether its machine lives. That admission is *abandoned*: it keeps its lifetime, so
//! that the machine can come back, but it admits no new user.
//!
//! # Invariants
//!
//! - A rewrite compares the admission's revision, so it never touches a later admission, and never brings one back.
//! - A rewrite does not make an admission younger than a hold: see `HoldRecords::admission_revision`.

use super::records::{HoldRecords, put};
use super::stored_admission::{HasEnded, Stage};
use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use placement::{Successor, key};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::control::{Compare, MetaReply, MetaRequest};
use wire::{ImageId, Revision};

/// The pause after a denial, in milliseconds. The key may be suspended only for a while.
const DENIED_PAUSE_MS: u64 = 5_000;

/// What decides whether an admission has to be read again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Situation {
    has_successor: bool,
    /// The admission's revision in the map. Another client may have overwritten this one's note.
    revision: Option<Revision>,
}

impl Situation {
    fn of(cx: &ClientContext, id: ImageId) -> Self {
        let has_successor = cx.io.images.values().any(|image| image.id == id && image.fence.is_successor());
        Self { has_successor, revision: cx.map.admission_revision(id) }
    }
}

/// An admission by which this client has opened an image.
struct UsedAdmission {
    granted: Successor,
    was_unopened: bool,
    /// Its stage after the last successor.
    final_stage: Stage,
    /// The situation at the last read, unless that has to be repeated.
    checked: Option<Situation>,
    call: Option<CallId>,
    /// It is not read before this.
    next_try: Mono,
    /// The call writes the final stage.
    is_ending: bool,
}

/// Keeps the records of the admissions that this client uses in step with its successors.
#[derive(Default)]
pub(super) struct UsedAdmissions(BTreeMap<ImageId, UsedAdmission>);

impl UsedAdmissions {
    pub(super) fn has_calls(&self) -> bool {
        self.0.values().any(|used| used.call.is_some())
    }

    /// A handle has become a successor by the admission in these records.
    pub(super) fn add(&mut self, records: &HoldRecords) {
        let Some(stored) = records.stored_admission() else { return };
        let granted = stored.granted().clone();
        let earlier = self.0.remove(&records.id).filter(|earlier| earlier.granted == granted);
        let was_unopened = earlier.map_or(*stored.stage() == Stage::Unopened, |earlier| earlier.was_unopened);

        let used = UsedAdmission {
            granted,
            was_unopened,
            final_stage: Stage::Closed,
            checked: None,
            call: None,
            next_try: Mono(0),
            is_ending: false,
        };
        self.0.insert(records.id, used);
    }

    /// See `ClientCore::expect_reopening`.
    pub(super) fn expect_reopening(&mut self, id: ImageId) {
        if let Some(used) = self.0.get_mut(&id) {
            used.final_stage = Stage::Interrupted;
        }
    }

    /// See `ClientCore::spare_admission`.
    pub(super) fn spare(&mut self, id: ImageId) {
        if let Some(used) = self.0.get_mut(&id).filter(|used| used.was_unopened) {
            used.final_stage = Stage::Unopened;
        }
    }

    /// Reads the admissions that may have to be rewritten.
    pub(super) fn update(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        for (&id, used) in self.0.iter_mut() {
            let situation = Situation::of(cx, id);
            if used.call.is_none() && used.checked != Some(situation) && env.now() >= used.next_try {
                used.call = cx.call(env, HoldRecords::request(id)).ok();
                used.checked = used.call.and(Some(situation));
            }
        }
    }

    /// Takes the result of any call, and ignores those of others.
    pub(super) fn on_reply(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
        has_ended: HasEnded,
    ) {
        let Some((&id, used)) = self.0.iter_mut().find(|(_, used)| used.call == Some(call)) else { return };
        used.call = None;

        let is_finished = match result {
            Ok(MetaReply::Range { items, .. }) => {
                used.on_records(env, cx, &HoldRecords { id, items }, has_ended)
            }
            Ok(MetaReply::Applied { .. }) => used.is_ending,
            Ok(MetaReply::CompareFailed { .. }) => false,
            Err(error) => {
                // A later tick tries again.
                used.checked = None;
                if error.denial().is_some() {
                    used.next_try = env.now().plus_ms(DENIED_PAUSE_MS);
                }
                return;
            }
            _ => {
                tracing::warn!(image = %id, ?result, "the admission of a migration stays until it expires");
                true
            }
        };

        if is_finished {
            self.0.remove(&id);
        }
        self.update(env, cx);
    }
}

impl UsedAdmission {
    /// Rewrites the record if that is needed. Returns whether this client has finished with the admission.
    fn on_records(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        records: &HoldRecords,
        has_ended: HasEnded,
    ) -> bool {
        let stored = records.stored_admission().filter(|stored| *stored.granted() == self.granted);
        let (Some(stored), Some(item), Some(revision)) =
            (stored, records.admission(), records.admission_revision())
        else {
            return true;
        };

        let machine = cx.machine();
        let pid = cx.control.program().pid;
        let opener = stored.live_opener(&machine, has_ended);
        self.is_ending = !Situation::of(cx, records.id).has_successor;
        let stage = if !self.is_ending {
            if opener.is_some() {
                return false;
            }
            Stage::Open { pid, boot_id: machine.boot_id }
        } else if opener.is_none_or(|opener| opener == pid) && *stored.stage() != self.final_stage {
            self.final_stage.clone()
        } else {
            return true;
        };

        let compares = vec![
            Compare::ModRevision { key: key::hold(records.id), revision: records.revision() },
            Compare::ModRevision { key: item.key.clone(), revision: item.mod_revision },
        ];
        let writes = vec![put(item.key.clone(), &stored.at_stage(stage, revision))];
        self.call = cx.call(env, MetaRequest::Txn { compares, writes }).ok();
        self.checked = None;
        false
    }
}
