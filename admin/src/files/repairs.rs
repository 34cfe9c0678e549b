//! The repairs of volumes that nobody has accepted yet. Each is known by its snapshot.

use super::{display_name, start_command, strip_volume_prefix};
use crate::words::dated_name;
use meta::txn::last_word;
use meta::view::View;
use placement::files::Kind;
use placement::layers::Snapshot;

pub const SNAPSHOT_PREFIX: &str = "repair";

/// Whether a snapshot has the name that a repair gives its source.
pub fn is_repair_snapshot(snapshot: &Snapshot) -> bool {
    let pattern = |name: &str| name.replace(|letter: char| letter.is_ascii_digit(), "0");
    let dated = pattern(&dated_name(SNAPSHOT_PREFIX, snapshot.created_ms, |_| false));
    !snapshot.hidden && pattern(&snapshot.name).starts_with(&dated)
}

/// A note for each volume that a repair may have left stopped.
pub(crate) fn stopped_volumes(view: &View) -> Vec<String> {
    let mut notes = Vec::new();
    for &kind in Kind::ALL {
        for (image, options) in view.volumes(kind) {
            if options.stopped && view.layers.snapshots_of(image.id).any(is_repair_snapshot) {
                notes.push(format!(
                    "{} is stopped, and has an unfinished repair: if that was cut off, run `drystone {} repair {}` \
                     again; once it has ended, {} serves it",
                    display_name(&image.name),
                    kind.command(),
                    last_word(strip_volume_prefix(&image.name)),
                    start_command(&image.name)
                ));
            }
        }
    }
    notes
}
