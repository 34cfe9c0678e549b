//! Space that is set aside beside a sparse file, so that its writes still succeed when others have filled the file system.
//!
//! The *ballast* of `disk` is the file `disk.ballast`. A write that finds no space drops as much of it as it needs, and is repeated. From
//! then on the disk *lacks space* (`Disk::lacks_space`), which tells its owner to stop writing to new places. That lasts until the file
//! system has room for the whole ballast again.
//!
//! The file outlasts the process, because a node has to write before it can serve reads, also when it starts on a full file system.
//!
//! # Invariants
//!
//! - A core never waits for the file system here. It drops ballast through its ring, and another thread refills it.
//! - Ballast is dropped one write at a time, so a program that continues filling the file system gets little of it.

use super::disk_file::STAT_BLOCK_BYTES;
use io_uring::{opcode, squeue, types};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Is added to the name of the disk's file.
const EXTENSION: &str = "ballast";
/// The ballast takes at most this part of the space that is free without it.
const FREE_DIVISOR: u64 = 4;
/// The ballast leaves this much free, and a lack ends only when it can. With less, the next write would begin it again.
const MARGIN_BYTES: u64 = 8 << 20;
/// The ballast is allocated in pieces of this size, because btrfs gives the space of an extent back only when all of it is dropped.
const PIECE_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct Ballast {
    file: File,
    /// Its size when it is whole. It only grows.
    size_bytes: AtomicU64,
    /// What writes have asked for since it was last whole. So much of its beginning is a hole.
    dropped_bytes: AtomicU64,
}

impl Ballast {
    /// Opens the ballast of `disk` as the last process has left it, or creates an empty one.
    #[allow(clippy::disallowed_methods, reason = "it is made outside any loop")]
    pub(super) fn beside(disk: &Path) -> io::Result<Self> {
        let path = disk.canonicalize()?.with_added_extension(EXTENSION);
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW).open(path)?;

        let meta = file.metadata()?;
        let dropped_bytes = meta.len().saturating_sub(meta.blocks() * STAT_BLOCK_BYTES);
        Ok(Self { file, size_bytes: meta.len().into(), dropped_bytes: dropped_bytes.into() })
    }

    #[inline]
    pub(super) fn is_short(&self) -> bool {
        self.dropped_bytes.load(Ordering::Relaxed) > 0
    }

    /// The submission that gives `bytes` back to the file system. `None` if nothing is left.
    pub(super) fn drop_entry(&self, bytes: u64) -> Option<squeue::Entry> {
        let offset = self.dropped_bytes.fetch_add(bytes, Ordering::Relaxed);
        if offset >= self.size_bytes.load(Ordering::Relaxed) {
            return None;
        }

        let punch = opcode::Fallocate::new(types::Fd(self.file.as_raw_fd()), bytes).offset(offset);
        Some(punch.mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).build())
    }

    /// Makes it whole, and lets it grow towards `wanted_bytes`, if the file system has the room.
    pub(super) fn refill(&self, wanted_bytes: u64) -> io::Result<()> {
        let size_bytes = self.size_bytes.load(Ordering::Relaxed);
        let dropped_bytes = self.dropped_bytes.load(Ordering::Relaxed);
        if dropped_bytes == 0 && size_bytes >= wanted_bytes {
            return Ok(());
        }

        let held_bytes = size_bytes.saturating_sub(dropped_bytes);
        let room_bytes = (free_bytes(&self.file)? + held_bytes).checked_sub(MARGIN_BYTES);
        let Some(room_bytes) = room_bytes.filter(|bytes| *bytes >= size_bytes) else { return Ok(()) };

        let size_bytes = size_bytes.max(wanted_bytes.min(room_bytes / FREE_DIVISOR));
        if size_bytes > held_bytes {
            allocate(&self.file, size_bytes)?;
        }
        self.size_bytes.store(size_bytes, Ordering::Relaxed);

        // If a write has met the lack meanwhile, it continues, and the next call looks again.
        let _ = self.dropped_bytes.compare_exchange(dropped_bytes, 0, Ordering::Relaxed, Ordering::Relaxed);
        Ok(())
    }
}

fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    for offset in (0..bytes).step_by(PIECE_BYTES as usize) {
        let len = PIECE_BYTES.min(bytes - offset);
        // SAFETY: plain system call on a descriptor that `file` owns.
        if unsafe { libc::fallocate(file.as_raw_fd(), 0, offset as libc::off_t, len as libc::off_t) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

fn free_bytes(file: &File) -> io::Result<u64> {
    // SAFETY: statvfs is plain data, for which zero bytes are a valid value.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `stats` is valid to write to and the descriptor is open.
    if unsafe { libc::fstatvfs(file.as_raw_fd(), &raw mut stats) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}
