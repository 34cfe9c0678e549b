//! Tells a drive that it may forget a range.

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileTypeExt;

const BLKDISCARD: Opcode = opcode::none(0x12, 119);

/// Discards whole sectors of a block device, which may read as anything afterwards.
///
/// A device that cannot discard is left as it is. So is a regular file, whose space may have been allocated on purpose.
pub fn discard(file: &File, bytes: Range<u64>) -> io::Result<()> {
    if bytes.is_empty() || !file.metadata()?.file_type().is_block_device() {
        return Ok(());
    }

    let start_and_length = [bytes.start, bytes.end - bytes.start];
    // SAFETY: the kernel reads two `u64` for this request, and writes nothing.
    match unsafe { ioctl(file, Setter::<BLKDISCARD, [u64; 2]>::new(start_and_length)) } {
        Err(Errno::OPNOTSUPP) => Ok(()),
        done => Ok(done?),
    }
}
