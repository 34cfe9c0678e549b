//! Records what names resolved to, and what a plan put at stake. A caller that plans and applies at different times uses this to
//! change only what it has shown.

use super::Cluster;
use crate::Error;
use std::collections::BTreeMap;
use wire::{ImageId, Layer};

/// The entry for a plan's stakes. No image has this name.
const STAKES: &str = "what the plan destroys or opens";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Resolution {
    Stakes(Vec<String>),
    Image { id: ImageId, disk_bytes: u64 },
    Snapshot(Layer),
}

/// The images and snapshots that were looked up, as they were the first time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResolvedNames(BTreeMap<String, Resolution>);

impl ResolvedNames {
    /// A fingerprint that differs if any name resolved differently.
    pub fn summary(&self) -> String {
        format!("{:?}", self.0)
    }
}

pub(super) struct NameTracking {
    resolved: ResolvedNames,
    expected: ResolvedNames,
}

impl Cluster {
    /// Runs `work`, and also returns the names that it resolved. The first lookup of a name fails if it contradicts `expected`.
    pub fn tracking_names<T>(
        &mut self,
        expected: ResolvedNames,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<(T, ResolvedNames), Error> {
        self.tracking = Some(NameTracking { resolved: ResolvedNames::default(), expected });
        let result = work(self);

        let resolved = match self.tracking.take() {
            Some(tracking) => tracking.resolved,
            None => ResolvedNames::default(),
        };
        Ok((result?, resolved))
    }

    /// Fails if other stakes are expected.
    pub(crate) fn record_stakes(&mut self, stakes: Vec<String>) -> Result<(), Error> {
        self.record_resolution(STAKES, Resolution::Stakes(stakes))
    }

    pub(super) fn record_resolution(&mut self, name: &str, resolution: Resolution) -> Result<(), Error> {
        let Some(NameTracking { resolved, expected }) = &mut self.tracking else { return Ok(()) };
        if resolved.0.contains_key(name) {
            return Ok(());
        }

        if expected.0.get(name).is_some_and(|earlier| *earlier != resolution) {
            return Err(Error::Changed { what: name.to_owned() });
        }
        resolved.0.insert(name.to_owned(), resolution);
        Ok(())
    }
}
