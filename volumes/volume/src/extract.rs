//! A volume's contents as a tree of files, for a rescue. Each kind walks its own tables, and a [`Sink`] writes what it is shown.

use crate::{Contents, Database, Error, Result, WallTime};
use rusqlite::Params;

/// The rows that a walk holds at once.
pub const PAGE_ROWS: u64 = 256;

/// Written bytes of a file. All others are zeroes.
#[derive(Clone, Copy, Debug)]
pub struct Piece {
    pub offset: u64,
    pub len: u64,
    /// `None` if no row tells where the bytes are.
    pub address: Option<u64>,
}

impl Piece {
    /// Runs a query for the offset, the length and the address.
    pub fn query(db: &Database, sql: &str, params: impl Params) -> Result<Vec<Self>> {
        db.query_all(sql, params, |row| {
            Ok(Self { offset: row.get(0)?, len: row.get(1)?, address: row.get(2)? })
        })
    }
}

/// What a file other than a directory consists of.
pub enum Content<'a> {
    Regular {
        size: u64,
        /// Returns the next few pieces that begin at or after an offset, in order. None of them is empty.
        pieces: &'a dyn Fn(u64) -> Result<Vec<Piece>>,
    },
    /// An object that a gateway has encrypted.
    Encrypted {
        size: u64,
        sealed_key: &'a [u8],
        /// The number and the place of each part, in order. The address is that of its ciphertext, and the length that of its data.
        parts: Vec<(u32, Piece)>,
    },
    Symlink(Vec<u8>),
    Fifo,
    /// A device or a socket, in words.
    Special(String),
}

#[derive(Clone, Copy, Debug)]
pub struct Permissions {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// What is known of a file or directory beside its name and contents.
#[derive(Clone, Debug, Default)]
pub struct Metadata {
    pub permissions: Option<Permissions>,
    pub atime: Option<WallTime>,
    pub mtime: Option<WallTime>,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// What a file cannot hold, such as an object's headers.
    pub properties: Vec<(String, Vec<u8>)>,
    /// The number that all names of a file with hard links share.
    pub link_group: Option<u64>,
}

/// Whether a file may have its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claim {
    Current,
    /// A directory of the same name follows.
    Shadowed,
    /// It is an earlier version of what has, or had, the name.
    Noncurrent,
}

/// Takes a tree in depth-first order. **Names are any bytes**: they may be empty, `..`, too long, or come twice.
pub trait Sink {
    fn enter(&mut self, name: &[u8]) -> Result<(), ExtractError>;

    /// Ends the directory that was entered last, or else the root.
    fn leave(&mut self, metadata: &Metadata) -> Result<(), ExtractError>;

    fn file(
        &mut self,
        name: &[u8],
        claim: Claim,
        metadata: &Metadata,
        content: &Content<'_>,
    ) -> Result<(), ExtractError>;

    /// Tells a person something about the whole volume.
    fn note(&mut self, note: String);
}

/// Why a walk has ended early.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    #[error(transparent)]
    Volume(#[from] Error),
    #[error(transparent)]
    Sink(#[from] std::io::Error),
}

/// How one kind of volume is walked.
#[derive(Clone, Copy)]
pub struct Extractor {
    pub contents: &'static Contents,
    /// Shows everything if the database passes its check, and ends whatever the rows are.
    pub walk: fn(&Database, &mut dyn Sink) -> Result<(), ExtractError>,
}

impl Extractor {
    /// Whether an image with this first block is of this kind, in any format.
    pub fn recognizes(&self, header: &[u8]) -> bool {
        !matches!(self.contents.required_by(header), Err(Error::Foreign(_)))
    }
}
