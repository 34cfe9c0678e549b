//! A stream is checked against its target, and applied.

use super::changes::{Changes, Subject};
use super::claim::Claim;
use super::format::{Header, Reader, Record};
use super::{StreamError, identity};
use crate::cluster::{Cluster, OpenImage};
use crate::cmd::Global;
use crate::cmd::disk_add::cluster_id;
use crate::deadline::Deadline;
use crate::error::CliError;
use crate::output;
use crate::stop::Stop;
use crate::transfer::{Moved, Pace, Pipeline};
use client::{MAX_IO_BYTES, Op, OpenMode};
use placement::Image;
use placement::layers::{Receiving, Stage};
use reactor::IoBuf;
use std::time::Duration;

/// How much work a kill can cost. It also keeps the client known as a user while the source is silent.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

fn existing(cluster: &mut Cluster, name: &str) -> Result<Option<Image>, CliError> {
    match cluster.image(name) {
        Err(CliError::NotFound { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// How far the import of a stream into an image has come, if one runs or was cut off.
pub fn unfinished(cluster: &mut Cluster, name: &str) -> Result<Option<Receiving>, CliError> {
    existing(cluster, name)?.map_or(Ok(None), |image| Ok(cluster.options(image.id)?.receiving))
}

/// Gives up an import that was cut off.
pub fn abort(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), CliError> {
    let image = cluster.image(name)?;
    unfinished(cluster, name)?.ok_or_else(|| StreamError::NotReceiving(name.to_owned()))?;
    let mut claim = Claim::take(global, cluster, &image)?;
    claim.abandon(cluster)?;
    claim.release(cluster)
}

/// Applies a stream to the image of this name. A full stream creates it, in the pool.
pub fn receive(
    global: &Global,
    cluster: &mut Cluster,
    reader: &mut Reader<'_>,
    (name, pool): (&str, Option<&str>),
    pace: Pace<'_>,
) -> Result<Moved, CliError> {
    let header = &reader.header.clone();
    let mut claim = match (existing(cluster, name)?, &header.base) {
        (Some(image), _) => Claim::take(global, cluster, &image)?,
        (None, Some(base)) => return Err(StreamError::NoBase(base.name.clone()).into()),
        (None, None) => Claim::create(cluster, name, pool.ok_or(StreamError::NoPool)?, header)?,
    };
    let applied = cluster.open(name, OpenMode::Import).and_then(|mut open| {
        check(cluster, &claim, open, header, pace.stop)?;
        match header.base {
            Some(_) => claim.begin(cluster, header)?,
            // Fails if another command has taken over before this one counted as a user.
            None => claim.checkpoint(cluster, claim.reached(header))?,
        }
        cluster.grow_import(&claim.image, &mut open, claim.image.size_bytes.max(header.size_bytes()))?;
        let pipeline = Pipeline::new(cluster, open, "write the image", pace);
        let (reached, due) = (claim.reached(header), Deadline::after(CHECKPOINT_EVERY));
        let mut applying = Applying { pipeline, claim: &mut claim, reached, due };
        let moved = applying.all(reader);
        applying.pipeline.settle()?;
        moved.and_then(|moved| claim.complete(cluster, header).map(|()| moved))
    });
    if applied.is_ok() {
        claim.release(cluster)?;
    } else if let Err(why) = retreat(cluster, &mut claim) {
        output::aside(&format!(
            "image {name} may stay closed ({why}): import the stream again, or use `drystone image import --abort`"
        ));
    } else if let reached @ 1.. = claim.reached(header) {
        output::aside(&format!(
            "what has arrived is kept: export with --resume {reached} to go on, or use `drystone image import --abort`"
        ));
    }
    applied
}

/// After a failure: the image is as it was, and what has come is kept out of sight.
fn retreat(cluster: &mut Cluster, claim: &mut Claim) -> Result<(), CliError> {
    match claim.record.stage {
        Stage::Filling if claim.record.reached_bytes == 0 => claim.abandon(cluster),
        Stage::Changing(_) if cluster.is_busy() => {
            Err(CliError::Refused { what: "roll it back".into(), why: "writes are still under way".into() })
        }
        _ => claim.rewind(cluster).and_then(|()| claim.release(cluster)),
    }
}

/// Whether this stream is the next one for this image.
fn check(
    cluster: &mut Cluster,
    claim: &Claim,
    open: OpenImage,
    header: &Header,
    stop: &Stop,
) -> Result<(), CliError> {
    let (image, own) = (&claim.image, cluster_id(cluster)?);
    let mut snapshots = cluster.snapshots(image.id)?;
    snapshots.retain(|snapshot| !snapshot.hidden);
    let copy_of = |id: &str| snapshots.iter().find(|snapshot| identity(own, snapshot) == id);
    if let Some(known) = copy_of(&header.snapshot.id) {
        return Err(StreamError::Repeated(known.name.clone()).into());
    }
    if let Some(point) = &header.base {
        let has_namesake = snapshots.iter().any(|snapshot| snapshot.name == point.name);
        let missing = if has_namesake { StreamError::Foreign } else { StreamError::NoBase };
        let base = copy_of(&point.id).ok_or_else(|| missing(point.name.clone()))?;
        let changes =
            Changes::find(cluster, Subject { image, snapshot: None, open }, Some(base.lineage.layer), stop)?;
        if image.disk_bytes() != base.disk_bytes
            || changes.extents(0..image.size_bytes, MAX_IO_BYTES).next().is_some()
        {
            return Err(StreamError::Diverged(base.name.clone()).into());
        }
    } else if claim.record.stage != Stage::Filling || claim.record.stream != header.key() {
        return Err(StreamError::Exists(image.name.clone()).into());
    }
    match claim.reached(header) {
        reached if reached < header.from => Err(StreamError::Gap { from: header.from, reached }.into()),
        _ => Ok(()),
    }
}

/// Records on their way into the image.
struct Applying<'a> {
    pipeline: Pipeline<'a>,
    claim: &'a mut Claim,
    /// All before this byte of the image is submitted.
    reached: u64,
    due: Deadline,
}

impl Applying<'_> {
    fn all(&mut self, reader: &mut Reader<'_>) -> Result<Moved, CliError> {
        let mut moved = Moved::default();
        loop {
            let Record { offset, len, data } = match reader.record(&mut || self.tick()) {
                Ok(Some(record)) => record,
                Ok(None) => break,
                // Not after a failed write: that leaves a hole before `reached`.
                Err(error @ CliError::Stream(_)) => return self.checkpoint().and(Err(error)),
                Err(error) => return Err(error),
            };
            self.tick()?;
            if offset + len <= self.reached {
                continue;
            }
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
            self.pipeline.pace.bar.set_position(self.reached);
            moved.total_bytes += len;
            moved.data_bytes += data.len() as u64;
        }
        self.checkpoint()?;
        self.erase_from(reader.header.size_bytes()).map(|()| moved)
    }

    /// Nothing may lie behind the end of an image that shrinks: it would show when the image grows again.
    fn erase_from(&mut self, end: u64) -> Result<(), CliError> {
        let (pipeline, image) = (&mut self.pipeline, &self.claim.image);
        if end < image.size_bytes {
            let subject = Subject { image, snapshot: None, open: pipeline.image };
            let stored = Changes::find(pipeline.cluster, subject, None, pipeline.pace.stop)?;
            for extent in stored.extents(end..image.size_bytes, MAX_IO_BYTES) {
                pipeline.submit(
                    Op::WriteZeroes { offset: extent.offset, len: extent.length },
                    extent.offset,
                    &mut |_, _| Ok(None),
                )?;
            }
        }
        pipeline.drain(&mut |_, _| Ok(None))
    }

    fn tick(&mut self) -> Result<(), CliError> {
        self.pipeline.pace.stop.check()?;
        if self.due.passed() { self.checkpoint() } else { Ok(()) }
    }

    fn checkpoint(&mut self) -> Result<(), CliError> {
        self.pipeline.drain(&mut |_, _| Ok(None))?;
        self.claim.checkpoint(self.pipeline.cluster, self.reached)?;
        self.due = Deadline::after(CHECKPOINT_EVERY);
        Ok(())
    }
}
