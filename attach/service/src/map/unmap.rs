//! Gives a device back, unless somebody uses it. It needs neither the service nor the cluster.

use super::kernel::Kernel;
use super::only_root;
use crate::Error;
use crate::device::{self, Backend, Device, Driver, User};
use crate::error::MapError;
use crate::record::{Record, Store};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::{poll_until, wait_for};

/// How long programs that only look at new devices, as udev's do, may take to close one.
const LOOKING_LIMIT: Duration = Duration::from_secs(3);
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

/// Unmaps the image with this name or path, with `force` also while it is used. Says what was done.
pub fn run(wanted: &str, force: bool) -> Result<String, Error> {
    let store = Store::of_host();
    let UnmapTarget { image, mapped } = find_unused(&store, wanted, force)?;
    let mut done = format!("{image}: it was not mapped");
    if let Some((backend, record)) = mapped {
        let device = device::find(&backend);
        let _lock = store.lock()?;
        let (first, generation) = (store.first_hold(&backend), store.generation(&backend));
        // First of all, or the watching program would connect it again.
        store.forget(&backend, record.as_ref())?;
        if let Some(device) = device {
            done = format!("{image}: unmapped");
            if let Err(error) = free(device, &backend) {
                if let Some(record) = &record {
                    store.keep_first_hold(&backend, first)?;
                    generation.map_or(Ok(()), |generation| store.keep_generation(&backend, generation))?;
                    store.keep(&backend, record)?;
                    store.link(record, device)?;
                }
                return Err(error.into());
            }
            if device::backend_of(device).as_ref() == Some(&backend) {
                done.push_str(&format!("; {device} is free when its users have closed it"));
            }
        }
        super::served::clear(&store, &backend)?;
    }
    if store.forget_lasting(&image)? {
        done.push_str("; it will not be mapped after a restart");
    }
    Ok(done)
}

/// For a dry run: refuses what [`run`] would refuse.
pub fn check(wanted: &str, force: bool) -> Result<(), Error> {
    find_unused(&Store::of_host(), wanted, force).map(drop)
}

fn find_unused(store: &Store, wanted: &str, force: bool) -> Result<UnmapTarget, Error> {
    only_root("unmap images")?;
    let target = find(store, wanted)?;

    if !force
        && let Some((backend, _)) = &target.mapped
        && let Some(device) = device::find(backend)
    {
        let users = users(device);
        if !users.is_empty() {
            return Err(MapError::InUse { image: target.image, device, users }.into());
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
fn users(device: Device) -> Vec<User> {
    wait_for(LOOKING_LIMIT, LOOK, |is_late| {
        let users = device::users(device);
        let may_end = !users.is_empty() && users.iter().all(|user| matches!(user, User::Process { .. }));
        (!may_end || is_late).then_some(users)
    })
}

/// Has the kernel give the device back, and waits until it has, or until only its users are waited for.
fn free(device: Device, backend: &Backend) -> Result<(), MapError> {
    match device.driver {
        Driver::Nbd => Kernel::open()?.disconnect(device)?,
        Driver::Ublk => attach_devices::ublk::Control::open()?.remove(device.number)?,
    }
    let is_free = || device::backend_of(device).as_ref() != Some(backend);
    poll_until(FREE_LIMIT, LOOK, || is_free() || !device::users(device).is_empty());
    Ok(())
}
