//! Paths, and files that are replaced atomically.

use crate::Error;
use crate::error::at;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub use reactor::backend::whole_files::{bytes_of, read_bytes, read_system_bytes, read_system_text};

/// The mode of a new file that holds data or secrets.
pub const PRIVATE_MODE: u32 = 0o600;

/// Creates a file that only its owner can read. It fails if there is one.
pub fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(PRIVATE_MODE).open(path)
}

/// The limit for a file of settings, keys or certificates, in bytes.
pub const SETTINGS_BYTES_MAX: u64 = 1 << 20;

/// Reads a text file that a user has written. It must not be a pipe, for which a service would wait.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<String> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    into_text(read_bytes(path, bytes_max)?)
}

/// Leaves out the byte order mark that some editors write. Files that were joined have one at the start of any line.
/// The error does not quote the bytes, which may be a secret.
pub fn into_text(bytes: Vec<u8>) -> io::Result<String> {
    let text = String::from_utf8(bytes).map_err(|_| io::Error::other("it is not text in UTF-8"))?;
    Ok(text.split_inclusive('\n').map(|line| line.trim_start_matches('\u{feff}')).collect())
}

/// The directory that holds a file.
pub fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Opens the directory that holds a file, in order to sync or lock it.
pub fn open_directory_of(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).open(directory_of(path))
}

/// Makes a path absolute, so that it means the same to the node's process.
pub fn absolute(path: &Path) -> Result<PathBuf, Error> {
    std::path::absolute(path).map_err(at("find", path))
}

/// Appends `suffix` to the last component of a path.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Writes a file so that a reader sees all of it or nothing. It need not survive a power cut.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let part = with_suffix(path, ".part");
    std::fs::write(&part, bytes)?;
    std::fs::rename(&part, path)
}

/// Replaces a file atomically and durably. The umask applies to `mode`; `prepare` may set owner and mode after that.
pub fn write_durably(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    prepare: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    // The file is opened here, because `tempfile` would hide the error number, which callers match on.
    let create = |name: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(name);
    let mut file = tempfile::Builder::new().prefix(".new").make_in(directory_of(path), create)?;
    prepare(file.as_file())?;

    file.as_file_mut().write_all(bytes)?;
    file.as_file().sync_all()?;

    file.persist(path)?;
    open_directory_of(path)?.sync_all()
}
