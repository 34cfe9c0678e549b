//! Block devices of the kernel's NBD client and of its ublk driver, as `/sys` and `/proc` show them: whose they are, and who uses
//! them. Nothing here opens a device: that can take as long as the service is away.

mod users;

pub use users::{OpenDevices, User, users, users_of};

use serde::Serialize;
use std::fmt;
use std::path::{Path, PathBuf};
use support_os::kernel::{UblkSupport, ublk_support, upstream_version};
use support_os::paths::read_system_bytes;
use wire::{ClusterId, ImageId, Layer};

/// Where the kernel shows its block devices.
const BLOCK: &str = "/sys/block";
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
    /// Whether its devices can grow while they are open, on this host's kernel.
    pub fn can_resize(self) -> bool {
        self == Self::Nbd || ublk_on_this_kernel() == UblkSupport::Full
    }

    /// How names of its devices begin.
    fn prefix(self) -> &'static str {
        match self {
            Self::Nbd => "nbd",
            Self::Ublk => "ublkb",
        }
    }
}

/// What the ublk driver of this host's kernel is good for. It takes its commands by io_uring only.
pub fn ublk_on_this_kernel() -> UblkSupport {
    if lacks_io_uring() {
        return UblkSupport::Unusable;
    }
    upstream_version(Path::new("/")).map_or(UblkSupport::Unusable, ublk_support)
}

pub(crate) fn lacks_io_uring() -> bool {
    matches!(reactor::backend::Backend::detect(), Ok(reactor::backend::Backend::Epoll))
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
    /// The number of the image, also for one of its snapshots, and that snapshot.
    pub fn source(&self) -> Option<(ImageId, Option<Layer>)> {
        let mut parts = self.0.split(':').skip(2);
        let image = parts.next()?.parse().ok()?;
        let snapshot = parts.next().and_then(|layer| layer.strip_prefix('s')?.parse().ok());
        Some((image, snapshot.map(Layer)))
    }
    /// Whether both are of one cluster.
    pub fn has_cluster_of(&self, other: &Self) -> bool {
        self.0.split(':').nth(1) == other.0.split(':').nth(1)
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

/// Whether a device takes no writes.
pub fn is_read_only(device: Device) -> bool {
    device.told("ro").as_deref() == Some("1")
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

/// What a file of `/sys` or `/proc` says.
fn read(dir: &Path, file: &str) -> Option<String> {
    read_system_bytes(dir.join(file)).ok().map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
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
        assert_eq!(backend.source(), Some((ImageId(17), None)));
        assert_eq!(snapshot.source(), Some((ImageId(17), Some(Layer(17)))));
        assert!(backend.has_cluster_of(&snapshot));
        assert!(!backend.has_cluster_of(&Backend::of(ClusterId(0xac), ImageId(17))));
        assert_eq!(Backend::parse(backend.as_str()), Some(backend));
        assert_eq!(Backend::parse("vm1"), None);
        assert_eq!(Backend::parse("drystone:../../etc/passwd"), None);
    }

    #[test]
    fn progress_counts_every_kind_of_request() {
        let stat = "  10 0 80 5  20 0 160 9  3 14 14  1 0 8 0  2 1";
        assert_eq!(parse_progress(stat), Some(Progress { in_flight: 3, done: 33 }));
        assert_eq!(parse_progress("1 2 3"), None);
    }
}
