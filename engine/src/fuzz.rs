//! What this room itself decodes of other nodes' bytes, for the fuzzer.

use crate::primary::peering::{decode, encode};

/// The payload of `SubDigestsReply`.
pub fn digests(bytes: &[u8]) {
    if let Some(digests) = decode(bytes) {
        assert_eq!(encode(&digests), bytes);
    }
}
