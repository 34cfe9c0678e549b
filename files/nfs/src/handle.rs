//! File handles as clients hold them. Every gateway makes the same ones, and NFSv3 and NFSv4.1 share them.
//!
//! A handle names its cluster, because another one may come to answer at the same address and has the same numbers. Those of release
//! 0.7.0 do not. Clients tell files apart by the bytes of their handles, so a mount keeps the format that it began with: each reply has
//! the format of its request.

use crate::Status;
use crate::xdr::{Reader, Writer};
use files_protocol::{Handle, Inode};
use wire::{ClusterId, ImageId};

// The first word and the length of each format.
const UNBOUND_MAGIC: u32 = u32::from_be_bytes(*b"dry1");
const UNBOUND_BYTES: u32 = 24;
const BOUND_MAGIC: u32 = u32::from_be_bytes(*b"dry2");
const BOUND_BYTES: u32 = 32;

/// The handle of the pseudo root, the directory in which NFSv4.1 clients find the file systems.
pub(crate) const PSEUDO_ROOT: &[u8] = b"dry1/top";

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum HandleFormat {
    /// The handle names no cluster. This is the only format that release 0.7.0 accepts.
    #[default]
    Unbound,
    /// The handle has the cluster's id, folded to half its length.
    Bound(u64),
}

impl HandleFormat {
    pub(crate) fn bound_to(cluster: ClusterId) -> Self {
        Self::Bound((cluster.0 >> 64) as u64 ^ cluster.0 as u64)
    }
}

/// Whether the file is one of those that are never created or removed, and so have no generation.
fn is_permanent(file: Handle) -> bool {
    matches!(file.inode, Inode::ROOT | Inode::SNAPSHOTS)
}

/// Normalises a handle, so that all handles of one file compare equal.
pub(crate) fn canonical(file: Handle) -> Handle {
    if is_permanent(file) { Handle { generation: 0, ..file } } else { file }
}

impl Writer {
    /// Writes an `nfs_fh3` or `nfs_fh4`.
    pub(crate) fn file_handle(&mut self, file: Handle, format: HandleFormat) -> &mut Self {
        match format {
            HandleFormat::Unbound => self.words(&[UNBOUND_BYTES, UNBOUND_MAGIC]),
            HandleFormat::Bound(cluster) => self.words(&[BOUND_BYTES, BOUND_MAGIC]).u64(cluster),
        };
        self.u64(file.image.0).u64(file.file_id()).u32(canonical(file).generation)
    }
}

pub(crate) fn parse(bytes: &[u8]) -> Result<(Handle, HandleFormat), Status> {
    let mut reader = Reader(bytes);
    let format = match (bytes.len() as u32, reader.u32()) {
        (UNBOUND_BYTES, Ok(UNBOUND_MAGIC)) => HandleFormat::Unbound,
        (BOUND_BYTES, Ok(BOUND_MAGIC)) => HandleFormat::Bound(reader.u64()?),
        _ => return Err(Status::BADHANDLE),
    };

    let image = ImageId(reader.u64()?);
    let number = reader.u64()?;
    let generation = reader.u32()?;
    let file = Handle { generation, ..Handle::from_file_id(image, number) };

    // To the leader 0 means any generation. With it, a client could reach every file by counting through the inode numbers.
    if (generation == 0) != is_permanent(file) {
        return Err(Status::BADHANDLE);
    }
    Ok((file, format))
}
