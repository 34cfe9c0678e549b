//! Reading all of a file into memory. Every program does that through `bytes_of`, and so has a limit on the size.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// The limit for the system's own files. Its tables of mounts, sockets or users have some megabytes on the largest hosts.
const SYSTEM_BYTES_MAX: u64 = 64 << 20;

fn too_large(bytes_max: u64) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {bytes_max} bytes"))
}

/// Reads all of a source into memory, unless it has more than `bytes_max`.
pub fn bytes_of(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max { Err(too_large(bytes_max)) } else { Ok(bytes) }
}

/// The same for a file or a pipe. A device, such as a disk that was named by mistake, and a file that is too large are not read at all.
#[allow(clippy::disallowed_methods, reason = "such a file is not a disk")]
pub fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let metadata = path.metadata()?;
    if metadata.file_type().is_block_device() || metadata.file_type().is_char_device() {
        return Err(io::Error::other("it is a device, and not a file"));
    }
    if metadata.len() > bytes_max {
        return Err(too_large(bytes_max));
    }
    bytes_of(File::open(path)?, bytes_max)
}

/// Reads a file of the system, as in `/proc` or `/sys`.
pub fn read_system_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_bytes(path.as_ref(), SYSTEM_BYTES_MAX)
}

/// The same for one that is text.
pub fn read_system_text(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read_system_bytes(path)?).map_err(|_| io::ErrorKind::InvalidData.into())
}
