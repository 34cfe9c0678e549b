//! The manifest of a rescued tree: one line of JSON for each file of which the tree does not tell everything.

use serde::Serialize;
use std::collections::BTreeMap;
use volume::Range;
use volume::extract::{Metadata, Permissions};

/// What has become of a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It has its own name in its directory.
    #[default]
    Whole,
    /// It is whole, but cannot have its name.
    Renamed,
    /// It is a whole, earlier version of an object.
    Noncurrent,
    /// It has zeroes in place of lost data.
    Damaged,
    /// It is a device or a socket, which is not created.
    Skipped,
    /// The target's file system cannot hold it.
    Failed,
}

#[derive(Default, Serialize)]
pub struct Line {
    pub state: State,
    /// Its path in the volume.
    pub name: String,
    /// Its path in the directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<Range>,
    /// What was not applied to the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
}

impl Line {
    pub fn add(&mut self, property: &str, value: impl AsRef<[u8]>) {
        self.properties.insert(property.to_owned(), escape(value.as_ref()));
    }

    pub fn add_xattr(&mut self, name: &[u8], value: &[u8]) {
        self.add(&format!("xattr:{}", escape(name)), value);
    }

    pub fn add_permissions(&mut self, Permissions { mode, uid, gid }: Permissions) {
        self.add("mode", format!("{mode:04o}"));
        self.add("owner", format!("{uid}:{gid}"));
    }

    /// For a file that has got none of its attributes.
    pub fn add_unapplied(&mut self, metadata: &Metadata) {
        if let Some(permissions) = metadata.permissions {
            self.add_permissions(permissions);
        }
        for (name, value) in &metadata.xattrs {
            self.add_xattr(name, value);
        }
    }
}

/// Percent-encodes `%`, control characters, and bytes that are not UTF-8.
pub fn escape(bytes: &[u8]) -> String {
    let encoded = |bytes: &[u8]| bytes.iter().map(|byte| format!("%{byte:02X}")).collect::<String>();

    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '%' || character.is_control() {
                text += &encoded(character.to_string().as_bytes());
            } else {
                text.push(character);
            }
        }
        text += &encoded(chunk.invalid());
    }
    text
}
