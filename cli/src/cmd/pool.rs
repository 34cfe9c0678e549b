//! `drystone pool`: sets of images that share their copies or their erasure code, and their failure domain.

use super::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::pool::{self, Change, Create, Remove, interval};
use admin::operations::split::Split;
use admin::units::ByteSize;
use clap::{Args, Subcommand};

/// What to do with pools.
#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// Create a pool
    #[command(after_help = "Examples:
  drystone pool create ssd --copies 3 --pgs 64
  drystone pool create cold --ec 4+2 --class hdd --per-domain 2
  drystone pool create safe --failure-domain rack
  drystone pool create scratch --copies 2 --failure-domain disk")]
    Create(WithConsent<Create>),
    /// Change a pool in use: copies, minimum, scrubs, quotas, name
    #[command(after_help = "Examples:
  drystone pool set ssd --deep-scrub 24
  drystone pool set scratch --copies 3
  drystone pool set scratch --quota 10TiB
  drystone pool set ssd --pgs 1024 --dry-run

Copies are added and removed in the background while the pool is in use; `drystone status` shows how far it is.")]
    Set(SetArgs),
    /// List pools
    Ls,
    /// Remove a pool that has no images
    #[command(after_help = "Example:
  drystone pool rm scratch")]
    Rm(WithConsent<Remove>),
}

/// A change of a pool, or with `--pgs` its split.
#[derive(Args, Debug)]
#[group(required = true, multiple = true, args = [
    "name", "pgs", "ec", "copies", "min_copies", "failure_domain", "per_domain", "class", "primary_class", "rails", "light_scrub",
    "deep_scrub", "quota", "max_images", "max_snapshots", "max_volumes", "max_metadata", "iops", "bandwidth", "burst",
])]
pub struct SetArgs {
    #[command(flatten)]
    change: WithConsent<Change>,
    /// More placement groups, a whole multiple of the present number; that number itself calls a split off
    #[arg(long, alias = "pg-num")]
    pgs: Option<u32>,
    /// With --pgs: return at once, and leave the split to the cluster
    #[arg(long, requires = "pgs")]
    no_wait: bool,
}

/// Runs the command.
pub fn run(global: &Global, command: PoolCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        PoolCommand::Ls => list(global, cluster),
        PoolCommand::Set(args) => set(global, cluster, args),
        PoolCommand::Create(change) => global.change(cluster, change),
        PoolCommand::Rm(change) => global.change(cluster, change),
    }
}

fn set(global: &Global, cluster: &mut Cluster, args: SetArgs) -> Result<(), Error> {
    let SetArgs { change, pgs, no_wait } = args;
    let Some(pgs) = pgs else { return global.change(cluster, change) };

    if !change.request.is_empty()? {
        let what = format!("change pool {}", change.request.pool);
        return Err(Error::refused(what, "give --pgs by itself, and the rest in another command"));
    }
    global.asking(change.consent).perform(cluster, Split { pool: change.request.pool, pgs, no_wait })
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let pools = pool::list(cluster)?;
    let table = Table::of(&pools)
        .with("NAME", |one| &one.pool.name)
        .with(">NUMBER", |one| one.pool.id)
        .with(">COPIES", |one| one.pool.code.map_or(one.pool.copies.to_string(), |code| code.to_string()))
        .with(">MIN", |one| one.pool.min_copies)
        .with(">PGS", |one| one.pool.pg_count)
        .with("DOMAIN", |one| match one.per_domain {
            1 => one.domain.word().to_owned(),
            most => format!("{most} per {}", one.domain.word()),
        })
        .with("CLASS", |one| {
            let classes = or_dash((!one.classes.is_empty()).then(|| one.classes.join(",")));
            one.primary_class.iter().fold(classes, |classes, class| format!("{classes} (primaries: {class})"))
        })
        .with("LIGHT SCRUB", |one| interval(one.pool.scrub.light_secs))
        .with("DEEP SCRUB", |one| interval(one.pool.scrub.deep_secs))
        .with(">USED", |one| or_dash(one.space.map(|space| ByteSize(space.used_bytes))))
        .with(">CAPACITY", |one| or_dash(one.space.map(|space| ByteSize(space.capacity_bytes))))
        .with(">PROVISIONED", |one| or_dash(one.space.map(|space| ByteSize(space.provisioned_bytes))))
        .with("STATE", |one| if one.pool.removing { "removing" } else { "ready" });
    global.either(&pools, &table.text())
}
