//! Imports a stream: claims its target, checks that the two fit, and cleans up after a failure.

mod writer;

use super::claim::Claim;
use super::format::{Header, Reader, SnapshotRef};
use super::{identity, is_same_image, parents, settings};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_cluster::context::Context;
use admin_cluster::data::changes::ImageView;
use admin_cluster::data::lost::{request_check, volume_losses};
use admin_cluster::data::source::hold_number;
use admin_cluster::data::transfer::{TransferOptions, TransferStats};
use admin_cluster::error::StreamError;
use admin_cluster::words::dated_name;
use admin_operations::{locked_objects, present_access};
use client::OpenMode;
use meta::txn::edit::claim;
use meta::txn::files::FilesRefusal;
use meta::txn::quoted;
use placement::files::{FsOptions, Kind};
use placement::layers::{CopyOf, Receiving, Snapshot, Stage};
use placement::{Image, ImageState, Pool, key};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::wall_ms;
use wire::{ClusterId, ImageId, Layer};

/// Bounds the work that a kill can cost. Checkpoints also keep the client known as a user while the source is silent.
pub(super) const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// How long a stream waits for a full pool to get back the space of the one that it replaces.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(60);

/// What `image send` tells the target about a stream.
#[derive(Clone, Copy)]
pub struct SendInfo<'a> {
    /// What the copy's records are to say.
    pub record: &'a claim::SendInfo,
    /// The stream may replace whatever the image holds, once that is kept in a snapshot.
    pub is_restore: bool,
    /// The stream takes the place of an unfinished one, whose data is discarded.
    pub frees_space: bool,
    /// The stream is the present state of an image that is in use, so its access keys are newer than the target's.
    pub is_present: bool,
    /// See `SendJob::is_intermediate`.
    pub is_intermediate: bool,
}

/// The prefix of the snapshots that keep what a stream would have destroyed.
pub const KEPT: &str = "kept";

/// Whether a claim is taken from an import that is still connected to the cluster.
#[derive(Clone, Copy)]
pub enum Takeover<'a> {
    IfIdle,
    /// If that import is one of `image send` from this source. Runs exclude each other there, so its sender is gone.
    OfSender(&'a str),
    Force,
}

impl Takeover<'_> {
    pub(super) fn fences(self, cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
        if let Self::IfIdle = self {
            return Ok(false);
        }

        let Some(record) = cluster.options(image.id)?.receiving else { return Ok(false) };
        Ok(match self {
            Self::OfSender(source) => record.sender.as_deref() == Some(source),
            Self::IfIdle | Self::Force => true,
        })
    }
}

/// The changes that make a snapshot of its base: the records of a stream, or those of another program's format.
pub trait Changes {
    fn header(&self) -> &Header;

    /// Writes all changes. From byte `stale_from` on, whatever the image holds and they do not write is erased.
    fn write(
        &mut self,
        target: ClaimedTarget<'_>,
        stale_from: u64,
        pace: TransferOptions<'_>,
    ) -> Result<TransferStats, Error>;
}

/// An image that is claimed and open.
pub struct ClaimedTarget<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) claim: &'a mut Claim,
    pub(super) open: OpenImage,
}

impl Changes for Reader<'_> {
    fn header(&self) -> &Header {
        &self.header
    }

    fn write(
        &mut self,
        target: ClaimedTarget<'_>,
        stale_from: u64,
        pace: TransferOptions<'_>,
    ) -> Result<TransferStats, Error> {
        writer::write_records(target.cluster, target.claim, target.open, self, stale_from, pace)
    }
}

/// Where a stream goes.
#[derive(Clone, Copy)]
pub struct StreamTarget<'a> {
    pub name: &'a str,
    /// The pool in which a full stream creates the image.
    pub pool: Option<&'a str>,
    /// The pool for that image's names.
    pub names_pool: Option<&'a str>,
    /// Set if the stream comes from `image send`. It may then replace contents that a snapshot keeps.
    pub sent: Option<SendInfo<'a>>,
}

/// What an import has done.
pub struct ReceiveOutcome {
    pub moved: TransferStats,
    /// The name of the snapshot that the import took of the image's former contents, if any.
    pub kept_as: Option<String>,
}

/// What has to happen to an image before a stream is applied to it.
#[derive(Default)]
pub(super) struct Preparation {
    /// The stream's base, if the image has to be rolled back to it.
    pub back_to: Option<Layer>,
    /// The name of a snapshot that has to preserve the image's contents first.
    pub keep_as: Option<String>,
}

/// The image of this name, if there is one.
pub fn find_image(cluster: &mut Cluster, name: &str) -> Result<Option<Image>, Error> {
    match cluster.image(name) {
        Err(Error::NotFound { .. } | Error::InTrash { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// How far the import of a stream into an image has come, if one runs or was cut off.
pub fn unfinished(cluster: &mut Cluster, name: &str) -> Result<Option<Receiving>, Error> {
    let Some(image) = find_image(cluster, name)? else { return Ok(None) };
    let Some(record) = cluster.options(image.id)?.receiving else { return Ok(None) };

    let is_kept = match record.stage {
        Stage::Whole => false,
        Stage::Parked(layer) => cluster.snapshot_at(image.id, layer)?.is_some_and(|parked| !parked.hidden),
        Stage::Filling | Stage::Changing(_) => true,
    };
    Ok(Some(Receiving { reached_bytes: if is_kept { record.reached_bytes } else { 0 }, ..record }))
}

/// The byte at which a stream into `image` continues. With `image@snapshot`, 0 unless it is the stream of that snapshot.
pub fn resume_point(cluster: &mut Cluster, spec: &str) -> Result<u64, Error> {
    let (name, snapshot) = match spec.split_once('@') {
        Some((name, snapshot)) => (name, Some(snapshot)),
        None => (spec, None),
    };
    let Some(record) = unfinished(cluster, name)? else { return Ok(0) };

    if let Some(wanted) = snapshot
        && let Some(receiving) = &record.snapshot
        && wanted != receiving
    {
        return Ok(0);
    }
    Ok(record.reached_bytes)
}

/// Gives up an import that was cut off.
pub fn abort(cluster: &mut Cluster, name: &str, takeover: Takeover<'_>) -> Result<(), Error> {
    let image = cluster.image(name)?;
    if unfinished(cluster, name)?.is_none() {
        return Err(StreamError::NotReceiving(name.to_owned()).into());
    }

    if let Some(staging) = cluster.options(image.id)?.staging {
        super::relocate::abort(cluster, staging.source)?;
        return Ok(());
    }

    let mut claim = Claim::take_over(cluster, &image, takeover)?;
    claim.abandon(cluster)?;
    claim.release(cluster)
}

/// The snapshot that a stream's image is to be a clone of.
fn find_parent(cluster: &mut Cluster, header: &Header) -> Result<Option<(ImageId, Layer)>, Error> {
    let Some((name, base)) = header.parent.as_ref().zip(header.base.as_ref()) else { return Ok(None) };
    match parents::find_snapshot(cluster, name, &base.id)? {
        Some((image, snapshot)) => Ok(Some((image.id, snapshot.lineage.layer))),
        None => Err(StreamError::NoBase(base.name.clone()).into()),
    }
}

/// Claims the stream's image. A first stream creates it, also in place of what is left of an earlier one of the same source.
fn claim_target(cluster: &mut Cluster, header: &Header, target: StreamTarget<'_>) -> Result<Claim, Error> {
    let mut pool = target.pool.map(str::to_owned);
    let parent = find_parent(cluster, header)?;

    if let Some(image) = find_image(cluster, target.name)? {
        super::relocate::check_not_staging(cluster, &image, "import into")?;
        let takeover = target.sent.map_or(Takeover::IfIdle, |sent| Takeover::OfSender(&sent.record.source));
        let upstream = target.sent.and_then(|sent| sent.record.upstream.as_deref());
        if image.standby && upstream.is_none() {
            return Err(Error::Plan(meta::txn::snapshots::LayerError::Standby(image.name).into()));
        }
        let mut claim = Claim::take_for(cluster, &image, takeover, upstream)?;

        let Receiving { stage, stream, .. } = &claim.record;
        let is_of_same_source =
            stream.split_once("..").is_some_and(|(_, snapshot)| is_same_image(snapshot, &header.snapshot.id));
        let is_outdated =
            *stage == Stage::Filling && header.is_first() && *stream != header.key() && is_of_same_source;
        if !is_outdated {
            return Ok(claim);
        }

        let former_pool = cluster.value::<Pool>(&key::pool(image.pool))?;
        pool = pool.or(former_pool.map(|pool| pool.name));
        claim.abandon(cluster)?;
    } else if let Some(base) = header.base.as_ref().filter(|_| !header.is_first()) {
        return Err(StreamError::NoBase(base.name.clone()).into());
    }

    let pool = pool.ok_or(StreamError::NoPool)?;
    Claim::create(cluster, target, &pool, parent, header)
}

/// Applies a stream to its target.
pub fn receive(
    context: &dyn Context,
    cluster: &mut Cluster,
    changes: &mut dyn Changes,
    target: StreamTarget<'_>,
    pace: TransferOptions<'_>,
) -> Result<ReceiveOutcome, Error> {
    let header = &changes.header().clone();
    let name = target.name;
    check_kind(header, name)?;

    if let Some(sent) = target.sent.filter(|_| Kind::of(name) == Some(Kind::Store))
        && let Some(store) = find_image(cluster, name)?.filter(|store| store.state() == ImageState::Ready)
        && sent.is_restore
    {
        // The present contents stay in a snapshot, which a restricted key could then remove.
        if cluster.is_restricted()? {
            let what = format!("replace the contents of {name}");
            locked_objects::check(cluster, &store, None, &what, "Only an administrator can do that")?;
        }
        if !sent.is_present {
            admin_cluster::users::check_importable(cluster, &store)?;
            present_access::keep(cluster, &store, false)?;
        }
    }

    // Between the streams of one restore, the image has the contents of an earlier snapshot, which nobody must take for the result.
    let continues_restore = target.sent.is_some_and(|sent| sent.is_restore)
        && find_image(cluster, name)?.is_some_and(|image| image.importing);
    let is_intermediate = target.sent.is_some_and(|sent| sent.is_intermediate);

    let mut claim = claim_target(cluster, header, target)?;
    let applied = cluster.open_exactly(&claim.image, OpenMode::Import).and_then(|mut open| {
        let received = apply(cluster, &mut claim, &mut open, changes, target.sent, pace);
        cluster.close(open);
        received
    });
    if applied.is_ok() {
        if is_intermediate {
            claim.settle(cluster)?;
        } else {
            claim.release(cluster)?;
        }
        return applied;
    }

    let cleanup = clean_up(cluster, &mut claim, continues_restore);
    // The user of `image send` needs no advice, even if the cleanup has failed: the next run continues by itself.
    if target.sent.is_none() {
        note_how_to_continue(context, name, cleanup, claim.reached(header));
    }
    applied
}

fn note_how_to_continue(context: &dyn Context, name: &str, cleanup: Result<(), Error>, reached: u64) {
    let abort = format!("`drystone image import --cancel={}`", quoted(name));
    if let Err(why) = cleanup {
        context
            .note(&format!("image {name} may stay closed ({why}): import the stream again, or use {abort}"));
    } else if reached > 0 {
        context.note(&format!(
            "what has arrived is kept: export with --resume {reached} to continue, or use {abort}"
        ));
    }
}

/// Applies a stream to an image that is claimed and open.
pub(super) fn apply(
    cluster: &mut Cluster,
    claim: &mut Claim,
    open: &mut OpenImage,
    changes: &mut dyn Changes,
    sent: Option<SendInfo<'_>>,
    pace: TransferOptions<'_>,
) -> Result<ReceiveOutcome, Error> {
    let header = &changes.header().clone();
    let preparation = check_applicable(cluster, claim, *open, header, sent, pace.stop)?;

    // The next step proves that the claim is still this command's, and so that the number is not a successor's.
    let hold = hold_number(cluster, claim.image.id)?;
    cluster.borrow_hold(*open, hold);

    let is_new = claim.record.stage == Stage::Filling;
    if is_new {
        // This fails if another command took the claim over before this one counted as a user of the image.
        claim.checkpoint(cluster, claim.reached(header))?;
    } else {
        claim.begin(cluster, header, &preparation, sent)?;
    }
    cluster.grow_import(&claim.image, open, claim.image.size_bytes.max(header.size_bytes()))?;

    if sent.is_some_and(|sent| sent.frees_space) {
        cluster.wait_until(RECLAIM_TIMEOUT, |cluster, timed_out| {
            pace.stop.check()?;
            let lacks_room = cluster.is_any_full(claim.image.pools())?
                || admin_cluster::quotas::is_at_quota(cluster, &claim.image)?;
            Ok((timed_out || !lacks_room).then_some(()))
        })?;
    }

    // What a full stream leaves out must read as zeroes. No data may stay past the end either: it would show if the image grew.
    let stale_from = if header.base.is_none() && !is_new { 0 } else { header.size_bytes() };
    let moved = changes.write(ClaimedTarget { cluster, claim, open: *open }, stale_from, pace)?;

    let mut settings = header.settings.clone();
    if is_new {
        follow_original(cluster, &claim.image, header, settings.as_mut().map(|settings| &mut settings.fs))?;
    } else if sent.is_some_and(|sent| sent.is_present) && Kind::of(&claim.image.name) == Some(Kind::Store) {
        present_access::release(cluster, &claim.image)?;
    }

    // The dialect has to be in force before the policies that it restricts can be served.
    if let Some(settings) = &settings {
        let gets_own_data = !is_new && sent.is_some_and(|sent| sent.is_restore || sent.record.is_original);
        // A standby gets its settings from its job, which knows more of them than a stream does.
        let has_own = gets_own_data || claim.image.standby;
        settings::adopt(cluster, &claim.image, settings, has_own)?;
    }

    // The receiver of `image send` checks its copy at once, and a move brings no damage that its source lacks.
    if header.file_system && sent.is_none() {
        let losses = volume_losses(cluster)?;
        let staging = cluster.options(claim.image.id)?.staging;
        if staging.is_none_or(|staging| losses.verdict(staging.source).is_some()) {
            request_check(cluster, claim.image.id)?;
        }
    }

    claim.complete(cluster, header, sent)?;
    Ok(ReceiveOutcome { moved, kept_as: preparation.keep_as })
}

/// Gives a volume that is restored beside its original no access that the original has lost since.
fn follow_original(
    cluster: &mut Cluster,
    image: &Image,
    header: &Header,
    settings: Option<&mut FsOptions>,
) -> Result<(), Error> {
    let Some(kind) = Kind::of(&image.name) else { return Ok(()) };
    if image.standby || cluster.options(image.id)?.staging.is_some() {
        return Ok(());
    }

    // A backup that was cloned at its own site stems from the image of its base.
    let mut original = super::find_original(cluster, &header.snapshot.id)?;
    if let (None, Some(base)) = (&original, &header.base) {
        original = super::find_original(cluster, &base.id)?;
    }
    let Some(original) = original else { return Ok(()) };

    if let Some(settings) = settings {
        let present = cluster.options(original.id)?.fs;
        settings.exports = present.exports;
        settings.directories = present.directories;
    }
    if kind == Kind::Store { present_access::take_from(cluster, image.id, original.id) } else { Ok(()) }
}

/// Restores the image after a failure, and parks what has arrived for a later attempt.
fn clean_up(cluster: &mut Cluster, claim: &mut Claim, stays_closed: bool) -> Result<(), Error> {
    match claim.record.stage {
        Stage::Filling if claim.record.reached_bytes == 0 => claim.abandon(cluster),
        Stage::Changing(_) if cluster.is_busy() => {
            Err(Error::refused("roll it back", "writes are still in flight"))
        }
        _ => {
            claim.rewind(cluster)?;
            if stays_closed { Ok(()) } else { claim.release(cluster) }
        }
    }
}

/// For a dry run: refuses what [`receive`] would refuse of a stream with this header, without claiming the image.
pub fn dry_run(
    cluster: &mut Cluster,
    header: &Header,
    target: StreamTarget<'_>,
    stop: &Stop,
) -> Result<(), Error> {
    check_kind(header, target.name)?;

    if let Some(image) = find_image(cluster, target.name)? {
        super::relocate::check_not_staging(cluster, &image, "import into")?;
        admin_cluster::users::check_importable(cluster, &image)?;
        check_not_repeated(cluster, &image, header)?;

        // The contents of a half-imported image can be judged only after the rollback that a claim brings.
        if image.state() == ImageState::Ready {
            let open = cluster.open_exactly(&image, OpenMode::Maintenance)?;
            let planned = plan_preparation(cluster, &image, open, header.base.as_ref(), None, stop);
            cluster.close(open);
            planned?;
        }
    } else if let Some(base) = header.base.as_ref().filter(|_| !header.is_first()) {
        return Err(StreamError::NoBase(base.name.clone()).into());
    } else if target.pool.is_none() {
        return Err(StreamError::NoPool.into());
    }

    let resumed = unfinished(cluster, target.name)?.filter(|record| record.stream == header.key());
    let reached = resumed.map_or(0, |record| record.reached_bytes);
    if reached < header.from {
        return Err(StreamError::Gap { from: header.from, reached }.into());
    }
    Ok(())
}

/// Refuses a names pool that does not exist, or that is meant for a disk.
pub fn check_names_pool(cluster: &mut Cluster, image_name: &str, pool: Option<&str>) -> Result<(), Error> {
    let Some(pool) = pool else { return Ok(()) };
    if !placement::files::is_volume(image_name) {
        return Err(Error::Plan(FilesRefusal::HasNoNames.into()));
    }
    cluster.pool(pool).map(drop)
}

fn check_kind(header: &Header, name: &str) -> Result<(), Error> {
    if header.kind() != placement::files::Kind::of(name) {
        meta::txn::files::check_same_kind(header.kind(), name)?;
    }
    Ok(())
}

fn check_not_repeated(cluster: &mut Cluster, image: &Image, header: &Header) -> Result<(), Error> {
    let cluster_id = cluster.id()?;
    let is_copy =
        |snapshot: &Snapshot| !snapshot.hidden && identity(cluster_id, snapshot) == header.snapshot.id;
    if let Some(known) = cluster.snapshots(image.id)?.into_iter().find(is_copy) {
        return Err(StreamError::Repeated(known.name).into());
    }
    Ok(())
}

/// Checks that this stream is the next one for this image.
fn check_applicable(
    cluster: &mut Cluster,
    claim: &mut Claim,
    open: OpenImage,
    header: &Header,
    sent: Option<SendInfo<'_>>,
    stop: &Stop,
) -> Result<Preparation, Error> {
    let image = &claim.image;
    let is_repair = sent.is_some() && header.is_repair();
    if !is_repair {
        check_not_repeated(cluster, image, header)?;
    }

    let resumes_new_image = claim.record.stage == Stage::Filling && claim.record.stream == header.key();
    let preparation = if resumes_new_image {
        Preparation::default()
    } else if sent.is_some_and(|sent| sent.is_restore) {
        plan_restore(cluster, image, open, header.base.as_ref(), stop)?
    } else {
        let source = sent.map(|sent| sent.record.source.as_str());
        plan_preparation(cluster, image, open, header.base.as_ref(), source, stop)?
    };

    let reached = claim.reached(header);
    if reached >= header.from {
        return Ok(preparation);
    }

    // The sender mistook the resume point of another stream for its own. Once that is abandoned, the next attempt begins at 0.
    if claim.record.stream != header.key() {
        claim.abandon(cluster)?;
    }
    Err(StreamError::Gap { from: header.from, reached }.into())
}

/// Decides how a stream with this base can be applied to an existing image without destroying any data.
///
/// An image that is equal to the base needs no preparation. With `image send`, a copy may also be equal to any other backup.
/// If its last backup was removed, later writes cannot be told from that backup's data, so all of it is kept in a snapshot.
pub(super) fn plan_preparation(
    cluster: &mut Cluster,
    image: &Image,
    open: OpenImage,
    base: Option<&SnapshotRef>,
    source: Option<&str>,
    stop: &Stop,
) -> Result<Preparation, Error> {
    let cluster_id = cluster.id()?;
    let mut snapshots = cluster.snapshots(image.id)?;
    snapshots.retain(|snapshot| !snapshot.hidden);

    let view = ImageView { image, snapshot: None, open };
    let base = match base {
        Some(base) => Some(find_base(cluster_id, &snapshots, base)?),
        None => None,
    };
    // All that a standby must keep is in its snapshots.
    if image.standby && base.is_some() {
        return Ok(Preparation { back_to: base.map(|base| base.lineage.layer), keep_as: None });
    }
    if let Some(base) = base
        && view.is_equal_to(cluster, base, stop)?
    {
        return Ok(Preparation::default());
    }

    let options = cluster.options(image.id)?;
    let back_to = base.map(|base| base.lineage.layer);
    // A staging image holds nothing but what its move has copied.
    if options.staging.is_some() || image.standby {
        return Ok(Preparation { back_to, keep_as: None });
    }

    // A source that was restored from a backup is another image, and has that backup in common with the copy.
    let is_related = |copy: &CopyOf| source.is_some_and(|source| copy.source == source || base.is_some());
    let Some(copy) = options.copy_of.filter(is_related) else {
        return Err(match base {
            Some(base) => diverged(image, base),
            None => StreamError::Exists(image.name.clone()).into(),
        });
    };

    let head = cluster.layers(image.id)?.unwrap_or_default().head;
    let last = snapshots.iter().find(|snapshot| snapshot.lineage.layer == copy.layer);
    let nearest =
        snapshots.iter().rfind(|snapshot| snapshot.origin.is_some() && head.has(snapshot.lineage.layer));
    for backup in last.into_iter().chain(nearest) {
        if view.is_equal_to(cluster, backup, stop)? {
            return Ok(Preparation { back_to, keep_as: None });
        }
    }

    // An unchanged hold number shows that nobody has attached the copy for writing since its last backup.
    if last.is_none() && hold_number(cluster, image.id)? == copy.hold {
        let name = dated_name(KEPT, wall_ms(), snapshots.iter().map(|snapshot| &snapshot.name));
        return Ok(Preparation { back_to, keep_as: Some(name) });
    }

    match last.or(base).or(nearest) {
        Some(since) => Err(diverged(image, since)),
        None => Err(StreamError::Unrelated(image.name.clone()).into()),
    }
}

/// Like [`plan_preparation`], for a stream that replaces whatever the image holds.
fn plan_restore(
    cluster: &mut Cluster,
    image: &Image,
    open: OpenImage,
    base: Option<&SnapshotRef>,
    stop: &Stop,
) -> Result<Preparation, Error> {
    let cluster_id = cluster.id()?;
    let mut snapshots = cluster.snapshots(image.id)?;
    snapshots.retain(|snapshot| !snapshot.hidden);

    let base = base.map(|base| find_base(cluster_id, &snapshots, base)).transpose()?;
    let back_to = base.map(|base| base.lineage.layer);

    // An earlier attempt may have kept the contents already, or the stream before this one may have brought them.
    let last_kept = snapshots.iter().rfind(|snapshot| snapshot.name.starts_with(KEPT));
    let last_arrived = snapshots.last().filter(|last| last.sent_from.is_some() && Some(*last) != base);
    let lasting = base.into_iter().chain(last_arrived).filter(|snapshot| !may_be_pruned(snapshot));
    for snapshot in lasting.chain(last_kept) {
        if (ImageView { image, snapshot: None, open }).is_equal_to(cluster, snapshot, stop)? {
            let is_base = Some(snapshot.lineage.layer) == back_to;
            return Ok(Preparation { back_to: back_to.filter(|_| !is_base), keep_as: None });
        }
    }

    let name = dated_name(KEPT, wall_ms(), snapshots.iter().map(|snapshot| &snapshot.name));
    Ok(Preparation { back_to, keep_as: Some(name) })
}

/// Whether a schedule, a run of `image send` or a backup job may remove a snapshot. Such a one cannot keep what a restore replaces.
fn may_be_pruned(snapshot: &Snapshot) -> bool {
    let is_backup = snapshot.sent_from.is_some()
        && [super::replicate::SNAPSHOT_PREFIX, meta::backup::POINT_PREFIX]
            .iter()
            .any(|prefix| snapshot.name.starts_with(prefix));
    is_backup || snapshot.is_point() || snapshot.sent_to.is_some() || snapshot.period_s.is_some()
}

fn find_base<'a>(
    cluster_id: ClusterId,
    snapshots: &'a [Snapshot],
    base: &SnapshotRef,
) -> Result<&'a Snapshot, StreamError> {
    // The search runs backwards, because a repaired backup comes after the damaged one that it replaces.
    if let Some(snapshot) = snapshots.iter().rfind(|snapshot| identity(cluster_id, snapshot) == base.id) {
        return Ok(snapshot);
    }

    if snapshots.iter().any(|snapshot| snapshot.name == base.name) {
        Err(StreamError::Foreign(base.name.clone()))
    } else {
        Err(StreamError::NoBase(base.name.clone()))
    }
}

fn diverged(image: &Image, since: &Snapshot) -> Error {
    StreamError::Diverged { image: image.name.clone(), snapshot: since.name.clone() }.into()
}
