//! A file's directory, for replacing the file atomically.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

/// The directory that holds a file.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Opens it, to sync or lock it.
pub fn open_directory_of(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).open(directory_of(path))
}
