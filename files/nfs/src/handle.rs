//! File handles as clients hold them. Every gateway makes the same, and NFSv3 and NFSv4.1 share them.

use crate::Status;
use crate::xdr::{Reader, Writer};
use files_protocol::{Handle, Inode};
use wire::ImageId;

/// The first word of a file's handle.
const FORMAT: u32 = u32::from_be_bytes(*b"dry1");
const BYTES: u32 = 24;
/// The handle of the directory in which NFSv4.1 clients find the file systems.
pub(crate) const TOP: &[u8] = b"dry1/top";

/// Whether the file is one of those that are never made or removed, and so have no generation.
fn is_fixed(file: Handle) -> bool {
    matches!(file.inode, Inode::ROOT | Inode::SNAPSHOTS)
}

/// The one form of a file's handle.
pub(crate) fn plain(file: Handle) -> Handle {
    if is_fixed(file) { Handle { generation: 0, ..file } } else { file }
}

pub(crate) fn write(out: &mut Writer, file: Handle) -> &mut Writer {
    out.words(&[BYTES, FORMAT]).u64(file.image.0).u64(file.number()).u32(plain(file).generation)
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Handle, Status> {
    let from = &mut Reader(bytes);
    Status::BADHANDLE.when(bytes.len() != BYTES as usize || from.u32()? != FORMAT)?;
    let file = Handle::of_number(ImageId(from.u64()?), from.u64()?);
    let generation = from.u32()?;
    // To the leader 0 means any generation: with it, counting would find every file.
    Status::BADHANDLE.when((generation == 0) != is_fixed(file))?;
    Ok(Handle { generation, ..file })
}
