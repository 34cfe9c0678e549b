//! The parts of large payloads. The receiving half decides what to fetch, and the sending half posts the RDMA READ.

use super::Descriptor;
use super::encryption::Tag;
use reactor::IoBuf;

/// A part that is being fetched.
pub(super) struct Fetch {
    pub(super) part: Part,
    /// Where it lands, when that is not its place in the payload.
    pub(super) staging: Option<IoBuf>,
    /// A part for scattered memory takes a fetch for each block. They complete in order, and the last one ends the part.
    pub(super) is_last: bool,
}

/// A part of a payload that lies in the peer's memory.
#[derive(Clone, Copy)]
pub(super) struct Part {
    /// The frame it belongs to.
    pub(super) arrival: u64,
    /// Where in the payload it goes.
    pub(super) offset: usize,
    pub(super) from: Descriptor,
    /// Unused without encryption.
    pub(super) tag: Tag,
}

impl Part {
    /// Keeps the first `len` bytes, and returns the rest.
    pub(super) fn split_off(&mut self, len: u32) -> Self {
        let mut rest = *self;
        rest.offset += len as usize;
        // The address is the peer's word, and its device checks it.
        rest.from.addr = rest.from.addr.wrapping_add(len.into());
        rest.from.len -= len;
        self.from.len = len;
        rest
    }
}
