//! Which requests have no answer yet, in memory that QEMU keeps when this process dies. The layout is the protocol's, for queues
//! that are not packed ones: a header for each queue, and an entry for each place of its table.

use super::ring::Ring;
use super::{VhostError, failed};
use crate::memory::Mapping;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

const HEAD_BYTES: u64 = 16;
const ENTRY_BYTES: u64 = 16;
/// Places of the header's numbers: the version, how many entries there are, the last one answered, and how many were answered.
const VERSION: u64 = 8;
const ENTRIES: u64 = 10;
const LAST: u64 = 12;
const ANSWERED: u64 = 14;
/// Each queue's part begins at a multiple of this.
const ALIGN: u64 = 64;

/// Bytes for queues of a size.
fn bytes(queues: u16, size: u16) -> u64 {
    u64::from(queues) * part_bytes(size)
}

fn part_bytes(size: u16) -> u64 {
    (HEAD_BYTES + ENTRY_BYTES * u64::from(size)).next_multiple_of(ALIGN)
}

/// The memory of all queues.
pub struct Pending {
    mapping: Mapping,
    size: u16,
    /// Numbers requests in their order.
    count: u64,
}

impl Pending {
    /// New memory, as a file for QEMU, and its length.
    pub fn make(queues: u16, size: u16) -> Result<(File, u64), VhostError> {
        let made = memfd_create(c"pending", MemfdFlags::CLOEXEC).map_err(std::io::Error::from);
        let file = File::from(made.map_err(failed("make shared memory"))?);
        file.set_len(bytes(queues, size)).map_err(failed("make shared memory"))?;
        Ok((file, bytes(queues, size)))
    }

    /// The memory that QEMU gives back.
    pub fn open(file: &File, len: u64, queues: u16, size: u16) -> Result<Self, VhostError> {
        if len < bytes(queues, size) || size == 0 {
            return Err(VhostError::Protocol("too little memory for requests without an answer"));
        }
        let mapping = Mapping::writable(file, len as usize).map_err(failed("map shared memory"))?;
        Ok(Self { mapping, size, count: 0 })
    }

    fn short(&self, queue: u16, place: u64) -> Option<&AtomicU16> {
        let place = u64::from(queue) * part_bytes(self.size) + place;
        // SAFETY: within the mapping and aligned, as all places are even.
        self.mapping.at(place as usize, 2).map(|at| unsafe { AtomicU16::from_ptr(at.as_ptr().cast()) })
    }

    fn number(&self, queue: u16, head: u16) -> Option<&AtomicU64> {
        let place = u64::from(queue) * part_bytes(self.size) + HEAD_BYTES + ENTRY_BYTES * u64::from(head) + 8;
        // SAFETY: within the mapping and aligned to eight.
        self.mapping.at(place as usize, 8).map(|at| unsafe { AtomicU64::from_ptr(at.as_ptr().cast()) })
    }

    /// Whether a request has no answer. Only the lowest byte counts.
    fn is_open(&self, queue: u16, head: u16) -> Option<&AtomicU16> {
        self.short(queue, HEAD_BYTES + ENTRY_BYTES * u64::from(head))
    }

    /// Only the next process reads it, so stores need to keep their order and no more.
    fn store(number: Option<&AtomicU16>, value: u16) {
        if let Some(number) = number {
            number.store(value, Ordering::Release);
        }
    }

    /// Whether it has an entry for each of this ring's.
    pub fn fits(&self, ring: &Ring) -> bool {
        ring.size() <= self.size
    }

    /// Whether a queue has worked with this record, and so in this QEMU.
    pub fn knows(&self, queue: u16) -> bool {
        self.short(queue, VERSION).is_some_and(|version| version.load(Ordering::SeqCst) != 0)
    }

    /// A queue begins to work: its requests without an answer, in their order. `None` if it has not worked with this record before.
    pub fn resume(&mut self, queue: u16, ring: &Ring) -> Option<Vec<u16>> {
        let load = |number: Option<&AtomicU16>| number.map_or(0, |number| number.load(Ordering::SeqCst));
        if !self.knows(queue) {
            Self::store(self.short(queue, ENTRIES), self.size);
            Self::store(self.short(queue, ANSWERED), ring.used_index());
            Self::store(self.short(queue, VERSION), 1);
            return None;
        }
        if load(self.short(queue, ANSWERED)) != ring.used_index() {
            // The process died between an answer and this note of it.
            Self::store(self.is_open(queue, load(self.short(queue, LAST)) % self.size), 0);
            Self::store(self.short(queue, ANSWERED), ring.used_index());
        }
        let count = |head: u16| self.number(queue, head).map_or(0, |number| number.load(Ordering::SeqCst));
        let mut open: Vec<u16> =
            (0..self.size).filter(|head| load(self.is_open(queue, *head)) & 0xff != 0).collect();
        open.sort_by_key(|head| count(*head));
        self.count = self.count.max(open.last().map_or(0, |head| count(*head) + 1));
        Some(open)
    }

    /// A request has been taken.
    pub fn begin(&mut self, queue: u16, head: u16) {
        if let Some(number) = self.number(queue, head) {
            number.store(self.count, Ordering::Release);
        }
        self.count += 1;
        Self::store(self.is_open(queue, head), 1);
    }

    /// Its answer is about to be published.
    pub fn ending(&self, queue: u16, head: u16) {
        Self::store(self.short(queue, LAST), head);
    }

    /// Its answer has been published.
    pub fn ended(&self, queue: u16, head: u16, ring: &Ring) {
        Self::store(self.is_open(queue, head), 0);
        Self::store(self.short(queue, ANSWERED), ring.next_used);
    }
}
