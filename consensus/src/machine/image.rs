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

use super::StateMachine;
use super::sessions::{RequestOutcome, Session};
use crate::kv::Item;
use crate::members::Members;
use crate::planted::Bug;
use crate::reader::Reader;
use std::collections::BTreeMap;
use thiserror::Error;
use wire::layout::Field;
use wire::{BLOCK_BYTES, Revision};

const IMAGE_MAGIC: [u8; 4] = *b"DRMI";
const IMAGE_VERSION: u16 = 1;

const MAGIC: Field<[u8; 4]> = Field::at(0);
const VERSION: Field<u16> = Field::at(4);
const FLAGS: Field<u16> = Field::at(6);
const INDEX: Field<u64> = Field::at(8);
const TERM: Field<u64> = Field::at(16);
const REVISION: Field<u64> = Field::at(24);
const HEADER_BYTES: usize = REVISION.end();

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

impl KeyKind {
    fn of(item: &Item) -> Self {
        if item.lease.is_some() { Self::Leased } else { Self::Durable }
    }
}

/// The bytes are no image.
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
    /// Keys bound to leases.
    pub items: Vec<(String, Item)>,
}

/// A decoded image.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateImage {
    /// Index of the last applied entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Revision of the last change.
    pub revision: Revision,
    /// Keys without a lease.
    pub items: Vec<(String, Item)>,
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

fn put_item(out: &mut Vec<u8>, key: &str, item: &Item) {
    out.extend_from_slice(&(key.len() as u16).to_le_bytes());
    out.extend_from_slice(&(item.value.len() as u32).to_le_bytes());
    out.extend_from_slice(&item.create_revision.0.to_le_bytes());
    out.extend_from_slice(&item.mod_revision.0.to_le_bytes());
    if let Some(lease) = item.lease {
        out.extend_from_slice(&lease.to_le_bytes());
    }
    out.extend_from_slice(key.as_bytes());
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

fn put_items(out: &mut Vec<u8>, machine: &StateMachine, kind: KeyKind) {
    let items = || machine.kv.range("").filter(|(_, item)| KeyKind::of(item) == kind);
    out.extend_from_slice(&(items().count() as u64).to_le_bytes());
    for (key, item) in items() {
        put_item(out, key, item);
    }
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

fn put_leases(out: &mut Vec<u8>, leases: &BTreeMap<u64, u64>) {
    out.extend_from_slice(&(leases.len() as u32).to_le_bytes());
    for (lease, ttl_ms) in leases {
        out.extend_from_slice(&lease.to_le_bytes());
        out.extend_from_slice(&ttl_ms.to_le_bytes());
    }
}

fn flags_for(machine: &StateMachine, parts: ImageParts) -> u16 {
    let mut flags = 0;
    if parts != ImageParts::Ephemeral {
        flags |= DURABLE;
        if machine.members != Members::default() {
            flags |= MEMBERS;
        }
        if machine.is_founding {
            flags |= FOUNDING;
        }
    }
    if parts != ImageParts::Durable && machine.knows_ephemeral {
        flags |= EPHEMERAL;
    }

    if machine.planted.has(Bug::MembersNotInSnapshot) && parts == ImageParts::Durable {
        flags &= !MEMBERS;
    }
    flags
}

/// Encodes the state. An ephemeral part that is lost is left out.
pub fn encode(machine: &StateMachine, parts: ImageParts) -> Vec<u8> {
    let flags = flags_for(machine, parts);
    let mut out = Vec::with_capacity(machine.kv.durable_bytes() as usize + BLOCK_BYTES);
    out.resize(HEADER_BYTES, 0);
    MAGIC.put(&mut out, IMAGE_MAGIC);
    VERSION.put(&mut out, IMAGE_VERSION);
    FLAGS.put(&mut out, flags);
    INDEX.put(&mut out, machine.applied.index);
    TERM.put(&mut out, machine.applied.term);
    REVISION.put(&mut out, machine.kv.revision().0);

    if flags & DURABLE != 0 {
        put_items(&mut out, machine, KeyKind::Durable);
        put_sessions(&mut out, machine.sessions.by_id());
    }
    if flags & MEMBERS != 0 {
        machine.members.encode(&mut out);
    }
    if flags & EPHEMERAL != 0 {
        put_leases(&mut out, &machine.leases);
        put_items(&mut out, machine, KeyKind::Leased);
    }
    out
}

fn get_items(reader: &mut Reader<'_>, kind: KeyKind) -> Option<Vec<(String, Item)>> {
    let count = reader.u64()?;
    let mut items: Vec<(String, Item)> = Vec::new();
    for _ in 0..count {
        let key_len = reader.u16()?;
        let value_len = reader.u32()?;
        let create_revision = Revision(reader.u64()?);
        let mod_revision = Revision(reader.u64()?);
        let lease = if kind == KeyKind::Leased { Some(reader.u64()?) } else { None };
        let key = reader.text(usize::from(key_len))?;
        let value = reader.text(value_len as usize)?;
        if items.last().is_some_and(|(previous, _)| *previous >= key) {
            return None;
        }
        items.push((key, Item { value, create_revision, mod_revision, lease }));
    }
    Some(items)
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

fn get_image(header: &[u8], reader: &mut Reader<'_>) -> Option<StateImage> {
    let flags = FLAGS.get(header);
    let mut image = StateImage {
        index: INDEX.get(header),
        term: TERM.get(header),
        revision: Revision(REVISION.get(header)),
        durable: flags & DURABLE != 0,
        founding: flags & FOUNDING != 0,
        ..StateImage::default()
    };

    if image.durable {
        image.items = get_items(reader, KeyKind::Durable)?;
        for _ in 0..reader.u32()? {
            let (id, session) = get_session(reader)?;
            image.sessions.insert(id, session);
        }
    }
    if flags & MEMBERS != 0 {
        image.members = Some(Members::decode(reader)?);
    }
    if flags & EPHEMERAL != 0 {
        let mut part = EphemeralPart::default();
        for _ in 0..reader.u32()? {
            let lease = reader.u64()?;
            part.leases.insert(lease, reader.u64()?);
        }
        part.items = get_items(reader, KeyKind::Leased)?;
        image.ephemeral = Some(part);
    }
    reader.is_empty().then_some(image)
}

/// Decodes an image. It never panics, and never allocates more than a small multiple of `bytes`.
pub fn decode(bytes: &[u8]) -> Result<StateImage, ImageError> {
    let (header, body) = bytes.split_at_checked(HEADER_BYTES).ok_or(ImageError::Malformed)?;
    let unknown_flags = FLAGS.get(header) & !(DURABLE | EPHEMERAL | MEMBERS | FOUNDING);
    if MAGIC.get(header) != IMAGE_MAGIC || VERSION.get(header) != IMAGE_VERSION || unknown_flags != 0 {
        return Err(ImageError::Foreign);
    }
    get_image(header, &mut Reader(body)).ok_or(ImageError::Malformed)
}
