//! Zero detection: on an image with the label `detect-zeroes=on`, a write that holds only zeroes discards its range.
//!
//! Readers cannot tell the difference. So an opening does not wait for the label, and a label that cannot be read counts as none.

use placement::FromJson;
use placement::layers::{ImageOptions, OPTIONS, key_of};
use reactor::IoBuf;
use wire::control::{MetaReply, MetaRequest};
use wire::{BLOCK_BYTES, ImageId};

const LABEL: &str = "detect-zeroes";
const ON: &str = "on";

/// The request for an image's labels.
pub(crate) fn labels_request(id: ImageId) -> MetaRequest {
    MetaRequest::Range { prefix: key_of(OPTIONS, id), limit: 1 }
}

/// Whether the answer to `labels_request` turns zero detection on.
pub(crate) fn is_enabled_by(reply: &MetaReply) -> bool {
    let MetaReply::Range { items, .. } = reply else { return false };
    let options = items.first().and_then(|item| ImageOptions::from_json(&item.value).ok());
    options.is_some_and(|options| options.labels.get(LABEL).is_some_and(|value| value == ON))
}

/// Whether a write covers whole blocks, and holds only zeroes. Part of a block takes space either way.
#[inline(never)]
pub(crate) fn is_blocks_of_zeroes(offset: u64, buf: &IoBuf) -> bool {
    let is_aligned = (offset | buf.len() as u64).is_multiple_of(BLOCK_BYTES as u64);
    // A comparison of slices is a `memcmp`, which is fast at any level of optimisation.
    let is_zero = |piece: &[u8]| [0; BLOCK_BYTES].starts_with(piece);
    is_aligned && buf.chunks().flat_map(|chunk| chunk.chunks(BLOCK_BYTES)).all(is_zero)
}
