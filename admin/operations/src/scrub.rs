//! The copies of placement groups are compared now. What is bad is repaired from a good copy.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, decode};
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, fields,
    require,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use clap::Args;
use meta::txn::{counted, listed, reads_want_scrub, want_scrub};
use placement::{PgRecord, ScrubDepth, ScrubRecord, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::PgId;
use wire::control::Change;

pub(crate) const OPERATIONS: &[Definition] =
    &[Definition::of::<Scrub>("pg/scrub"), Definition::of::<Repair>("pg/repair")];

/// Deep scrubs of one repair: the first finds, the second confirms; more only if something decays meanwhile.
const REPAIR_ROUNDS: usize = 3;

/// How long a placement group may be without a primary before that is worth an error: one that is handed over, or whose
/// node has just died, has another one by then.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(5);

/// The placement groups that a request is about.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct PgSelection {
    /// Placement groups, as POOL.INDEX (`drystone pg ls` shows them).
    #[arg(value_name = "PG", required_unless_present = "pool", conflicts_with = "pool", value_parser = fields::parse_pg)]
    #[serde(default, deserialize_with = "fields::pgs")]
    #[schemars(with = "Vec<String>")]
    pub pgs: Vec<PgId>,
    /// All placement groups of this pool.
    #[arg(long)]
    pub pool: Option<String>,
}

impl PgSelection {
    fn resolve(&self, cluster: &mut Cluster) -> Result<Vec<PgId>, Error> {
        require(self.pgs.is_empty() == self.pool.is_some(), "compare copies", "give pgs or a pool")?;
        let Some(pool) = &self.pool else { return Ok(self.pgs.clone()) };

        let prefix = key::pgs_of(cluster.pool(pool)?.id);
        Ok(cluster.by_pg::<PgRecord>(&prefix, key::parse_pg)?.into_keys().collect())
    }

    fn plan<R>(&self, cluster: &mut Cluster, depth: ScrubDepth) -> Result<Planned<Vec<PgId>, R>, Error> {
        let pgs = self.resolve(cluster)?;
        for pg in &self.pgs {
            want_scrub(&cluster.keys(&reads_want_scrub(*pg))?, *pg, depth)?;
        }

        let effect = match depth {
            ScrubDepth::Deep => "every block of every copy is read; what is bad is repaired from a good copy",
            _ => "their versions are compared; what is bad is repaired from a good copy",
        };

        let plan = Plan::with(
            format!("compare the copies of {}", counted(pgs.len(), "placement group", "placement groups")),
            [effect],
        );
        Ok(Planned::Proceed(pgs, plan))
    }
}

/// Compares all copies of placement groups, and repairs what is bad.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Scrub {
    #[command(flatten)]
    #[serde(flatten)]
    pub selection: PgSelection,
    /// Read every block of every copy, instead of comparing versions only.
    #[arg(long)]
    #[serde(default)]
    pub deep: bool,
}

/// What a scrub has found.
#[derive(Serialize, JsonSchema)]
pub struct Scrubbed {
    #[serde(skip)]
    pub pg: PgId,
    /// What its primary has recorded.
    #[serde(flatten)]
    pub record: ScrubRecord,
    /// Copies that could not be compared.
    pub copies_missing: usize,
}

impl Scrub {
    fn depth(&self) -> ScrubDepth {
        if self.deep { ScrubDepth::Deep } else { ScrubDepth::Light }
    }
}

impl Operation for Scrub {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Vec<PgId>;
    type Reply = BTreeMap<String, Scrubbed>;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        self.selection.plan(cluster, self.depth())
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, pgs: Vec<PgId>) -> ApplyResult<Self> {
        let mut missing = missing_copies(cluster, &pgs)?;
        let records = scrub(context, cluster, &pgs, self.depth())?;
        // A copy that has come or gone meanwhile was not compared in full.
        missing.extend(missing_copies(cluster, &pgs)?);

        let objects: u64 = records.values().map(|record| record.objects).sum();
        let objects = counted(objects, "object", "objects");
        let bad: u64 = records.values().map(|record| record.errors).sum();
        let mut text = match bad {
            0 if missing.is_empty() => format!("{objects} compared: all copies are there and equal"),
            0 if self.deep => {
                format!("{objects} compared block by block: the copies that are up are equal")
            }
            0 => format!("{objects} compared by version: the copies that are up are equal"),
            bad => format!(
                "{objects} compared, {bad} with a bad or different copy: they are repaired from good copies, and `drystone status` names what has none"
            ),
        };

        if !missing.is_empty() {
            text += &format!("\n{}", describe_missing(&missing));
        }

        let mut reply = BTreeMap::new();
        for (pg, record) in records {
            let copies_missing = missing.get(&pg).copied().unwrap_or(0);
            reply.insert(pg.to_string(), Scrubbed { pg, record, copies_missing });
        }
        Ok(Outcome::new(reply, in_terms_of_pool(cluster, &pgs, text)?))
    }
}

/// Compares all copies deeply until nothing bad is left.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Repair {
    #[command(flatten)]
    #[serde(flatten)]
    pub selection: PgSelection,
}

impl Operation for Repair {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Vec<PgId>;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        self.selection.plan(cluster, ScrubDepth::Deep)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, pgs: Vec<PgId>) -> ApplyResult<Self> {
        let mut bad = 0;
        for round in 0..REPAIR_ROUNDS {
            let records = scrub(context, cluster, &pgs, ScrubDepth::Deep)?;
            let errors: u64 = records.values().map(|record| record.errors).sum();
            if errors > 0 {
                bad = bad.max(errors);
                continue;
            }

            let missing = missing_copies(cluster, &pgs)?;
            let text = if !missing.is_empty() {
                format!(
                    "{} repaired; {}",
                    counted(bad, "object was", "objects were"),
                    describe_missing(&missing)
                )
            } else if round == 0 {
                "nothing to repair: all copies are there and equal".to_owned()
            } else {
                format!(
                    "{} had a bad or different copy; all copies are equal now",
                    counted(bad, "object", "objects")
                )
            };
            return done(in_terms_of_pool(cluster, &pgs, text)?);
        }

        let why =
            format!("{bad} still have a bad copy; `drystone status` names the images that have lost blocks");
        Err(Error::refused("repair every object", in_terms_of_pool(cluster, &pgs, why)?))
    }
}

/// Refuses a placement group that stays without a primary, as nobody would scrub it.
fn wait_for_primaries(cluster: &mut Cluster, pgs: &[PgId]) -> Result<(), Error> {
    cluster.wait_until(HAND_OVER_LIMIT, |cluster, is_late| {
        let records = cluster.by_pg::<PgRecord>(key::PGS, key::parse_pg)?;
        let leaderless = pgs.iter().find(|pg| records.get(pg).is_some_and(|record| record.primary.is_none()));

        match leaderless {
            None => Ok(Some(())),
            Some(pg) if is_late => {
                let what = format!("compare the copies of placement group {pg}");
                Err(Error::refused(what, "it has no primary now; see `drystone status`"))
            }
            Some(_) => Ok(None),
        }
    })
}

/// Asks for scrubs and waits until all have been made.
fn scrub(
    context: &dyn Context,
    cluster: &mut Cluster,
    pgs: &[PgId],
    depth: ScrubDepth,
) -> Result<BTreeMap<PgId, ScrubRecord>, Error> {
    wait_for_primaries(cluster, pgs)?;

    for pg in pgs {
        cluster.apply("the placement group", &reads_want_scrub(*pg), |keys| want_scrub(keys, *pg, depth))?;
    }

    let bar = context.pg_bar("comparing copies", pgs.len() as u64);
    let mut records = BTreeMap::new();
    cluster.watch(key::SCRUBS, |_, changes| {
        for change in changes {
            if let Change::Put(item) = change
                && let Some(pg) = key::parse_scrub(&item.key)
            {
                records.insert(pg, decode::<ScrubRecord>(item)?);
            }
        }

        let is_pending = |pg: &&PgId| records.get(pg).is_none_or(|record| record.wanted.is_some());
        let pending = pgs.iter().filter(is_pending).count();
        bar.report(ProgressEvent::Position((pgs.len() - pending) as u64));
        Ok(pending > 0)
    })?;

    bar.report(ProgressEvent::End);
    records.retain(|pg, _| pgs.contains(pg));
    Ok(records)
}

/// Those of these placement groups that lack complete copies, and how many.
fn missing_copies(cluster: &mut Cluster, pgs: &[PgId]) -> Result<BTreeMap<PgId, usize>, Error> {
    let state = ClusterState::read(cluster)?;

    let mut missing = BTreeMap::new();
    for pg in pgs {
        let Some(entry) = state.view.pgs().get(pg) else { continue };
        let copies = state.missing_copies(*pg, &entry.record);
        if copies > 0 {
            missing.insert(*pg, copies);
        }
    }
    Ok(missing)
}

/// Whether all of these placement groups are of erasure-coded pools.
fn is_coded(cluster: &mut Cluster, pgs: &[PgId]) -> Result<bool, Error> {
    let pools = cluster.pools()?;
    Ok(pgs.iter().all(|pg| pools.iter().any(|pool| pool.id == pg.pool && pool.code.is_some())))
}

/// Rewords a result if it is about erasure-coded pools: their shards are consistent where copies are equal.
fn in_terms_of_pool(cluster: &mut Cluster, pgs: &[PgId], text: String) -> Result<String, Error> {
    if !is_coded(cluster, pgs)? {
        return Ok(text);
    }

    Ok(text
        .replace("what has none", "what has too few")
        .replace("copies", "shards")
        .replace("copy", "shard")
        .replace("equal", "consistent"))
}

/// What a scrub could not look at.
fn describe_missing(missing: &BTreeMap<PgId, usize>) -> String {
    let copies = missing.values().sum::<usize>();
    let pgs = listed(&missing.keys().collect::<Vec<_>>(), "placement group", "placement groups");
    let copies = counted(copies, "copy is missing and was", "copies are missing and were");
    format!("{copies} not compared, of {pgs}: see `drystone explain pg`")
}
