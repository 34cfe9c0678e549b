//! Ends the NFS exports and S3 access keys of a key's volumes. Their clients do not use that key, so neither its removal nor a new secret
//! stops them. Nothing records who created them: they go by the volumes that the key owns.
//!
//! A tenant's volumes are its own, whoever else has rights to them. For any other key that cannot be told, so a volume that another key
//! owns too is exempt, unless the revocation is forced.

use crate::access_keys;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::{FsDetails, VolumeState, display_name};
use admin_operations::key::growth::owns_more;
use admin_operations::key::read_key;
use admin_operations::present_access::{self, PlannedAccess};
use admin_reports::audit::escape_controls;
use meta::selection::owners_of;
use meta::txn::edit::Edit;
use meta::txn::files::FsChange;
use meta::txn::{Keys, access, images, some_of, tenants};
use placement::access::KeyRecord;
use placement::files::{Export, FsOptions, Kind};
use placement::layers::ImageOptions;
use placement::{Image, ImageState, key};
use s3_protocol::AccessKey;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::access::{KeyRole, Rights};

/// After this time no further leader is asked for the names of access keys.
pub(crate) const LISTING_LIMIT: Duration = Duration::from_secs(5);

/// A store, or a file system with exports, that the key owns.
pub struct OwnedVolume {
    image: Image,
    /// The name of its image, or in the trash its former one.
    name: String,
    options: FsOptions,
    /// Whether it is stopped only by its tenant's own choice, so that it can be started without harm.
    is_startable: bool,
    /// Why its exports or access keys may not be this key's to revoke.
    pub(crate) exemption: Option<String>,
}

/// What a revocation has left, in a sentence for each volume.
pub(crate) struct Remainder {
    /// The volumes that may be another key's.
    pub exempt: Vec<String>,
    /// The stores that can have no leader, such as those in the trash.
    pub dormant: Vec<String>,
}

/// Whether the volumes of a remaining key keep their access when another key is removed.
fn retains_access(remaining: &Rights, removed: &Rights) -> bool {
    let is_reader = remaining.role == KeyRole::Client && remaining.read_only;

    // A key for the whole cluster, such as a hypervisor's, does not make every user's volumes shared.
    let is_unconfined = remaining.pools.is_empty() && remaining.images.is_empty();
    let is_platform = is_unconfined && removed.role == KeyRole::User && owns_more(remaining, removed);

    remaining.role.is_tenant() && !is_reader && !is_platform
}

/// The volumes of a read-only key are listed too: it may have created access before.
pub(crate) fn owned_volumes(
    cluster: &mut Cluster,
    keys: &Keys,
    owner: &KeyRecord,
) -> Result<Vec<OwnedVolume>, Error> {
    let Some(ownership) = tenants::ownership(keys, owner) else { return Ok(Vec::new()) };
    let is_tenant = tenants::is_tenant(keys, owner);

    let records = cluster.keys(&tenants::reads_volumes())?;
    let view = records.view()?;
    // A view passes over a damaged record, whose volume would keep its access unnoticed.
    records.all::<Image>(key::IMAGES)?;

    let mut volumes = Vec::new();
    for image in view.images_owned_by(&ownership) {
        let Some((_, pool, name)) = view.names_of(image.id) else { continue };
        let Some(kind) = Kind::of(name) else { continue };
        let is_covered = match image.state() {
            ImageState::Ready | ImageState::Trashed => true,
            ImageState::Importing => is_tenant,
            ImageState::Removing | ImageState::Damaged => false,
        };
        if !is_covered {
            continue;
        }

        let ImageOptions { fs: options, copy_of, .. } = images::options_of(&records, image.id)?;
        if kind == Kind::Store || options.is_exported() {
            let is_startable = is_tenant && options.stopped_by_user && copy_of.is_none();
            let exemption = if is_tenant { None } else { exemption(cluster, owner, pool, name)? };
            volumes.push(OwnedVolume {
                image: image.clone(),
                name: name.to_owned(),
                options,
                is_startable,
                exemption,
            });
        }
    }
    Ok(volumes)
}

fn exemption(
    cluster: &mut Cluster,
    owner: &KeyRecord,
    pool: &str,
    name: &str,
) -> Result<Option<String>, Error> {
    let owners = cluster.keys(&[owners_of(name)])?;
    let mut peers = access::records(&owners)
        .filter(|other| other.name != owner.name && retains_access(&other.rights, &owner.rights));

    Ok(match peers.find(|peer| tenants::owns(&owners, peer, pool, name)) {
        Some(peer) => Some(format!("key {} owns it too", peer.name)),
        None => owner.rights.read_only.then(|| format!("key {} could only read it", owner.name)),
    })
}

impl OwnedVolume {
    pub(crate) fn is_store(&self) -> bool {
        Kind::of(&self.name) == Some(Kind::Store)
    }

    /// Only a leader can remove access keys, and only a store that is ready gets one.
    fn is_dormant(&self) -> bool {
        self.is_store() && self.image.state() != ImageState::Ready
    }

    /// Whether a revocation starts it.
    pub(crate) fn is_started_by_revocation(&self) -> bool {
        self.is_store() && self.is_startable && !self.is_dormant()
    }

    /// Its name in a sentence.
    pub(crate) fn label(&self) -> String {
        let name = display_name(&self.name);
        match self.image.state() {
            ImageState::Trashed => format!("{name} ({})", self.image.name),
            _ => name,
        }
    }

    /// `None` if no leader tells them.
    fn access_keys(&self, cluster: &mut Cluster) -> Option<Vec<AccessKey>> {
        if FsDetails::read(cluster, self.image.id).ok()?.status.state != VolumeState::Served {
            return None;
        }
        Store::to_read(cluster, Some(&self.image.name), "list the access keys of").ok()?.keys(None).ok()
    }

    /// Names its exports or access keys, unless it is known to have none. The leader is asked only before the deadline.
    pub(crate) fn describe_access(&self, cluster: &mut Cluster, deadline: &Deadline) -> Option<String> {
        let volume = self.label();
        if !self.is_store() {
            let exports = self.options.all_exports().map(|(path, export)| match path {
                Some(path) => format!("{path} to {}", export.to),
                None => format!("to {}", export.to),
            });
            return Some(format!("the exports of {volume} ({})", some_of(&Vec::from_iter(exports))));
        }

        let listed = if deadline.passed() { None } else { self.access_keys(cluster) };
        let Some(keys) = listed else { return Some(format!("any access keys of {volume}")) };
        let names = Vec::from_iter(keys.iter().map(|key| format!("{} of user {}", key.id, key.user)));
        (!names.is_empty()).then(|| format!("the access keys of {volume} ({})", some_of(&names)))
    }

    fn revoke(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<(), Error> {
        if self.is_store() {
            if self.is_started_by_revocation() {
                present_access::start(cluster, &self.image, PlannedAccess::Present)?;
            }

            let store = Store::to_change(cluster, Some(&self.image.name), "remove the access keys of")?;
            for key in store.keys(None)? {
                access_keys::revoke(cluster, context, &store, &key)?;
            }
            return Ok(());
        }

        let networks = |exports: &[Export]| exports.iter().map(|export| export.to).collect();
        let mut changes = Vec::new();
        if !self.options.exports.is_empty() {
            changes.push(FsChange::Unexport(networks(&self.options.exports)));
        }
        for directory in &self.options.directories {
            changes.push(FsChange::UnexportDirectory(directory.path.clone(), networks(&directory.exports)));
        }

        self.change(cluster, changes)
    }

    fn change(
        &self,
        cluster: &mut Cluster,
        changes: impl IntoIterator<Item = FsChange>,
    ) -> Result<(), Error> {
        for change in changes {
            cluster.edit::<FsOptions>(Edit::FileSystem { image: self.image.id, change })?;
        }
        Ok(())
    }
}

/// Removes the exports and access keys of a key's volumes, and with `force` also those of the exempt ones.
pub(crate) fn revoke(
    cluster: &mut Cluster,
    context: &dyn Context,
    owner: &KeyRecord,
    force: bool,
) -> Result<Remainder, Error> {
    let keys = read_key(cluster, &owner.name)?;
    let mut volumes = owned_volumes(cluster, &keys, owner)?;
    let dormant = Vec::from_iter(volumes.extract_if(.., |volume| volume.is_dormant()));
    let exempt = Vec::from_iter(volumes.extract_if(.., |volume| !force && volume.exemption.is_some()));

    let mut result = Ok(());
    for volume in volumes {
        // One volume without a leader must not keep the others open.
        result = result.and(volume.revoke(cluster, context));
    }
    result?;

    let deadline = Deadline::after(LISTING_LIMIT);
    let exempt = exempt.iter().filter_map(|volume| {
        let access = volume.describe_access(cluster, &deadline)?;
        Some(escape_controls(&format!("{access} stay valid, as {}", volume.exemption.as_ref()?)))
    });
    let dormant = dormant.iter().map(|volume| {
        escape_controls(&format!("{} keeps its access keys, as it can have no leader", volume.label()))
    });
    Ok(Remainder { exempt: exempt.collect(), dormant: dormant.collect() })
}
