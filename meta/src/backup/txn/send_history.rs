//! How an image's last runs of `image send` have ended. The source keeps that, so that its `status` shows backups that keep failing.
//!
//! An image has one key, with a [`Destination`] for each route. Runs are counted and never timed, so no clock raises a warning.

use crate::backup::sends::{Destination, KILLED};
use crate::key::SEND_HISTORY;
use crate::note::truncate;
use crate::txn::{AdminError, Keys, TxnBuilder, image_of};
use placement::key;
use placement::layers::key_of;
use serde::{Deserialize, Serialize};
use wire::ImageId;
use wire::control::MetaRequest;

/// Destinations that one image remembers.
const DESTINATIONS_MAX: usize = 16;
/// Bytes kept of a description or an error.
const TEXT_BYTES_MAX: usize = 300;

impl Destination {
    fn count_failure(&mut self, error: &str) {
        self.failures = self.failures.saturating_add(1);
        self.error = printable(error);
    }
}

/// What has happened to a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SendEvent {
    /// It has failed with this error before it could start.
    FailedToStart(String),
    /// It has reached the target with this checksum, and has its turn.
    Started(u32),
    /// It has failed with this error after it started.
    Failed(String),
    /// The target has a whole backup.
    Succeeded,
}

/// A text as it is stored: short, and without control characters, as it reaches other people's terminals.
pub fn printable(text: &str) -> String {
    truncate(&text.replace(char::is_control, " "), TEXT_BYTES_MAX)
}

/// The prefixes that `record` and `forget` read.
pub fn reads(image: ImageId) -> Vec<String> {
    vec![key::image(image), key_of(SEND_HISTORY, image)]
}

/// Records an event of a run.
pub fn record(
    keys: &Keys,
    image: ImageId,
    route: u32,
    description: &str,
    event: &SendEvent,
    now_ms: u64,
) -> Result<MetaRequest, AdminError> {
    let history_key = key_of(SEND_HISTORY, image_of(keys, image)?.id);
    let mut destinations: Vec<Destination> = keys.get(&history_key)?.unwrap_or_default();
    let mut destination = match destinations.iter().position(|known| known.route == route) {
        Some(at) => destinations.remove(at),
        None => Destination { route, description: printable(description), ..Destination::default() },
    };

    match event {
        SendEvent::FailedToStart(error) => destination.count_failure(error),
        SendEvent::Started(target) => {
            if destination.started {
                destination.count_failure(KILLED);
            }
            destination.started = true;
            destination.target = Some(*target);
        }
        SendEvent::Failed(error) => {
            destination.started = false;
            destination.count_failure(error);
        }
        SendEvent::Succeeded => {
            destination = Destination {
                started: false,
                failures: 0,
                error: String::new(),
                succeeded_ms: Some(now_ms),
                ..destination
            };
            // The target is up to date, whatever has become of other routes to it.
            destinations.retain(|other| other.target.is_none() || other.target != destination.target);
        }
    }

    if destinations.len() >= DESTINATIONS_MAX {
        // The least recently used comes first. One that fails is evicted only if all do.
        let evicted = destinations.iter().position(|other| other.failures == 0).unwrap_or(0);
        destinations.remove(evicted);
    }
    destinations.push(destination);

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(image));
    txn.put(history_key, &destinations)?;
    Ok(txn.finish())
}

/// Forgets all runs of an image.
pub fn forget(keys: &Keys, image: ImageId) -> MetaRequest {
    let mut txn = TxnBuilder::new(keys);
    txn.delete(key_of(SEND_HISTORY, image));
    txn.finish()
}
