//! A person decides on the writes that only a late copy still has.

use super::{ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, fields};
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use crate::state::ClusterState;
use crate::{Error, listings};
use clap::Args;
use meta::problems::{AffectedRanges, name_of};
use meta::txn::late::{reads_resolve_pg, resolve_pg};
use meta::txn::listed;
use placement::Pool;
use placement::late::{ConflictChoice, LateCopies};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use wire::PgId;

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<ResolvePg>("pg/resolve")];

const CHOICES: &str = "`--keep current` gives up the late copy's writes. In a replicated pool, `--keep late` gives up what was written \
                       to those ranges since";
const SNAPSHOTS_CHANGE: &str = "the snapshots taken since the forgotten writes change too, and so do their clones. Incremental backups \
                                miss that: afterwards send these images in full, with `drystone image send --as NEW_NAME`";

/// Acknowledges the writes that late copies have restored, and decides on those that they keep.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolvePg {
    /// As POOL.INDEX. The default is every placement group with a late copy.
    #[arg(value_name = "PG", value_parser = listings::parse_pg)]
    #[serde(default, deserialize_with = "fields::pgs")]
    #[schemars(with = "Vec<String>")]
    pub pgs: Vec<PgId>,
    /// Which state of the ranges in conflict stays: `current` or `late`. The other one is lost.
    #[arg(long, value_name = "STATE")]
    #[serde(default)]
    pub keep: Option<ConflictChoice>,
}

fn named(pgs: &BTreeMap<PgId, LateCopies>) -> String {
    listed(&Vec::from_iter(pgs.keys()), "placement group", "placement groups")
}

/// Says why a PG cannot take its late copies' objects, if so.
fn check_late_is_usable(current: &ClusterState, pg: PgId, copies: &LateCopies) -> Result<(), String> {
    for (slice, _) in copies.iter().filter(|(_, copy)| !copy.kept.is_empty()) {
        if current.view.scheme(pg.pool).code().is_some() {
            return Err(format!(
                "placement group {pg} is erasure-coded, so only `--keep current` is possible"
            ));
        }
        if !current.view.pgs().get(&pg).is_some_and(|entry| entry.record.acting.contains(slice)) {
            let name = current.slice_name(*slice);
            return Err(format!(
                "the late copy of placement group {pg} is on {name}, which is down or drained: bring it back first"
            ));
        }
    }
    Ok(())
}

/// Refuses to lower a pool's copies while one of them keeps writes.
pub(super) fn check_copies_can_go(current: &ClusterState, changed: &Pool) -> Result<(), Error> {
    let mut pgs = current.view.troubles().late().clone();
    pgs.retain(|pg, copies| pg.pool == changed.id && copies.values().any(|copy| !copy.kept.is_empty()));

    let is_lowered = current.view.pools().get(&changed.id).is_some_and(|pool| changed.copies < pool.copies);
    if !is_lowered || pgs.is_empty() {
        return Ok(());
    }

    let why = format!(
        "a late copy keeps acknowledged writes of {}. Decide on them first: `drystone pg resolve --dry-run` shows the choices",
        named(&pgs)
    );
    Err(Error::refused(format!("lower the copies of pool {}", changed.name), why))
}

impl Operation for ResolvePg {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = BTreeMap<PgId, LateCopies>;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let current = ClusterState::with_problems(cluster)?;
        let view = &current.view;

        let mut pgs = view.troubles().late().clone();
        pgs.retain(|pg, copies| {
            (self.pgs.is_empty() || self.pgs.contains(pg))
                && copies.values().any(|copy| !copy.kept.is_empty() || !copy.restored.is_empty())
        });
        if pgs.is_empty() {
            return Err(Error::refused("resolve late copies", "none has restored or keeps any writes"));
        }

        let what = format!("resolve the late copies of {}", named(&pgs));
        if self.keep == Some(ConflictChoice::Late) {
            for (pg, copies) in &pgs {
                check_late_is_usable(&current, *pg, copies)
                    .map_err(|why| Error::refused(what.clone(), why))?;
            }
        }

        let fate = match self.keep {
            Some(ConflictChoice::Current) => "LOST: what only the late copy has of",
            Some(ConflictChoice::Late) => "LOST: what was written since the outage to",
            None => "the conflict stays in",
        };
        let kept = AffectedRanges::by_image(view, pgs.keys().copied(), |copy| &copy.kept);

        let mut plan = Plan::new(what, "writes that were restored are no longer reported".to_owned());
        plan.extend(
            kept.iter().map(|(image, ranges)| {
                format!("{fate} image {} {}", name_of(view, *image), ranges.describe())
            }),
        );
        if self.keep.is_none() && !kept.is_empty() {
            plan.warn(CHOICES);
        }
        if self.keep == Some(ConflictChoice::Late) && !kept.is_empty() {
            plan.warn(SNAPSHOTS_CHANGE);
            context.note_warnings(&plan);
        }
        Ok(Planned::Confirm(pgs, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, pgs: Self::Subject) -> ApplyResult<Self> {
        for (pg, shown) in &pgs {
            cluster.apply("the placement group", &reads_resolve_pg(*pg), |keys| {
                resolve_pg(keys, *pg, shown, self.keep)
            })?;
        }
        done(format!("recorded for {}; `drystone status` shows any conflict that is left", named(&pgs)))
    }
}
