//! The sizes and periods at which the copy of the metadata on the disks changes its course. The simulator shrinks them, so that small
//! clusters reach what otherwise takes thousands of images.

use engine_store::CATALOG_BYTES_MAX;

/// The bounds of the `MetaCopier` and of the `CopyKeeper`. A node has `DEFAULT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyBounds {
    /// Bytes of keys and values that the control core copies in one step.
    pub step_bytes: usize,
    /// What a part of changes counts at least against the size of its base.
    pub part_bytes_min: usize,
    /// Changed keys that are remembered. Beyond that, a new base is read.
    pub changed_keys_max: usize,
    /// The longest time between two bases.
    pub base_period_ms: u64,
    /// The largest journal that a store is asked to keep.
    pub journal_bytes_max: usize,
    /// The size beyond which a catalogue leaves records out.
    pub catalogue_bytes_max: usize,
    /// The largest catalogue that follows every change although a disk has the journal.
    pub prompt_catalogue_bytes_max: usize,
    /// How long a larger one may lag behind the journal.
    pub catalogue_lag_ms: u64,
}

impl CopyBounds {
    /// What ships.
    pub const DEFAULT: Self = Self {
        // This takes about a millisecond.
        step_bytes: 512 << 10,
        // A part takes a whole block on the disks, which would hold about so much of a base.
        part_bytes_min: 32 << 10,
        changed_keys_max: 1 << 17,
        base_period_ms: 3_600_000,
        // A slice's superblock can name no more.
        journal_bytes_max: 128 << 20,
        catalogue_bytes_max: CATALOG_BYTES_MAX,
        prompt_catalogue_bytes_max: 64 << 10,
        // Packing a full one takes seconds.
        catalogue_lag_ms: 600_000,
    };
}

impl Default for CopyBounds {
    fn default() -> Self {
        Self::DEFAULT
    }
}
