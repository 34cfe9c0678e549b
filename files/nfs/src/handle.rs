//! File handles as clients hold them. Every gateway makes the same, and NFSv3 and NFSv4.1 share them.
//!
//! A handle names its cluster, because another one may come to answer at the same address and has the same numbers. Those of release
//! 0.7.0 do not. Clients tell files apart by the bytes of their handles, so a mount keeps the form that it began with: each reply has
//! that of its request.

use crate::Status;
use crate::xdr::{Reader, Writer};
use files_protocol::{Handle, Inode};
use wire::{ClusterId, ImageId};

/// The first word and the length of each form.
const UNBOUND: u32 = u32::from_be_bytes(*b"dry1");
const UNBOUND_BYTES: u32 = 24;
const BOUND: u32 = u32::from_be_bytes(*b"dry2");
const BOUND_BYTES: u32 = 32;
/// The handle of the directory in which NFSv4.1 clients find the file systems.
pub(crate) const TOP: &[u8] = b"dry1/top";

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Form {
    /// The only one that release 0.7.0 accepts.
    #[default]
    Unbound,
    /// With the cluster's id, folded to half its length.
    Bound(u64),
}

impl Form {
    pub(crate) fn bound_to(cluster: ClusterId) -> Self {
        Self::Bound((cluster.0 >> 64) as u64 ^ cluster.0 as u64)
    }
}

/// Whether the file is one of those that are never made or removed, and so have no generation.
fn is_fixed(file: Handle) -> bool {
    matches!(file.inode, Inode::ROOT | Inode::SNAPSHOTS)
}

/// The one `Handle` of a file.
pub(crate) fn plain(file: Handle) -> Handle {
    if is_fixed(file) { Handle { generation: 0, ..file } } else { file }
}

pub(crate) fn write(out: &mut Writer, file: Handle, form: Form) -> &mut Writer {
    match form {
        Form::Unbound => out.words(&[UNBOUND_BYTES, UNBOUND]),
        Form::Bound(cluster) => out.words(&[BOUND_BYTES, BOUND]).u64(cluster),
    };
    out.u64(file.image.0).u64(file.number()).u32(plain(file).generation)
}

pub(crate) fn parse(bytes: &[u8]) -> Result<(Handle, Form), Status> {
    let from = &mut Reader(bytes);
    let form = match (bytes.len() as u32, from.u32()) {
        (UNBOUND_BYTES, Ok(UNBOUND)) => Form::Unbound,
        (BOUND_BYTES, Ok(BOUND)) => Form::Bound(from.u64()?),
        _ => return Err(Status::BADHANDLE),
    };

    let file = Handle::of_number(ImageId(from.u64()?), from.u64()?);
    let generation = from.u32()?;
    // To the leader 0 means any generation: with it, counting would find every file.
    Status::BADHANDLE.when((generation == 0) != is_fixed(file))?;
    Ok((Handle { generation, ..file }, form))
}
