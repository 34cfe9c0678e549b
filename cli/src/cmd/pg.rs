//! `drystone pg`: placement groups, and having their copies compared.

use super::{Consent, Global, Table};
use admin::Error;
use admin::cluster::Cluster;
use admin::listings::{self, PgLine};
use admin::operations::repair::AcceptPg;
use admin::operations::scrub::{self, Repair, Scrub};
use clap::{Args, Subcommand};
use placement::PgRecord;
use wire::PgId;

/// What to do with placement groups.
#[derive(Subcommand, Debug)]
pub enum PgCommand {
    /// List placement groups: where their copies or shards (as POSITION=SLICE) are, and when these were compared last
    Ls {
        /// Only those of this pool
        #[arg(long)]
        pool: Option<String>,
    },
    /// Compare all copies now, wait, and say what was found; what is bad is repaired from a good copy
    #[command(after_help = "Examples:
  drystone pg scrub 1.7 --deep
  drystone pg scrub --pool ssd")]
    Scrub {
        /// Which
        #[command(flatten)]
        which: Which,
        /// Read every block of every copy, instead of comparing versions only
        #[arg(long)]
        deep: bool,
    },
    /// Compare all copies deeply until nothing bad is left; fail when something cannot be repaired
    #[command(after_help = "Example:
  drystone pg repair 1.7")]
    Repair {
        /// Which
        #[command(flatten)]
        which: Which,
    },
    /// Give up what a placement group of an erasure-coded pool cannot decode
    ///
    /// Such objects keep what their data shards have. Blocks that none of these has fail to read until they are written
    /// again. Bring back every disk that may have shards first: `drystone explain pg PG` names them.
    #[command(after_help = "Example:
  drystone pg accept 2.7 --accept-data-loss")]
    Accept {
        /// As POOL.INDEX
        #[arg(value_parser = listings::parse_pg)]
        pg: PgId,
        /// Although data is lost for good then
        #[arg(long)]
        accept_data_loss: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// Placement groups.
#[derive(Args, Debug)]
pub struct Which {
    /// Placement groups, as POOL.INDEX (`drystone pg ls` shows them)
    #[arg(value_name = "PG", required_unless_present = "pool", conflicts_with = "pool", value_parser = listings::parse_pg)]
    pub pgs: Vec<PgId>,
    /// All placement groups of this pool
    #[arg(long)]
    pub pool: Option<String>,
}

impl From<Which> for scrub::Which {
    fn from(Which { pgs, pool }: Which) -> Self {
        pool.map_or(Self::Named(pgs), Self::AllOf)
    }
}

/// Runs the command.
pub fn run(global: &Global, command: PgCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    match command {
        PgCommand::Ls { pool } => list(global, &mut cluster, pool.as_deref()),
        PgCommand::Scrub { which, deep } => {
            let Some(outcome) = Scrub { which: which.into(), deep }.run(&mut cluster, global)? else {
                return Ok(());
            };
            let mut found = Vec::from_iter(outcome.reply.values());
            found.sort_by_key(|one| one.pg);
            let table = Table::of(&found)
                .with("PG", |one| one.pg)
                .with(">OBJECTS", |one| one.record.objects)
                .with(">BAD", |one| one.record.errors);
            global.either(&outcome.reply, &format!("{}\n{}", table.text(), outcome.text))
        }
        PgCommand::Repair { which } => global.perform(&mut cluster, Repair(which.into())),
        PgCommand::Accept { pg, accept_data_loss, consent } => {
            global.asking(consent).perform(&mut cluster, AcceptPg { pg, accept_data_loss })
        }
    }
}

fn list(global: &Global, cluster: &mut Cluster, pool: Option<&str>) -> Result<(), Error> {
    let (lines, current) = listings::pgs(cluster, pool)?;
    let acting = |record: &PgRecord| {
        let name = |slice: &wire::SliceId| {
            let position = record.positions.get(slice).map(|position| format!("{}=", position.0));
            position.unwrap_or_default() + &current.slice_name(*slice)
        };
        record.acting.iter().map(name).collect::<Vec<_>>().join(",")
    };
    let stat = |line: &PgLine| line.stat.clone().unwrap_or_default();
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
        admin::units::rounded(support_os::deadline::wall_ms().saturating_sub(at_ms) / 1000, "d")
    )
}
