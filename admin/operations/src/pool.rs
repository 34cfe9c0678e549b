//! Pools are made, changed and removed.

use crate::late::check_copies_can_go;
use crate::quota_settings::{QuotaSettings, note_warnings};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::fields::OrNone;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ScrubInterval;
use admin_reports::layout::describe_spread;
use clap::{Args, ValueEnum};
use meta::space::PoolSpace;
use meta::txn::change::{PoolChange, change_pool, reads_change_pool};
use meta::txn::codes::{self, Protection};
use meta::txn::spread::{Domain, SpreadChange};
use meta::txn::{self, COPIES_MAX, PoolSpec, counted, last_word, quotas};
use placement::access::KEYS;
use placement::layout::{self, Level, Spread};
use placement::quotas::Account;
use placement::{FailureDomain, PlacementError, Pool, ScrubPlan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::control::MetaRequest;
use wire::shard::Code;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("pool/create"),
    Definition::of::<Change>("pool/set"),
    Definition::of::<Remove>("pool/rm"),
];

/// Copies of a new pool, unless the request says it.
const DEFAULT_COPIES: u8 = 3;
/// Highest minimum: all shards of the widest code.
const MINIMUM_MAX: i64 = placement::COPIES_MAX as i64;
/// Most placement groups of a pool: their records are read by every node.
const PGS_MAX: i64 = placement::PG_COUNT_MAX as i64;
const SECS_PER_HOUR: u64 = 3600;

/// A pool with what it survives.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ListedPool")]
pub struct ListedPool {
    /// Its record.
    #[serde(flatten)]
    pub pool: Pool,
    #[serde(flatten)]
    protection: Protection,
    /// The classes of its disks.
    pub classes: Vec<String>,
    /// The class that its primaries prefer.
    pub primary_class: Option<String>,
    /// Its failure domain, which its record names only up to hosts.
    #[schemars(with = "String")]
    pub domain: Domain,
    /// Most members of a PG in one of them.
    pub per_domain: u8,
    /// The parts of each disk that its PGs keep to; 1 if they do not.
    pub rails: u8,
    /// Its space, unless it is new or the key is a user's.
    #[serde(flatten)]
    pub space: Option<PoolSpace>,
}

impl ListedPool {
    fn of(pool: Pool, spread: Spread, space: Option<PoolSpace>) -> Self {
        let (domain, per_domain) = Domain::of(&pool, &spread);
        let protection = Protection::of(&pool);
        let Spread { classes, primary_class, rails, .. } = spread;
        Self {
            pool,
            protection,
            classes,
            primary_class,
            domain,
            per_domain,
            rails: rails.unwrap_or(1),
            space,
        }
    }
}

fn spread_of(cluster: &mut Cluster, pool: &Pool) -> Result<Spread, Error> {
    Ok(cluster.value(&layout::pool_key(pool.id))?.unwrap_or_default())
}

/// All pools.
pub fn list(cluster: &mut Cluster) -> Result<Vec<ListedPool>, Error> {
    let mut listed = Vec::new();
    if cluster.rights()?.role.is_tenant() {
        for pool in cluster.pools()? {
            let spread = spread_of(cluster, &pool)?;
            listed.push(ListedPool::of(pool, spread, None));
        }
        return Ok(listed);
    }

    let ClusterState { view, reports, .. } = ClusterState::summary(cluster)?;
    let spaces = PoolSpace::of_all(&view, &reports).into_values();
    for (pool, space) in view.pools().values().zip(spaces) {
        let spread = view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
        listed.push(ListedPool::of(pool.clone(), spread, Some(space)));
    }
    Ok(listed)
}

#[derive(Clone, Copy, Debug, ValueEnum, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DomainName {
    #[value(help = "A host")]
    Host,
    #[value(help = "A disk: survives a disk's death, not a host's")]
    Disk,
    #[value(help = "A rack: see `drystone node set`")]
    Rack,
    #[value(help = "A room")]
    Room,
    #[value(help = "A site")]
    Site,
}

impl From<DomainName> for Domain {
    fn from(name: DomainName) -> Self {
        match name {
            DomainName::Host => Self::Host,
            DomainName::Disk => Self::Disk,
            DomainName::Rack => Self::Above(Level::Rack),
            DomainName::Room => Self::Above(Level::Room),
            DomainName::Site => Self::Above(Level::Site),
        }
    }
}

/// What a pool is made with, and what can be changed later.
#[derive(Debug, Default, Args, Deserialize, JsonSchema)]
pub struct PoolSettings {
    /// Copies of each object [a new pool: 3].
    #[arg(long, alias = "replicas", value_parser = clap::value_parser!(u8).range(1..=i64::from(COPIES_MAX)))]
    pub copies: Option<u8>,
    /// Live copies or shards below which a placement group stops serving [a new pool, or with --copies: more than half of the
    /// copies; N+1 shards, or N if K is 1].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=MINIMUM_MAX))]
    pub min_copies: Option<u8>,
    /// What two copies or shards may not share [a new pool: host].
    #[arg(long, value_enum)]
    pub failure_domain: Option<DomainName>,
    /// Most copies or shards of an object in one failure domain [default: 1].
    #[arg(long, value_name = "M")]
    pub per_domain: Option<u8>,
    /// The classes of its disks, or `any` for all that there are now [a new pool: all, but not hard disks together with others].
    #[arg(long, value_name = "WORD[,WORD]", value_delimiter = ',')]
    pub class: Option<Vec<String>>,
    /// Primaries are on disks of this class where they can be; `any` for no preference.
    #[arg(long, value_name = "WORD")]
    pub primary_class: Option<String>,
    /// Keeps the copies of each placement group on the same of N parts of their disks, so that a core has few partners; 1 does
    /// not [a new pool: 8].
    #[arg(long, value_name = "N")]
    pub rails: Option<u8>,
    /// The time between two light scrubs of a placement group (versions and presence of all copies), or `none`. A number
    /// without a unit is hours [a new pool: 1d].
    #[arg(long, value_name = "TIME|none")]
    pub light_scrub: Option<OrNone<ScrubInterval>>,
    /// The same for deep scrubs (every block of every copy is read and compared) [a new pool: 7d].
    #[arg(long, value_name = "TIME|none")]
    pub deep_scrub: Option<OrNone<ScrubInterval>>,
}

impl PoolSettings {
    fn to_change(&self) -> PoolChange {
        let spread = SpreadChange {
            classes: self.class.clone(),
            primary_class: self.primary_class.clone(),
            domain: self.failure_domain.map(Domain::from),
            per_domain: self.per_domain,
            rails: self.rails,
        };

        PoolChange {
            copies: self.copies,
            min_copies: self.min_copies,
            spread,
            light_scrub_secs: scrub_secs(self.light_scrub),
            deep_scrub_secs: scrub_secs(self.deep_scrub),
            ..PoolChange::default()
        }
    }
}

/// Adds what `with_quotas` reads.
fn with_quota_reads(settings: &QuotaSettings, mut reads: Vec<String>) -> Vec<String> {
    if !settings.is_empty() {
        reads.extend(quotas::READS.map(str::to_owned));
    }
    reads
}

fn with_quotas(
    settings: &QuotaSettings,
    keys: &txn::Keys,
    (pool, request): (Pool, MetaRequest),
) -> Result<(Pool, MetaRequest), txn::AdminError> {
    let limiting = settings.txn(keys, &Account::Pool(pool.id), false)?;
    Ok((pool, quotas::join(request, limiting)))
}

fn scrub_secs(interval: Option<OrNone<ScrubInterval>>) -> Option<u64> {
    interval.map(|interval| interval.or_zero(|interval| interval.0))
}

/// Makes a pool.
#[derive(Debug, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// An erasure code in place of copies: N data shards (2 to 8) and K parity shards (1 to 4), of which any K may be lost.
    #[arg(long, aliases = ["erasure", "erasure-code"], value_name = "N+K", conflicts_with = "copies")]
    pub ec: Option<String>,
    /// The rest of a code that was typed with spaces.
    #[arg(hide = true)]
    #[serde(skip)]
    pub rest: Vec<String>,
    /// Placement groups [default: enough for ten times the disks].
    #[arg(long, alias = "pg-num", value_parser = clap::value_parser!(u32).range(1..=PGS_MAX))]
    pub pgs: Option<u32>,
    #[command(flatten)]
    #[serde(flatten)]
    pub settings: PoolSettings,
    #[command(flatten)]
    #[serde(flatten)]
    pub quotas: QuotaSettings,
}

pub struct NewPool {
    spec: PoolSpec,
    spread: SpreadChange,
}

impl Create {
    fn code(&self) -> Result<Option<Code>, Error> {
        match (&self.ec, self.rest.first()) {
            (None, None) => Ok(None),
            (None, Some(word)) => {
                let why = format!(
                    "{word:?} is one word too many: the kind of pool is chosen with `--copies 3` or `--ec 4+2`"
                );
                Err(Error::refused(format!("create pool {}", self.name), why))
            }
            (Some(first), _) => {
                require(self.settings.copies.is_none(), "create the pool", "give copies or ec, not both")?;
                let words = [std::slice::from_ref(first), &self.rest].concat();
                parse_code(&words.join(" ")).map(Some)
            }
        }
    }

    /// The default pool, with what the request says in its place.
    fn new_pool(&self) -> Result<NewPool, Error> {
        let code = self.code()?;
        let requested = self.settings.to_change();
        let defaults = PoolSpec::new(&self.name, requested.copies.unwrap_or(DEFAULT_COPIES));

        let scrub = ScrubPlan {
            light_secs: requested.light_scrub_secs.unwrap_or(defaults.scrub.light_secs),
            deep_secs: requested.deep_scrub_secs.unwrap_or(defaults.scrub.deep_secs),
        };

        let spec = PoolSpec { min_copies: requested.min_copies, code, pg_count: self.pgs, scrub, ..defaults };
        Ok(NewPool { spec, spread: requested.spread })
    }

    /// Adds to a refusal for too few hosts that several nodes share one, if that is so.
    fn explain(&self, cluster: &mut Cluster, why: txn::AdminError) -> Error {
        let lacks_hosts = matches!(
            why,
            txn::AdminError::Placement(PlacementError::NotEnoughDomains { kind: "host", .. })
                | txn::AdminError::Code(codes::CodeRefusal::TooWide { kind: "host", .. })
        );
        if lacks_hosts
            && let Ok(current) = ClusterState::read(cluster)
            && let Some(shared) = meta::outlook::shared_host_warning(&current.view)
        {
            return Error::refused(format!("create pool {}", self.name), format!("{why}\n  {shared}"));
        }
        why.into()
    }
}

/// Reads `N+K`.
fn parse_code(text: &str) -> Result<Code, Error> {
    Ok(codes::parse(text).map_err(txn::AdminError::from)?)
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = NewPool;
    type Reply = ListedPool;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let new = self.new_pool()?;
        let keys = cluster.keys(&txn::reads_create_pool())?;
        let (pool, request) =
            txn::create_pool_on(&keys, &new.spec, &new.spread).map_err(|why| self.explain(cluster, why))?;

        crate::pg_capacity::check_metadata(cluster, &pool, 0, pool.pg_count)?;
        crate::pg_capacity::check_cores(&keys.after(&request), &pool)?;

        let spread = keys.after(&request).get(&layout::pool_key(pool.id))?.unwrap_or_default();
        let what = format!(
            "create pool {} with {} in {}",
            pool.name,
            pool.kept(),
            counted(pool.pg_count, "placement group", "placement groups")
        );
        let mut plan = Plan::with(what, [describe_spread(&pool, &spread), tolerance(&pool, &spread)]);
        self.quotas.describe(cluster, &Account::Pool(pool.id), None, &mut plan)?;
        Ok(Planned::Proceed(new, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, new: NewPool) -> ApplyResult<Self> {
        let pool = cluster.change(
            "the list of pools",
            &with_quota_reads(&self.quotas, txn::reads_create_pool()),
            |keys| with_quotas(&self.quotas, keys, txn::create_pool_on(keys, &new.spec, &new.spread)?),
        )?;

        // The state only adds advice, so a failure to read it must not hide that the pool exists.
        let current = ClusterState::read(cluster).unwrap_or_default();
        let Pool { name, id, pg_count, .. } = &pool;

        let text = format!(
            "pool {name} created: number {id}, {}, {}",
            pool.kept(),
            counted(*pg_count, "placement group", "placement groups")
        );
        let spread = spread_of(cluster, &pool)?;
        let mut notes = vec![tolerance(&pool, &spread)];

        let topology = current.view.topology();
        let takes_all_classes = topology.classes().into_iter().all(|class| spread.takes(Some(class)));
        if new.spread.classes.is_none() && !takes_all_classes {
            let classes = spread.classes.join(",");
            notes.push(format!(
                "It takes only disks of the class {classes}, so as not to mix hard disks with others."
            ));
        }

        notes.extend(voter_caveat(&pool, &current));
        Ok(Outcome { reply: ListedPool::of(pool, spread, None), text, notes })
    }
}

/// Says so if the metadata survives fewer failed hosts than the pool does.
fn voter_caveat(pool: &Pool, current: &ClusterState) -> Option<String> {
    if pool.failure_domain != FailureDomain::Host {
        return None;
    }

    let voters = current.roster.voters.as_slice();
    if let [only] = voters
        && pool.copies > 1
    {
        return Some(format!(
            "Nothing serves while {}, the only metadata voter, is down.",
            current.node_name(*only)
        ));
    }

    let fatal = voters.len().div_ceil(2);
    let tolerated = usize::from(Protection::of(pool).failures_served);
    if pool.code.is_some() && voters.len() > 1 && tolerated >= fatal {
        return Some(format!(
            "Nothing serves while {fatal} of the {} metadata voters are down.",
            voters.len()
        ));
    }
    None
}

/// What may fail while writes continue, and how to change that.
fn tolerance(pool: &Pool, spread: &Spread) -> String {
    let (domain, per_domain) = Domain::of(pool, spread);
    if per_domain > 1 {
        return tolerance_of_shared_domains(pool, domain.word(), per_domain);
    }

    match pool.code {
        Some(code) => tolerance_of_code(pool, domain.word(), code),
        None => tolerance_of_copies(pool, domain.word()),
    }
}

fn tolerance_of_shared_domains(pool: &Pool, kind: &str, per_domain: u8) -> String {
    let name = last_word(&pool.name);
    let Pool { copies, min_copies, .. } = *pool;
    let Protection { failures_served, failures_survived, .. } = Protection::of(pool);
    let served = failures_served / per_domain;
    let survived = failures_survived / per_domain;
    let left = copies - per_domain;

    let advice = match (served, survived) {
        (_, 0) => format!(" WARNING: data is lost with a single {kind}."),
        (0, _) => format!(
            " To continue without one, with less protection of new writes: drystone pool set --min-copies {left} {name}"
        ),
        _ if usize::from(min_copies) == pool.scheme().needed() => {
            format!(
                " With {} down, writes are unprotected: one more failure loses them.",
                domains(served, kind)
            )
        }
        _ => String::new(),
    };

    format!(
        "A {kind} has up to {per_domain} of the {}, and the minimum is {min_copies}: {} may fail with I/O continuing, and \
             {survived} without loss of data.{advice}",
        pool.kept(),
        domains(served, kind)
    )
}

/// `1 host`, `2 racks`.
fn domains(count: u8, kind: &str) -> String {
    counted(count, kind, &format!("{kind}s"))
}

fn tolerance_of_code(pool: &Pool, kind: &str, code: Code) -> String {
    let name = last_word(&pool.name);
    let Pool { copies, min_copies, .. } = *pool;
    let Protection { usable_ratio, failures_served, failures_survived } = Protection::of(pool);

    let advice = if min_copies == code.data() {
        format!(
            "With {} down, writes are unprotected: one more failure loses them. To stop I/O \
                 instead: drystone pool set --min-copies {} {name}",
            domains(failures_served, kind),
            min_copies + 1
        )
    } else {
        format!(
            "The minimum is {min_copies} of {copies} shards: `drystone pool set --min-copies` changes it."
        )
    };

    format!(
        "{:.0}% of the disks' space is usable. {} may fail with writes continuing, and \
             {failures_survived} without loss of data.\n{advice}",
        usable_ratio * 100.0,
        domains(failures_served, kind)
    )
}

fn tolerance_of_copies(pool: &Pool, kind: &str) -> String {
    let name = last_word(&pool.name);
    let Pool { copies, min_copies, .. } = *pool;

    match copies.saturating_sub(min_copies) {
        _ if copies == 1 => format!(
            "Data is lost when any disk fails. With three {kind}s: drystone pool set --copies 3 {name}"
        ),
        0 => format!(
            "I/O stops while one {kind} is down, as the minimum is all {copies} copies. To continue then, with fewer copies of new \
             writes: drystone pool set --min-copies {} {name}",
            copies - 1
        ),
        spare => format!(
            "I/O continues with {} down: the minimum is {min_copies} of {copies} copies. `drystone pool set` \
             changes both.",
            domains(spare, kind)
        ),
    }
}

/// Changes a pool that is in use. What is not given stays as it is.
#[derive(Debug, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// The pool.
    pub pool: String,
    /// Another name.
    #[arg(long, value_name = "NAME", hide = true)]
    pub name: Option<String>,
    /// Only to say why it cannot be changed.
    #[arg(long, aliases = ["erasure", "erasure-code"], value_name = "N+K", hide = true)]
    #[serde(skip)]
    pub ec: Option<String>,
    /// Give it a further copy for each host that joins, up to three. --copies ends that.
    #[arg(long)]
    #[serde(default)]
    pub gain_copies: bool,
    /// Let a single copy spread over all hosts. The loss of any disk then damages all of its images.
    #[arg(long)]
    #[serde(default)]
    pub spread_single_copy: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub settings: PoolSettings,
    #[command(flatten)]
    #[serde(flatten)]
    pub quotas: QuotaSettings,
}

impl Change {
    fn to_change(&self) -> PoolChange {
        PoolChange {
            name: self.name.clone(),
            gains_copies: self.gain_copies.then_some(true),
            spreads_single_copy: self.spread_single_copy,
            ..self.settings.to_change()
        }
    }

    /// Whether the request names nothing but the pool.
    pub fn is_empty(&self) -> bool {
        self.ec.is_none() && self.quotas.is_empty() && self.to_change() == PoolChange::default()
    }
}

impl Operation for Change {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PoolChange;
    type Reply = ListedPool;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(!self.is_empty(), "change the pool", "say what is to be different")?;
        let change = self.to_change();
        let code = self.ec.as_deref().map(parse_code).transpose()?;

        let current = ClusterState::read(cluster)?;
        if let Some(code) = code {
            codes::check_unchanged(&current.keys, &self.pool, code)?;
        }

        let (pool, request) = change_pool(&current.keys, &self.pool, &change)?;
        check_copies_can_go(&current, &pool)?;

        let what = format!(
            "keep {} in pool {}, and serve with at least {}",
            pool.kept(),
            pool.name,
            pool.min_copies
        );

        let (mut plan, after) = Plan::of(what, &current, &request)?;
        let changes_spread = change.spread != SpreadChange::default() || self.spread_single_copy;
        if changes_spread {
            let spread = after.view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
            plan.effects
                .extend([describe_spread(&pool, &spread), tolerance(&pool, &spread).replace('\n', " ")]);
        }

        for (depth, secs) in [("light", change.light_scrub_secs), ("deep", change.deep_scrub_secs)] {
            if let Some(secs) = secs {
                plan.effects.push(format!("{depth} scrubs: {}", interval(secs)));
            }
        }

        if change == PoolChange::default() {
            plan = Plan::with(format!("change the quotas and limits of pool {}", pool.name), None::<String>);
        } else {
            let before = current.view.pools().get(&pool.id).map_or(0, |before| before.copies);
            describe_lost_redundancy(&mut plan, &pool, before);
        }
        self.quotas.describe(cluster, &Account::Pool(pool.id), None, &mut plan)?;

        if change.copies.is_some() || change.min_copies.is_some() || changes_spread {
            return Ok(Planned::Confirm(change, plan));
        }
        if !self.quotas.is_empty() {
            note_warnings(context, &plan);
        }
        Ok(Planned::Proceed(change, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: PoolChange) -> ApplyResult<Self> {
        let pool =
            cluster.change("the pool", &with_quota_reads(&self.quotas, reads_change_pool()), |keys| {
                with_quotas(&self.quotas, keys, change_pool(keys, &self.pool, &change)?)
            })?;
        let light = interval(pool.scrub.light_secs);
        let deep = interval(pool.scrub.deep_secs);
        let spread = spread_of(cluster, &pool)?;

        let text = format!(
            "pool {}: {}, at least {}; scrubs {light} light, {deep} deep; {}",
            pool.name,
            pool.kept(),
            pool.min_copies,
            describe_spread(&pool, &spread)
        );
        let text = self.quotas.lines().fold(text, |text, line| format!("{text}; {line}"));
        Ok(Outcome::new(ListedPool::of(pool, spread, None), text))
    }
}

fn describe_lost_redundancy(plan: &mut Plan, pool: &Pool, copies_before: u8) {
    if pool.copies < copies_before {
        let erased = copies_before - pool.copies;
        plan.effects.push(format!("{erased} of {copies_before} copies of everything are erased"));
    }

    if pool.min_copies == 1 {
        plan.warn("a write may be acknowledged by a single disk, and lost with it");
    }
    if pool.code.is_some_and(|code| code.data() == pool.min_copies) {
        plan.warn("a write may be acknowledged without a shard to spare, and lost with one disk");
    }
}

/// A scrub's interval, for people.
pub fn interval(secs: u64) -> String {
    match secs {
        0 => "never".to_owned(),
        secs => format!("every {} h", secs.div_ceil(SECS_PER_HOUR)),
    }
}

/// Removes a pool that has no images. The cluster finishes that in the background.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
    /// Although keys name it, and will have the same rights to any later pool of this name.
    #[arg(long)]
    #[serde(default)]
    pub keep_key_rights: bool,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let keys = cluster.keys(&[txn::reads_remove_pool(), vec![KEYS.to_owned()]].concat())?;
        txn::remove_pool(&keys, &self.name)?;

        let mut plan =
            Plan::new(format!("remove pool {}", self.name), "it has no images: no data is lost".into());
        let names =
            Vec::from_iter(txn::access::keys_of_pool(&keys, &self.name).into_iter().map(|key| key.name));
        if !names.is_empty() {
            let risk = format!("these keys hold for any later pool of this name: {}", txn::some_of(&names));
            if !self.keep_key_rights {
                let remedy = "Take the pool from them with `drystone key edit`, remove them, or give --keep-key-rights";
                return Err(Error::refused(plan.what, format!("{risk}. {remedy}")));
            }
            plan.warn(risk);
        }
        Ok(Planned::Confirm((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        cluster.apply("the pool", &txn::reads_remove_pool(), |keys| txn::remove_pool(keys, &self.name))?;
        done(format!("pool {} is being removed", self.name))
    }
}
