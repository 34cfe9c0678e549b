//! Snapshots and clones as the commands see them: `image@snap`, the transactions of `meta::txn`, and the wait that
//! completes them.

use super::resolved_names::Resolution;
use crate::Error;
use crate::cluster::Cluster;
use meta::selection::ImageSet;
use meta::txn::edit::Edit;
use meta::txn::{AdminError, clones, images, snapshots};
use placement::Image;
use placement::layers::{self, ImageOptions, Layers, Parent, Snapshot, key_of};
use placement::trouble::{LOST, LostBlocks, LostObject};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ImageId, Layer, Revision};

/// How long all nodes may take to hear of a snapshot: several leases.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The first pause between two polls of the nodes' progress. Each further one is a quarter longer.
const SETTLE_PAUSE_MIN: Duration = Duration::from_micros(500);
const SETTLE_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Splits `image@snap` into the names of the image and the snapshot.
pub fn split(spec: &str) -> Result<(&str, &str), Error> {
    spec.split_once('@').ok_or_else(|| {
        Error::refused(format!("use '{spec}' as a snapshot"), "write IMAGE@SNAPSHOT, like vm1@monday")
    })
}

impl Cluster {
    /// Looks up `image` or `image@snap`.
    pub fn resolve(&mut self, spec: &str) -> Result<(Image, Option<Snapshot>), Error> {
        if !spec.contains('@') {
            return Ok((self.image(spec)?, None));
        }

        let (image, snapshot) = self.snapshot(spec)?;
        Ok((image, Some(snapshot)))
    }

    /// Looks up `image@snap`.
    pub fn snapshot(&mut self, spec: &str) -> Result<(Image, Snapshot), Error> {
        let (image, name) = split(spec)?;
        let image = self.image(image)?;
        let snapshot =
            self.snapshot_named(image.id, name)?.ok_or_else(|| Error::not_found("snapshot", spec))?;

        self.record_resolution(spec, Resolution::Snapshot(snapshot.lineage.layer))?;
        Ok((image, snapshot))
    }

    /// The name in `name`, `@name` or `image@name`, where the image is known already.
    pub fn snapshot_name_in<'a>(&mut self, image: &Image, spec: &'a str) -> Result<&'a str, Error> {
        let Some((image_name, snapshot_name)) = spec.split_once('@') else { return Ok(spec) };

        if !image_name.is_empty() && self.image(image_name)?.id != image.id {
            let why = format!("it has to be a snapshot of {}", image.name);
            return Err(Error::refused(format!("use '{spec}' here"), why));
        }
        Ok(snapshot_name)
    }

    /// Looks up a visible snapshot by its name.
    pub fn snapshot_named(&mut self, image: ImageId, name: &str) -> Result<Option<Snapshot>, Error> {
        match self.get(&layers::snapshot_name_key(image, name))? {
            Some((layer, _)) => Ok(self.snapshot_at(image, layer)?.filter(|snapshot| !snapshot.hidden)),
            None => Ok(None),
        }
    }

    /// Looks up a snapshot, visible or hidden, by its top layer.
    pub fn snapshot_at(&mut self, image: ImageId, layer: Layer) -> Result<Option<Snapshot>, Error> {
        self.value(&layers::snapshot_key(image, layer))
    }

    /// An image's snapshots, hidden ones too, the oldest first.
    pub fn snapshots(&mut self, image: ImageId) -> Result<Vec<Snapshot>, Error> {
        self.list(&key_of(layers::SNAPSHOTS, image))
    }

    /// The objects of all images that are known to have lost blocks.
    pub fn lost_objects(&mut self) -> Result<Vec<LostObject>, Error> {
        Ok(self.list::<LostBlocks>(LOST)?.into_iter().flat_map(|lost| lost.objects).collect())
    }

    /// An image's layers, if it is a clone or ever had a snapshot.
    pub fn layers(&mut self, image: ImageId) -> Result<Option<Layers>, Error> {
        self.value(&key_of(layers::LAYERS, image))
    }

    /// An image's parent, that one's parent, and so on.
    pub fn ancestors(&mut self, image: ImageId) -> Result<Vec<Parent>, Error> {
        let keys = self.keys(&[ImageSet::One(image).in_table(layers::LAYERS)])?;
        Ok(clones::ancestors(&keys, image)?)
    }

    /// Takes snapshots with these names at one instant. No write that begins afterwards is in them.
    pub fn take_snapshots(&mut self, group: &[(ImageId, &str)]) -> Result<Vec<Snapshot>, Error> {
        self.flush_or_warn(group.iter().map(|(image, _)| *image))?;
        self.take_snapshots_after_flush(group)
    }

    pub fn take_snapshots_after_flush(&mut self, group: &[(ImageId, &str)]) -> Result<Vec<Snapshot>, Error> {
        let owned = group.iter().map(|&(image, name)| (image, name.to_owned())).collect();
        let taken = self.edit(Edit::Snapshots { group: owned });

        if let Err(Error::Plan(AdminError::Exists { .. })) = taken {
            // The command that took the snapshot may have been killed before it settled, and a caller that retries treats
            // `Exists` as success.
            for (image, name) in group {
                if let Some((_, revision)) = self.get::<Layer>(&layers::snapshot_name_key(*image, name))? {
                    self.settle(revision)?;
                }
            }
        }

        let taken = taken?;
        self.settle(self.committed())?;
        Ok(taken)
    }

    /// Removes a snapshot. It stays hidden while clones need it.
    pub fn remove_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        self.edit(Edit::RemoveSnapshot { image: snapshot.image, layer: snapshot.lineage.layer })
    }

    /// Records how far a clone is flattened; 0 tells the cluster to begin. Returns whether the clone is free of its parent.
    pub fn flatten(&mut self, image: ImageId, done_bytes: u64) -> Result<bool, Error> {
        self.edit(Edit::Flatten { image, done_bytes })
    }

    /// An image's labels and schedule.
    pub fn options(&mut self, image: ImageId) -> Result<ImageOptions, Error> {
        let keys = self.keys(&[key_of(layers::OPTIONS, image)])?;
        Ok(images::options_of(&keys, image)?)
    }

    /// Waits until every node acts on a revision that has changed layers.
    pub fn settle(&mut self, revision: Revision) -> Result<(), Error> {
        let deadline = Deadline::after(SETTLE_TIMEOUT);
        let mut pause = SETTLE_PAUSE_MIN;

        while self.keys(&snapshots::reads_settled())?.view()?.settled() < revision {
            if deadline.passed() {
                let what = "all nodes to confirm the change, which is recorded";
                return Err(Error::timed_out(what, SETTLE_TIMEOUT));
            }
            self.pause(pause)?;
            pause = SETTLE_PAUSE_MAX.min(pause * 5 / 4);
        }
        Ok(())
    }
}
