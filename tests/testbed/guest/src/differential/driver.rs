//! A driver for virtio-blk on PCI, by the legacy interface or the modern one. It does the same on both machines.

use super::qemu::{MIB, Qemu};
use super::requests::{Buffer, Chain, Request};
use crate::error::GuestError;
use fastrand::Rng;
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_WRITE_ZEROES};
use virtio_bindings::virtio_config::*;
use virtio_bindings::virtio_ring::*;

/// The disk's queues, and the entries that each may have.
pub const QUEUES: u16 = 8;
pub const ENTRIES_MAX: u16 = 1024;
/// Where the rings lie. They differ between two disks, which answer in different orders.
pub const RINGS_START: u64 = MIB;
pub const RINGS_END: u64 = 2 * MIB;
const RING_BYTES: u64 = 32 << 10;
const PAGE_BYTES: u64 = 4096;
const ENTRY_BYTES: u64 = size_of::<vring_desc>() as u64;
const USED_BYTES: u64 = size_of::<vring_used_elem>() as u64;

/// The first free slot, and where the two interfaces are put.
const PCI_SLOT: u64 = 2;
const PORTS: u64 = 0xc000;
const REGISTERS: u64 = 0xe000_0000;
/// The bits below this are the same on both interfaces.
const FIRST_TRANSPORT_FEATURE: u32 = 30;
const NEEDED_FEATURES: u64 =
    1 << VIRTIO_BLK_F_MQ | 1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES;

mod pci {
    pub const COMMAND: u64 = 0x04;
    pub const LEGACY_BAR: u64 = 0x10;
    pub const MODERN_BAR: u64 = 0x20;
    /// Ports, registers and DMA.
    pub const ALL_ON: u64 = 7;
}

mod legacy {
    pub const OFFERED: u64 = 0;
    pub const ACCEPTED: u64 = 4;
    pub const QUEUE_PAGE: u64 = 8;
    pub const QUEUE_SELECT: u64 = 14;
    pub const KICK: u64 = 16;
    pub const STATUS: u64 = 18;
    pub const INTERRUPT: u64 = 19;
}

/// As QEMU lays them out.
mod modern {
    pub const OFFERED_SELECT: u64 = 0;
    pub const OFFERED: u64 = 4;
    pub const ACCEPTED_SELECT: u64 = 8;
    pub const ACCEPTED: u64 = 12;
    pub const STATUS: u64 = 20;
    pub const QUEUE_SELECT: u64 = 22;
    pub const QUEUE_SIZE: u64 = 24;
    pub const QUEUE_ENABLE: u64 = 28;
    pub const QUEUE_ADDRESSES: u64 = 32;
    pub const INTERRUPT: u64 = 0x1000;
    pub const KICKS: u64 = 0x3000;
}

/// What a disk has said of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answer {
    pub status: u8,
    pub len: u32,
}

/// A request that both disks have been given.
pub struct Offered {
    pub request: Request,
    queue: usize,
    head: u16,
}

#[derive(Clone, Copy)]
struct Ring {
    table: u64,
    size: u16,
    /// The table's entries are used from the first on, until all requests have been answered.
    next_entry: u16,
    next_available: u16,
    /// All requests before this one have been answered.
    settled: u16,
}

impl Ring {
    fn available(&self) -> u64 {
        self.table + ENTRY_BYTES * u64::from(self.size)
    }

    fn used_event(&self) -> u64 {
        self.available() + 4 + 2 * u64::from(self.size)
    }

    fn used(&self) -> u64 {
        (self.used_event() + 2).next_multiple_of(PAGE_BYTES)
    }

    fn available_event(&self) -> u64 {
        self.used() + 4 + USED_BYTES * u64::from(self.size)
    }
}

pub struct Driver {
    is_modern: bool,
    /// It accepts these, as far as a disk offers them.
    features: u64,
    rings: Vec<Ring>,
}

fn entry(buffer: Buffer, flags: u32, next: u16) -> Vec<u8> {
    let flags = if buffer.is_writable { flags | VRING_DESC_F_WRITE } else { flags } as u16;
    [&buffer.address.to_le_bytes()[..], &buffer.len.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()]
        .concat()
}

/// The entries of a request's buffers, for a table in which they begin at `first`.
fn entries(request: &Request, first: u16) -> Vec<u8> {
    let mut table = Vec::new();
    for (nth, buffer) in (1..).zip(&request.buffers) {
        let is_last = usize::from(nth) == request.buffers.len();
        table.extend(match request.chain {
            Chain::Loop if is_last => entry(*buffer, VRING_DESC_F_NEXT, first),
            Chain::LeavesTable if is_last => entry(*buffer, VRING_DESC_F_NEXT, u16::MAX),
            _ if is_last => entry(*buffer, 0, 0),
            _ => entry(*buffer, VRING_DESC_F_NEXT, first + nth),
        });
    }
    table
}

impl Driver {
    /// A driver with random habits. The first of a history accepts every feature.
    pub fn new(random: &mut Rng, accepts_all: bool) -> Self {
        let is_modern = random.bool();
        let wishes = if accepts_all { u64::MAX } else { random.u64(..) | random.u64(..) };
        let features = (wishes | NEEDED_FEATURES) % (1 << FIRST_TRANSPORT_FEATURE);

        let first_place = random.u64(0..3) * u64::from(QUEUES);
        let ring = |number: u16, size| {
            let table = RINGS_START + (first_place + u64::from(number)) * RING_BYTES;
            Ring { table, size, next_entry: 0, next_available: 0, settled: 0 }
        };

        // The first queue has room for the longest chain. A legacy driver cannot choose.
        let mut rings = vec![ring(0, ENTRIES_MAX)];
        for number in 1..random.u16(1..=QUEUES) {
            rings.push(ring(number, if is_modern { 1 << random.u16(2..=10) } else { ENTRIES_MAX }));
        }
        Self { is_modern, features, rings }
    }

    fn has(&self, feature: u32) -> bool {
        self.features & 1 << feature != 0
    }

    fn set_status(&self, qemu: &mut Qemu, status: u32) -> Result<(), GuestError> {
        match self.is_modern {
            true => qemu.put("writeb", REGISTERS + modern::STATUS, status.into()),
            false => qemu.put("outb", PORTS + legacy::STATUS, status.into()),
        }
    }

    /// Resets the disk. It must have forgotten its requests when this returns.
    pub fn reset(&self, qemu: &mut Qemu) -> Result<(), GuestError> {
        self.set_status(qemu, 0)
    }

    /// Sets a disk up that has been reset.
    pub fn start(&self, qemu: &mut Qemu) -> Result<(), GuestError> {
        qemu.configure("outl", PCI_SLOT, pci::LEGACY_BAR, PORTS)?;
        qemu.configure("outl", PCI_SLOT, pci::MODERN_BAR, REGISTERS)?;
        qemu.configure("outw", PCI_SLOT, pci::COMMAND, pci::ALL_ON)?;

        let mut status = VIRTIO_CONFIG_S_ACKNOWLEDGE | VIRTIO_CONFIG_S_DRIVER;
        self.set_status(qemu, status)?;
        self.accept_features(qemu)?;
        if self.is_modern {
            status |= VIRTIO_CONFIG_S_FEATURES_OK;
            self.set_status(qemu, status)?;
        }

        for (number, ring) in (0..).zip(&self.rings) {
            qemu.fill(ring.table, RING_BYTES, 0)?;
            self.place_ring(qemu, number, ring)?;
        }
        self.set_status(qemu, status | VIRTIO_CONFIG_S_DRIVER_OK)
    }

    fn accept_features(&self, qemu: &mut Qemu) -> Result<(), GuestError> {
        if !self.is_modern {
            let offered = qemu.get("inl", PORTS + legacy::OFFERED)?;
            return qemu.put("outl", PORTS + legacy::ACCEPTED, offered & self.features);
        }

        for (half, wishes) in [(0, self.features), (1, 1 << (VIRTIO_F_VERSION_1 - u32::BITS))] {
            qemu.put("writel", REGISTERS + modern::OFFERED_SELECT, half)?;
            let offered = qemu.get("readl", REGISTERS + modern::OFFERED)?;
            qemu.put("writel", REGISTERS + modern::ACCEPTED_SELECT, half)?;
            qemu.put("writel", REGISTERS + modern::ACCEPTED, offered & wishes)?;
        }
        Ok(())
    }

    fn place_ring(&self, qemu: &mut Qemu, number: u64, ring: &Ring) -> Result<(), GuestError> {
        if !self.is_modern {
            qemu.put("outw", PORTS + legacy::QUEUE_SELECT, number)?;
            return qemu.put("outl", PORTS + legacy::QUEUE_PAGE, ring.table / PAGE_BYTES);
        }

        qemu.put("writew", REGISTERS + modern::QUEUE_SELECT, number)?;
        qemu.put("writew", REGISTERS + modern::QUEUE_SIZE, ring.size.into())?;
        for (nth, address) in (0..).zip([ring.table, ring.available(), ring.used()]) {
            qemu.put("writel", REGISTERS + modern::QUEUE_ADDRESSES + 8 * nth, address)?;
        }
        qemu.put("writew", REGISTERS + modern::QUEUE_ENABLE, 1)
    }

    /// Gives a request to both disks, unless the queues have no room for it. A processor that is paused cannot kick.
    pub fn offer(
        &mut self,
        machines: [&mut Qemu; 2],
        random: &mut Rng,
        request: Request,
        may_kick: bool,
    ) -> Result<Option<Offered>, GuestError> {
        // QEMU serves an indirect table whether or not that was negotiated.
        let is_long = request.buffers.len() > usize::from(ENTRIES_MAX);
        let is_indirect = is_long || self.has(VIRTIO_RING_F_INDIRECT_DESC) && random.bool();
        let needed = if is_indirect { 1 } else { request.buffers.len() as u16 };
        let roomy = (0..self.rings.len()).filter(|queue| {
            let ring = &self.rings[*queue];
            needed <= ring.size - ring.next_entry
        });
        let Some(queue) = random.choice(Vec::from_iter(roomy)) else { return Ok(None) };

        let before = self.rings[queue];
        let first = before.next_entry;
        self.rings[queue].next_entry += needed;
        self.rings[queue].next_available = before.next_available.wrapping_add(1);

        let mut stores = request.stores.clone();
        let place = before.table + ENTRY_BYTES * u64::from(first);
        if is_indirect {
            let table = entries(&request, 0);
            let list = Buffer { address: request.table, len: table.len() as u32, is_writable: random.bool() };
            let stray_flag = if random.bool() { VRING_DESC_F_NEXT } else { 0 };
            stores.push((place, entry(list, VRING_DESC_F_INDIRECT | stray_flag, 0)));
            stores.push((request.table, table));
        } else {
            stores.push((place, entries(&request, first)));
        }

        // The interrupt is asked for with the answer that comes last.
        let head = if request.chain == Chain::BeginsOutside { first + before.size } else { first };
        let position = u64::from(before.next_available % before.size);
        stores.push((before.available() + 4 + 2 * position, head.to_le_bytes().into()));
        stores.push((before.used_event(), before.next_available.to_le_bytes().into()));

        for qemu in machines {
            for (address, bytes) in &stores {
                qemu.store(*address, bytes)?;
            }
            qemu.put("writew", before.available() + 2, self.rings[queue].next_available.into())?;
            if may_kick {
                self.kick(qemu, queue as u64, &before)?;
            }
        }
        Ok(Some(Offered { request, queue, head }))
    }

    /// Kicks if the disk has asked for that with the request that was next in this ring.
    fn kick(&self, qemu: &mut Qemu, queue: u64, ring: &Ring) -> Result<(), GuestError> {
        let is_wanted = match self.has(VIRTIO_RING_F_EVENT_IDX) {
            true => qemu.load_u16(ring.available_event())? == ring.next_available,
            false => u32::from(qemu.load_u16(ring.used())?) & VRING_USED_F_NO_NOTIFY == 0,
        };
        match (is_wanted, self.is_modern) {
            (false, _) => Ok(()),
            (true, true) => qemu.put("writew", REGISTERS + modern::KICKS + 4 * queue, queue),
            (true, false) => qemu.put("outw", PORTS + legacy::KICK, queue),
        }
    }

    /// How many requests have no answer.
    pub fn unanswered(&self, qemu: &Qemu) -> Result<u32, GuestError> {
        let of_ring =
            |ring: &Ring| Ok(u32::from(ring.next_available.wrapping_sub(qemu.load_u16(ring.used() + 2)?)));
        self.rings.iter().map(of_ring).sum()
    }

    /// Whether a queue has had an interrupt since the last call.
    pub fn take_interrupt(&self, qemu: &mut Qemu) -> Result<bool, GuestError> {
        let causes = match self.is_modern {
            true => qemu.get("readb", REGISTERS + modern::INTERRUPT)?,
            false => qemu.get("inb", PORTS + legacy::INTERRUPT)?,
        };
        Ok(causes & 1 != 0)
    }

    /// The answers to a request, when all have come. There must be one.
    pub fn answers(&self, qemu: &Qemu, offered: &Offered) -> Result<Vec<Answer>, GuestError> {
        let ring = &self.rings[offered.queue];
        let [status] = qemu.load_array(offered.request.status_address())?;

        let mut answers = Vec::new();
        for nth in 0..ring.next_available.wrapping_sub(ring.settled) {
            let position = u64::from(ring.settled.wrapping_add(nth) % ring.size);
            let [h0, h1, h2, h3, len @ ..]: [u8; 8] =
                qemu.load_array(ring.used() + 4 + USED_BYTES * position)?;
            if u32::from_le_bytes([h0, h1, h2, h3]) == u32::from(offered.head) {
                answers.push(Answer { status, len: u32::from_le_bytes(len) });
            }
        }
        Ok(answers)
    }

    /// Frees the entries of requests that have all been answered.
    pub fn settle(&mut self) {
        for ring in &mut self.rings {
            ring.settled = ring.next_available;
            ring.next_entry = 0;
        }
    }
}
