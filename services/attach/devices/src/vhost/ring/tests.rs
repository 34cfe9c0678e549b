//! The event index, seen from a machine. The service's tick would hide a lost kick from tests of whole processes.

use super::*;
use crate::vhost::guest::Region;
use crate::vhost::log::Bitmap;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::os::unix::fs::FileExt;
use vhost::vhost_user::message::VhostUserMemoryRegion;

const SIZE: u16 = 8;
const PAGE: u64 = 4096;
const AVAILABLE: u64 = PAGE;
/// Its event index is alone on the next page.
const USED: u64 = 3 * PAGE - (4 + USED_BYTES * SIZE as u64);
const USED_EVENT: u64 = AVAILABLE + 4 + 2 * SIZE as u64;
const AVAILABLE_EVENT: u64 = 3 * PAGE;
/// Shortly before the indices wrap.
const START: u16 = u16::MAX - 2;

fn file_of(len: u64) -> File {
    let file = File::from(memfd_create("machine", MemfdFlags::CLOEXEC).unwrap());
    file.set_len(len).unwrap();
    file
}

struct Machine {
    guest: Rc<Guest>,
    ring: Ring,
}

impl Machine {
    fn new() -> Self {
        let region = VhostUserMemoryRegion::new(0, 4 * PAGE, 0, 0);
        let mut guest = Guest::default();
        guest.add(Region::map(&region, &file_of(4 * PAGE)).unwrap()).unwrap();

        let guest = Rc::new(guest);
        let at = Addresses { table: 0, available: AVAILABLE, used: USED, log: Some(USED) };
        let mut ring = Ring::new(&guest, SIZE, at, Suppression::EventIndex).unwrap();
        ring.next_available = START;
        ring.next_used = START;
        let machine = Self { guest, ring };
        machine.set(AVAILABLE + 2, START);
        machine
    }

    fn get(&self, address: u64) -> u16 {
        let mut number = [0; 2];
        assert!(self.guest.read(address, &mut number));
        u16::from_le_bytes(number)
    }

    fn set(&self, address: u64, number: u16) {
        assert!(self.guest.write(address, &number.to_le_bytes()));
    }

    /// Offers one request, and says whether that needs a kick.
    fn offer(&self) -> bool {
        let entry = self.get(AVAILABLE + 2);
        self.set(AVAILABLE + 2, entry.wrapping_add(1));
        self.get(AVAILABLE_EVENT) == entry
    }

    fn take(&mut self) {
        assert!(self.ring.peek().is_some());
        self.ring.take();
    }

    /// Has this many requests answered at once, and says whether an interrupt follows.
    fn answer(&mut self, count: u16) -> bool {
        for _ in 0..count {
            self.ring.put(0, 0);
            self.ring.publish();
        }
        self.ring.decide_interrupt()
    }
}

#[test]
fn only_the_first_request_after_each_sleep_needs_a_kick() {
    let mut machine = Machine::new();
    for _ in 0..3 {
        assert!(!machine.ring.enable_kicks());
        assert_eq!([machine.offer(), machine.offer()], [true, false]);
        machine.ring.disable_kicks();
        assert_eq!(machine.get(USED), 0, "the flags stay clear");

        machine.take();
        assert!(machine.ring.enable_kicks(), "a request has come without a kick");
        machine.take();
    }
}

#[test]
fn an_interrupt_follows_the_batch_with_the_entry_that_was_asked_for() {
    let batches = [2, 0, 3, 1];
    for (ahead, expected) in [(0, Some(0)), (1, Some(0)), (2, Some(2)), (4, Some(2)), (5, Some(3)), (6, None)]
    {
        let mut machine = Machine::new();
        machine.ring.decide_interrupt();
        machine.set(AVAILABLE, NO_INTERRUPT);
        machine.set(USED_EVENT, START.wrapping_add(ahead));

        let interrupted: Vec<usize> =
            (0..batches.len()).filter(|nth| machine.answer(batches[*nth])).collect();
        assert_eq!(interrupted, Vec::from_iter(expected), "{ahead} entries ahead");
    }
}

#[test]
fn a_new_ring_makes_up_for_an_interrupt_that_a_dead_service_owed() {
    let mut machine = Machine::new();
    machine.set(USED_EVENT, START - 1);
    assert_eq!([machine.answer(0), machine.answer(1)], [true, false]);
}

#[test]
fn a_migration_learns_that_the_event_index_was_written() {
    let machine = Machine::new();
    let log = file_of(1);
    machine.guest.log.replace(Bitmap::map(&log, 0, 1).unwrap());
    machine.guest.log.set_wanted(true);
    machine.ring.enable_kicks();

    let mut pages = [0];
    log.read_exact_at(&mut pages, 0).unwrap();
    assert_eq!(pages, [1 << (AVAILABLE_EVENT / PAGE)]);
}
