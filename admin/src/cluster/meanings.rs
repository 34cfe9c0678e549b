//! What names have stood for. A caller that plans and applies at different times uses it to change only what it has shown.

use super::Cluster;
use crate::Error;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use wire::{ImageId, Layer};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Meaning {
    Image { id: ImageId, disk_bytes: u64 },
    Snapshot(Layer),
}

/// The images and snapshots that were looked up, as they were the first time.
#[derive(Clone, Debug, Default)]
pub struct Meanings(BTreeMap<String, Meaning>);

impl Meanings {
    /// Text that differs if any of them does.
    pub fn summary(&self) -> String {
        format!("{:?}", self.0)
    }
}

/// What a client has found, and what it has to find.
pub(super) struct Tracking {
    found: Meanings,
    expected: Meanings,
}

impl Cluster {
    /// Runs `work`, and returns what names meant to it. Its first lookup of each fails if that differs from `expected`.
    pub fn tracking_names<T>(
        &mut self,
        expected: Meanings,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<(T, Meanings), Error> {
        self.tracking = Some(Tracking { found: Meanings::default(), expected });
        let (result, tracked) = (work(self), self.tracking.take());
        Ok((result?, tracked.map(|it| it.found).unwrap_or_default()))
    }

    pub(super) fn note_meaning(&mut self, name: &str, meaning: Meaning) -> Result<(), Error> {
        if let Some(Tracking { found, expected }) = &mut self.tracking
            && let Entry::Vacant(first) = found.0.entry(name.to_owned())
        {
            if expected.0.get(name).is_some_and(|before| *before != meaning) {
                return Err(Error::Changed { what: name.to_owned() });
            }
            first.insert(meaning);
        }
        Ok(())
    }
}
