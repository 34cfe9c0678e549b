//! An image becomes a disk's bytes again, or a stream. One that is being written is read from a temporary snapshot.

mod target;

use super::{Applied, Next, Operation, Outcome, Planned};
use crate::cluster::Cluster;
use crate::context::{Context, Step};
use crate::data::stream::send::{Estimate, Outgoing, base_of};
use crate::data::stream::source::Source;
use crate::data::transfer::{self, Moved, Pace, Sink, write_failed};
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
    /// Requests in flight.
    pub depth: u16,
}

/// The reply.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Exported {
    /// It was written.
    Written {
        /// How much.
        #[serde(flatten)]
        moved: Moved,
        /// It is the image as it was at one instant.
        one_instant: bool,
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
            return Err(crate::Error::refused(format!("export {} as a raw disk", self.name), why));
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
            let found = Outgoing::find(cluster, &source, base, from, &stop);
            return Ok(estimate(&self.name, &source.close(context, cluster, found)?.0, is_stream));
        };
        let check_room = |bytes| device.as_ref().map_or(Ok(()), |device| device.check_room(bytes));
        let bar = context.image_bar("exporting", source.open.size_bytes);
        let pace = Pace { depth: self.depth.into(), bar: &bar, stop: &stop, patience: None };
        let moved = if is_stream {
            Outgoing::find(cluster, &source, base, from, &stop).and_then(|stream| {
                check_room(stream.estimate().stream_bytes)?;
                match &mut sink {
                    Sink::Stream(out) => stream.write(cluster, out, pace),
                    Sink::Sparse(file) => {
                        let moved = stream.write(cluster, file, pace)?;
                        file.sync_all().map_err(write_failed).map(|()| moved)
                    }
                }
            })
        } else {
            check_room(cluster.disk_bytes(source.open))
                .and_then(|()| transfer::export(cluster, source.open, sink, pace))
        };
        bar.tell(Step::End);
        let (moved, one_instant) = source.close(context, cluster, moved)?;
        device.map_or(Ok(()), |device| device.file.sync_all()).map_err(write_failed)?;
        beside.map_or(Ok(()), Beside::take_its_place)?;
        if is_stream && named.is_none() {
            context.note("note: no later stream can build on this one: for a chain, export a snapshot");
        }
        Ok(Outcome::new(
            Exported::Written { moved, one_instant },
            moved.sentence(&format!("image {} exported", self.name)),
        ))
    }
}

fn estimate(name: &str, stream: &Outgoing, is_stream: bool) -> Outcome<Exported> {
    let Estimate { stream_bytes, data_bytes } = stream.estimate();
    let (what, output_bytes) =
        if is_stream { ("stream", stream_bytes) } else { ("raw disk", stream.header.disk_bytes) };
    let text = format!(
        "the {what} of {name} would have at most {}, with at most {} of data",
        ByteSize(output_bytes),
        ByteSize(data_bytes)
    );
    Outcome::new(Exported::Estimated { data_bytes, output_bytes }, text)
}
