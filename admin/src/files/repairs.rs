//! The repairs of volumes that nobody has accepted yet. Each is known by its snapshot.

use super::{display_name, start_command, strip_volume_prefix};
use meta::txn::last_word;
use meta::view::View;
use placement::files::Kind;
use placement::layers::Snapshot;

pub const SNAPSHOT_PREFIX: &str = "repair";

pub fn is_repair_snapshot(snapshot: &Snapshot) -> bool {
    snapshot.repair && !snapshot.hidden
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
