//! The repairs of volumes that nobody has accepted yet. Each is known by its snapshot.

use super::{display_name, start_command, strip_volume_prefix};
use crate::Error;
use crate::cluster::Cluster;
use crate::data::stream::lease::start_renewer;
use crate::data::stream::periodic::PeriodicThread;
use crate::error::StreamError;
use meta::txn::edit::REPAIR_TARGET;
use meta::txn::last_word;
use meta::view::View;
use placement::Image;
use placement::files::Kind;
use placement::layers::Snapshot;

pub const SNAPSHOT_PREFIX: &str = "repair";

/// Keeps other repairs of a volume out. It is a lease, so that of a killed command expires. The image's hold fences a paused one.
pub struct RepairLock {
    _renewer: PeriodicThread,
}

impl RepairLock {
    pub fn acquire(cluster: &Cluster, image: &Image) -> Result<Self, Error> {
        match start_renewer(cluster.contact.clone(), image.id, REPAIR_TARGET.to_owned()) {
            Err(Error::Stream(StreamError::Running(holder))) => {
                let what = format!("repair {}", display_name(&image.name));
                Err(Error::refused(what, format!("another repair is running, as {holder}")))
            }
            renewer => Ok(Self { _renewer: renewer? }),
        }
    }
}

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
