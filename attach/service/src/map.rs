//! Images as block devices of this host, through the kernel's NBD client and the service of `drystone attach`, or
//! through the kernel's ublk driver.
//!
//! `export` asks the service for an image, `kernel` makes a device of the connection, over netlink. `served` serves devices of
//! the ublk driver. `device` knows what the kernel shows of devices: a device bears its image's identity, so that is never
//! guessed. `record` has names and links, `watch` is the program that connects devices again and serves, with its `monitor`, and
//! `unmap` gives them back. `fence` keeps a device from going on with an image that is not the one it had, and `standby`
//! keeps it waiting while the cluster is away.

pub mod export;
mod fence;
mod kernel;
mod monitor;
mod served;
mod standby;
mod threads;
pub mod unmap;
pub mod watch;

use crate::Error;
use crate::device::{self, Backend, Device, Driver};
use crate::error::MapError;
use crate::record::{DEFAULT_DRIVER, RECONNECT_TIMEOUT, Record, Store};
use admin::cluster::{Cluster, Contact};
use admin::context::Context;
use admin::operations::fields::OrNone;
use admin::units::Seconds;
use kernel::{Kernel, ReconnectTimeout};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::kernel::{UblkSupport, ublk_support, upstream_version};
use support_os::paths::absolute;
use wire::ClusterId;

/// How long the program that serves may take to make a device.
const SERVED_LIMIT: Duration = Duration::from_secs(30);
/// How often it is looked for.
const LOOK: Duration = Duration::from_millis(20);

fn only_root(what: &'static str) -> Result<(), MapError> {
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(MapError::NotRoot(what)) }
}

/// Makes an image a device, through the service at `socket`. With `persist`, also after each restart of this host.
pub fn map(
    contact: &Contact,
    image: &str,
    socket: &Path,
    driver: Option<Driver>,
    persist: bool,
    context: &dyn Context,
) -> Result<Mapped, Error> {
    only_root("map images")?;
    let store = &Store::of_host();
    let socket = absolute(socket)?;
    let setting = || store.device_setting(DEFAULT_DRIVER);
    let driver = driver.map_or_else(|| default_driver(setting().as_deref(), &socket), Ok)?;
    let driver = choose(store, driver)?;
    let mut directory = Directory::connect(contact, store)?;
    let image = &directory.cluster.without_pool(image)?;
    admin::files::check_disk(image, "map")?;
    let mapped = directory.map(store, image, &socket, driver)?;
    if persist {
        store.keep_lasting(&mapped.record)?;
    }
    if !store.is_watched() {
        context.note(
            "note: nothing connects the device again when drystone-attach is restarted, or maps it after a restart of \
             this host: systemctl enable --now drystone-map",
        );
    }
    Ok(mapped)
}

/// The driver where the command names none. Who names another socket wants that service, which may be shared or read-only.
fn default_driver(setting: Option<&str>, socket: &Path) -> Result<Driver, Error> {
    match setting.unwrap_or_default() {
        "ublk" if socket == Path::new(crate::service::SOCKET) => Ok(Driver::Ublk),
        "ublk" | "nbd" | "" => Ok(Driver::Nbd),
        other => {
            Err(Error::refused("map", format!("{DEFAULT_DRIVER} is '{other}', and must be nbd or ublk")))
        }
    }
}

/// How long requests wait for the service, by the text of the host's setting.
fn reconnect_timeout(setting: Option<&str>) -> Result<Option<ReconnectTimeout>, Error> {
    let Some(text) = setting.filter(|text| !text.is_empty()) else { return Ok(None) };
    match text.parse::<OrNone<Seconds>>() {
        Ok(OrNone(None)) => Ok(Some(ReconnectTimeout::NONE)),
        Ok(OrNone(Some(Seconds(seconds)))) if seconds > 0 => Ok(Some(ReconnectTimeout::of_seconds(seconds))),
        _ => Err(Error::refused(
            "connect devices",
            format!("{RECONNECT_TIMEOUT} is '{text}', and must be a time such as 30m, or none"),
        )),
    }
}

/// The kernel's NBD client, with this host's settings for the devices that it connects.
fn open_kernel(store: &Store) -> Result<Kernel, Error> {
    let timeout = reconnect_timeout(store.device_setting(RECONNECT_TIMEOUT).as_deref())?;
    Ok(Kernel::open()?.with_reconnect_timeout(timeout))
}

/// The driver for a new device, if it can be used.
fn choose(store: &Store, wanted: Driver) -> Result<Driver, MapError> {
    let is_unfit = || {
        upstream_version(Path::new("/")).map_or(UblkSupport::Unusable, ublk_support) == UblkSupport::Unusable
    };
    match wanted {
        Driver::Ublk if is_unfit() => Err(MapError::UnfitKernel),
        Driver::Ublk if !store.is_served() => Err(MapError::NobodyServes),
        _ => Ok(wanted),
    }
}

/// An image that is a device.
pub struct Mapped {
    /// Its names.
    pub record: Record,
    /// The device.
    pub device: Device,
    /// The link to that.
    pub path: PathBuf,
}

/// The cluster, asked for images' identities.
struct Directory {
    cluster: Cluster,
    id: ClusterId,
}

impl Directory {
    /// The cluster that was named, or else that of the service.
    fn connect(contact: &Contact, store: &Store) -> Result<Self, Error> {
        let cluster = contact.cluster.clone().or_else(|| store.service_cluster());
        let mut cluster = Contact { cluster, ..contact.clone() }.connect()?;
        let id = cluster.id()?;
        Ok(Self { cluster, id })
    }

    /// The identity of the image that has this name now.
    fn backend(&mut self, image: &str) -> Result<Backend, Error> {
        self.find(image).map(|(_, backend)| backend)
    }

    fn find(&mut self, name: &str) -> Result<(placement::Image, Backend), Error> {
        let (image, snapshot) = self.cluster.resolve(name)?;
        let backend = Backend::of(self.id, image.id).at(snapshot.map(|snapshot| snapshot.lineage.layer));
        Ok((image, backend))
    }

    /// Records an image, and what is to make a device of it.
    fn describe(&mut self, name: &str, socket: &Path, driver: Driver) -> Result<(Backend, Record), Error> {
        let (image, backend) = self.find(name)?;
        let pool = self.cluster.pool_of(&image)?.name;
        let record = Record { image: name.to_owned(), pool, socket: socket.to_owned(), driver };
        Ok((backend, record))
    }

    fn refuse_fenced(&mut self, store: &Store, backend: &Backend, name: &str) -> Result<(), Error> {
        if self.is_fenced(store, backend)? { Err(MapError::Fenced(name.to_owned()).into()) } else { Ok(()) }
    }

    /// Services refuse in words only. Those that name the image's holder become an error that programs can match.
    fn explain(&mut self, backend: &Backend, name: &str, error: Error) -> Error {
        let Error::Map(MapError::Refused { why, .. } | MapError::Served(why)) = &error else {
            return error;
        };
        match self.parse_refusal(backend, why) {
            Some(source) => Error::Admin(admin::Error::Admin { what: format!("use image '{name}'"), source }),
            None => error,
        }
    }

    /// Makes an image a device, or connects the device that it is.
    fn map(&mut self, store: &Store, name: &str, socket: &Path, driver: Driver) -> Result<Mapped, Error> {
        let (backend, mut record) = self.describe(name, socket, driver)?;
        let old = device::find(&backend);
        record.driver = old.map_or(driver, |device| device.driver);
        self.refuse_fenced(store, &backend, name)?;
        if record.driver == Driver::Ublk {
            return wait_for_server(store, &backend, record)
                .map_err(|error| self.explain(&backend, name, error));
        }
        let mut kernel = open_kernel(store)?;
        let refusal = if old.is_none() { self.refusal_of_new_device(&backend)? } else { None };
        let export = export::open(export::connect(socket)?, socket, name)
            .map_err(|error| self.explain(&backend, name, error.into()))?;
        if let Some(source) = refusal.filter(|_| export.is_writable()) {
            return Err(admin::Error::Admin { what: format!("use image '{name}'"), source }.into());
        }

        self.check_name(&backend, name)?;
        self.refuse_fenced(store, &backend, name)?;
        let first = export.is_writable().then(|| self.first_hold(&backend)).transpose()?;
        let generation = self.shown_generation(store, &backend)?;

        let _lock = store.lock()?;
        // Before there is a device, so that none is without a name.
        store.keep(&backend, &record)?;
        let old = device::find(&backend);
        store.keep_first_hold(&backend, old.and(store.first_hold(&backend)).or(first))?;
        store.keep_generation(&backend, generation)?;
        let device = match old {
            Some(device) => {
                kernel.reconnect(device, &export, &backend)?;
                device
            }
            None => match kernel.connect(&export, &backend) {
                Ok(device) => device,
                Err(error) => {
                    store.forget(&backend, None)?;
                    return Err(error.into());
                }
            },
        };
        store.tell(&backend, None)?;
        let path = store.link(&record, device)?;
        device::announce(device);
        Ok(Mapped { record, device, path })
    }
}

/// Has the program that serves make an image a device.
fn wait_for_server(store: &Store, backend: &Backend, record: Record) -> Result<Mapped, Error> {
    store.tell(backend, None)?;
    store.keep(backend, &record)?;
    let (path, deadline) = (store.link_path(&record)?, Deadline::after(SERVED_LIMIT));
    loop {
        if let Some(device) = device::find(backend).filter(|device| Device::at(&path) == Some(*device)) {
            return Ok(Mapped { record, device, path });
        }
        let why = store.told(backend);
        if let Some(why) = why.or_else(|| deadline.passed().then(|| "nobody has served it in time".into())) {
            store.forget(backend, Some(&record))?;
            return Err(MapError::Served(why).into());
        }
        std::thread::park_timeout(LOOK);
    }
}

/// An image that is mapped, or will be after a restart.
#[derive(Serialize)]
pub struct Line {
    /// Its name.
    pub image: String,
    /// The link to its device.
    pub path: Option<PathBuf>,
    /// The device.
    pub device: Option<Device>,
    /// The device's size.
    pub size_bytes: u64,
    /// It is mapped again after a restart.
    pub persist: bool,
    /// Who uses the device; `None` if nobody has looked.
    pub used: Option<Vec<String>>,
    /// Why the device does not serve, as `drystone map watch` has last found.
    pub problem: Option<String>,
}

/// Lists all images, or one. Finding their users reads the open files and mounts of every process.
pub fn list(only: Option<&str>, no_users: bool) -> Vec<Line> {
    let store = Store::of_host();
    let running = store.all_running();
    let mut lines: Vec<Line> = Vec::new();
    for (device, backend) in device::ours() {
        let record = running.iter().find_map(|(found, record)| (*found == backend).then_some(record));
        // A device whose record is lost has its identity still.
        let image = record.map_or_else(|| backend.as_str().to_owned(), |record| record.image.clone());
        lines.push(Line {
            path: record.and_then(|record| store.link_path(record).ok()),
            device: Some(device),
            size_bytes: device::size_bytes(device),
            persist: store.is_lasting(&image),
            used: None,
            problem: store.told(&backend),
            image,
        });
    }
    for record in store.all_lasting() {
        if !lines.iter().any(|line| line.image == record.image) {
            let (image, path) = (record.image, None);
            lines.push(Line {
                image,
                path,
                device: None,
                size_bytes: 0,
                persist: true,
                used: None,
                problem: None,
            });
        }
    }
    lines.retain(|line| only.is_none_or(|only| line.image == only));
    if !no_users {
        let users = device::users_of(lines.iter().filter_map(|line| line.device));
        for line in &mut lines {
            let own = line.device.and_then(|device| users.get(&device));
            line.used = Some(own.into_iter().flatten().map(ToString::to_string).collect());
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::SOCKET;

    #[test]
    fn the_hosts_setting_chooses_ublk_only_in_place_of_the_usual_service() {
        let driver = |setting, socket: &str| default_driver(setting, Path::new(socket)).ok();
        assert_eq!(driver(None, SOCKET), Some(Driver::Nbd));
        assert_eq!(driver(Some("ublk"), SOCKET), Some(Driver::Ublk));
        assert_eq!(driver(Some("ublk"), "/run/drystone/shared.sock"), Some(Driver::Nbd));
        assert_eq!(driver(Some("fast"), SOCKET), None);
    }

    #[test]
    fn requests_wait_for_a_time_or_without_a_limit() {
        assert_eq!(reconnect_timeout(Some("")).unwrap(), None);
        assert_eq!(reconnect_timeout(Some("30m")).unwrap(), Some(ReconnectTimeout::of_seconds(1800)));
        assert_eq!(reconnect_timeout(Some("none")).unwrap(), Some(ReconnectTimeout::of_seconds(u64::MAX)));
        assert!(reconnect_timeout(Some("0s")).is_err() && reconnect_timeout(Some("long")).is_err());
    }
}
