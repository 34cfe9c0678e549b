//! A stream is checked against its target, and applied.

use super::changes::{Changes, Extent, Subject};
use super::claim::Claim;
use super::format::{Header, Point, Reader, Record};
use super::source::hold_number;
use super::{identity, is_of_one_image};
use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::{Context, Step};
use crate::data::transfer::{Moved, Pace, Pipeline};
use crate::error::StreamError;
use crate::words::dated_name;
use client::{MAX_IO_BYTES, Op, OpenMode};
use meta::txn::quoted;
use placement::layers::{CopyOf, Receiving, Snapshot, Stage};
use placement::{Image, Pool, key};
use reactor::IoBuf;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, wall_ms};
use wire::Layer;

/// How much work a kill can cost. It also keeps the client known as a user while the source is silent.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

/// What `image send` says of a stream.
#[derive(Clone, Copy)]
pub struct Sent<'a> {
    /// See `Snapshot::sent_from`.
    pub source: &'a str,
    /// See `Snapshot::undated`.
    pub undated: bool,
    /// See `CopyOf::losses`.
    pub losses: [u64; 2],
}

/// Where a stream goes.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The image.
    pub name: &'a str,
    /// The pool in which a full stream creates it.
    pub pool: Option<&'a str>,
    /// The stream comes from `image send`. It may then replace contents that a snapshot keeps.
    pub sent: Option<Sent<'a>>,
}

/// What an import has done.
pub struct Received {
    /// What it has written.
    pub moved: Moved,
    /// The snapshot that it took of the image's former contents, if any.
    pub kept_as: Option<String>,
}

/// What has to happen to an image before a stream is applied to it.
#[derive(Default)]
pub(super) struct Start {
    /// It is rolled back to the stream's base.
    pub back_to: Option<Layer>,
    /// A snapshot of this name keeps its contents.
    pub keep_as: Option<String>,
}

/// The image of this name, if there is one.
pub fn existing(cluster: &mut Cluster, name: &str) -> Result<Option<Image>, Error> {
    match cluster.image(name) {
        Err(Error::NotFound { .. } | Error::InTrash { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// How far the import of a stream into an image has come, if one runs or was cut off.
pub fn unfinished(cluster: &mut Cluster, name: &str) -> Result<Option<Receiving>, Error> {
    let Some(image) = existing(cluster, name)? else { return Ok(None) };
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
    let (name, snapshot) =
        spec.split_once('@').map_or((spec, None), |(name, snapshot)| (name, Some(snapshot)));
    let is_other = |record: &Receiving| {
        snapshot.zip(record.snapshot.as_deref()).is_some_and(|(one, other)| one != other)
    };
    Ok(unfinished(cluster, name)?.filter(|record| !is_other(record)).map_or(0, |record| record.reached_bytes))
}

/// Gives up an import that was cut off.
pub fn abort(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let image = cluster.image(name)?;
    unfinished(cluster, name)?.ok_or_else(|| StreamError::NotReceiving(name.to_owned()))?;
    if let Some(staging) = cluster.options(image.id)?.staging {
        return super::relocate::abort(cluster, staging.source).map(drop);
    }

    let mut claim = Claim::take(cluster, &image)?;
    claim.abandon(cluster)?;
    claim.release(cluster)
}

/// Claims the stream's image. A full stream creates it, also in place of what is left of an earlier one of the same source.
fn claim(cluster: &mut Cluster, header: &Header, target: Target<'_>) -> Result<Claim, Error> {
    let mut pool = target.pool.map(str::to_owned);
    if let Some(image) = existing(cluster, target.name)? {
        super::relocate::check_not_staging(cluster, &image, "import into")?;
        let mut claim = Claim::take(cluster, &image)?;
        let Receiving { stage, stream, .. } = &claim.record;
        let is_outdated = *stage == Stage::Filling
            && header.base.is_none()
            && *stream != header.key()
            && is_of_one_image(stream, &header.key());
        if !is_outdated {
            return Ok(claim);
        }
        pool = pool.or(cluster.value::<Pool>(&key::pool(image.pool))?.map(|pool| pool.name));
        claim.abandon(cluster)?;
    } else if let Some(base) = &header.base {
        return Err(StreamError::NoBase(base.name.clone()).into());
    }
    Claim::create(cluster, target.name, &pool.ok_or(StreamError::NoPool)?, header)
}

/// Applies a stream to its target.
pub fn receive(
    context: &dyn Context,
    cluster: &mut Cluster,
    reader: &mut Reader<'_>,
    target: Target<'_>,
    pace: Pace<'_>,
) -> Result<Received, Error> {
    let (header, name) = (&reader.header.clone(), target.name);
    if header.kind() != placement::files::Kind::of(name) {
        meta::txn::files::check_same_kind(header.kind(), name)?;
    }
    let mut claim = claim(cluster, header, target)?;
    let applied = cluster.open(name, OpenMode::Import).and_then(|mut open| {
        let received = apply(cluster, &mut claim, &mut open, reader, target.sent, pace);
        cluster.close(open);
        received
    });
    let abort = format!("`drystone image import --abort={}`", quoted(name));
    if applied.is_ok() {
        claim.release(cluster)?;
        return applied;
    }
    match (retreat(cluster, &mut claim), claim.reached(header)) {
        // The next run of `image send` continues by itself.
        _ if target.sent.is_some() => {}
        (Err(why), _) => context
            .note(&format!("image {name} may stay closed ({why}): import the stream again, or use {abort}")),
        (Ok(()), 0) => {}
        (Ok(()), reached) => {
            context.note(&format!(
                "what has arrived is kept: export with --resume {reached} to continue, or use {abort}"
            ));
        }
    }
    applied
}

/// Applies a stream to an image that is claimed and open.
pub(super) fn apply(
    cluster: &mut Cluster,
    claim: &mut Claim,
    open: &mut OpenImage,
    reader: &mut Reader<'_>,
    sent: Option<Sent<'_>>,
    pace: Pace<'_>,
) -> Result<Received, Error> {
    let header = &reader.header.clone();
    let start = check(cluster, claim, *open, header, sent, pace.stop)?;
    let is_new = claim.record.stage == Stage::Filling;
    match is_new {
        // Fails if another command has taken over before this one counted as a user.
        true => claim.checkpoint(cluster, claim.reached(header))?,
        false => claim.begin(cluster, header, &start, sent)?,
    }
    cluster.grow_import(&claim.image, open, claim.image.size_bytes.max(header.size_bytes()))?;
    // What a full stream leaves out is zeroes. And nothing may lie past the end: it would show when the image grows again.
    let stale_from = if header.base.is_none() && !is_new { 0 } else { header.size_bytes() };
    let stored = match stale_from < claim.image.size_bytes {
        true => Changes::find(
            cluster,
            Subject { image: &claim.image, snapshot: None, open: *open },
            None,
            stale_from.max(claim.reached(header)),
            pace.stop,
        )?,
        false => Changes::default(),
    };
    let pipeline = Pipeline::new(cluster, *open, "write the image", pace);
    let (reached, due) = (claim.reached(header), Deadline::after(CHECKPOINT_EVERY));
    let mut applying = Applying { pipeline, claim, reached, due, stored, stale_from };
    let moved = applying.all(reader);
    applying.pipeline.settle()?;
    let moved = moved?;
    claim.complete(cluster, header, sent).map(|()| Received { moved, kept_as: start.keep_as })
}

/// After a failure: the image is as it was, and what has come is kept out of sight.
fn retreat(cluster: &mut Cluster, claim: &mut Claim) -> Result<(), Error> {
    match claim.record.stage {
        Stage::Filling if claim.record.reached_bytes == 0 => claim.abandon(cluster),
        Stage::Changing(_) if cluster.is_busy() => {
            Err(Error::refused("roll it back", "writes are still in flight"))
        }
        _ => claim.rewind(cluster).and_then(|()| claim.release(cluster)),
    }
}

/// Whether this stream is the next one for this image.
fn check(
    cluster: &mut Cluster,
    claim: &mut Claim,
    open: OpenImage,
    header: &Header,
    sent: Option<Sent<'_>>,
    stop: &Stop,
) -> Result<Start, Error> {
    let (image, own) = (&claim.image, cluster.id()?);
    let is_copy = |snapshot: &Snapshot| !snapshot.hidden && identity(own, snapshot) == header.snapshot.id;
    let is_repair = sent.is_some() && header.is_repair();
    if !is_repair && let Some(known) = cluster.snapshots(image.id)?.into_iter().find(is_copy) {
        return Err(StreamError::Repeated(known.name).into());
    }
    let start = match claim.record.stage == Stage::Filling && claim.record.stream == header.key() {
        true => Start::default(),
        false => start(cluster, image, open, header.base.as_ref(), sent.map(|sent| sent.source), stop)?,
    };
    let reached = claim.reached(header);
    if reached >= header.from {
        return Ok(start);
    }
    // The sender took the resume point of another stream for its own. Without that one, the next attempt begins at 0.
    if claim.record.stream != header.key() {
        claim.abandon(cluster)?;
    }
    Err(StreamError::Gap { from: header.from, reached }.into())
}

/// How a stream with this base can be applied to an image that exists, without destroying anything.
///
/// An image that is equal to the base takes it as it is. With `image send`, a copy may also be equal to any
/// other backup. If its last backup was removed, writes cannot be told from that backup's data, so all is kept in a snapshot.
pub(super) fn start(
    cluster: &mut Cluster,
    image: &Image,
    open: OpenImage,
    base: Option<&Point>,
    source: Option<&str>,
    stop: &Stop,
) -> Result<Start, Error> {
    let (own, mut snapshots) = (cluster.id()?, cluster.snapshots(image.id)?);
    snapshots.retain(|snapshot| !snapshot.hidden);
    let find = |point: &Point| {
        let has_namesake = snapshots.iter().any(|snapshot| snapshot.name == point.name);
        let missing = if has_namesake { StreamError::Foreign } else { StreamError::NoBase };
        // A repaired backup comes after the damaged one that it replaces.
        snapshots
            .iter()
            .rfind(|snapshot| identity(own, snapshot) == point.id)
            .ok_or_else(|| missing(point.name.clone()))
    };
    let subject = Subject { image, snapshot: None, open };
    let diverged =
        |since: &Snapshot| StreamError::Diverged { image: image.name.clone(), snapshot: since.name.clone() };
    let base = base.map(find).transpose()?;
    if let Some(base) = base
        && subject.is_equal_to(cluster, base, stop)?
    {
        return Ok(Start::default());
    }
    let options = cluster.options(image.id)?;
    let back_to = base.map(|base| base.lineage.layer);
    // A staging image holds nothing but what its move has copied.
    if options.staging.is_some() {
        return Ok(Start { back_to, keep_as: None });
    }

    // A source that was restored from a backup is another image, and has that backup in common with the copy.
    let is_related = |copy: &CopyOf| source.is_some_and(|source| copy.source == source || base.is_some());
    let Some(copy) = options.copy_of.filter(is_related) else {
        return Err(base.map_or_else(|| StreamError::Exists(image.name.clone()), diverged).into());
    };
    let head = cluster.layers(image.id)?.unwrap_or_default().head;
    let last = snapshots.iter().find(|snapshot| snapshot.lineage.layer == copy.layer);
    let nearest =
        snapshots.iter().rfind(|snapshot| snapshot.origin.is_some() && head.has(snapshot.lineage.layer));
    for backup in last.into_iter().chain(nearest) {
        if subject.is_equal_to(cluster, backup, stop)? {
            return Ok(Start { back_to, keep_as: None });
        }
    }
    if last.is_none() && hold_number(cluster, image.id)? == copy.hold {
        let name =
            dated_name("kept", wall_ms(), |name| snapshots.iter().any(|snapshot| snapshot.name == name));
        return Ok(Start { back_to, keep_as: Some(name) });
    }
    Err(last.or(base).or(nearest).map_or_else(|| StreamError::Unrelated(image.name.clone()), diverged).into())
}

/// Records on their way into the image.
struct Applying<'a> {
    pipeline: Pipeline<'a>,
    claim: &'a mut Claim,
    /// All before this byte of the image is submitted.
    reached: u64,
    due: Deadline,
    /// A window of what the image held before. From `stale_from` on, only what the stream writes may stay.
    stored: Changes,
    stale_from: u64,
}

impl Applying<'_> {
    fn all(&mut self, reader: &mut Reader<'_>) -> Result<Moved, Error> {
        let mut moved = Moved::default();
        loop {
            let Record { offset, len, data } = match reader.record(&mut || self.tick()) {
                Ok(Some(record)) => record,
                Ok(None) => break,
                // Not after a failed write: that leaves a hole before `reached`.
                Err(error @ Error::Stream(_)) => return self.checkpoint().and(Err(error)),
                Err(error) => return Err(error),
            };
            self.tick()?;
            if offset + len <= self.reached {
                continue;
            }
            self.erase_until(offset)?;
            let op = match data.is_empty() {
                true => Op::WriteZeroes { offset, len },
                false => Op::Write {
                    offset,
                    buf: IoBuf::copy_of(&data)
                        .map_err(|error| self.pipeline.failed(offset, &error.to_string()))?,
                },
            };
            self.pipeline.submit(op, offset, &mut |_, _| Ok(None))?;
            self.reached = offset + len;
            moved.total_bytes += len;
            // A volume's data lies terabytes after its database.
            let shown = if reader.header.file_system { moved.total_bytes } else { self.reached };
            self.pipeline.pace.bar.tell(Step::Position(shown));
            moved.data_bytes += data.len() as u64;
        }
        self.checkpoint()?;
        self.erase_until(self.claim.image.size_bytes)?;
        self.pipeline.drain(&mut |_, _| Ok(None)).map(|()| moved)
    }

    /// Erases the stale data between the last record and this byte.
    fn erase_until(&mut self, end: u64) -> Result<(), Error> {
        let start = self.reached.max(self.stale_from);
        loop {
            let stale = self.stored.extents(start..end, MAX_IO_BYTES);
            for Extent { offset, length: len, .. } in stale.filter(|extent| extent.data) {
                self.pipeline.submit(Op::WriteZeroes { offset, len }, offset, &mut |_, _| Ok(None))?;
            }
            let Some(next) = self.stored.next.filter(|next| *next < end && start < end) else {
                return Ok(());
            };

            // Records ascend, so all that a scan finds from `start` on was there before the stream.
            self.pipeline.drain(&mut |_, _| Ok(None))?;
            let subject = Subject { image: &self.claim.image, snapshot: None, open: self.pipeline.image };
            self.stored = Changes::find(
                self.pipeline.cluster,
                subject,
                None,
                next.max(start),
                self.pipeline.pace.stop,
            )?;
        }
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.pipeline.pace.stop.check()?;
        if self.due.passed() { self.checkpoint() } else { Ok(()) }
    }

    fn checkpoint(&mut self) -> Result<(), Error> {
        self.pipeline.drain(&mut |_, _| Ok(None))?;
        self.claim.checkpoint(self.pipeline.cluster, self.reached)?;
        self.due = Deadline::after(CHECKPOINT_EVERY);
        Ok(())
    }
}
