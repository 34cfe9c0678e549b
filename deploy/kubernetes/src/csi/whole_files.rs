//! Reading all of a file into memory, with a limit on its size.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The largest of these files is the table of mounts, which has some megabytes on a crowded host.
const BYTES_MAX: u64 = 64 << 20;

pub fn read_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes) }
}

pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read_bytes(path)?).map_err(|_| io::ErrorKind::InvalidData.into())
}
