//! The sparse file that serves as the disk, and the free space of the file system below it.

use crate::directory::PRIVATE_FILE;
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::error::at;
use admin_cluster::units::ByteSize;
use admin_cluster::words::shell_word;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::in_place::make_sparse;
use support_os::paths::directory_of;

const GIB: u64 = 1 << 30;
pub const DISK_SIZE_MIN: ByteSize = ByteSize(GIB);
const DEFAULT_SIZE_MAX: ByteSize = ByteSize(100 * GIB);
/// Less free space than this is reported.
const LOW_SPACE: ByteSize = ByteSize(128 << 20);
/// With less than this, the files that each start writes may not fit, and a first start can set no space aside.
const NO_SPACE: ByteSize = ByteSize(8 << 20);
/// The warning is repeated while there is no space.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

fn free_space(path: &Path) -> Result<ByteSize, Error> {
    let stats = rustix::fs::statvfs(path).map_err(|errno| at("examine", path)(errno.into()))?;
    if stats.f_blocks == 0 {
        // The file system reports no size, as ramfs and some of FUSE do.
        return Ok(DISK_SIZE_MIN);
    }
    Ok(ByteSize(stats.f_bavail.saturating_mul(stats.f_frsize)))
}

/// Creates the file unless an earlier start has. By default it gets half of the free space, so that the pool is full before the host is.
pub fn create_disk_file(path: &Path, size: Option<ByteSize>, context: &dyn Context) -> Result<(), Error> {
    let file = OpenOptions::new().append(true).create(true).mode(PRIVATE_FILE).open(path);
    let file = file.map_err(at("create", path))?;
    if file.metadata().map_err(at("examine", path))?.len() > 0 {
        return Ok(());
    }

    let free = free_space(path)?;
    let half = ByteSize(free.0 / 2 / GIB * GIB);
    let size = size.unwrap_or(half.clamp(DISK_SIZE_MIN, DEFAULT_SIZE_MAX));
    make_sparse(&file, size.0).map_err(|error| {
        Error::refused(format!("create a disk of {size}"), format!("{error}. Give a smaller --size"))
    })?;

    if size > free {
        context
            .note(&format!("warning: the disk may grow to {size}, but its file system has only {free} free"));
    }
    Ok(())
}

/// Fails if the file system is full.
pub fn require_space(disk_file: &Path) -> Result<(), Error> {
    if free_space(disk_file).is_ok_and(|free| free < NO_SPACE) {
        let what = format!("start in {}", shell_word(directory_of(disk_file)));
        let why = "its file system is full. Stored data is kept: free some space, or move the directory";
        return Err(Error::refused(what, why));
    }
    Ok(())
}

/// Warns when the file system runs low. The cluster itself sees only the file's nominal size.
pub struct SpaceMonitor {
    disk_file: PathBuf,
    /// It is set from the first warning until there is enough space again.
    remind_at: Option<Deadline>,
}

impl SpaceMonitor {
    /// Fails if the file system is full already.
    pub fn new(disk_file: PathBuf) -> Result<Self, Error> {
        require_space(&disk_file)?;
        Ok(Self { disk_file, remind_at: None })
    }

    pub fn check(&mut self, context: &dyn Context) {
        // A cluster on real disks has no such file.
        let Ok(free) = free_space(&self.disk_file) else { return };

        let is_due = self.remind_at.is_none_or(|time| time.passed() && free < NO_SPACE);
        if free < LOW_SPACE && is_due {
            self.remind_at = Some(Deadline::after(REMINDER_INTERVAL));
            context.note(&format!(
                "warning: the file system of {} has only {free} free. While it is full, stored data can be read, and new data is \
                 refused. Then free some space, and all continues by itself",
                shell_word(directory_of(&self.disk_file))
            ));
        } else if free.0 > 2 * LOW_SPACE.0 {
            self.remind_at = None;
        }
    }
}
