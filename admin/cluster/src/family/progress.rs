//! The progress of background work that passes once over an image: flattening and compaction.

use crate::Error;
use crate::units::{ByteSize, disk_size};
use meta::txn::Keys;
use placement::layers::{self, Layers, key_of};
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt;
use wire::ImageId;

/// The progress of background work.
#[derive(Clone, Copy, Serialize, JsonSchema)]
pub struct Progress {
    /// How much of the work is done, in bytes.
    pub done_bytes: u64,
    /// How much there is in all, in bytes.
    pub total_bytes: u64,
}

impl Progress {
    /// Returns `None` unless the image is being flattened. `keys` must cover `clones::reads_flatten`.
    pub fn of_flattening(keys: &Keys, image: ImageId) -> Result<Option<Self>, Error> {
        let record: Option<Layers> = keys.get(&key_of(layers::LAYERS, image))?;
        let Some(done_bytes) = keys.get(&key_of(layers::FLATTENING, image))? else { return Ok(None) };
        let Some(parent) = record.and_then(|record| record.parent) else { return Ok(None) };

        Ok(Some(Self { done_bytes, total_bytes: parent.size_bytes }))
    }

    /// Returns `None` for a file system or a store, where an offset does not tell how much is left.
    pub fn if_measurable(self) -> Option<Self> {
        if disk_size(self.total_bytes).is_some() { Some(self) } else { None }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.if_measurable().is_none() {
            return f.write_str("in progress");
        }

        // Work that is still listed is not complete, so it never shows 100%.
        let percent = u128::from(self.done_bytes) * 100 / u128::from(self.total_bytes.max(1));
        write!(f, "{}% of {}", percent.min(99), ByteSize(self.total_bytes))
    }
}
