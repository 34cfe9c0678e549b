//! The frame: `[header: 104 bytes][checksums: 4 bytes each][payload]`.
//!
//! The header's own checksum covers bytes 8..104 and the checksums behind it. Data frames carry one
//! checksum per 4 KiB block of payload; control frames and lists carry one for the whole payload. Everything is
//! little-endian and unaligned. A receiver refuses a frame before it believes a length in it: first
//! magic and version, then bounds, then the header checksum.

mod accessors;
mod kind;

pub use accessors::ListOrder;
pub use kind::FrameKind;

use crate::layout::Field;
use crate::{BlockCrcs, Epoch, ImageId, ObjectId, PgId, PoolId, SliceId, Status, Version};
use crate::{OBJECT_BLOCKS, OBJECT_BYTES};
use rkyv::rancor;
use thiserror::Error;

/// "DRY1" in little-endian bytes.
pub const MAGIC: u32 = u32::from_le_bytes(*b"DRY1");
/// Protocol version; both ends must have the same.
pub const PROTOCOL_VERSION: u8 = 1;
/// Size of the header on the wire.
pub const HEADER_BYTES: usize = 104;
/// The header's own checksum. It covers the rest of the header, and the checksums that follow.
const HEADER_CRC: Field<u32> = Field::at(std::mem::offset_of!(ArchivedRaw, crc));
/// Size of one checksum.
pub const CRC_BYTES: usize = size_of::<u32>();
/// Largest checksums area: one object's blocks.
pub const META_BYTES_MAX: usize = OBJECT_BLOCKS * CRC_BYTES;
/// Largest payload of a data frame: one object.
pub const DATA_PAYLOAD_BYTES_MAX: usize = OBJECT_BYTES;
/// Largest payload of a control frame: bounds what an unauthenticated peer can make us buffer.
pub const CONTROL_PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// `Link`: may this connection continue over RDMA?
pub const LINK_OFFER: u16 = 0;
/// `Link`: the offer no longer stands.
pub const LINK_ABANDON: u16 = 1;
/// `Link`: the sender's last frame here; what follows comes over RDMA.
pub const LINK_SWITCH: u16 = 2;
/// Largest offer of another transport.
pub const LINK_PAYLOAD_BYTES_MAX: usize = 256;
/// `Proof`, `ProofReply`: the two messages of the handshake.
pub const PROOF_HANDSHAKE: u16 = 0;
/// `Proof`, `ProofReply`: the encrypted hello. What follows it may be encrypted, too.
pub const PROOF_HELLO: u16 = 1;
/// Largest payload of a `Proof` or `ProofReply`.
pub const PROOF_PAYLOAD_BYTES_MAX: usize = 512;

/// A frame's header, in native form. Fields that a kind does not use are zero, or have another meaning with accessors of
/// its own: `frame/accessors.rs` has the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// What this is.
    pub kind: FrameKind,
    /// `FLAG_*` bits.
    pub flags: u8,
    /// Outcome, in replies.
    pub status: Status,
    /// Bytes of payload behind the checksums.
    pub payload_len: u32,
    /// Chosen by the requester, unique per connection, echoed in the reply.
    pub request: u64,
    /// The PG this concerns.
    pub pg: PgId,
    /// The PG's epoch as the sender knows it.
    pub epoch: Epoch,
    /// The object.
    pub object: ObjectId,
    /// The object's version: assigned (sub-operations) or found (replies).
    pub version: Version,
    /// First block of the range.
    pub block: u32,
    /// Blocks in the range.
    pub blocks: u16,
    /// Receiving slice, in sub-operations; sending slice in their replies.
    pub slice: SliceId,
    /// The primary's slice, in sub-operations.
    pub primary: SliceId,
    /// Raw bits whose meaning depends on the kind. Use the accessor for that meaning, such as `origin` or `scrub_seed`.
    pub argument: u64,
}

/// Sub-operation that belongs to recovery, not to a client.
pub const FLAG_RECOVERY: u8 = 2;
/// `Write`, `Zero`, `Delete`: an earlier try of this change may have reached a primary.
pub const FLAG_RESENT: u8 = 4;
/// `SubPush` in the background to a member that is not in sync: nobody waits for it, and a nearly full slice refuses
/// it with `NoSpace`. A client's request that belongs to flattening.
pub const FLAG_BACKGROUND: u8 = 8;
/// `SubPush` with those blocks only in which the member's copy differs. `SubZero`: the blocks of `block_mask` leave
/// their layer. `Read`: the answer may leave out the blocks that are not wanted or are inherited.
pub const FLAG_PART: u8 = 16;
/// A client's request or a `Hello`: the sender knows snapshots and clones. Only nodes of 0.14.0 read it. Drop in 0.16.0.
pub const FLAG_LAYERS: u8 = 32;
/// `Hello`: the sender knows erasure-coded pools.
pub const FLAG_CODES: u8 = 1;
/// `Hello`: the sender knows racks, classes and weights.
pub const FLAG_LAYOUT: u8 = 4;
/// `Hello`: the sender follows a split of placement groups.
pub const FLAG_SPLITS: u8 = 8;
/// `Hello`: the sender knows volumes whose names have a pool of their own.
pub const FLAG_NAMES_POOLS: u8 = 16;
/// `Hello`: a node takes long subscriptions, and answers `subscription::ASK_DIFFERENCE`.
pub const FLAG_DIFFERENCES: u8 = 2;
/// The flags of every `Hello`. Without them, 0.14.0 locks a node out, refuses a client's requests, or falls back to slower ways.
/// Its own control cores set all of them, and those before 0.12.0 do not.
///
/// Drop in 0.16.0, where the stated release takes their place.
pub const HELLO_FLAGS: u8 =
    FLAG_CODES | FLAG_DIFFERENCES | FLAG_LAYOUT | FLAG_SPLITS | FLAG_NAMES_POOLS | FLAG_LAYERS;
/// `Control`: the payload is the message's length (4 bytes) and an LZ4 block. Only who has asked for that gets it.
pub const FLAG_COMPRESSED: u8 = 1;
/// A client's `Read`: the node may send the blocks with their stored checksums, and leave it to the client to compare them.
pub const FLAG_UNVERIFIED: u8 = 1;
/// In an `ActivateReply`: the member lists its objects in the order of their keys, and tells its history.
pub const FLAG_ORDERED_LISTS: u8 = 1;
/// `Write`, `Zero`: the client has followed a referral. A write is made only while its block is still inherited.
pub const FLAG_OVER_PARENT: u8 = 64;
/// A member's answer to a change: its slice has reached the threshold `full`. A client's `Write`: it may pass that threshold.
pub const FLAG_FULL: u8 = 128;

impl Header {
    /// A header of `kind` with everything else zero.
    pub fn new(kind: FrameKind, request: u64) -> Self {
        Self {
            kind,
            flags: 0,
            status: Status::Ok,
            payload_len: 0,
            request,
            pg: PgId::default(),
            epoch: Epoch(0),
            object: ObjectId::default(),
            version: Version::default(),
            block: 0,
            blocks: 0,
            slice: SliceId(0),
            primary: SliceId(0),
            argument: 0,
        }
    }

    /// The reply to this request: same request, PG, object and range, the given outcome, no payload.
    pub fn reply(&self, kind: FrameKind, status: Status) -> Self {
        Self { kind, status, payload_len: 0, flags: 0, ..*self }
    }

    /// Encodes header and checksums into `out`, replacing its contents. `out` keeps its capacity, so a
    /// recycled one makes this allocation-free.
    pub fn encode_into(&self, crcs: &BlockCrcs, out: &mut Vec<u8>) {
        out.clear();
        self.append_to(crcs, out);
    }

    /// Appends the encoded header and checksums to `out`.
    pub fn append_to(&self, crcs: &BlockCrcs, out: &mut Vec<u8>) {
        let start = out.len();
        let raw = Raw {
            magic: MAGIC,
            crc: 0,
            kind: self.kind as u8,
            flags: self.flags,
            status: self.status as u8,
            protocol: PROTOCOL_VERSION,
            payload_len: self.payload_len,
            request: self.request,
            pool: self.pool(),
            pg: self.pg.index,
            epoch: self.epoch.0,
            image: self.object.image.0,
            index: self.object.index,
            version_epoch: self.version.epoch.0,
            version_counter: self.version.counter,
            block: self.block,
            blocks: self.blocks,
            crc_count: crcs.len() as u16,
            slice: self.slice.0,
            primary: self.primary.0,
            argument: self.argument,
        };

        out.extend_from_slice(&raw.to_bytes());
        for crc in crcs.as_slice() {
            out.extend_from_slice(&crc.to_le_bytes());
        }

        let encoded = out.get_mut(start..).unwrap_or_default();
        let crc = crate::block_crc(encoded.get(HEADER_CRC.end()..).unwrap_or_default());
        HEADER_CRC.put(encoded, crc);
    }

    /// The wire has one field for the pools of PG and object.
    fn pool(&self) -> u32 {
        if self.pg.pool.0 != 0 { self.pg.pool.0 } else { self.object.pool.0 }
    }

    /// Looks at the first `HEADER_BYTES` of `bytes` and says how long the whole frame is, before the
    /// checksum can be verified. Bounds are checked here so that a bad length is never believed.
    pub fn peek(bytes: &[u8]) -> Result<FrameLengths, HeaderError> {
        let raw = Raw::access(bytes)?;
        if raw.magic.to_native() != MAGIC {
            return Err(HeaderError::Magic(raw.magic.to_native()));
        }
        if raw.protocol != PROTOCOL_VERSION {
            return Err(HeaderError::Protocol(raw.protocol));
        }

        let kind = FrameKind::from_u8(raw.kind).ok_or(HeaderError::Kind(raw.kind))?;
        let payload = raw.payload_len.to_native() as usize;
        let max = match kind {
            FrameKind::Control | FrameKind::ListReply => CONTROL_PAYLOAD_BYTES_MAX,
            FrameKind::Link | FrameKind::LinkReply => LINK_PAYLOAD_BYTES_MAX,
            FrameKind::Proof | FrameKind::ProofReply => PROOF_PAYLOAD_BYTES_MAX,
            FrameKind::SubShard => DATA_PAYLOAD_BYTES_MAX / 2,
            _ => DATA_PAYLOAD_BYTES_MAX,
        };
        if payload > max {
            return Err(HeaderError::Oversized { payload, max });
        }

        let crcs = raw.crc_count.to_native() as usize;
        let expected = kind.crc_count(payload);
        if crcs != expected {
            return Err(HeaderError::CrcCount { crcs, expected });
        }
        Ok(FrameLengths { meta: crcs * CRC_BYTES, payload })
    }

    /// Decodes and verifies header and checksums; `bytes` starts at the header and holds at least
    /// `HEADER_BYTES` plus the checksums that `peek` announced.
    pub fn decode(bytes: &[u8]) -> Result<(Self, BlockCrcs), HeaderError> {
        let lengths = Self::peek(bytes)?;
        let covered = bytes.get(HEADER_CRC.end()..HEADER_BYTES + lengths.meta).ok_or(HeaderError::Short)?;
        let raw = Raw::access(bytes)?;
        if crate::block_crc(covered) != raw.crc.to_native() {
            return Err(HeaderError::Checksum);
        }

        let (words, _) = covered.get(HEADER_BYTES - HEADER_CRC.end()..).unwrap_or(&[]).as_chunks();
        let crcs = words.iter().copied().map(u32::from_le_bytes).collect();

        let pool = PoolId(raw.pool.to_native());
        let header = Self {
            kind: FrameKind::from_u8(raw.kind).ok_or(HeaderError::Kind(raw.kind))?,
            flags: raw.flags,
            status: Status::from_u8(raw.status),
            payload_len: raw.payload_len.to_native(),
            request: raw.request.to_native(),
            pg: PgId { pool, index: raw.pg.to_native() },
            epoch: Epoch(raw.epoch.to_native()),
            object: ObjectId { pool, image: ImageId(raw.image.to_native()), index: raw.index.to_native() },
            version: Version {
                epoch: Epoch(raw.version_epoch.to_native()),
                counter: raw.version_counter.to_native(),
            },
            block: raw.block.to_native(),
            blocks: raw.blocks.to_native(),
            slice: SliceId(raw.slice.to_native()),
            primary: SliceId(raw.primary.to_native()),
            argument: raw.argument.to_native(),
        };
        Ok((header, crcs))
    }
}

/// How long the parts behind a header are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameLengths {
    /// Bytes of checksums.
    pub meta: usize,
    /// Bytes of payload.
    pub payload: usize,
}

impl FrameLengths {
    /// Header, checksums and payload.
    pub fn total(&self) -> usize {
        HEADER_BYTES + self.meta + self.payload
    }
}

/// Why bytes are not a frame. The connection that brought them is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum HeaderError {
    /// Fewer bytes than a header.
    #[error("frame is shorter than its header")]
    Short,
    /// Not our protocol at all.
    #[error("bad magic {0:#010x}")]
    Magic(u32),
    /// Another version of our protocol.
    #[error("protocol version {0}, this side speaks {PROTOCOL_VERSION}")]
    Protocol(u8),
    /// Unknown kind.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// A length beyond the bound.
    #[error("payload of {payload} bytes, at most {max} allowed")]
    Oversized {
        /// Announced.
        payload: usize,
        /// Allowed for this kind.
        max: usize,
    },
    /// Checksums do not fit the payload.
    #[error("{crcs} checksums where the payload needs {expected}")]
    CrcCount {
        /// Announced.
        crcs: usize,
        /// Needed.
        expected: usize,
    },
    /// Header damaged in transit.
    #[error("header checksum mismatch")]
    Checksum,
}

/// The header as it lies on the wire; rkyv gives the checked, zero-copy view.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Clone, Copy)]
#[repr(C)]
struct Raw {
    magic: u32,
    crc: u32,
    kind: u8,
    flags: u8,
    status: u8,
    protocol: u8,
    payload_len: u32,
    request: u64,
    pool: u32,
    pg: u32,
    epoch: u64,
    image: u64,
    index: u64,
    version_epoch: u64,
    version_counter: u64,
    block: u32,
    blocks: u16,
    crc_count: u16,
    slice: u64,
    primary: u64,
    argument: u64,
}

const _: () = assert!(size_of::<ArchivedRaw>() == HEADER_BYTES);

impl Raw {
    fn access(bytes: &[u8]) -> Result<&ArchivedRaw, HeaderError> {
        let bytes = bytes.get(..HEADER_BYTES).ok_or(HeaderError::Short)?;
        rkyv::access::<ArchivedRaw, rancor::Failure>(bytes).map_err(|_| HeaderError::Short)
    }

    fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let mut out = [0u8; HEADER_BYTES];
        let writer = rkyv::ser::writer::Buffer::from(&mut out[..]);
        // A flat struct of integers into a buffer of its exact size cannot fail; a zero header is
        // refused by every receiver's magic check.
        let _ = rkyv::api::serialize_using::<_, rancor::Failure>(
            &self,
            &mut rkyv::ser::Serializer::new(writer, (), ()),
        );
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BLOCK_BYTES, GroupId};

    fn sample() -> (Header, BlockCrcs) {
        let mut header = Header::new(FrameKind::SubWrite, 77);
        header.pg = PgId { pool: PoolId(3), index: 9 };
        header.epoch = Epoch(5);
        header.object = ObjectId { pool: PoolId(3), image: ImageId(11), index: 1 << 40 };
        header.version = Version { epoch: Epoch(5), counter: 42 };
        header.block = 2;
        header.blocks = 2;
        header.payload_len = 2 * BLOCK_BYTES as u32;
        header.slice = SliceId(8);
        header.primary = SliceId(6);
        header.argument = 0x0123_4567_89ab_cdef;
        (header, BlockCrcs::of(&vec![1u8; 2 * BLOCK_BYTES]))
    }

    #[test]
    fn header_survives_the_wire() {
        let (header, crcs) = sample();
        let mut bytes = Vec::new();
        header.encode_into(&crcs, &mut bytes);
        assert_eq!(bytes.len(), HEADER_BYTES + 8);
        assert_eq!(Header::peek(&bytes).unwrap().total(), HEADER_BYTES + 8 + 2 * BLOCK_BYTES);
        assert_eq!(Header::decode(&bytes).unwrap(), (header, crcs));
    }

    #[test]
    fn a_greeting_carries_the_group_and_one_without_is_as_ever() {
        let plain = Header::new(FrameKind::Hello, 0);
        assert_eq!((plain.with_group(None), plain.group()), (plain, None));
        let group = GroupId(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        let mut bytes = Vec::new();
        plain.with_group(Some(group)).encode_into(&BlockCrcs::default(), &mut bytes);
        assert_eq!(Header::decode(&bytes).unwrap().0.group(), Some(group));
        assert_eq!(bytes[40..56], group.0.to_le_bytes());
    }

    #[test]
    fn every_flipped_bit_is_refused() {
        let (header, crcs) = sample();
        let mut bytes = Vec::new();
        header.encode_into(&crcs, &mut bytes);
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&bytes).is_err(), "bit {bit} flipped unnoticed");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn oversized_and_foreign_frames_are_refused_before_their_length_is_used() {
        let (mut header, crcs) = sample();
        header.payload_len = u32::MAX;
        let mut bytes = Vec::new();
        header.encode_into(&crcs, &mut bytes);
        assert!(matches!(Header::peek(&bytes), Err(HeaderError::Oversized { .. })));
        bytes[11] = 9;
        assert_eq!(Header::peek(&bytes), Err(HeaderError::Protocol(9)));
        bytes[0] = b'X';
        assert!(matches!(Header::peek(&bytes), Err(HeaderError::Magic(_))));
    }
}
