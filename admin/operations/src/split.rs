//! A pool gets more placement groups. The cluster does the work; the command only asks, and watches.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::{ClusterState, describe_forecast};
use admin_cluster::units::{ByteSize, Seconds};
use clap::Args;
use meta::split::{self, SplitOutcome};
use meta::txn::reads_map;
use placement::{PgWord, Pool};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use wire::control::MetaRequest;

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<Split>("pool/split").command("pool set")];

/// For the forecast of the pause, as docs/operate/growing.md has measured them: PGs, old and new together, that a second of it is enough for.
const PGS_PER_SECOND: u64 = 2_000;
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

fn count_active_pgs(state: &ClusterState, pool: &Pool) -> u64 {
    let active = state
        .pg_records()
        .filter(|(pg, record)| pg.pool == pool.id && state.pg_is(*pg, record, PgWord::Active));
    active.count() as u64
}

fn pause_seconds(change: placement::split::Split) -> u64 {
    1 + u64::from(change.from + change.to) / PGS_PER_SECOND
}

fn forecast(
    state: &ClusterState,
    pool: &Pool,
    change: placement::split::Split,
    request: &MetaRequest,
) -> Result<Plan, Error> {
    let split_keys = split::keys_after_split(&state.keys, pool, change)?;
    let after = ClusterState::from_keys(split_keys, state.roster.clone())?;

    let what = format!("split the {} placement groups of pool {} into {}", change.from, pool.name, change.to);
    let empty_txn = MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
    let (mut plan, _) = Plan::of(what, &after, &empty_txn)?;

    let pause = Seconds(pause_seconds(change));
    plan.effects.insert(0, format!("clients of the pool pause for about {pause}, and get no error"));

    let old_capacity = split::capacity(&state.keys, pool.id)?.map(ByteSize);
    let new_capacity = split::capacity(&after.keys, pool.id)?.map(ByteSize);
    if let (Some(old), Some(new)) = (old_capacity, new_capacity) {
        plan.effects.push(format!(
            "when the copies have moved, its capacity is about {new}; without the split {old}"
        ));
    }

    let requested_view = state.keys.after(request).view()?;
    if let Some(wait) = split::wait_of(&requested_view, pool)
        && !wait.is_brief()
    {
        plan.warn(format!("the split first waits for {wait}"));
    }

    plan.effects.push("the number of placement groups cannot be lowered again".to_owned());
    Ok(plan)
}

impl Operation for Split {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Grown;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let state = ClusterState::read(cluster)?;
        let ((pool, change), request) = split::ask(&state.keys, &self.pool, self.pgs)?;

        Ok(match change {
            SplitOutcome::Begins(change) => {
                crate::pg_capacity::check_metadata(cluster, &pool, change.from, change.to)?;
                Planned::Confirm((), forecast(&state, &pool, change, &request)?)
            }
            SplitOutcome::Cancels(change) => {
                let what =
                    format!("call off the split of pool {} into {} placement groups", pool.name, change.to);
                Planned::Confirm(
                    (),
                    Plan::new(what, format!("it keeps its {}, and nothing moves", change.from)),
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
        let (pool, change) =
            cluster.change("the pool", &reads_map(), |keys| split::ask(keys, &self.pool, self.pgs))?;

        let name = pool.name.clone();
        let pgs = self.pgs;
        let changed = matches!(change, SplitOutcome::Begins(_) | SplitOutcome::Cancels(_));
        if matches!(change, SplitOutcome::Cancels(_) | SplitOutcome::Nothing) {
            let text = format!("pool {name} keeps its {pgs} placement groups");
            return Ok(Outcome::new(Grown { pool, splitting_to: None, changed }, text));
        }

        if self.no_wait {
            let text = format!(
                "pool {name} is being split into {pgs} placement groups; `drystone tasks` shows how far it is"
            );
            return Ok(Outcome::new(Grown { pool, splitting_to: Some(pgs), changed }, text));
        }

        let (pool, state) = self.watch(cluster, context, &pool)?;
        let text = format!("pool {name} has {pgs} placement groups");
        let mut outcome = Outcome::new(Grown { pool, splitting_to: None, changed }, text);

        let forecast = state.forecast();
        if forecast.copies > 0 {
            let moves = describe_forecast(&forecast);
            outcome.notes.push(format!("{moves}; `drystone status` shows how far it is"));
        }
        Ok(outcome)
    }
}

impl Split {
    /// The pool's latest record, if it has the requested placement groups or is still to get them.
    fn pool_unless_cancelled(&self, state: &ClusterState, pool: &Pool) -> Option<Pool> {
        let latest = state.view.pools().get(&pool.id)?;
        let is_split = latest.pg_count.is_multiple_of(self.pgs);
        let is_pending = state.view.splits.of(latest.id).is_some_and(|split| split.to == self.pgs);

        if !latest.removing && (is_split || is_pending) { Some(latest.clone()) } else { None }
    }

    /// Waits until the split is over, and says what holds it up.
    fn watch(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        pool: &Pool,
    ) -> Result<(Pool, ClusterState), Error> {
        let bar = context.pg_bar("splitting", self.pgs.into());
        let mut last_reported = String::new();

        let result = cluster.wait_until(WATCH_LIMIT, |cluster, _| {
            let state = ClusterState::read(cluster)?;
            let Some(latest) = self.pool_unless_cancelled(&state, pool) else {
                let what = format!("finish the split of pool {}", pool.name);
                return Err(Error::refused(what, "it was called off, or the pool was removed"));
            };

            let Some((text, needs_help)) = split::describe(&state.view, &latest) else {
                return Ok(Some((latest, state)));
            };
            if needs_help && text != last_reported {
                context.note(&format!(
                    "pool {} {text}. The cluster continues without this command",
                    latest.name
                ));
                last_reported = text;
            }

            let active = if latest.pg_count == self.pgs { count_active_pgs(&state, &latest) } else { 0 };
            bar.report(ProgressEvent::Position(active));
            Ok(None)
        });

        bar.report(ProgressEvent::End);
        result
    }
}
