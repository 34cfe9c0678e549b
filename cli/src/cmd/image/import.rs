//! `drystone image import` and `verify`.

use super::DEPTH_MAX;
use crate::global::Global;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::format::{self, Summary};
use admin::data::stream::receive;
use admin::data::transfer::{DEFAULT_DEPTH, Source};
use admin::operations::import::{Abort, Import, open_source};
use admin::units::ByteSize;
use clap::Args;
use clap::builder::ArgPredicate;
use std::io::Read;
use std::path::{Path, PathBuf};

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

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: ImportArgs) -> Result<(), Error> {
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
    let stop = global.stop()?;
    let mut source: Box<dyn Read> = match open_source(global, path, &stop)?.source {
        Source::Stream(pipe) => pipe,
        Source::Sparse(file) => Box::new(file),
    };
    let summary = format::verify(&mut source, &mut || stop.check())?;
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
