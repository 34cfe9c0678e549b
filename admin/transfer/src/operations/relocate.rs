//! An image moves to another pool with all that belongs to it.

use crate::stream::relocate;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::family::{CloneGraph, ImageDetails};
use admin_cluster::files::display_name;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, image_outcome, require,
};
use admin_cluster::plan::Plan;
use admin_operations::cost::{Count, Purpose};
use admin_operations::headroom::JobTarget;
use admin_operations::key::tenant::warn_if_inaccessible;
use admin_operations::{cost, names_pool};
use clap::Args;
use meta::txn::codes::Protection;
use meta::txn::edit::Edit;
use meta::txn::files::FilesRefusal;
use meta::txn::{last_word, moves};
use placement::files::Kind;
use placement::files::is_volume;
use placement::{Image, ImagePools, Pool};
use schemars::JsonSchema;
use serde::Deserialize;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<MoveImage>("image/move"),
    Definition::of::<AbortMove>("image/abort-move").command("image move --cancel"),
];

/// Moves an image that nobody has open to another pool, with its snapshots, schedule, limits and labels.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveImage {
    /// The image.
    pub name: String,
    /// Its new pool. A move there that was interrupted is resumed.
    #[arg(short, long, alias = "dest-pool", required_unless_present_any = ["abort", "names_pool"])]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub pool: Option<String>,
    /// The new pool for the names of a file system or a store. Its data is copied too, even if that stays in its pool.
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
}

/// The images of a move.
pub struct MoveImages {
    source: Image,
    /// What an earlier run has left.
    staging: Option<Image>,
    /// Where the data is to be.
    pool: Pool,
}

impl MoveImage {
    fn what(&self) -> String {
        format!("move {}{}", display_name(&self.name), self.destination())
    }

    fn destination(&self) -> String {
        let data = self.pool.iter().map(|pool| format!(" to pool {pool}"));
        data.chain(self.names_pool.iter().map(|pool| format!(" with its names in pool {pool}"))).collect()
    }

    fn begin(&self, source: &Image, pool: &Pool) -> Edit {
        Edit::BeginMove {
            image: source.id,
            pool: pool.name.clone(),
            names_pool: self.names_pool.clone(),
            name: moves::staging_name(source),
        }
    }

    fn describe(&self, cluster: &mut Cluster, images: &MoveImages, count: Count<'_>) -> Result<Plan, Error> {
        let MoveImages { source, staging, pool } = images;
        let target = JobTarget::data_of(&source.name, pool);
        let mut plan = cost::plan(cluster, self.what(), count, target, |scan| {
            let copied_bytes = match staging {
                Some(staging) => scan.total_bytes(staging)?,
                None => 0,
            };
            Ok(scan.total_bytes(source)?.saturating_sub(copied_bytes))
        })?;

        plan.extend(["it keeps its name, snapshots, schedule, limits and labels, and gets a new number"]);
        if Kind::of(&source.name) == Some(Kind::Store) {
            plan.extend(["a host name of the form store---ID changes with that number"]);
        }
        if source.pool == pool.id {
            plan.extend(["its data is copied too, although it stays in its pool"]);
        }
        if let Some(names) = &self.names_pool
            && let Some(risk) = names_pool::check(pool, &cluster.pool(names)?)?
        {
            plan.warn(risk);
        }
        if staging.is_some() {
            plan.extend(["the move that was interrupted is resumed"]);
        }
        if !cluster.ancestors(source.id)?.is_empty() {
            plan.extend(["what it inherits is copied, too: it will no longer be a clone"]);
        }

        let former = cluster.pool_of(source)?;
        let snapshots = cluster.snapshots(source.id)?;
        let parents = CloneGraph::read_for(cluster, &snapshots)?.retained_by_clones(&snapshots).len();
        if parents > 0 {
            plan.extend([format!(
                "{parents} of its snapshots also stay in pool {}, hidden, until their clones are flattened, moved or removed",
                former.name
            )]);
        }

        if Protection::of(pool).failures_survived < Protection::of(&former).failures_survived {
            plan.warn(format!(
                "pool {} keeps {}, and pool {} only {}",
                former.name,
                former.kept(),
                pool.name,
                pool.kept()
            ));
        }
        Ok(plan)
    }
}

impl Operation for MoveImage {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = MoveImages;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let source = cluster.image_to_change(&self.name)?;
        require(self.pool.is_some() || self.names_pool.is_some(), &self.what(), "give a pool")?;
        if self.names_pool.is_some() && !is_volume(&source.name) {
            return Err(Error::Plan(FilesRefusal::HasNoNames.into()));
        }

        // What is not given stays as it is, or as the move that was interrupted has it.
        let staging = relocate::staging_of(cluster, source.id)?;
        let latest = staging.as_ref().unwrap_or(&source);
        let pool = match &self.pool {
            Some(name) => cluster.pool(name)?,
            None => cluster.pool_of(latest)?,
        };
        let names = match &self.names_pool {
            Some(name) => Some(cluster.pool(name)?.id),
            None => latest.names_pool,
        };
        let wanted = ImagePools::new(pool.id, names);

        match &staging {
            Some(staging) if staging.pools() != wanted => {
                let other = cluster.pool_of(staging)?.name;
                let why = format!(
                    "its move to pool {other} is unfinished: {} gives that up",
                    abort_command(&source)
                );
                return Err(Error::refused(self.what(), why));
            }
            Some(_) => {}
            None if source.pools() == wanted => {
                let mut text = format!("{} is in pool {} already", display_name(&self.name), pool.name);
                text.extend(self.names_pool.iter().map(|names| format!(", with its names in pool {names}")));
                return image_outcome(cluster, source.id, text).map(Planned::unchanged);
            }
            None => {
                cluster.dry_run::<Image>(self.begin(&source, &pool))?;
            }
        }

        let images = MoveImages { source, staging, pool };
        let purpose = if context.is_dry_run() { Purpose::Advice } else { Purpose::Admission };
        let count = Count { context, source: &images.source, purpose };
        let plan = self.describe(cluster, &images, count)?;
        if purpose == Purpose::Admission {
            let target = JobTarget::data_of(&images.source.name, &images.pool);
            cost::require_room(cluster, &plan, target)?;

            // A move that is resumed may have copied the names already.
            let names = names.filter(|_| images.staging.is_none());
            cost::require_room_for_names(cluster, &plan.what, (count, None), target, names)?;
        }
        Ok(Planned::Confirm(images, plan))
    }

    fn check(&self, cluster: &mut Cluster, images: &MoveImages) -> Result<(), Error> {
        if let Some(staging) = &images.staging {
            relocate::check_idle(cluster, staging, &self.what())?;
        }
        relocate::check_movable(cluster, &images.source)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, images: MoveImages) -> ApplyResult<Self> {
        let stop = context.stop()?;
        let source = images.source;
        let staging = match images.staging {
            Some(staging) => staging,
            None => cluster.edit(self.begin(&source, &images.pool))?,
        };

        let bar = context.image_bar("moving", source.size_bytes);
        let moved = relocate::run(cluster, source.id, &staging, TransferOptions::new(&bar, &stop));
        bar.report(ProgressEvent::End);

        // At a quota or in a full pool, what was copied would keep clients from writing. At `backfillfull` it does not.
        let has_no_space = moved.as_ref().is_err_and(Error::is_out_of_space);
        if has_no_space && relocate::abort(cluster, source.id).is_ok() {
            context.note("the move is undone: make room, and run it again");
        } else if moved.is_err() {
            context.note(&format!(
                "what was copied is kept: repeat the command to resume, or use {}",
                abort_command(&source)
            ));
        }
        moved?;
        warn_if_inaccessible(cluster, context, staging.id, &source.name);

        let text = format!("{} moved{}", display_name(&source.name), self.destination());
        image_outcome(cluster, staging.id, text)
    }
}

fn abort_command(image: &Image) -> String {
    format!("`drystone image move --cancel {}`", last_word(&image.name))
}

/// Gives up a move that was interrupted: the image stays in its pool, and what was copied is removed.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AbortMove {
    /// The image.
    pub name: String,
}

impl AbortMove {
    fn what(&self) -> String {
        format!("give up the move of {}", display_name(&self.name))
    }
}

impl Operation for AbortMove {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image_to_change(&self.name)?;
        Ok(Planned::Confirm(
            image,
            Plan::with(self.what(), ["it stays in its pool, and what was copied is removed"]),
        ))
    }

    fn check(&self, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
        match relocate::staging_of(cluster, image.id)? {
            Some(staging) => relocate::check_idle(cluster, &staging, &self.what()),
            None => Ok(()),
        }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        done(if relocate::abort(cluster, image.id)? {
            format!("the move of {} is given up", display_name(&self.name))
        } else {
            format!("{} is not being moved", display_name(&self.name))
        })
    }
}
