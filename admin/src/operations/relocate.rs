//! An image moves to another pool with all that belongs to it.

use super::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, cost, done, image_outcome,
};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::{Context, ProgressEvent};
use crate::data::stream::relocate;
use crate::data::transfer::TransferOptions;
use crate::family::{CloneGraph, ImageDetails};
use crate::files::display_name;
use crate::plan::Plan;
use clap::Args;
use meta::txn::codes::Protection;
use meta::txn::edit::Edit;
use meta::txn::{last_word, moves};
use placement::{Image, Pool};
use schemars::JsonSchema;
use serde::Deserialize;

pub(super) const OPERATIONS: &[Definition] = &[
    Definition::of::<MoveImage>("image/move"),
    Definition::of::<AbortMove>("image/abort-move").command("image move --abort"),
];

/// Moves an image that nobody has open to another pool, with its snapshots, schedule, limits and labels.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveImage {
    /// The image.
    pub name: String,
    /// Its new pool. A move there that was interrupted is resumed.
    #[arg(short, long, alias = "dest-pool", required = false, required_unless_present = "abort")]
    #[arg(default_value_if("abort", "true", ""))]
    pub pool: String,
}

/// The images of a move.
pub struct MoveImages {
    source: Image,
    /// What an earlier run has left.
    staging: Option<Image>,
}

impl MoveImage {
    fn what(&self) -> String {
        format!("move {} to pool {}", display_name(&self.name), self.pool)
    }

    fn begin(&self, source: &Image) -> Edit {
        Edit::BeginMove { image: source.id, pool: self.pool.clone(), name: moves::staging_name(source) }
    }

    fn describe(&self, cluster: &mut Cluster, images: &MoveImages, pool: &Pool) -> Result<Plan, Error> {
        let MoveImages { source, staging } = images;
        // This uses a separate client: a count that is given up stays in flight, and must not be taken for a write of the move.
        let mut plan = cost::plan(&mut cluster.contact.connect()?, self.what(), source, pool, |scan| {
            let copied = match staging {
                Some(staging) => scan.total_bytes(staging)?,
                None => Some(0),
            };
            let total = scan.total_bytes(source)?;
            Ok(total.zip(copied).map(|(total, copied)| total.saturating_sub(copied)))
        })?;

        plan.extend(["it keeps its name, snapshots, schedule, limits and labels, and gets a new number"]);
        if staging.is_some() {
            plan.extend(["the move that was interrupted is resumed"]);
        }
        if !cluster.ancestors(source.id)?.is_empty() {
            plan.extend(["what it inherits is copied, too: it will no longer be a clone"]);
        }

        let former = cluster.pool_of(source)?;
        let snapshots = cluster.snapshots(source.id)?;
        let parents = CloneGraph::read(cluster)?.retained_by_clones(&snapshots).len();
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
        let pool = cluster.pool(&self.pool)?;
        let staging = relocate::staging_of(cluster, source.id)?;
        match &staging {
            Some(staging) if staging.pool != pool.id => {
                let other = cluster.pool_of(staging)?.name;
                let why = format!(
                    "its move to pool {other} is unfinished: {} gives that up",
                    abort_command(&source)
                );
                return Err(Error::refused(self.what(), why));
            }
            Some(_) => {}
            None if source.pool == pool.id => {
                let text = format!("{} is in pool {} already", display_name(&self.name), pool.name);
                return image_outcome(cluster, source.id, text).map(Planned::unchanged);
            }
            None => {
                cluster.dry_run::<Image>(self.begin(&source))?;
            }
        }

        let images = MoveImages { source, staging };
        let plan = self.describe(cluster, &images, &pool)?;
        if !context.is_dry_run()
            && let Some(why) = plan.cost.and_then(cost::shortfall)
        {
            return Err(Error::NoRoom { what: plan.what, why });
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
            None => cluster.edit(self.begin(&source))?,
        };

        let bar = context.image_bar("moving", source.size_bytes);
        let moved = relocate::run(cluster, source.id, &staging, TransferOptions::new(&bar, &stop));
        bar.report(ProgressEvent::End);
        if moved.is_err() {
            context.note(&format!(
                "what was copied is kept: repeat the command to resume, or use {}",
                abort_command(&source)
            ));
        }
        moved?;

        let text = format!("{} moved to pool {}", display_name(&source.name), self.pool);
        image_outcome(cluster, staging.id, text)
    }
}

fn abort_command(image: &Image) -> String {
    format!("`drystone image move --abort {}`", last_word(&image.name))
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
