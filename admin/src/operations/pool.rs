//! Pools are made, changed and removed.

use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::state::ClusterState;
use meta::admin::change::{PoolChange, change_pool, reads_change_pool};
use meta::admin::codes::{self, Protection};
use meta::admin::{self, PoolSpec, last_word};
use meta::space::PoolSpace;
use placement::access::KEYS;
use placement::{FailureDomain, PlacementError, Pool};
use serde::Serialize;
use wire::access::KeyRole;
use wire::shard::Code;

/// A pool with what it survives.
#[derive(Serialize)]
#[non_exhaustive]
pub struct Listed {
    /// Its record.
    #[serde(flatten)]
    pub pool: Pool,
    #[serde(flatten)]
    protection: Protection,
    /// Its space, unless it is new or the key is a user's.
    #[serde(flatten)]
    pub space: Option<PoolSpace>,
}

/// All pools.
pub fn list(cluster: &mut Cluster) -> Result<Vec<Listed>, Error> {
    if cluster.rights()?.role == KeyRole::User {
        let listed = |pool| Listed { protection: Protection::of(&pool), pool, space: None };
        return Ok(cluster.pools()?.into_iter().map(listed).collect());
    }
    let ClusterState { view, reports, .. } = ClusterState::with_quotas(cluster)?;
    let all = view.pools().values().cloned().zip(PoolSpace::of_all(&view, &reports).into_values());
    Ok(all
        .map(|(pool, space)| Listed { protection: Protection::of(&pool), pool, space: Some(space) })
        .collect())
}

/// Makes a pool.
#[derive(Debug)]
pub struct Create(pub PoolSpec);

impl Operation for Create {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let pool = cluster.create_pool(&self.0);
        let current = ClusterState::read(cluster).unwrap_or_default();
        if let (
            Err(Error::Plan(
                why @ (admin::AdminError::Placement(PlacementError::NotEnoughDomains {
                    kind: "host", ..
                })
                | admin::AdminError::Code(codes::CodeRefusal::TooWide { kind: "host", .. })),
            )),
            Some(shared),
        ) = (&pool, current.shared_host())
        {
            return Err(Error::refused(format!("create pool {}", self.0.name), format!("{why}\n  {shared}")));
        }
        let pool = pool?;
        let Pool { name, id, pg_count, .. } = &pool;
        let text = format!("pool {name} created: number {id}, {}, {pg_count} placement groups", pool.kept());
        let mut notes = vec![tolerance(&pool)];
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
        Ok(Outcome { reply: Listed { protection: Protection::of(&pool), pool, space: None }, text, notes })
    }
}

/// What may fail while writes continue, and how to change that.
fn tolerance(pool: &Pool) -> String {
    let (kind, name) = (format!("{:?}", pool.failure_domain).to_lowercase(), last_word(&pool.name));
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
        let (mut plan, _) = Plan::of(what, &current, &request)?;
        let before = current.view.pools().get(&pool.id).map_or(0, |before| before.copies);
        if pool.copies < before {
            plan.effects
                .push(format!("{} of {before} copies of everything are erased", before - pool.copies));
        }
        if pool.min_copies == 1 {
            plan.effects
                .push("WARNING: a write may be acknowledged by a single disk, and lost with it".into());
        }
        if pool.code.is_some_and(|code| code.data() == pool.min_copies) {
            plan.effects.push(
                "WARNING: a write may be acknowledged without a shard to spare, and lost with one disk"
                    .into(),
            );
        }
        let matters =
            change.copies.is_some() || change.min_copies.is_some() || change.failure_domain.is_some();
        Ok(if matters || context.is_dry_run() { Next::Ask((), plan) } else { Next::Apply(()) })
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let pool = cluster
            .change("the pool", &reads_change_pool(), |keys| change_pool(keys, &self.pool, &self.change))?;
        let [light, deep] = [pool.scrub.light_secs, pool.scrub.deep_secs].map(interval);
        let text = format!(
            "pool {}: {}, at least {}; scrubs {light} light, {deep} deep",
            pool.name,
            pool.kept(),
            pool.min_copies
        );
        Ok(Outcome::new(pool, text))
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
#[derive(Debug)]
pub struct Remove {
    /// Its name.
    pub name: String,
}

impl Operation for Remove {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let keys = cluster.keys(&[admin::reads_remove_pool(), vec![KEYS.to_owned()]].concat())?;
        admin::remove_pool(&keys, &self.name)?;
        let mut plan =
            Plan::new(format!("remove pool {}", self.name), "it has no images: no data is lost".into());
        let names =
            Vec::from_iter(admin::access::keys_of_pool(&keys, &self.name).into_iter().map(|key| key.name));
        plan.effects.extend((!names.is_empty()).then(|| {
            format!("WARNING: these keys hold for any later pool of this name: {}", admin::some_of(&names))
        }));
        Ok(Next::Ask((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        cluster
            .apply("the pool", &admin::reads_remove_pool(), |keys| admin::remove_pool(keys, &self.name))?;
        done(format!("pool {} is being removed", self.name))
    }
}
