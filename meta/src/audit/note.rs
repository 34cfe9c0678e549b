//! What a volume's leader has done for an administrator. That changes no metadata, so the command tells of it afterwards.
//!
//! A note travels as the name of a key that is deleted: the node records it as it does any transaction, and nothing else stays.

use super::{Deed, TEXT_BYTES};
use crate::key::NOTES;
use crate::restored::text;
use placement::layers::key_of;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use wire::ImageId;

/// Longest key of the metadata.
const KEY_BYTES_MAX: usize = 512;

/// All that a note can say was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "their names")]
pub enum Act {
    SetInnerQuota,
    BrokeLocks,
    FreedSpace,
    CreatedAccessKey,
    RemovedAccessKey,
    CreatedBucket,
    ChangedBucket,
    RemovedBucket,
    Allowed,
    Disallowed,
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note(Act, BTreeMap<String, Value>);

impl Note {
    /// One without details.
    pub fn new(act: Act) -> Self {
        Self(act, BTreeMap::new())
    }

    /// Adds a detail, unless it is `None`. Every monitor reads it.
    pub fn with(self, name: &str, value: impl Serialize) -> Self {
        Self(self.0, self.deed().with(name, value).details)
    }

    pub(super) fn deed(&self) -> Deed {
        Deed { details: self.1.clone(), ..Deed::new(text(&self.0).trim_matches('"'), "image", "") }
    }

    /// With as much of the details as fits.
    pub(crate) fn key(&self, image: ImageId) -> String {
        let key = |details| format!("{}/{}", key_of(NOTES, image), text(&Self(self.0, details)));
        let mut shorter = TEXT_BYTES.into_iter().map(|bytes_max| key(self.deed().cut(bytes_max).details));
        shorter.find(|key| key.len() <= KEY_BYTES_MAX).unwrap_or_else(|| key(BTreeMap::new()))
    }
}
