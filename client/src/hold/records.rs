//! The keys of one image's hold, and the requests that read and write them.

use super::previous_holders::PreviousHolders;
use super::stored_admission::{HasEnded, StoredAdmission};
use crate::context::ClientContext;
use crate::error::AdminError;
use crate::fence::{HoldGrant, HoldState};
use crate::stored_hold::{Machine, StoredHold};
use placement::{FromJson, Hold, Successor, key};
use reactor::WallMs;
use reactor::invariant::OrBug;
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{HoldNumber, ImageId, Revision, SessionId};

/// The record, the holder's sign of life, the admission of a successor, and the previous holders.
const KEYS_PER_HOLD: u32 = 4;

/// A hold's keys, as one read has found them.
pub struct HoldRecords<'a> {
    /// The image.
    pub id: ImageId,
    /// The keys that begin with `key::hold`.
    pub items: &'a [KeyValue],
}

impl HoldRecords<'_> {
    pub(super) fn request(id: ImageId) -> MetaRequest {
        MetaRequest::Range { prefix: key::hold(id), limit: KEYS_PER_HOLD }
    }

    fn item(&self, key: &str) -> Option<&KeyValue> {
        self.items.iter().find(|item| item.key == key)
    }

    /// `None` if the image has never been held.
    pub(super) fn hold(&self) -> Result<Option<StoredHold>, AdminError> {
        let key = key::hold(self.id);
        let parsed = self.item(&key).map(|item| StoredHold::from_json(&item.value));
        parsed.transpose().map_err(|_| AdminError::Malformed { key })
    }

    /// The revision of the hold's record, or 0 without one.
    pub(super) fn revision(&self) -> Revision {
        self.item(&key::hold(self.id)).map_or(Revision(0), |item| item.mod_revision)
    }

    /// Whether a user on this machine has lost the image, if `first` is the first number that can have been its own.
    pub fn is_fenced(&self, machine: &Machine, first: HoldNumber, now: WallMs) -> bool {
        if self.previous_holders().has_lost(&machine.host, first) {
            return true;
        }

        // A successor that has not written was never a holder. It continues only if it has been admitted again.
        let Ok(Some(last)) = self.hold() else { return false };
        let has_other_user = !last.is_on(machine) && last.tenure.is_some_and(|tenure| tenure >= first);
        has_other_user && !(self.admits(&machine.host, now) && self.is_admission_fresh())
    }

    /// The refusal by a hold, or by a reservation, which names no process.
    pub(super) fn refusal_by(&self, hold: &Hold) -> AdminError {
        if !hold.free && !self.is_reserved(hold) {
            return AdminError::held_by(hold);
        }
        self.refusal_by_destination(hold)
    }

    /// The refusal of a new user whom the service on `machine` would take for the source of a migration.
    pub fn refusal_of_new_user(
        &self,
        machine: &Machine,
        now: WallMs,
        has_ended: impl Fn(&str, u32) -> bool,
    ) -> Option<AdminError> {
        let hold = self.hold().ok()?.filter(|last| last.is_on(machine) && !last.hold.free)?.hold;
        let is_served =
            self.is_kept_alive_by(hold.session) && !has_ended(&hold.program.host, hold.program.pid);
        let is_migrating = self.is_reserved(&hold) || self.expects_destination(&hold, now);

        (is_migrating && !is_served && !self.admits(&machine.host, now))
            .then(|| self.refusal_by_destination(&hold))
    }

    /// The refusal of a new user whom the service on `machine` would take for the successor that has abandoned its admission.
    pub fn refusal_after_failed_migration(
        &self,
        machine: &Machine,
        now: WallMs,
        has_ended: impl Fn(&str, u32) -> bool,
    ) -> Option<AdminError> {
        let is_held_elsewhere = self.hold().ok()?.is_some_and(|last| !last.is_on(machine));
        if !is_held_elsewhere || !self.is_admission_abandoned(machine, &has_ended) {
            return None;
        }
        self.predict_refusal(machine, now, has_ended)
    }

    /// The hold, if its user shares it with nobody, as a vhost-user disk and a ublk device do.
    pub fn private_hold(&self) -> Option<Hold> {
        self.hold().ok()?.filter(|last| last.private && !last.hold.free).map(|last| last.hold)
    }

    /// Why opening the image on this host could fence another host's user, who may only be silent for a moment. `None` if the image is
    /// free or this host's, or if this host is admitted.
    pub fn refusal_without_takeover(&self, host: &str, now: WallMs) -> Option<AdminError> {
        let hold = self.hold().ok()??.hold;
        let is_foreign = !hold.free && hold.program.host != host;
        (is_foreign && !self.admits(host, now)).then(|| AdminError::held_by(&hold))
    }

    pub(super) fn refusal_by_destination(&self, hold: &Hold) -> AdminError {
        let host = self.successor().map_or_else(|| "another host".to_owned(), |successor| successor.host);
        AdminError::Held {
            host,
            pid: 0,
            program: "the destination of a migration".to_owned(),
            since_ms: hold.since_ms,
        }
    }

    /// The error behind a refusal that came as text, if that is the one of these records.
    pub fn parse_refusal(&self, text: &str) -> Option<AdminError> {
        let hold = self.hold().ok()??.hold;
        let refusal = self.refusal_by(&hold);
        if text.contains(&refusal.to_string()) {
            Some(refusal)
        } else {
            crate::error::parse_refusal(text, hold)
        }
    }

    pub(super) fn is_kept_alive_by(&self, session: SessionId) -> bool {
        self.item(&key::holder_alive(self.id)).is_some_and(|item| item.value == session.to_string())
    }

    /// Whether the sign of life is a successor's, after the holder has released the image or fallen silent.
    pub(super) fn is_reserved(&self, hold: &Hold) -> bool {
        self.has_sign_of_life() && (hold.free || !self.is_kept_alive_by(hold.session))
    }

    /// That of the holder, or a successor's reservation.
    pub(super) fn has_sign_of_life(&self) -> bool {
        self.item(&key::holder_alive(self.id)).is_some()
    }

    pub(super) fn previous_holders(&self) -> PreviousHolders {
        let item = self.item(&PreviousHolders::key(self.id));
        item.and_then(|item| serde_json::from_str(&item.value).ok()).unwrap_or_default()
    }

    /// The key that admits a host beside the holder, for a live migration.
    pub(super) fn admission(&self) -> Option<&KeyValue> {
        self.item(&key::successor(self.id))
    }

    pub(super) fn stored_admission(&self) -> Option<StoredAdmission> {
        serde_json::from_str(&self.admission()?.value).ok()
    }

    pub(super) fn successor(&self) -> Option<Successor> {
        Some(self.stored_admission()?.successor)
    }

    pub(super) fn is_admission_abandoned(&self, machine: &Machine, has_ended: HasEnded) -> bool {
        self.stored_admission().is_some_and(|stored| stored.is_abandoned_on(machine, has_ended))
    }

    /// When the admission was granted, or written again together with a hold. Its destination's notes do not count.
    pub(super) fn admission_revision(&self) -> Option<Revision> {
        let written = self.admission()?.mod_revision;
        let original = self.stored_admission().and_then(|stored| stored.original_revision());
        Some(original.filter(|_| written != self.revision()).unwrap_or(written))
    }

    pub(super) fn admits(&self, host: &str, now: WallMs) -> bool {
        self.successor()
            .is_some_and(|next| next.host == host && (next.lasts_ms.is_some() || now.0 < next.until_ms))
    }

    /// Whether a host is admitted, and is not the one that has taken the image since.
    pub(super) fn expects_destination(&self, hold: &Hold, now: WallMs) -> bool {
        self.successor().is_some_and(|next| {
            self.admits(&next.host, now) && (next.host != hold.program.host || self.is_admission_fresh())
        })
    }

    /// Whether nobody has taken the image since the admission was written.
    pub(super) fn is_admission_fresh(&self) -> bool {
        self.admission_revision().is_some_and(|revision| revision >= self.revision())
    }
}

/// The next state of a hold.
pub(super) struct HoldChange {
    pub id: ImageId,
    /// The change is made only if the record still has this revision.
    pub revision: Revision,
    pub number: HoldNumber,
    pub state: HoldState,
    /// See `StoredHold::tenure`.
    pub tenure: Option<HoldNumber>,
    /// See `StoredHold::private`.
    pub is_private: bool,
    /// Further writes of the same transaction.
    pub writes: Vec<Write>,
    /// Those writes replace the admission that has this revision. The next migration may be admitted at this very moment.
    pub admission_revision: Option<Revision>,
}

impl HoldChange {
    pub(super) fn transaction(&self, cx: &ClientContext, now: WallMs) -> MetaRequest {
        let Self { id, number, state, tenure, .. } = *self;
        let session = cx.identity.session();
        let free = state == HoldState::Free;
        let hold = Hold { number, free, since_ms: now.0, session, program: cx.control.program() };
        let stored = StoredHold {
            hold,
            boot_id: cx.boot_id.clone(),
            tenure,
            suspended: state == HoldState::Suspended,
            private: self.is_private,
        };

        let alive = match state {
            HoldState::Held => sign_of_life(id, session),
            HoldState::Suspended | HoldState::Free => Write::Delete { key: key::holder_alive(id) },
        };
        let mut writes = vec![put(key::hold(id), &stored), alive];
        writes.extend_from_slice(&self.writes);

        // Nodes of 0.14.0 deny a restricted key the second comparison, which would fail the machine's writes. Drop in 0.16.0.
        let mut compares = vec![Compare::ModRevision { key: key::hold(id), revision: self.revision }];
        if let Some(revision) = self.admission_revision.filter(|_| !cx.control.is_restricted()) {
            compares.push(Compare::ModRevision { key: key::successor(id), revision });
        }
        MetaRequest::Txn { compares, writes }
    }
}

pub(super) fn put(key: String, record: &impl serde::Serialize) -> Write {
    let value = serde_json::to_string(record).ok().or_bug().unwrap_or_default();
    Write::Put { key, value, lease: None }
}

/// The key that says that the holder lives. It goes with the holder's lease.
fn sign_of_life(id: ImageId, session: SessionId) -> Write {
    Write::Put { key: key::holder_alive(id), value: session.to_string(), lease: Some(session.0) }
}

/// Writes the sign of life again, unless somebody has taken the image since this grant.
pub(super) fn revive(id: ImageId, grant: HoldGrant, session: SessionId) -> MetaRequest {
    unless_changed(id, grant.revision, vec![sign_of_life(id, session)])
}

pub(super) fn cancel_reservation(id: ImageId, revision: Revision) -> MetaRequest {
    unless_changed(id, revision, vec![Write::Delete { key: key::holder_alive(id) }])
}

fn unless_changed(id: ImageId, revision: Revision, writes: Vec<Write>) -> MetaRequest {
    MetaRequest::Txn { compares: vec![Compare::ModRevision { key: key::hold(id), revision }], writes }
}
