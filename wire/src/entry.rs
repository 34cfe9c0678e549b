//! Lists in payloads: entries of a fixed size, little-endian, one behind the other.

use crate::layout::Field;
use crate::{Epoch, ImageId, ObjectId, PoolId, SliceId, Version};

/// The flag of a `ListEntry` whose object was deleted.
const FLAG_TOMBSTONE: u32 = 1;

/// One object in a `ListReply`'s payload: 40 bytes each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListEntry {
    /// The object.
    pub object: ObjectId,
    /// What the listing slice holds.
    pub version: Version,
    /// The object was deleted at `version`.
    pub tombstone: bool,
}

impl ListEntry {
    /// Encoded size.
    pub const BYTES: usize = 40;
    const POOL: Field<u32> = Field::at(0);
    const FLAGS: Field<u32> = Field::at(4);
    const IMAGE: Field<u64> = Field::at(8);
    const INDEX: Field<u64> = Field::at(16);
    const VERSION: Field<Version> = Field::at(24);

    /// Appends the encoded entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut entry = [0; Self::BYTES];
        Self::POOL.put(&mut entry, self.object.pool.0);
        Self::FLAGS.put(&mut entry, if self.tombstone { FLAG_TOMBSTONE } else { 0 });
        Self::IMAGE.put(&mut entry, self.object.image.0);
        Self::INDEX.put(&mut entry, self.object.index);
        Self::VERSION.put(&mut entry, self.version);
        out.extend_from_slice(&entry);
    }

    /// Decodes all entries of a payload; `None` when its length is not a whole number of them.
    pub fn decode_all(bytes: &[u8]) -> Option<impl Iterator<Item = Self> + '_> {
        entries(bytes, |entry: &[u8; Self::BYTES]| Self {
            object: ObjectId {
                pool: PoolId(Self::POOL.get(entry)),
                image: ImageId(Self::IMAGE.get(entry)),
                index: Self::INDEX.get(entry),
            },
            version: Self::VERSION.get(entry),
            tombstone: Self::FLAGS.get(entry) & FLAG_TOMBSTONE != 0,
        })
    }
}

/// One object that is asked for, in the payload of `SubLookup`: 16 bytes each. The pool is the PG's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LookupEntry {
    /// Image of the object.
    pub image: ImageId,
    /// The object within the image.
    pub index: u64,
}

impl LookupEntry {
    /// Encoded size.
    pub const BYTES: usize = 16;
    const IMAGE: Field<u64> = Field::at(0);
    const INDEX: Field<u64> = Field::at(8);

    /// Appends the encoded entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut entry = [0; Self::BYTES];
        Self::IMAGE.put(&mut entry, self.image.0);
        Self::INDEX.put(&mut entry, self.index);
        out.extend_from_slice(&entry);
    }

    /// Decodes all entries of a payload; `None` when its length is not a whole number of them.
    pub fn decode_all(bytes: &[u8]) -> Option<impl Iterator<Item = Self> + '_> {
        entries(bytes, |entry: &[u8; Self::BYTES]| Self {
            image: ImageId(Self::IMAGE.get(entry)),
            index: Self::INDEX.get(entry),
        })
    }
}

/// A change that was made, in the payload of `SubOrigins` and `ActivateReply`: 40 bytes each. The pool is the
/// PG's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OriginEntry {
    /// Image of the object.
    pub image: ImageId,
    /// The object within the image.
    pub index: u64,
    /// See `Header::origin`.
    pub origin: u64,
    /// What the change made of the object.
    pub version: Version,
}

impl OriginEntry {
    /// Encoded size.
    pub const BYTES: usize = 40;
    const IMAGE: Field<u64> = Field::at(0);
    const INDEX: Field<u64> = Field::at(8);
    const ORIGIN: Field<u64> = Field::at(16);
    const VERSION: Field<Version> = Field::at(24);

    /// Appends the encoded entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut entry = [0; Self::BYTES];
        Self::IMAGE.put(&mut entry, self.image.0);
        Self::INDEX.put(&mut entry, self.index);
        Self::ORIGIN.put(&mut entry, self.origin);
        Self::VERSION.put(&mut entry, self.version);
        out.extend_from_slice(&entry);
    }

    /// Decodes all entries of a payload; `None` when its length is not a whole number of them.
    pub fn decode_all(bytes: &[u8]) -> Option<impl Iterator<Item = Self> + '_> {
        entries(bytes, |entry: &[u8; Self::BYTES]| Self {
            image: ImageId(Self::IMAGE.get(entry)),
            index: Self::INDEX.get(entry),
            origin: Self::ORIGIN.get(entry),
            version: Self::VERSION.get(entry),
        })
    }
}

/// A version that all members in sync have, in the payload of `SubStable`: 56 bytes each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StableEntry {
    /// The receiving member.
    pub slice: SliceId,
    /// The PG, within the object's pool.
    pub pg: u32,
    /// Its epoch, as the primary knows it.
    pub epoch: Epoch,
    /// The object.
    pub object: ObjectId,
    /// The version.
    pub version: Version,
}

impl StableEntry {
    /// Encoded size.
    pub const BYTES: usize = 56;
    const SLICE: Field<u64> = Field::at(0);
    const POOL: Field<u32> = Field::at(8);
    const PG: Field<u32> = Field::at(12);
    const EPOCH: Field<u64> = Field::at(16);
    const IMAGE: Field<u64> = Field::at(24);
    const INDEX: Field<u64> = Field::at(32);
    const VERSION: Field<Version> = Field::at(40);

    /// Appends the encoded entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut entry = [0; Self::BYTES];
        Self::SLICE.put(&mut entry, self.slice.0);
        Self::POOL.put(&mut entry, self.object.pool.0);
        Self::PG.put(&mut entry, self.pg);
        Self::EPOCH.put(&mut entry, self.epoch.0);
        Self::IMAGE.put(&mut entry, self.object.image.0);
        Self::INDEX.put(&mut entry, self.object.index);
        Self::VERSION.put(&mut entry, self.version);
        out.extend_from_slice(&entry);
    }

    /// Decodes all entries of a payload; `None` when its length is not a whole number of them.
    pub fn decode_all(bytes: &[u8]) -> Option<impl Iterator<Item = Self> + '_> {
        entries(bytes, |entry: &[u8; Self::BYTES]| Self {
            slice: SliceId(Self::SLICE.get(entry)),
            pg: Self::PG.get(entry),
            epoch: Epoch(Self::EPOCH.get(entry)),
            object: ObjectId {
                pool: PoolId(Self::POOL.get(entry)),
                image: ImageId(Self::IMAGE.get(entry)),
                index: Self::INDEX.get(entry),
            },
            version: Self::VERSION.get(entry),
        })
    }
}

/// What a slice holds of one object, in the payload of `SubVerifyReply`: 32 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VerifyEntry {
    /// Whether it is the object, a tombstone or nothing.
    pub holds: Holds,
    /// Its version; zero when nothing is held.
    pub version: Version,
    /// Bit i: block i is written.
    pub mask: u32,
    /// CRC-32 of the checksums of the blocks that were read, in order. Zero when none were.
    pub digest: u32,
}

/// Whether a slice holds an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Holds {
    /// The slice has no record of the object.
    #[default]
    Nothing = 0,
    /// The slice has the object.
    Object = 1,
    /// The slice knows that the object was deleted.
    Tombstone = 2,
}

impl Holds {
    fn from_number(number: u32) -> Option<Self> {
        [Self::Nothing, Self::Object, Self::Tombstone].into_iter().find(|holds| *holds as u32 == number)
    }
}

impl VerifyEntry {
    /// Encoded size.
    pub const BYTES: usize = 32;
    const HOLDS: Field<u32> = Field::at(0);
    const MASK: Field<u32> = Field::at(4);
    const DIGEST: Field<u32> = Field::at(8);
    const VERSION: Field<Version> = Field::at(16);

    /// Appends the encoded entry.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut entry = [0; Self::BYTES];
        Self::HOLDS.put(&mut entry, self.holds as u32);
        Self::MASK.put(&mut entry, self.mask);
        Self::DIGEST.put(&mut entry, self.digest);
        Self::VERSION.put(&mut entry, self.version);
        out.extend_from_slice(&entry);
    }

    /// Decodes a payload; `None` when it is not exactly one entry.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let entry: &[u8; Self::BYTES] = bytes.try_into().ok()?;
        Some(Self {
            holds: Holds::from_number(Self::HOLDS.get(entry))?,
            version: Self::VERSION.get(entry),
            mask: Self::MASK.get(entry),
            digest: Self::DIGEST.get(entry),
        })
    }
}

/// The payload of an answer to a `layers::Question`.
pub fn encode_pairs(pairs: impl IntoIterator<Item = (u64, u64)>) -> Vec<u8> {
    pairs.into_iter().flat_map(<[u64; 2]>::from).flat_map(u64::to_le_bytes).collect()
}

/// Decodes such a payload; `None` when its length is not a whole number of them.
pub fn decode_pairs(bytes: &[u8]) -> Option<impl Iterator<Item = (u64, u64)> + '_> {
    const KEY: Field<u64> = Field::at(0);
    const VALUE: Field<u64> = Field::at(8);

    entries(bytes, |pair: &[u8; VALUE.end()]| (KEY.get(pair), VALUE.get(pair)))
}

fn entries<'a, const BYTES: usize, T: 'a>(
    bytes: &'a [u8],
    decode: fn(&[u8; BYTES]) -> T,
) -> Option<impl Iterator<Item = T> + 'a> {
    let (whole, rest) = bytes.as_chunks::<BYTES>();
    rest.is_empty().then(|| whole.iter().map(decode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_entries_survive_the_wire() {
        let entry = ListEntry {
            object: ObjectId { pool: PoolId(1), image: ImageId(2), index: 3 },
            version: Version { epoch: Epoch(4), counter: 5 },
            tombstone: true,
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(bytes.len(), ListEntry::BYTES);
        assert_eq!(ListEntry::decode_all(&bytes).unwrap().collect::<Vec<_>>(), vec![entry]);
        assert!(ListEntry::decode_all(&bytes[1..]).is_none());
    }

    #[test]
    fn lookup_entries_survive_the_wire() {
        let entry = LookupEntry { image: ImageId(2), index: u64::MAX - 3 };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(bytes.len(), LookupEntry::BYTES);
        assert_eq!(LookupEntry::decode_all(&bytes).unwrap().collect::<Vec<_>>(), vec![entry]);
        assert!(LookupEntry::decode_all(&bytes[1..]).is_none());
    }

    #[test]
    fn origin_entries_survive_the_wire() {
        let entry = OriginEntry {
            image: ImageId(2),
            index: 3,
            origin: u64::MAX - 1,
            version: Version { epoch: Epoch(4), counter: 5 },
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(bytes.len(), OriginEntry::BYTES);
        assert_eq!(OriginEntry::decode_all(&bytes).unwrap().collect::<Vec<_>>(), vec![entry]);
        assert!(OriginEntry::decode_all(&bytes[1..]).is_none());
    }

    #[test]
    fn verify_entries_survive_the_wire_and_nothing_else_is_one() {
        for holds in [Holds::Nothing, Holds::Object, Holds::Tombstone] {
            let version = Version { epoch: Epoch(4), counter: 5 };
            let entry = VerifyEntry { holds, version, mask: 0x8000_0001, digest: 77 };
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            assert_eq!(bytes.len(), VerifyEntry::BYTES);
            assert_eq!(VerifyEntry::decode(&bytes), Some(entry));
            assert_eq!(VerifyEntry::decode(&bytes[1..]), None);
            bytes[0] = 3;
            assert_eq!(VerifyEntry::decode(&bytes), None);
        }
    }
}
