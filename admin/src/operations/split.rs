//! A pool gets more placement groups. The cluster does the work; the command only asks, and watches.

use super::{ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::{Context, ProgressEvent};
use crate::plan::{Plan, warning};
use crate::state::{ClusterState, describe_forecast};
use crate::units::{ByteSize, Seconds};
use clap::Args;
use meta::split::{self, SplitOutcome};
use meta::txn::reads_map;
use placement::{PgWord, Pool};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::NodeId;
use wire::control::MetaRequest;

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<Split>("pool/split").command("pool set")];

/// For the forecast of the pause, as docs/growing.md has measured them: PGs, old and new together, that a second of it is enough for.
const PGS_PER_SECOND: u64 = 2_000;
/// For the same forecast: the objects that a core counts in a second.
const OBJECTS_PER_SECOND: u64 = 10_000_000;
/// Longer than anybody watches.
const WATCH_LIMIT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Gives a pool more placement groups. Its present number calls a split off.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Split {
    /// The pool.
    pub pool: String,
    /// A whole multiple of the present number.
    #[arg(long)]
    pub pgs: u32,
    /// End at once, and leave the split to the cluster.
    #[arg(long)]
    #[serde(default)]
    pub no_wait: bool,
}

/// A pool after the request.
#[derive(Serialize, JsonSchema)]
pub struct Grown {
    /// Its record.
    #[serde(flatten)]
    pub pool: Pool,
    /// The number of placement groups that it is still to get.
    pub splitting_to: Option<u32>,
    /// Whether a split was begun or called off.
    pub changed: bool,
}

/// A core counts the objects of all its slices, one slice after the other.
fn objects_on_cores(current: &ClusterState) -> BTreeMap<(NodeId, u16), u64> {
    let mut sums = BTreeMap::new();
    for node in current.view.nodes().values() {
        for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
            *sums.entry((node.id, slice.core)).or_default() +=
                current.reports.slice(node.id, slice.id).map_or(0, |stat| stat.objects);
        }
    }
    sums
}

fn pause_seconds(asked: placement::split::Split, objects: u64) -> u64 {
    1 + u64::from(asked.from + asked.to) / PGS_PER_SECOND + objects / OBJECTS_PER_SECOND
}

fn forecast(
    current: &ClusterState,
    pool: &Pool,
    asked: placement::split::Split,
    request: &MetaRequest,
) -> Result<Plan, Error> {
    let after = ClusterState::from_keys(
        split::keys_after_split(&current.keys, pool, asked)?,
        current.roster.clone(),
    )?;
    let what = format!("split the {} placement groups of pool {} into {}", asked.from, pool.name, asked.to);
    let nothing = MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
    let (mut plan, _) = Plan::of(what, &after, &nothing)?;
    let seconds = pause_seconds(asked, objects_on_cores(current).into_values().max().unwrap_or(0));
    plan.effects
        .insert(0, format!("clients of the pool pause for about {}, and get no error", Seconds(seconds)));
    if let Some((now, then)) =
        split::capacity(&current.keys, pool.id)?.zip(split::capacity(&after.keys, pool.id)?)
    {
        let now = ByteSize(now);
        let then = ByteSize(then);
        plan.effects.push(format!(
            "when the copies have moved, its capacity is about {then}; without the split {now}"
        ));
    }

    let wait = split::wait_of(&current.keys.after(request).view()?, pool).filter(|wait| !wait.is_brief());
    plan.extend(wait.map(|wait| warning(format!("the split first waits for {wait}"))));
    plan.effects.push("the number of placement groups cannot be lowered again".to_owned());
    Ok(plan)
}

impl Operation for Split {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Grown;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::read(cluster)?;
        let ((pool, asked), request) = split::ask(&current.keys, &self.pool, self.pgs)?;
        Ok(match asked {
            SplitOutcome::Begins(asked) => {
                crate::pg_capacity::check_metadata(cluster, &pool, asked.from, asked.to)?;
                Planned::Confirm((), forecast(&current, &pool, asked, &request)?)
            }
            SplitOutcome::Cancels(asked) => {
                let what =
                    format!("call off the split of pool {} into {} placement groups", pool.name, asked.to);
                Planned::Confirm(
                    (),
                    Plan::new(what, format!("it keeps its {}, and nothing moves", asked.from)),
                )
            }
            SplitOutcome::Continues => {
                let plan = Plan::with(format!("split pool {}", self.pool), ["that is in progress already"]);
                Planned::Proceed((), plan)
            }
            SplitOutcome::Nothing => {
                let text = format!("pool {} has {} placement groups already", pool.name, pool.pg_count);
                Planned::unchanged(Outcome::new(Grown { pool, splitting_to: None, changed: false }, text))
            }
        })
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, (): ()) -> ApplyResult<Self> {
        let (pool, asked) =
            cluster.change("the pool", &reads_map(), |keys| split::ask(keys, &self.pool, self.pgs))?;
        let name = pool.name.clone();
        let pgs = self.pgs;
        let changed = matches!(asked, SplitOutcome::Begins(_) | SplitOutcome::Cancels(_));
        if matches!(asked, SplitOutcome::Cancels(_) | SplitOutcome::Nothing) {
            let text = format!("pool {name} keeps its {pgs} placement groups");
            return Ok(Outcome::new(Grown { pool, splitting_to: None, changed }, text));
        }

        if self.no_wait {
            let text = format!(
                "pool {name} is being split into {pgs} placement groups; `drystone tasks` shows how far it is"
            );
            return Ok(Outcome::new(Grown { pool, splitting_to: Some(pgs), changed }, text));
        }

        let (pool, current) = self.watch(cluster, context, &pool)?;
        let text = format!("pool {name} has {pgs} placement groups");
        let mut outcome = Outcome::new(Grown { pool, splitting_to: None, changed }, text);
        let forecast = current.forecast();
        if forecast.copies > 0 {
            outcome
                .notes
                .push(format!("{}; `drystone status` shows how far it is", describe_forecast(&forecast)));
        }
        Ok(outcome)
    }
}

impl Split {
    /// Waits until the split is over, and says what holds it up.
    fn watch(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        pool: &Pool,
    ) -> Result<(Pool, ClusterState), Error> {
        let bar = context.pg_bar("splitting", self.pgs.into());
        let mut said = String::new();
        let over = cluster.wait_until(WATCH_LIMIT, |cluster, _| {
            let current = ClusterState::read(cluster)?;
            let now = current.view.pools().get(&pool.id).filter(|now| !now.removing);
            let is_meant = |now: &&Pool| {
                now.pg_count.is_multiple_of(self.pgs)
                    || current.view.splits.of(now.id).is_some_and(|split| split.to == self.pgs)
            };

            let Some(now) = now.filter(is_meant).cloned() else {
                let what = format!("finish the split of pool {}", pool.name);
                return Err(Error::refused(what, "it was called off, or the pool was removed"));
            };

            let Some((text, needs_help)) = split::describe(&current.view, &now) else {
                return Ok(Some((now, current)));
            };
            if needs_help && text != said {
                context.note(&format!("pool {} {text}. The cluster goes on without this command", now.name));
                said = text;
            }

            let serves = current
                .pg_records()
                .filter(|(pg, record)| pg.pool == now.id && current.pg_is(*pg, record, PgWord::Active));
            bar.report(ProgressEvent::Position(if now.pg_count == self.pgs {
                serves.count() as u64
            } else {
                0
            }));
            Ok(None)
        });

        bar.report(ProgressEvent::End);
        over
    }
}
