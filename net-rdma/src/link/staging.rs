//! Registered memory for payloads that lie elsewhere: copies on their way out, parts on their way in.
//!
//! Copies of large payloads are held until the peer has fetched them, for which the peer may need memory that its own
//! copies hold. So a plain link never takes them from the arena, in which payloads from the peer land: a few buffers are set aside
//! for them, and one for parts on their way in, each of which needs it for one fetch only.
//!
//! Encrypted links copy most of their payloads, for which those few buffers would not do. They use the arena while it has plenty of room.

use super::{PART_BYTES, SMALL_PAYLOAD_BYTES};
use reactor::{Arena, IoBuf, NoBuffers};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use wire::BLOCK_BYTES;

/// The part of an arena that is set aside for copies, and at least and at most how many: with one alone a connection
/// would stand still during each fetch, and more than 2 MiB are more than what is on its way at any time.
const SET_ASIDE_FRACTION: usize = 16;
const SET_ASIDE_MIN: usize = 2;
const SET_ASIDE_MAX: usize = 16;
/// Blocks for heads while the arena is exhausted: it may be full of the very frames that wait to be sent.
const HEAD_BLOCKS: usize = 8;
/// Large copies that are to be encrypted leave one of this many parts of the arena free.
const LEFT_FREE_FRACTION: usize = 4;

/// What a core has set aside for one device.
pub struct Staging {
    outgoing: Vec<IoBuf>,
    incoming: IoBuf,
    heads: Vec<IoBuf>,
    /// Memory of the host program's that the device reaches, too.
    lent: RefCell<Vec<Range<u64>>>,
    /// Payloads and parts that were copied: on plain links, none of those that lie in the arena from end to end.
    copies: Cell<u64>,
}

fn unused(buf: &IoBuf, len: usize) -> Option<IoBuf> {
    let mut handle = (buf.is_unique() && buf.len() >= len).then(|| buf.clone())?;
    handle.truncate(len);
    Some(handle)
}

impl Staging {
    /// Sets the buffers aside.
    pub fn new(arena: &Arena) -> Result<Self, NoBuffers> {
        let count = arena.region().1 / SET_ASIDE_FRACTION / PART_BYTES;
        let count = count.clamp(SET_ASIDE_MIN, SET_ASIDE_MAX);
        let outgoing = (0..count).map(|_| arena.alloc(PART_BYTES)).collect::<Result<_, _>>()?;
        Ok(Self {
            outgoing,
            incoming: arena.alloc(PART_BYTES)?,
            heads: (0..HEAD_BLOCKS).map(|_| arena.alloc(BLOCK_BYTES)).collect::<Result<_, _>>()?,
            lent: RefCell::default(),
            copies: Cell::new(0),
        })
    }

    /// The device reaches this memory, too, or no more.
    pub(crate) fn set_lent(&self, lent: Vec<Range<u64>>) {
        *self.lent.borrow_mut() = lent;
    }

    /// Whether the device reaches a buffer: it lies in the arena, or is lent.
    pub(crate) fn reaches(&self, buf: &IoBuf) -> bool {
        let is_lent = |segment: *mut [u8]| {
            let at = segment.addr() as u64;
            self.lent.borrow().iter().any(|lent| lent.contains(&at) && lent.end - at >= segment.len() as u64)
        };
        buf.is_arena() || buf.is_foreign() && buf.segments(0).all(is_lent)
    }

    /// Payloads and parts that were copied since the last call.
    pub(crate) fn take_copies(&self) -> u64 {
        self.copies.take()
    }

    pub(super) fn count_copy(&self) {
        self.copies.set(self.copies.get() + 1);
    }

    /// A block for the heads of messages.
    pub(super) fn heads(&self, arena: &Arena) -> Result<IoBuf, NoBuffers> {
        let reserved = || self.heads.iter().find_map(|block| unused(block, BLOCK_BYTES));
        arena.alloc(BLOCK_BYTES).or_else(|_| reserved().ok_or(NoBuffers))
    }

    /// For a copy of `len` bytes on its way out, at most `PART_BYTES`.
    pub(super) fn outgoing(&self, arena: &Arena, len: usize) -> Result<IoBuf, NoBuffers> {
        // A small one goes as soon as the peer has a receive for it, whatever memory the peer has.
        if len <= SMALL_PAYLOAD_BYTES
            && let Ok(buf) = arena.alloc(len)
        {
            self.count_copy();
            return Ok(buf);
        }
        self.outgoing.iter().find_map(|buf| unused(buf, len)).ok_or(NoBuffers).inspect(|_| self.count_copy())
    }

    /// For a copy of a part that is to be encrypted. A link that `has_open_windows` gets none of the buffers that are set aside, or else one
    /// peer that stands still could take them all.
    pub(super) fn for_ciphertext(
        &self,
        arena: &Arena,
        len: usize,
        has_open_windows: bool,
    ) -> Result<IoBuf, NoBuffers> {
        let (used, all) = arena.usage();
        if used + len <= all - all / LEFT_FREE_FRACTION
            && let Ok(buf) = arena.alloc(len)
        {
            self.count_copy();
            return Ok(buf);
        }
        if has_open_windows { Err(NoBuffers) } else { self.outgoing(arena, len) }
    }

    /// For a part of `len` bytes on its way in, at most `PART_BYTES`.
    pub(super) fn incoming(&self, arena: &Arena, len: usize) -> Result<IoBuf, NoBuffers> {
        arena
            .alloc(len)
            .or_else(|_| unused(&self.incoming, len).ok_or(NoBuffers))
            .inspect(|_| self.count_copy())
    }
}
