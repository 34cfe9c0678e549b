//! Gives a device back, unless somebody uses it. It needs neither the service nor the cluster.

use super::kernel::Kernel;
use super::only_root;
use crate::Error;
use crate::device::{self, Backend, Device, Driver, User};
use crate::error::MapError;
use crate::record::{Owner, Owners, Record, Store};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::{poll_until, wait_for};

/// How long programs that only look at new devices, as udev's do, may take to close one.
pub(super) const LOOKING_LIMIT: Duration = Duration::from_secs(3);
/// The same for an owner. It gets no error if the device stays, so it is not kept waiting for long.
const OWNER_LOOKING_LIMIT: Duration = Duration::from_millis(500);
/// How long the kernel may take to free a device that nobody has open.
const FREE_LIMIT: Duration = Duration::from_secs(5);
/// How often both are looked at.
const LOOK: Duration = Duration::from_millis(50);

/// What is to be unmapped.
struct UnmapTarget {
    /// The image's name, as far as it is known.
    image: String,
    mapped: Option<(Backend, Option<Record>)>,
}

/// Whether a device that is needed is unmapped.
#[derive(Clone, Copy, Debug)]
pub enum Condition<'a> {
    /// It is refused while somebody has it open.
    Unused,
    /// It is unmapped all the same.
    Force,
    /// This owner gives it up. It stays while it has other owners, or somebody has it open.
    LastOwner(&'a Owner),
}

/// Unmaps the image with this name or path. Says what was done.
pub fn run(wanted: &str, condition: Condition<'_>) -> Result<String, Error> {
    let store = &Store::of_host();
    let target = find_unused(store, wanted, condition)?;
    let image = &target.image;

    let _lock = store.lock()?;
    let was_lasting = store.is_lasting(image);
    if let Condition::LastOwner(owner) = condition
        && let Some(reason) = remove_owner(store, &target, owner)?
    {
        return Ok(format!("{image}: it stays mapped, {reason}"));
    }

    let mut done = format!("{image}: it was not mapped");
    if let Some((backend, record)) = &target.mapped
        && let Some(device) = remove(store, backend, record.as_ref())?
    {
        done = format!("{image}: unmapped");
        if device::backend_of(device).as_ref() == Some(backend) {
            done.push_str(&format!("; {device} is free when its users have closed it"));
        }
    }
    if store.forget_lasting(image)? || was_lasting {
        done.push_str("; it will not be mapped after a restart");
    }
    Ok(done)
}

/// Removes an owner from an image's records, and says why the image stays mapped, if it does. The store must be locked.
fn remove_owner(store: &Store, target: &UnmapTarget, owner: &Owner) -> Result<Option<String>, Error> {
    let others = |record: Record| {
        let mut owners = record.owners.living();
        owners.remove(owner);
        Record { owners, ..record }
    };

    let mut remaining = Owners::default();
    if let Some(lasting) = store.lasting_record(&target.image).map(others) {
        if lasting.owners.is_empty() {
            store.forget_lasting(&target.image)?;
        } else {
            store.keep_lasting(&lasting)?;
        }
        remaining = lasting.owners;
    }

    let backend = target.mapped.as_ref().map(|(backend, _)| backend);
    if let Some(backend) = backend
        && let Some(record) = store.record(backend).map(others)
    {
        store.keep(backend, &record)?;
        remaining = record.owners;
    }
    if !remaining.is_empty() {
        return Ok(Some(format!("for {remaining}")));
    }

    let user = backend.and_then(device::find).and_then(|device| device::users(device).into_iter().next());
    Ok(user.map(|user| format!("since it is {user}")))
}

/// Gives back the device of an image, if it has one, and forgets that the image is mapped. The store must be locked.
pub(super) fn remove(
    store: &Store,
    backend: &Backend,
    record: Option<&Record>,
) -> Result<Option<Device>, Error> {
    let device = device::find(backend);
    let first = store.first_hold(backend);
    let generation = store.generation(backend);
    let idleness = store.idleness(backend);

    // First of all, or the watching program would connect it again.
    store.forget(backend, record)?;
    if let Some(device) = device
        && let Err(error) = free(device, backend)
    {
        if let Some(record) = record {
            store.keep_first_hold(backend, first)?;
            generation.map_or(Ok(()), |generation| store.keep_generation(backend, generation))?;
            store.keep_idleness(backend, idleness)?;
            store.keep(backend, record)?;
            store.link(record, device)?;
        }
        return Err(error.into());
    }

    super::served::clear(store, backend)?;
    Ok(device)
}

/// For a dry run: refuses what [`run`] would refuse.
pub fn check(wanted: &str, condition: Condition<'_>) -> Result<(), Error> {
    find_unused(&Store::of_host(), wanted, condition).map(drop)
}

fn find_unused(store: &Store, wanted: &str, condition: Condition<'_>) -> Result<UnmapTarget, Error> {
    only_root("unmap images")?;
    let target = find(store, wanted)?;
    let Some(device) = target.mapped.as_ref().and_then(|(backend, _)| device::find(backend)) else {
        return Ok(target);
    };

    match condition {
        Condition::Force => {}
        Condition::LastOwner(_) => drop(users(device, OWNER_LOOKING_LIMIT)),
        Condition::Unused => {
            let users = users(device, LOOKING_LIMIT);
            if !users.is_empty() {
                return Err(MapError::InUse { image: target.image, device, users }.into());
            }
        }
    }
    Ok(target)
}

fn find(store: &Store, wanted: &str) -> Result<UnmapTarget, Error> {
    let running = store.all_running();
    if wanted.starts_with('/') {
        let foreign = || MapError::Foreign(wanted.to_owned());
        let backend = Device::at(Path::new(wanted)).and_then(device::backend_of).ok_or_else(foreign)?;
        let record = running.into_iter().find_map(|(found, record)| (found == backend).then_some(record));
        let image = record.as_ref().map_or_else(|| wanted.to_owned(), |record| record.image.clone());
        return Ok(UnmapTarget { image, mapped: Some((backend, record)) });
    }
    let with_pool = running.iter().find(|(_, record)| format!("{}/{}", record.pool, record.image) == wanted);
    let wanted = &with_pool.map_or(wanted, |(_, record)| &record.image).to_owned();
    // Records of devices that are there go first: an image of the same name may have been removed.
    let mut named: Vec<_> = running.into_iter().filter(|(_, record)| record.image == *wanted).collect();
    named.sort_by_key(|(backend, _)| device::find(backend).is_none());
    let mapped = named.into_iter().next().map(|(backend, record)| (backend, Some(record)));
    if mapped.is_none() && !store.is_lasting(wanted) {
        return Err(MapError::NotMapped(wanted.to_owned()).into());
    }
    Ok(UnmapTarget { image: wanted.to_owned(), mapped })
}

/// Who uses the device, but for programs that only have a look.
pub(super) fn users(device: Device, limit: Duration) -> Vec<User> {
    wait_for(limit, LOOK, |is_late| {
        let users = device::users(device);
        let may_end = !users.is_empty()
            && users.iter().all(|user| matches!(user, User::Process { .. } | User::DetachedMount));
        (!may_end || is_late).then_some(users)
    })
}

/// Has the kernel give the device back, and waits until it has, or until only its users are waited for.
pub(super) fn free(device: Device, backend: &Backend) -> Result<(), MapError> {
    match device.driver {
        Driver::Nbd => Kernel::open()?.disconnect(device)?,
        Driver::Ublk => attach_devices::ublk::Control::open()?.remove(device.number)?,
    }
    let is_free = || device::backend_of(device).as_ref() != Some(backend);
    poll_until(FREE_LIMIT, LOOK, || is_free() || !device::users(device).is_empty());
    Ok(())
}
