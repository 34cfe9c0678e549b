//! A page that a checkpoint needs and cannot read.
//!
//! What a drive fails once it may do a moment later, so it is asked again. A page that stays unreadable stops checkpoints:
//! the log grows until there is no room for further changes. Everything else goes on, since this may be the only copy;
//! the owner learns of it (`is_stuck`), and can do without the slice where others have what it holds.

use crate::store::{SliceStore, StoreState};
use crate::types::StoreError;

/// Tries one after the other. Further ones follow once a second (`SliceStore::rest`).
const TRIES_AT_ONCE: u8 = 4;
/// Tries after which the owner is told: a drive that was reset answers again within some seconds.
const TRIES_MAX: u8 = 8;

/// The first unreadable page and its retry count.
#[derive(Default)]
pub(crate) struct Unread {
    page: u32,
    tries: u8,
    /// The next try waits for `SliceStore::rest`.
    rests: bool,
    why: Option<StoreError>,
}

impl Unread {
    fn failed(&mut self, page: u32, why: StoreError) {
        if self.tries == 0 {
            self.page = page;
        }
        if self.page == page {
            self.tries = (self.tries + 1).min(TRIES_MAX);
            self.rests = self.tries >= TRIES_AT_ONCE;
            self.why = Some(why);
        }
    }

    /// A page is there.
    pub(crate) fn has_come(&mut self, page: u32) {
        if self.tries > 0 && self.page == page {
            *self = Self::default();
        }
    }

    pub(crate) fn try_again(&mut self) {
        self.rests = false;
    }
}

impl SliceStore {
    pub(crate) fn checkpoint_page_failed(&mut self, page: u32, error: StoreError) {
        if !self.wants_page(page) {
            return;
        }
        let was_stuck = self.is_stuck();
        self.checkpoint.unread.failed(page, error);
        if self.is_stuck() && !was_stuck {
            let slice = self.geometry.slice.0;
            tracing::error!(slice, page, %error, "an object page cannot be read: no more checkpoints");
        }
    }

    /// Whether the checkpoint rests before it tries to read a page again. A store that is closed does not wait for that:
    /// its log says everything.
    pub(crate) fn waits_for_page(&mut self) -> bool {
        let unread = &self.checkpoint.unread;
        if unread.rests && self.life == StoreState::Closing {
            let damaged = unread.why == Some(StoreError::Corrupt);
            self.fail(if damaged { StoreError::Damaged } else { StoreError::Io });
        }
        self.checkpoint.unread.rests
    }

    /// Whether an object page that must be updated is unreadable: the slice takes changes only as long as its log has
    /// room. Only an opening restores the page.
    pub fn is_stuck(&self) -> bool {
        self.checkpoint.unread.tries >= TRIES_MAX
    }
}
