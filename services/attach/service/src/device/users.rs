//! Who has a device open. The kernel does not tell, so all that can open one is looked at: file systems, open files, memory
//! mappings, swap space, and the devices above it.

use super::{BLOCK, Device, read};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use support_os::paths::read_system_text;

const PROC: &str = "/proc";
/// Most file systems have a folder here for each device that they use, as long as they do.
const FILE_SYSTEMS: &str = "/sys/fs";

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
    /// A file system that is in use, and mounted nowhere that can be seen.
    DetachedMount,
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
            Self::DetachedMount => write!(f, "still mounted, as after `umount --lazy`"),
            Self::Above(name) => write!(f, "part of {name}"),
            Self::Swap(path) => write!(f, "swap space ({path})"),
            Self::Process { name, pid } => write!(f, "open in {name} (process {pid})"),
        }
    }
}

impl User {
    fn process(&self) -> Option<u32> {
        match self {
            Self::MountElsewhere { pid, .. } | Self::Process { pid, .. } => Some(*pid),
            Self::Mount(_) | Self::DetachedMount | Self::Above(_) | Self::Swap(_) => None,
        }
    }

    /// The command that ends the use, where there is one.
    pub fn how_to_end(&self) -> Option<String> {
        match self {
            Self::Mount(at) => Some(format!("umount {}", admin_cluster::words::shell_word(Path::new(at)))),
            Self::MountElsewhere { at, pid, .. } => Some(format!(
                "restart that process, or unmount it there: nsenter --target {pid} --mount umount {}",
                admin_cluster::words::shell_word(Path::new(at))
            )),
            Self::Swap(path) => Some(format!("swapoff {path}")),
            Self::DetachedMount | Self::Above(_) | Self::Process { .. } => None,
        }
    }
}

/// Devices by their paths and by the kernel's pairs of numbers, and by those of their partitions.
type Nodes = BTreeMap<String, Device>;

/// Everybody who uses a device or one of its partitions, but for this process.
pub fn users(device: Device) -> Vec<User> {
    users_of([device]).remove(&device).into_iter().flatten().collect()
}

/// The same of several devices, with one look at each process.
pub fn users_of(devices: impl IntoIterator<Item = Device>) -> BTreeMap<Device, BTreeSet<User>> {
    let mut users = BTreeMap::<Device, BTreeSet<User>>::new();
    for Sighting { device, user, .. } in find_users(devices, processes()) {
        users.entry(device).or_default().insert(user);
    }

    // A mounted file system shows all the signs of a detached one.
    for users in users.values_mut() {
        if users.iter().any(|user| matches!(user, User::Mount(_) | User::MountElsewhere { .. })) {
            users.remove(&User::DetachedMount);
        }
    }
    users
}

/// Tells again and again which devices are open. It looks first where it has last seen a user, since looking at every process is costly.
#[derive(Default)]
pub struct OpenDevices {
    last_seen: BTreeMap<Device, Sighting>,
}

impl OpenDevices {
    /// Those of these devices that nobody has open.
    pub fn closed(&mut self, mut devices: BTreeSet<Device>) -> BTreeSet<Device> {
        devices.retain(|device| !self.last_seen.get(device).is_some_and(Sighting::is_still_open_file));

        let known = devices.iter().filter_map(|device| self.last_seen.remove(device)?.user.process());
        let known = BTreeSet::from_iter(known);
        self.remove_open(&mut devices, known.into_iter());
        self.remove_open(&mut devices, processes());
        devices
    }

    fn remove_open(&mut self, devices: &mut BTreeSet<Device>, pids: impl Iterator<Item = u32>) {
        for sighting in find_users(devices.iter().copied(), pids) {
            if devices.remove(&sighting.device) {
                self.last_seen.insert(sighting.device, sighting);
            }
        }
    }
}

/// A user of a device.
struct Sighting {
    device: Device,
    user: User,
    /// The link in `/proc` by which a process uses it, and what that leads to.
    file: Option<(PathBuf, Target)>,
}

impl Sighting {
    fn is_still_open_file(&self) -> bool {
        self.file.as_ref().is_some_and(|(file, target)| Target::of(file).as_ref() == Some(target))
    }
}

/// What a path leads to. Devices are known by their numbers, since containers have other names for them.
#[derive(PartialEq, Eq)]
struct Target {
    /// Otherwise it is a file, and the numbers are those of its file system.
    is_block_device: bool,
    numbers: String,
}

impl Target {
    fn of(path: &Path) -> Option<Self> {
        // The file may be on a network file system that hangs.
        let status = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
        let is_block_device = FileType::from_raw_mode(status.stx_mode.into()) == FileType::BlockDevice;
        let numbers = if is_block_device {
            format!("{}:{}", status.stx_rdev_major, status.stx_rdev_minor)
        } else {
            format!("{}:{}", status.stx_dev_major, status.stx_dev_minor)
        };
        Some(Self { is_block_device, numbers })
    }
}

/// The links to what the process with this folder in `/proc` has open: its files, its folders, and the devices in its memory.
fn files_of(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let descriptors = names_in(&dir.join("fd")).map(|number| dir.join("fd").join(number));
    let mappings = device_mappings(&read(dir, "maps").unwrap_or_default());
    let mappings = mappings.into_iter().map(|range| dir.join("map_files").join(range));
    descriptors.chain(mappings).chain(["cwd", "root"].map(|link| dir.join(link)))
}

/// The addresses at which files below `/dev` are mapped, as `map_files` names them.
fn device_mappings(maps: &str) -> Vec<String> {
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        let address = |text| u64::from_str_radix(text, 16).ok();
        Some(format!("{:x}-{:x}", address(start)?, address(end)?))
    };
    maps.lines().filter(|line| line.contains(" /dev/")).filter_map(range).collect()
}

/// The devices that file systems use, by the kernel's names.
fn devices_of_file_systems() -> BTreeSet<String> {
    let root = Path::new(FILE_SYSTEMS);
    let btrfs = names_in(&root.join("btrfs")).map(|id| root.join("btrfs").join(id).join("devices"));
    let others = names_in(root).map(|kind| root.join(kind));
    btrfs.chain(others).flat_map(|dir| names_in(&dir)).collect()
}

/// The users in the kernel and in this program's mount namespace, and those among these processes.
fn find_users(devices: impl IntoIterator<Item = Device>, pids: impl Iterator<Item = u32>) -> Vec<Sighting> {
    let mut nodes = Nodes::new();
    let mut found = Vec::new();
    for device in devices {
        for dir in with_partitions(device) {
            nodes.extend(dir.file_name().map(|name| (format!("/dev/{}", name.display()), device)));
            nodes.extend(read(&dir, "dev").map(|numbers| (numbers, device)));

            let above = names_in(&dir.join("holders")).map(|name| User::Above(name_above(&name)));
            found.extend(above.map(|user| Sighting { device, user, file: None }));
        }
    }
    if nodes.is_empty() {
        return found;
    }

    let in_file_systems = devices_of_file_systems().into_iter();
    let in_file_systems =
        in_file_systems.filter_map(|name| Some((*nodes.get(&format!("/dev/{name}"))?, User::DetachedMount)));
    let in_kernel = in_file_systems.chain(swap_spaces(&nodes)).chain(loop_devices(&nodes));
    found.extend(in_kernel.map(|(device, user)| Sighting { device, user, file: None }));

    // Each mount namespace has a list of its own. This program's comes first: copies of its mounts are not named again.
    let mut namespaces = BTreeSet::new();
    let mut mounts = BTreeSet::new();
    for pid in [None].into_iter().chain(pids.map(Some)) {
        let dir = Path::new(PROC).join(pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string()));
        let name = || read(&dir, "comm").unwrap_or_default();

        if std::fs::read_link(dir.join("ns/mnt")).is_ok_and(|namespace| namespaces.insert(namespace)) {
            let in_namespace = mounted(&read(&dir, "mountinfo").unwrap_or_default(), &nodes);
            for (device, at) in in_namespace.into_iter().filter(|mount| mounts.insert(mount.clone())) {
                let user = match pid {
                    Some(pid) => User::MountElsewhere { at, name: name(), pid },
                    None => User::Mount(at),
                };
                found.push(Sighting { device, user, file: None });
            }
        }

        let Some(pid) = pid.filter(|pid| *pid != std::process::id()) else { continue };
        for file in files_of(&dir) {
            if let Some(target) = Target::of(&file)
                && let Some(&device) = nodes.get(&target.numbers)
            {
                let user = if target.is_block_device {
                    User::Process { name: name(), pid }
                } else {
                    User::DetachedMount
                };
                found.push(Sighting { device, user, file: Some((file, target)) });
            }
        }
    }
    found
}

fn names_in(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// The folders in `/sys` of a device and its partitions.
fn with_partitions(device: Device) -> impl Iterator<Item = PathBuf> {
    let partitions = names_in(&device.dir()).filter(move |name| name.starts_with(&device.name()));
    partitions.map(move |name| device.dir().join(name)).chain([device.dir()])
}

fn swap_spaces(nodes: &Nodes) -> Vec<(Device, User)> {
    let swaps = read(Path::new(PROC), "swaps").unwrap_or_default();
    let ours = swaps.lines().filter_map(|line| nodes.get_key_value(line.split_whitespace().next()?));
    ours.map(|(path, device)| (*device, User::Swap(path.clone()))).collect()
}

/// A loop device is not among the holders of the device below it.
fn loop_devices(nodes: &Nodes) -> Vec<(Device, User)> {
    let user = |name: String| {
        let file = read(&Path::new(BLOCK).join(&name), "loop/backing_file")?;
        let device =
            nodes.get(&Target::of(Path::new(&file)).filter(|target| target.is_block_device)?.numbers)?;
        Some((*device, User::Above(format!("/dev/{name}"))))
    };
    names_in(Path::new(BLOCK)).filter(|name| name.starts_with("loop")).filter_map(user).collect()
}

fn processes() -> impl Iterator<Item = u32> {
    names_in(Path::new(PROC)).filter_map(|name| name.parse().ok())
}

/// A device's name for people: device mapper has better ones.
fn name_above(name: &str) -> String {
    let better = read_system_text(Path::new(BLOCK).join(name).join("dm/name"));
    better.map_or_else(|_| format!("/dev/{name}"), |better| format!("/dev/mapper/{}", better.trim()))
}

/// Where these devices are mounted, by a process's list of mounts.
fn mounted(mountinfo: &str, nodes: &Nodes) -> Vec<(Device, String)> {
    let is_there = |line: &str| {
        let (before, after) = line.split_once(" - ")?;
        let mut fields = before.split(' ');
        let numbers = fields.nth(2)?;
        let at = fields.nth(1)?;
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
    fn mappings_of_devices_are_named_as_their_links_are() {
        let maps = "\
00400000-00401000 rw-s 00000000 00:05 17                 /dev/nbd0
7f00-7f10 r-xp 00000000 08:01 99                         /usr/lib/libc.so.6";
        assert_eq!(device_mappings(maps), ["400000-401000"]);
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
}
