//! Trying the backups out on clones, while the job goes on.

use super::{matching, require_no_failures, time_of};
use crate::points::{Choice, Chosen};
use crate::site::Site;
use admin::Error;
use admin::audit::Since;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::operations::{ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require};
use admin::plan::Plan;
use admin::present_access::{self, PlannedAccess};
use clap::Args;
use meta::backup::DRILL_LABEL;
use meta::txn::backup::jobs;
use meta::txn::clones::NewClone;
use meta::txn::edit::Edit;
use meta::txn::{counted, some_of};
use placement::Image;
use placement::files::is_volume;
use schemars::JsonSchema;
use serde::Deserialize;

/// Clones the last points of a job's standbys. The clones are writable, and have no exports or ports.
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
        let pool = site.pools.get(&entry.image.pool).cloned().unwrap_or_default();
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

impl Operation for Drill {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Vec<NewClone>;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(
            !self.prefix.is_empty(),
            "make clones with the standbys' names",
            "give a prefix like drill-",
        )?;
        jobs::find(&cluster.keys(&jobs::reads(&self.job))?, &self.job)?;
        let at_ms = time_of(cluster, self.at)?;

        let site = Site::read(cluster)?;
        let all = Vec::from_iter(site.standbys().filter(|entry| entry.belongs_to(&self.job)));
        let choice = Choice::read(cluster, &matching(&all, &self.images, "clone")?, at_ms)?;
        let clones = Vec::from_iter(choice.all().map(|chosen| self.clone_of(&site, chosen)));
        require(
            !clones.is_empty(),
            "clone anything",
            "there is no standby with such a point: see `drystone backup ls`",
        )?;

        // The clones of one drill must not be mixed with those of an earlier one.
        for new in &clones {
            cluster.dry_run::<Image>(self.edit(new))?;
        }

        let names = Vec::from_iter(clones.iter().map(|new| &new.name));
        let what = format!("clone {}", choice.describe(cluster.clock()?.date_ms));
        let mut plan = Plan::new(what, format!("the clones are {}", some_of(&names)));
        for warning in choice.warnings() {
            plan.warn(warning);
        }
        Ok(Planned::Proceed(clones, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, clones: Vec<NewClone>) -> ApplyResult<Self> {
        let mut failures = Vec::new();
        let mut images = Vec::new();
        for new in &clones {
            match cluster.edit::<Image>(self.edit(new)) {
                Ok(image) => images.push(image),
                Err(Error::Plan(refusal)) => failures.push(format!("{}: {refusal}", new.name)),
                Err(error) => return Err(error),
            }
        }
        crate::commit::settle_images(cluster, &Vec::from_iter(images.iter().map(|image| image.id)))?;

        for image in &images {
            if let Err(error) = present_access::start_clone(cluster, image, PlannedAccess::Present) {
                failures.push(format!("{}: {error}", image.name));
            }
        }
        require_no_failures("clone", &failures)?;

        let names = Vec::from_iter(clones.iter().map(|new| &new.name));
        done(format!(
            "made {} with the label {DRILL_LABEL}: {}",
            counted(names.len(), "clone", "clones"),
            some_of(&names)
        ))
    }
}
