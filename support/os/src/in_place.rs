//! Files that are overwritten in place. Only those can still be written when their file system is full.

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::fs::File;
use std::io;
use wire::layout::Field;

/// The `statfs` type of btrfs.
const BTRFS: u32 = 0x9123_683e;
/// The `statfs` types of ZFS and bcachefs.
const ALWAYS_COPYING: [u32; 2] = [0x2fc1_2fc1, 0xca45_1a4e];

/// The size of `btrfs_ioctl_fs_info_args`.
const INFO_BYTES: usize = 1024;
const DEVICE_COUNT: Field<[u8; 8]> = Field::at(8);
/// `BTRFS_IOC_FS_INFO`.
const GET_INFO: Opcode = opcode::read::<[u8; INFO_BYTES]>(0x94, 31);

/// Gives a new, empty file its size, as one hole, and asks btrfs to overwrite it in place.
///
/// A btrfs with several devices is left alone: it needs its own checksums, which such a file lacks, to keep its mirrors equal.
pub fn make_sparse(file: &File, bytes: u64) -> io::Result<()> {
    if type_of(file)? == BTRFS && btrfs_device_count(file)? == 1 {
        // The flag excludes compression, which the file may have inherited from its directory.
        let flags = ioctl_getflags(file)? - IFlags::COMPRESSED;
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    file.set_len(bytes)
}

/// Whether each write goes to a new place, so that space which was set aside for the file serves only once.
pub fn is_copied_on_write(file: &File) -> io::Result<bool> {
    match type_of(file)? {
        BTRFS => Ok(!ioctl_getflags(file)?.contains(IFlags::NOCOW)),
        other => Ok(ALWAYS_COPYING.contains(&other)),
    }
}

fn type_of(file: &File) -> io::Result<u32> {
    Ok(fstatfs(file)?.f_type as u32)
}

fn btrfs_device_count(file: &File) -> io::Result<u64> {
    let mut info = [0; INFO_BYTES];
    // SAFETY: the kernel reads and writes `INFO_BYTES` for this request, and zeroes ask for nothing optional.
    unsafe { ioctl(file, Updater::<GET_INFO, _>::new(&mut info)) }?;
    Ok(u64::from_ne_bytes(DEVICE_COUNT.get(&info)))
}
