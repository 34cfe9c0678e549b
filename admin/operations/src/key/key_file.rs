//! Writes a new key to its file in two steps. The key is staged in a temporary file before the cluster learns of it, and is
//! renamed into place afterwards, so running clients never read a key that is not valid.

use admin_cluster::Error;
use admin_cluster::error::at;
use std::fs::Metadata;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use support_os::paths::{directory_of, open_directory_of, read_bytes};
use tempfile::NamedTempFile;
use wire::access::{Key, NodeSecrets};

/// A longer file cannot be a key file, and is not read.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// What a key file holds before it is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyFileContents {
    /// The file is missing or empty.
    Nothing,
    /// A client's key.
    Key(Key),
    /// Anything else, a node's secret included.
    Other,
}

/// The destination of a new key.
pub struct KeyFile {
    /// If the file exists, symbolic links in this path are resolved.
    path: PathBuf,
    existing: Option<Metadata>,
    pub contents: KeyFileContents,
}

/// A key in a temporary file next to its destination. Dropping it removes that file.
pub struct StagedKey {
    file: NamedTempFile,
    destination: PathBuf,
}

impl KeyFile {
    /// Examines the file without changing it.
    pub fn inspect(path: &Path) -> Result<Self, Error> {
        let metadata = match std::fs::metadata(path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                directory_of(path).metadata().map_err(at("write", path))?;
                return Ok(Self {
                    path: path.to_owned(),
                    existing: None,
                    contents: KeyFileContents::Nothing,
                });
            }
            Err(error) => return Err(at("look at", path)(error)),
        };

        let contents = read_contents(path, &metadata)?;
        let path = path.canonicalize().map_err(at("find", path))?;
        Ok(Self { path, existing: Some(metadata), contents })
    }

    /// Writes the key to a temporary file with the owner and mode of the existing file. Without one, only its owner can read it.
    pub fn stage(&self, key: Key) -> Result<StagedKey, Error> {
        let file = self.write_temporary(key).map_err(at("write", &self.path))?;
        Ok(StagedKey { file, destination: self.path.clone() })
    }

    fn write_temporary(&self, key: Key) -> io::Result<NamedTempFile> {
        let ends_with_slash = self.path.as_os_str().as_encoded_bytes().ends_with(b"/");
        if self.path.file_name().is_none() || ends_with_slash {
            return Err(ErrorKind::IsADirectory.into());
        }

        let mut file = tempfile::Builder::new().prefix(".new").tempfile_in(directory_of(&self.path))?;
        if let Some(existing) = &self.existing {
            fchown(&file, Some(existing.uid()), Some(existing.gid()))?;
            file.as_file().set_permissions(existing.permissions())?;
        }

        writeln!(file, "{}", key.reveal())?;
        file.as_file().sync_all()?;
        Ok(file)
    }
}

fn read_contents(path: &Path, metadata: &Metadata) -> Result<KeyFileContents, Error> {
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Ok(KeyFileContents::Other);
    }
    if metadata.len() == 0 {
        return Ok(KeyFileContents::Nothing);
    }

    let bytes = read_bytes(path, FILE_BYTES_MAX).map_err(at("read", path))?;
    if serde_json::from_slice::<NodeSecrets>(&bytes).is_ok() {
        return Ok(KeyFileContents::Other);
    }
    match String::from_utf8_lossy(&bytes).parse() {
        Ok(key) => Ok(KeyFileContents::Key(key)),
        Err(_) => Ok(KeyFileContents::Other),
    }
}

impl StagedKey {
    /// Renames the key into place. If that fails, the temporary file is kept, because the cluster already relies on the key.
    pub fn publish(self) -> Result<(), Error> {
        let Self { file, destination } = self;
        let write_failed = at("write", &destination);

        let (_, staged) = file.keep().map_err(|failure| write_failed(failure.error))?;
        let what = format!("move the new key from {} to {}", staged.display(), destination.display());
        std::fs::rename(&staged, &destination).map_err(|source| Error::io(what, source))?;

        let directory = open_directory_of(&destination).map_err(write_failed)?;
        directory.sync_all().map_err(write_failed)
    }
}
