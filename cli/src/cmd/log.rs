//! `drystone log`: who did what, and when.

use super::{Global, Table, or_dash};
use admin_cluster::Error;
use admin_reports::audit::{self, LogEntry, LogFilter, Since};
use meta::date::date;

/// Entries that are shown unless `-n` or `--since` says otherwise.
const USUAL_COUNT: usize = 50;

/// Which entries.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone log vm1                        what was done to an image
  drystone log --key backup --since 7d    what a key has done this week")]
pub struct LogArgs {
    /// Only entries about this image, snapshot, pool or key
    name: Option<String>,
    /// Only the last N entries; 0 shows all [default: 50, or all with --since]
    #[arg(short = 'n', long, value_name = "N")]
    last: Option<usize>,
    /// Only from this time on, like 2h, 7d, 2031-04-05 or '2031-04-05 18:00 UTC'
    #[arg(long, value_name = "TIME")]
    since: Option<Since>,
    /// Only what the key of this name has done
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
}

/// Runs the command.
pub fn run(global: &Global, LogArgs { name, last, since, key }: LogArgs) -> Result<(), Error> {
    let last = last.or(since.is_none().then_some(USUAL_COUNT)).filter(|last| *last > 0);
    let lines = audit::read(&mut global.connect()?, &LogFilter { last, since, key, name })?;
    let table = Table::of(&lines)
        .with("TIME", |line| date(line.entry.at_ms))
        .with("KEY", LogEntry::key_name)
        .with("FROM", |line| or_dash(line.origin()))
        .with("WHAT", |line| &line.text);
    global.either(&lines, &if lines.is_empty() { "no entries".into() } else { table.text() })
}
