//! An image becomes a disk's bytes again, or a stream. One that is being written is read from a temporary snapshot.

mod target;

use super::{Applied, Next, Operation, Outcome, Planned, require};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::{Context, Step};
use crate::data::stream::send::{Estimate, Outgoing, base_of};
use crate::data::stream::source::Source;
use crate::data::transfer::{self, LostRange, Moved, OnLost, Pace, Sink, write_failed};
use crate::units::ByteSize;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::PathBuf;
use target::{Beside, Target};

/// Copies an image or a snapshot out of the cluster.
#[derive(Clone, Debug)]
pub struct Export {
    /// `image` or `image@snapshot`.
    pub name: String,
    /// A file, device or pipe; `-` is the context's output. Without one, the reply says how large it would be.
    pub target: Option<PathBuf>,
    /// A full stream in place of a raw disk.
    pub stream: bool,
    /// A stream of what differs from this snapshot.
    pub since: Option<String>,
    /// The byte of the image at which a stream continues.
    pub resume: Option<u64>,
    /// Overwrite a file that exists, or a block device.
    pub force: bool,
    /// Write zeroes for lost blocks, and list them.
    pub skip_lost: bool,
    /// Requests in flight.
    pub depth: u16,
}

/// The reply.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Exported {
    /// It was written.
    Written {
        /// How much.
        #[serde(flatten)]
        moved: Moved,
        /// It is the image as it was at one instant.
        one_instant: bool,
        /// The ranges that could not be read, and are zeroes in the output. Empty without `skip_lost`.
        lost: Vec<LostRange>,
    },
    /// There was no target.
    Estimated {
        /// The most data that it would hold.
        data_bytes: u64,
        /// The most bytes that it would have.
        output_bytes: u64,
    },
}

impl Operation for Export {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        require(
            !self.skip_lost || self.resume.is_none(),
            "resume the export",
            "a stream that skips lost blocks has to be written in one piece",
        )?;
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, (): ()) -> Applied<Self> {
        let stop = context.stop()?;
        let (image, named) = cluster.resolve(&self.name)?;
        let base = self.since.as_deref().map(|since| base_of(cluster, &image, since)).transpose()?;
        let (base, is_stream) = (base.as_ref(), self.stream || self.since.is_some());
        if !is_stream && let Some(kind) = cluster.kind_of(&image)? {
            let why = match kind {
                placement::files::Kind::Store => {
                    "it is a store: give --stream for a backup, or copy its objects with an S3 client"
                }
                _ => {
                    "it is a file system: give --stream for a backup, or copy its files from `drystone fs mount`"
                }
            };
            return Err(Error::refused(format!("export {} as a raw disk", self.name), why));
        }
        // No earlier transfer can have brought a part of this instant.
        let from = self.resume.filter(|_| named.is_some()).unwrap_or(0);
        let target =
            self.target.as_deref().map(|path| Target::open(context, path, self.force)).transpose()?;
        if let Some(target) = target.as_ref().filter(|_| !is_stream) {
            // Before a snapshot is taken for nothing.
            target.check_room(named.as_ref().map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes))?;
        }
        let source = match (&named, &target) {
            (Some(snapshot), _) => Source::of_snapshot(cluster, &image, snapshot, base)?,
            (None, Some(_)) => Source::of_image(context, cluster, &image, base)?,
            (None, None) => Source::unguarded(cluster, &image)?,
        };
        let Some(Target { mut sink, beside, device }) = target else {
            let disk_bytes = (!is_stream).then(|| cluster.disk_bytes(source.open));
            let found = Outgoing::find(cluster, &source, base, from, &stop)
                .and_then(|stream| stream.estimate(cluster, &stop));
            return Ok(estimate(&self.name, source.close(context, cluster, found)?.0, disk_bytes));
        };
        let check_room = |bytes| device.as_ref().map_or(Ok(()), |device| device.check_room(bytes));
        let bar = context.image_bar("exporting", source.open.size_bytes);
        let pace = Pace { depth: self.depth.into(), bar: &bar, stop: &stop, patience: None };
        let mut on_lost = if self.skip_lost { OnLost::Skip(Vec::new()) } else { OnLost::Fail };
        let moved = if is_stream {
            Outgoing::find(cluster, &source, base, from, &stop).and_then(|mut stream| {
                if self.skip_lost {
                    stream.detach(cluster)?;
                }
                if let Some(device) = &device {
                    device.check_room(stream.estimate(cluster, &stop)?.stream_bytes)?;
                }
                match &mut sink {
                    Sink::Stream(out) => stream.write(cluster, out, &mut on_lost, pace),
                    Sink::Sparse(file) => {
                        let moved = stream.write(cluster, file, &mut on_lost, pace)?;
                        file.sync_all().map_err(write_failed).map(|()| moved)
                    }
                }
            })
        } else {
            check_room(cluster.disk_bytes(source.open))
                .and_then(|()| transfer::export(cluster, source.open, sink, &mut on_lost, pace))
        };
        bar.tell(Step::End);
        let (moved, one_instant) = source.close(context, cluster, moved)?;
        device.map_or(Ok(()), |device| device.file.sync_all()).map_err(write_failed)?;
        beside.map_or(Ok(()), Beside::take_its_place)?;
        if is_stream && self.skip_lost {
            context.note("note: no later stream can build on one that skips lost blocks");
        } else if is_stream && named.is_none() {
            context.note("note: no later stream can build on this one: for a chain, export a snapshot");
        }

        let lost = on_lost.into_ranges();
        warn_of_losses(context, &self.name, &lost);
        Ok(Outcome::new(
            Exported::Written { moved, one_instant, lost },
            moved.sentence(&format!("image {} exported", self.name)),
        ))
    }
}

/// Programs find the ranges in the reply.
fn warn_of_losses(context: &dyn Context, name: &str, lost: &[LostRange]) {
    if lost.is_empty() {
        return;
    }

    let total = ByteSize(lost.iter().map(|range| range.length).sum());
    context.note(&format!(
        "warning: {total} of {name} are lost, in {} range(s): the export has zeroes there. `drystone status` says whether some \
         can still come back",
        lost.len()
    ));
    if context.has_reader() {
        for LostRange { offset, length } in lost {
            context.note(&format!("lost: {length} bytes from byte {offset}"));
        }
    }
}

/// That of a raw disk with this length, or else of a stream.
fn estimate(name: &str, found: Estimate, disk_bytes: Option<u64>) -> Outcome<Exported> {
    let Estimate { stream_bytes, data_bytes } = found;
    let (what, output_bytes) = disk_bytes.map_or(("stream", stream_bytes), |bytes| ("raw disk", bytes));
    let text = format!(
        "the {what} of {name} would have at most {}, with at most {} of data",
        ByteSize(output_bytes),
        ByteSize(data_bytes)
    );
    Outcome::new(Exported::Estimated { data_bytes, output_bytes }, text)
}
