//! A catalogue follows every change for as long as that is cheap.
//!
//! It is then a current copy where the journal cannot be read, as on a hard disk that has lost its SSD.

use crate::restored::packing::PackedCatalogue;
use crate::thresholds::Thresholds;

/// Whether the catalogue after this one is written at once, although a disk has the journal.
pub(super) fn is_prompt(last: &PackedCatalogue, thresholds: &Thresholds) -> bool {
    last.is_whole && last.bytes.len() <= thresholds.prompt_catalogue_bytes_max
}
