//! The snapshots of releases before 0.9.0. Those know no anchor, so an image of theirs may take its block.

use super::blocks::Geometry;

impl Geometry {
    /// Whether an image reaches into the anchor's block.
    pub(crate) fn covers_anchor(&self, area: usize, image_bytes: u64) -> bool {
        let start = self.image_offset(area, 0);
        (start..start + image_bytes).contains(&self.anchor_offset())
    }
}
