//! Moves all that a removed tenant has left to the trash.
//!
//! Each image has its own transaction, which checks again that the tenant is removed and that the image is its own. So the command can be
//! interrupted and repeated. The tenant's names are closed, so only an administrator's programs can have an image open.

use crate::key::read_key;
use crate::object_lock::LockOverride;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Validity};
use admin_cluster::context::Context;
use admin_cluster::files::display_name;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{Expiry, typed};
use admin_reports::audit::escape_controls;
use clap::Args;
use meta::date::date;
use meta::txn::edit::Edit;
use meta::txn::{counted, images, some_of, tenants};
use placement::layers::{Snapshot, TRASH};
use placement::{Image, ImageState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) const OPERATIONS: &[Definition] =
    &[Definition::of::<MoveTenant>("trash/move-tenant").command("trash move-tenant")];

/// Moves all disks, file systems and stores of a removed tenant to the trash, with their snapshots.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveTenant {
    /// The tenant.
    pub name: String,
    /// Have the cluster remove them after a time, like 12h, 7d, 4w, 3mo or 1y, or after a day, like 2031-04-05.
    #[arg(long, value_name = "TIME", default_value = "never", value_parser = Expiry::of_data)]
    #[serde(default, deserialize_with = "typed::end_of_data")]
    #[schemars(with = "typed::TextOrNumber")]
    pub expires: Expiry,
    /// Unprotect its protected snapshots, which otherwise make the command fail.
    #[arg(long)]
    #[serde(default)]
    pub unprotect: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub locks: LockOverride,
}

/// What has been moved to the trash.
#[derive(Serialize, JsonSchema)]
pub struct TrashedTenant {
    /// The outcome in a sentence.
    pub done: String,
    /// The images that this request has moved.
    pub moved: Vec<TrashedImage>,
}

/// An image that has been moved to the trash.
#[derive(Serialize, JsonSchema)]
pub struct TrashedImage {
    /// The name that it had.
    pub name: String,
    /// Its name in the trash.
    pub entry: String,
}

/// A tenant's images, by what becomes of them.
#[derive(Default)]
pub struct Inventory {
    /// Those that are moved, each with its protected snapshots.
    ready: Vec<(Image, Vec<Snapshot>)>,
    /// Those that are in the trash without an expiry, if one is given.
    unexpiring: Vec<Image>,
    /// The names of those that are damaged, or being imported or moved. The trash does not take them.
    unfinished: Vec<String>,
    snapshot_count: usize,
}

fn names(names: impl IntoIterator<Item = String>) -> String {
    escape_controls(&some_of(&Vec::from_iter(names)))
}

impl Inventory {
    fn read(cluster: &mut Cluster, tenant: &str, has_expiry: bool) -> Result<Self, Error> {
        let keys = cluster.keys(&tenants::reads_images(tenant))?;

        let mut inventory = Self::default();
        for image in tenants::images_of(&keys, tenant)? {
            match image.state() {
                ImageState::Ready => {
                    let mut snapshots = cluster.snapshots(image.id)?;
                    inventory.snapshot_count += snapshots.iter().filter(|snapshot| !snapshot.hidden).count();
                    snapshots.retain(|snapshot| snapshot.protected);
                    inventory.ready.push((image, snapshots));
                }
                ImageState::Trashed => {
                    let entry = images::options_of(&keys, image.id)?.trashed;
                    if has_expiry && entry.is_some_and(|entry| entry.expires_ms.is_none()) {
                        inventory.unexpiring.push(image);
                    }
                }
                ImageState::Importing | ImageState::Removing | ImageState::Damaged => {
                    inventory.unfinished.push(image.name)
                }
            }
        }
        Ok(inventory)
    }

    fn protected_snapshots(&self) -> Vec<String> {
        let of_image = |(image, snapshots): &(Image, Vec<Snapshot>)| {
            Vec::from_iter(snapshots.iter().map(|snapshot| format!("{}@{}", image.name, snapshot.name)))
        };
        self.ready.iter().flat_map(of_image).collect()
    }

    fn describe_unfinished(&self) -> String {
        format!(
            "the trash takes nothing that is damaged, or is being imported, moved or removed: {}",
            names(self.unfinished.iter().cloned())
        )
    }

    fn describe_moves(&self, expires_ms: Option<u64>, plan: &mut Plan) {
        plan.extend(
            self.ready
                .iter()
                .map(|(image, _)| escape_controls(&format!("{} is moved", display_name(&image.name)))),
        );

        let snapshots = counted(self.snapshot_count, "snapshot", "snapshots");
        plan.extend([format!(
            "they can be restored, with their {snapshots}; clones that others have of them stay usable"
        )]);
        plan.extend([match expires_ms {
            Some(ms) => format!("they are destroyed after {}", date(ms)),
            None => "they keep their space until somebody removes them".to_owned(),
        }]);
    }
}

impl MoveTenant {
    fn what(&self) -> String {
        format!("move all of tenant {} to the trash", self.name)
    }

    /// Returns whether the image was still the tenant's.
    fn trash(&self, cluster: &mut Cluster, image: &Image, validity: &Validity) -> Result<bool, Error> {
        cluster.change("the image", &tenants::reads_trash(&self.name, image.id), |keys| {
            tenants::trash(keys, &self.name, image.id, validity.since_ms, validity.expires_ms)
        })
    }

    /// The plan may have waited long for its confirmation, and no snapshot that is somebody else's by now may lose its protection.
    fn unprotect(&self, cluster: &mut Cluster, image: &Image, snapshots: &[Snapshot]) -> Result<(), Error> {
        if snapshots.is_empty() {
            return Ok(());
        }

        let keys = cluster.keys(&tenants::reads_trash(&self.name, image.id))?;
        tenants::require_removed(&keys, &self.name)?;
        if tenants::images_of(&keys, &self.name)?.iter().any(|own| own.id == image.id) {
            for snapshot in snapshots {
                cluster.edit::<()>(Edit::Protect {
                    image: image.id,
                    layer: snapshot.lineage.layer,
                    protected: false,
                })?;
            }
        }
        Ok(())
    }
}

impl Operation for MoveTenant {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Inventory;
    type Reply = TrashedTenant;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        tenants::require_removed(&read_key(cluster, &self.name)?, &self.name)?;
        let Validity { expires_ms, .. } = self.expires.validity(cluster.clock()?)?;
        let inventory = Inventory::read(cluster, &self.name, expires_ms.is_some())?;

        if inventory.ready.is_empty() && inventory.unexpiring.is_empty() {
            require(inventory.unfinished.is_empty(), &self.what(), &inventory.describe_unfinished())?;
            let done = format!("tenant {} has nothing outside the trash", self.name);
            let reply = TrashedTenant { done: done.clone(), moved: Vec::new() };
            return Ok(Planned::unchanged(Outcome::new(reply, done)));
        }

        let mut plan = Plan::new(
            self.what(),
            format!("it has {} outside the trash", counted(inventory.ready.len(), "image", "images")),
        );
        for image in inventory.ready.iter().map(|(image, _)| image).chain(&inventory.unexpiring) {
            if expires_ms.is_some() {
                self.locks.check(cluster, image, expires_ms, &self.what())?;
            }
            plan.stake(image.id);
        }

        if !inventory.ready.is_empty() {
            inventory.describe_moves(expires_ms, &mut plan);
        }
        if let Some(ms) = expires_ms.filter(|_| !inventory.unexpiring.is_empty()) {
            let entries = names(inventory.unexpiring.iter().map(|image| image.name.clone()));
            plan.warn(format!(
                "what it has in the trash without an expiry is destroyed after {}: {entries}",
                date(ms)
            ));
        }

        let protected = inventory.protected_snapshots();
        if !protected.is_empty() {
            let protected = names(protected);
            require(
                self.unprotect,
                &self.what(),
                &format!("it has protected snapshots, which --unprotect includes: {protected}"),
            )?;
            plan.warn(format!("these snapshots lose their protection: {protected}"));
        }
        if !inventory.unfinished.is_empty() {
            plan.warn(inventory.describe_unfinished());
        }
        Ok(Planned::Confirm(inventory, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, inventory: Inventory) -> ApplyResult<Self> {
        let validity = self.expires.validity(cluster.clock()?)?;

        let mut moved = Vec::new();
        for (image, protected) in &inventory.ready {
            self.unprotect(cluster, image, protected)?;
            if self.trash(cluster, image, &validity)? {
                moved.push(TrashedImage { name: image.name.clone(), entry: format!("{TRASH}{}", image.id) });
            }
        }
        for image in &inventory.unexpiring {
            self.trash(cluster, image, &validity)?;
        }

        let until = validity.expires_ms.map(|ms| format!(" until {}", date(ms))).unwrap_or_default();
        let done = format!(
            "{} of tenant {} moved to the trash{until}",
            counted(moved.len(), "image", "images"),
            self.name
        );
        require(inventory.unfinished.is_empty(), &self.what(), &inventory.describe_unfinished())
            .inspect_err(|_| context.note(&done))?;
        Ok(Outcome::new(TrashedTenant { done: done.clone(), moved }, done))
    }
}
