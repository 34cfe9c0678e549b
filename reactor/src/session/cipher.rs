//! The transport messages of Noise with AES-256-GCM, in place. `snow` would copy each message once more; a test shows that both
//! write the same bytes.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::fmt;

/// Bytes that encryption adds to a message.
pub const TAG_BYTES: usize = 16;
/// The longest message that Noise allows, before encryption.
pub const MESSAGE_BYTES_MAX: usize = u16::MAX as usize - TAG_BYTES;
/// Messages under one key: 64 GiB at most by TCP, and 128 GiB by RDMA. Then both sides derive the next key, as Noise's `Rekey` does.
const REKEY_MESSAGES: u64 = 1 << 20;
/// The nonce that Noise reserves for deriving the next key.
const REKEY_NONCE: u64 = u64::MAX;
const KEY_BYTES: usize = 32;

/// One direction of a connection.
pub struct Cipher {
    key: LessSafeKey,
    /// Messages so far: the nonce.
    count: u64,
}

/// Both directions.
#[derive(Debug)]
pub struct Ciphers {
    /// For what this side sends.
    pub send: Cipher,
    /// For what it receives.
    pub receive: Cipher,
}

/// Noise's nonce for AES-GCM: zeroes, and then the big-endian count.
fn nonce(count: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&count.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl Cipher {
    /// No other cipher may encrypt with this key.
    pub fn new(key: &[u8; KEY_BYTES]) -> Option<Self> {
        Some(Self { key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).ok()?), count: 0 })
    }

    fn next_nonce(&mut self) -> Option<Nonce> {
        if self.count > 0 && self.count.is_multiple_of(REKEY_MESSAGES) {
            let mut next = [0; KEY_BYTES];
            let _tag =
                self.key.seal_in_place_separate_tag(nonce(REKEY_NONCE), Aad::empty(), &mut next).ok()?;
            self.key = Self::new(&next)?.key;
        }

        self.count += 1;
        Some(nonce(self.count - 1))
    }

    /// Encrypts the bytes from `from` on, and appends their tag.
    pub fn seal(&mut self, bytes: &mut Vec<u8>, from: usize) -> Option<()> {
        let nonce = self.next_nonce()?;
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), bytes.get_mut(from..)?).ok()?;
        bytes.extend_from_slice(tag.as_ref());
        Some(())
    }

    /// Decrypts the message that begins at `from`, to the start of `bytes`. Returns its length; `None` if it is not the next
    /// one that the other side has sent.
    pub fn open(&mut self, bytes: &mut [u8], from: usize) -> Option<usize> {
        let nonce = self.next_nonce()?;
        self.key.open_within(nonce, Aad::empty(), bytes, from..).ok().map(|plain| plain.len())
    }

    /// Encrypts a message in place, and returns its tag.
    pub fn seal_detached(&mut self, bytes: &mut [u8]) -> Option<[u8; TAG_BYTES]> {
        let nonce = self.next_nonce()?;
        self.key.seal_in_place_separate_tag(nonce, Aad::empty(), bytes).ok()?.as_ref().try_into().ok()
    }

    /// Decrypts such a message in place; `None` if it is not the next one that the other side has sent.
    pub fn open_detached(&mut self, bytes: &mut [u8], tag: [u8; TAG_BYTES]) -> Option<()> {
        let nonce = self.next_nonce()?;
        self.key.open_in_place_separate_tag(nonce, Aad::empty(), tag.into(), bytes, 0..).ok().map(drop)
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cipher(after {} messages)", self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::proof::tests::finished;

    #[test]
    fn messages_are_those_of_snow_also_across_a_change_of_key() {
        let (mut ours, theirs) = finished();
        let mut cipher = Cipher::new(&ours.dangerously_get_raw_split().0).unwrap();
        let mut theirs = theirs.into_transport_mode().unwrap();
        for count in [0, 1, REKEY_MESSAGES - 1, REKEY_MESSAGES, REKEY_MESSAGES + 1] {
            if count == REKEY_MESSAGES {
                theirs.rekey_incoming();
            }
            cipher.count = count;
            theirs.set_receiving_nonce(count);
            let (mut message, mut read) = (b"..a message".to_vec(), [0; 64]);
            cipher.seal(&mut message, 2).unwrap();
            let len = theirs.read_message(&message[2..], &mut read).unwrap();
            assert_eq!(&read[..len], b"a message");
        }
    }
}
