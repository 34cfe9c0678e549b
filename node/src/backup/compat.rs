//! What the keeper does for releases before 0.12.0, which read no journal.
//!
//! Their `meta rebuild` and `disk rescue` expect a catalogue that is seconds old. So a catalogue follows every change for as long as
//! that is cheap. It is then also a current copy where the journal cannot be read, as on a hard disk that has lost its SSD.

/// The largest catalogue that is written for every change.
pub const PROMPT_CATALOGUE_BYTES_MAX: usize = 64 << 10;

/// Whether the catalogue after one of this size is written at once, although the disks have journals.
pub(super) fn is_prompt(bytes: usize, is_whole: bool) -> bool {
    is_whole && bytes <= PROMPT_CATALOGUE_BYTES_MAX
}
