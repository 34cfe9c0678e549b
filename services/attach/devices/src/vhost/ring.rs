//! A queue of the machine's: a table of buffers, a ring of those that it has made available, and one of those that were used.
//!
//! The machine runs on other processors, so the order of accesses matters:
//!
//! - A request's entries and data are read only after an acquire load of the available index.
//! - Its data, status and used entry are written, and its buffers read, before the release store of the used index.
//! - Each side stores its own word and then loads the other's, to decide on a kick or an interrupt. Only a full fence keeps a load
//!   behind a store. Without it both could see the old word, and the queue would stall.
//!
//! That word is a flag at the start of a ring, or with the *event index* a number at its end: the entry of the other side's ring
//! that is worth a signal. A flag is obeyed until its owner runs again and changes it, while an entry is passed only once.
//!
//! The used ring has both words, and the one that the machine does not read says whether the ring is *unclean*: whether a machine
//! that lost its service now could not continue in another QEMU. That one would begin at the used index, which is wrong while an
//! answer has overtaken a request. And its memory may be stale if a request was answered during the migration, since QEMU drops
//! the log of a lost connection. QEMU does copy the used ring once more, so the word always arrives.

use super::guest::Guest;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering, fence};
use virtio_bindings::virtio_ring::*;

/// Flags of an entry of the table.
const NEXT: u16 = VRING_DESC_F_NEXT as u16;
const WRITABLE: u16 = VRING_DESC_F_WRITE as u16;
const INDIRECT: u16 = VRING_DESC_F_INDIRECT as u16;
/// A flag of the available ring: the machine wants no interrupts. One of the used ring: we want no kicks.
const NO_INTERRUPT: u16 = VRING_AVAIL_F_NO_INTERRUPT as u16;
const NO_KICK: u16 = VRING_USED_F_NO_NOTIFY as u16;
/// As a flag, this is the one bit that a machine with the event index has to ignore.
const UNCLEAN: u16 = 1;
/// Bytes of an entry of the table, and of the used ring.
const ENTRY_BYTES: u64 = size_of::<vring_desc>() as u64;
const USED_BYTES: u64 = size_of::<vring_used_elem>() as u64;
/// Buffers of one request, as for QEMU's own disks. Some of Windows' drivers use more than they are told that they may.
const SEGMENTS_MAX: usize = 1024;

/// A buffer of the machine's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    pub address: u64,
    pub len: u32,
    /// For us to write to.
    pub writable: bool,
}

/// Where a ring's parts are for QEMU.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    pub table: u64,
    pub available: u64,
    pub used: u64,
    /// Where the used ring is for the machine, if writes to it are to be logged.
    pub log: Option<u64>,
}

/// How the two sides tell each other when they want a kick or an interrupt.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Suppression {
    #[default]
    Flags,
    EventIndex,
}

/// A ring that is at work.
pub struct Ring {
    /// Keeps the three parts mapped, also if QEMU takes their memory away before the last answer.
    guest: Rc<Guest>,
    size: u16,
    table: NonNull<u8>,
    available: NonNull<u8>,
    used: NonNull<u8>,
    log: Option<u64>,
    suppression: Suppression,
    /// The used index at the last decision on an interrupt. Without one, any entry may have gone without its interrupt.
    decided_used: Option<u16>,
    /// What its spare word says.
    is_unclean: bool,
    /// The next entry of either ring.
    pub next_available: u16,
    pub next_used: u16,
}

impl Ring {
    /// A ring at these addresses; `None` when they are not in the machine's memory, or not aligned.
    pub fn new(guest: &Rc<Guest>, size: u16, at: Addresses, suppression: Suppression) -> Option<Self> {
        let entries = u64::from(size);
        let aligned = at.table.is_multiple_of(ENTRY_BYTES)
            && at.available.is_multiple_of(2)
            && at.used.is_multiple_of(4)
            && size.is_power_of_two();
        let mut ring = Self {
            guest: guest.clone(),
            size,
            table: guest.at_user(at.table, entries * ENTRY_BYTES)?,
            available: guest.at_user(at.available, 6 + 2 * entries)?,
            used: guest.at_user(at.used, 6 + USED_BYTES * entries)?,
            log: at.log,
            suppression,
            decided_used: None,
            is_unclean: false,
            next_available: 0,
            next_used: 0,
        };
        if !aligned {
            return None;
        }

        let spare_word = Self::number(ring.used, ring.spare_place() as usize);
        ring.is_unclean = spare_word.load(Ordering::Relaxed) == UNCLEAN;
        Some(ring)
    }

    /// The same ring after a change of the memory or of its addresses, if it is there.
    pub fn moved(&self, guest: &Rc<Guest>, at: Addresses) -> Option<Self> {
        let ring = Self::new(guest, self.size, at, self.suppression)?;
        Some(Self { next_available: self.next_available, next_used: self.next_used, ..ring })
    }

    /// The number of its entries.
    pub fn size(&self) -> u16 {
        self.size
    }

    /// A number of one of the rings, by its place in bytes.
    fn number(ring: NonNull<u8>, place: usize) -> &'static AtomicU16 {
        // SAFETY: within the memory that `new` has looked up, and aligned. It outlives every use, which this file ends at once.
        unsafe { AtomicU16::from_ptr(ring.add(place).as_ptr().cast()) }
    }

    /// How many requests have been answered, as the machine sees it.
    pub fn used_index(&self) -> u16 {
        Self::number(self.used, 2).load(Ordering::Acquire)
    }

    /// How many requests the machine has offered.
    pub fn available_index(&self) -> u16 {
        Self::number(self.available, 2).load(Ordering::Acquire)
    }

    /// Where the event index is in the used ring.
    fn event_place(&self) -> u64 {
        4 + USED_BYTES * u64::from(self.size)
    }

    fn spare_place(&self) -> u64 {
        match self.suppression {
            Suppression::Flags => self.event_place(),
            Suppression::EventIndex => 0,
        }
    }

    pub fn is_unclean(&self) -> bool {
        self.is_unclean
    }

    pub fn set_unclean(&mut self, is_unclean: bool) {
        self.is_unclean = is_unclean;
        self.store_used(self.spare_place(), if is_unclean { UNCLEAN } else { 0 });
    }

    /// Whether all that was taken is answered, and no migration depends on the log.
    fn is_settled(&self) -> bool {
        self.next_used == self.next_available && !self.guest.log.is_wanted()
    }

    /// Notes that an unclean ring has become clean, if it has.
    pub fn clean_up(&mut self) {
        if self.is_unclean && self.is_settled() {
            self.set_unclean(false);
        }
    }

    /// Whether a request can be taken. No more are without an answer than the ring has entries, whatever the machine offers.
    pub fn has_more(&self) -> bool {
        self.next_available.wrapping_sub(self.next_used) < self.size
            && self.available_index() != self.next_available
    }

    /// The first buffer of the next request, by its place in the table. The request stays in the ring until `take`.
    pub fn peek(&self) -> Option<u16> {
        let place = 4 + 2 * usize::from(self.next_available % self.size);
        self.has_more().then(|| Self::number(self.available, place).load(Ordering::Relaxed))
    }

    /// Takes the request that `peek` has shown.
    pub fn take(&mut self) {
        self.next_available = self.next_available.wrapping_add(1);
    }

    /// Asks for a kick with the next request. True when something has come before the machine could know.
    pub fn enable_kicks(&self) -> bool {
        match self.suppression {
            Suppression::Flags => self.store_used(0, 0),
            Suppression::EventIndex => self.store_used(self.event_place(), self.next_available),
        }
        fence(Ordering::SeqCst);
        self.has_more()
    }

    /// Spares the machine its kicks, after a request has come. That request has passed the event index already.
    pub fn disable_kicks(&self) {
        if self.suppression == Suppression::Flags {
            self.store_used(0, NO_KICK);
        }
    }

    /// Whether the machine wants an interrupt for what was published since the last call.
    pub fn decide_interrupt(&mut self) -> bool {
        fence(Ordering::SeqCst);
        if self.suppression == Suppression::Flags {
            return Self::number(self.available, 0).load(Ordering::Relaxed) & NO_INTERRUPT == 0;
        }

        let event = Self::number(self.available, 4 + 2 * usize::from(self.size)).load(Ordering::Relaxed);
        let first = self.decided_used.replace(self.next_used);
        first.is_none_or(|first| event.wrapping_sub(first) < self.next_used.wrapping_sub(first))
    }

    /// Changes a number of the used ring, behind all that was written before.
    fn store_used(&self, place: u64, value: u16) {
        Self::number(self.used, place as usize).store(value, Ordering::Release);
        self.mark_used(place, 2);
    }

    fn mark_used(&self, place: u64, len: u64) {
        if let Some(log) = self.log {
            self.guest.log.mark(log.saturating_add(place), len);
        }
    }

    /// Writes an answer, which the machine sees with `publish`.
    pub fn put(&mut self, head: u16, written: u32) {
        let place = 4 + USED_BYTES * u64::from(self.next_used % self.size);
        let entry = u64::from(head) | u64::from(written) << 32;
        // SAFETY: an entry of the used ring; two numbers of 32 bits, aligned to those.
        unsafe { self.used.add(place as usize).as_ptr().cast::<u64>().write_unaligned(entry.to_le()) };
        self.next_used = self.next_used.wrapping_add(1);
        self.mark_used(place, USED_BYTES);
    }

    /// Shows the machine what was answered.
    pub fn publish(&mut self) {
        if !self.is_unclean && !self.is_settled() {
            self.set_unclean(true);
        }
        self.store_used(2, self.next_used);
        self.clean_up();
    }

    /// Visits the buffers of a request. `None` when its chain leaves its table or the memory, or is too long.
    pub fn segments(&self, guest: &Guest, head: u16, mut visit: impl FnMut(Segment)) -> Option<()> {
        let mut indirect_table = None;
        let mut entries = u64::from(self.size);
        let mut at = u64::from(head);

        // One step may lead to an indirect table instead of a buffer.
        for _ in 0..=SEGMENTS_MAX {
            if at >= entries {
                return None;
            }
            let entry = match indirect_table {
                None => self.entry(at),
                Some(table) => {
                    let mut entry = [0; ENTRY_BYTES as usize];
                    guest.read(table + at * ENTRY_BYTES, &mut entry).then_some(entry)?
                }
            };

            let [a, b, c, d, e, f, g, h, l0, l1, l2, l3, f0, f1, n0, n1] = entry;
            let address = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
            let len = u32::from_le_bytes([l0, l1, l2, l3]);
            let flags = u16::from_le_bytes([f0, f1]);
            address.checked_add(len.into())?;

            // Like QEMU's own disks, this ignores the other flags of an entry that names a table, and this flag within a table.
            if flags & INDIRECT != 0 && indirect_table.is_none() {
                if !u64::from(len).is_multiple_of(ENTRY_BYTES) {
                    return None;
                }
                indirect_table = Some(address);
                entries = u64::from(len) / ENTRY_BYTES;
                at = 0;
                continue;
            }

            visit(Segment { address, len, writable: flags & WRITABLE != 0 });
            if flags & NEXT == 0 {
                return Some(());
            }
            at = u64::from(u16::from_le_bytes([n0, n1]));
        }
        None
    }

    fn entry(&self, at: u64) -> [u8; ENTRY_BYTES as usize] {
        // SAFETY: `at` is below the table's size, which `segments` sees to.
        unsafe {
            self.table.add((at * ENTRY_BYTES) as usize).cast::<[u8; ENTRY_BYTES as usize]>().read_volatile()
        }
    }
}

#[cfg(test)]
mod tests;
