//! The file that a new key is written to. It lies complete beside its place before the cluster hears of the key, and takes
//! that place afterwards: running clients never read a key that opens nothing.

use crate::Error;
use crate::error::at;
use std::fs::Metadata;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use support_os::paths::{directory_of, open_directory_of};
use tempfile::NamedTempFile;
use wire::access::{Key, NodeSecrets};

/// A longer file is not read: it holds no key.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// What the file holds now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contents {
    /// It is missing or empty.
    Nothing,
    /// A client's key.
    Key(Key),
    /// Anything else, a node's secret included.
    Other,
}

/// See the module.
pub struct KeyFile {
    /// With links followed.
    path: PathBuf,
    before: Option<Metadata>,
    pub contents: Contents,
}

/// A key that waits beside its place. Dropping it removes it.
pub struct Staged(NamedTempFile, PathBuf);

impl KeyFile {
    /// Looks at it, and changes nothing.
    pub fn at(path: &Path) -> Result<Self, Error> {
        let before = match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Self { path: path.to_owned(), before: None, contents: Contents::Nothing });
            }
            found => found.map_err(at("look at", path))?,
        };
        let contents = match before.len() {
            _ if !before.is_file() => Contents::Other,
            0 => Contents::Nothing,
            1..=FILE_BYTES_MAX => {
                let bytes = std::fs::read(path).map_err(at("read", path))?;
                let is_secret = serde_json::from_slice::<NodeSecrets>(&bytes).is_ok();
                let key = String::from_utf8_lossy(&bytes).parse().ok().filter(|_| !is_secret);
                key.map_or(Contents::Other, Contents::Key)
            }
            _ => Contents::Other,
        };
        Ok(Self { path: path.canonicalize().map_err(at("find", path))?, before: Some(before), contents })
    }

    /// Writes the key beside it, with its owner and mode, or else for its owner alone.
    pub fn stage(&self, key: Key) -> Result<Staged, Error> {
        let write = || -> io::Result<NamedTempFile> {
            if self.path.file_name().is_none() || self.path.as_os_str().as_encoded_bytes().ends_with(b"/") {
                return Err(ErrorKind::IsADirectory.into());
            }
            let mut file = tempfile::Builder::new().prefix(".new").tempfile_in(directory_of(&self.path))?;
            if let Some(before) = &self.before {
                fchown(&file, Some(before.uid()), Some(before.gid()))?;
                file.as_file().set_permissions(before.permissions())?;
            }
            writeln!(file, "{}", key.reveal())?;
            file.as_file().sync_all().map(|()| file)
        };
        Ok(Staged(write().map_err(at("write", &self.path))?, self.path.clone()))
    }
}

impl Staged {
    /// Takes the file's place. If that fails, the key stays where it is, since the cluster counts on it.
    pub fn publish(self) -> Result<(), Error> {
        let Self(file, path) = self;
        let (_, staged) = file.keep().map_err(|failed| at("write", &path)(failed.error))?;
        let what = format!("move the new key from {} to {}", staged.display(), path.display());
        std::fs::rename(&staged, &path).map_err(|source| Error::io(what, source))?;
        open_directory_of(&path).and_then(|dir| dir.sync_all()).map_err(at("write", &path))
    }
}
