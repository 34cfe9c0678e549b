//! File handles as clients hold them. Every gateway makes the same ones, and NFSv3 and NFSv4.1 share them.
//!
//! A handle names its cluster, because another one may come to answer at the same address and has the same numbers. Clients tell
//! files apart by the bytes of their handles, so each reply has the format of its request.
//!
//! The format also says which exports apply to a handle: see `subtree`.

use crate::Status;
use crate::xdr::{Reader, Writer};
use files_protocol::{Handle, Inode};
use placement::files::HandleKey;
use ring::hmac;
use wire::{ClusterId, ImageId};

// The first word and the length of each format.
const BOUND_MAGIC: u32 = u32::from_be_bytes(*b"dry2");
const BOUND_BYTES: u32 = 32;
const SUBTREE_MAGIC: u32 = u32::from_be_bytes(*b"dry3");
const SUBTREE_BYTES: u32 = 48;
const PSEUDO_MAGIC: u32 = u32::from_be_bytes(*b"dry4");
const PSEUDO_BYTES: u32 = 24;

/// The first word of handles that name no cluster. Only a mount from before 0.8.0 has those, and it has to mount again.
const RETIRED_MAGIC: u32 = u32::from_be_bytes(*b"dry1");

/// The handle of the pseudo root, the directory in which NFSv4.1 clients find the file systems.
pub(crate) const PSEUDO_ROOT: &[u8] = b"dry1/top";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HandleFormat {
    /// The handle has the cluster's id, folded to half its length.
    Bound(u64),
    /// The handle belongs to an exported directory. It ends with the id of that directory's key, and a signature.
    Subtree(HandleKey),
    /// The handle is that of a pseudo directory on the way to an exported one.
    Pseudo,
}

impl Default for HandleFormat {
    /// The format of a request that has not named a file yet. No handle is made in it.
    fn default() -> Self {
        Self::Bound(0)
    }
}

impl HandleFormat {
    pub(crate) fn bound_to(cluster: ClusterId) -> Self {
        Self::Bound((cluster.0 >> 64) as u64 ^ cluster.0 as u64)
    }

    /// Tells the exports of one file system apart. Clients see it as the minor number of the `fsid`.
    pub(crate) fn export_id(self) -> u64 {
        match self {
            Self::Bound(_) => 0,
            Self::Pseudo => 2,
            Self::Subtree(key) => key.id,
        }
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

/// A truncated HMAC. As one number, it is compared in constant time.
fn signature(file: Handle, key: &HandleKey) -> u128 {
    let fields = [file.image.0, file.file_id(), canonical(file).generation.into()].map(u64::to_be_bytes);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.secret), fields.as_flattened());

    let mut prefix = [0; size_of::<u128>()];
    prefix.copy_from_slice(&tag.as_ref()[..size_of::<u128>()]);
    u128::from_be_bytes(prefix)
}

impl Writer {
    /// Writes an `nfs_fh3` or `nfs_fh4`.
    pub(crate) fn file_handle(&mut self, file: Handle, format: HandleFormat) -> &mut Self {
        match format {
            HandleFormat::Bound(cluster) => self.words(&[BOUND_BYTES, BOUND_MAGIC]).u64(cluster),
            HandleFormat::Subtree(_) => self.words(&[SUBTREE_BYTES, SUBTREE_MAGIC]),
            HandleFormat::Pseudo => self.words(&[PSEUDO_BYTES, PSEUDO_MAGIC]),
        };
        self.u64(file.image.0).u64(file.file_id()).u32(canonical(file).generation);

        if let HandleFormat::Subtree(key) = format {
            self.u64(key.id).raw(&signature(file, &key).to_be_bytes());
        }
        self
    }
}

/// `find_key` looks up the key of an exported directory by its id.
pub(crate) fn parse(
    bytes: &[u8],
    find_key: impl FnOnce(ImageId, u64) -> Result<HandleKey, Status>,
) -> Result<(Handle, HandleFormat), Status> {
    let mut reader = Reader(bytes);
    let format = match (bytes.len() as u32, reader.u32()) {
        (BOUND_BYTES, Ok(BOUND_MAGIC)) => HandleFormat::Bound(reader.u64()?),
        (PSEUDO_BYTES, Ok(PSEUDO_MAGIC)) => HandleFormat::Pseudo,
        (SUBTREE_BYTES, Ok(SUBTREE_MAGIC)) => {
            let file = read_file(&mut reader)?;
            let key = find_key(file.image, reader.u64()?)?;
            let is_signed = u128::from_be_bytes(reader.array()?) == signature(file, &key);
            return if is_signed { Ok((file, HandleFormat::Subtree(key))) } else { Err(Status::STALE) };
        }
        (_, Ok(RETIRED_MAGIC)) => return Err(Status::STALE),
        _ => return Err(Status::BADHANDLE),
    };
    Ok((read_file(&mut reader)?, format))
}

fn read_file(reader: &mut Reader<'_>) -> Result<Handle, Status> {
    let image = ImageId(reader.u64()?);
    let number = reader.u64()?;
    let generation = reader.u32()?;
    let file = Handle { generation, ..Handle::from_file_id(image, number) };

    // To the leader 0 means any generation. With it, a client could reach every file by counting through the inode numbers.
    if (generation == 0) != is_permanent(file) {
        return Err(Status::BADHANDLE);
    }
    Ok(file)
}
