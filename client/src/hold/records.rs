//! The keys of one image's hold, and the requests that read and write them.

use super::previous_holders::PreviousHolders;
use crate::context::ClientContext;
use crate::error::AdminError;
use crate::fence::HoldGrant;
use placement::{Hold, Successor, key};
use reactor::WallMs;
use reactor::invariant::OrBug;
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{HoldNumber, ImageId, Revision, SessionId};

/// The record, the holder's sign of life, the admission of a successor, and the previous holders.
const KEYS_PER_HOLD: u32 = 4;

/// A hold's keys, as one read has found them.
pub(super) struct HoldRecords<'a> {
    pub id: ImageId,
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
    pub(super) fn hold(&self) -> Result<Option<Hold>, AdminError> {
        let key = key::hold(self.id);
        let parsed = self.item(&key).map(|item| serde_json::from_str(&item.value));
        parsed.transpose().map_err(|_| AdminError::Malformed { key })
    }

    /// The revision of the hold's record, or 0 without one.
    pub(super) fn revision(&self) -> Revision {
        self.item(&key::hold(self.id)).map_or(Revision(0), |item| item.mod_revision)
    }

    pub(super) fn is_holder_alive(&self) -> bool {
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

    pub(super) fn admits(&self, host: &str, now: WallMs) -> bool {
        let successor = self.admission().and_then(|item| serde_json::from_str::<Successor>(&item.value).ok());
        successor.is_some_and(|next| next.host == host && (next.lasts_ms.is_some() || now.0 < next.until_ms))
    }

    /// Whether nobody has taken the image since the admission was written.
    pub(super) fn is_admission_fresh(&self) -> bool {
        self.admission().is_some_and(|item| item.mod_revision >= self.revision())
    }
}

/// The next state of a hold.
pub(super) struct HoldChange {
    pub id: ImageId,
    /// The change is made only if the record still has this revision.
    pub revision: Revision,
    pub number: HoldNumber,
    /// Whether nobody holds the image afterwards, or else this client.
    pub is_free: bool,
    /// Further writes of the same transaction.
    pub writes: Vec<Write>,
}

impl HoldChange {
    pub(super) fn release(id: ImageId, grant: HoldGrant) -> Self {
        Self { id, revision: grant.revision, number: grant.number, is_free: true, writes: Vec::new() }
    }

    pub(super) fn transaction(&self, cx: &ClientContext, now: WallMs) -> MetaRequest {
        let Self { id, number, is_free, .. } = *self;
        let session = cx.identity.session();
        let hold = Hold { number, free: is_free, since_ms: now.0, session, program: cx.control.program() };

        let alive =
            if is_free { Write::Delete { key: key::holder_alive(id) } } else { sign_of_life(id, session) };
        let mut writes = vec![put(key::hold(id), &hold), alive];
        writes.extend_from_slice(&self.writes);
        unless_changed(id, self.revision, writes)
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

fn unless_changed(id: ImageId, revision: Revision, writes: Vec<Write>) -> MetaRequest {
    MetaRequest::Txn { compares: vec![Compare::ModRevision { key: key::hold(id), revision }], writes }
}
