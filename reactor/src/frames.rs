//! Frames that carry no blocks: those without a payload, and those whose payload is encoded and has one checksum.

use crate::{Frame, IoBuf};
use wire::control::ControlMsg;
use wire::frame::CONTROL_PAYLOAD_BYTES_MAX;
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, block_crc};

/// The payload of a probe of full size, in blocks: more than a jumbo frame.
const PADDING_BLOCKS: usize = 3;

/// A ping or pong of full size. It is bare if there is no memory.
pub fn padded(header: Header) -> Frame {
    let Ok(payload) = IoBuf::heap(PADDING_BLOCKS * BLOCK_BYTES) else { return bare(header) };
    let crc = block_crc(&[0; BLOCK_BYTES]);
    let mut crcs = BlockCrcs::default();
    for _ in 0..PADDING_BLOCKS {
        crcs.push(crc);
    }
    Frame { header: Header { payload_len: payload.len() as u32, ..header }, crcs, payload: Some(payload) }
}

/// A frame without a payload.
pub fn bare(header: Header) -> Frame {
    Frame { header: Header { payload_len: 0, ..header }, crcs: BlockCrcs::default(), payload: None }
}

/// A frame with `bytes` as its payload; `None` when there is no memory for them.
pub fn attach(mut header: Header, bytes: &[u8]) -> Option<Frame> {
    if bytes.is_empty() {
        return Some(bare(header));
    }
    header.payload_len = bytes.len() as u32;
    Some(Frame { header, crcs: BlockCrcs::one(block_crc(bytes)), payload: Some(IoBuf::copy_of(bytes).ok()?) })
}

/// What `attach` was given; `None` when it is damaged.
pub fn bytes_of(frame: &Frame) -> Option<&[u8]> {
    let bytes = frame.payload.as_ref().map_or(&[][..], IoBuf::as_slice);
    (bytes.is_empty() || frame.crcs.as_slice() == [block_crc(bytes)]).then_some(bytes)
}

/// A control message as a frame; `None` when it is too large for one, or memory is short.
pub fn control(msg: &ControlMsg) -> Option<Frame> {
    let bytes = msg.encode();
    if bytes.len() > CONTROL_PAYLOAD_BYTES_MAX {
        return None;
    }
    attach(Header::new(FrameKind::Control, 0), &bytes)
}
