//! Exports of single directories of a file system.

use super::files::Export;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The longest path of an exported directory. All exports of a file system share one record.
const PATH_BYTES_MAX: usize = 255;

/// The path of a directory below the root of a file system, like `/projects/a`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub struct ExportPath(String);

/// Why a text is not an [`ExportPath`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidExportPath {
    #[error("that is the whole file system, whose exports name no directory")]
    Root,
    #[error("a directory of a snapshot cannot have its own export: export a clone")]
    Snapshot,
    #[error("a path has at most {PATH_BYTES_MAX} bytes, and no '.', '..' or control characters")]
    Malformed,
}

impl ExportPath {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The names from the root down. There is at least one.
    pub fn components(&self) -> impl Iterator<Item = &str> {
        self.0.split('/').skip(1)
    }

    /// Whether the other directory lies below this one.
    pub fn is_above(&self, other: &Self) -> bool {
        other.0.strip_prefix(&self.0).is_some_and(|rest| rest.starts_with('/'))
    }
}

impl FromStr for ExportPath {
    type Err = InvalidExportPath;

    fn from_str(text: &str) -> Result<Self, InvalidExportPath> {
        let names: Vec<&str> = text.split('/').filter(|name| !name.is_empty()).collect();
        let path = format!("/{}", names.join("/"));
        let has_dots = names.iter().any(|name| matches!(*name, "." | ".."));
        if has_dots || path.len() > PATH_BYTES_MAX || path.contains(char::is_control) {
            return Err(InvalidExportPath::Malformed);
        }

        match names.first() {
            None => Err(InvalidExportPath::Root),
            Some(&".snapshots") => Err(InvalidExportPath::Snapshot),
            Some(_) => Ok(Self(path)),
        }
    }
}

impl TryFrom<String> for ExportPath {
    type Error = InvalidExportPath;

    fn try_from(text: String) -> Result<Self, InvalidExportPath> {
        text.parse()
    }
}

impl fmt::Display for ExportPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What binds file handles to one exported directory. It is random, and lasts until the directory's last export ends.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandleKey {
    /// Handles name their key by this.
    pub id: u64,
    /// Services sign handles with this. NFS clients never learn it.
    pub secret: [u8; 16],
}

impl fmt::Debug for HandleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandleKey").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A directory with its own list of hosts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportedDirectory {
    pub path: ExportPath,
    pub key: HandleKey,
    /// This is never empty.
    pub exports: Vec<Export>,
}
