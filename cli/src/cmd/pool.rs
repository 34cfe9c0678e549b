//! `drystone pool`: sets of images that share their copies or their erasure code, and their failure domain.

use super::{Consent, Global, Table, or_dash};
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::pool::{self, Change, Create, Remove, interval};
use admin::units::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use meta::txn::COPIES_MAX;
use meta::txn::change::PoolChange;
use meta::txn::spread::{self, SpreadChange};
use placement::layout::Level;

/// Highest minimum: all shards of the widest code.
const MINIMUM_MAX: i64 = placement::COPIES_MAX as i64;
/// Longest time between two scrubs: ten years.
const HOURS_MAX: u64 = pool::SCRUB_HOURS_MAX;
/// Most placement groups of a pool: their records are read by every node.
const PGS_MAX: i64 = placement::PG_COUNT_MAX as i64;

/// What to do with pools.
#[derive(Subcommand, Debug)]
pub enum PoolCommand {
    /// Create a pool
    #[command(after_help = "Examples:
  drystone pool create ssd --copies 3 --pgs 64
  drystone pool create cold --ec 4+2 --class hdd --per-domain 2
  drystone pool create safe --failure-domain rack
  drystone pool create scratch --copies 2 --failure-domain disk")]
    Create(CreateArgs),
    /// Change a pool in use: copies, minimum, scrubs, name
    #[command(after_help = "Examples:
  drystone pool set ssd --deep-scrub 24
  drystone pool set scratch --copies 3
  drystone pool set ssd --pgs 1024 --dry-run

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

/// What a pool is made with, and what can be changed later.
#[derive(Args, Debug)]
pub struct Settings {
    /// Copies of each object [a new pool: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(COPIES_MAX)))]
    copies: Option<u8>,
    /// Live copies or shards below which a placement group stops serving [a new pool, or with --copies: more than half of the
    /// copies; N+1 shards, or N if K is 1]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=MINIMUM_MAX))]
    min_copies: Option<u8>,
    /// What two copies or shards may not share [a new pool: host]
    #[arg(long, value_enum)]
    failure_domain: Option<Domain>,
    /// Most copies or shards of an object in one failure domain [default: 1]
    #[arg(long, value_name = "M")]
    per_domain: Option<u8>,
    /// The classes of its disks, or `any` for all that there are now [a new pool: all, but not hard disks together with others]
    #[arg(long, value_name = "WORD[,WORD]", value_delimiter = ',')]
    class: Option<Vec<String>>,
    /// Primaries are on disks of this class where they can be; `any` for no preference
    #[arg(long, value_name = "WORD")]
    primary_class: Option<String>,
    /// Hours between two light scrubs of a placement group (versions and presence of all copies); 0: none [a new pool: 24]
    #[arg(long, value_name = "HOURS", value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    light_scrub: Option<u64>,
    /// Hours between two deep scrubs (every block of every copy is read and compared); 0: none [a new pool: 168]
    #[arg(long, value_name = "HOURS", value_parser = clap::value_parser!(u64).range(0..=HOURS_MAX))]
    deep_scrub: Option<u64>,
}

impl Settings {
    fn change(&self, name: Option<String>) -> PoolChange {
        let mut spread = SpreadChange::default();
        (spread.domain, spread.per_domain) = (self.failure_domain.map(Into::into), self.per_domain);
        (spread.classes, spread.primary_class) = (self.class.clone(), self.primary_class.clone());
        PoolChange {
            name,
            copies: self.copies,
            min_copies: self.min_copies,
            spread,
            light_scrub_secs: self.light_scrub.map(|hours| hours * 3600),
            deep_scrub_secs: self.deep_scrub.map(|hours| hours * 3600),
        }
    }
}

/// A new pool.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Its name
    pub name: String,
    /// An erasure code in place of copies: N data shards (2 to 8) and K parity shards (1 to 4), of which any K may be lost
    #[arg(long, value_name = "N+K", conflicts_with = "copies")]
    pub ec: Option<String>,
    /// The rest of a code that was typed with spaces
    #[arg(hide = true)]
    pub rest: Vec<String>,
    /// Placement groups [default: enough for ten times the disks]
    #[arg(long, alias = "pg-num", value_parser = clap::value_parser!(u32).range(1..=PGS_MAX))]
    pub pgs: Option<u32>,
    #[command(flatten)]
    settings: Settings,
    /// Nothing is asked
    #[command(flatten)]
    pub consent: Consent,
}

/// What is to be different.
#[derive(Args, Debug)]
#[group(required = true, multiple = true, args = [
    "name", "pgs", "ec", "copies", "min_copies", "failure_domain", "per_domain", "class", "primary_class", "light_scrub", "deep_scrub",
])]
pub struct Changes {
    /// Another name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// More placement groups, a whole multiple of the present number; that number itself calls a split off
    #[arg(long, alias = "pg-num")]
    pub pgs: Option<u32>,
    /// Only to say why it cannot be changed
    #[arg(long, value_name = "N+K", hide = true)]
    pub ec: Option<String>,
    #[command(flatten)]
    settings: Settings,
}

/// A pool to be changed.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// The pool
    pub pool: String,
    /// What is to be different
    #[command(flatten)]
    pub changes: Changes,
    /// With --pgs: return at once, and leave the split to the cluster
    #[arg(long, requires = "pgs")]
    pub no_wait: bool,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// `spread::Domain` on the command line.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum Domain {
    /// A host
    Host,
    /// A disk: survives a disk's death, not a host's
    Disk,
    /// A rack: see `drystone node set`
    Rack,
    /// A room
    Room,
    /// A site
    Site,
}

impl From<Domain> for spread::Domain {
    fn from(domain: Domain) -> Self {
        match domain {
            Domain::Host => Self::Host,
            Domain::Disk => Self::Disk,
            Domain::Rack => Self::Above(Level::Rack),
            Domain::Room => Self::Above(Level::Room),
            Domain::Site => Self::Above(Level::Site),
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
        PoolCommand::Rm { name, consent } => global.asking(consent).perform(&mut cluster, Remove { name }),
    }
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
    let create = Create::new(&args.name, args.settings.change(None), typed.as_deref(), args.pgs)?;
    global.asking(args.consent).perform(cluster, create)
}

fn set(global: &Global, cluster: &mut Cluster, args: &SetArgs) -> Result<(), Error> {
    let changes = &args.changes;
    let change = changes.settings.change(changes.name.clone());
    let code = changes.ec.as_deref().map(pool::parse_code).transpose()?;
    if let Some(pgs) = changes.pgs {
        if change != PoolChange::default() || code.is_some() {
            return Err(Error::refused(
                format!("change pool {}", args.pool),
                "give --pgs by itself, and the rest in another command",
            ));
        }
        let mut split = admin::operations::split::Split::new(&args.pool, pgs);
        split.wait = !args.no_wait;
        return global.asking(args.consent).perform(cluster, split);
    }
    global.asking(args.consent).perform(cluster, Change { pool: args.pool.clone(), change, code })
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
