//! An image becomes a disk's bytes again, or a stream. One that is being written is read from a temporary snapshot.

mod target;

use crate::stream::send::{Estimate, OutgoingStream, base_of};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{
    self, DEFAULT_DEPTH, LostRange, OnLost, Sink, TransferOptions, TransferStats, write_failed,
};
use admin_cluster::operation::fields::{self, DEPTH_MAX};
use admin_cluster::operation::{
    ApplyResult, Definition, Flow, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use clap::{ArgGroup, Args};
use meta::txn::counted;
use placement::Image;
use placement::files::Kind;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use target::{Device, Target};

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<Export>("image/export").streaming(Flow::Out)];

/// Copies an image or a snapshot out of the cluster, as a raw disk or a stream. Over HTTP that is the answer's body.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[command(group = ArgGroup::new("streamed").multiple(true))]
pub struct Export {
    /// The image, or IMAGE@SNAPSHOT.
    pub name: String,
    /// The file or block device, or - for standard output.
    #[arg(required_unless_present = "dry_run")]
    #[serde(skip, default = "context_output")]
    pub target: Option<PathBuf>,
    /// Write a full stream instead of a raw disk. That of a snapshot starts a chain of backups.
    #[arg(long, group = "streamed")]
    #[serde(default)]
    pub stream: bool,
    /// Write a stream of what differs from this snapshot of the same image.
    #[arg(long, value_name = "SNAPSHOT", group = "streamed", alias = "from-snap")]
    pub since: Option<String>,
    /// Continue with a stream that was cut off, where `drystone image import --resume-point` says.
    #[arg(long, value_name = "BYTE", requires = "streamed")]
    pub resume: Option<u64>,
    /// Overwrite a file that exists, or a block device.
    // Drop in 0.16.0: the alias. Cinder runs the driver of 0.14.0, which gives it, until it is restarted.
    #[arg(long = "overwrite", alias = "force")]
    #[serde(skip)]
    pub force: bool,
    /// Write zeroes for blocks of which no copy is good, and list them.
    #[arg(long, conflicts_with = "resume", alias = "salvage")]
    #[serde(default)]
    pub skip_lost: bool,
    /// Requests of 1 MiB in flight.
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    #[serde(skip, default = "fields::default_depth")]
    pub depth: u16,
}

/// What an export has written, or would write.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Exported {
    /// It was written.
    Written {
        /// How much.
        #[serde(flatten)]
        moved: TransferStats,
        /// Always true: an export that is not of one instant fails.
        one_instant: bool,
        /// The ranges that could not be read, and are zeroes in the output. Empty without `skip_lost`.
        lost: Vec<LostRange>,
    },
    /// It was a dry run.
    Estimated {
        /// The most data that it would hold.
        data_bytes: u64,
        /// The most bytes that it would have.
        output_bytes: u64,
    },
}

fn context_output() -> Option<PathBuf> {
    Some("-".into())
}

/// What an export reads.
pub struct ExportRange {
    image: Image,
    /// The snapshot that the request names.
    named: Option<Snapshot>,
    /// The snapshot that an incremental stream builds on.
    base: Option<Snapshot>,
    /// The byte of the image at which a stream begins.
    from: u64,
}

impl Export {
    fn is_stream(&self) -> bool {
        self.stream || self.since.is_some()
    }

    fn resolve(&self, cluster: &mut Cluster) -> Result<ExportRange, Error> {
        let (image, named) = cluster.resolve(&self.name)?;
        let base = self.since.as_deref().map(|since| base_of(cluster, &image, since)).transpose()?;

        if !self.is_stream()
            && let Some(kind) = cluster.kind_of(&image)?
        {
            let why = if kind == Kind::Store {
                "it is a store: give --stream for a backup, or copy its objects with an S3 client"
            } else {
                "it is a file system: give --stream for a backup, or copy its files from `drystone fs mount`"
            };
            return Err(Error::refused(format!("export {} as a raw disk", self.name), why));
        }

        // Without a snapshot, no earlier transfer can have brought a part of this instant.
        let from = if named.is_some() { self.resume.unwrap_or(0) } else { 0 };
        Ok(ExportRange { image, named, base, from })
    }

    /// Says how large the output would be, without taking a snapshot.
    fn estimate(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        range: &ExportRange,
    ) -> ApplyResult<Self> {
        let stop = context.stop()?;
        let device = match &self.target {
            Some(path) => Target::dry_run(path, self.force)?,
            None => None,
        };

        let base = range.base.as_ref();
        let source = match &range.named {
            Some(snapshot) => ExportSource::of_snapshot(cluster, &range.image, snapshot, base)?,
            None => ExportSource::unguarded(cluster, &range.image)?,
        };

        let disk_bytes = if self.is_stream() { None } else { Some(cluster.disk_bytes(source.open)) };
        let estimated = OutgoingStream::find(cluster, &source, base, range.from, &stop)
            .and_then(|stream| stream.estimate(cluster, &stop));
        let estimate = source.finish(cluster, estimated)?;
        if let Some(device) = device {
            device.check_room(disk_bytes.unwrap_or(estimate.stream_bytes))?;
        }
        Ok(estimate_outcome(&self.name, estimate, disk_bytes))
    }

    /// Writes the data, and returns its amount with the ranges that were skipped as lost.
    fn write(
        &self,
        cluster: &mut Cluster,
        source: &ExportSource,
        range: &ExportRange,
        mut sink: Sink,
        device: Option<&Device>,
        options: TransferOptions<'_>,
    ) -> Result<(TransferStats, Vec<LostRange>), Error> {
        let mut on_lost = if self.skip_lost { OnLost::Skip(Vec::new()) } else { OnLost::Fail };
        if !self.is_stream() {
            if let Some(device) = device {
                device.check_room(cluster.disk_bytes(source.open))?;
            }

            let moved = transfer::export(cluster, source, sink, &mut on_lost, options)?;
            return Ok((moved, on_lost.into_ranges()));
        }

        let mut stream =
            OutgoingStream::find(cluster, source, range.base.as_ref(), range.from, options.stop)?;
        if self.skip_lost {
            stream.detach(cluster)?;
        }
        if let Some(device) = device {
            device.check_room(stream.estimate(cluster, options.stop)?.stream_bytes)?;
        }

        let moved = match &mut sink {
            Sink::Stream(out) => stream.write(cluster, out, &mut on_lost, options)?,
            Sink::Sparse(file) => {
                let moved = stream.write(cluster, file, &mut on_lost, options)?;
                file.sync_all().map_err(write_failed)?;
                moved
            }
        };
        Ok((moved, on_lost.into_ranges()))
    }
}

impl Operation for Export {
    const ROLE: RequiredRole = RequiredRole::ClientReader;
    type Subject = ExportRange;
    type Reply = Exported;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        if self.resume.is_some() {
            require(self.is_stream(), "resume an export", "only a stream can be resumed")?;
            require(
                !self.skip_lost,
                "resume the export",
                "a stream that skips lost blocks has to be written in one piece",
            )?;
        }

        let range = self.resolve(cluster)?;
        let what = format!("export {}", self.name);
        if !context.is_dry_run() {
            return Ok(Planned::Proceed(range, Plan::with(what, ["it is read as it is at one instant"])));
        }

        let estimate = self.estimate(cluster, context, &range)?;
        let plan = Plan::new(what, estimate.text.clone());
        Ok(Planned::Finished(estimate, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, range: ExportRange) -> ApplyResult<Self> {
        let ExportRange { image, named, base, .. } = &range;
        let is_stream = self.is_stream();
        let stop = context.stop()?;

        let target = Target::open(context, fields::given(&self.target, "target")?, self.force)?;
        if !is_stream {
            // This is checked before a snapshot is taken for nothing.
            target.check_room(named.as_ref().map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes))?;
        }

        let source = match named {
            Some(snapshot) => ExportSource::of_snapshot(cluster, image, snapshot, base.as_ref())?,
            None => ExportSource::of_image(context, cluster, image, base.as_ref())?,
        };

        let bar = context.image_bar("exporting", source.open.size_bytes);
        let options = TransferOptions { depth: self.depth.into(), bar: &bar, stop: &stop, timeout: None };
        let written = self.write(cluster, &source, &range, target.sink, target.device.as_ref(), options);
        bar.report(ProgressEvent::End);
        let (moved, lost) = source.finish(cluster, written)?;

        if let Some(device) = target.device {
            device.file.sync_all().map_err(write_failed)?;
        }
        if let Some(partial) = target.partial {
            partial.persist()?;
        }

        if is_stream && self.skip_lost {
            context.note("note: no later stream can build on one that skips lost blocks");
        } else if is_stream && named.is_none() {
            context.note("note: no later stream can build on this one: for a chain, export a snapshot");
        }

        warn_of_losses(context, &self.name, &lost, is_stream);

        let text = moved.summary(&format!("image {} exported", self.name));
        Ok(Outcome::new(Exported::Written { moved, one_instant: true, lost }, text))
    }
}

/// Warns of skipped ranges, and lists them for a person. Programs find them in the reply.
fn warn_of_losses(context: &dyn Context, name: &str, lost: &[LostRange], is_stream: bool) {
    if lost.is_empty() {
        return;
    }

    let result = if is_stream && placement::files::is_volume(name) {
        "reading them fails after an import too"
    } else {
        "the export has zeroes there"
    };
    let total = ByteSize(lost.iter().map(|range| range.length).sum());
    context.note(&format!(
        "warning: {total} of {name} are lost, in {}: {result}. `drystone status` says whether some \
         can still come back",
        counted(lost.len(), "range", "ranges")
    ));
    if context.has_reader() {
        for LostRange { offset, length } in lost {
            context.note(&format!("lost: {length} bytes from byte {offset}"));
        }
    }
}

/// The estimate for a raw disk of `disk_bytes`, or else for a stream.
fn estimate_outcome(name: &str, estimate: Estimate, disk_bytes: Option<u64>) -> Outcome<Exported> {
    let Estimate { stream_bytes, data_bytes } = estimate;
    let (what, output_bytes) = match disk_bytes {
        Some(bytes) => ("raw disk", bytes),
        None => ("stream", stream_bytes),
    };

    let text = format!(
        "the {what} of {name} would have at most {}, with at most {} of data",
        ByteSize(output_bytes),
        ByteSize(data_bytes)
    );
    Outcome::new(Exported::Estimated { data_bytes, output_bytes }, text)
}
