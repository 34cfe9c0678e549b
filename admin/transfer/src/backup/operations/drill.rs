//! Trying the backups out on clones, and checking what a takeover needs, while the job continues.

use super::{Recovered, RecoveredImage, require_no_failures, time_of};
use crate::backup::points::{Choice, Chosen};
use crate::backup::request::CopyRequest;
use crate::backup::site::{Site, Snapshots};
use crate::backup::takeover;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{ApplyResult, Operation, PlanResult, Planned, RequiredRole, require};
use admin_cluster::plan::Plan;
use admin_operations::present_access::{self, PlannedAccess};
use admin_reports::audit::Since;
use clap::Args;
use meta::backup::DRILL_LABEL;
use meta::backup::txn::user_snapshots;
use meta::txn::clones::NewClone;
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{counted, some_of};
use placement::Image;
use placement::files::is_volume;
use schemars::JsonSchema;
use serde::Deserialize;

/// Clones the last points of a job's images, and says what would not work after a takeover. The clones are writable, and have no
/// settings or snapshots.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drill {
    /// The job's name.
    pub job: String,
    /// What stands before the names of the clones, like drill-.
    #[arg(long, value_name = "TEXT")]
    pub prefix: String,
    /// Clone only the images that fit this pattern, as in a key; once for each [default: all].
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Clone only the images whose label backup.group has this value; once for each.
    #[arg(long = "group", value_name = "NAME")]
    #[serde(default)]
    pub groups: Vec<String>,
    /// Clone the last point up to this date, or this long ago, like 2d.
    #[arg(long, value_name = "TIME", value_parser = super::parse_time)]
    #[serde(default, deserialize_with = "super::deserialize_time")]
    #[schemars(with = "Option<String>")]
    pub at: Option<Since>,
}

impl Drill {
    fn clone_of(&self, site: &Site, Chosen { entry, point }: &Chosen<'_>) -> NewClone {
        let name = match entry.name().split_once('/').filter(|_| is_volume(entry.name())) {
            Some((kind, name)) => format!("{kind}/{}{name}", self.prefix),
            None => format!("{}{}", self.prefix, entry.name()),
        };
        let pool = site.pool_of(entry).to_owned();
        NewClone {
            image: entry.id(),
            layer: point.lineage.layer,
            name,
            pool,
            names_pool: None,
            size_bytes: None,
        }
    }

    fn edit(&self, new: &NewClone) -> Edit {
        let labels = vec![(DRILL_LABEL.to_owned(), new.name.clone())];
        Edit::Clone { new: new.clone(), labels, flatten: false, remove_snapshot: false }
    }
}

/// Names the users' snapshots that these points include. A clone has none, so the drill does not try them.
fn describe_snapshots(cluster: &mut Cluster, choice: &Choice<'_>) -> Result<Option<String>, Error> {
    let mut names = Vec::new();
    for some in Vec::from_iter(choice.all()).chunks(GROUP_MAX) {
        let snapshots =
            Snapshots::read(cluster, &Vec::from_iter(some.iter().map(|chosen| chosen.entry.id())))?;
        for Chosen { entry, point } in some {
            let included =
                snapshots.of(entry.id()).iter().filter(|it| user_snapshots::is_in_point(it, point));
            names.extend(included.map(|snapshot| format!("{}@{}", entry.name(), snapshot.name)));
        }
    }

    let text =
        format!("the clones lack these snapshots, which a restore or a takeover has: {}", some_of(&names));
    Ok((!names.is_empty()).then_some(text))
}

pub struct PlannedDrill {
    clones: Vec<NewClone>,
    /// What the clones will be, in the same order.
    images: Vec<RecoveredImage>,
    warnings: Vec<String>,
}

impl Operation for Drill {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDrill;
    type Reply = Recovered;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(
            !self.prefix.is_empty(),
            "make clones with the standbys' names",
            "give a prefix like drill-",
        )?;
        let site = Site::read(cluster)?;
        let request = CopyRequest {
            job: &self.job,
            images: &self.images,
            groups: &self.groups,
            at_ms: time_of(cluster, self.at)?,
            destination: None,
            verb: "clone",
        };
        let found = request.find(cluster, &site)?;
        let choice = found.choice;
        let clones = Vec::from_iter(choice.all().map(|chosen| self.clone_of(&site, chosen)));

        // The clones of one drill must not be mixed with those of an earlier one.
        for new in &clones {
            cluster.dry_run::<Image>(self.edit(new))?;
        }

        let copies = Vec::from_iter(choice.all().map(|chosen| chosen.entry));
        let mut warnings = takeover::obstacles(cluster, &site, Some(&self.job), &copies)?;
        warnings.extend(found.warnings);
        warnings.extend(describe_snapshots(cluster, &choice)?);

        let names = Vec::from_iter(clones.iter().map(|new| &new.name));
        let what = format!("clone {}", choice.describe(cluster.clock()?.date_ms));
        let mut plan = Plan::new(what, format!("the clones are {}", some_of(&names)));
        plan.extend(["they get no labels, limits, schedules, exports or ports, so they meet no client"]);
        for warning in &warnings {
            plan.warn(warning);
        }

        let pairs = clones.iter().zip(choice.all());
        let images =
            pairs.map(|(new, chosen)| RecoveredImage::new(&new.name, &new.pool, &chosen.point)).collect();
        Ok(Planned::Proceed(PlannedDrill { clones, images, warnings }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedDrill) -> ApplyResult<Self> {
        let clones = planned.clones;
        let mut failures = Vec::new();
        let mut images = Vec::new();
        for new in &clones {
            match cluster.edit::<Image>(self.edit(new)) {
                Ok(image) => images.push(image),
                Err(Error::Plan(refusal)) => failures.push(format!("{}: {refusal}", new.name)),
                Err(error) => return Err(error),
            }
        }
        crate::backup::commit::settle_images(cluster, &Vec::from_iter(images.iter().map(|image| image.id)))?;

        for image in &images {
            if let Err(error) = present_access::start_clone(cluster, image, PlannedAccess::Present) {
                failures.push(format!("{}: {error}", image.name));
            }
        }
        require_no_failures("clone", &failures)?;

        let names = Vec::from_iter(clones.iter().map(|new| &new.name));
        let count = counted(names.len(), "clone", "clones");
        let done =
            format!("made {count} with the label {DRILL_LABEL}, and without settings: {}", some_of(&names));
        Ok(Recovered::outcome(done, planned.images, planned.warnings))
    }
}
