//! The trash: removals that can be taken back.

use crate::image::{self, ImageRemoval};
use crate::object_lock::LockOverride;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Validity};
use admin_cluster::context::Context;
use admin_cluster::family::{CloneGraph, ImageDetails};
use admin_cluster::files::{self, StoreDetails, display_name};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, PlanResult, Planned, Removal, RequiredRole, image_outcome, removed,
    validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{Expiry, typed};
use clap::Args;
use meta::date::date;
use meta::txn::edit::Edit;
use meta::txn::{counted, some_of};
use placement::files::Kind;
use placement::layers::TRASH;
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::ImageId;
use wire::access::Right;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Move>("trash/move"),
    Definition::of::<Restore>("trash/restore"),
    Definition::of::<Remove>("trash/rm"),
    Definition::of::<Purge>("trash/purge"),
];

/// Moves an image to the trash.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The image, or fs/NAME for a file system, or s3/NAME for a store.
    pub name: String,
    /// Have the cluster remove it after a time, like 12h, 7d, 4w, 3mo or 1y, or after a day, like 2031-04-05.
    #[arg(long, value_name = "TIME", default_value = "never", value_parser = Expiry::of_data)]
    #[serde(default, deserialize_with = "typed::end_of_data")]
    #[schemars(with = "typed::TextOrNumber")]
    pub expires: Expiry,
    /// Move it even while somebody has it open: whoever uses it gets errors.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

impl Move {
    fn what(&self) -> String {
        format!("move {} to the trash", display_name(&self.name))
    }
}

impl Operation for Move {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.image_to_change(&self.name)?;
        if Kind::of(&image.name) != Some(Kind::Store) {
            let Validity { expires_ms, .. } = self.expires.validity(cluster.clock()?)?;
            let expiry = match expires_ms {
                Some(ms) => format!("it is destroyed after {}", date(ms)),
                None => "it keeps its space until somebody removes it".to_owned(),
            };

            let effects = ["its name is free, and it can be restored with its snapshots", &expiry];
            return Ok(Planned::Proceed(image, Plan::with(self.what(), effects)));
        }

        // The cluster destroys what has expired without looking into it.
        let Validity { expires_ms, .. } = self.expires.validity(cluster.clock()?)?;
        if expires_ms.is_some() {
            self.locks.check(cluster, &image, expires_ms, &self.what())?;
        }

        let effect = "its clients get errors, and another store may take its domains, and its port unless that is held back for its tenant";
        Ok(Planned::Confirm(image, Plan::with(self.what(), [effect])))
    }

    fn check(&self, cluster: &mut Cluster, image: &Self::Subject) -> Result<(), Error> {
        if !self.force {
            files::check_removable(cluster, image, &self.what())?;
        }

        // A volume's edit would be refused now: the services that hold it are sent away only in `apply`.
        if Kind::of(&image.name).is_none() {
            let Validity { since_ms, expires_ms } = self.expires.validity(cluster.clock()?)?;
            cluster.dry_run::<()>(Edit::Trash { image: image.id, since_ms, expires_ms })?;
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        let name = display_name(&self.name);
        let id = image.id;
        let Validity { since_ms, expires_ms } = self.expires.validity(cluster.clock()?)?;

        let trash =
            |cluster: &mut Cluster| cluster.edit::<()>(Edit::Trash { image: id, since_ms, expires_ms });
        if self.force {
            trash(cluster)?;
        } else {
            files::with_volume_stopped(cluster, &image, &self.what(), trash)?;
        }

        let until = match expires_ms {
            Some(ms) => format!(" until {}", date(ms)),
            None => String::new(),
        };
        let text =
            format!("{name} is in the trash{until}: `drystone trash restore {TRASH}{id}` brings it back");
        image_outcome(cluster, id, text)
    }
}

/// Takes an image out of the trash.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// Its former name, or trash/NUMBER.
    pub entry: String,
    /// Its name from now on [default: the former one].
    pub name: Option<String>,
}

impl Operation for Restore {
    const ROLE: RequiredRole = RequiredRole::User;
    /// The image, and its name from now on.
    type Subject = (ImageId, String);
    type Reply = ImageDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let entry = find(cluster, &self.entry)?;
        let wanted = self.name.as_deref().unwrap_or(former_name(&entry));
        let name = cluster.name_in_pool_of(&entry.image, wanted)?.to_owned();
        validate_in_dry_run(cluster, context, &Edit::Restore { image: entry.image.id, name: name.clone() })?;

        let what = format!("take {} out of the trash", entry.image.name);
        let plan = Plan::new(what, format!("it is {} again", display_name(&name)));
        Ok(Planned::Proceed((entry.image.id, name), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (id, name): Self::Subject) -> ApplyResult<Self> {
        cluster.edit::<()>(Edit::Restore { image: id, name: name.clone() })?;

        let mut outcome = image_outcome(cluster, id, format!("{} restored", display_name(&name)))?;
        if Kind::of(&name) == Some(Kind::Store) {
            outcome.notes.extend(StoreDetails::read(cluster, id)?.obstacle());
        }
        Ok(outcome)
    }
}

/// Removes an image from the trash for good.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its former name, or trash/NUMBER.
    pub entry: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = ImageRemoval;
    type Reply = Removal;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let entry = find(cluster, &self.entry)?;
        let remove = image::Remove { name: entry.image.name.clone(), force: true, locks: self.locks };

        let mut planned = remove.plan(cluster, context)?;
        let (Planned::Proceed(_, plan) | Planned::Confirm(_, plan) | Planned::Finished(_, plan)) =
            &mut planned;
        plan.extend([format!("its name was {}", former_name(&entry))]);
        Ok(planned)
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        removal: ImageRemoval,
    ) -> ApplyResult<Self> {
        let name = removal.image.name.clone();
        image::Remove { name, force: true, locks: self.locks }.apply(cluster, context, removal)
    }
}

/// Removes the images in the trash for good: those without an expiry, or all.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Purge {
    /// Also remove those whose expiry is still to come.
    #[arg(long)]
    #[serde(default)]
    pub all: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

pub struct PlannedPurge {
    purged: Vec<ImageDetails>,
    /// How many entries stay, as they have not expired.
    kept: usize,
}

impl Operation for Purge {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedPurge;
    type Reply = Removal;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let rights = cluster.rights()?;
        let mut writable = entries(cluster)?;
        writable.retain(|entry| rights.to_image(&entry.pool_name, former_name(entry)) == Right::Write);

        // Only the leader knows when an entry has expired, and removes it then.
        let (due, kept): (Vec<_>, Vec<_>) =
            writable.into_iter().partition(|entry| self.all || expires_ms(entry).is_none());

        // Only a backup job brings a protected snapshot here: one with writes that the other site has never got.
        let mut purged = Vec::new();
        let mut protected = Vec::new();
        for entry in due {
            if cluster.snapshots(entry.image.id)?.iter().any(|snapshot| snapshot.protected) {
                protected.push(entry);
            } else {
                purged.push(entry);
            }
        }

        let effect = format!(
            "these are destroyed with their snapshots; that cannot be undone: {}",
            describe_entries(&purged)
        );
        let mut plan = Plan::new("empty the trash".into(), effect);
        for entry in &purged {
            let what = format!("destroy {}", display_name(former_name(entry)));
            self.locks.check(cluster, &entry.image, None, &what)?;
            plan.stake(entry.image.id);
        }
        if !protected.is_empty() {
            plan.warn(format_args!(
                "these have a protected snapshot, and stay: {}",
                describe_entries(&protected)
            ));
        }
        Ok(Planned::Confirm(PlannedPurge { purged, kept: kept.len() }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> ApplyResult<Self> {
        let PlannedPurge { purged, kept } = subject;

        let mut snapshots = Vec::new();
        for entry in &purged {
            snapshots.extend(cluster.snapshots(entry.image.id)?);
            cluster.remove_image(&entry.image)?;
        }

        let mut done = format!("{} removed", counted(purged.len(), "image", "images"));
        if kept > 0 {
            done += &format!("; {kept} not expired yet: --all removes those, too");
        }
        removed(done, CloneGraph::read_for(cluster, &snapshots)?.retained_by_clones(&snapshots))
    }
}

/// The images in the trash.
pub fn entries(cluster: &mut Cluster) -> Result<Vec<ImageDetails>, Error> {
    ImageDetails::read_matching(cluster, Some(meta::selection::ImageSet::Trash), |image| {
        image.state() == ImageState::Trashed
    })
}

/// The name that an entry had.
pub fn former_name(entry: &ImageDetails) -> &str {
    entry.trashed.as_ref().map_or(&entry.image.name, |trashed| &trashed.name)
}

/// When the cluster removes an entry.
pub fn expires_ms(entry: &ImageDetails) -> Option<u64> {
    entry.trashed.as_ref()?.expires_ms
}

/// An entry by its name, or by the one that it had.
pub fn find(cluster: &mut Cluster, name: &str) -> Result<ImageDetails, Error> {
    let mut candidates = entries(cluster)?;
    let qualified_name = |entry: &ImageDetails| format!("{}/{}", entry.pool_name, former_name(entry));
    candidates.retain(|entry| {
        entry.image.name == name || former_name(entry) == name || qualified_name(entry) == name
    });

    if candidates.len() > 1 {
        return Err(Error::refused(
            format!("tell which {name} is meant"),
            format!("name one of {}", describe_entries(&candidates)),
        ));
    }
    candidates.pop().ok_or_else(|| Error::not_found("trash entry", name))
}

fn describe_entries(entries: &[ImageDetails]) -> String {
    let labels: Vec<_> =
        entries.iter().map(|entry| format!("{} ({})", entry.image.name, former_name(entry))).collect();
    some_of(&labels)
}
