//! The driver's numbers and structures. The commands are those of Linux 6.5 and later.

use std::mem::size_of;

/// A command's number: which way its structure goes (1: to the kernel, 2: from it), how long that is, and which it is.
const fn command(ways: u32, number: u8, bytes: usize) -> u32 {
    ways << 30 | (bytes as u32) << 16 | (b'u' as u32) << 8 | number as u32
}

/// Bytes of a command's structure on the control file, and on a device's.
pub const CONTROL_BYTES: usize = 32;
pub const IO_BYTES: usize = 16;

pub const GET_INFO: u32 = command(2, 0x02, CONTROL_BYTES);
pub const ADD: u32 = command(3, 0x04, CONTROL_BYTES);
pub const DELETE: u32 = command(3, 0x05, CONTROL_BYTES);
pub const START: u32 = command(3, 0x06, CONTROL_BYTES);
pub const STOP: u32 = command(3, 0x07, CONTROL_BYTES);
pub const SET_PARAMETERS: u32 = command(3, 0x08, CONTROL_BYTES);
pub const START_RECOVERY: u32 = command(3, 0x10, CONTROL_BYTES);
pub const END_RECOVERY: u32 = command(3, 0x11, CONTROL_BYTES);
pub const UPDATE_SIZE: u32 = command(3, 0x15, CONTROL_BYTES);

pub const FETCH: u32 = command(3, 0x20, IO_BYTES);
pub const COMMIT_AND_FETCH: u32 = command(3, 0x21, IO_BYTES);

/// The device outlives its server, and what that had in flight is given to the next one.
pub const RECOVERY: u64 = 1 << 3;
pub const RECOVERY_REISSUE: u64 = 1 << 4;

/// States of a device.
pub const LIVE: u16 = 1;
pub const QUIESCED: u16 = 2;

/// Stands for "any" where the driver chooses a device's number, and for the queue of a command that has none.
pub const ANY_DEVICE: u32 = u32::MAX;
pub const NO_QUEUE: u16 = u16::MAX;

/// What the driver knows of a device.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Info {
    pub queues: u16,
    pub depth: u16,
    pub state: u16,
    pub pad0: u16,
    pub io_bytes: u32,
    pub device: u32,
    pub pid: i32,
    pub pad1: u32,
    pub flags: u64,
    /// For the server: the driver keeps it and does not look at it.
    pub mark: u64,
    pub uid: u32,
    pub gid: u32,
    pub reserved: [u64; 2],
}
const _: () = assert!(size_of::<Info>() == 64);

/// What the block layer is told of a device: only the first two groups.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Parameters {
    pub len: u32,
    /// Which groups are meant.
    pub groups: u32,
    pub attributes: u32,
    pub logical_shift: u8,
    pub physical_shift: u8,
    pub best_shift: u8,
    pub least_shift: u8,
    pub io_sectors_max: u32,
    pub chunk_sectors: u32,
    pub sectors: u64,
    pub boundary_mask: u64,
    pub discard_alignment: u32,
    pub discard_bytes_min: u32,
    pub discard_sectors_max: u32,
    pub zero_sectors_max: u32,
    pub discard_segments_max: u16,
    pub pad: u16,
}
/// Without what the compiler adds to its end.
pub const PARAMETERS_BYTES: usize = 60;
const _: () = assert!(std::mem::offset_of!(Parameters, pad) + 2 == PARAMETERS_BYTES);

pub const GROUP_BASIC: u32 = 1;
pub const GROUP_DISCARD: u32 = 2;
/// An attribute: it cannot be written.
pub const READ_ONLY: u32 = 1;

/// A request, in memory that the driver shares.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Description {
    /// The operation in the lowest byte.
    pub operation: u32,
    pub sectors: u32,
    pub first_sector: u64,
    pub address: u64,
}
const _: () = assert!(size_of::<Description>() == 24);

/// `UBLK_MAX_QUEUE_DEPTH`. In a device's file each queue has room for this many descriptions, rounded up to pages.
pub const MAX_QUEUE_DEPTH: usize = 4096;

pub const READ: u8 = 0;
pub const WRITE: u8 = 1;
pub const FLUSH: u8 = 2;
pub const DISCARD: u8 = 3;
pub const WRITE_ZEROES: u8 = 5;

/// The structure of a command on the control file.
pub fn control(device: u32, payload: (u64, u16), data: u64) -> [u8; 80] {
    let mut bytes = [0; 80];
    let (address, len) = payload;
    let parts: [&[u8]; 5] = [
        &device.to_ne_bytes(),
        &NO_QUEUE.to_ne_bytes(),
        &len.to_ne_bytes(),
        &address.to_ne_bytes(),
        &data.to_ne_bytes(),
    ];
    for (into, from) in bytes.iter_mut().zip(parts.concat()) {
        *into = from;
    }
    bytes
}

/// The structure of a command on a device's file.
pub fn io(queue: u16, tag: u16, result: i32, buffer: u64) -> [u8; IO_BYTES] {
    let mut bytes = [0; IO_BYTES];
    bytes[..2].copy_from_slice(&queue.to_ne_bytes());
    bytes[2..4].copy_from_slice(&tag.to_ne_bytes());
    bytes[4..8].copy_from_slice(&result.to_ne_bytes());
    bytes[8..].copy_from_slice(&buffer.to_ne_bytes());
    bytes
}
