//! The stored list of the hosts that have lost an image.

use placement::{Hold, key};
use wire::{HoldNumber, ImageId};

/// Former hosts that are remembered of an image.
const PREVIOUS_HOLDERS_MAX: usize = 32;

/// The hosts from which an image has passed to another, each with the last number that it had; the latest first. A service that
/// restarts learns from this that its device was fenced. It has a key of its own.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct PreviousHolders(Vec<(String, HoldNumber)>);

impl PreviousHolders {
    /// The key of the list. It sorts behind the other keys of the hold.
    pub(super) fn key(id: ImageId) -> String {
        format!("{}/was", key::hold(id))
    }

    /// Whether a host had the image under this number or a later one, and then another host.
    pub(super) fn has_lost(&self, host: &str, first: HoldNumber) -> bool {
        self.0.iter().any(|(former, last)| former == host && *last >= first)
    }

    /// Adds the host that is losing this hold.
    pub(super) fn with(mut self, hold: &Hold) -> Self {
        self.0.retain(|(host, _)| *host != hold.program.host);
        self.0.insert(0, (hold.program.host.clone(), hold.number));
        self.0.truncate(PREVIOUS_HOLDERS_MAX);
        self
    }
}
