//! A request of the machine's as virtio-blk lays it out: a header, data and a status byte, divided among buffers in any way.

use super::bounce::BouncePool;
use super::guest::Guest;
use super::ring::Segment;
use drystone::{BLOCK_BYTES, IoBuf, Op};
use std::ptr::NonNull;

/// Kinds of requests.
pub const READ: u32 = 0;
pub const WRITE: u32 = 1;
pub const FLUSH: u32 = 4;
pub const IDENTITY: u32 = 8;
pub const DISCARD: u32 = 11;
pub const WRITE_ZEROES: u32 = 13;
/// Their results.
pub const DONE: u8 = 0;
pub const FAILED: u8 = 1;
pub const UNSUPPORTED: u8 = 2;
/// The one flag of a range, for write-zeroes only: its space may be freed.
const UNMAP: u32 = 1;
/// The unit of offsets.
pub const SECTOR_BYTES: u64 = 512;
/// The longest read or write, as for QEMU's own disks. UEFI reads a file at once, whatever it is told.
pub const REQUEST_BYTES_MAX: u64 = i32::MAX as u64;

/// Takes the header off the buffers that are to be read: the request's kind, and its offset in bytes.
pub fn take_header(guest: &Guest, readable: &mut Vec<Segment>) -> Option<(u32, u64)> {
    let mut header = [0; 16];
    gather(guest, readable, &mut header)?;
    narrow(readable, header.len() as u64, u64::MAX);

    let [k0, k1, k2, k3, _, _, _, _, sector @ ..] = header;
    Some((u32::from_le_bytes([k0, k1, k2, k3]), u64::from_le_bytes(sector).saturating_mul(SECTOR_BYTES)))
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
    pub fn data_op(&mut self, guest: &Guest, pool: &mut BouncePool, kind: u32, offset: u64) -> Option<Op> {
        let segments = if kind == READ { &self.writable } else { &self.readable };
        let len = bytes_of(segments);
        let together = segments.windows(2).all(|pair| {
            matches!(pair, [one, next] if one.address.checked_add(u64::from(one.len)) == Some(next.address))
        });

        let op = |buf| if kind == READ { Op::Read { offset, buf } } else { Op::Write { offset, buf } };

        let start = match guest.at(segments.first()?.address, len).filter(|_| together) {
            Some(start) => start,
            None if offset.is_multiple_of(BLOCK_BYTES as u64)
                && list_blocks(guest, segments, &mut self.blocks) =>
            {
                // SAFETY: as below, and the request keeps the table too.
                return Some(op(unsafe { IoBuf::scattered(&self.blocks) }));
            }
            None => {
                let bounce = self.bounce.insert(pool.take(len as usize)?);
                if kind == WRITE {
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
        for segment in &self.writable {
            guest.mark(segment.address, segment.len.into());
        }
        true
    }
}

/// Fills `blocks` with those of the segments. False if they cannot be used in place.
fn list_blocks(guest: &Guest, segments: &[Segment], blocks: &mut Vec<NonNull<u8>>) -> bool {
    // Windows reads what it does not need into one dummy page, where no checksum could be verified.
    blocks.clear();
    blocks.extend(
        segments.iter().filter(|segment| segment.writable).filter_map(|segment| guest.at(segment.address, 1)),
    );
    blocks.sort_unstable();
    if blocks.windows(2).any(|pair| pair[0] == pair[1]) {
        return false;
    }

    blocks.clear();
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

/// The operation for one range to be discarded or zeroed, or the request's result where there is none.
pub fn zero_op(guest: &Guest, kind: u32, from: &[Segment]) -> Result<Op, u8> {
    let mut range = [0; 16];
    let is_one = from.iter().map(|segment| segment.len as usize).sum::<usize>() == range.len();
    gather(guest, from, &mut range).filter(|()| is_one).ok_or(FAILED)?;
    let [s0, s1, s2, s3, s4, s5, s6, s7, n0, n1, n2, n3, flags @ ..] = range;
    let offset = u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]).saturating_mul(SECTOR_BYTES);
    let len = u64::from(u32::from_le_bytes([n0, n1, n2, n3])) * SECTOR_BYTES;
    match (kind, u32::from_le_bytes(flags)) {
        (DISCARD, 0) => Ok(Op::Discard { offset, len }),
        (WRITE_ZEROES, 0 | UNMAP) => Ok(Op::WriteZeroes { offset, len }),
        _ => Err(UNSUPPORTED),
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
