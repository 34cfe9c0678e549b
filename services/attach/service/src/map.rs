//! Images as block devices of this host, through the kernel's NBD client and the service of `drystone attach`, or
//! through the kernel's ublk driver.
//!
//! `export` asks the service for an image, `kernel` makes a device of the connection, over netlink. `served` serves devices of
//! the ublk driver. `device` knows what the kernel shows of devices: a device bears its image's identity, so that is never
//! guessed. `record` has names and links, to which `registration` adds an owner, `list` shows them, and `unmap` gives devices back.
//!
//! `watch` is the program that looks after devices: `connections` connects those of the NBD client again, `monitor` follows their
//! images, and `supervisor` runs further services. `fence` keeps a device from continuing with an image that is not the one it had,
//! `idle` has one that nobody uses release its image, and `local` stands in for the service meanwhile.

mod connections;
pub mod export;
mod fence;
mod idle;
mod kernel;
mod list;
mod local;
mod monitor;
mod registration;
mod served;
mod supervisor;
mod task;
mod threads;
pub mod unmap;
pub mod watch;

pub use list::{Line, list};

use crate::Error;
use crate::device::{self, Backend, Device, Driver, ublk_on_this_kernel};
use crate::error::MapError;
use crate::own_image::refused_use;
use crate::record::{DEFAULT_DRIVER, Idleness, OwnService, Owner, RECONNECT_TIMEOUT, Record, Store};
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Context;
use admin_cluster::operation::fields::OrNone;
use admin_cluster::units::Seconds;
use drystone::{KeySource, OpenMode};
use kernel::{Kernel, ReconnectTimeout};
use registration::Registration;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::{Deadline, poll_until};
use support_os::kernel::UblkSupport;
use support_os::paths::absolute;
use wire::ClusterId;

/// How long `drystone map watch` may take to make a device, to give an idle one its image, or to start a service.
const SERVED_LIMIT: Duration = Duration::from_secs(30);
/// How long it may take to give a device that nobody has open another size.
const RESIZE_LIMIT: Duration = Duration::from_secs(10);
/// How often that is looked for.
const LOOK: Duration = Duration::from_millis(20);

fn only_root(what: &'static str) -> Result<(), MapError> {
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(MapError::NotRoot(what)) }
}

/// Which driver is to make a new device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DriverChoice {
    /// This one, or none.
    Only(Driver),
    /// The ublk driver where it can do all that the NBD client can.
    Auto,
}

/// How an image is to be mapped.
#[derive(Debug)]
pub struct MapRequest<'a> {
    /// Its name, or that of a snapshot.
    pub image: &'a str,
    /// Where the host's service is.
    pub socket: &'a Path,
    /// Without one, the host's setting decides.
    pub driver: Option<DriverChoice>,
    /// It is mapped again after each restart of this host.
    pub persist: bool,
    /// The device holds it only while somebody has it open.
    pub on_demand: bool,
    /// Who needs the device.
    pub owner: Owner,
    /// The device gets a service for the caller's cluster and key.
    pub own_service: bool,
    /// Any other than `Exclusive` also gives it a service of its own.
    pub mode: OpenMode,
}

/// Makes an image a device.
pub fn map(contact: &Contact, request: MapRequest<'_>, context: &dyn Context) -> Result<Mapped, Error> {
    only_root("map images")?;
    let store = &Store::of_host();
    let mut asked = Record::new(request.image, &absolute(request.socket)?, Driver::Nbd);
    asked.on_demand = request.on_demand;
    asked.owners.add(request.owner.clone());

    let mut key = None;
    if request.own_service || request.mode != OpenMode::Exclusive {
        let mut service = OwnService { cluster: None, key_file: None, mode: request.mode };
        if request.own_service {
            key = adopt_contact(&mut service, contact, request.persist)?;
        }
        asked.socket = store.place_service(&mut service, key.as_deref());
        asked.service = Some(service);
    }

    let setting = || store.device_setting(DEFAULT_DRIVER);
    let choice = request.driver.map_or_else(|| default_driver(setting().as_deref(), &asked.socket), Ok)?;
    asked.driver = choose(store, choice, &asked.socket)?;

    let mut directory = Directory::connect(contact, store)?;
    asked.image = directory.cluster.without_pool(request.image)?;
    admin_cluster::files::check_disk(&asked.image, "map")?;

    // A device of the NBD client shares the service's hold. One of the ublk driver would be refused.
    let may_yield = choice == DriverChoice::Auto && asked.driver == Driver::Ublk;
    if may_yield && directory.is_held_by_service(&asked)? {
        asked.driver = Driver::Nbd;
    }
    let mapped = directory.map(store, asked, key.as_deref())?;

    keep_lasting(store, &mapped, request.persist)?;
    if !store.is_watched() {
        context.note(
            "note: nothing connects the device again when drystone-attach is restarted, or maps it after a restart of \
             this host: systemctl enable --now drystone-map",
        );
    }
    Ok(mapped)
}

/// Gives a service the caller's cluster and key. Returns the key if it is in no file.
fn adopt_contact(
    service: &mut OwnService,
    contact: &Contact,
    persist: bool,
) -> Result<Option<String>, Error> {
    service.cluster.clone_from(&contact.cluster);
    if let Some(file) = contact.key.path() {
        service.key_file = Some(absolute(file)?);
        return Ok(None);
    }
    if KeySource::named().is_none() {
        return Ok(None);
    }

    let key = contact.key.now(None).map(|key| key.reveal());
    if key.is_none() {
        service.key_file = Some("none".into());
    } else if persist {
        return Err(Error::refused("map with --persist and --own-service", "the key has to be in a file"));
    }
    Ok(key)
}

/// Has a device mapped again after a restart if that is asked for, and tells of its owners if it was asked for before.
fn keep_lasting(store: &Store, mapped: &Mapped, persist: bool) -> Result<(), Error> {
    let _lock = store.lock()?;
    let current = device::backend_of(mapped.device).and_then(|backend| store.record(&backend));
    let current = current.unwrap_or_else(|| mapped.record.clone());

    match store.lasting_record(&current.image) {
        _ if persist => store.keep_lasting(&current),
        Some(lasting) => {
            store.keep_lasting(&Record { owners: current.owners, on_demand: current.on_demand, ..lasting })
        }
        None => Ok(()),
    }
}

fn is_hosts_service(socket: &Path) -> bool {
    socket == Path::new(crate::service::SOCKET)
}

/// The driver where the command names none. Who names another socket wants that service, which may be shared or read-only.
fn default_driver(setting: Option<&str>, socket: &Path) -> Result<DriverChoice, Error> {
    match setting.unwrap_or_default() {
        "auto" | "" => Ok(DriverChoice::Auto),
        "ublk" if is_hosts_service(socket) => Ok(DriverChoice::Only(Driver::Ublk)),
        "ublk" | "nbd" => Ok(DriverChoice::Only(Driver::Nbd)),
        other => Err(Error::refused(
            "map",
            format!("{DEFAULT_DRIVER} is '{other}', and must be nbd, ublk or auto"),
        )),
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

/// Whether a ublk device could do all that one of the NBD client can with the service at this socket.
pub(crate) fn is_ublk_best(store: &Store, socket: &Path) -> bool {
    is_hosts_service(socket) && Driver::Ublk.can_resize() && store.is_served() && holds_images(socket)
}

/// Whether a service says that it holds its images, as a ublk device does. One that is restarting may well be shared or read-only.
fn holds_images(socket: &Path) -> bool {
    crate::control::describe(socket).is_ok_and(|service| service.is_exclusive)
}

/// Whether a service says that it runs with `--shared` or `--read-only`.
fn shares_images(socket: &Path) -> bool {
    crate::control::describe(socket).is_ok_and(|service| !service.is_exclusive)
}

/// The driver for a new device, if it can be used.
fn choose(store: &Store, choice: DriverChoice, socket: &Path) -> Result<Driver, MapError> {
    match choice {
        DriverChoice::Auto if is_ublk_best(store, socket) => Ok(Driver::Ublk),
        DriverChoice::Auto => Ok(Driver::Nbd),
        DriverChoice::Only(Driver::Ublk) if device::lacks_io_uring() => Err(MapError::NoIoUring),
        DriverChoice::Only(Driver::Ublk) if ublk_on_this_kernel() == UblkSupport::Unusable => {
            Err(MapError::UnfitKernel)
        }
        DriverChoice::Only(Driver::Ublk) if !store.is_served() => Err(MapError::NobodyServes),
        DriverChoice::Only(driver) => Ok(driver),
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

    /// The identity of a record's image, and the record with that image's pool.
    fn describe(&mut self, record: Record) -> Result<(Backend, Record), Error> {
        let (image, backend) = self.find(&record.image)?;
        Ok((backend, Record { pool: self.cluster.pool_of(&image)?.name, ..record }))
    }

    /// The size of the image or snapshot that has this name.
    fn size_bytes(&mut self, name: &str) -> Result<u64, Error> {
        let (image, snapshot) = self.cluster.resolve(name)?;
        Ok(snapshot.map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes))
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
            Some(source) => refused_use(name, source),
            None => error,
        }
    }

    /// Makes an image a device, or connects the device that it is. `key` is that of the device's own service, if it is in no file.
    fn map(&mut self, store: &Store, asked: Record, key: Option<&str>) -> Result<Mapped, Error> {
        let (backend, asked) = self.describe(asked)?;
        let registration = Registration::new(store, &backend, asked, key)?;

        let record = registration.record.clone();
        match self.make_device(store, &backend, &record) {
            Ok(device) => Ok(Mapped { path: store.link_path(&record)?, record, device }),
            Err(error) => {
                registration.undo(store, &backend)?;
                Err(self.explain(&backend, &record.image, error))
            }
        }
    }

    fn make_device(&mut self, store: &Store, backend: &Backend, record: &Record) -> Result<Device, Error> {
        if record.on_demand {
            self.discard_fenced(store, backend)?;
        }
        self.refuse_fenced(store, backend, &record.image)?;
        if record.service.is_some() {
            wait_for_own_service(store, record)?;
        }

        let mut device = None;
        if record.driver == Driver::Nbd && !is_kept_idle(store, backend) {
            device = self.connect_device(store, backend, record)?;
        }
        let device = device.map_or_else(|| wait_for_watch(store, backend, record), Ok)?;
        if !record.on_demand {
            return Ok(device);
        }

        // Its next user is to see the image as it is now, also where `drystone map watch` has to replace the device for that.
        let size_bytes = self.size_bytes(&record.image)?;
        let is_current =
            |device| device::size_bytes(device) == size_bytes || !device::users(device).is_empty();
        if is_current(device) {
            return Ok(device);
        }
        poll_until(RESIZE_LIMIT, LOOK, || device::find(backend).is_some_and(is_current));
        wait_for_watch(store, backend, record)
    }

    /// Gives back a fenced device that nobody has open, and leaves its record. It would be as good as new once it is idle.
    fn discard_fenced(&mut self, store: &Store, backend: &Backend) -> Result<(), Error> {
        let Some(device) = device::find(backend) else { return Ok(()) };
        if !self.is_fenced(store, backend)? || !unmap::users(device, unmap::LOOKING_LIMIT).is_empty() {
            return Ok(());
        }

        let _lock = store.lock()?;
        if device::backend_of(device).as_ref() == Some(backend) && store.idleness(backend).is_none() {
            unmap::free(device, backend)?;
        }
        Ok(())
    }

    /// Makes a device of the NBD client, or connects it. `None` if it has become idle meanwhile.
    fn connect_device(
        &mut self,
        store: &Store,
        backend: &Backend,
        record: &Record,
    ) -> Result<Option<Device>, Error> {
        let Record { image: name, socket, .. } = record;
        let is_new = device::find(backend).is_none() || store.idleness(backend).is_some();
        let mut refusal = None;
        if is_new {
            self.check_service(backend, record)?;
            if !shares_images(socket) {
                self.refuse_after_failed_migration(backend, name)?;
            }
            refusal = self.refusal_of_new_device(backend)?;
        }

        let mut kernel = open_kernel(store)?;
        let export = export::open(export::connect(socket)?, socket, name)?;
        if let Some(source) = refusal.filter(|_| export.is_writable()) {
            return Err(refused_use(name, source));
        }

        self.check_name(backend, name)?;
        self.refuse_fenced(store, backend, name)?;
        let first = export.is_writable().then(|| self.first_hold(backend)).transpose()?;
        let generation = self.shown_generation(store, backend)?;

        let _lock = store.lock()?;
        if is_kept_idle(store, backend) {
            return Ok(None);
        }

        // Before there is a device, so that none is without a name. It also starts the time after which the image is released.
        store.keep(backend, &store.record(backend).unwrap_or_else(|| record.clone()))?;
        let old = device::find(backend);
        store.keep_first_hold(backend, old.and(store.first_hold(backend)).or(first))?;
        store.keep_generation(backend, generation)?;
        store.keep_idleness(backend, None)?;

        let device = match old {
            Some(device) => kernel.reconnect(device, &export, backend).map(|()| device)?,
            None => kernel.connect(&export, backend)?,
        };
        store.tell(backend, None)?;
        store.link(record, device)?;
        device::announce(device);
        Ok(Some(device))
    }
}

/// Whether a device is idle, and connected to `drystone map watch`. Only that can then give it its image.
fn is_kept_idle(store: &Store, backend: &Backend) -> bool {
    store.idleness(backend).is_some() && device::find(backend).is_some() && store.is_watched()
}

fn wait_for_own_service(store: &Store, record: &Record) -> Result<(), MapError> {
    let listens = || export::connect(&record.socket).is_ok();
    let limit = if store.is_watched() { SERVED_LIMIT } else { Duration::ZERO };
    if poll_until(limit, LOOK, listens) { Ok(()) } else { Err(MapError::NoOwnService) }
}

/// Has `drystone map watch` make a device of the ublk driver, or give an idle device its image.
fn wait_for_watch(store: &Store, backend: &Backend, record: &Record) -> Result<Device, Error> {
    let set_idleness = |idleness| {
        let _lock = store.lock()?;
        store.tell(backend, None)?;
        store.idleness(backend).map_or(Ok(()), |_| store.keep_idleness(backend, Some(idleness)))
    };
    set_idleness(Idleness::Wanted)?;

    let path = store.link_path(record)?;
    let deadline = Deadline::after(SERVED_LIMIT);
    loop {
        let idleness = store.idleness(backend);
        let device = device::find(backend).filter(|device| Device::at(&path) == Some(*device));
        if let Some(device) = device.filter(|_| idleness.is_none()) {
            return Ok(device);
        }

        let why = store.told(backend).filter(|_| idleness != Some(Idleness::Wanted) || deadline.passed());
        if let Some(why) = why.or_else(|| deadline.passed().then(|| "nobody has served it in time".into())) {
            if idleness == Some(Idleness::Wanted) {
                set_idleness(Idleness::UntilRequest)?;
            }
            return Err(MapError::Served(why).into());
        }
        std::thread::park_timeout(LOOK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::SOCKET;

    #[test]
    fn the_hosts_setting_chooses_ublk_only_in_place_of_the_usual_service() {
        let driver = |setting, socket: &str| default_driver(setting, Path::new(socket)).ok();
        assert_eq!(driver(None, SOCKET), Some(DriverChoice::Auto));
        assert_eq!(driver(Some("nbd"), SOCKET), Some(DriverChoice::Only(Driver::Nbd)));
        assert_eq!(driver(Some("ublk"), SOCKET), Some(DriverChoice::Only(Driver::Ublk)));
        assert_eq!(driver(Some("ublk"), "/run/drystone/shared.sock"), Some(DriverChoice::Only(Driver::Nbd)));
        assert_eq!(driver(Some("auto"), SOCKET), Some(DriverChoice::Auto));
        assert_eq!(driver(Some("fast"), SOCKET), None);
    }

    #[test]
    fn a_service_that_does_not_answer_is_not_taken_for_an_exclusive_one() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!holds_images(&dir.path().join("nbd.sock")));
    }

    #[test]
    fn requests_wait_for_a_time_or_without_a_limit() {
        assert_eq!(reconnect_timeout(Some("")).unwrap(), None);
        assert_eq!(reconnect_timeout(Some("30m")).unwrap(), Some(ReconnectTimeout::of_seconds(1800)));
        assert_eq!(reconnect_timeout(Some("none")).unwrap(), Some(ReconnectTimeout::of_seconds(u64::MAX)));
        assert!(reconnect_timeout(Some("0s")).is_err() && reconnect_timeout(Some("long")).is_err());
    }
}
