//! Pools are made, changed and removed.

use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::layout::spread_words;
use crate::plan::{Plan, warning};
use crate::state::ClusterState;
use meta::space::PoolSpace;
use meta::txn::change::{PoolChange, change_pool, reads_change_pool};
use meta::txn::codes::{self, Protection};
use meta::txn::spread::{Domain, SpreadChange};
use meta::txn::{self, PoolSpec, last_word};
use placement::access::KEYS;
use placement::layout::{self, Spread};
use placement::{FailureDomain, PlacementError, Pool, ScrubPlan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::access::KeyRole;
use wire::shard::Code;

/// Longest time between two scrubs, in hours: ten years.
pub const SCRUB_HOURS_MAX: u64 = 10 * 365 * 24;
/// Copies of a new pool, unless the request says it.
const USUAL_COPIES: u8 = 3;

/// A pool with what it survives.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ListedPool")]
pub struct Listed {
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
    /// Its space, unless it is new or the key is a user's.
    #[serde(flatten)]
    pub space: Option<PoolSpace>,
}

impl Listed {
    fn of(pool: Pool, spread: Spread, space: Option<PoolSpace>) -> Self {
        let ((domain, per_domain), protection) = (Domain::of(&pool, &spread), Protection::of(&pool));
        let Spread { classes, primary_class, .. } = spread;
        Self { pool, protection, classes, primary_class, domain, per_domain, space }
    }
}

fn spread_of(cluster: &mut Cluster, pool: &Pool) -> Result<Spread, Error> {
    Ok(cluster.value(&layout::pool_key(pool.id))?.unwrap_or_default())
}

/// All pools.
pub fn list(cluster: &mut Cluster) -> Result<Vec<Listed>, Error> {
    if cluster.rights()?.role == KeyRole::User {
        let pools = cluster.pools()?.into_iter();
        return pools
            .map(|pool| spread_of(cluster, &pool).map(|spread| Listed::of(pool, spread, None)))
            .collect();
    }
    let ClusterState { view, reports, .. } = ClusterState::with_quotas(cluster)?;
    let all = view.pools().values().cloned().zip(PoolSpace::of_all(&view, &reports).into_values());
    let listed = |(pool, space): (Pool, _)| {
        let spread = view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
        Listed::of(pool, spread, Some(space))
    };
    Ok(all.map(listed).collect())
}

/// Makes a pool.
#[derive(Debug)]
pub struct Create(pub PoolSpec, pub SpreadChange);

impl Create {
    /// One that differs from the usual pool as asked. `code` is `N+K`.
    pub fn new(
        name: &str,
        asked: PoolChange,
        code: Option<&str>,
        pg_count: Option<u32>,
    ) -> Result<Self, Error> {
        let usual = PoolSpec::new(name, asked.copies.unwrap_or(USUAL_COPIES));
        let scrub = ScrubPlan {
            light_secs: asked.light_scrub_secs.unwrap_or(usual.scrub.light_secs),
            deep_secs: asked.deep_scrub_secs.unwrap_or(usual.scrub.deep_secs),
        };
        let code = code.map(parse_code).transpose()?;
        Ok(Self(PoolSpec { min_copies: asked.min_copies, code, pg_count, scrub, ..usual }, asked.spread))
    }
}

/// Reads `N+K`.
pub fn parse_code(text: &str) -> Result<Code, Error> {
    Ok(codes::parse(text).map_err(txn::AdminError::from)?)
}

impl Operation for Create {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let keys = cluster.keys(&txn::reads_create_pool())?;
        let planned = txn::create_pool_on(&keys, &self.0, &self.1);
        if let Ok((pool, request)) = &planned {
            crate::pg_room::check_metadata(cluster, pool, 0, pool.pg_count)?;
            crate::pg_room::check_cores(&keys.after(request), pool)?;
        }
        if !context.is_dry_run() {
            return Ok(Next::Apply(()));
        }
        let (pool, request) = planned?;
        let spread = keys.after(&request).get(&layout::pool_key(pool.id))?.unwrap_or_default();
        let what =
            format!("create pool {} with {} in {} placement groups", pool.name, pool.kept(), pool.pg_count);
        Ok(Next::Ask((), Plan::with(what, vec![spread_words(&pool, &spread), tolerance(&pool, &spread)])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let pool = cluster.change("the list of pools", &txn::reads_create_pool(), |keys| {
            txn::create_pool_on(keys, &self.0, &self.1)
        });
        let current = ClusterState::read(cluster).unwrap_or_default();
        if let (
            Err(Error::Plan(
                why @ (txn::AdminError::Placement(PlacementError::NotEnoughDomains { kind: "host", .. })
                | txn::AdminError::Code(codes::CodeRefusal::TooWide { kind: "host", .. })),
            )),
            Some(shared),
        ) = (&pool, current.shared_host())
        {
            return Err(Error::refused(format!("create pool {}", self.0.name), format!("{why}\n  {shared}")));
        }
        let pool = pool?;
        let Pool { name, id, pg_count, .. } = &pool;
        let text = format!("pool {name} created: number {id}, {}, {pg_count} placement groups", pool.kept());
        let spread = spread_of(cluster, &pool)?;
        let mut notes = vec![tolerance(&pool, &spread)];
        let all = current.view.topology();
        if self.1.classes.is_none() && !all.classes().into_iter().all(|class| spread.takes(Some(class))) {
            let classes = spread.classes.join(",");
            notes.push(format!(
                "It takes only disks of the class {classes}, so as not to mix hard disks with others."
            ));
        }
        let voters = current.roster.voters.len();
        if pool.code.is_some()
            && pool.failure_domain == FailureDomain::Host
            && voters > 1
            && usize::from(Protection::of(&pool).failures_served) >= voters.div_ceil(2)
        {
            notes.push(format!(
                "Nothing serves while {} of the {voters} metadata voters are down.",
                voters.div_ceil(2)
            ));
        }
        if let ([only], FailureDomain::Host, 2..) =
            (current.roster.voters.as_slice(), pool.failure_domain, pool.copies)
        {
            notes.push(format!(
                "Nothing serves while {}, the only metadata voter, is down.",
                current.node_name(*only)
            ));
        }
        Ok(Outcome { reply: Listed::of(pool, spread, None), text, notes })
    }
}

/// What may fail while writes continue, and how to change that.
fn tolerance(pool: &Pool, spread: &Spread) -> String {
    let (domain, most) = Domain::of(pool, spread);
    let (kind, name) = (domain.word(), last_word(&pool.name));
    let Pool { copies, min_copies, .. } = *pool;
    if most > 1 {
        let Protection { failures_served, failures_survived, .. } = Protection::of(pool);
        let (served, survived, left) = (failures_served / most, failures_survived / most, copies - most);
        let more = match (served, survived) {
            (_, 0) => format!(" WARNING: data is lost with a single {kind}."),
            (0, _) => format!(
                " To continue without one, with less protection of new writes: drystone pool set --min-copies {left} {name}"
            ),
            _ if usize::from(min_copies) == pool.scheme().needed() => {
                format!(
                    " While {served} {kind}(s) are down, writes are unprotected: one more failure loses them."
                )
            }
            _ => String::new(),
        };
        return format!(
            "A {kind} has up to {most} of the {}, and the minimum is {min_copies}: {served} {kind}(s) may fail with I/O going on, and \
             {survived} without loss of data.{more}",
            pool.kept()
        );
    }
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
            "I/O stops while one {kind} is down, as the minimum is all {copies} copies. To continue then, with fewer copies of new \
             writes: drystone pool set --min-copies {} {name}",
            copies - 1
        ),
        spare => format!(
            "I/O continues while {spare} {kind}(s) are down: the minimum is {min_copies} of {copies} copies. `drystone pool set` \
             changes both."
        ),
    }
}

/// Changes a pool that is in use.
#[derive(Debug)]
pub struct Change {
    /// Its name.
    pub pool: String,
    /// What is to be different.
    pub change: PoolChange,
    /// Refused unless it is the code that the pool has.
    pub code: Option<Code>,
}

impl Operation for Change {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        let (current, change) = (ClusterState::read(cluster)?, &self.change);

        if let Some(code) = self.code {
            codes::check_unchanged(&current.keys, &self.pool, code)?;
        }
        let (pool, request) = change_pool(&current.keys, &self.pool, change)?;
        let what = format!(
            "keep {} in pool {}, and serve with at least {}",
            pool.kept(),
            pool.name,
            pool.min_copies
        );
        let (mut plan, after) = Plan::of(what, &current, &request)?;
        let spreads = change.spread != SpreadChange::default();
        if spreads {
            let spread = after.view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
            plan.effects.extend([spread_words(&pool, &spread), tolerance(&pool, &spread).replace('\n', " ")]);
        }
        for (depth, secs) in [("light", change.light_scrub_secs), ("deep", change.deep_scrub_secs)] {
            plan.effects.extend(secs.map(|secs| format!("{depth} scrubs: {}", interval(secs))));
        }
        let before = current.view.pools().get(&pool.id).map_or(0, |before| before.copies);
        if pool.copies < before {
            plan.effects
                .push(format!("{} of {before} copies of everything are erased", before - pool.copies));
        }
        if pool.min_copies == 1 {
            plan.warn("a write may be acknowledged by a single disk, and lost with it");
        }
        if pool.code.is_some_and(|code| code.data() == pool.min_copies) {
            plan.warn("a write may be acknowledged without a shard to spare, and lost with one disk");
        }
        let matters = change.copies.is_some() || change.min_copies.is_some() || spreads;
        Ok(if matters || context.is_dry_run() { Next::Ask((), plan) } else { Next::Apply(()) })
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let pool = cluster
            .change("the pool", &reads_change_pool(), |keys| change_pool(keys, &self.pool, &self.change))?;
        let [light, deep] = [pool.scrub.light_secs, pool.scrub.deep_secs].map(interval);
        let spread = spread_of(cluster, &pool)?;
        let text = format!(
            "pool {}: {}, at least {}; scrubs {light} light, {deep} deep; {}",
            pool.name,
            pool.kept(),
            pool.min_copies,
            spread_words(&pool, &spread)
        );
        Ok(Outcome::new(Listed::of(pool, spread, None), text))
    }
}

/// A scrub's interval, for people.
pub fn interval(secs: u64) -> String {
    match secs {
        0 => "never".to_owned(),
        secs => format!("every {} h", secs.div_ceil(3600)),
    }
}

/// Begins the removal of a pool without images; the director finishes it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
}

impl Operation for Remove {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let keys = cluster.keys(&[txn::reads_remove_pool(), vec![KEYS.to_owned()]].concat())?;
        txn::remove_pool(&keys, &self.name)?;
        let mut plan =
            Plan::new(format!("remove pool {}", self.name), "it has no images: no data is lost".into());
        let names =
            Vec::from_iter(txn::access::keys_of_pool(&keys, &self.name).into_iter().map(|key| key.name));
        plan.extend((!names.is_empty()).then(|| {
            warning(format!("these keys hold for any later pool of this name: {}", txn::some_of(&names)))
        }));
        Ok(Next::Ask((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        cluster.apply("the pool", &txn::reads_remove_pool(), |keys| txn::remove_pool(keys, &self.name))?;
        done(format!("pool {} is being removed", self.name))
    }
}
