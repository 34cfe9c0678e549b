//! The messages of an encrypted connection, and all calls of the cipher.
//!
//! Every message begins with an *envelope*. A payload that travels in the message is its *body*.
//!
//! | bytes | of the envelope |
//! |---|---|
//! | any | the head, as `message` describes it; before a body it is padded, so that the envelope has `HEAD_BYTES` |
//! | 16 | the tag of the body, or of the part that the head announces |
//! | 4 | what a plain message has as immediate data |
//! | 2 | the length of the body |
//! | 16 | the tag of the envelope, which is all that is not encrypted |
//!
//! The immediate data repeats the length of the body, since the receiver has to find the envelope's end. Tags lie apart from their
//! payloads, so these keep their length and alignment, and are decrypted where they land.
//!
//! # Invariants
//!
//! - A nonce is a count that both sides keep, so a message that is replayed, reordered or follows a lost one fails like an altered one.
//! - Each side draws new keys for each queue pair, and encrypts only with its own. No key and nonce are ever used twice.
//! - Envelopes, bodies and parts each have a key, because the two sides meet them in different orders: a payload is encrypted before
//!   its envelope and decrypted after it, a part even after later messages. Its tag ties it to that envelope.
//! - Only the arena is encrypted and decrypted in place. Others can read and change the host program's memory.

use super::message::HEADERS_IN_HEAD;
use super::{HEAD_BYTES, LinkError, ReceiveBuffer};
use reactor::IoBuf;
use reactor::invariant::{OrBug, holds};
use reactor::session::{Cipher, TAG_BYTES};
use wire::HEADER_BYTES;
use wire::layout::Field;

const KEY_BYTES: usize = 32;
/// Bytes of `LinkKeys`.
pub(crate) const KEYS_BYTES: usize = 3 * KEY_BYTES;

// What follows the head in an envelope.
const PAYLOAD_TAG: Field<Tag> = Field::at(0);
const IMMEDIATE: Field<u32> = Field::at(PAYLOAD_TAG.end());
const BODY_BYTES: Field<u16> = Field::at(IMMEDIATE.end());
const OWN_TAG: Field<Tag> = Field::at(BODY_BYTES.end());
const TRAILER_BYTES: usize = OWN_TAG.end();

/// The longest envelope. Its end lands in the block of the receive, which is free, since it has no body.
pub(super) const ENVELOPE_BYTES_MAX: usize = HEAD_BYTES + TRAILER_BYTES;
/// The head before a body. It has room for a header with 28 checksums, and a frame of one block has 9 at most.
pub(super) const HEAD_BEFORE_BODY_BYTES: usize = HEAD_BYTES - TRAILER_BYTES;
const _: () = assert!(HEADERS_IN_HEAD * HEADER_BYTES <= HEAD_BEFORE_BODY_BYTES);

pub(super) type Tag = [u8; TAG_BYTES];

/// The keys with which one side encrypts on one queue pair: for envelopes, bodies and parts.
pub(crate) struct LinkKeys(pub(crate) [u8; KEYS_BYTES]);

/// What the immediate data and the length of a message would be without encryption.
#[derive(Clone, Copy)]
pub(super) struct Opened {
    pub(super) bytes: u32,
    pub(super) imm: u32,
    /// The tag of the part that it announces, if it does.
    pub(super) part_tag: Tag,
}

/// A message that is ready to be sent.
pub(super) struct Sealed {
    pub(super) envelope_bytes: usize,
    pub(super) imm: u32,
}

/// One direction of a link.
pub(crate) struct LinkCipher {
    envelopes: Cipher,
    bodies: Cipher,
    parts: Cipher,
}

fn seal(cipher: &mut Cipher, bytes: &mut [u8]) -> Tag {
    cipher.seal_detached(bytes).or_bug().unwrap_or_else(|| {
        // No plaintext may leave. The peer refuses the zeroes, and ends the connection.
        bytes.fill(0);
        Tag::default()
    })
}

fn open(cipher: &mut Cipher, bytes: &mut [u8], tag: Tag) -> Result<(), LinkError> {
    cipher.open_detached(bytes, tag).ok_or(LinkError::Forged)
}

/// The bytes of a buffer that has further handles, such as the one by which `Staging` keeps it.
///
/// # Safety
/// Neither the device nor the holder of another handle may use these bytes meanwhile.
unsafe fn bytes_mut(buf: &mut IoBuf) -> &mut [u8] {
    holds(buf.is_arena());
    // SAFETY: memory of the arena is contiguous and initialised, and the caller vouches that nobody else uses it.
    unsafe { std::slice::from_raw_parts_mut(buf.as_ptr(), buf.len()) }
}

impl LinkCipher {
    pub(crate) fn new(keys: &LinkKeys) -> Option<Box<Self>> {
        let mut ciphers = keys.0.as_chunks::<KEY_BYTES>().0.iter().map(Cipher::new);
        let mut next = || ciphers.next().flatten();
        Some(Box::new(Self { envelopes: next()?, bodies: next()?, parts: next()? }))
    }

    /// Encrypts a part, and puts its tag into the envelope that will announce it with a head of `HEAD_BYTES`.
    ///
    /// # Safety
    /// Nobody else may use the bytes of the part.
    pub(super) unsafe fn seal_part(&mut self, envelope: &mut [u8], part: &mut IoBuf) {
        // SAFETY: the caller vouches for it.
        let tag = seal(&mut self.parts, unsafe { bytes_mut(part) });
        PAYLOAD_TAG.put(&mut envelope[HEAD_BYTES..], tag);
    }

    /// Encrypts a message. `envelope` has `ENVELOPE_BYTES_MAX`, and begins with a head of `head_bytes`.
    ///
    /// # Safety
    /// Nobody else may use the bytes of the body.
    pub(super) unsafe fn seal_message(
        &mut self,
        envelope: &mut [u8],
        head_bytes: usize,
        imm: u32,
        body: Option<&mut IoBuf>,
    ) -> Sealed {
        let head_bytes = if body.is_some() { HEAD_BEFORE_BODY_BYTES } else { head_bytes };
        let body_bytes = body.as_ref().map_or(0, |body| body.len());

        let trailer = &mut envelope[head_bytes..];
        IMMEDIATE.put(trailer, imm);
        BODY_BYTES.put(trailer, body_bytes as u16);
        if let Some(body) = body {
            // SAFETY: the caller vouches for it.
            let tag = seal(&mut self.bodies, unsafe { bytes_mut(body) });
            PAYLOAD_TAG.put(trailer, tag);
        }

        let tag = seal(&mut self.envelopes, &mut envelope[..head_bytes + BODY_BYTES.end()]);
        OWN_TAG.put(&mut envelope[head_bytes..], tag);
        Sealed { envelope_bytes: head_bytes + TRAILER_BYTES, imm: body_bytes as u32 }
    }

    /// Verifies and decrypts the message in a receive that has completed. Its head and its body then lie where a plain frame's do.
    pub(super) fn open_message(
        &mut self,
        buffer: &mut ReceiveBuffer,
        bytes: u32,
        body_bytes: u32,
    ) -> Result<Opened, LinkError> {
        let envelope_bytes = bytes.checked_sub(body_bytes).ok_or(LinkError::Forged)? as usize;
        let lengths =
            if body_bytes > 0 { HEAD_BYTES..=HEAD_BYTES } else { TRAILER_BYTES..=ENVELOPE_BYTES_MAX };
        if !lengths.contains(&envelope_bytes) {
            return Err(LinkError::Forged);
        }

        // SAFETY: the receive is not posted, and the other handles to this block of heads are for other heads.
        let head = unsafe { bytes_mut(&mut buffer.head) };
        let block = buffer.block.as_mut_slice().or_bug().ok_or(LinkError::Forged)?;
        let mut envelope = [0; ENVELOPE_BYTES_MAX];
        envelope[..HEAD_BYTES].copy_from_slice(head);
        envelope[HEAD_BYTES..].copy_from_slice(&block[..TRAILER_BYTES]);

        let head_bytes = envelope_bytes - TRAILER_BYTES;
        let own_tag = OWN_TAG.get(&envelope[head_bytes..]);
        open(&mut self.envelopes, &mut envelope[..head_bytes + BODY_BYTES.end()], own_tag)?;

        let (plain_head, trailer) = envelope.split_at(head_bytes);
        // An envelope would still be valid if its whole body had been cut off.
        if u32::from(BODY_BYTES.get(trailer)) != body_bytes {
            return Err(LinkError::Forged);
        }

        let payload_tag = PAYLOAD_TAG.get(trailer);
        if body_bytes > 0 {
            let body = block.get_mut(..body_bytes as usize).ok_or(LinkError::Forged)?;
            open(&mut self.bodies, body, payload_tag)?;
        }

        head[..head_bytes].copy_from_slice(plain_head);
        head[head_bytes..].fill(0);
        let bytes = if body_bytes > 0 { bytes } else { head_bytes as u32 };
        Ok(Opened { bytes, imm: IMMEDIATE.get(trailer), part_tag: payload_tag })
    }

    /// Verifies and decrypts the next part.
    ///
    /// # Safety
    /// Its fetch must have completed, and nobody else may use its bytes.
    pub(super) unsafe fn open_part(&mut self, part: &mut IoBuf, tag: Tag) -> Result<(), LinkError> {
        // SAFETY: the caller vouches for it.
        open(&mut self.parts, unsafe { bytes_mut(part) }, tag)
    }
}
