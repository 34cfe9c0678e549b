//! One run of `image move`. `meta::txn::moves` has its first and last transactions.
//!
//! A run streams the source's snapshots into the staging image, the oldest first, and then one that it takes itself. What is left
//! to do follows from the snapshots of both, so a run continues wherever the last one stopped. The source stays usable until the
//! end. Then it is claimed, and gives way only if it still equals what was copied last.

use super::claim::Claim;
use super::exposure::read_losses;
use super::identity;
use super::pipe::LocalStream;
use super::receiver::VisibleSnapshots;
use admin_cluster::cluster::Cluster;
use admin_cluster::data::changes::ImageView;
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::data::verify::{self, VerifyScope};
use admin_cluster::error::StreamError;
use admin_cluster::own_snapshots::{take_snapshot_for, temporary_name};
use admin_cluster::{Error, users};
use client::OpenMode;
use meta::txn::edit::{Edit, SnapshotPurpose};
use meta::txn::{AdminError, moves};
use placement::layers::{self, ImageOptions, Snapshot, Stage};
use placement::{Image, ImageState};
use std::collections::BTreeSet;
use wire::{ImageId, Layer};

/// How often a run catches up with a source that was written meanwhile.
const ROUNDS_MAX: usize = 3;

/// The staging image of an unfinished move.
pub fn staging_of(cluster: &mut Cluster, source: ImageId) -> Result<Option<Image>, Error> {
    for options in cluster.list::<ImageOptions>(&meta::selection::ImageSet::Busy.in_table(layers::OPTIONS))? {
        if options.staging.is_some_and(|staging| staging.source == source) {
            return Ok(Some(cluster.image_by_id(options.image)?));
        }
    }
    Ok(None)
}

/// Refuses to do something to a staging image.
pub(super) fn check_not_staging(cluster: &mut Cluster, image: &Image, verb: &str) -> Result<(), Error> {
    if cluster.options(image.id)?.staging.is_some() {
        let what = format!("{verb} image {}", image.name);
        return Err(Error::refused(what, "it is the copy of an unfinished move"));
    }
    Ok(())
}

/// Refuses an image that is open, or that has snapshots which a move cannot take along.
pub fn check_movable(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    let what = format!("move image {}", image.name);
    check_not_staging(cluster, image, "move")?;
    if cluster.options(image.id)?.receiving.is_some_and(|record| record.stage != Stage::Whole) {
        return Err(AdminError::Importing { name: image.name.clone() }.into());
    }
    if let Some(damaged) = VisibleSnapshots::read(cluster, image)?.superseded.first() {
        let why =
            format!("snapshot {} is a damaged backup that has been replaced: remove it first", damaged.name);
        return Err(Error::refused(what, why));
    }

    users::check_unused(cluster, image, &what).map_err(users::without_force)
}

/// Refuses to continue with `what` while a run works on this staging image.
pub fn check_idle(cluster: &mut Cluster, staging: &Image, what: &str) -> Result<(), Error> {
    users::check_unused(cluster, staging, what).map_err(users::without_force)
}

/// Removes what an unfinished move has made, and returns whether there was anything. The source may be gone.
pub fn abort(cluster: &mut Cluster, source: ImageId) -> Result<bool, Error> {
    let claim = match staging_of(cluster, source)? {
        Some(staging) => Some(claim_staging(cluster, &staging)?),
        None => None,
    };

    let mut taken = Vec::new();
    if cluster.value::<Image>(&placement::key::image(source))?.is_some() {
        if claim.is_some() {
            release_source(cluster, source)?;
        }
        taken = cluster.snapshots(source)?;
        taken.retain(|snapshot| !snapshot.hidden && moves::is_own(snapshot));
    }
    for snapshot in &taken {
        cluster.remove_snapshot(snapshot)?;
    }

    // The staging image is removed last, because `status` shows the move for as long as it exists.
    let Some(Claim { image, record }) = claim else { return Ok(!taken.is_empty()) };
    cluster.edit::<()>(Edit::RemoveClaimed { image: image.id, name: image.name, owner: record.owner })?;
    Ok(true)
}

/// Claims a staging image, unless another run has made it the real one meanwhile.
fn claim_staging(cluster: &mut Cluster, staging: &Image) -> Result<Claim, Error> {
    let mut claim = Claim::take(cluster, staging)?;
    if cluster.options(staging.id)?.staging.is_none() {
        claim.release(cluster)?;
        return Err(Error::Changed { what: format!("image {}", claim.image.name) });
    }
    Ok(claim)
}

/// Gives up the claim on the source that a killed run has left.
fn release_source(cluster: &mut Cluster, source: ImageId) -> Result<(), Error> {
    let image = cluster.image_by_id(source)?;
    let is_whole = cluster.options(source)?.receiving.is_some_and(|record| record.stage == Stage::Whole);
    if is_whole && image.state() == ImageState::Importing {
        Claim::take(cluster, &image)?.release(cluster)?;
    }
    Ok(())
}

/// Fills the staging image, and puts it in the place of the source.
pub fn run(
    cluster: &mut Cluster,
    source: ImageId,
    staging: &Image,
    pace: TransferOptions<'_>,
) -> Result<(), Error> {
    let claim = claim_staging(cluster, staging)?;
    // Other runs and `status` know by this handle that the move is at work, also between two streams.
    let open = cluster.open_exactly(staging, OpenMode::Import)?;
    let moved = ImageMove { cluster, source, staging: claim, last_copied: None, pace }.run();
    cluster.close(open);
    moved
}

struct ImageMove<'a> {
    cluster: &'a mut Cluster,
    source: ImageId,
    staging: Claim,
    /// The source's snapshot that the staging image is equal to.
    last_copied: Option<Snapshot>,
    pace: TransferOptions<'a>,
}

impl ImageMove<'_> {
    fn run(&mut self) -> Result<(), Error> {
        release_source(self.cluster, self.source)?;
        self.check_losses()?;
        // Existing snapshots are copied before another is taken, so that failing runs do not pile them up.
        self.copy_snapshots()?;

        for _ in 0..ROUNDS_MAX {
            let purpose =
                SnapshotPurpose::Send { target: moves::TARGET.to_owned(), undated: false, exempt: false };
            let now_ms = self.cluster.clock()?.date_ms;
            take_snapshot_for(self.cluster, self.source, temporary_name("move")?, now_ms, purpose)?;
            self.copy_snapshots()?;
            self.verify_staging()?;

            let source = self.source()?;
            check_movable(self.cluster, &source)?;
            let mut claim = Claim::take(self.cluster, &source)?;
            let switched = self.switch_over(&claim);
            if let Ok(true) = switched {
                return Ok(());
            }

            // The claim is also released after a failure, whose error takes precedence.
            let released = claim.release(self.cluster);
            switched?;
            released?;
        }

        Err(Error::Changed { what: format!("image {}", self.source()?.name) })
    }

    /// Reads the source's current record, because it may be renamed or resized during the move.
    fn source(&mut self) -> Result<Image, Error> {
        self.cluster.image_by_id(self.source)
    }

    /// Copies the snapshots that the source has by now. A schedule may take further ones faster than they are copied.
    fn copy_snapshots(&mut self) -> Result<(), Error> {
        let head = self.cluster.layers(self.source)?.unwrap_or_default().head.layer;
        while let Some(stream) = self.next_stream(head)? {
            match stream.apply(self.cluster, &mut self.staging, self.pace) {
                Ok(()) => {
                    // No later write may land in the snapshot that has just arrived.
                    self.staging.settle(self.cluster)?;
                    self.last_copied = Some(stream.snapshot);
                }
                Err(error) => self.recover(&stream, error)?,
            }
        }
        Ok(())
    }

    /// Gets ready for the next stream if this one has failed only because one of its snapshots was removed.
    fn recover(&mut self, stream: &LocalStream, error: Error) -> Result<(), Error> {
        if error.is_lost_block() && moves::is_own(&stream.snapshot) {
            // This snapshot would fail every later run, even after the block has been written again.
            self.cluster.remove_snapshot(&stream.snapshot)?;
            return Err(error);
        }

        for used in stream.base.iter().chain([&stream.snapshot]) {
            let current = self.cluster.snapshot_at(self.source, used.lineage.layer)?;
            if current.is_none_or(|current| current.hidden) && !self.cluster.is_busy() {
                return self.staging.rewind(self.cluster);
            }
        }
        Err(error)
    }

    /// Returns the stream of the oldest snapshot below this layer that has no copy yet.
    fn next_stream(&mut self, below: Layer) -> Result<Option<LocalStream>, Error> {
        let cluster_id = self.cluster.id()?;
        let copies: BTreeSet<String> = self.copies()?.into_iter().filter_map(|copy| copy.origin).collect();
        let originals = self.cluster.snapshots(self.source)?.into_iter().filter(moves::is_copied);
        let (copied, missing): (Vec<_>, Vec<_>) =
            originals.partition(|original| copies.contains(&identity(cluster_id, original)));
        let Some(snapshot) = missing.into_iter().find(|snapshot| snapshot.lineage.layer < below) else {
            return Ok(None);
        };

        // With the nearest ancestor as the base, the copies share blocks as the originals do, also across rollbacks.
        let ancestor = copied.iter().rfind(|base| snapshot.lineage.has(base.lineage.layer));
        let base = ancestor.or(copied.last()).cloned();

        let base_id = base.as_ref().map(|base| identity(cluster_id, base));
        let stream_key = super::format::key_of(base_id.as_deref(), &identity(cluster_id, &snapshot));
        let from = self.staging.reached_by_key(&stream_key);
        Ok(Some(LocalStream { image: self.source()?, snapshot, base, from }))
    }

    /// The snapshots that have arrived, the oldest first.
    fn copies(&mut self) -> Result<Vec<Snapshot>, Error> {
        let mut all = self.cluster.snapshots(self.staging.image.id)?;
        all.retain(|snapshot| !snapshot.hidden && snapshot.origin.is_some());
        Ok(all)
    }

    /// Fails if data was given up since the move began. Such data may read as an older state, which no checksum reveals.
    fn check_losses(&mut self) -> Result<(), Error> {
        let at_start = self.cluster.options(self.staging.image.id)?.staging.map(|staging| staging.losses);
        if at_start != Some(read_losses(self.cluster)?.count) {
            return Err(StreamError::StagingDamaged(self.source()?.name).into());
        }
        Ok(())
    }

    /// Reads all copies back. They may be days old, and the source is about to be removed.
    fn verify_staging(&mut self) -> Result<(), Error> {
        let mut previous = None;
        for copy in self.copies()? {
            let scopes = [VerifyScope::Since(previous)];
            previous = Some(copy.lineage.layer);

            let lost = verify::lost_ranges(
                self.cluster,
                &self.staging.image,
                &copy,
                &scopes,
                self.pace,
                &mut || Ok(()),
            )?;
            if !lost.is_empty() {
                return Err(StreamError::StagingDamaged(self.source()?.name).into());
            }
        }
        Ok(())
    }

    /// Finishes the move unless the source was written since its last snapshot. Under its claim it gets no writer and no snapshot.
    fn switch_over(&mut self, source: &Claim) -> Result<bool, Error> {
        self.copy_snapshots()?;
        let Some(last_copied) = &self.last_copied else { return Ok(false) };

        let image = &source.image;
        let open = self.cluster.open_exactly(image, OpenMode::Maintenance)?;
        let is_equal =
            ImageView { image, snapshot: None, open }.is_equal_to(self.cluster, last_copied, self.pace.stop);
        self.cluster.close(open);
        if !is_equal? {
            return Ok(false);
        }

        self.check_losses()?;
        let finish = Edit::FinishMove {
            image: image.id,
            name: image.name.clone(),
            owner: source.record.owner,
            staging: self.staging.image.id,
            staging_owner: self.staging.record.owner,
        };
        while !self.cluster.edit::<bool>(finish.clone())? {
            self.pace.stop.check()?;
        }
        Ok(true)
    }
}
