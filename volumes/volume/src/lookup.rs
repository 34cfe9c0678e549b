//! One file or directory of a volume's snapshot, found by its path and without a leader. Each kind looks into its own tables.

use crate::extract::{Content, Piece};
use crate::lost::Losses;
use crate::{Database, Device, Result};

/// The entries of a directory that a lookup returns.
pub const ENTRIES_MAX: usize = 10_000;
/// A lookup ends a file's map once it has this many pieces.
const PIECES_MAX: usize = 1 << 16;

/// Looks a path up. A file's map begins at the given offset.
pub type LookUp = fn(Box<dyn Device>, &[u8], u64) -> Result<Found>;

/// What a path leads to.
pub enum Found {
    Nothing,
    /// The entries in the order of their names. There are more if these exceed [`ENTRIES_MAX`].
    Directory(Vec<DirectoryEntry>),
    File(FileMap),
    /// A symbolic link, a pipe, a device or a socket, in words.
    Other(String),
}

pub struct DirectoryEntry {
    pub name: Vec<u8>,
    /// `None` for a directory.
    pub size: Option<u64>,
    /// In milliseconds since 1970. The folders of a bucket have none.
    pub modified_ms: Option<u64>,
}

/// Where a file's bytes are.
pub struct FileMap {
    pub size: u64,
    /// In order, and within the size. A piece that touches a mark of loss has no address.
    pub pieces: Vec<Piece>,
    /// Set if a gateway has encrypted it. Each piece is then a part, as in `Content::Encrypted`.
    pub encryption: Option<Encryption>,
    /// The offset from which a further lookup maps the rest, if there may be any.
    pub next: Option<u64>,
}

pub struct Encryption {
    pub sealed_key: Vec<u8>,
    /// The number of each piece's part.
    pub parts: Vec<u32>,
}

impl Found {
    /// Maps a file from the offset `from` on.
    pub fn of(db: &Database, content: &Content<'_>, from: u64) -> Result<Self> {
        let mut map = match content {
            Content::Regular { size, pieces } => FileMap::of_plain(*size, pieces, from)?,
            Content::Encrypted { size, sealed_key, parts } => {
                let (parts, pieces) = parts.iter().copied().unzip();
                let encryption = Some(Encryption { sealed_key: sealed_key.to_vec(), parts });
                FileMap { size: *size, pieces, encryption, next: None }
            }
            Content::Symlink(target) => {
                return Ok(Self::Other(format!("symbolic link to {}", String::from_utf8_lossy(target))));
            }
            Content::Fifo => return Ok(Self::Other("pipe".to_owned())),
            Content::Special(kind) => return Ok(Self::Other(kind.clone())),
        };

        let losses = Losses::load(db)?;
        for piece in &mut map.pieces {
            piece.address = piece.address.filter(|address| !losses.touches(&(*address..address + piece.len)));
        }
        Ok(Self::File(map))
    }
}

impl FileMap {
    fn of_plain(size: u64, pieces_from: &dyn Fn(u64) -> Result<Vec<Piece>>, from: u64) -> Result<Self> {
        let mut map = Self { size, pieces: Vec::new(), encryption: None, next: None };
        let mut position = from;
        while position < size {
            if map.pieces.len() >= PIECES_MAX {
                map.next = Some(position);
                break;
            }

            let page = pieces_from(position)?;
            let Some(last) = page.last() else { break };
            position = last.offset + last.len;

            let within = page.into_iter().filter(|piece| piece.offset < size);
            map.pieces.extend(within.map(|piece| Piece { len: piece.len.min(size - piece.offset), ..piece }));
        }
        Ok(map)
    }
}
