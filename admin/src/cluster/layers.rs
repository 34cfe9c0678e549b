//! Snapshots and clones as the commands see them: `image@snap`, the transactions of `meta::txn`, and the wait that
//! completes them.

use super::meanings::Meaning;
use crate::Error;
use crate::cluster::Cluster;
use meta::txn::edit::Edit;
use meta::txn::{AdminError, clones, images, snapshots};
use placement::Image;
use placement::layers::{self, ImageOptions, Layers, Parent, Snapshot, key_of};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ImageId, Layer, Revision};

/// How long all nodes may take to hear of a snapshot: several leases.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);
/// The first and the longest pause between two polls of them.
const SETTLE_PAUSES: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(100));

/// The two halves of `image@snap`.
pub fn split(spec: &str) -> Result<(&str, &str), Error> {
    spec.split_once('@').ok_or_else(|| {
        Error::refused(format!("use '{spec}' as a snapshot"), "write IMAGE@SNAPSHOT, like vm1@monday")
    })
}

impl Cluster {
    /// What `image` or `image@snap` names.
    pub fn resolve(&mut self, spec: &str) -> Result<(Image, Option<Snapshot>), Error> {
        match spec.contains('@') {
            true => self.snapshot(spec).map(|(image, snapshot)| (image, Some(snapshot))),
            false => Ok((self.image(spec)?, None)),
        }
    }

    /// What `image@snap` names.
    pub fn snapshot(&mut self, spec: &str) -> Result<(Image, Snapshot), Error> {
        let (image, name) = split(spec)?;
        let image = self.image(image)?;
        let snapshot =
            self.snapshot_named(image.id, name)?.ok_or_else(|| Error::not_found("snapshot", spec))?;
        self.note_meaning(spec, Meaning::Snapshot(snapshot.lineage.layer))?;
        Ok((image, snapshot))
    }

    /// The name in `name`, `@name` or `image@name`, where the image is known already.
    pub fn snapshot_name_in<'a>(&mut self, image: &Image, spec: &'a str) -> Result<&'a str, Error> {
        match spec.split_once('@') {
            Some((other, _)) if !other.is_empty() && self.image(other)?.id != image.id => {
                Err(Error::refused(
                    format!("use '{spec}' here"),
                    format!("it has to be a snapshot of {}", image.name),
                ))
            }
            halves => Ok(halves.map_or(spec, |(_, name)| name)),
        }
    }

    /// An image's snapshot of this name.
    pub fn snapshot_named(&mut self, image: ImageId, name: &str) -> Result<Option<Snapshot>, Error> {
        match self.get(&layers::snapshot_name_key(image, name))? {
            Some((layer, _)) => Ok(self.snapshot_at(image, layer)?.filter(|snapshot| !snapshot.hidden)),
            None => Ok(None),
        }
    }

    /// A snapshot by its top layer, also a hidden one.
    pub fn snapshot_at(&mut self, image: ImageId, layer: Layer) -> Result<Option<Snapshot>, Error> {
        self.value(&layers::snapshot_key(image, layer))
    }

    /// An image's snapshots, hidden ones too, the oldest first.
    pub fn snapshots(&mut self, image: ImageId) -> Result<Vec<Snapshot>, Error> {
        self.list(&key_of(layers::SNAPSHOTS, image))
    }

    /// An image's layers, if it is a clone or ever had a snapshot.
    pub fn layers(&mut self, image: ImageId) -> Result<Option<Layers>, Error> {
        self.value(&key_of(layers::LAYERS, image))
    }

    /// An image's parent, that one's parent, and so on.
    pub fn ancestors(&mut self, image: ImageId) -> Result<Vec<Parent>, Error> {
        Ok(clones::ancestors(&self.keys(&[layers::LAYERS.to_owned()])?, image)?)
    }

    /// Takes snapshots with these names at one instant. No write that begins afterwards is in them.
    pub fn take_snapshots(&mut self, group: &[(ImageId, &str)]) -> Result<Vec<Snapshot>, Error> {
        let owned = group.iter().map(|&(image, name)| (image, name.to_owned())).collect();
        let taken = self.edit(Edit::Snapshots { group: owned });
        if let Err(Error::Plan(AdminError::Exists { .. })) = taken {
            // The command that took it may have been cut off, and its caller takes this answer for success.
            for (image, name) in group {
                if let Some((_, revision)) = self.get::<Layer>(&layers::snapshot_name_key(*image, name))? {
                    self.settle(revision)?;
                }
            }
        }
        let taken = taken?;
        self.settle(self.committed()).map(|()| taken)
    }

    /// Removes a snapshot. It stays hidden while clones need it.
    pub fn remove_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        self.edit(Edit::RemoveSnapshot { image: snapshot.image, layer: snapshot.lineage.layer })
    }

    /// Records how far a clone is flattened; 0 has the cluster begin. Whether it has no parent any more.
    pub fn flatten(&mut self, image: ImageId, done_bytes: u64) -> Result<bool, Error> {
        self.edit(Edit::Flatten { image, done_bytes })
    }

    /// An image's labels and schedule.
    pub fn options(&mut self, image: ImageId) -> Result<ImageOptions, Error> {
        Ok(images::options_of(&self.keys(&[key_of(layers::OPTIONS, image)])?, image)?)
    }

    /// Waits until every node acts on a revision that has changed layers.
    pub fn settle(&mut self, revision: Revision) -> Result<(), Error> {
        let (deadline, (mut pause, longest)) = (Deadline::after(SETTLE_LIMIT), SETTLE_PAUSES);
        while self.keys(&snapshots::reads_settled())?.view()?.settled() < revision {
            if deadline.passed() {
                let what = "all nodes to confirm the change, which is recorded";
                return Err(Error::timed_out(what, SETTLE_LIMIT));
            }
            self.pause(pause)?;
            pause = longest.min(pause * 5 / 4);
        }
        Ok(())
    }
}
