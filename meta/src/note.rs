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
/// Limits for each text of a note or an audit event, in bytes. The first with which the whole fits is used.
pub(crate) const TEXT_BYTES: [usize; 4] = [256, 128, 64, 32];
/// Ends a text that was truncated.
pub(crate) const ELLIPSIS: char = '…';

/// The start of a text that fits into `bytes_max` bytes of JSON.
pub(crate) fn truncate(whole: &str, bytes_max: usize) -> String {
    let mut json_bytes = 0;
    for (offset, character) in whole.char_indices() {
        json_bytes += match character {
            ..' ' => r"\u0000".len(),
            '"' | '\\' => r"\\".len(),
            _ => character.len_utf8(),
        };
        if json_bytes > bytes_max {
            return format!("{}{ELLIPSIS}", &whole[..offset]);
        }
    }
    whole.into()
}

/// Adds a detail, unless it is `None`. One that has no JSON form is left out too: the action is worth recording without it.
pub(crate) fn insert_detail(details: &mut BTreeMap<String, Value>, name: &str, value: impl Serialize) {
    if let Ok(value) = serde_json::to_value(value)
        && !value.is_null()
    {
        details.insert(name.to_owned(), value);
    }
}

/// The actions that a note can record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoteAction {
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
    RotatedMasterKey,
}

/// An action and its details. It is serialised as an array of the two.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note(pub(crate) NoteAction, pub(crate) BTreeMap<String, Value>);

impl Note {
    pub fn new(act: NoteAction) -> Self {
        Self(act, BTreeMap::new())
    }

    /// Adds a detail, unless it is `None`. Every monitor reads it.
    pub fn with(mut self, name: &str, value: impl Serialize) -> Self {
        insert_detail(&mut self.1, name, value);
        self
    }

    /// The key that carries this note, with as much of the details as fits.
    pub(crate) fn key(&self, image: ImageId) -> String {
        for bytes_max in TEXT_BYTES {
            let key = self.truncated(bytes_max).whole_key(image);
            if key.len() <= KEY_BYTES_MAX {
                return key;
            }
        }
        Self::new(self.0).whole_key(image)
    }

    fn whole_key(&self, image: ImageId) -> String {
        format!("{}/{}", key_of(NOTES, image), json!(self))
    }

    fn truncated(&self, bytes_max: usize) -> Self {
        let Self(action, mut details) = self.clone();
        for value in details.values_mut() {
            if let Value::String(text) = value {
                *text = truncate(text, bytes_max);
            }
        }
        Self(action, details)
    }
}
