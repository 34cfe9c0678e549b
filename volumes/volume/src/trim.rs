//! When a leader discards the free pages of its database. `disk::trim` does the work.

use crate::disk::OpenMode;
use crate::{Database, Error, Result};

/// A pass is due when the freelist has grown by this many pages. Fewer would mostly be discarded only to be written again.
const GROWTH_PAGES: u64 = 1024;
/// The same in a full pool.
const TIGHT_GROWTH_PAGES: u64 = 1;
/// The setting with the length of the freelist at the last complete pass, which saves the next leader another. It is only a hint.
const TRIMMED_SETTING: &str = "trimmed pages";

#[derive(Default)]
pub(crate) struct TrimSchedule {
    /// The shortest that the freelist has been since the last pass, in pages. It is known from the first tick on.
    trimmed_pages: Option<u64>,
    /// A pass is to follow each checkpoint, until one has come to its end.
    is_wanted: bool,
}

impl Database {
    /// Requests the checkpoint that a pass needs, if one is due.
    pub(crate) fn plan_trim(&mut self, is_pool_full: bool) -> Result {
        if self.disk().mode != OpenMode::Live || self.disk().is_trimming() {
            return Ok(());
        }

        let counts = self.attempt(|| {
            let free_pages = self.query_u64("PRAGMA freelist_count", [])?.unwrap_or(0);
            let trimmed_pages = match self.trim.trimmed_pages {
                Some(pages) => pages,
                None => self.setting(TRIMMED_SETTING)?.unwrap_or(0),
            };
            Ok((free_pages, trimmed_pages))
        })?;
        let Some((free_pages, trimmed_pages)) = counts else { return Ok(()) };

        let growth = if is_pool_full { TIGHT_GROWTH_PAGES } else { GROWTH_PAGES };
        self.trim.trimmed_pages = Some(trimmed_pages.min(free_pages));
        self.trim.is_wanted = free_pages >= trimmed_pages + growth;
        if self.trim.is_wanted && !self.is_checkpoint_requested() {
            self.request_checkpoint();
        }
        Ok(())
    }

    /// To be called after a complete checkpoint.
    pub(crate) fn resume_trim(&self) -> Result {
        if self.trim.is_wanted { self.disk().begin_trim().map_err(Error::Device) } else { Ok(()) }
    }

    /// Does one bounded step of the pass, within a transaction.
    pub(crate) fn step_trim(&mut self) -> Result {
        let ended = self.disk().step_trim().map_err(Error::Device)?;
        let Some(outcome) = ended else { return Ok(()) };

        self.trim = TrimSchedule { trimmed_pages: Some(outcome.free_pages), is_wanted: false };
        if outcome.is_complete {
            self.attempt(|| self.set(TRIMMED_SETTING, outcome.free_pages))?;
        }
        Ok(())
    }

    /// Whether there are free pages that are about to be discarded.
    pub(crate) fn wants_trim(&self) -> bool {
        self.trim.is_wanted
    }
}

#[cfg(test)]
mod tests;
