//! Removes a client's key. NFS and S3 clients do not use it, so the exports and access keys of its volumes outlive it unless they
//! are revoked too. Nothing records who created them: they go by the volumes that the key owns.
//!
//! A tenant's volumes are its own, whoever else has rights to them. For any other key that cannot be told, so a revocation fails at
//! a volume that another key owns too, unless it is forced.

use crate::access_keys;
use crate::store::Store;
use admin::Error;
use admin::access::growth::owns_more;
use admin::access::{ConnectedClients, summarize_clients};
use admin::audit::escape_controls;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::files::{FsDetails, VolumeState, display_name};
use admin::operations::key::{read_key, tenant};
use admin::operations::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin::plan::{Plan, warning};
use clap::Args;
use meta::selection::{ImageSet, owners_of};
use meta::txn::access::{self, find_key, reads_key};
use meta::txn::edit::Edit;
use meta::txn::files::FsChange;
use meta::txn::tenants::is_tenant;
use meta::txn::{Keys, some_of};
use placement::access::KeyRecord;
use placement::files::{Export, FsOptions, Kind};
use placement::layers::ImageOptions;
use placement::quotas::owns;
use placement::{Image, ImageState, Pool, key};
use s3_protocol::AccessKey;
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::access::{KeyRole, Rights};

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<Remove>("key/rm")];

/// After this time no further leader is asked for the names of access keys.
const LISTING_LIMIT: Duration = Duration::from_secs(5);

/// A store, or a file system with exports, that the key owns.
pub struct OwnedVolume {
    image: Image,
    options: FsOptions,
    /// Whether it is stopped only by its tenant's own choice, so that it can be started without harm.
    is_startable: bool,
    /// Why its exports or access keys may not be this key's to revoke.
    exemption: Option<String>,
}

/// Whether the volumes of a remaining key keep their access when another key is removed.
fn retains_access(remaining: &Rights, removed: &Rights) -> bool {
    let is_reader = remaining.role == KeyRole::Client && remaining.read_only;

    // A key for the whole cluster, such as a hypervisor's, does not make every user's volumes shared.
    let is_unconfined = remaining.pools.is_empty() && remaining.images.is_empty();
    let is_platform = is_unconfined && removed.role == KeyRole::User && owns_more(remaining, removed);

    remaining.role.is_tenant() && !is_reader && !is_platform
}

/// The volumes of a read-only key are listed too: it may have created access before, and can read the secrets of access keys.
fn owned_volumes(cluster: &mut Cluster, keys: &Keys, owner: &KeyRecord) -> Result<Vec<OwnedVolume>, Error> {
    if !owner.rights.role.is_tenant() {
        return Ok(Vec::new());
    }

    // A tenant's names are its own in every pool.
    let is_tenant = is_tenant(keys, owner);
    let pools = if is_tenant { Vec::new() } else { owner.rights.pools.clone() };
    let rights = Rights { pools, ..owner.rights.clone() };

    let mut volumes = Vec::new();
    for image in cluster.list::<Image>(&ImageSet::Volumes.in_table(key::IMAGES))? {
        let Some(kind) = Kind::of(&image.name) else { continue };
        let Some(pool) = keys.get::<Pool>(&key::pool(image.pool))? else { continue };
        if image.state() != ImageState::Ready || !owns(&rights, &pool.name, &image.name) {
            continue;
        }

        let ImageOptions { fs: options, copy_of, .. } = cluster.options(image.id)?;
        if kind == Kind::Store || options.is_exported() {
            let is_startable = is_tenant && options.stopped_by_user && copy_of.is_none();
            let exemption = if is_tenant { None } else { exemption(cluster, owner, &pool, &image)? };
            volumes.push(OwnedVolume { image, options, is_startable, exemption });
        }
    }
    Ok(volumes)
}

fn exemption(
    cluster: &mut Cluster,
    owner: &KeyRecord,
    pool: &Pool,
    image: &Image,
) -> Result<Option<String>, Error> {
    let owners = cluster.keys(&[owners_of(&image.name)])?;
    let mut peers = access::records(&owners)
        .filter(|other| other.name != owner.name && retains_access(&other.rights, &owner.rights));

    Ok(match peers.find(|peer| owns(&peer.rights, &pool.name, &image.name)) {
        Some(peer) => Some(format!("key {} owns it too", peer.name)),
        None => owner.rights.read_only.then(|| format!("key {} could only read it", owner.name)),
    })
}

impl OwnedVolume {
    fn is_store(&self) -> bool {
        Kind::of(&self.image.name) == Some(Kind::Store)
    }

    /// `None` if no leader tells them.
    fn access_keys(&self, cluster: &mut Cluster) -> Option<Vec<AccessKey>> {
        if FsDetails::read(cluster, self.image.id).ok()?.status.state != VolumeState::Served {
            return None;
        }
        Store::to_read(cluster, Some(&self.image.name), "list the access keys of").ok()?.keys(None).ok()
    }

    /// Names its exports or access keys, unless it is known to have none. The leader is asked only before the deadline.
    fn describe_access(&self, cluster: &mut Cluster, deadline: &Deadline) -> Option<String> {
        let volume = display_name(&self.image.name);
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
            // Only a leader can remove access keys. The suspension keeps S3 clients away meanwhile.
            if self.is_startable {
                self.change(cluster, [FsChange::Stopped(false)])?;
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

/// Removes a key. Nodes close its connections. A tenant's images are closed to all their users.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
    /// Also remove all exports and access keys of its file systems and stores, or fail. No data is removed.
    #[arg(long)]
    #[serde(default)]
    pub revoke_access: bool,
    /// Remove them also where another key owns the volume too, or this one could only read it.
    #[arg(long, requires = "revoke_access")]
    #[serde(default)]
    pub force: bool,
}

impl Remove {
    /// What becomes of each volume's exports or access keys. Leaders are asked for at most about `limit`.
    fn consequences(&self, cluster: &mut Cluster, volumes: &[OwnedVolume], limit: Duration) -> Vec<String> {
        let deadline = Deadline::after(limit);
        let mut sentences = Vec::new();
        for volume in volumes {
            let Some(access) = volume.describe_access(cluster, &deadline) else { continue };
            let command = if volume.is_store() { "s3 key rm" } else { "fs unexport" };
            let fate = match &volume.exemption {
                Some(reason) if self.force => format!("are removed, although {reason}"),
                Some(reason) if self.revoke_access => {
                    format!("stay valid, as {reason}; without --force the key is then only suspended")
                }
                Some(reason) => {
                    format!("stay valid, as {reason}; `drystone {command}` removes them")
                }
                None if self.revoke_access => "are removed".to_owned(),
                None => format!("stay valid; `drystone {command}` removes them"),
            };
            sentences.push(escape_controls(&format!("{access} {fate}")));
        }
        sentences
    }

    /// Suspends the key first, so that it creates no new access, and so that the command can be repeated after a failure.
    fn end_access(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: &Rights,
    ) -> Result<(), Error> {
        let record = cluster.change("the key", &reads_key(&self.name), |keys| {
            if find_key(keys, &self.name)?.rights != *planned {
                return Err(access::AccessRefusal::Changed(self.name.clone()).into());
            }
            access::set_rights(keys, &self.name, &Rights { suspended: true, ..planned.clone() })
        })?;

        self.revoke_all(cluster, context, &record).inspect_err(|_| {
            context.note(&format!("key {} stays suspended until this command succeeds", self.name));
        })
    }

    fn revoke_all(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        record: &KeyRecord,
    ) -> Result<(), Error> {
        let keys = read_key(cluster, &self.name)?;
        let (revocable, exempt): (Vec<_>, Vec<_>) = owned_volumes(cluster, &keys, record)?
            .into_iter()
            .partition(|it| self.force || it.exemption.is_none());

        let mut result = Ok(());
        for volume in revocable {
            // One volume without a leader must not keep the others open.
            result = result.and(volume.revoke(cluster, context));
        }
        result?;

        let deadline = Deadline::after(LISTING_LIMIT);
        let remaining = Vec::from_iter(exempt.iter().filter_map(|volume| {
            let access = volume.describe_access(cluster, &deadline)?;
            Some(escape_controls(&format!("{access} stay valid, as {}", volume.exemption.as_ref()?)))
        }));
        let why = format!(
            "{}. --force removes them all the same, and without --revoke-access only the key is removed",
            some_of(&remaining)
        );
        require(remaining.is_empty(), &format!("revoke all access of key {}", self.name), &why)
    }

    fn plan_for_tenant(&self, cluster: &mut Cluster, plan: &mut Plan) -> Result<(), Error> {
        plan.extend([tenant::suspension_effect(cluster, &self.name)?]);
        plan.extend([if self.revoke_access {
            "their exports and access keys are removed"
        } else {
            "their exports and access keys work again if they are renamed or the tenant is resumed; --revoke-access removes those"
        }]);
        Ok(())
    }
}

#[derive(Default)]
pub struct PlannedRemoval {
    /// The rights by which more than the key's own access ends, if it does.
    revoked: Option<Rights>,
    /// The volumes whose exports or access keys stay.
    remaining: Vec<OwnedVolume>,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedRemoval;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(self.revoke_access || !self.force, "remove the key", "force goes with revoke_access")?;
        let keys = read_key(cluster, &self.name)?;
        access::remove_key(&keys, &self.name)?;

        let clients = ConnectedClients::with_key(cluster, &self.name)?;
        let effect = match clients.connected.as_slice() {
            [] => "nobody is connected with it".into(),
            users => warning(format!("these are cut off, and get errors: {}", summarize_clients(users))),
        };
        let mut plan = Plan::with(format!("remove key {}", self.name), [effect]);
        plan.extend(clients.incomplete_note());

        if let Ok(record) = find_key(&keys, &self.name)
            && is_tenant(&keys, &record)
        {
            self.plan_for_tenant(cluster, &mut plan)?;
            let revoked = self.revoke_access.then_some(record.rights);
            let removal = PlannedRemoval { revoked, remaining: Vec::new() };
            return Ok(Planned::Confirm(removal, plan));
        }

        let found = find_key(&keys, &self.name)
            .map_err(Error::from)
            .and_then(|record| Ok((owned_volumes(cluster, &keys, &record)?, record.rights)));
        let (mut volumes, rights) = match found {
            Ok(found) => found,
            Err(error) if self.revoke_access => return Err(error),
            // A damaged record must not keep a key valid.
            Err(error) => {
                plan.warn(format!("its exports and access keys stay valid, and cannot be listed: {error}"));
                return Ok(Planned::Confirm(PlannedRemoval::default(), plan));
            }
        };

        if rights.role == KeyRole::Admin {
            let log = format!("`drystone log --key {}` shows what it has created", self.name);
            let why = format!("that would cut off the clients of all file systems and stores; {log}");
            require(!self.revoke_access, "revoke the access of an administrator's key", &why)?;
            plan.extend([format!("keys, exports and access keys stay valid; {log}")]);
        }

        // A leader that hangs must not delay the removal of a stolen key, so `apply` names the access keys afterwards.
        let limit = if self.revoke_access || context.is_dry_run() { LISTING_LIMIT } else { Duration::ZERO };
        plan.extend(self.consequences(cluster, &volumes, limit).into_iter().map(warning));

        if self.revoke_access {
            plan.extend(["whatever is in the trash keeps its exports and access keys"]);
            volumes.clear();
        } else if volumes.iter().any(|volume| volume.exemption.is_none()) {
            plan.extend(["--revoke-access removes exports and access keys together with the key"]);
        }
        let revoked = self.revoke_access.then_some(rights);
        Ok(Planned::Confirm(PlannedRemoval { revoked, remaining: volumes }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: PlannedRemoval,
    ) -> ApplyResult<Self> {
        if let Some(rights) = &planned.revoked {
            self.end_access(cluster, context, rights)?;
        }
        cluster.apply("the key", &reads_key(&self.name), |keys| access::remove_key(keys, &self.name))?;

        for sentence in self.consequences(cluster, &planned.remaining, LISTING_LIMIT) {
            context.note(&sentence);
        }
        done(format!("key {} is removed", self.name))
    }
}
