//! `drystone pool`: sets of images that share their copies or their erasure code, and their failure domain.

use super::Global;
use crate::consent::Consent;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::Cluster;
use admin::plan::Plan;
use admin::survey::Survey;
use admin::units::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use control::admin::PoolSpec;
use control::admin::change::{PoolChange, change_pool};
use control::admin::codes::{self, Protection};
use control::space::PoolSpace;
use placement::{FailureDomain, PlacementError, Pool, ScrubPlan};
use wire::shard::Code;

/// Most copies of an object: beyond this, more copies add cost and no safety.
const COPIES_MAX: i64 = 7;
/// Highest minimum: all shards of the widest code.
const MINIMUM_MAX: i64 = placement::COPIES_MAX as i64;
/// Longest time between two scrubs: ten years.
const HOURS_MAX: u64 = 10 * 365 * 24;
/// Most placement groups of a pool: their records are read by every node.
const PGS_MAX: i64 = placement::PG_COUNT_MAX as i64;

/// What to do with pools.
#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// Create a pool
    #[command(after_help = "Examples:
  drystone pool create ssd --copies 3 --pgs 64
  drystone pool create cold --ec 4+2
  drystone pool create scratch --copies 2 --failure-domain disk")]
    Create(CreateArgs),
    /// Change a pool in use: copies, minimum, scrubs, name
    #[command(after_help = "Examples:
  drystone pool set ssd --deep-scrub 24
  drystone pool set scratch --copies 3

Copies are added and removed in the background while the pool is in use; `drystone status` shows how far it is.")]
    Set(SetArgs),
    /// List pools
    Ls,
    /// Remove a pool that has no images
    #[command(after_help = "Example:
  drystone pool rm scratch")]
    Rm {
        /// Its name
        name: String,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// A new pool.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Its name
    pub name: String,
    /// Copies of each object
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=COPIES_MAX))]
    pub copies: u8,
    /// An erasure code in place of copies: N data shards (2 to 8) and K parity shards (1 to 4), of which any K may be lost
    #[arg(long, value_name = "N+K", conflicts_with = "copies")]
    pub ec: Option<String>,
    /// The rest of a code that was typed with spaces
    #[arg(hide = true)]
    pub rest: Vec<String>,
    /// Live copies or shards below which a placement group stops serving [default: more than half of the copies; N+1 shards, or N
    /// if K is 1]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=MINIMUM_MAX))]
    pub min_copies: Option<u8>,
    /// Placement groups [default: by the number of slices]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=PGS_MAX))]
    pub pgs: Option<u32>,
    /// What two copies or shards may not share
    #[arg(long, value_enum, default_value_t = Domain::Host)]
    pub failure_domain: Domain,
    /// Hours between two light scrubs of a placement group (versions and presence of all copies); 0: none
    #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    pub light_scrub: u64,
    /// Hours between two deep scrubs (every block of every copy is read and compared); 0: none
    #[arg(long, value_name = "HOURS", default_value_t = 168, value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    pub deep_scrub: u64,
}

/// What is to be different.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Changes {
    /// Another name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Copies of each object
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=COPIES_MAX))]
    pub copies: Option<u8>,
    /// Only to say why it cannot be changed
    #[arg(long, value_name = "N+K", hide = true)]
    pub ec: Option<String>,
    /// Live copies or shards below which a placement group stops serving [default with --copies: more than half of them]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=MINIMUM_MAX))]
    pub min_copies: Option<u8>,
    /// What two copies may not share
    #[arg(long, value_enum)]
    pub failure_domain: Option<Domain>,
    /// Hours between two light scrubs of a placement group; 0: none
    #[arg(long, value_name = "HOURS", value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    pub light_scrub: Option<u64>,
    /// Hours between two deep scrubs; 0: none
    #[arg(long, value_name = "HOURS", value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    pub deep_scrub: Option<u64>,
}

/// A pool to be changed.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// The pool
    pub pool: String,
    /// What is to be different
    #[command(flatten)]
    pub changes: Changes,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// `placement::FailureDomain` on the command line.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum Domain {
    /// A host
    Host,
    /// A disk: survives a disk's death, not a host's
    Disk,
}

impl From<Domain> for FailureDomain {
    fn from(domain: Domain) -> Self {
        match domain {
            Domain::Host => Self::Host,
            Domain::Disk => Self::Disk,
        }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: PoolCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    match command {
        PoolCommand::Create(args) => create(global, &mut cluster, &args),
        PoolCommand::Set(args) => set(global, &mut cluster, &args),
        PoolCommand::Ls => list(global, &mut cluster),
        PoolCommand::Rm { name, consent } => {
            control::admin::remove_pool(&cluster.keys(&control::admin::reads_remove_pool())?, &name)?;
            if !consent.given(
                global,
                &Plan::new(format!("remove pool {name}"), "it has no images: no data is lost".into()),
            )? {
                return Ok(());
            }
            cluster.remove_pool(&name)?;
            global.done(&format!("pool {name} is being removed"))
        }
    }
}

fn code(text: &str) -> Result<Code, Error> {
    Ok(codes::parse(text).map_err(control::admin::AdminError::from)?)
}

fn create(global: &Global, cluster: &mut Cluster, args: &CreateArgs) -> Result<(), Error> {
    if let (None, Some(word)) = (&args.ec, args.rest.first()) {
        return Err(Error::refused(
            format!("create pool {}", args.name),
            format!(
                "{word:?} is one word too many: the kind of pool is chosen with `--copies 3` or `--ec 4+2`"
            ),
        ));
    }
    let typed = args.ec.as_ref().map(|first| [std::slice::from_ref(first), &args.rest].concat().join(" "));
    let pool = cluster.create_pool(&PoolSpec {
        name: args.name.clone(),
        copies: args.copies,
        min_copies: args.min_copies,
        code: typed.as_deref().map(code).transpose()?,
        pg_count: args.pgs,
        failure_domain: args.failure_domain.into(),
        scrub: ScrubPlan { light_secs: args.light_scrub * 3600, deep_secs: args.deep_scrub * 3600 },
    });
    let survey = Survey::read(cluster).unwrap_or_default();
    if let (
        Err(Error::Plan(
            why @ (control::admin::AdminError::Placement(PlacementError::NotEnoughDomains {
                kind: "host",
                ..
            })
            | control::admin::AdminError::Code(codes::CodeRefusal::TooWide { kind: "host", .. })),
        )),
        Some(shared),
    ) = (&pool, survey.shared_host())
    {
        return Err(Error::refused(format!("create pool {}", args.name), format!("{why}\n  {shared}")));
    }
    let pool = pool?;
    if global.json {
        return output::json(&Listed { pool: &pool, protection: Protection::of(&pool), space: None });
    }
    output::line(&format!(
        "pool {} created: number {}, {}, {} placement groups",
        pool.name,
        pool.id,
        pool.kept(),
        pool.pg_count
    ))?;
    output::aside(&tolerance(&pool));
    let voters = survey.roster.voters.len();
    if pool.code.is_some()
        && pool.failure_domain == FailureDomain::Host
        && voters > 1
        && usize::from(Protection::of(&pool).failures_served) >= voters.div_ceil(2)
    {
        output::aside(&format!(
            "Nothing serves while {} of the {voters} metadata voters are down.",
            voters.div_ceil(2)
        ));
    }
    if let ([only], FailureDomain::Host, 2..) =
        (survey.roster.voters.as_slice(), pool.failure_domain, pool.copies)
    {
        output::aside(&format!(
            "Nothing serves while {}, the only metadata voter, is down.",
            survey.node_name(*only)
        ));
    }
    Ok(())
}

/// What may fail while writes go on, and how to change that.
fn tolerance(pool: &Pool) -> String {
    let (kind, name) =
        (format!("{:?}", pool.failure_domain).to_lowercase(), super::image::last_word(&pool.name));
    let Pool { copies, min_copies, .. } = *pool;
    if let Some(code) = pool.code {
        let Protection { usable_ratio, failures_served, failures_survived } = Protection::of(pool);
        let more = if min_copies == code.data() {
            format!(
                "While {failures_served} {kind}(s) are down, writes are unprotected: one more failure loses them. To stop I/O \
                 instead: drystone pool set --min-copies {} {name}",
                min_copies + 1
            )
        } else {
            format!(
                "The minimum is {min_copies} of {copies} shards: `drystone pool set --min-copies` changes it."
            )
        };
        return format!(
            "{:.0}% of the disks' space is usable. {failures_served} {kind}(s) may fail with writes going on, and \
             {failures_survived} without loss of data.\n{more}",
            usable_ratio * 100.0
        );
    }
    match copies.saturating_sub(min_copies) {
        _ if copies == 1 => format!(
            "Data is lost when any disk fails. With three {kind}s: drystone pool set --copies 3 {name}"
        ),
        0 => format!(
            "I/O stops while one {kind} is down, as the minimum is all {copies} copies. To go on then, with fewer copies of new \
             writes: drystone pool set --min-copies {} {name}",
            copies - 1
        ),
        spare => format!(
            "I/O goes on while {spare} {kind}(s) are down: the minimum is {min_copies} of {copies} copies. `drystone pool set` \
             changes both."
        ),
    }
}

/// A pool as `ls` shows it.
#[derive(serde::Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    pool: &'a Pool,
    #[serde(flatten)]
    protection: Protection,
    #[serde(flatten)]
    space: Option<PoolSpace>,
}

fn set(global: &Global, cluster: &mut Cluster, args: &SetArgs) -> Result<(), Error> {
    let changes = &args.changes;
    let secs = |hours: u64| hours * 3600;
    let change = PoolChange {
        name: changes.name.clone(),
        copies: changes.copies,
        min_copies: changes.min_copies,
        failure_domain: changes.failure_domain.map(FailureDomain::from),
        light_scrub_secs: changes.light_scrub.map(secs),
        deep_scrub_secs: changes.deep_scrub.map(secs),
    };
    let survey = Survey::read(cluster)?;
    if let Some(text) = &changes.ec {
        codes::check_unchanged(&survey.keys, &args.pool, code(text)?)?;
    }
    let (pool, request) = change_pool(&survey.keys, &args.pool, &change)?;
    let what =
        format!("keep {} in pool {}, and serve with at least {}", pool.kept(), pool.name, pool.min_copies);
    let (mut plan, _) = Plan::of(what, &survey, &request)?;
    let before = survey.view.pools().get(&pool.id).map_or(0, |before| before.copies);
    if pool.copies < before {
        plan.effects.push(format!("{} of {before} copies of everything are erased", before - pool.copies));
    }
    if pool.min_copies == 1 {
        plan.effects.push("WARNING: a write may be acknowledged by a single disk, and lost with it".into());
    }
    if pool.code.is_some_and(|code| code.data() == pool.min_copies) {
        plan.effects.push(
            "WARNING: a write may be acknowledged without a shard to spare, and lost with one disk".into(),
        );
    }
    let matters = change.copies.is_some() || change.min_copies.is_some() || change.failure_domain.is_some();
    if (matters || args.consent.dry_run) && !args.consent.given(global, &plan)? {
        return Ok(());
    }
    let pool = cluster.change_pool(&args.pool, &change)?;
    if global.json {
        return output::json(&pool);
    }
    output::line(&format!(
        "pool {}: {}, at least {}; scrubs {} light, {} deep",
        pool.name,
        pool.kept(),
        pool.min_copies,
        interval(pool.scrub.light_secs),
        interval(pool.scrub.deep_secs)
    ))
}

/// A scrub's interval, for people.
fn interval(secs: u64) -> String {
    match secs {
        0 => "never".to_owned(),
        secs => format!("every {} h", secs.div_ceil(3600)),
    }
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let survey = Survey::read(cluster)?;
    let spaces = PoolSpace::of_all(&survey.view, &survey.reports).into_values();
    let pools: Vec<Listed> = survey
        .view
        .pools()
        .values()
        .zip(spaces)
        .map(|(pool, space)| Listed { pool, protection: Protection::of(pool), space: Some(space) })
        .collect();
    if global.json {
        return output::json(&pools);
    }
    let mut table = Table::new(&[
        "NAME",
        ">NUMBER",
        ">COPIES",
        ">MIN",
        ">PGS",
        "DOMAIN",
        "LIGHT SCRUB",
        "DEEP SCRUB",
        ">USED",
        ">FITS",
        ">PROMISED",
        "STATE",
    ]);
    for Listed { pool, space, .. } in &pools {
        let space = space.unwrap_or_default();
        table.row([
            pool.name.clone(),
            pool.id.to_string(),
            pool.code.map_or_else(|| pool.copies.to_string(), |code| code.to_string()),
            pool.min_copies.to_string(),
            pool.pg_count.to_string(),
            format!("{:?}", pool.failure_domain).to_lowercase(),
            interval(pool.scrub.light_secs),
            interval(pool.scrub.deep_secs),
            ByteSize(space.used_bytes).to_string(),
            ByteSize(space.capacity_bytes).to_string(),
            ByteSize(space.provisioned_bytes).to_string(),
            if pool.removing { "removing" } else { "ready" }.to_string(),
        ]);
    }
    table.print()
}
