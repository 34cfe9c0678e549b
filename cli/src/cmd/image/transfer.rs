//! `drystone image import`, `verify`, `export`, `send` and `receive`: the contents of images come in and go out.

use crate::cmd::snap::PeriodArgs;
use crate::cmd::{Consent, Global, output};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::format::Summary;
use admin::data::stream::keep::Keep;
use admin::data::stream::remote::Route;
use admin::data::stream::{receive, receiver};
use admin::data::transfer::DEFAULT_DEPTH;
use admin::operations::export::Export;
use admin::operations::import::{self, Abort, Import};
use admin::operations::send::{ForgetSends, SendImage};
use admin::units::{ByteSize, Seconds};
use clap::Args;
use clap::builder::{ArgPredicate, Resettable};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// More would only fill the client's own bounds.
const DEPTH_MAX: i64 = 256;

/// An import.
#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// The file, or - for standard input
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, "-"),
        required = false
    )]
    pub source: PathBuf,
    /// Name of the new image (or POOL/NAME), or of the one that an incremental stream is for
    #[arg(
        required_unless_present = "cut",
        default_value_if("cut", ArgPredicate::IsPresent, ""),
        required = false
    )]
    pub name: String,
    /// The pool of a new image
    #[arg(long)]
    pub pool: Option<String>,
    /// Refuse a source that is not a stream, like the empty pipe of an export that has failed
    #[arg(long, conflicts_with = "raw")]
    pub stream: bool,
    /// Only print where to resume an interrupted stream into this image, for `export --resume`; 0 without one,
    /// or if it was not the stream of SNAPSHOT
    #[arg(long, value_name = "IMAGE[@SNAPSHOT]", group = "cut", conflicts_with = "source")]
    pub resume_point: Option<String>,
    /// Only give up a stream into this image that was cut off: the image is as it was before
    #[arg(long, value_name = "IMAGE", group = "cut", conflicts_with = "source")]
    pub abort: Option<String>,
    /// Size of the image [default: the size of what is imported]
    #[arg(long)]
    pub size: Option<ByteSize>,
    /// Bytes that must come: a pipe that is shorter or longer fails
    #[arg(long, value_name = "SIZE")]
    pub expect: Option<ByteSize>,
    /// Import byte by byte what looks like a stream, or a qcow2, VMDK, VHDX or compressed file
    #[arg(long, requires = "pool")]
    pub raw: bool,
    /// First remove what an import of this name left that was cut off
    #[arg(long)]
    pub again: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn import(global: &Global, cluster: &mut Cluster, args: ImportArgs) -> Result<(), Error> {
    let ImportArgs { source, name, pool, stream, resume_point, abort, size, expect, raw, again, depth } =
        args;
    match (resume_point, abort) {
        (Some(name), _) => output::json(&receive::resume_point(cluster, &name)?),
        (None, Some(name)) => global.perform(cluster, Abort { name }),
        _ => global.perform(cluster, Import { source, name, pool, stream, size, expect, raw, again, depth }),
    }
}

/// `drystone image verify`, which needs no cluster.
pub(super) fn verify(global: &Global, path: &Path) -> Result<(), Error> {
    let summary = import::verify(global, path)?;
    let Summary { header, stream_bytes, data_bytes, zero_bytes } = &summary;
    let mut lines = vec![
        format!("snapshot   {:?}, taken {}", header.snapshot.name, meta::date::date(header.created_ms)),
        header.base.as_ref().map_or("builds on  nothing: it is a full stream".into(), |base| {
            format!("builds on  {:?}", base.name)
        }),
        header.kind().map_or(format!("image      {}", ByteSize(header.disk_bytes)), |kind| {
            format!("image      a {}", kind.noun())
        }),
        format!("holds      {} of data, {} of zeroes", ByteSize(*data_bytes), ByteSize(*zero_bytes)),
    ];
    lines.extend((header.from > 0).then(|| format!("resumes    at byte {} of the image", header.from)));
    lines.push(format!("all {stream_bytes} bytes match their checksums"));
    global.either(&summary, &lines.join("\n"))
}

/// An export.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("streamed").multiple(true))]
pub struct ExportArgs {
    /// The image, or IMAGE@SNAPSHOT
    pub name: String,
    /// The file or block device, or - for standard output
    #[arg(required_unless_present = "dry_run")]
    pub target: Option<PathBuf>,
    /// Write a full stream instead of a raw disk. That of a snapshot starts a chain of backups
    #[arg(long, group = "streamed")]
    pub stream: bool,
    /// Write a stream of what differs from this snapshot of the same image
    #[arg(long, value_name = "SNAPSHOT", group = "streamed", visible_alias = "from-snap")]
    pub since: Option<String>,
    /// Go on with a stream that was cut off, where `drystone image import --resume-point` says
    #[arg(long, value_name = "BYTE", requires = "streamed")]
    pub resume: Option<u64>,
    /// Overwrite a file that exists, or a block device
    #[arg(long)]
    pub force: bool,
    /// Write zeroes for blocks of which no copy is good, and list them
    #[arg(long, conflicts_with = "resume", alias = "salvage")]
    pub skip_lost: bool,
    /// Say how large the output would be, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn export(global: &Global, cluster: &mut Cluster, args: ExportArgs) -> Result<(), Error> {
    let ExportArgs { name, target, stream, since, resume, force, skip_lost, dry_run, depth } = args;
    let export =
        Export { name, target: target.filter(|_| !dry_run), stream, since, resume, force, skip_lost, depth };
    match &export.target {
        // Standard output belongs to the data.
        Some(path) if path.as_os_str() == "-" => {
            if let Some(outcome) = export.run(cluster, global)?
                && global.json
                && skip_lost
            {
                output::aside(&serde_json::to_string(&outcome.reply)?);
            }
            Ok(())
        }
        _ => global.perform(cluster, export),
    }
}

/// A run of `image send`.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("route").required(true))]
#[command(mut_arg("keep", |keep| keep
    .requires(Resettable::<clap::Id>::Reset)
    .help("Keep this many of the newest snapshots; with --every, this many of that period")))]
#[command(after_help = "Examples:
  drystone image send vm1 --to 10.1.0.1 --daily 7 --weekly 4 --monthly 12
  drystone image send vm1 --via 'ssh backup' --keep 14

Takes a snapshot and sends what the target lacks. After a failure, run it again: it continues where it stopped.
The numbers to keep are those of the target. Without any, all backups stay there.")]
pub struct SendArgs {
    /// The image. With IMAGE@SNAPSHOT that snapshot is sent, and none is taken
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    image: String,
    /// Control address of any node of the target, or several separated by commas
    #[arg(long, value_name = "HOST:PORT[,…]", group = "route")]
    to: Option<String>,
    /// The file with a key of the target, if that is closed. The source's key is never tried there
    #[arg(long, value_name = "FILE", conflicts_with = "via")]
    to_key_file: Option<std::path::PathBuf>,
    /// A shell command that runs its arguments on a host of the target, like 'ssh backup'
    #[arg(long, value_name = "COMMAND", group = "route")]
    via: Option<String>,
    /// The image's name on the target [default: the same]
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// The pool of a new image on the target [default: the one with the name of the source's, or the only one]
    #[arg(short, long)]
    pool: Option<String>,
    #[command(flatten)]
    periods: PeriodArgs,
    /// Give up when no data has moved for this long
    #[arg(long, value_name = "TIME", default_value = "15m")]
    timeout: Seconds,
    /// Have the target read all of the new backup, and repair what it has lost
    #[arg(long)]
    verify: bool,
    /// Only forget the image's failed runs, so that `status` stops warning of a target that is no longer used
    #[arg(long, group = "route")]
    forget: bool,
    /// Say what would be sent and removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    depth: u16,
}

pub(super) fn send(global: &Global, cluster: &mut Cluster, args: SendArgs) -> Result<(), Error> {
    let SendArgs {
        image: spec,
        to,
        to_key_file,
        via,
        name,
        pool,
        periods,
        timeout,
        verify,
        forget,
        dry_run,
        depth,
    } = args;
    if forget {
        return global.asking(Consent { yes: true, dry_run }).perform(cluster, ForgetSends { image: spec });
    }

    let keep = Keep {
        last: periods.keep.filter(|_| periods.every.is_none()).unwrap_or(0),
        periods: periods.named(),
    };
    let (route, timeout) = (
        via.map_or(Route::To(to.unwrap_or_default(), to_key_file), Route::Via),
        Duration::from_secs(timeout.0),
    );
    global.perform(cluster, SendImage { spec, route, name, pool, keep, timeout, verify, dry_run, depth })
}

/// `drystone image receive`.
pub(super) fn receive(global: &Global) -> Result<(), Error> {
    let failed = |source| Error::io("use standard input and output", source);
    let (stop, input) = (global.stop()?, global.input().map_err(failed)?);

    receiver::serve(&global.contact(), input, global.output().map_err(failed)?, &stop)
}
