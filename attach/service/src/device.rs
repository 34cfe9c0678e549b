//! Block devices of the kernel's NBD client and of its ublk driver, as `/sys` and `/proc` show them: whose they are, and who uses
//! them. Nothing here opens a device: that can take as long as the service is away.

use collections::{SortedMap, SortedSet};
use serde::Serialize;
use std::fmt;
use std::path::{Path, PathBuf};
use wire::{ClusterId, ImageId, Layer};

/// Where the kernel shows its block devices, and its processes.
const BLOCK: &str = "/sys/block";
const PROC: &str = "/proc";
/// Links with the names of ublk devices lead to the records of their images: the driver keeps no text.
const RECORDS: &str = "/run/drystone/maps";
/// How the identifiers of our devices begin.
const OURS: &str = "drystone:";
/// Bytes of a sector in `/sys`, whatever the device's own are.
const SYSFS_SECTOR_BYTES: u64 = 512;

/// What makes block devices of images.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Driver {
    /// The NBD client.
    Nbd,
    /// The ublk driver.
    Ublk,
}

impl Driver {
    /// How names of its devices begin.
    fn prefix(self) -> &'static str {
        match self {
            Self::Nbd => "nbd",
            Self::Ublk => "ublkb",
        }
    }
}

/// A device by the driver's number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Device {
    /// Whose it is.
    pub driver: Driver,
    /// Its number there.
    pub number: u32,
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/dev/{}", self.name())
    }
}

impl Serialize for Device {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl Device {
    /// The device that a path leads to, if it is one of these.
    pub fn at(path: &Path) -> Option<Self> {
        let real = path.canonicalize().ok()?;
        Self::named(real.strip_prefix("/dev").ok()?.to_str()?)
    }

    /// A device of the NBD client.
    pub fn nbd(number: u32) -> Self {
        Self { driver: Driver::Nbd, number }
    }

    /// A device of the ublk driver.
    pub fn ublk(number: u32) -> Self {
        Self { driver: Driver::Ublk, number }
    }

    /// By the kernel's name.
    pub fn named(name: &str) -> Option<Self> {
        [Driver::Nbd, Driver::Ublk].into_iter().find_map(|driver| {
            let number = name.strip_prefix(driver.prefix())?;
            let plain = number.bytes().all(|c| c.is_ascii_digit());
            plain.then(|| number.parse().ok().map(|number| Self { driver, number }))?
        })
    }

    /// The kernel's name for it.
    pub fn name(self) -> String {
        format!("{}{}", self.driver.prefix(), self.number)
    }

    fn dir(self) -> PathBuf {
        Path::new(BLOCK).join(self.name())
    }

    /// What a file of the device's folder says.
    fn told(self, file: &str) -> Option<String> {
        read(&self.dir(), file)
    }
}

/// Which image a device is. The kernel keeps it as text and refuses connections for another one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Backend(String);

impl Backend {
    /// An image of a cluster.
    pub fn of(cluster: ClusterId, image: ImageId) -> Self {
        Self(format!("{OURS}{cluster}:{image}"))
    }
    /// One of that image's snapshots, if any. It ends unlike any image: its device follows no resize.
    pub fn at(self, snapshot: Option<Layer>) -> Self {
        snapshot.map(|layer| Self(format!("{}:s{layer}", self.0))).unwrap_or(self)
    }
    /// Reads one; `None` when it is somebody else's.
    pub fn parse(text: &str) -> Option<Self> {
        let plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        (text.starts_with(OURS) && text.chars().all(plain)).then(|| Self(text.to_owned()))
    }
    /// The image's number; `None` for a snapshot.
    pub fn image(&self) -> Option<ImageId> {
        self.0.rsplit(':').next()?.parse().ok()
    }
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The image that a device is; `None` for devices that are free, or others'.
pub fn backend_of(device: Device) -> Option<Backend> {
    match device.driver {
        Driver::Nbd => Backend::parse(&device.told("backend")?),
        Driver::Ublk if device.dir().exists() => {
            Backend::parse(std::fs::read_link(Path::new(RECORDS).join(device.name())).ok()?.to_str()?)
        }
        Driver::Ublk => None,
    }
}

/// All devices that are images.
pub fn ours() -> Vec<(Device, Backend)> {
    let Ok(entries) = std::fs::read_dir(BLOCK) else { return Vec::new() };
    let devices = entries.filter_map(|entry| Device::named(entry.ok()?.file_name().to_str()?));
    let mut found: Vec<_> = devices.filter_map(|device| Some((device, backend_of(device)?))).collect();
    found.sort();
    found
}

/// The device that is an image.
pub fn find(backend: &Backend) -> Option<Device> {
    ours().into_iter().find_map(|(device, found)| (found == *backend).then_some(device))
}

/// A device's size.
pub fn size_bytes(device: Device) -> u64 {
    device.told("size").and_then(|size| size.parse::<u64>().ok()).unwrap_or(0) * SYSFS_SECTOR_BYTES
}

/// What a device's requests do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Requests in flight.
    pub in_flight: u64,
    /// Requests that have ended.
    pub done: u64,
}

/// What a device's requests do now.
pub fn progress(device: Device) -> Option<Progress> {
    parse_progress(&device.told("stat")?)
}

fn parse_progress(stat: &str) -> Option<Progress> {
    let numbers: Vec<u64> = stat.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    // Reads, writes, discards and flushes; older kernels do not count the last two.
    let done = [0, 4, 11, 15].iter().filter_map(|at| numbers.get(*at)).sum();
    Some(Progress { in_flight: *numbers.get(8)?, done })
}

/// Changes a setting of the device's queue in the block layer. That may wait for requests in flight.
pub fn tune(device: Device, setting: &str, value: impl fmt::Display) -> std::io::Result<()> {
    std::fs::write(device.dir().join("queue").join(setting), value.to_string())
}

/// Has udev look at a device again, now that all is known about it.
pub fn announce(device: Device) {
    if let Err(error) = std::fs::write(device.dir().join("uevent"), "change") {
        tracing::debug!(%device, %error, "udev is not told");
    }
}

/// Who uses a device.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum User {
    /// A file system that is mounted there.
    Mount(String),
    /// The same, only in another mount namespace than this program's: that of a container, for example.
    MountElsewhere {
        /// The mount point, as it is called there.
        at: String,
        /// The name of a program in that namespace.
        name: String,
        /// Its number.
        pid: u32,
    },
    /// A device above it: LVM, RAID, encryption.
    Above(String),
    /// Swap space, on this device.
    Swap(String),
    /// A process that has it open.
    Process {
        /// The program's name.
        name: String,
        /// Its number.
        pid: u32,
    },
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mount(at) => write!(f, "mounted at {at}"),
            Self::MountElsewhere { at, name, pid } => {
                write!(f, "mounted at {at} in the mount namespace of {name} (process {pid})")
            }
            Self::Above(name) => write!(f, "part of {name}"),
            Self::Swap(path) => write!(f, "swap space ({path})"),
            Self::Process { name, pid } => write!(f, "open in {name} (process {pid})"),
        }
    }
}

impl User {
    /// The command that ends the use, where there is one.
    pub fn how_to_end(&self) -> Option<String> {
        match self {
            Self::Mount(at) => Some(format!("umount {}", admin::words::shell_word(Path::new(at)))),
            Self::MountElsewhere { at, pid, .. } => Some(format!(
                "restart that process, or unmount it there: nsenter --target {pid} --mount umount {}",
                admin::words::shell_word(Path::new(at))
            )),
            Self::Swap(path) => Some(format!("swapoff {path}")),
            Self::Above(_) | Self::Process { .. } => None,
        }
    }
}

/// Devices by their paths and by the kernel's pairs of numbers, and by those of their partitions.
type Nodes = SortedMap<String, Device>;

/// Everybody who uses a device or one of its partitions, but for this process.
pub fn users(device: Device) -> Vec<User> {
    users_of([device]).remove(&device).into_iter().flatten().collect()
}

/// The same of several devices, with one look at each process.
pub fn users_of(devices: impl IntoIterator<Item = Device>) -> SortedMap<Device, SortedSet<User>> {
    let (mut nodes, mut users) = (Nodes::new(), SortedMap::<Device, SortedSet<User>>::new());
    let mut add = |device, user| users.entry(device).or_default().insert(user);
    for device in devices {
        let entries = std::fs::read_dir(device.dir()).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let partitions = names
            .filter(|name| name.starts_with(&device.name()))
            .map(|name| (device.dir().join(&name), name));
        for (dir, name) in partitions.chain([(device.dir(), device.name())]) {
            nodes.insert(format!("/dev/{name}"), device);
            nodes.extend(read(&dir, "dev").map(|numbers| (numbers, device)));
            for holder in std::fs::read_dir(dir.join("holders")).into_iter().flatten().flatten() {
                add(device, User::Above(name_above(&holder.file_name().to_string_lossy())));
            }
        }
    }
    if nodes.is_empty() {
        return users;
    }
    let swaps = read(Path::new(PROC), "swaps").unwrap_or_default();
    for (path, device) in
        swaps.lines().filter_map(|line| nodes.get_key_value(line.split_whitespace().next()?))
    {
        add(*device, User::Swap(path.clone()));
    }
    // Each mount namespace has a list of its own. This program's comes first: copies of its mounts are not named again.
    let (mut namespaces, mut mounts) = (SortedSet::new(), SortedSet::new());
    let own = (None, Path::new(PROC).join("self"));
    for (pid, dir) in [own].into_iter().chain(processes().map(|(pid, dir)| (Some(pid), dir))) {
        let name = || read(&dir, "comm").unwrap_or_default();
        if std::fs::read_link(dir.join("ns/mnt")).is_ok_and(|namespace| namespaces.insert(namespace)) {
            let found = mounted(&read(&dir, "mountinfo").unwrap_or_default(), &nodes);
            for (device, at) in found.into_iter().filter(|mount| mounts.insert(mount.clone())) {
                let user = match pid {
                    Some(pid) => User::MountElsewhere { at, name: name(), pid },
                    None => User::Mount(at),
                };
                add(device, user);
            }
        }
        let Some(pid) = pid.filter(|pid| *pid != std::process::id()) else { continue };
        let files = std::fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
        for device in files.filter_map(|file| nodes.get(std::fs::read_link(file.path()).ok()?.to_str()?)) {
            add(*device, User::Process { name: name(), pid });
        }
    }
    users
}

/// What a file of `/sys` or `/proc` says.
fn read(dir: &Path, file: &str) -> Option<String> {
    std::fs::read(dir.join(file)).ok().map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
}

fn processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = std::fs::read_dir(PROC).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

/// A device's name for people: device mapper has better ones.
fn name_above(name: &str) -> String {
    let better = std::fs::read_to_string(Path::new(BLOCK).join(name).join("dm/name"));
    better.map_or_else(|_| format!("/dev/{name}"), |better| format!("/dev/mapper/{}", better.trim()))
}

/// Where these devices are mounted, by a process's list of mounts.
fn mounted(mountinfo: &str, nodes: &Nodes) -> Vec<(Device, String)> {
    let is_there = |line: &str| {
        let (before, after) = line.split_once(" - ")?;
        let mut fields = before.split(' ');
        let (numbers, at) = (fields.nth(2)?, fields.nth(1)?);
        let source = after.split(' ').nth(1)?;
        // File systems that span devices have numbers of their own.
        nodes.get(numbers).or(nodes.get(source)).map(|device| (*device, support_os::procfs::unescape(at)))
    };
    mountinfo.lines().filter_map(is_there).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_devices_are_known_by_name() {
        assert_eq!(Device::named("nbd12"), Some(Device::nbd(12)));
        assert_eq!(Device::named("ublkb0"), Some(Device::ublk(0)));
        for other in ["nbd", "nbd1p1", "nbd+1", "sda", "nbd99999999999", "ublkc0"] {
            assert_eq!(Device::named(other), None, "{other}");
        }
    }

    #[test]
    fn identifiers_are_read_as_written_and_others_are_not_ours() {
        let backend = Backend::of(ClusterId(0xab), ImageId(17));
        let snapshot = Backend::parse(backend.clone().at(Some(Layer(17))).as_str()).unwrap();
        assert_eq!([backend.image(), snapshot.image()], [Some(ImageId(17)), None]);
        assert_eq!(Backend::parse(backend.as_str()), Some(backend));
        assert_eq!(Backend::parse("vm1"), None);
        assert_eq!(Backend::parse("drystone:../../etc/passwd"), None);
    }

    #[test]
    fn mounts_are_found_by_number_and_by_path_also_of_partitions() {
        let device = Device::nbd(0);
        let nodes = ["/dev/nbd0", "43:0", "/dev/nbd0p1", "43:1"].map(|node| (node.to_owned(), device)).into();
        let mountinfo = "\
22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
30 22 43:1 / /mnt/my\\040disk rw,relatime shared:2 - ext4 /dev/nbd0p1 rw
31 22 0:44 / /srv rw - btrfs /dev/nbd0 rw
32 22 43:16 / /other rw - ext4 /dev/nbd1 rw";
        assert_eq!(mounted(mountinfo, &nodes), ["/mnt/my disk", "/srv"].map(|at| (device, at.to_owned())));
    }

    #[test]
    fn progress_counts_every_kind_of_request() {
        let stat = "  10 0 80 5  20 0 160 9  3 14 14  1 0 8 0  2 1";
        assert_eq!(parse_progress(stat), Some(Progress { in_flight: 3, done: 33 }));
        assert_eq!(parse_progress("1 2 3"), None);
    }
}
