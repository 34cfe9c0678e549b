//! A backup as text: a line that says what it is, a line for each key, and a last line with the checksum of all others. A
//! file that was cut off has no last line.
//!
//! ```text
//! {"drystone":"metadata","version":1,"cluster":"9f1c…","group":"41d0…","revision":812,"date":"2031-04-05 06:07:08 UTC","date_ms":…}
//! {"key":"/images/00000000000000000007","value":{"id":7,"name":"vm1",…}}
//! {"crc32":"8d2f0a11"}
//! ```

use super::Backup;
use crate::date::date;
use consensus::{GROUP_KEY, Group};
use meta::restored::record_json;
use placement::layers::{LAYERS, Layers};
use placement::{Image, key};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use thiserror::Error;
use wire::{ClusterId, GroupId, Revision};

const FIRST_VERSION: u32 = 1;
/// Only a backup with a names pool has this version: older programs would restore its records without that field.
const VERSION: u32 = 2;
const WHAT: &str = "metadata";

/// Why a text is not a backup.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BackupError {
    /// The first line is not that of a backup.
    #[error("this is not a backup of Drystone's metadata")]
    Foreign,
    /// A later version wrote it.
    #[error("it has format version {0}, this program reads up to version {VERSION}")]
    Version(u32),
    /// The last line is missing.
    #[error("it is cut off: its end is missing")]
    CutOff,
    /// Something in it has changed.
    #[error("it is damaged: its checksum does not fit")]
    Damaged,
    /// The checksum fits and the contents make no sense.
    #[error("line {0} cannot be read")]
    Line(usize),
}

#[derive(Serialize, Deserialize)]
struct Head {
    drystone: String,
    version: u32,
    cluster: ClusterId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<GroupId>,
    revision: Revision,
    date: String,
    date_ms: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    left_out: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

#[derive(Serialize, Deserialize)]
struct Line {
    key: String,
    value: Value,
}

#[derive(Serialize, Deserialize)]
struct Tail {
    crc32: String,
}

fn push_line<T: Serialize>(text: &mut String, value: &T) {
    text.push_str(&record_json(value));
    text.push('\n');
}

/// The store takes JSON only; a value of another kind is kept as the text that it is.
fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()))
}

fn crc_of(text: &str) -> String {
    format!("{:08x}", wire::block_crc(text.as_bytes()))
}

impl Backup {
    fn has_names_pools(&self) -> bool {
        self.all::<Image>(key::IMAGES).iter().any(|image| image.names_pool.is_some())
            || self.all::<Layers>(LAYERS).iter().any(|record| record.names_pool.is_some())
    }

    /// Gives the values the text that `decode` would, so that digests do not depend on where a state was stored.
    pub(super) fn normalise(&mut self) {
        for value in self.keys.values_mut() {
            *value = parse_value(value).to_string();
        }
    }

    /// The text of a backup file.
    pub fn encode(&self) -> String {
        let head = Head {
            drystone: WHAT.into(),
            version: if self.has_names_pools() { VERSION } else { FIRST_VERSION },
            cluster: self.cluster,
            group: self.group.as_ref().map(|group| group.identity),
            revision: self.revision,
            date: date(self.at_ms),
            date_ms: self.at_ms,
            left_out: self.left_out,
        };

        let mut text = String::new();
        push_line(&mut text, &head);
        for (key, value) in &self.keys {
            push_line(&mut text, &Line { key: key.clone(), value: parse_value(value) });
        }

        let crc32 = crc_of(&text);
        push_line(&mut text, &Tail { crc32 });
        text
    }

    /// Parses a backup file, and verifies that it is whole.
    pub fn decode(text: &str) -> Result<Self, BackupError> {
        let (first, _) = text.split_once('\n').unwrap_or((text, ""));
        let head: Value = serde_json::from_str(first).map_err(|_| BackupError::Foreign)?;
        if head.get("drystone").and_then(Value::as_str) != Some(WHAT) {
            return Err(BackupError::Foreign);
        }

        let version = head.get("version").and_then(Value::as_u64).unwrap_or(0) as u32;
        if !(FIRST_VERSION..=VERSION).contains(&version) {
            return Err(BackupError::Version(version));
        }

        let whole = text.strip_suffix('\n').ok_or(BackupError::CutOff)?;
        let (_, last) = whole.rsplit_once('\n').ok_or(BackupError::CutOff)?;
        let tail: Tail = serde_json::from_str(last).map_err(|_| BackupError::CutOff)?;
        let body = whole.strip_suffix(last).unwrap_or(whole);
        if crc_of(body) != tail.crc32 {
            return Err(BackupError::Damaged);
        }

        let head: Head = serde_json::from_value(head).map_err(|_| BackupError::Line(1))?;
        let mut keys = BTreeMap::new();
        for (number, text) in body.lines().enumerate().skip(1) {
            let line: Line = serde_json::from_str(text).map_err(|_| BackupError::Line(number + 1))?;
            keys.insert(line.key, line.value.to_string());
        }

        let group = keys.get(GROUP_KEY).and_then(|value| Group::parse(value));
        let Head { cluster, revision, date_ms, left_out, .. } = head;
        Ok(Self { cluster, group, revision, at_ms: date_ms, left_out, keys })
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    pub fn sample() -> Backup {
        let keys = [
            ("/cluster", r#"{"created_ms":5,"id":"00000000000000000000000000000007"}"#),
            ("/group", r#"{"identity":"0000000000000000000000000000001f","succeeds":[]}"#),
            ("/notes/a", r#""two\nlines""#),
        ];
        Backup {
            cluster: ClusterId(7),
            group: Some(Group::new(GroupId(0x1f))),
            revision: Revision(44),
            at_ms: 1_766_318_121_000,
            left_out: 0,
            keys: keys.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
        }
    }

    #[test]
    fn a_backup_can_be_read_by_people_and_comes_back() {
        let text = sample().encode();
        assert!(text.contains(r#""date":"2025-12-21 11:55:21 UTC""#), "{text}");
        assert_eq!(text.lines().count(), 5);
        assert_eq!(Backup::decode(&text), Ok(sample()));
    }

    #[test]
    fn a_part_of_one_never_looks_whole() {
        let text = sample().encode();
        for len in 0..text.len() {
            assert!(Backup::decode(&text[..len]).is_err(), "{len} of {} bytes", text.len());
        }
        assert_eq!(Backup::decode(&text[..text.len() - 30]), Err(BackupError::CutOff));
        assert_eq!(Backup::decode(&text.replace("two", "TWO")), Err(BackupError::Damaged));
        assert_eq!(
            Backup::decode(&text.replace(r#""version":1"#, r#""version":9"#)),
            Err(BackupError::Version(9))
        );
        assert_eq!(Backup::decode("[cluster]\nid = 5\n"), Err(BackupError::Foreign));
    }

    #[test]
    fn dates_are_those_of_the_calendar() {
        for (ms, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_400_000, "2000-02-29 00:00:00 UTC"),
            (4_107_542_399_000, "2100-02-28 23:59:59 UTC"),
        ] {
            assert_eq!(date(ms), text);
        }
    }
}
