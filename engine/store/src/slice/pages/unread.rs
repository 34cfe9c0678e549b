//! A page that a checkpoint needs and cannot read.
//!
//! What a drive fails once it may do a moment later, so it is asked again. A page that stays unreadable stops checkpoints:
//! the log grows until there is no room for further changes. Everything else continues, since this may be the only copy;
//! the owner learns of it (`is_stuck`), and can do without the slice where others have what it holds.

use crate::slice::store::SliceStore;
use crate::types::StoreError;

/// Tries one after the other. Further ones follow once a second (`SliceStore::tick`).
const TRIES_AT_ONCE: u8 = 4;
/// Tries after which the slice counts as stuck: a drive that was reset answers again within some seconds.
const TRIES_MAX: u8 = 8;

/// The first unreadable page and its retry count.
#[derive(Default)]
pub(crate) struct PageRetry {
    page: u32,
    tries: u8,
    /// The next try waits for `SliceStore::tick`.
    is_paused: bool,
    why: Option<StoreError>,
}

impl PageRetry {
    fn failed(&mut self, page: u32, why: StoreError) {
        if self.tries == 0 {
            self.page = page;
        }
        if self.page == page {
            self.tries = (self.tries + 1).min(TRIES_MAX);
            self.is_paused = self.tries >= TRIES_AT_ONCE;
            self.why = Some(why);
        }
    }

    /// The page's map is in memory.
    pub(crate) fn succeeded(&mut self, page: u32) {
        if self.tries > 0 && self.page == page {
            *self = Self::default();
        }
    }

    /// While the next try has to wait: the error of a store that cannot wait.
    pub(crate) fn paused_by(&self) -> Option<StoreError> {
        let is_damaged = self.why == Some(StoreError::Corrupt);
        self.is_paused.then_some(if is_damaged { StoreError::Damaged } else { StoreError::Io })
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }
}

impl SliceStore {
    pub(crate) fn checkpoint_page_failed(&mut self, page: u32, error: StoreError) {
        if !self.pages.checkpoint.wants_page(page) {
            return;
        }
        let was_stuck = self.is_stuck();
        self.pages.page_retry.failed(page, error);
        if self.is_stuck() && !was_stuck {
            let slice = self.device.slice().0;
            tracing::error!(slice, page, %error, "an object page cannot be read: no more checkpoints");
        }
    }

    /// Whether an object page that must be updated is unreadable: the slice takes changes only as long as its log has
    /// room. Only an opening restores the page.
    pub fn is_stuck(&self) -> bool {
        self.pages.page_retry.tries >= TRIES_MAX
    }
}
