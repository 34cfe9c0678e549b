//! How the data of a version or a part is stored, as the highest bits of its address say.
//!
//! Those bits lie beyond the end of every volume. So a program that does not know them cannot read ciphertext, or anything else,
//! and take it for the data.

use crate::UploadId;
use std::ops::Range;

const ENCRYPTED: u64 = 1 << 62;
const PIECES: u64 = 3 << 61;

/// Encrypted data is a sequence of packages. Each has a nonce, ciphertext and a tag, and only the last may be shorter than this.
pub const PACKAGE_BYTES: u64 = 64 << 10;
pub const NONCE_BYTES: u64 = 12;
pub const TAG_BYTES: u64 = 16;
/// The data in a whole package.
pub const PACKAGE_DATA_BYTES: u64 = PACKAGE_BYTES - NONCE_BYTES - TAG_BYTES;

/// What the packages of this much data take.
pub fn encrypted_size(size: u64) -> u64 {
    size.saturating_add(size.div_ceil(PACKAGE_DATA_BYTES) * (NONCE_BYTES + TAG_BYTES))
}

/// The meaning of an address in a row or a message. The size next to it is always that of the client's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Placement {
    /// The data begins at this address.
    Plain(u64),
    /// Its packages begin at this address.
    Encrypted(u64),
    /// The part was copied from ranges of other data. They are listed as the parts of this id, which no client knows.
    Pieces(UploadId),
}

impl Placement {
    pub fn of(address: u64) -> Self {
        if address >= PIECES {
            Self::Pieces(UploadId(address - PIECES))
        } else if address >= ENCRYPTED {
            Self::Encrypted(address - ENCRYPTED)
        } else {
            Self::Plain(address)
        }
    }

    pub fn to_address(self) -> u64 {
        match self {
            Self::Plain(start) => start,
            Self::Encrypted(start) => ENCRYPTED + start,
            Self::Pieces(list) => PIECES + list.0,
        }
    }

    pub fn is_encrypted(self) -> bool {
        matches!(self, Self::Encrypted(_))
    }

    /// The bytes of the volume that data of this size takes. A list of pieces takes none itself.
    pub fn stored_range(self, size: u64) -> Range<u64> {
        match self {
            Self::Plain(start) => start..start.saturating_add(size),
            Self::Encrypted(start) => start..start.saturating_add(encrypted_size(size)),
            Self::Pieces(_) => 0..0,
        }
    }
}
