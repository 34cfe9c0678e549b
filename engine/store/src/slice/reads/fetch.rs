//! The device reads of the reads of one turn.
//!
//! A read has a *part* for each run of neighbouring blocks. Parts are sorted by address, and those that lie close together are
//! one device read, whichever reads they belong to. The device puts each where its read wants it, so nothing is copied.

use reactor::invariant::OrBug;
use reactor::{DiskError, DiskOp, Env, IOV_MAX, IoBuf, Token};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

use crate::page::BlockRef;
use crate::slice::device::queue::OpKind;
use crate::slice::moves::write_back::NEAR_BLOCKS;
use crate::slice::store::SliceStore;

/// Blocks that are read and thrown away to save a device read: each costs about a fifth of one. Commit blocks between the data
/// of small writes are such gaps.
pub(crate) const GAP_BLOCKS_MAX: u64 = 2;
/// Blocks of one device read: an object that was written block by block, with its commit blocks.
const JOINED_BLOCKS_MAX: u64 = 2 * OBJECT_BLOCKS as u64;

/// Blocks `at .. at + len` of a read's output, and where they are.
#[derive(Clone, Copy)]
struct ReadPart {
    addr: u64,
    read: u32,
    at: u8,
    len: u8,
}

impl ReadPart {
    fn end(&self) -> u64 {
        self.addr + u64::from(self.len)
    }
}

/// Parts that are in one device read.
#[derive(Default)]
struct JoinedRead {
    parts: Vec<ReadPart>,
    /// Kept for reuse while it is not in flight.
    bufs: Vec<IoBuf>,
}

#[derive(Default)]
pub(crate) struct Fetches {
    /// Not submitted yet.
    parts: Vec<ReadPart>,
    joined: Vec<JoinedRead>,
    free: Vec<u32>,
    /// Where all gaps are read to.
    gap: Option<IoBuf>,
}

impl Fetches {
    /// Adds the parts of a read, and fills what is unwritten with zeroes. Returns how many they are.
    pub(crate) fn add(&mut self, read: u32, blocks: &[BlockRef], data: &mut IoBuf) -> u8 {
        let mut at = 0;
        let mut parts = 0;
        for run in blocks.chunk_by(|a, b| if a.addr == 0 { b.addr == 0 } else { b.addr == a.addr + 1 }) {
            let addr = run.first().map_or(0, |block| block.addr);
            let len = run.len();
            if addr != 0 {
                self.parts.push(ReadPart { addr, read, at: at as u8, len: len as u8 });
                parts += 1;
            } else if let Some(bytes) = data.as_mut_slice() {
                bytes.get_mut(at * BLOCK_BYTES..(at + len) * BLOCK_BYTES).unwrap_or_default().fill(0);
            }
            at += len;
        }
        parts
    }

    /// Takes an entry of `joined` for a device read.
    fn take_joined(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.joined.push(JoinedRead::default());
            self.joined.len() as u32 - 1
        })
    }

    /// Makes sure that gaps of this many blocks can be read. That number grows if a slice gets its front after it has read.
    fn reserve_gap(&mut self, blocks: u64) {
        let bytes = blocks as usize * BLOCK_BYTES;
        if self.gap.as_ref().is_none_or(|gap| gap.len() < bytes) {
            self.gap = IoBuf::heap(bytes).ok();
        }
    }

    /// Drops the parts that are not submitted yet, as their reads have ended.
    pub(crate) fn forget(&mut self) {
        self.parts.clear();
    }
}

/// How many of these parts, sorted, go with the first one. A whole object is worth a device read of its own, but not on a hard
/// disk, which has the blocks from `hard_disk_start` on.
fn joinable(parts: &[ReadPart], hard_disk_start: u64) -> usize {
    let start = parts.first().map_or(0, |part| part.addr);
    let joins = |(a, b): &(&ReadPart, &ReadPart)| {
        let gap = b.addr.wrapping_sub(a.end());
        if start >= hard_disk_start {
            return gap <= NEAR_BLOCKS && b.end() - start <= IOV_MAX as u64;
        }

        gap <= GAP_BLOCKS_MAX
            && b.end() - start <= JOINED_BLOCKS_MAX
            && usize::from(a.len.max(b.len)) < OBJECT_BLOCKS
    };
    1 + parts.iter().zip(parts.iter().skip(1)).take_while(joins).count()
}

impl SliceStore {
    /// Gives the device all parts that were added.
    #[inline]
    pub(crate) fn submit_parts(&mut self, env: &mut dyn Env) {
        if self.reads.fetches.parts.is_empty() {
            return;
        }

        let mut parts = std::mem::take(&mut self.reads.fetches.parts);
        parts.sort_unstable_by_key(|part| part.addr);
        let mut rest = parts.as_slice();
        let hard_disk_start = match self.space.front() {
            0 => u64::MAX,
            front if self.device.is_pair() => front,
            _ => 0,
        };

        while let Some((these, behind)) = rest.split_at_checked(joinable(rest, hard_disk_start)) {
            self.submit_together(env, these);
            rest = behind;
        }

        parts.clear();
        self.reads.fetches.parts = parts;
    }

    fn submit_together(&mut self, env: &mut dyn Env, parts: &[ReadPart]) {
        let Some(first) = parts.first().or_bug() else { return };
        let offset = self.device.offset_of(first.addr);
        let is_all =
            |data: &mut IoBuf| parts.len() == 1 && data.len() == usize::from(first.len) * BLOCK_BYTES;
        if let Some(buf) = self.reads.data(first.read).and_then(|data| data.take_if(is_all)) {
            return self.submit(env, OpKind::Read { read: first.read }, DiskOp::Read { offset, buf });
        }

        if parts.len() > 1 {
            self.reads.fetches.reserve_gap(if self.is_on_hard_disk() { NEAR_BLOCKS } else { GAP_BLOCKS_MAX });
        }

        let id = self.reads.fetches.take_joined();
        let Fetches { joined, gap, .. } = &mut self.reads.fetches;
        let Some(joined) = joined.get_mut(id as usize).or_bug() else { return };
        let mut bufs = std::mem::take(&mut joined.bufs);
        let mut end = first.addr;
        for part in parts {
            if part.addr > end {
                bufs.extend(gap.as_ref().map(|gap| gap.slice(0, (part.addr - end) as usize * BLOCK_BYTES)));
            }

            let from = usize::from(part.at) * BLOCK_BYTES;
            let len = usize::from(part.len) * BLOCK_BYTES;
            let data = self.reads.table.get(part.read as usize).and_then(|read| read.data.as_ref());
            bufs.extend(data.map(|data| data.slice(from, len)));
            end = part.end();
        }

        joined.parts.extend_from_slice(parts);
        self.submit(env, OpKind::Parts { joined: id }, DiskOp::ReadParts { offset, bufs });
    }

    /// A device read of parts has ended. When it has failed, each part is read by itself: one bad sector fails one read.
    pub(crate) fn parts_read(
        &mut self,
        env: &mut dyn Env,
        id: u32,
        mut bufs: Vec<IoBuf>,
        result: Result<(), DiskError>,
    ) {
        bufs.clear();
        let Some(JoinedRead { mut parts, .. }) =
            self.reads.fetches.joined.get_mut(id as usize).or_bug().map(std::mem::take)
        else {
            return;
        };

        let again = result.is_err() && parts.len() > 1;
        for part in parts.drain(..) {
            if again {
                self.submit_together(env, &[part]);
            } else {
                self.part_read(env, part.read, result);
            }
        }

        if let Some(joined) = self.reads.fetches.joined.get_mut(id as usize).or_bug() {
            *joined = JoinedRead { parts, bufs };
            self.reads.fetches.free.push(id);
        }
    }

    /// The ticket of the read that a device operation is all of, when that one is the next to be handled soon; what
    /// it needs is prefetched.
    #[inline]
    pub fn coming(&self, token: Token) -> Option<u64> {
        let OpKind::Read { read } = self.device.kind_of(token)? else { return None };
        self.reads.coming(read)
    }
}
