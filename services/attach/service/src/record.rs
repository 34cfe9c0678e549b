//! What is mapped, what is to be mapped after a restart of the host, and the links to devices. The records are lines of
//! `NAME=value`, which udev reads, too.
//!
//! Names of images and pools become names of files: whatever is odd there is written as udev does it in `/dev/disk`,
//! `\x20` for a space.

mod own_service;
mod owners;

pub use own_service::OwnService;
pub use owners::{Owner, Owners};

use crate::Error;
use crate::device::{Backend, Device, Driver};
use crate::error::MapError;
use crate::own_image::is_over;
use client::ImageUsage;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::io::Errno;
use rustix::process::Pid;
use std::fmt::Write as _;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::{wait_for, wall_ms};
use support_os::paths::{read_bytes, read_system_text, read_text, write_durably};
use wire::HoldNumber;

/// For tests: a folder that stands for `/`.
const ROOT_VARIABLE: &str = "DRYSTONE_MAP_ROOT";
/// What is mapped. Forgotten when the host restarts.
const RUNNING: &str = "run/drystone/maps";
/// A folder for each service that `drystone map watch` runs itself.
const SERVICES: &str = "run/drystone/services";
/// What is mapped again after a restart.
const LASTING: &str = "etc/drystone/maps";
/// Links to devices.
const DEV: &str = "dev";
const LINKS: &str = "drystone";
/// The settings of the service, which name the cluster.
const SERVICE: &str = "etc/drystone/attach.env";
const SETTINGS_BYTES_MAX: u64 = 1 << 20;
/// Locked by `drystone map watch`.
const WATCHED: &str = ".watched";
/// That program's process number, and what it has counted.
const USAGE: &str = ".usage";
/// Longest name of a file.
const FILE_NAME_BYTES_MAX: usize = 255;
/// Longest record that is read.
const RECORD_BYTES_MAX: u64 = 64 << 10;
/// The largest note has the usage of all devices, with some hundred bytes for each.
const NOTE_BYTES_MAX: u64 = 16 << 20;

/// Names of the values.
const IMAGE: &str = "DRYSTONE_IMAGE";
const POOL: &str = "DRYSTONE_POOL";
const SOCKET: &str = "DRYSTONE_SOCKET";
const LINK: &str = "DRYSTONE_LINK";
const CLUSTER: &str = "DRYSTONE_CLUSTER";
const KEY_FILE: &str = "DRYSTONE_KEY_FILE";
const DRIVER: &str = "DRYSTONE_DRIVER";
/// Its value for images that `drystone map watch` serves.
const UBLK: &str = "ublk";
const ON_DEMAND: &str = "DRYSTONE_ON_DEMAND";
/// The value of a switch that is on.
const YES: &str = "yes";
/// The note of an idle device for which `drystone map` waits. That of other idle devices is empty.
const WANTED: &str = "wanted";
/// How long that note holds. The command gives up sooner, but it may have been killed.
const WANTED_LIMIT: Duration = Duration::from_secs(35);
/// How often a lock is tried that is not waited for without a limit.
const LOCK_LOOK: Duration = Duration::from_millis(10);
/// The setting, and the variable, that names the driver for new devices.
pub const DEFAULT_DRIVER: &str = "DRYSTONE_MAP_DRIVER";
/// The setting, and the variable, that says how long requests of NBD devices wait for the service.
pub const RECONNECT_TIMEOUT: &str = "DRYSTONE_MAP_RECONNECT_TIMEOUT";
/// Why an image could not be served, beside its record.
const WHY: &str = ".why";

/// An image that is mapped, or is to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The image's name.
    pub image: String,
    /// The name of its pool.
    pub pool: String,
    /// Where the service is.
    pub socket: PathBuf,
    /// What makes the device.
    pub driver: Driver,
    /// The device holds its image only while somebody has it open.
    pub on_demand: bool,
    /// For whom it is mapped. A stored record may name nobody.
    pub owners: Owners,
    /// The service at `socket`, if `drystone map watch` runs it.
    pub service: Option<OwnService>,
}

/// What becomes of a device that has released its image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Idleness {
    /// It takes the image again for its next request.
    UntilRequest,
    /// `drystone map` waits for it to take the image.
    Wanted,
}

/// Text as a file's name. Two texts never give the same.
pub fn escaped(text: &str) -> String {
    let mut out = String::new();
    for (at, c) in text.char_indices() {
        let plain = c.is_ascii_alphanumeric()
            || "#+-.:=@_".contains(c)
            || !(c.is_ascii() || c.is_whitespace() || c.is_control());
        if plain && !(at == 0 && c == '.') {
            out.push(c);
            continue;
        }
        for byte in c.encode_utf8(&mut [0; 4]).bytes() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out
}

fn file_name(text: &str) -> Result<String, MapError> {
    let name = escaped(text);
    if name.len() > FILE_NAME_BYTES_MAX { Err(MapError::LongName(text.to_owned())) } else { Ok(name) }
}

/// The value of a name in lines of `NAME=value`.
fn value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

impl Record {
    /// The link to its device, below `/dev`.
    pub fn link(&self) -> Result<PathBuf, MapError> {
        Ok(Path::new(LINKS).join(file_name(&self.pool)?).join(file_name(&self.image)?))
    }

    /// That of a device with no owner, which the service at `socket` serves all the time.
    pub fn new(image: &str, socket: &Path, driver: Driver) -> Self {
        Self {
            image: image.to_owned(),
            pool: String::new(),
            socket: socket.to_owned(),
            driver,
            on_demand: false,
            owners: Owners::default(),
            service: None,
        }
    }

    fn text(&self) -> Result<String, Error> {
        let link = self.link()?;
        let Self { image, pool, socket, .. } = self;
        let mut text = format!(
            "{IMAGE}={image}\n{POOL}={pool}\n{SOCKET}={}\n{LINK}={}\n",
            socket.display(),
            link.display()
        );

        if self.driver == Driver::Ublk {
            text += &format!("{DRIVER}={UBLK}\n");
        }
        if self.on_demand {
            text += &format!("{ON_DEMAND}={YES}\n");
        }
        if let Some(service) = &self.service {
            text += &service.lines();
        }
        text += &self.owners.lines();

        if text.len() as u64 > RECORD_BYTES_MAX {
            return Err(MapError::TooManyOwners(image.clone()).into());
        }
        Ok(text)
    }

    fn parse(text: &str) -> Option<Self> {
        Some(Self {
            image: value(text, IMAGE)?.to_owned(),
            pool: value(text, POOL)?.to_owned(),
            socket: value(text, SOCKET)?.into(),
            driver: if value(text, DRIVER) == Some(UBLK) { Driver::Ublk } else { Driver::Nbd },
            on_demand: value(text, ON_DEMAND) == Some(YES),
            owners: Owners::parse(text),
            service: OwnService::parse(text),
        })
    }

    fn read(path: &Path) -> Option<Self> {
        Self::parse(&read_text(path, RECORD_BYTES_MAX).ok()?)
    }
}

fn failed(what: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let what = format!("{what} {}", path.display());
    |source| Error::io(what, source)
}

/// Removes a file; one that is not there is fine. True when it was.
fn remove(path: &Path) -> Result<bool, Error> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("remove", path)(error)),
    }
}

/// A clock that has jumped makes a file seem older.
fn was_written_within(path: &Path, time: Duration) -> bool {
    let written = std::fs::metadata(path).and_then(|file| file.modified());
    let written = written.ok().and_then(|written| written.duration_since(std::time::UNIX_EPOCH).ok());
    written.is_some_and(|written| written.abs_diff(Duration::from_millis(wall_ms())) < time)
}

/// The records and links of this host.
#[derive(Clone, Debug)]
pub struct Store {
    root: PathBuf,
}

/// Held while something is mapped or unmapped.
pub struct Lock(#[allow(dead_code, reason = "locks as long as it is open")] OwnedFd);

impl Store {
    /// Those below `/`, or below the folder that the environment names.
    pub fn of_host() -> Self {
        Self { root: std::env::var_os(ROOT_VARIABLE).map_or_else(|| "/".into(), PathBuf::from) }
    }

    fn running(&self, backend: &Backend) -> PathBuf {
        self.root.join(RUNNING).join(backend.as_str())
    }

    fn lasting(&self, image: &str) -> Result<PathBuf, MapError> {
        Ok(self.root.join(LASTING).join(file_name(image)?))
    }

    /// The path that people use for the device of a record.
    pub fn link_path(&self, record: &Record) -> Result<PathBuf, MapError> {
        Ok(self.root.join(DEV).join(record.link()?))
    }

    fn open_lock(&self) -> Result<(PathBuf, OwnedFd), Error> {
        let dir = self.root.join(RUNNING);
        std::fs::create_dir_all(&dir).map_err(failed("make", &dir))?;
        let file = open(&dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let file = file.map_err(|error| failed("lock", &dir)(error.into()))?;
        Ok((dir, file))
    }

    /// Waits until nobody else maps or unmaps.
    pub fn lock(&self) -> Result<Lock, Error> {
        let (dir, file) = self.open_lock()?;
        flock(&file, FlockOperation::LockExclusive).map_err(|error| failed("lock", &dir)(error.into()))?;
        Ok(Lock(file))
    }

    /// The same with a limit, for a thread that whoever unmaps may be waiting for.
    pub fn lock_within(&self, limit: Duration) -> Result<Lock, Error> {
        let (dir, file) = self.open_lock()?;
        let locked = wait_for(limit, LOCK_LOOK, |is_late| {
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            (locked != Err(Errno::WOULDBLOCK) || is_late).then_some(locked)
        });
        locked.map_err(|error| failed("lock", &dir)(error.into()))?;
        Ok(Lock(file))
    }

    fn watcher(&self, how: FlockOperation) -> Result<Option<Lock>, Error> {
        let dir = self.root.join(RUNNING);
        std::fs::create_dir_all(&dir).map_err(failed("make", &dir))?;
        let path = dir.join(WATCHED);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let file = open(&path, flags, Mode::RUSR | Mode::WUSR);
        let file = file.map_err(|error| failed("open", &path)(error.into()))?;
        match flock(&file, how) {
            Ok(()) => Ok(Some(Lock(file))),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(failed("lock", &path)(error.into())),
        }
    }

    /// Makes this process the one that watches. `serves`: it also serves devices of the ublk driver.
    pub fn watch(&self, serves: bool) -> Result<Lock, Error> {
        let lock = self.watcher(FlockOperation::NonBlockingLockExclusive)?.ok_or(MapError::Watched)?;
        let (path, text) = (self.root.join(RUNNING).join(WATCHED), if serves { UBLK } else { "" });
        std::fs::write(&path, text).map_err(failed("write", &path))?;
        Ok(lock)
    }

    /// Whether a process watches that also serves devices of the ublk driver.
    pub fn is_served(&self) -> bool {
        let says = read_note(&self.root.join(RUNNING).join(WATCHED));
        self.is_watched() && says.is_ok_and(|text| text == UBLK)
    }

    /// Records which image a device of the ublk driver is.
    pub fn name(&self, device: Device, backend: &Backend) -> Result<(), Error> {
        let path = self.root.join(RUNNING).join(device.name());
        remove(&path)?;
        std::os::unix::fs::symlink(backend.as_str(), &path).map_err(failed("make", &path))
    }

    /// The devices of the ublk driver that are recorded as an image.
    pub fn named(&self, backend: &Backend) -> Vec<Device> {
        let entries = std::fs::read_dir(self.root.join(RUNNING)).into_iter().flatten().flatten();
        let leads_there = |entry: &std::fs::DirEntry| {
            std::fs::read_link(entry.path()).is_ok_and(|to| to == Path::new(backend.as_str()))
        };
        let leading = entries.filter(leads_there);
        leading.filter_map(|entry| Device::named(entry.file_name().to_str()?)).collect()
    }

    /// Forgets a device of the ublk driver.
    pub fn unname(&self, device: Device) -> Result<(), Error> {
        remove(&self.root.join(RUNNING).join(device.name())).map(|_| ())
    }

    /// Says why an image cannot be served, or that nothing is wrong.
    pub fn tell(&self, backend: &Backend, why: Option<&str>) -> Result<(), Error> {
        let path = self.root.join(RUNNING).join(format!("{}{WHY}", backend.as_str()));
        match why {
            Some(why) => self.write(&path, why),
            None => remove(&path).map(|_| ()),
        }
    }

    /// Why an image cannot be served.
    pub fn told(&self, backend: &Backend) -> Option<String> {
        read_note(&self.root.join(RUNNING).join(format!("{}{WHY}", backend.as_str()))).ok()
    }

    fn hold_note(&self, backend: &Backend) -> PathBuf {
        self.root.join(RUNNING).join(format!(".{}.hold", backend.as_str()))
    }

    /// Notes the first hold number that can be a device's own. `None`: it never holds its image.
    pub fn keep_first_hold(&self, backend: &Backend, first: Option<HoldNumber>) -> Result<(), Error> {
        match first {
            Some(first) => self.write(&self.hold_note(backend), &first.0.to_string()),
            None => remove(&self.hold_note(backend)).map(|_| ()),
        }
    }

    /// What was noted. A device without a note gets one when it is connected again.
    pub fn first_hold(&self, backend: &Backend) -> Option<HoldNumber> {
        read_note(&self.hold_note(backend)).ok()?.parse().ok().map(HoldNumber)
    }

    fn generation_note(&self, backend: &Backend) -> PathBuf {
        self.root.join(RUNNING).join(format!(".{}.generation", backend.as_str()))
    }

    /// Notes which generation of its image a device shows.
    pub fn keep_generation(&self, backend: &Backend, generation: u64) -> Result<(), Error> {
        self.write(&self.generation_note(backend), &generation.to_string())
    }

    /// What was noted. A device without a note gets one when it is connected again.
    pub fn generation(&self, backend: &Backend) -> Option<u64> {
        read_note(&self.generation_note(backend)).ok()?.parse().ok()
    }

    /// Forgets the notes by which a device is fenced.
    pub fn forget_fence(&self, backend: &Backend) -> Result<(), Error> {
        self.keep_first_hold(backend, None)?;
        remove(&self.generation_note(backend)).map(drop)
    }

    fn idle_note(&self, backend: &Backend) -> PathBuf {
        self.root.join(RUNNING).join(format!(".{}.idle", backend.as_str()))
    }

    /// Notes that a device has released its image, or with `None` that it has not.
    pub fn keep_idleness(&self, backend: &Backend, idleness: Option<Idleness>) -> Result<(), Error> {
        let note = self.idle_note(backend);
        match idleness {
            Some(Idleness::UntilRequest) => self.write(&note, ""),
            Some(Idleness::Wanted) => self.write(&note, WANTED),
            None => remove(&note).map(drop),
        }
    }

    /// What was noted.
    pub fn idleness(&self, backend: &Backend) -> Option<Idleness> {
        let note = self.idle_note(backend);
        let text = read_note(&note).ok()?;
        let is_wanted = text == WANTED && was_written_within(&note, WANTED_LIMIT);
        Some(if is_wanted { Idleness::Wanted } else { Idleness::UntilRequest })
    }

    /// Whether a process watches.
    pub fn is_watched(&self) -> bool {
        matches!(self.watcher(FlockOperation::NonBlockingLockShared), Ok(None))
    }

    /// The process that watches, by the kernel's list of locks.
    pub fn watching(&self) -> Option<Pid> {
        let file = rustix::fs::stat(self.root.join(RUNNING).join(WATCHED)).ok()?;
        let (major, minor) = (rustix::fs::major(file.st_dev), rustix::fs::minor(file.st_dev));
        let file = format!("{major:02x}:{minor:02x}:{}", file.st_ino);
        read_system_text("/proc/locks").ok()?.lines().find_map(|line| {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [_, "FLOCK", _, "WRITE", pid, locked, ..] if locked == file => {
                    Pid::from_raw(pid.parse().ok()?)
                }
                _ => None,
            }
        })
    }

    /// Publishes what is done with the images that this process serves.
    pub fn keep_usages(&self, usages: &[ImageUsage]) -> Result<(), Error> {
        let text = serde_json::json!([std::process::id(), usages]).to_string();
        self.write(&self.root.join(RUNNING).join(USAGE), &text)
    }

    /// What was published, as long as its process lives.
    pub fn usages(&self) -> Vec<ImageUsage> {
        let text = read_bytes(&self.root.join(RUNNING).join(USAGE), NOTE_BYTES_MAX).unwrap_or_default();
        let (pid, usages): (i32, _) = serde_json::from_slice(&text).unwrap_or_default();
        if Pid::from_raw(pid.max(0)).is_none_or(is_over) { Vec::new() } else { usages }
    }

    /// Writes a file whole or not at all.
    fn write(&self, path: &Path, text: &str) -> Result<(), Error> {
        let dir = path.parent().unwrap_or(Path::new("."));
        // Everybody may know what is mapped.
        std::fs::create_dir_all(dir)
            .and_then(|()| write_durably(path, text.as_bytes(), 0o644, |_| Ok(())))
            .map_err(failed("write", path))
    }

    /// Records that an image is mapped.
    pub fn keep(&self, backend: &Backend, record: &Record) -> Result<(), Error> {
        self.write(&self.running(backend), &record.text()?)
    }

    /// Records that it is to be mapped after a restart of the host, too.
    pub fn keep_lasting(&self, record: &Record) -> Result<(), Error> {
        let record = Record { owners: record.owners.without_processes(), ..record.clone() };
        self.write(&self.lasting(&record.image)?, &record.text()?)
    }

    /// The record of an image that is mapped.
    pub fn record(&self, backend: &Backend) -> Option<Record> {
        Record::read(&self.running(backend))
    }

    /// The record of an image that is to be mapped after a restart of the host.
    pub fn lasting_record(&self, image: &str) -> Option<Record> {
        Record::read(&self.lasting(image).ok()?)
    }

    /// Whether the record of a mapped image was written this recently.
    pub fn was_kept_within(&self, backend: &Backend, time: Duration) -> bool {
        was_written_within(&self.running(backend), time)
    }

    /// Forgets that an image is mapped, and its link.
    pub fn forget(&self, backend: &Backend, record: Option<&Record>) -> Result<(), Error> {
        remove(&self.running(backend))?;
        self.tell(backend, None)?;
        self.forget_fence(backend)?;
        self.keep_idleness(backend, None)?;
        let Some(record) = record else { return Ok(()) };
        let link = self.link_path(record)?;
        if link.is_symlink() {
            remove(&link)?;
        }
        // The pool's folder goes with its last link.
        let _ = link.parent().map(std::fs::remove_dir);
        Ok(())
    }

    /// Forgets that an image is to be mapped after a restart. True when it was.
    pub fn forget_lasting(&self, image: &str) -> Result<bool, Error> {
        remove(&self.lasting(image)?)
    }

    /// Whether an image is to be mapped after a restart.
    pub fn is_lasting(&self, image: &str) -> bool {
        self.lasting(image).is_ok_and(|path| path.exists())
    }

    /// Links a record's path to its device.
    pub fn link(&self, record: &Record, device: Device) -> Result<PathBuf, Error> {
        let path = self.link_path(record)?;
        let dir = path.parent().unwrap_or(Path::new("."));
        if std::fs::symlink_metadata(&path).is_ok_and(|meta| !meta.is_symlink()) {
            return Err(MapError::InTheWay(path).into());
        }
        // Relative, as udev makes it: from the pool's folder in `LINKS` to `/dev`.
        let target = Path::new("../..").join(device.name());
        // Each device's thread makes its own link, without the lock.
        let (new, made) = (dir.join(format!(".new-{}", device.name())), std::fs::create_dir_all(dir));
        let link = || -> io::Result<()> {
            made?;
            let _ = std::fs::remove_file(&new);
            std::os::unix::fs::symlink(&target, &new)?;
            std::fs::rename(&new, &path)
        };
        link().map_err(failed("make", &path))?;
        Ok(path)
    }

    /// The records in a folder, with the names of their files. What is not a record is passed over.
    fn records(&self, dir: &str) -> Vec<(String, Record)> {
        let Ok(entries) = std::fs::read_dir(self.root.join(dir)) else { return Vec::new() };
        let read = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
            if dir == RUNNING && name.ends_with(WHY) {
                return None;
            }
            if entry.metadata().ok()?.len() > RECORD_BYTES_MAX {
                return None;
            }
            let record = Record::parse(&read_note(&entry.path()).ok()?);
            if record.is_none() {
                tracing::warn!(file = %entry.path().display(), "not a record of a mapped image");
            }
            Some((name, record?))
        };
        let mut records: Vec<_> = entries.filter_map(|entry| read(entry.ok()?)).collect();
        records.sort_by(|(_, one), (_, other)| one.image.cmp(&other.image));
        records
    }

    /// What is mapped, or was before the host was restarted.
    pub fn all_running(&self) -> Vec<(Backend, Record)> {
        let records = self.records(RUNNING).into_iter();
        records.filter_map(|(name, record)| Some((Backend::parse(&name)?, record))).collect()
    }

    /// What is to be mapped after a restart of the host.
    pub fn all_lasting(&self) -> Vec<Record> {
        self.records(LASTING).into_iter().map(|(_, record)| record).collect()
    }

    /// The cluster that the service on this host belongs to, as its settings have it.
    pub fn service_cluster(&self) -> Option<String> {
        self.service_setting(CLUSTER)
    }

    /// The file with its key, likewise.
    pub fn service_key_file(&self) -> Option<PathBuf> {
        self.service_setting(KEY_FILE).map(PathBuf::from)
    }

    /// A setting for devices: from the environment, or else from the settings of the service.
    pub fn device_setting(&self, name: &str) -> Option<String> {
        std::env::var(name).ok().or_else(|| self.service_setting(name))
    }

    fn service_setting(&self, name: &str) -> Option<String> {
        let text = read_text(&self.root.join(SERVICE), SETTINGS_BYTES_MAX).ok()?;

        // As in systemd, blanks around a name or a value do not count, and the last line wins.
        let mut assignments = text.lines().rev().filter_map(|line| line.split_once('='));
        let (_, setting) = assignments.find(|(variable, _)| variable.trim() == name)?;
        let setting = setting.trim().trim_matches(['"', '\'']);
        (!setting.is_empty()).then(|| setting.to_owned())
    }
}

/// Reads a file that one of our programs has written.
fn read_note(path: &Path) -> std::io::Result<String> {
    read_text(path, NOTE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wire::{ClusterId, ImageId};

    fn unescaped(text: &str) -> String {
        let mut parts = text.split("\\x");
        let mut out = parts.next().unwrap().as_bytes().to_vec();
        for part in parts {
            out.push(u8::from_str_radix(&part[..2], 16).unwrap());
            out.extend_from_slice(&part.as_bytes()[2..]);
        }
        String::from_utf8(out).unwrap()
    }

    proptest! {
        #[test]
        fn a_name_can_be_read_back_from_its_file(name in any::<String>()) {
            let file = escaped(&name);
            prop_assert!(!file.contains(['/', ' ', '\n', '\0']) && !file.starts_with('.'));
            prop_assert_eq!(unescaped(&file), name);
        }
    }

    fn record(image: &str) -> Record {
        Record { pool: "ssd".into(), ..Record::new(image, Path::new("/run/drystone/nbd.sock"), Driver::Nbd) }
    }

    #[test]
    fn owners_and_services_are_recorded_and_processes_do_not_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        let backend = Backend::of(ClusterId(1), ImageId(2));
        let service = OwnService {
            cluster: Some("a:1,b:2".into()),
            key_file: Some("/my key".into()),
            mode: drystone::OpenMode::ReadWrite,
        };
        let mut record = Record { on_demand: true, service: Some(service), ..record("x") };
        record.owners.add("DRYSTONE_IMAGE=y".parse().unwrap());
        let lasting = record.clone();
        record.owners.add(format!("pid:{}", std::process::id()).parse().unwrap());

        store.keep(&backend, &record).unwrap();
        store.keep_lasting(&record).unwrap();
        assert_eq!(store.record(&backend), Some(record.clone()));
        assert_eq!(store.lasting_record("x"), Some(lasting));

        (0..400).for_each(|number| record.owners.add(format!("{number:0200}").parse().unwrap()));
        assert!(store.keep(&backend, &record).unwrap_err().to_string().contains("too many owners"));
    }

    #[test]
    fn links_that_are_made_at_once_lead_to_their_own_devices() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        let link = |device: Device| {
            for _ in 0..500 {
                let path = store.link(&record(&device.name()), device).unwrap();
                assert!(std::fs::read_link(path).unwrap().ends_with(device.name()));
            }
        };
        std::thread::scope(|scope| {
            for number in 0..4 {
                scope.spawn(move || link(Device::ublk(number)));
            }
        });
    }

    #[test]
    fn odd_names_are_links_and_records_like_others() {
        assert_eq!(escaped("vm1"), "vm1");
        assert_eq!(escaped("Büro 1"), "Büro\\x201");
        assert_eq!((escaped(".."), escaped("\\x2e.")), ("\\x2e.".into(), "\\x5cx2e.".into()));
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        let odd = record("\"it's\" = 1 %");
        let backend = Backend::of(ClusterId(1), ImageId(2));
        store.keep(&backend, &odd).unwrap();
        store.keep_lasting(&odd).unwrap();
        let path = store.link(&odd, Device::nbd(3)).unwrap();
        assert_eq!(std::fs::read_link(&path).unwrap(), Path::new("../../nbd3"));
        assert_eq!(store.all_running(), [(backend.clone(), odd.clone())]);
        assert_eq!((store.all_lasting(), store.is_lasting(&odd.image)), (vec![odd.clone()], true));

        store.forget(&backend, Some(&odd)).unwrap();
        assert!(store.forget_lasting(&odd.image).unwrap() && !store.forget_lasting(&odd.image).unwrap());
        assert!(store.all_running().is_empty() && !path.parent().unwrap().exists());
    }

    #[test]
    fn a_file_is_not_replaced_by_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        let path = store.link(&record("x"), Device::nbd(0)).unwrap();
        store.link(&record("x"), Device::nbd(1)).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        let refused = store.link(&record("x"), Device::nbd(2)).unwrap_err().to_string();
        assert!(refused.contains("in the way"), "{refused}");
        store.forget(&Backend::of(ClusterId(1), ImageId(2)), Some(&record("x"))).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
        let long = record(&"x".repeat(300));
        assert!(store.link(&long, Device::nbd(0)).unwrap_err().to_string().contains("too long"));
    }

    #[test]
    fn one_process_watches_and_others_know() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        assert!(!store.is_watched());
        let watch = store.watch(false).unwrap();
        assert!(store.is_watched() && !store.is_served() && store.watch(true).is_err());
        drop(watch);
        assert!(!store.is_watched());
        let _watch = store.watch(true).unwrap();
        assert!(store.is_served());
    }

    #[test]
    fn devices_that_keep_no_text_are_found_by_their_links() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        let [one, other] = [1, 2].map(|image| Backend::of(ClusterId(1), ImageId(image)));
        let served = Record { driver: Driver::Ublk, ..record("x") };
        store.keep(&one, &served).unwrap();
        store.name(Device::ublk(3), &one).unwrap();
        assert_eq!((store.named(&one), store.named(&other)), (vec![Device::ublk(3)], vec![]));
        store.tell(&one, Some("no such image")).unwrap();
        assert_eq!(store.told(&one).unwrap(), "no such image");
        assert_eq!(store.all_running(), [(one.clone(), served)]);
        store.name(Device::ublk(3), &other).unwrap();
        store.forget(&one, None).unwrap();
        assert_eq!(
            (store.named(&one), store.named(&other), store.told(&one)),
            (vec![], vec![Device::ublk(3)], None)
        );
        store.unname(Device::ublk(3)).unwrap();
        assert!(store.named(&other).is_empty());
    }

    #[test]
    fn the_cluster_is_the_one_of_the_service() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { root: dir.path().into() };
        assert_eq!(store.service_cluster(), None);
        let path = dir.path().join(SERVICE);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "# x\nRUST_LOG=info\nDRYSTONE_CLUSTER=\"10.0.0.1:7700,10.0.0.2:7700\"\n")
            .unwrap();
        assert_eq!(store.service_cluster().unwrap(), "10.0.0.1:7700,10.0.0.2:7700");
    }
}
