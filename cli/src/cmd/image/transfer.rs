//! `drystone image import`, `verify`, `export`, `send` and `receive`: the contents of images come in and go out.

use crate::cmd::{Consent, Global, output};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::Operation;
use admin_cluster::units::ByteSize;
use admin_transfer::operations::export::Export;
use admin_transfer::operations::import::{self, Abort, Import};
use admin_transfer::operations::send::{ForgetSends, SendImage};
use admin_transfer::stream::format::StreamSummary;
use admin_transfer::stream::{receive, receiver};
use clap::Args;
use std::path::Path;

/// An import, or a question about one that was interrupted.
#[derive(Args, Debug)]
pub struct ImportArgs {
    #[command(flatten)]
    pub change: WithConsent<Import>,
    /// Only print where to resume an interrupted stream into this image, for `export --resume`; 0 without one,
    /// or if it was not the stream of SNAPSHOT
    #[arg(long, value_name = "IMAGE[@SNAPSHOT]", group = "cut", conflicts_with = "source")]
    pub resume_point: Option<String>,
    /// Only give up a stream into this image that was cut off: the image is as it was before
    #[arg(long = "cancel", value_name = "IMAGE", group = "cut", conflicts_with = "source")]
    pub abort: Option<String>,
    /// With --cancel: also while the import is still connected, as when its sender has died
    #[arg(long, requires = "abort", conflicts_with_all = ["source", "resume_point"])]
    pub force: bool,
}

pub(super) fn import(global: &Global, cluster: &mut Cluster, args: ImportArgs) -> Result<(), Error> {
    match (args.resume_point, args.abort) {
        (Some(name), _) => output::json(&receive::resume_point(cluster, &name)?),
        (None, Some(name)) => {
            global.asking(args.change.consent).perform(cluster, Abort { name, force: args.force })
        }
        (None, None) => global.change(cluster, args.change),
    }
}

/// `drystone image verify`, which needs no cluster.
pub(super) fn verify(global: &Global, path: &Path) -> Result<(), Error> {
    let summary = import::verify(global, path)?;
    let StreamSummary { header, stream_bytes, data_bytes, zero_bytes } = &summary;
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
    if header.from > 0 {
        lines.push(format!("resumes    at byte {} of the image", header.from));
    }

    lines.push(format!("all {stream_bytes} bytes match their checksums"));
    global.either(&summary, &lines.join("\n"))
}

pub(super) fn export(
    global: &Global,
    cluster: &mut Cluster,
    change: WithConsent<Export>,
) -> Result<(), Error> {
    let is_piped = change.request.target.as_ref().is_some_and(|path| path.as_os_str() == "-");
    if !is_piped || change.consent.dry_run {
        return global.change(cluster, change);
    }

    // Standard output belongs to the data.
    if let Some(outcome) = change.request.run(cluster, global)?
        && global.json
        && change.request.skip_lost
    {
        output::aside(&serde_json::to_string(&outcome.reply)?);
    }
    Ok(())
}

/// A run of `image send`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone image send vm1 --to 10.1.0.1 --daily 7 --weekly 4 --monthly 12
  drystone image send vm1 --via 'ssh backup' --keep 14
  drystone image send vm1@send-20310405-020000 --to 10.0.0.1 --restore

Takes a snapshot and sends what the target lacks. After a failure, run it again: it continues where it stopped.
The numbers to keep are those of the target. Without any, all backups stay there.")]
pub struct SendArgs {
    #[command(flatten)]
    change: WithConsent<SendImage>,
    /// Only forget the image's failed runs, so that `status` stops warning of a target that is no longer used
    #[arg(long, group = "route")]
    forget: bool,
}

pub(super) fn send(global: &Global, cluster: &mut Cluster, args: SendArgs) -> Result<(), Error> {
    let SendArgs { change, forget } = args;
    if !forget {
        return global.change(cluster, change);
    }

    let consent = Consent { yes: true, ..change.consent };
    global.asking(consent).perform(cluster, ForgetSends { image: change.request.image })
}

/// `drystone image receive`.
pub(super) fn receive(global: &Global) -> Result<(), Error> {
    let failed = |source| Error::io("use standard input and output", source);
    let stop = global.stop()?;
    let input = global.input().map_err(failed)?;

    receiver::serve(
        &global.contact(),
        input,
        global.output().map_err(failed)?,
        admin_volumes::check::recheck,
        &stop,
    )
}
