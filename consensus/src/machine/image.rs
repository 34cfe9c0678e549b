//! An image of the state: what a snapshot on disk holds and what a voter sends to one that lags.
//!
//! Bytes, little-endian, in this order because a reader can then bound every allocation by what is left:
//!
//! | bytes | field |
//! |---|---|
//! | 4 | magic "DRMI" |
//! | 2 | version, 1 |
//! | 2 | flags: 1 = durable part present, 2 = ephemeral part present, 4 = members present, 8 = the group is being founded |
//! | 8, 8, 8 | index and term of the last applied entry, revision |
//! | durable part | u64 count of keys, each: u16 key length, u32 value length, u64 create revision, u64 mod revision, key, value |
//! | | u32 count of sessions, each: u64 session, u64 floor, u64 last index, u32 count of outcomes, each: u64 sequence, u8 kind, u64 argument |
//! | members | four lists of nodes (voters, outgoing, learners, target), each: u8 count, u64 each; u8 count of addresses, each: u64 node, u8 length, text |
//! | ephemeral part | u32 count of leases, each: u64 lease, u64 time to live in ms |
//! | | u64 count of keys, as above with u64 lease before the key |
//!
//! The ephemeral part is never written to disk. Without members (as written by versions that could not change them)
//! they are those the group was founded with.
//!
//! `Encoder` and `Decoder` go through the durable keys piece by piece, so that no step takes long and those bytes are never all in memory.

use super::StateMachine;
use super::sessions::{RequestOutcome, Session};
use crate::kv::{ITEM_OVERHEAD_BYTES, Item, Kv};
use crate::members::Members;
use crate::planted::Bug;
use crate::reader::Reader;
use reactor::invariant::holds;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use thiserror::Error;
use wire::Revision;
use wire::control::KeyValue;
use wire::layout::Field;

const IMAGE_MAGIC: [u8; 4] = *b"DRMI";
const IMAGE_VERSION: u16 = 1;

const MAGIC: Field<[u8; 4]> = Field::at(0);
const VERSION: Field<u16> = Field::at(4);
const FLAGS: Field<u16> = Field::at(6);
const INDEX: Field<u64> = Field::at(8);
const TERM: Field<u64> = Field::at(16);
const REVISION: Field<u64> = Field::at(24);
const HEADER_BYTES: usize = REVISION.end();
/// The lengths and revisions before a durable key.
const ITEM_HEADER_BYTES: u64 = 22;

// The bits of `FLAGS`.
const DURABLE: u16 = 1;
const EPHEMERAL: u16 = 2;
const MEMBERS: u16 = 4;
const FOUNDING: u16 = 8;

const OUTCOME_APPLIED: u8 = 0;
const OUTCOME_COMPARE_FAILED: u8 = 1;
const OUTCOME_REFUSED: u8 = 2;
const OUTCOME_LEASE: u8 = 3;

/// Which of the two lists a key is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyKind {
    Durable,
    Leased,
}

/// The bytes are not an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ImageError {
    /// Another magic or version.
    #[error("not a metadata image of this version")]
    Foreign,
    /// Lengths do not add up, text is not UTF-8, or the like.
    #[error("malformed metadata image")]
    Malformed,
}

/// Which parts an image shall have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImageParts {
    /// For the disk.
    Durable,
    /// For a voter that needs a snapshot: everything that is known.
    Whole,
    /// For a voter that has lost its ephemeral part.
    Ephemeral,
}

/// The ephemeral part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EphemeralPart {
    /// Times to live.
    pub leases: BTreeMap<u64, u64>,
    /// Keys bound to leases, in order.
    pub items: Vec<Item>,
}

/// The state as of one index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateImage {
    /// Index of the last applied entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Revision of the last change.
    pub revision: Revision,
    /// Only those of them without a lease count.
    pub keys: Kv,
    /// Outcomes of requests.
    pub sessions: BTreeMap<u64, Session>,
    /// Whether the durable part was present.
    pub durable: bool,
    /// The members, when present.
    pub members: Option<Members>,
    /// The group is being founded.
    pub founding: bool,
    /// The ephemeral part, when present.
    pub ephemeral: Option<EphemeralPart>,
}

fn put_item(out: &mut Vec<u8>, item: &Item) {
    out.extend_from_slice(&(item.key.len() as u16).to_le_bytes());
    out.extend_from_slice(&(item.value.len() as u32).to_le_bytes());
    out.extend_from_slice(&item.create_revision.0.to_le_bytes());
    out.extend_from_slice(&item.mod_revision.0.to_le_bytes());
    if let Some(lease) = item.lease {
        out.extend_from_slice(&lease.to_le_bytes());
    }
    out.extend_from_slice(item.key.as_bytes());
    out.extend_from_slice(item.value.as_bytes());
}

fn put_outcome(out: &mut Vec<u8>, outcome: RequestOutcome) {
    let (kind, argument) = match outcome {
        RequestOutcome::Applied(revision) => (OUTCOME_APPLIED, revision),
        RequestOutcome::CompareFailed(index) => (OUTCOME_COMPARE_FAILED, u64::from(index)),
        RequestOutcome::Refused(status) => (OUTCOME_REFUSED, u64::from(status)),
        RequestOutcome::Lease(ttl_ms) => (OUTCOME_LEASE, ttl_ms),
    };
    out.push(kind);
    out.extend_from_slice(&argument.to_le_bytes());
}

fn put_sessions(out: &mut Vec<u8>, sessions: &BTreeMap<u64, Session>) {
    out.extend_from_slice(&(sessions.len() as u32).to_le_bytes());
    for (id, session) in sessions {
        for field in [*id, session.floor, session.last_index] {
            out.extend_from_slice(&field.to_le_bytes());
        }

        out.extend_from_slice(&(session.outcomes.len() as u32).to_le_bytes());
        for (seq, outcome) in &session.outcomes {
            out.extend_from_slice(&seq.to_le_bytes());
            put_outcome(out, *outcome);
        }
    }
}

fn put_ephemeral(out: &mut Vec<u8>, part: &EphemeralPart) {
    out.extend_from_slice(&(part.leases.len() as u32).to_le_bytes());
    for (lease, ttl_ms) in &part.leases {
        out.extend_from_slice(&lease.to_le_bytes());
        out.extend_from_slice(&ttl_ms.to_le_bytes());
    }

    out.extend_from_slice(&(part.items.len() as u64).to_le_bytes());
    for item in &part.items {
        put_item(out, item);
    }
}

impl StateImage {
    /// The present state of a machine, which may continue meanwhile. An ephemeral part that is lost is left out.
    pub fn of(machine: &StateMachine, parts: ImageParts) -> Self {
        let mut image = Self {
            index: machine.applied.index,
            term: machine.applied.term,
            revision: machine.kv.revision(),
            ..Self::default()
        };

        if parts != ImageParts::Ephemeral {
            image.durable = true;
            image.keys = machine.kv.clone();
            image.sessions = machine.sessions.by_id().clone();
            image.members = Some(machine.members.clone()).filter(|members| *members != Members::default());
            image.founding = machine.is_founding;
        }
        if parts != ImageParts::Durable && machine.knows_ephemeral {
            image.ephemeral =
                Some(EphemeralPart { leases: machine.leases.clone(), items: machine.kv.ephemeral() });
        }

        if machine.planted.has(Bug::MembersNotInSnapshot) && parts == ImageParts::Durable {
            image.members = None;
        }
        image
    }

    /// What precedes the durable keys.
    fn head(&self) -> Vec<u8> {
        let flag = |bit: u16, is_set: bool| if is_set { bit } else { 0 };
        let flags = flag(DURABLE, self.durable)
            | flag(EPHEMERAL, self.ephemeral.is_some())
            | flag(MEMBERS, self.members.is_some())
            | flag(FOUNDING, self.founding);

        let mut out = vec![0; HEADER_BYTES];
        MAGIC.put(&mut out, IMAGE_MAGIC);
        VERSION.put(&mut out, IMAGE_VERSION);
        FLAGS.put(&mut out, flags);
        INDEX.put(&mut out, self.index);
        TERM.put(&mut out, self.term);
        REVISION.put(&mut out, self.revision.0);

        if self.durable {
            out.extend_from_slice(&self.keys.durable_keys().to_le_bytes());
        }
        out
    }

    /// What follows them. Its size does not depend on the region's.
    fn tail(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if self.durable {
            put_sessions(&mut out, &self.sessions);
        }
        if let Some(members) = &self.members {
            members.encode(&mut out);
        }
        if let Some(part) = &self.ephemeral {
            put_ephemeral(&mut out, part);
        }
        out
    }
}

/// Yields the bytes of an image.
#[derive(Clone, Debug)]
pub struct Encoder {
    total_bytes: u64,
    /// What has been encoded and not taken.
    pending: Vec<u8>,
    keys: Kv,
    /// Where the keys continue, or `None` after the last.
    next_key: Option<String>,
    tail: VecDeque<u8>,
    taken_bytes: u64,
    checksum: crc32fast::Hasher,
}

impl Encoder {
    pub fn new(image: StateImage) -> Self {
        let head = image.head();
        let tail = image.tail();
        let keys = if image.durable { image.keys } else { Kv::default() };
        let key_bytes =
            keys.durable_bytes() - keys.durable_keys() * (ITEM_OVERHEAD_BYTES - ITEM_HEADER_BYTES);

        Self {
            total_bytes: (head.len() + tail.len()) as u64 + key_bytes,
            pending: head,
            keys,
            next_key: Some(String::new()),
            tail: tail.into(),
            taken_bytes: 0,
            checksum: crc32fast::Hasher::new(),
        }
    }

    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub fn taken_bytes(&self) -> u64 {
        self.taken_bytes
    }

    /// The checksum of the whole image, once all of it has been taken.
    pub fn crc(&self) -> Option<u32> {
        (self.taken_bytes == self.total_bytes).then(|| self.checksum.clone().finalize())
    }

    /// The next `bytes` of the image, or fewer at its end.
    pub fn take(&mut self, bytes: usize) -> Vec<u8> {
        if let Some(key) = self.next_key.take() {
            let mut items = self.keys.durable_from(&key);
            while self.pending.len() < bytes
                && let Some(item) = items.next()
            {
                put_item(&mut self.pending, item);
            }
            self.next_key = items.next().map(|item| item.key.clone());
        }

        let from_tail = bytes.saturating_sub(self.pending.len()).min(self.tail.len());
        self.pending.extend(self.tail.drain(..from_tail));

        let rest = self.pending.split_off(bytes.min(self.pending.len()));
        let piece = std::mem::replace(&mut self.pending, rest);
        self.checksum.update(&piece);
        self.taken_bytes += piece.len() as u64;
        holds(piece.len() == bytes || self.taken_bytes == self.total_bytes);
        piece
    }
}

/// Encodes the state at once.
pub fn encode(machine: &StateMachine, parts: ImageParts) -> Vec<u8> {
    Encoder::new(StateImage::of(machine, parts)).take(usize::MAX)
}

/// Reads an item, whose key must follow that of the one before.
fn get_item(reader: &mut Reader<'_>, kind: KeyKind, previous: Option<&Item>) -> Option<Item> {
    let key_len = reader.u16()?;
    let value_len = reader.u32()?;
    let create_revision = Revision(reader.u64()?);
    let mod_revision = Revision(reader.u64()?);
    let lease = if kind == KeyKind::Leased { Some(reader.u64()?) } else { None };
    let key = reader.text(usize::from(key_len))?;
    let value = reader.text(value_len as usize)?;

    let is_in_order = previous.is_none_or(|previous| previous.key < key);
    is_in_order
        .then(|| Item { record: Rc::new(KeyValue { key, value, mod_revision, lease }), create_revision })
}

fn get_session(reader: &mut Reader<'_>) -> Option<(u64, Session)> {
    let id = reader.u64()?;
    let mut session = Session { floor: reader.u64()?, last_index: reader.u64()?, outcomes: BTreeMap::new() };
    for _ in 0..reader.u32()? {
        let seq = reader.u64()?;
        let kind = reader.u8()?;
        let argument = reader.u64()?;
        let outcome = match kind {
            OUTCOME_APPLIED => RequestOutcome::Applied(argument),
            OUTCOME_COMPARE_FAILED => RequestOutcome::CompareFailed(u32::try_from(argument).ok()?),
            OUTCOME_REFUSED => RequestOutcome::Refused(u8::try_from(argument).ok()?),
            OUTCOME_LEASE => RequestOutcome::Lease(argument),
            _ => return None,
        };
        session.outcomes.insert(seq, outcome);
    }
    Some((id, session))
}

fn get_ephemeral(reader: &mut Reader<'_>) -> Option<EphemeralPart> {
    let mut part = EphemeralPart::default();
    for _ in 0..reader.u32()? {
        let lease = reader.u64()?;
        part.leases.insert(lease, reader.u64()?);
    }
    for _ in 0..reader.u64()? {
        part.items.push(get_item(reader, KeyKind::Leased, part.items.last())?);
    }
    Some(part)
}

/// Reads what follows the durable keys.
fn get_image(header: &[u8], keys: Kv, reader: &mut Reader<'_>) -> Option<StateImage> {
    let flags = FLAGS.get(header);
    let mut image = StateImage {
        index: INDEX.get(header),
        term: TERM.get(header),
        revision: Revision(REVISION.get(header)),
        keys,
        durable: flags & DURABLE != 0,
        founding: flags & FOUNDING != 0,
        ..StateImage::default()
    };

    if image.durable {
        for _ in 0..reader.u32()? {
            let (id, session) = get_session(reader)?;
            image.sessions.insert(id, session);
        }
    }
    if flags & MEMBERS != 0 {
        image.members = Some(Members::decode(reader)?);
    }
    if flags & EPHEMERAL != 0 {
        image.ephemeral = Some(get_ephemeral(reader)?);
    }
    reader.is_empty().then_some(image)
}

/// Takes the bytes of an image. It never panics, and never allocates more than a small multiple of them.
#[derive(Debug, Default)]
pub struct Decoder {
    /// What has been given and not decoded. Decoding stops for good at an item that is malformed.
    pending: Vec<u8>,
    /// It is empty until it has come.
    header: Vec<u8>,
    missing_keys: u64,
    keys: Kv,
    last: Option<Item>,
    given_bytes: u64,
    checksum: crc32fast::Hasher,
}

impl Decoder {
    pub fn given_bytes(&self) -> u64 {
        self.given_bytes
    }

    /// The checksum of all that has been given.
    pub fn crc(&self) -> u32 {
        self.checksum.clone().finalize()
    }

    /// Takes the next piece. Items that `known` has, too, are shared with it.
    pub fn give(&mut self, piece: &[u8], known: &Kv) {
        self.given_bytes += piece.len() as u64;
        self.checksum.update(piece);

        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(piece);
        let mut rest = pending.as_slice();
        while let Some(after) = self.decode_next(rest, known) {
            rest = after;
        }

        pending.drain(..pending.len() - rest.len());
        self.pending = pending;
    }

    /// Decodes the head or one durable key, if it is whole, and returns the bytes after it.
    fn decode_next<'a>(&mut self, bytes: &'a [u8], known: &Kv) -> Option<&'a [u8]> {
        let mut reader = Reader(bytes);
        if self.header.is_empty() {
            let header = reader.take(HEADER_BYTES)?;
            self.missing_keys = if FLAGS.get(header) & DURABLE != 0 { reader.u64()? } else { 0 };
            self.header = header.to_vec();
            return Some(reader.take_rest());
        }

        let missing_keys = self.missing_keys.checked_sub(1)?;
        let item = get_item(&mut reader, KeyKind::Durable, self.last.as_ref())?;
        let item = known.get(&item.key).filter(|known| **known == item).cloned().unwrap_or(item);

        self.missing_keys = missing_keys;
        self.keys.insert(item.clone());
        self.last = Some(item);
        Some(reader.take_rest())
    }

    pub fn finish(self) -> Result<StateImage, ImageError> {
        let header = self.header.get(..HEADER_BYTES).ok_or(ImageError::Malformed)?;
        let unknown_flags = FLAGS.get(header) & !(DURABLE | EPHEMERAL | MEMBERS | FOUNDING);
        if MAGIC.get(header) != IMAGE_MAGIC || VERSION.get(header) != IMAGE_VERSION || unknown_flags != 0 {
            return Err(ImageError::Foreign);
        }
        if self.missing_keys > 0 {
            return Err(ImageError::Malformed);
        }
        get_image(header, self.keys, &mut Reader(&self.pending)).ok_or(ImageError::Malformed)
    }
}

/// Decodes an image at once.
pub fn decode(bytes: &[u8]) -> Result<StateImage, ImageError> {
    let mut decoder = Decoder::default();
    decoder.give(bytes, &Kv::default());
    decoder.finish()
}
