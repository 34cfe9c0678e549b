//! The sizes and periods at which the control core takes a further step, key or page, or changes its course. Seeds of the simulator and
//! the rigs of tests shrink them, so that small clusters reach what otherwise takes thousands of images and PGs.

use engine_store::CATALOG_BYTES_MAX;

/// All such thresholds. A node has `DEFAULT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Thresholds {
    /// The PGs in one key of a node's statistics.
    pub pgs_per_report: usize,
    /// The records that an assessment of the problems may pass over in one turn. A cluster with more gets one step in each turn.
    pub records_per_turn: usize,
    /// The problems on one page of the sums.
    pub problems_per_page: usize,
    /// Bytes of keys and values that the control core copies for the disks in one step.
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

impl Thresholds {
    /// What ships.
    pub const DEFAULT: Self = Self {
        // Some 110 bytes each, below a value's bound.
        pgs_per_report: 800,
        records_per_turn: 10_000,
        problems_per_page: 500,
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

    /// For rigs that run in real time. Only those thresholds are small that cost a test no waiting.
    pub const SMALL: Self =
        Self { records_per_turn: 16, problems_per_page: 2, step_bytes: 4 << 10, ..Self::DEFAULT };
}

impl Default for Thresholds {
    fn default() -> Self {
        Self::DEFAULT
    }
}
