//! Messages between the two ends of a link: what the immediate data and a message's head say.
//!
//! A message is one SEND with immediate data. It lands in one posted receive, which has two pieces: a head of
//! `HEAD_BYTES` and one block for a payload.
//!
//! | kind | head | behind it |
//! |---|---|---|
//! | `Frame` without payload | the frame's header | |
//! | `Frame` | header and checksums, padded to `HEAD_BYTES` | payload, at most `SMALL_PAYLOAD_BYTES` |
//! | `Large` | header and checksums, then the first part's `Descriptor`, `HEAD_BYTES` in all | |
//! | `Headers` | the first two frames' headers; with more frames padded to `HEAD_BYTES` | the headers of the others |
//! | `Part` | the next part's `Descriptor` at the same place, `HEAD_BYTES` in all | |
//! | `Segmented` | header and checksums | |
//! | `Segment` | the next `SEGMENT_BYTES` of the payload, or its rest, begin here | and continue here |
//! | `Probe`, `ProbeReply` | zeroes, `HEAD_BYTES` | as many zeroes as a payload may have |
//! | all others | | |
//!
//! Immediate data, from the highest bit on: kind 4 bits, credits 12, value 16. Every message gives credits back;
//! the value is the window's number in `Done`, the number of frames in `Headers`, and zero otherwise. Integers in a
//! descriptor are little-endian.

use std::ops::Range;
use wire::frame::META_BYTES_MAX;
use wire::layout::Field;
use wire::{BLOCK_BYTES, HEADER_BYTES};

/// What a message's head takes: header, all checksums that a frame can have, and a descriptor.
pub const HEAD_BYTES: usize = 256;
/// Payloads of up to this many bytes travel inside the message: the block that most writes and reads are.
pub const SMALL_PAYLOAD_BYTES: usize = BLOCK_BYTES;
/// Larger payloads are fetched by the receiver, this many bytes with each RDMA READ: one object's data.
pub const PART_BYTES: usize = 128 * 1024;
/// A sender without memory windows sends them instead, this many bytes with each message: one packet of the largest size.
pub(super) const SEGMENT_BYTES: usize = BLOCK_BYTES;

/// Headers that fit into a message's head.
pub(super) const HEADERS_IN_HEAD: usize = HEAD_BYTES / HEADER_BYTES;
/// Frames without payload that travel in one message at most: answers and small requests of one turn. Each message costs
/// packets, an acknowledgement and a receive; a receiver keeps this many frames for each of its receives at most.
pub(super) const HEADERS_MAX: usize = 16;
const _: () = assert!((HEADERS_MAX - HEADERS_IN_HEAD) * HEADER_BYTES <= BLOCK_BYTES);

// A descriptor lies behind the longest header.
const DESCRIPTOR_AT: usize = HEADER_BYTES + META_BYTES_MAX;
const DESCRIPTOR_ADDR: Field<u64> = Field::at(DESCRIPTOR_AT);
const DESCRIPTOR_KEY: Field<u32> = Field::at(DESCRIPTOR_ADDR.end());
const DESCRIPTOR_LEN: Field<u32> = Field::at(DESCRIPTOR_KEY.end());
const DESCRIPTOR_WINDOW: Field<u16> = Field::at(DESCRIPTOR_LEN.end());
const DESCRIPTOR_END: usize = DESCRIPTOR_WINDOW.end();
const _: () = assert!(DESCRIPTOR_END <= HEAD_BYTES);

// The fields of the immediate data.
const KIND_SHIFT: u32 = 28;
const CREDITS_SHIFT: u32 = 16;

/// Where a header of a `Headers` message lies: the first `HEADERS_IN_HEAD` in the head, and the others in the block.
pub(super) fn header_range(index: usize) -> Range<usize> {
    let place = if index < HEADERS_IN_HEAD { index } else { index - HEADERS_IN_HEAD };
    place * HEADER_BYTES..(place + 1) * HEADER_BYTES
}

/// What a message is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum MessageKind {
    /// A frame, all of it.
    Frame = 1,
    /// A frame whose payload is to be fetched.
    Large = 2,
    /// Another part of the last large frame's payload.
    Part = 3,
    /// A part has been fetched: its window may be closed.
    Done = 4,
    /// Nothing but credits.
    Credits = 5,
    /// The side that connected tests whether the path carries messages.
    Probe = 6,
    /// The answer to a probe.
    ProbeReply = 7,
    /// Several frames without payload.
    Headers = 8,
    /// A frame whose payload follows in segments.
    Segmented = 9,
    /// The next bytes of that payload.
    Segment = 10,
}

impl MessageKind {
    pub(super) fn begins_frame(self) -> bool {
        matches!(self, Self::Frame | Self::Headers | Self::Large | Self::Segmented)
    }

    fn from_bits(bits: u32) -> Option<Self> {
        Some(match bits {
            1 => Self::Frame,
            2 => Self::Large,
            3 => Self::Part,
            4 => Self::Done,
            5 => Self::Credits,
            6 => Self::Probe,
            7 => Self::ProbeReply,
            8 => Self::Headers,
            9 => Self::Segmented,
            10 => Self::Segment,
            _ => return None,
        })
    }
}

/// Most credits that one message can give back.
pub(crate) const CREDITS_MAX: u16 = (1 << (KIND_SHIFT - CREDITS_SHIFT)) - 1;

/// A message's immediate data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Immediate {
    pub(crate) kind: MessageKind,
    /// Messages that the sender has dealt with since it last said so.
    pub(crate) credits: u16,
    /// `Done`: the window. `Headers`: how many.
    pub(crate) value: u16,
}

impl Immediate {
    pub(crate) fn encode(self) -> u32 {
        (self.kind as u32) << KIND_SHIFT
            | u32::from(self.credits.min(CREDITS_MAX)) << CREDITS_SHIFT
            | u32::from(self.value)
    }

    pub(crate) fn decode(bits: u32) -> Option<Self> {
        let kind = MessageKind::from_bits(bits >> KIND_SHIFT)?;
        Some(Self { kind, credits: (bits >> CREDITS_SHIFT) as u16 & CREDITS_MAX, value: bits as u16 })
    }
}

/// Memory of the sender that the receiver may read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Descriptor {
    /// Address in the sender's address space.
    pub addr: u64,
    /// The window's remote key.
    pub key: u32,
    /// Bytes.
    pub len: u32,
    /// The window's number, for `Done`.
    pub window: u16,
}

impl Descriptor {
    /// Writes it to its place in a head.
    pub(crate) fn encode_into(self, head: &mut [u8]) {
        DESCRIPTOR_ADDR.put(head, self.addr);
        DESCRIPTOR_KEY.put(head, self.key);
        DESCRIPTOR_LEN.put(head, self.len);
        DESCRIPTOR_WINDOW.put(head, self.window);
    }

    /// Reads it from a head; `None` when the head is too short.
    pub fn decode(head: &[u8]) -> Option<Self> {
        let head = head.get(..DESCRIPTOR_END)?;
        Some(Self {
            addr: DESCRIPTOR_ADDR.get(head),
            key: DESCRIPTOR_KEY.get(head),
            len: DESCRIPTOR_LEN.get(head),
            window: DESCRIPTOR_WINDOW.get(head),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn immediate_data_means_the_same_at_both_ends(kind in 1u32..11, credits in 0..=CREDITS_MAX, value: u16) {
            let sent = Immediate { kind: MessageKind::from_bits(kind).unwrap(), credits, value };
            prop_assert_eq!(Immediate::decode(sent.encode()), Some(sent));
        }

        #[test]
        fn descriptors_come_back(addr: u64, key: u32, len: u32, window: u16) {
            let mut head = [0xee; HEAD_BYTES];
            let sent = Descriptor { addr, key, len, window };
            sent.encode_into(&mut head);
            prop_assert!(head[..DESCRIPTOR_AT].iter().all(|byte| *byte == 0xee));
            prop_assert_eq!(Descriptor::decode(&head), Some(sent));
        }
    }

    #[test]
    fn unknown_kinds_and_short_heads_are_refused() {
        assert_eq!(Immediate::decode(0), None);
        assert_eq!(Immediate::decode(11 << KIND_SHIFT), None);
        assert_eq!(Descriptor::decode(&[0; DESCRIPTOR_END - 1]), None);
    }
}
