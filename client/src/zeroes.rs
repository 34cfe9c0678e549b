//! Zero detection: on an image with the label `detect-zeroes=on`, a write that holds only zeroes discards its range.
//!
//! Readers cannot tell the difference. So an opening does not wait for the label, and a label that cannot be read counts as none.

use crate::core::{ClientCore, Requester};
use crate::op::ImageHandle;
use placement::layers::{ImageOptions, OPTIONS, key_of};
use reactor::{Env, IoBuf};
use wire::control::{MetaReply, MetaRequest};
use wire::{BLOCK_BYTES, ImageId};

const LABEL: &str = "detect-zeroes";
const ON: &str = "on";

impl ClientCore {
    /// Has the client read the label `detect-zeroes` of each image that it opens for writing from now on.
    pub fn enable_zero_detection(&mut self) {
        self.may_detect_zeroes = true;
    }

    pub(crate) fn ask_for_labels(&mut self, env: &mut dyn Env, id: ImageId, handle: ImageHandle) {
        let request = MetaRequest::Range { prefix: key_of(OPTIONS, id), limit: 1 };
        if let Ok(call) = self.control.call(env, request, self.options.admin_timeout_ms) {
            self.requesters.insert(call, Requester::Labels(handle));
        }
    }

    pub(crate) fn labels_answered(&mut self, handle: ImageHandle, reply: &MetaReply) {
        let MetaReply::Range { items, .. } = reply else { return };
        let Some(item) = items.first() else { return };
        let Ok(options) = serde_json::from_str::<ImageOptions>(&item.value) else { return };

        // The image may have been closed meanwhile.
        let Some(index) = self.io.images.index_of(handle.0) else { return };
        if let Some(image) = self.io.images.get_mut(index) {
            image.detects_zeroes = options.labels.get(LABEL).is_some_and(|value| value == ON);
        }
    }
}

/// Whether a write covers whole blocks, and holds only zeroes. Part of a block takes space either way.
#[inline(never)]
pub(crate) fn is_blocks_of_zeroes(offset: u64, buf: &IoBuf) -> bool {
    let is_aligned = (offset | buf.len() as u64).is_multiple_of(BLOCK_BYTES as u64);
    // A comparison of slices is a `memcmp`, which is fast at any level of optimisation.
    let is_zero = |piece: &[u8]| [0; BLOCK_BYTES].starts_with(piece);
    is_aligned && buf.chunks().flat_map(|chunk| chunk.chunks(BLOCK_BYTES)).all(is_zero)
}
