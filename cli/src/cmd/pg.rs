//! `drystone pg`: placement groups, and having their copies compared.

use super::{Global, Table};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::Operation;
use admin_operations::late::ResolvePg;
use admin_operations::repair::AcceptPg;
use admin_operations::scrub::{Repair, Scrub};
use admin_reports::listings::{ListedPg, PgListing};
use clap::Subcommand;
use placement::PgRecord;

/// What to do with placement groups.
#[derive(Subcommand, Debug)]
pub enum PgCommand {
    /// List placement groups: where their copies or shards (as POSITION=SLICE) are, and when these were compared last
    #[command(after_help = "Example:
  drystone pg ls --pool ssd")]
    Ls {
        /// Only those of this pool
        #[arg(long)]
        pool: Option<String>,
    },
    /// Compare all copies now, wait, and say what was found; what is bad is repaired from a good copy
    #[command(after_help = "Examples:
  drystone pg scrub 1.7 --deep
  drystone pg scrub --pool ssd")]
    Scrub(WithConsent<Scrub>),
    /// Compare all copies deeply until nothing bad is left; fail when something cannot be repaired
    #[command(after_help = "Example:
  drystone pg repair 1.7")]
    Repair(WithConsent<Repair>),
    /// Give up what a placement group of an erasure-coded pool cannot decode
    ///
    /// Such objects keep what their data shards have. Blocks that none of these has fail to read until they are written
    /// again. Bring back every disk that may have shards first: `drystone explain pg PG` names them.
    #[command(after_help = "Example:
  drystone pg accept 2.7 --accept-data-loss")]
    Accept(WithConsent<AcceptPg>),
    /// Decide on acknowledged writes that a drive has forgotten, and that a late copy still had
    ///
    /// Without --keep this only ends the report of writes that came back by themselves. With --keep late, snapshots taken
    /// since those writes change too, and backups need a full send.
    #[command(after_help = "Examples:
  drystone pg resolve --dry-run
  drystone pg resolve 1.7 --keep current")]
    Resolve(WithConsent<ResolvePg>),
}

/// Runs the command.
pub fn run(global: &Global, command: PgCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        PgCommand::Ls { pool } => list(global, cluster, pool.as_deref()),
        PgCommand::Scrub(change) => scrub(&global.asking(change.consent), cluster, &change.request),
        PgCommand::Repair(change) => global.change(cluster, change),
        PgCommand::Resolve(change) => global.change(cluster, change),
        PgCommand::Accept(change) => global.change(cluster, change),
    }
}

fn scrub(global: &Global, cluster: &mut Cluster, request: &Scrub) -> Result<(), Error> {
    let Some(outcome) = request.run(cluster, global)? else { return Ok(()) };

    let mut rows = Vec::from_iter(outcome.reply.values());
    rows.sort_by_key(|row| row.pg);
    let table = Table::of(&rows)
        .with("PG", |row| row.pg)
        .with(">OBJECTS", |row| row.record.objects)
        .with(">BAD", |row| row.record.errors);
    global.either(&outcome.reply, &format!("{}\n{}", table.text(), outcome.text))
}

fn list(global: &Global, cluster: &mut Cluster, pool: Option<&str>) -> Result<(), Error> {
    let PgListing { pgs: lines, state: current } = PgListing::read(cluster, pool)?;
    let acting = |record: &PgRecord| {
        let name = |slice: &wire::SliceId| {
            let position = record.positions.get(slice).map(|position| format!("{}=", position.0));
            position.unwrap_or_default() + &current.slice_name(*slice)
        };
        record.acting.iter().map(name).collect::<Vec<_>>().join(",")
    };

    let stat = |line: &ListedPg| line.stat.clone().unwrap_or_default();
    let table = Table::of(&lines)
        .with("PG", |line| line.pg)
        .with("STATE", |line| {
            Some(stat(line).state).filter(|state| !state.is_empty()).unwrap_or("unknown".into())
        })
        .with(">EPOCH", |line| line.record.epoch)
        .with("ACTING", |line| acting(&line.record))
        .with(">OBJECTS", |line| stat(line).objects)
        .with(">MISSING", |line| stat(line).missing)
        .with("SCRUBBED", |line| ago(line.scrub.light_ms))
        .with("DEEPLY", |line| ago(line.scrub.deep_ms))
        .with(">BAD", |line| line.scrub.errors);
    global.either(&lines, &table.text())
}

/// How long ago something was, for people.
fn ago(at_ms: u64) -> String {
    if at_ms == 0 {
        return "never".into();
    }

    format!(
        "{} ago",
        admin_cluster::units::format_elapsed(
            support_os::deadline::wall_ms().saturating_sub(at_ms) / 1000,
            "d"
        )
    )
}
