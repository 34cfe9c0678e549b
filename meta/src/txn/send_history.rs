//! How an image's last runs of `image send` have ended. The source keeps that, so that its `status` shows backups that keep failing.
//!
//! An image has one key, with a [`Destination`] for each route. Runs are counted and never timed, so no clock raises a warning.

use super::{AdminError, Draft, Keys, image_of};
use crate::key::SEND_HISTORY;
use crate::note::cut;
use crate::sends::{Destination, KILLED};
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
pub enum Event {
    /// It has failed with this error before it could start.
    FailedToStart(String),
    /// It has reached the target with this checksum, and has its turn.
    Started(u32),
    /// It has failed with this error after that.
    Failed(String),
    /// The target has a whole backup.
    Succeeded,
}

/// A text as it is stored: short, and without control characters, as it reaches other people's terminals.
pub fn printable(text: &str) -> String {
    cut(&text.replace(char::is_control, " "), TEXT_BYTES_MAX)
}

/// What `record` and `forget` need to know.
pub fn reads(image: ImageId) -> Vec<String> {
    vec![key::image(image), key_of(SEND_HISTORY, image)]
}

/// Records an event of a run.
pub fn record(
    keys: &Keys,
    image: ImageId,
    route: u32,
    description: &str,
    event: &Event,
    now_ms: u64,
) -> Result<MetaRequest, AdminError> {
    let history_key = key_of(SEND_HISTORY, image_of(keys, image)?.id);
    let mut all: Vec<Destination> = keys.get(&history_key)?.unwrap_or_default();
    let mut own = match all.iter().position(|known| known.route == route) {
        Some(at) => all.remove(at),
        None => Destination { route, description: printable(description), ..Destination::default() },
    };

    match event {
        Event::FailedToStart(error) => own.count_failure(error),
        Event::Started(target) => {
            if own.started {
                own.count_failure(KILLED);
            }
            own.started = true;
            own.target = Some(*target);
        }
        Event::Failed(error) => {
            own.started = false;
            own.count_failure(error);
        }
        Event::Succeeded => {
            own = Destination {
                started: false,
                failures: 0,
                error: String::new(),
                succeeded_ms: Some(now_ms),
                ..own
            };
            // The target is up to date, whatever has become of other routes to it.
            all.retain(|other| other.target.is_none() || other.target != own.target);
        }
    }

    if all.len() >= DESTINATIONS_MAX {
        // The least recently used comes first. One that fails is evicted only if all do.
        all.remove(all.iter().position(|other| other.failures == 0).unwrap_or(0));
    }
    all.push(own);

    let mut draft = Draft::new(keys);
    draft.rely_on(key::image(image));
    draft.put(history_key, &all)?;
    Ok(draft.finish())
}

/// Forgets all runs of an image.
pub fn forget(keys: &Keys, image: ImageId) -> MetaRequest {
    let mut draft = Draft::new(keys);
    draft.delete(key_of(SEND_HISTORY, image));
    draft.finish()
}
