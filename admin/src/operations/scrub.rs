//! The copies of placement groups are compared now. What is bad is repaired from a good copy.

use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::Error;
use crate::cluster::{Cluster, decode};
use crate::context::{Context, Step};
use crate::state::ClusterState;
use meta::txn::{reads_want_scrub, some_of, want_scrub};
use placement::{PgRecord, ScrubDepth, ScrubRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::PgId;
use wire::control::Change;

/// Deep scrubs of one repair: the first finds, the second confirms; more only if something decays meanwhile.
const REPAIR_ROUNDS: usize = 3;

/// How long a placement group may be without a primary before that is worth an error: one that is handed over, or whose
/// node has just died, has another one by then.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(5);

/// Some placement groups.
#[derive(Debug)]
pub enum Which {
    /// These.
    Named(Vec<PgId>),
    /// All of this pool.
    AllOf(String),
}

impl Which {
    pub(super) fn find(&self, cluster: &mut Cluster) -> Result<Vec<PgId>, Error> {
        match self {
            Self::Named(pgs) => Ok(pgs.clone()),
            Self::AllOf(pool) => {
                let prefix = key::pgs_of(cluster.pool(pool)?.id);
                Ok(cluster.by_pg::<PgRecord>(&prefix, key::parse_pg)?.into_keys().collect())
            }
        }
    }
}

/// Compares all copies once, and replies when that is done.
#[derive(Debug)]
pub struct Scrub {
    /// Of these placement groups.
    pub which: Which,
    /// Every block is read.
    pub deep: bool,
}

/// What a scrub has found.
#[derive(Serialize, JsonSchema)]
pub struct Scrubbed {
    /// Where.
    #[serde(skip)]
    pub pg: PgId,
    /// What its primary has recorded.
    #[serde(flatten)]
    pub record: ScrubRecord,
    /// Copies that could not be compared.
    pub copies_missing: usize,
}

impl Operation for Scrub {
    type Subject = Vec<PgId>;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        self.which.find(cluster).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, pgs: Vec<PgId>) -> Applied<Self> {
        let mut missing = lacking(cluster, &pgs)?;
        let found =
            scrub(context, cluster, &pgs, if self.deep { ScrubDepth::Deep } else { ScrubDepth::Light })?;
        // A copy that has come or gone meanwhile was not compared in full.
        missing.extend(lacking(cluster, &pgs)?);
        let (objects, bad) = found
            .values()
            .fold((0, 0), |(objects, bad), record| (objects + record.objects, bad + record.errors));
        let mut text = match bad {
            0 if missing.is_empty() => format!("{objects} objects compared: all copies are there and equal"),
            0 if self.deep => {
                format!("{objects} objects compared block by block: the copies that are up are equal")
            }
            0 => format!("{objects} objects compared by version: the copies that are up are equal"),
            bad => format!(
                "{objects} objects compared, {bad} with a bad or different copy: they are repaired from good copies, and `drystone status` names what has none"
            ),
        };
        if !missing.is_empty() {
            text += &format!("\n{}", not_compared(&missing));
        }
        let named = |(pg, record): (PgId, ScrubRecord)| {
            (pg.to_string(), Scrubbed { pg, record, copies_missing: missing.get(&pg).copied().unwrap_or(0) })
        };
        Ok(Outcome::new(found.into_iter().map(named).collect(), worded(is_coded(cluster, &pgs)?, &text)))
    }
}

/// Compares all copies deeply until nothing bad is left.
#[derive(Debug)]
pub struct Repair(pub Which);

impl Operation for Repair {
    type Subject = Vec<PgId>;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        self.0.find(cluster).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, pgs: Vec<PgId>) -> Applied<Self> {
        let (mut bad, is_coded) = (0, is_coded(cluster, &pgs)?);
        for round in 0..REPAIR_ROUNDS {
            let found = scrub(context, cluster, &pgs, ScrubDepth::Deep)?;
            let now: u64 = found.values().map(|record| record.errors).sum();
            if now == 0 {
                let missing = lacking(cluster, &pgs)?;
                return done(worded(
                    is_coded,
                    &match (round, bad) {
                        _ if !missing.is_empty() => {
                            format!("{bad} objects were repaired; {}", not_compared(&missing))
                        }
                        (0, _) => "nothing to repair: all copies are there and equal".to_string(),
                        (_, bad) => {
                            format!("{bad} objects had a bad or different copy; all copies are equal now")
                        }
                    },
                ));
            }
            bad = bad.max(now);
        }
        Err(Error::refused(
            "repair every object",
            worded(
                is_coded,
                &format!(
                    "{bad} still have a bad copy; `drystone status` names the images that have lost blocks"
                ),
            ),
        ))
    }
}

/// Asks for scrubs and waits until all have been made.
fn scrub(
    context: &dyn Context,
    cluster: &mut Cluster,
    pgs: &[PgId],
    depth: ScrubDepth,
) -> Result<BTreeMap<PgId, ScrubRecord>, Error> {
    let leaderless = cluster.wait_until(HAND_OVER_LIMIT, |cluster, is_late| {
        let records = cluster.by_pg::<PgRecord>(key::PGS, key::parse_pg)?;
        let first = pgs.iter().find(|pg| records.get(pg).is_some_and(|record| record.primary.is_none()));
        Ok((is_late || first.is_none()).then_some(first))
    })?;
    if let Some(pg) = leaderless {
        let what = format!("compare the copies of placement group {pg}");
        return Err(Error::refused(what, "it has no primary now; see `drystone status`"));
    }
    for pg in pgs {
        cluster.apply("the placement group", &reads_want_scrub(*pg), |keys| want_scrub(keys, *pg, depth))?;
    }
    let bar = context.pg_bar("comparing copies", pgs.len() as u64);
    let mut known = BTreeMap::new();
    cluster.watch(key::SCRUBS, |_, changes| {
        for change in changes {
            if let Change::Put(item) = change
                && let Some(pg) = key::parse_scrub(&item.key)
            {
                known.insert(pg, decode::<ScrubRecord>(item)?);
            }
        }
        let waiting = |pg: &&PgId| known.get(pg).is_none_or(|record| record.wanted.is_some());
        let left = pgs.iter().filter(waiting).count();
        bar.tell(Step::Position((pgs.len() - left) as u64));
        Ok(left > 0)
    })?;
    bar.tell(Step::End);
    known.retain(|pg, _| pgs.contains(pg));
    Ok(known)
}

/// Those of these placement groups that lack complete copies, and how many.
fn lacking(cluster: &mut Cluster, pgs: &[PgId]) -> Result<BTreeMap<PgId, usize>, Error> {
    let current = ClusterState::read(cluster)?;
    let lacks = |pg: &PgId| Some((*pg, current.lacks(*pg, &current.view.pgs().get(pg)?.record)));
    Ok(pgs.iter().filter_map(lacks).filter(|(_, copies)| *copies > 0).collect())
}

/// Whether all of these placement groups are of erasure-coded pools.
fn is_coded(cluster: &mut Cluster, pgs: &[PgId]) -> Result<bool, Error> {
    let pools = cluster.pools()?;
    Ok(pgs.iter().all(|pg| pools.iter().any(|pool| pool.id == pg.pool && pool.code.is_some())))
}

/// A result in the words for shards, which are consistent where copies are equal.
fn worded(is_coded: bool, text: &str) -> String {
    let words = [
        ("what has none", "what has too few"),
        ("copies", "shards"),
        ("copy", "shard"),
        ("equal", "consistent"),
    ];
    words
        .iter()
        .filter(|_| is_coded)
        .fold(text.to_owned(), |text, (copies, shards)| text.replace(copies, shards))
}

/// What a scrub could not look at.
fn not_compared(missing: &BTreeMap<PgId, usize>) -> String {
    let (copies, pgs) = (missing.values().sum::<usize>(), some_of(&missing.keys().collect::<Vec<_>>()));
    format!(
        "{copies} copies are missing and were not compared, of placement group(s) {pgs}: see `drystone explain pg`"
    )
}
