//! A person decides on the writes that only a late copy still has.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::wait_until_closed;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, fields,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use clap::Args;
use meta::names::display_name;
use meta::problems::{AffectedRanges, name_of};
use meta::txn::files::split_volume_name;
use meta::txn::late::{reads_resolve_pg, resolve_pg};
use meta::txn::{last_word, listed, losses};
use meta::view::View;
use placement::files::{DATA_AT, VOLUME_BYTES};
use placement::late::{ConflictChoice, LateCopies, ObjectList};
use placement::losses::VOLUME_LOSSES;
use placement::{Image, Pool};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, OBJECT_BYTES, PgId};

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<ResolvePg>("pg/resolve")];

const CHOICES: &str = "`--keep current` gives up the late copy's writes. In a replicated pool, `--keep late` gives up what was written \
                       to those ranges since";
const SNAPSHOTS_CHANGE: &str = "the snapshots taken since the forgotten writes change too, and so do their clones. Incremental backups \
                                miss that: afterwards send these images in full, with `drystone image send --as NEW_NAME`";
const VOLUMES_STAY_STOPPED: &str =
    "start the file systems and stores only when `drystone status` shows no conflict of theirs";
const VOLUMES_LOSE_DATA: &str = "files and S3 objects that lack blocks fail to read afterwards, and blocks of zeroes may count as lost too. \
                                 `drystone fs check` and `drystone s3 check` list them";

/// Acknowledges the writes that late copies have restored, and decides on those that they keep.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolvePg {
    /// As POOL.INDEX. The default is every placement group with a late copy.
    #[arg(value_name = "PG", value_parser = fields::parse_pg)]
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

fn volumes(view: &View) -> impl Iterator<Item = &Image> {
    view.image_records().values().filter(|image| image.size_bytes == VOLUME_BYTES)
}

/// The volumes of which `--keep late` replaces objects.
fn volumes_in_conflict<'a>(view: &'a View, pgs: &BTreeMap<PgId, LateCopies>) -> Vec<&'a Image> {
    let kept = pgs.values().flat_map(LateCopies::values).flat_map(|copy| &copy.kept.objects);
    let images: BTreeSet<ImageId> = kept.map(|object| object.image).collect();
    volumes(view).filter(|volume| images.contains(&volume.id)).collect()
}

/// A leader would continue from the names in its memory, and append to a log that no longer fits them.
fn check_stopped(cluster: &mut Cluster, volume: &Image, action: &str) -> Result<(), Error> {
    // One in the trash has no leader.
    let Some((kind, name)) = split_volume_name(&volume.name) else { return Ok(()) };
    if cluster.options(volume.id)?.fs.stopped {
        return Ok(());
    }

    let why = format!(
        "{} is in service: run `drystone {} stop {}` first",
        display_name(&volume.name),
        kind.command(),
        last_word(name)
    );
    Err(Error::refused(action, why))
}

/// Refuses to leave out a PG that may keep objects of a volume.
fn check_whole(
    view: &View,
    volume: &Image,
    pgs: &BTreeMap<PgId, LateCopies>,
    action: &str,
) -> Result<(), Error> {
    let may_have_volume =
        |kept: &ObjectList| kept.more || kept.objects.iter().any(|object| object.image == volume.id);

    let mut left_out = view.troubles().late().clone();
    left_out.retain(|pg, copies| {
        let is_in_pool = volume.pools().iter().any(|pool| pool == pg.pool);
        is_in_pool && !pgs.contains_key(pg) && copies.values().any(|copy| may_have_volume(&copy.kept))
    });
    if left_out.is_empty() {
        return Ok(());
    }

    let why = format!(
        "{} can only be decided as a whole: name {} too",
        display_name(&volume.name),
        named(&left_out)
    );
    Err(Error::refused(action, why))
}

/// What `--keep current` may take from files whose names have survived.
#[derive(Default)]
struct DataAtRisk {
    pgs: BTreeSet<PgId>,
    volumes: BTreeSet<ImageId>,
}

impl DataAtRisk {
    fn of(view: &View, pgs: &BTreeMap<PgId, LateCopies>) -> Self {
        let first_index = DATA_AT / OBJECT_BYTES as u64;

        let mut at_risk = Self::default();
        for volume in volumes(view) {
            let may_have_data = |kept: &ObjectList| {
                kept.more
                    || kept
                        .objects
                        .iter()
                        .any(|object| object.image == volume.id && object.index >= first_index)
            };
            for (pg, copies) in pgs {
                if pg.pool == volume.pool && copies.values().any(|copy| may_have_data(&copy.kept)) {
                    at_risk.pgs.insert(*pg);
                    at_risk.volumes.insert(volume.id);
                }
            }
        }
        at_risk
    }

    /// Has such files fail to read. They would otherwise read as zeroes, and pass every check.
    fn record_loss(self, cluster: &mut Cluster, view: &View) -> Result<(), Error> {
        if self.volumes.is_empty() {
            return Ok(());
        }

        let pgs = Vec::from_iter(self.pgs);
        cluster.apply("the losses of volumes", &[VOLUME_LOSSES.to_owned()], |keys| {
            losses::give_up_data(keys, view, &pgs, |image| self.volumes.contains(&image))
        })
    }
}

/// Refuses to lower a pool's copies while one of them keeps writes.
pub(crate) fn check_copies_can_go(current: &ClusterState, changed: &Pool) -> Result<(), Error> {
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
            for volume in volumes_in_conflict(view, &pgs) {
                check_stopped(cluster, volume, &what)?;
                check_whole(view, volume, &pgs, &what)?;
            }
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

        let mut plan = Plan::new(what, "any report of restored writes ends".to_owned());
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
            if !volumes_in_conflict(view, &pgs).is_empty() {
                plan.warn(VOLUMES_STAY_STOPPED);
            }
            context.note_warnings(&plan);
        }
        if self.keep == Some(ConflictChoice::Current) && !DataAtRisk::of(view, &pgs).volumes.is_empty() {
            plan.warn(VOLUMES_LOSE_DATA);
            context.note_warnings(&plan);
        }
        Ok(Planned::Confirm(pgs, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, pgs: Self::Subject) -> ApplyResult<Self> {
        let view = &ClusterState::with_problems(cluster)?.view;
        let mut late_volumes = Vec::new();
        match self.keep {
            Some(ConflictChoice::Current) => DataAtRisk::of(view, &pgs).record_loss(cluster, view)?,
            Some(ConflictChoice::Late) => {
                for volume in volumes_in_conflict(view, &pgs) {
                    wait_until_closed(cluster, volume)?;
                    late_volumes.push(volume.id);
                }
            }
            None => {}
        }

        for (pg, shown) in &pgs {
            cluster.apply("the placement group", &reads_resolve_pg(*pg), |keys| {
                resolve_pg(keys, *pg, shown, self.keep, &late_volumes)
            })?;
        }
        done(format!("recorded for {}; `drystone status` shows any conflict that is left", named(&pgs)))
    }
}
