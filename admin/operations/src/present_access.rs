//! Keeps revoked access from returning with a store's past.
//!
//! A store's access keys and grants lie in its image, so a rollback, a clone or a restore would bring back those of the snapshot. Each
//! of these therefore leaves the store stopped, with a record of where today's access is. The metadata refuses to start such a store.
//! [`start`] copies the access first, and can be repeated after any interruption.

use crate::offline::{OPENING_LIMIT, SCAN_LIMIT, failed, is_store, read, reader};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::files::{display_name, wait_until_closed};
use admin_cluster::own_snapshots::{take_snapshot_for, take_temporary};
use admin_cluster::plan::Plan;
use admin_cluster::words::dated_name;
use meta::txn::edit::SnapshotPurpose;
use meta::txn::files::FsChange;
use meta::txn::some_of;
use placement::files::AccessSource;
use placement::layers::Snapshot;
use placement::{Image, ImageState, key};
use s3::offline::{access_key_names, copy_access};
use support_os::deadline::wall_ms;
use wire::ImageId;

/// The prefix of the snapshots that keep a store's access while its contents are replaced.
const SNAPSHOT_PREFIX: &str = "access";
/// A running leader may overwrite a page while it is read. That is rare, and noticed by the page's checksum.
const ATTEMPTS_BESIDE_A_LEADER: usize = 3;

/// Which access a plan has promised for a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlannedAccess {
    Present,
    /// Today's cannot be read, and the plan has named the keys that return.
    Former,
}

/// The store or snapshot that has today's access.
struct Origin {
    image: Image,
    snapshot: Option<Snapshot>,
}

impl Origin {
    /// Returns `None` if it has been removed.
    fn find(cluster: &mut Cluster, store: &Image, source: &AccessSource) -> Result<Option<Self>, Error> {
        match source {
            AccessSource::Snapshot(name) => {
                let mut snapshots = cluster.snapshots(store.id)?.into_iter();
                let snapshot = snapshots.find(|snapshot| !snapshot.hidden && snapshot.name == *name);
                Ok(snapshot.map(|snapshot| Self { image: store.clone(), snapshot: Some(snapshot) }))
            }
            AccessSource::Store(other) => {
                let other = cluster.value::<Image>(&key::image(*other))?;
                other.map_or(Ok(None), |other| Self::of(cluster, &other))
            }
        }
    }

    /// The origin for whatever is made of this store.
    fn of(cluster: &mut Cluster, store: &Image) -> Result<Option<Self>, Error> {
        // A store is only ever referred to by a younger one, so this ends.
        if let Some(source) = cluster.options(store.id)?.fs.access_from {
            return Self::find(cluster, store, &source);
        }

        // An image that receives streams is whole only in its snapshots.
        let mut snapshot = None;
        if store.standby || store.importing {
            snapshot = cluster.snapshots(store.id)?.into_iter().rfind(|snapshot| !snapshot.hidden);
        }
        Ok(Some(Self { image: store.clone(), snapshot }))
    }

    fn spec(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{}", self.image.name, snapshot.name),
            None => self.image.name.clone(),
        }
    }

    fn is_readable(&self, cluster: &mut Cluster) -> Result<bool, Error> {
        let has_leader = !cluster.range(&key::holder_alive(self.image.id))?.is_empty();
        let attempts = if has_leader { ATTEMPTS_BESIDE_A_LEADER } else { 1 };
        Ok((0..attempts).any(|_| read(cluster, &self.spec(), OPENING_LIMIT, access_key_names).is_ok()))
    }

    fn copy_to(mut self, cluster: &mut Cluster, store: &Image) -> Result<(), Error> {
        let may_change = self.snapshot.is_none() && self.image.state() != ImageState::Trashed;
        let is_temporary = may_change && !cluster.options(self.image.id)?.fs.stopped;
        if is_temporary {
            self.snapshot = Some(take_temporary(cluster, self.image.id, "copy")?);
        }

        let copied = reader(cluster, SCAN_LIMIT)?.change_from(&self.spec(), &store.name, copy_access);
        if let Some(snapshot) = self.snapshot.filter(|_| is_temporary) {
            cluster.remove_snapshot(&snapshot)?;
        }

        let what = format!("give {} today's access keys, so it stays stopped", display_name(&store.name));
        copied.map_err(|error| failed(what, &error))
    }
}

/// Lists the access keys of `IMAGE[@SNAPSHOT]` for a plan.
pub fn describe_keys(cluster: &Cluster, spec: &str) -> String {
    match read(cluster, spec, OPENING_LIMIT, access_key_names) {
        Ok(names) if names.is_empty() => "none".to_owned(),
        Ok(names) => some_of(&names),
        Err(error) => format!("unknown ({error})"),
    }
}

/// Whether today's access can be taken from this store.
pub fn is_readable(cluster: &mut Cluster, store: &Image) -> Result<bool, Error> {
    Origin::of(cluster, store)?.map_or(Ok(false), |origin| origin.is_readable(cluster))
}

/// Says in a plan whose keys the contents of `spec` will have. `store` is the image that they come from.
pub(crate) fn plan(
    cluster: &mut Cluster,
    store: &Image,
    spec: &str,
    plan: &mut Plan,
) -> Result<PlannedAccess, Error> {
    if !is_store(cluster, store)? {
        return Ok(PlannedAccess::Present);
    }

    if is_readable(cluster, store)? {
        plan.extend(["it has today's access keys, grants and owners of buckets, and not those of the past"]);
        return Ok(PlannedAccess::Present);
    }

    let keys = describe_keys(cluster, spec);
    plan.warn(format!(
        "today's access keys cannot be read, so earlier grants return, and these keys: {keys}"
    ));
    Ok(PlannedAccess::Former)
}

/// Stops a store whose contents are about to be replaced, and keeps its access in a snapshot. Other images are left alone.
///
/// Returns whether it was running.
pub fn keep(cluster: &mut Cluster, image: &Image, waits_for_leader: bool) -> Result<bool, Error> {
    let options = cluster.options(image.id)?.fs;
    if options.access_from.is_some() || !is_store(cluster, image)? {
        return Ok(false);
    }

    // A store that stayed stopped could not even delete objects to make room.
    if cluster.is_restricted()? && admin_cluster::quotas::is_at_quota(cluster, image)? {
        let why = "at a quota of space it could not be given today's access keys. Make room, or ask an administrator";
        return Err(Error::refused(format!("replace the contents of {}", display_name(&image.name)), why));
    }

    if !options.stopped {
        cluster.change_file_system(image.id, FsChange::Stopped(true))?;
    }

    let kept = take_snapshot(cluster, image, waits_for_leader);
    if kept.is_err() && !options.stopped {
        cluster.change_file_system(image.id, FsChange::Stopped(false))?;
    }
    cluster.change_file_system(image.id, FsChange::AccessFrom(Some(AccessSource::Snapshot(kept?))))?;
    Ok(!options.stopped)
}

fn take_snapshot(cluster: &mut Cluster, store: &Image, waits_for_leader: bool) -> Result<String, Error> {
    if waits_for_leader {
        wait_until_closed(cluster, store)?;
    }

    let taken = cluster.snapshots(store.id)?;
    let name = dated_name(SNAPSHOT_PREFIX, wall_ms(), taken.iter().map(|snapshot| &snapshot.name));
    Ok(take_snapshot_for(cluster, store.id, name, wall_ms(), SnapshotPurpose::Access)?.name)
}

/// Has a new store take its access from the one that its contents come from.
pub fn take_from(cluster: &mut Cluster, store: ImageId, original: ImageId) -> Result<(), Error> {
    cluster.change_file_system(store, FsChange::AccessFrom(Some(AccessSource::Store(original))))?;
    Ok(())
}

/// Lets a store have the access that its contents have now.
pub fn release(cluster: &mut Cluster, store: &Image) -> Result<(), Error> {
    let Some(source) = cluster.options(store.id)?.fs.access_from else { return Ok(()) };
    cluster.change_file_system(store.id, FsChange::AccessFrom(None))?;

    let kept = Origin::find(cluster, store, &source)?.and_then(|origin| origin.snapshot);
    let is_own = |it: &Snapshot| it.image == store.id && it.keeps_access() && !it.protected;
    kept.filter(is_own).map_or(Ok(()), |snapshot| cluster.remove_snapshot(&snapshot))
}

/// Starts a file system or store. A store that waits for today's access gets it first.
pub fn start(cluster: &mut Cluster, volume: &Image, access: PlannedAccess) -> Result<(), Error> {
    let is_waiting = cluster.options(volume.id)?.fs.access_from.is_some();
    if is_waiting && access == PlannedAccess::Present {
        let why = "today's access keys are gone. `drystone s3 start` names those that it would have";
        let gone = || Error::refused(format!("start {}", display_name(&volume.name)), why);
        Origin::of(cluster, volume)?.ok_or_else(gone)?.copy_to(cluster, volume)?;
    }

    release(cluster, volume)?;
    cluster.change_file_system(volume.id, FsChange::Stopped(false))?;
    Ok(())
}

/// Starts a new clone, if it is a store. Other clones are usable from the beginning.
pub fn start_clone(cluster: &mut Cluster, clone: &Image, access: PlannedAccess) -> Result<(), Error> {
    if is_store(cluster, clone)? { start(cluster, clone, access) } else { Ok(()) }
}
