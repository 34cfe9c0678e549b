//! A request of the machine's as virtio-blk lays it out: a header, data and a status byte, divided among buffers in any way.

use super::guest::Guest;
use super::ring::Segment;
use drystone::{IoBuf, Op};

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
/// Length of a disk's serial number.
pub const SERIAL_BYTES: usize = 20;

/// Takes the header off the buffers that are to be read: the request's kind, and its offset in bytes.
pub fn take_header(guest: &Guest, readable: &mut Vec<Segment>) -> Option<(u32, u64)> {
    let mut header = [0; 16];
    gather(guest, readable, &mut header)?;
    let mut left = header.len() as u32;
    readable.retain_mut(|segment| {
        let cut = left.min(segment.len);
        (segment.address, segment.len, left) =
            (segment.address + u64::from(cut), segment.len - cut, left - cut);
        segment.len > 0
    });
    let [k0, k1, k2, k3, _, _, _, _, sector @ ..] = header;
    Some((u32::from_le_bytes([k0, k1, k2, k3]), u64::from_le_bytes(sector).saturating_mul(SECTOR_BYTES)))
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

/// The buffer for an operation: the machine's own memory where it lies together, else one to copy.
fn buffer(guest: &Guest, segments: &[Segment]) -> Option<IoBuf> {
    let len: u64 = segments.iter().map(|segment| u64::from(segment.len)).sum();
    let together = segments.windows(2).all(|pair| {
        matches!(pair, [one, next] if one.address.checked_add(u64::from(one.len)) == Some(next.address))
    });
    let first = segments.first()?;
    match guest.at(first.address, len).filter(|_| together) {
        // SAFETY: mapped until the request, which has a share of the memory, has ended. If the machine changes it meanwhile,
        // checksums do not match, and the client library tries again with a copy.
        Some(at) => Some(unsafe { IoBuf::foreign(at, len as usize) }),
        None => IoBuf::heap(len as usize).ok(),
    }
}

/// The operation of a read, or the request's result where there is none.
pub fn read_op(guest: &Guest, offset: u64, into: &[Segment]) -> Result<Op, u8> {
    Ok(Op::Read { offset, buf: buffer(guest, into).ok_or(FAILED)? })
}

/// The same of a write.
pub fn write_op(guest: &Guest, offset: u64, from: &[Segment]) -> Result<Op, u8> {
    let mut buf = buffer(guest, from).ok_or(FAILED)?;
    if !buf.is_foreign() {
        buf.as_mut_slice().and_then(|into| gather(guest, from, into)).ok_or(FAILED)?;
    }
    Ok(Op::Write { offset, buf })
}

/// The same of one range to be discarded or zeroed.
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
