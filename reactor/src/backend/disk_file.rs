//! A drive as the process holds it: opened once, locked against other processes, shared by the cores
//! that own its slices.

use super::ballast::Ballast;
use super::device::{Device, DeviceError, SYSFS};
use super::polled::Polling;
use super::transfer::TransferLimits;
use crate::env::DiskInfo;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use thiserror::Error;
use wire::BLOCK_BYTES;

/// `statfs` type of tmpfs: memory, so written is as durable as it gets.
const TMPFS_MAGIC: i64 = 0x0102_1994;
/// The unit of `st_blocks`.
pub(super) const STAT_BLOCK_BYTES: u64 = 512;
/// The ioctl that tells a block device's size in bytes: `_IOR(0x12, 114, size_t)`.
const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;
/// Attempts to lock a disk, and the time between two: two seconds in all. On a busy machine the kernel takes
/// that long to take apart the ring of a process that has ended in disorder.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// Why a disk cannot be used.
#[derive(Debug, Error)]
pub enum DiskOpenError {
    /// Another process has it: a running node, or a mounted file system.
    #[error("{0} is in use by another process")]
    InUse(PathBuf),
    /// It is not there.
    #[error("{0} does not exist")]
    Missing(PathBuf),
    /// Neither a regular file nor a block device.
    #[error("{0} is neither a regular file nor a block device")]
    WrongKind(PathBuf),
    /// Smaller than a block.
    #[error("{path} is too small ({bytes} bytes)")]
    TooSmall {
        /// The disk's path.
        path: PathBuf,
        /// Its size.
        bytes: u64,
    },
    /// A block device of a kind that cannot serve.
    #[error("{path} cannot be used: {error}")]
    Unsuitable {
        /// The disk's path.
        path: PathBuf,
        /// What is wrong with the device.
        error: DeviceError,
    },
    /// Anything else the system said.
    #[error("cannot open {path}: {error}")]
    Os {
        /// The disk's path.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
}

/// An open, exclusively locked disk. The lock lasts as long as this lives.
#[derive(Debug)]
pub struct DiskFile {
    path: PathBuf,
    file: File,
    info: DiskInfo,
    /// What the kernel says of it, if it is a block device.
    device: Option<Device>,
    /// Whether the page cache is bypassed.
    direct: bool,
    ballast: OnceLock<Ballast>,
}

impl DiskFile {
    /// Opens a regular file, loop device or block device for reading and writing, with O_DIRECT where
    /// the file system has it, and locks it.
    #[allow(clippy::disallowed_methods, reason = "what `Disk` gives begins here")]
    pub fn open(path: impl AsRef<Path>) -> Result<Arc<Self>, DiskOpenError> {
        let path = path.as_ref().to_path_buf();
        let os = |error: io::Error| match error.raw_os_error() {
            Some(libc::ENOENT) => DiskOpenError::Missing(path.clone()),
            _ if is_in_use(&error) => DiskOpenError::InUse(path.clone()),
            _ => DiskOpenError::Os { path: path.clone(), error },
        };

        let kind = std::fs::metadata(&path).map_err(os)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(DiskOpenError::WrongKind(path));
        }

        // On a block device O_EXCL without O_CREAT refuses one that is mounted or otherwise claimed. That is its lock: udev
        // handles no event of a drive while somebody has `flock` on it.
        let exclusive = if kind.is_block_device() { libc::O_EXCL } else { 0 };
        let open = |flags: i32| {
            when_free(|| {
                OpenOptions::new().read(true).write(true).custom_flags(flags | libc::O_CLOEXEC).open(&path)
            })
        };
        let (file, direct) = match open(libc::O_DIRECT | exclusive) {
            Ok(file) => (file, true),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                tracing::warn!(path = %path.display(), "file system refuses O_DIRECT; using the page cache");
                (open(exclusive).map_err(os)?, false)
            }
            Err(error) => return Err(os(error)),
        };

        if kind.is_file() {
            when_free(|| Ok(file.try_lock()?)).map_err(os)?;
        }

        let device = device(&file, &path)?;
        let info = match &device {
            Some(device) => block_device_info(&file, device),
            None => regular_file_info(&file),
        };
        let info = info.map_err(os)?;
        if info.size_bytes < BLOCK_BYTES as u64 {
            return Err(DiskOpenError::TooSmall { path, bytes: info.size_bytes });
        }

        tracing::debug!(path = %path.display(), ?info, ?device, direct, "disk opened");
        Ok(Arc::new(Self { path, file, info, device, direct, ballast: OnceLock::new() }))
    }

    /// Where it was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What it promises.
    pub fn info(&self) -> DiskInfo {
        self.info
    }

    /// What the kernel says of a block device; `None` for a file.
    pub fn device(&self) -> Option<&Device> {
        self.device.as_ref()
    }

    /// Like `device`, for a disk that a node may be using: it is neither locked nor opened for writing.
    #[allow(clippy::disallowed_methods, reason = "looking at a disk is for tools, outside any loop")]
    pub fn device_at(path: &Path) -> Result<Option<Device>, DiskOpenError> {
        let file = File::open(path).map_err(|error| DiskOpenError::Os { path: path.into(), error })?;
        device(&file, path)
    }

    /// Whether a core with this choice polls it.
    pub fn is_polled(&self, polling: Polling) -> bool {
        polling == Polling::Auto && self.direct && self.device().is_some_and(|device| device.polls)
    }

    /// The limits that the loop fits a read or write to. With other drives that is left to the kernel, as each durable piece might
    /// cost a flush.
    #[inline]
    pub(super) fn transfer_limits(&self, is_polled: bool) -> Option<&TransferLimits> {
        self.device().filter(|device| device.nvme || is_polled)?.transfer.as_ref()
    }

    /// Makes a file pass for an NVMe drive with these limits.
    #[cfg(test)]
    pub(super) fn limit_transfers(&mut self, limits: TransferLimits) {
        let unknown = Device::read(Path::new("/nowhere"), 0, 0).unwrap();
        self.device = Some(Device { nvme: true, transfer: Some(limits), ..unknown });
    }

    /// Whether it is a file that has lost its last name: its contents end with this process. May wait for the file system.
    pub fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|meta| meta.is_file() && meta.nlink() == 0)
    }

    /// Its size in bytes at this moment; `info` has the size at opening.
    ///
    /// It does not seek: on a block device that waits for every process that reads or writes through the page cache. While the
    /// drive hangs those never end, and neither would this one.
    pub fn current_bytes(&self) -> io::Result<u64> {
        if self.device.is_some() { device_bytes(&self.file) } else { Ok(self.file.metadata()?.len()) }
    }

    /// Sets up to `bytes` aside beside a sparse file, or takes back what its writes have used of them. To be called now and then, outside
    /// any loop: it waits for the file system.
    pub fn refill_ballast(&self, bytes: u64) -> io::Result<()> {
        if let Some(ballast) = self.ballast() {
            return ballast.refill(bytes);
        }

        let meta = self.file.metadata()?;
        let is_sparse = meta.is_file() && meta.blocks() * STAT_BLOCK_BYTES < meta.len();
        // Through the page cache, a write may report the failure of an earlier one, which repeating it would hide.
        if is_sparse && (self.direct || self.info.write_through) {
            let ballast = Ballast::beside(&self.path)?;
            // Before any write can see it: a copy of the directory may have left a ballast that is one hole.
            let refilled = ballast.refill(bytes);
            self.ballast.get_or_init(|| ballast);
            refilled?;
        }
        Ok(())
    }

    pub(super) fn ballast(&self) -> Option<&Ballast> {
        self.ballast.get()
    }

    /// See `Disk::lacks_space`.
    #[inline]
    pub(super) fn lacks_space(&self) -> bool {
        self.ballast().is_some_and(Ballast::is_short)
    }

    /// The descriptor that operations are submitted for.
    pub(crate) fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        // Explicitly, as a ring that still holds the file would otherwise keep the lock a little longer.
        let _ = self.file.unlock();
    }
}

fn is_in_use(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy)
}

/// Repeats an attempt to take a disk for a moment. A process that was just killed keeps its claim until the kernel has taken its ring
/// apart.
#[allow(clippy::disallowed_methods, reason = "opening a disk happens before any loop runs")]
fn when_free<T>(take: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..LOCK_TRIES {
        match take() {
            Err(error) if is_in_use(&error) => std::thread::sleep(LOCK_PAUSE),
            result => return result,
        }
    }
    take()
}

fn whole_blocks(bytes: u64) -> u64 {
    bytes - bytes % BLOCK_BYTES as u64
}

fn regular_file_info(file: &File) -> io::Result<DiskInfo> {
    // SAFETY: statfs is plain data, for which zero bytes are a valid value.
    let mut fs: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: `fs` is valid to write to and the descriptor is open.
    if unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut fs) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(DiskInfo {
        size_bytes: whole_blocks(file.metadata()?.len()),
        write_through: fs.f_type == TMPFS_MAGIC,
        // A hole in the file, which its file system may refuse.
        discard_bytes: BLOCK_BYTES as u32,
    })
}

/// What the kernel says of an open file's block device; `None` when it is not a block device.
fn device(file: &File, path: &Path) -> Result<Option<Device>, DiskOpenError> {
    let os = |error| DiskOpenError::Os { path: path.into(), error };
    let meta = file.metadata().map_err(os)?;
    if !meta.file_type().is_block_device() {
        return Ok(None);
    }
    let number = meta.rdev();
    Device::read(Path::new(SYSFS), libc::major(number), libc::minor(number))
        .map(Some)
        .map_err(|error| DiskOpenError::Unsuitable { path: path.into(), error })
}

fn device_bytes(file: &File) -> io::Result<u64> {
    let mut bytes = 0u64;
    // SAFETY: the ioctl writes one u64 to the pointer given.
    if unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64, &raw mut bytes) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(bytes)
}

fn block_device_info(file: &File, device: &Device) -> io::Result<DiskInfo> {
    Ok(DiskInfo {
        size_bytes: whole_blocks(device_bytes(file)?),
        write_through: !device.volatile_cache,
        discard_bytes: device.discard_bytes(),
    })
}
