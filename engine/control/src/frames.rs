//! Control messages as frames, and back.

use reactor::{Frame, frames};
use wire::control::{ControlMsg, MetaReply};
use wire::frame::{CONTROL_PAYLOAD_BYTES_MAX, FLAG_COMPRESSED};
use wire::{FrameKind, Header};

/// A smaller message fits into one packet as it is.
const COMPRESSED_BYTES_MIN: usize = 1_024;

/// Why a frame is not what it should be. The connection that brought it is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadFrame {
    /// The payload does not match its checksum.
    #[error("payload checksum mismatch")]
    Checksum,
    /// The payload is no such message.
    #[error("malformed message")]
    Malformed,
    /// A kind that has no place on a control connection after the hello.
    #[error("unexpected frame kind")]
    Kind,
}

/// A control message as a frame. A `Range` answer that does not fit is cut, and says that there is more.
pub fn control(msg: &ControlMsg) -> Option<Frame> {
    if let Some(frame) = frames::control(msg) {
        return Some(frame);
    }

    let ControlMsg::MetaReply { ticket, reply: MetaReply::Range { revision, items, .. } } = msg else {
        return None;
    };
    let half = items.get(..items.len() / 2).filter(|half| !half.is_empty())?;
    let reply = MetaReply::Range { revision: *revision, items: half.to_vec(), more: true };
    control(&ControlMsg::MetaReply { ticket: *ticket, reply })
}

/// A control message as a frame, compressed if it is large. Whether it fits is decided before that.
pub fn compressed(msg: &ControlMsg) -> Option<Frame> {
    let bytes = msg.encode();
    let mut header = Header::new(FrameKind::Control, 0);
    if bytes.len() > CONTROL_PAYLOAD_BYTES_MAX {
        return None;
    }

    let packed =
        (bytes.len() >= COMPRESSED_BYTES_MIN).then(|| lz4_flex::block::compress_prepend_size(&bytes));
    let Some(packed) = packed.filter(|packed| packed.len() < bytes.len()) else {
        return frames::attach(header, &bytes);
    };
    header.flags |= FLAG_COMPRESSED;
    frames::attach(header, &packed)
}

fn decompress(packed: &[u8]) -> Result<Vec<u8>, BadFrame> {
    match lz4_flex::block::uncompressed_size(packed) {
        Ok((length @ ..=CONTROL_PAYLOAD_BYTES_MAX, block)) => {
            lz4_flex::block::decompress(block, length).map_err(|_| BadFrame::Malformed)
        }
        _ => Err(BadFrame::Malformed),
    }
}

/// A received frame.
#[derive(Debug)]
pub enum ControlFrame {
    /// A message.
    Control(ControlMsg),
    /// Wants a `Pong`.
    Ping(Header),
    /// Nothing to do.
    Pong,
}

/// Checks and decodes a frame.
pub fn decode(frame: &Frame) -> Result<ControlFrame, BadFrame> {
    match frame.header.kind {
        FrameKind::Control => {
            let bytes = frames::bytes_of(frame).ok_or(BadFrame::Checksum)?;
            let unpacked =
                (frame.header.flags & FLAG_COMPRESSED != 0).then(|| decompress(bytes)).transpose()?;
            let msg = ControlMsg::decode(unpacked.as_deref().unwrap_or(bytes));
            msg.map(ControlFrame::Control).map_err(|_| BadFrame::Malformed)
        }
        FrameKind::Ping => Ok(ControlFrame::Ping(frame.header)),
        FrameKind::Pong => Ok(ControlFrame::Pong),
        _ => Err(BadFrame::Kind),
    }
}

/// The answer to a ping.
pub fn pong(ping: &Header) -> Frame {
    frames::bare(ping.reply(FrameKind::Pong, wire::Status::Ok))
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Revision;
    use wire::control::KeyValue;

    #[test]
    fn an_oversized_range_is_cut_and_says_so() {
        let item = |n: usize| KeyValue {
            key: format!("/k/{n:04}"),
            value: "1".repeat(1000),
            mod_revision: Revision(1),
            lease: None,
        };
        let reply =
            MetaReply::Range { revision: Revision(9), items: (0..3000).map(item).collect(), more: false };
        let frame = control(&ControlMsg::MetaReply { ticket: 4, reply }).unwrap();
        let Ok(ControlFrame::Control(ControlMsg::MetaReply { ticket: 4, reply })) = decode(&frame) else {
            panic!("no reply");
        };
        let MetaReply::Range { items, more, .. } = reply else { panic!("no range") };
        assert!(more && (500..3000).contains(&items.len()), "{}", items.len());
    }

    #[test]
    fn a_compressed_message_comes_back_and_its_length_is_bounded() {
        let msg = ControlMsg::Stats { json: "1".repeat(100_000) };
        let frame = compressed(&msg).unwrap();
        let mut bytes = frames::bytes_of(&frame).unwrap().to_vec();
        assert!(bytes.len() < 1_000);
        assert!(matches!(decode(&frame), Ok(ControlFrame::Control(back)) if back == msg));

        for length in [0, 99_000, u32::MAX] {
            bytes[..4].copy_from_slice(&length.to_le_bytes());
            assert_eq!(
                decode(&frames::attach(frame.header, &bytes).unwrap()).unwrap_err(),
                BadFrame::Malformed
            );
        }
    }

    #[test]
    fn a_flipped_bit_is_noticed() {
        let mut frame = control(&ControlMsg::Subscribe { prefixes: vec!["/".into()] }).unwrap();
        assert!(decode(&frame).is_ok());
        frame.payload.as_mut().unwrap().as_mut_slice().unwrap()[3] ^= 1;
        assert_eq!(decode(&frame).unwrap_err(), BadFrame::Checksum);
    }
}
