//! `drystone image send`: an image's copy on another cluster is brought up to date.

use super::DEPTH_MAX;
use crate::cmd::Global;
use crate::cmd::periods::PeriodArgs;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::{Context, Step};
use admin::data::stream::keep::Keep;
use admin::data::stream::receiver;
use admin::data::stream::remote::Route;
use admin::data::stream::replicate::{Job, Report, Transfer, replicate};
use admin::data::transfer::{DEFAULT_DEPTH, Pace};
use admin::units::{ByteSize, Seconds};
use clap::builder::Resettable;
use meta::admin::some_of;
use std::os::fd::AsFd;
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

Takes a snapshot and sends what the target lacks. After a failure, run it again: it goes on where it stopped.
The numbers to keep are those of the target. Without any, all backups stay there.")]
pub struct SendArgs {
    /// The image. With IMAGE@SNAPSHOT that snapshot is sent, and none is taken
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    image: String,
    /// Control address of any node of the target, or several separated by commas
    #[arg(long, value_name = "HOST:PORT[,…]", group = "route")]
    to: Option<String>,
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

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &SendArgs) -> Result<(), Error> {
    let last = args.periods.keep.filter(|_| args.periods.every.is_none()).unwrap_or(0);
    let named = args
        .name
        .as_deref()
        .map(|name| admin::cluster::names::new_image(name, args.pool.as_deref()))
        .transpose()?;
    let job = Job {
        spec: &args.image,
        route: args.via.as_deref().map_or(Route::To(args.to.as_deref().unwrap_or_default()), Route::Via),
        name: named.map(|(_, name)| name),
        pool: named.map_or(args.pool.as_deref(), |(pool, _)| pool),
        keep: Keep { last, periods: args.periods.named() },
        timeout: Duration::from_secs(args.timeout.0),
        dry_run: args.dry_run,
    };
    let (stop, bar) = (global.stop()?, global.bar("sending", Some(0)));
    let report =
        replicate(cluster, &job, Pace { depth: args.depth.into(), bar: &bar, stop: &stop, patience: None });
    bar.tell(Step::End);
    let report = report?;
    report.warnings.iter().for_each(|warning| output::aside(&format!("warning: {warning}")));
    global.either(&report, &in_words(&report))
}

fn in_words(report: &Report) -> String {
    let (send, at_most, remove) =
        if report.dry_run { ("would send", "at most ", "would remove") } else { ("sent", "", "removed") };
    let mut lines = Vec::new();
    for Transfer { snapshot, base, resumed_bytes, data_bytes } in &report.transfers {
        let rest = if *resumed_bytes > 0 { "the rest of " } else { "" };
        let since = base.as_ref().map_or("in full".to_owned(), |base| format!("since {base}"));
        lines.push(format!(
            "{send} {rest}{}@{snapshot} {since}: {at_most}{}",
            report.image,
            ByteSize(*data_bytes)
        ));
    }
    if lines.is_empty() {
        lines.push("the target has that snapshot already".to_owned());
    }
    for (side, names) in [("source", &report.pruned_source), ("target", &report.pruned_target)] {
        lines.extend((!names.is_empty()).then(|| format!("{remove} from the {side}: {}", some_of(names))));
    }
    lines.extend(report.dry_run.then(|| "dry run: nothing was changed".to_owned()));
    lines.join("\n")
}

/// `drystone image receive`.
pub(super) fn receive(global: &Global) -> Result<(), Error> {
    let failed = |source| Error::io("use standard input and output", source);
    let (stop, input) = (global.stop()?, global.input().map_err(failed)?);
    let output = std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
    receiver::serve(&global.contact(), input, output.into(), &stop)
}
