//! How far the opening of a slice has come, for `status`.

use crate::store::SliceStore;

impl SliceStore {
    /// The part of the index that has been read, which is most of the work. It stays below 100, and is `None` unless the slice is
    /// being opened.
    pub fn opening_percent(&self) -> Option<u8> {
        let pages_read: u64 = self.opening.as_ref()?.report.pages;
        let percent = pages_read * 100 / self.table.stored().max(1);
        Some(percent.min(99) as u8)
    }
}
