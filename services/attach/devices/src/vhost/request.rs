//! A request of the machine's as virtio-blk lays it out: a header, data and a status byte, divided among buffers in any way.

use super::bounce::BouncePool;
use super::guest::Guest;
use super::ring::Segment;
use drystone::{BLOCK_BYTES, IoBuf, Op};
use std::ptr::NonNull;
use virtio_bindings::virtio_blk::*;

/// The unit of offsets.
pub const SECTOR_BYTES: u64 = 512;
/// The longest request, as for QEMU's own disks. UEFI reads a file at once, whatever it is told.
pub const REQUEST_BYTES_MAX: u64 = i32::MAX as u64;
/// Entries that each list of a request keeps for the next one. Linux's requests need no more.
const SEGMENTS_KEPT: usize = 256;
const BLOCKS_KEPT: usize = 1024;

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Read,
    Write,
    Flush,
    Identity,
    Discard,
    WriteZeroes,
    Unknown,
}

impl Kind {
    /// Like QEMU's own disks, this ignores the flag for barriers, and the bit for the direction where that means nothing.
    fn of(number: u32) -> Self {
        match number & !VIRTIO_BLK_T_BARRIER {
            VIRTIO_BLK_T_IN => Self::Read,
            VIRTIO_BLK_T_OUT => Self::Write,
            VIRTIO_BLK_T_DISCARD => Self::Discard,
            VIRTIO_BLK_T_WRITE_ZEROES => Self::WriteZeroes,
            other => match other & !VIRTIO_BLK_T_OUT {
                VIRTIO_BLK_T_FLUSH => Self::Flush,
                VIRTIO_BLK_T_GET_ID => Self::Identity,
                _ => Self::Unknown,
            },
        }
    }
}

/// A request's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Status {
    Done = VIRTIO_BLK_S_OK as u8,
    Failed = VIRTIO_BLK_S_IOERR as u8,
    Unsupported = VIRTIO_BLK_S_UNSUPP as u8,
}

/// Takes the header off the buffers that are to be read: the request's kind, and its offset in bytes.
pub fn take_header(guest: &Guest, readable: &mut Vec<Segment>) -> Option<(Kind, u64)> {
    let mut header = [0; size_of::<virtio_blk_outhdr>()];
    gather(guest, readable, &mut header)?;
    narrow(readable, header.len() as u64, u64::MAX);

    let [k0, k1, k2, k3, _, _, _, _, sector @ ..] = header;
    let kind = Kind::of(u32::from_le_bytes([k0, k1, k2, k3]));
    Some((kind, u64::from_le_bytes(sector).saturating_mul(SECTOR_BYTES)))
}

/// Drops the first bytes of these buffers, and all but `kept_bytes` of the rest.
pub fn narrow(segments: &mut Vec<Segment>, mut skipped_bytes: u64, mut kept_bytes: u64) {
    segments.retain_mut(|segment| {
        let skipped = skipped_bytes.min(segment.len.into());
        let kept = kept_bytes.min(u64::from(segment.len) - skipped);
        skipped_bytes -= skipped;
        kept_bytes -= kept;

        segment.address += skipped;
        segment.len = kept as u32;
        kept > 0
    });
}

/// Takes the status byte off the buffers that are to be written, and says where it is.
pub fn take_status(writable: &mut Vec<Segment>) -> Option<u64> {
    writable.retain(|segment| segment.len > 0);
    let last = writable.last_mut()?;
    last.len -= 1;
    let at = last.address + u64::from(last.len);
    writable.pop_if(|last| last.len == 0);
    Some(at)
}

/// The buffers of a request. Its lists keep their memory for the next one.
#[derive(Default)]
pub struct Buffers {
    pub readable: Vec<Segment>,
    pub writable: Vec<Segment>,
    /// Room to look for writable buffers that overlap.
    sorted: Vec<Segment>,
    /// The table of a scattered buffer. It must not change until the operation has ended.
    blocks: Vec<NonNull<u8>>,
    /// Stands in for scattered memory that is not in whole blocks. It must be kept as long.
    pub bounce: Option<IoBuf>,
}

/// Bytes of these buffers together.
pub fn bytes_of(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| u64::from(segment.len)).sum()
}

impl Buffers {
    /// The operation of a read or write, on the machine's own memory if that lies together or in whole blocks.
    pub fn data_op(&mut self, guest: &Guest, pool: &mut BouncePool, kind: Kind, offset: u64) -> Option<Op> {
        let segments = if kind == Kind::Read { &self.writable } else { &self.readable };
        let len = bytes_of(segments);
        let together = segments.windows(2).all(|pair| {
            matches!(pair, [one, next] if one.address.checked_add(u64::from(one.len)) == Some(next.address))
        });

        let op = |buf| if kind == Kind::Read { Op::Read { offset, buf } } else { Op::Write { offset, buf } };

        let start = match guest.at(segments.first()?.address, len).filter(|_| together) {
            Some(start) => start,
            None if offset.is_multiple_of(BLOCK_BYTES as u64)
                && (kind == Kind::Write || are_disjoint(segments, &mut self.sorted))
                && list_blocks(guest, segments, &mut self.blocks) =>
            {
                // SAFETY: as below, and the request keeps the table too.
                return Some(op(unsafe { IoBuf::scattered(&self.blocks) }));
            }
            None => {
                let bounce = self.bounce.insert(pool.take(len as usize)?);
                if kind == Kind::Write {
                    gather(guest, segments, bounce.as_mut_slice()?.get_mut(..len as usize)?)?;
                }
                NonNull::new(bounce.as_ptr())?
            }
        };

        // SAFETY: the request keeps the bounce buffer, and a share of the machine's memory, until it has ended. If the machine
        // changes its memory meanwhile, checksums do not match, and the client library tries again with a copy.
        Some(op(unsafe { IoBuf::foreign(start, len as usize) }))
    }

    /// Completes a read that has succeeded. False when a buffer is not in the machine's memory.
    pub fn deliver(&self, guest: &Guest) -> bool {
        if let Some(bounce) = &self.bounce {
            return scatter(guest, &self.writable, bounce.as_slice());
        }
        self.mark_written(guest);
        true
    }

    /// Logs the buffers of a read.
    pub fn mark_written(&self, guest: &Guest) {
        for segment in &self.writable {
            guest.log.mark(segment.address, segment.len.into());
        }
    }

    /// Readies it for the next request.
    pub fn clear(&mut self, pool: &mut BouncePool) {
        if let Some(bounce) = self.bounce.take() {
            pool.give(bounce);
        }

        for list in [&mut self.readable, &mut self.writable, &mut self.sorted] {
            list.clear();
            list.shrink_to(SEGMENTS_KEPT);
        }
        self.blocks.clear();
        self.blocks.shrink_to(BLOCKS_KEPT);
    }
}

/// Windows reads what it does not need into one dummy page, where no checksum could be verified.
fn are_disjoint(segments: &[Segment], sorted: &mut Vec<Segment>) -> bool {
    sorted.extend_from_slice(segments);
    sorted.sort_unstable_by_key(|segment| segment.address);
    sorted.array_windows().all(|[one, next]| one.address + u64::from(one.len) <= next.address)
}

/// Fills `blocks` with those of the segments. False if they cannot be used in place.
fn list_blocks(guest: &Guest, segments: &[Segment], blocks: &mut Vec<NonNull<u8>>) -> bool {
    for segment in segments {
        let len = segment.len as usize;
        let Some(start) = guest.at(segment.address, len as u64) else { return false };
        if !len.is_multiple_of(BLOCK_BYTES) {
            return false;
        }

        // SAFETY: the offsets are within the range that was looked up.
        blocks.extend((0..len).step_by(BLOCK_BYTES).map(|offset| unsafe { start.add(offset) }));
    }
    true
}

/// What is to be discarded or zeroed.
#[derive(Clone, Copy)]
pub struct ZeroRange {
    pub offset: u64,
    pub len: u64,
    flags: u32,
}

impl ZeroRange {
    /// The one range that a request may have. The error is the request's result.
    pub fn read(guest: &Guest, from: &[Segment]) -> Result<Self, Status> {
        let mut range = [0; size_of::<virtio_blk_discard_write_zeroes>()];
        if bytes_of(from) > range.len() as u64 {
            return Err(Status::Unsupported);
        }
        gather(guest, from, &mut range).ok_or(Status::Failed)?;

        let [sector @ .., n0, n1, n2, n3, f0, f1, f2, f3] = range;
        Ok(Self {
            offset: u64::from_le_bytes(sector).saturating_mul(SECTOR_BYTES),
            len: u64::from(u32::from_le_bytes([n0, n1, n2, n3])) * SECTOR_BYTES,
            flags: u32::from_le_bytes([f0, f1, f2, f3]),
        })
    }

    /// There is one flag, for write-zeroes only. It allows the space to be freed, which always happens.
    pub fn has_known_flags(&self, kind: Kind) -> bool {
        self.flags == 0 || kind == Kind::WriteZeroes && self.flags == VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP
    }
}

/// Fills `into` from the machine's buffers, one after the other. `None` when they are too short, or not in its memory.
fn gather(guest: &Guest, from: &[Segment], mut into: &mut [u8]) -> Option<()> {
    for segment in from {
        let (part, rest) = into.split_at_mut(into.len().min(segment.len as usize));
        guest.read(segment.address, part).then_some(())?;
        into = rest;
    }
    into.is_empty().then_some(())
}

/// Copies to the machine's buffers, one after the other. False when one is not in its memory.
pub fn scatter(guest: &Guest, into: &[Segment], mut from: &[u8]) -> bool {
    into.iter().all(|segment| {
        let (part, rest) = from.split_at(from.len().min(segment.len as usize));
        from = rest;
        guest.write(segment.address, part)
    })
}
