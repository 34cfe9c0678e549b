//! `drystone image send`: an image's copy on another cluster is brought up to date.

use super::DEPTH_MAX;
use crate::cmd::Global;
use crate::cmd::periods::PeriodArgs;

use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::keep::Keep;
use admin::data::stream::receiver;
use admin::data::stream::remote::Route;
use admin::data::transfer::DEFAULT_DEPTH;
use admin::operations::send::SendImage;
use admin::units::Seconds;
use clap::builder::Resettable;

use std::time::Duration;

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
    /// Say what would be sent and removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    depth: u16,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: SendArgs) -> Result<(), Error> {
    let SendArgs { image: spec, to, to_key_file, via, name, pool, periods, timeout, dry_run, depth } = args;
    let keep = Keep {
        last: periods.keep.filter(|_| periods.every.is_none()).unwrap_or(0),
        periods: periods.named(),
    };
    let (route, timeout) = (
        via.map_or(Route::To(to.unwrap_or_default(), to_key_file), Route::Via),
        Duration::from_secs(timeout.0),
    );
    global.perform(cluster, SendImage { spec, route, name, pool, keep, timeout, dry_run, depth })
}

/// `drystone image receive`.
pub(super) fn receive(global: &Global) -> Result<(), Error> {
    let failed = |source| Error::io("use standard input and output", source);
    let (stop, input) = (global.stop()?, global.input().map_err(failed)?);

    receiver::serve(&global.contact(), input, global.output().map_err(failed)?, &stop)
}
