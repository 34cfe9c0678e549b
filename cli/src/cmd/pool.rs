//! `drystone pool`: sets of images that share their copies or their erasure code, and their failure domain.

use super::volume::RenameArgs;
use super::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::units::ByteSize;
use admin_operations::pool::{self, Change, Create, ListedPool, Remove, interval};
use admin_operations::split::Split;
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
    /// Change a pool in use: copies, minimum, scrubs, quotas
    #[command(after_help = "Examples:
  drystone pool set ssd --deep-scrub 14d
  drystone pool set scratch --copies 3
  drystone pool set scratch --quota 10TiB
  drystone pool set ssd --pgs 1024 --dry-run

Copies are added and removed in the background while the pool is in use; `drystone status` shows how far it is.")]
    Set(SetArgs),
    /// List pools
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone pool ls")]
    Ls,
    /// Show a pool's redundancy, placement, scrubs and space
    #[command(after_help = "Example:
  drystone pool info ssd")]
    Info {
        /// Its name [default: the only one]
        name: Option<String>,
    },
    /// Give a pool another name
    #[command(after_help = "Example:
  drystone pool rename ssd fast")]
    Rename(WithConsent<RenameArgs>),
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
    "gain_copies", "spread_single_copy",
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
        PoolCommand::Info { name } => info(global, cluster, name.as_deref()),
        PoolCommand::Rename(WithConsent { request: RenameArgs { name, new_name }, consent }) => global
            .asking(consent)
            .perform(cluster, Change { pool: name, name: Some(new_name), ..Change::default() }),
        PoolCommand::Set(args) => set(global, cluster, args),
        PoolCommand::Create(change) => global.change(cluster, change),
        PoolCommand::Rm(change) => global.change(cluster, change),
    }
}

fn set(global: &Global, cluster: &mut Cluster, args: SetArgs) -> Result<(), Error> {
    let SetArgs { change, pgs, no_wait } = args;
    let Some(pgs) = pgs else { return global.change(cluster, change) };

    if !change.request.is_empty() {
        let what = format!("change pool {}", change.request.pool);
        return Err(Error::refused(what, "give --pgs by itself, and the rest in another command"));
    }
    global.asking(change.consent).perform(cluster, Split { pool: change.request.pool, pgs, no_wait })
}

fn redundancy(one: &ListedPool) -> String {
    one.pool.code.map_or(one.pool.copies.to_string(), |code| code.to_string())
}

fn domain(one: &ListedPool) -> String {
    match one.per_domain {
        1 => one.domain.word().to_owned(),
        most => format!("{most} per {}", one.domain.word()),
    }
}

fn classes(one: &ListedPool) -> String {
    let classes = or_dash((!one.classes.is_empty()).then(|| one.classes.join(",")));
    match &one.primary_class {
        Some(class) => format!("{classes} (primaries: {class})"),
        None => classes,
    }
}

fn state(one: &ListedPool) -> &'static str {
    if one.pool.removing { "removing" } else { "ready" }
}

fn info(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let mut pools = pool::list(cluster)?;
    let one = match name {
        Some(name) => pools
            .into_iter()
            .find(|one| one.pool.name == name)
            .ok_or_else(|| Error::not_found("pool", name))?,
        None if pools.len() == 1 => pools.remove(0),
        None => {
            return Err(Error::refused("choose a pool", "name one of those that `drystone pool ls` lists"));
        }
    };

    let mut lines = vec![
        format!("name         {} (number {})", one.pool.name, one.pool.id),
        format!("state        {}", state(&one)),
        format!("copies       {}, serving with at least {}", redundancy(&one), one.pool.min_copies),
        format!("PGs          {}", one.pool.pg_count),
        format!("domain       {}", domain(&one)),
        format!("class        {}", classes(&one)),
        format!("light scrub  {}", interval(one.pool.scrub.light_secs)),
        format!("deep scrub   {}", interval(one.pool.scrub.deep_secs)),
    ];
    if let Some(space) = one.space {
        lines.push(format!(
            "used         {} of {}",
            ByteSize(space.used_bytes),
            ByteSize(space.capacity_bytes)
        ));
        lines.push(format!("provisioned  {}", ByteSize(space.provisioned_bytes)));
    }
    global.either(&one, &lines.join("\n"))
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let pools = pool::list(cluster)?;
    let table = Table::of(&pools)
        .with("NAME", |one| &one.pool.name)
        .with(">NUMBER", |one| one.pool.id)
        .with(">COPIES", redundancy)
        .with(">MIN", |one| one.pool.min_copies)
        .with(">PGS", |one| one.pool.pg_count)
        .with("DOMAIN", domain)
        .with("CLASS", classes)
        .with("LIGHT SCRUB", |one| interval(one.pool.scrub.light_secs))
        .with("DEEP SCRUB", |one| interval(one.pool.scrub.deep_secs))
        .with(">USED", |one| or_dash(one.space.map(|space| ByteSize(space.used_bytes))))
        .with(">CAPACITY", |one| or_dash(one.space.map(|space| ByteSize(space.capacity_bytes))))
        .with(">PROVISIONED", |one| or_dash(one.space.map(|space| ByteSize(space.provisioned_bytes))))
        .with("STATE", state);
    global.either(&pools, &table.text())
}
