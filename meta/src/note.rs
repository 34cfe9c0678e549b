//! What a volume's leader has done for an administrator. That changes no metadata, so the command tells the audit log afterwards.
//!
//! A note travels as the name of a key that is deleted: the node records it as it does any transaction, and nothing else stays.

use crate::key::NOTES;
use placement::layers::key_of;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use wire::ImageId;

/// Longest key of the metadata.
const KEY_BYTES_MAX: usize = 512;
/// Bytes kept of each text of a note or a deed: the first of these with which the whole fits.
pub(crate) const TEXT_BYTES: [usize; 4] = [256, 128, 64, 32];
/// Ends a text that was cut.
pub(crate) const CUT: char = '…';

/// The start of a text that fits into `bytes_max` bytes of JSON.
pub(crate) fn cut(whole: &str, bytes_max: usize) -> String {
    let mut bytes = 0;
    let is_beyond = |(_, c): &(usize, char)| {
        bytes += match c {
            ..' ' => 6,
            '"' | '\\' => 2,
            _ => c.len_utf8(),
        };
        bytes > bytes_max
    };
    whole
        .char_indices()
        .find(is_beyond)
        .map_or_else(|| whole.into(), |(at, _)| format!("{}{CUT}", &whole[..at]))
}

/// All that a note can say was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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
pub struct Note(pub(crate) Act, pub(crate) BTreeMap<String, Value>);

impl Note {
    /// One without details.
    pub fn new(act: Act) -> Self {
        Self(act, BTreeMap::new())
    }

    /// Adds a detail, unless it is `None`. Every monitor reads it.
    pub fn with(mut self, name: &str, value: impl Serialize) -> Self {
        let value = serde_json::to_value(value).ok().filter(|value| !value.is_null());
        self.1.extend(value.map(|value| (name.to_owned(), value)));
        self
    }

    /// With as much of the details as fits.
    pub(crate) fn key(&self, image: ImageId) -> String {
        let key = |note: Self| format!("{}/{}", key_of(NOTES, image), json!(note));
        let within = |bytes_max| {
            let short =
                |value: &Value| value.as_str().map_or(value.clone(), |text| cut(text, bytes_max).into());
            key(Self(self.0, self.1.iter().map(|(name, value)| (name.clone(), short(value))).collect()))
        };
        TEXT_BYTES
            .into_iter()
            .map(within)
            .find(|key| key.len() <= KEY_BYTES_MAX)
            .unwrap_or_else(|| key(Self::new(self.0)))
    }
}
