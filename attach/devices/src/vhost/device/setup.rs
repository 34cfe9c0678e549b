//! What QEMU's messages change in a disk, between two of its turns.

use super::{Disk, Kick, QUEUES, Queue};
use crate::device::Port;
use crate::memory::Mapping;
use crate::vhost::channel::Channel;
use crate::vhost::guest::{Guest, Region};
use crate::vhost::pending::Pending;
use crate::vhost::ring::{Addresses, Ring, Suppression};
use crate::vhost::{VhostError, failed};
use std::fs::File;
use std::rc::Rc;
use vhost::vhost_user::message::VhostUserMemoryRegion;

/// How long removed memory stays mapped, in nanoseconds. QEMU changes a region by removing it and adding its parts, one message
/// after the other, while the machine's requests continue.
const UNMAP_AFTER_NS: u64 = 2_000_000_000;

const OUTSIDE: VhostError = VhostError::Protocol("a queue outside the memory");

impl Disk {
    fn queue(&mut self, number: u16) -> Result<&mut Queue, VhostError> {
        self.queues.get_mut(usize::from(number)).ok_or(VhostError::Protocol("no such queue"))
    }

    /// Takes no new requests until `resume`.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    pub fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Whether a queue, or all, have answered every request that was taken.
    pub fn is_settled(&self, number: Option<u16>) -> bool {
        let is_meant = |at: usize| number.is_none_or(|number| usize::from(number) == at);
        self.queues.iter().enumerate().all(|(at, queue)| !is_meant(at) || queue.in_flight == 0)
    }

    pub fn set_channel(&mut self, channel: Channel) {
        self.channel = Some(channel);
    }

    pub fn set_pending(&mut self, pending: Pending) {
        self.pending = Some(pending);
    }

    /// For the queues that begin their work from now on. A machine cannot choose anew while one works.
    pub fn set_suppression(&mut self, suppression: Suppression) {
        for queue in &mut self.queues {
            queue.suppression = suppression;
        }
    }

    /// A migration begins or ends.
    pub fn set_needs_log(&mut self, port: &Port<'_>, needs_log: bool) -> Result<(), VhostError> {
        self.needs_log = needs_log;
        self.start_queues(port)
    }

    pub fn set_base(&mut self, number: u16, base: u16) -> Result<(), VhostError> {
        self.queue(number)?.base = base;
        Ok(())
    }

    pub fn set_enabled(&mut self, port: &Port<'_>, number: u16, is_enabled: bool) -> Result<(), VhostError> {
        self.queue(number)?.is_disabled = !is_enabled;
        self.start_queue(port, number)
    }

    pub fn set_queue_size(&mut self, number: u16, size: u16) -> Result<(), VhostError> {
        self.queue(number)?.size = size;
        Ok(())
    }

    /// False if a working ring is not there. A migration begins or ends while the queue works: only the log is another one.
    pub fn set_addresses(&mut self, number: u16, at: Addresses) -> Result<bool, VhostError> {
        let guest = self.guest.clone();
        let queue = self.queue(number)?;
        queue.at = at;
        Ok(queue.place_ring(&guest))
    }

    pub fn set_call(&mut self, number: u16, call: Option<File>) -> Result<(), VhostError> {
        let queue = self.queue(number)?;
        queue.call = call;
        // What was answered before may have had nobody to tell.
        if queue.ring.is_some() {
            queue.interrupt();
        }
        Ok(())
    }

    pub fn set_kick(&mut self, port: &Port<'_>, number: u16, kick: Option<File>) -> Result<(), VhostError> {
        let kick = kick.map(|kick| port.watch(kick).map(Kick)).transpose();
        self.queue(number)?.kick = kick.map_err(failed("wait for kicks"))?;
        self.start_queue(port, number)
    }

    fn start_queues(&mut self, port: &Port<'_>) -> Result<(), VhostError> {
        (0..QUEUES).try_for_each(|number| self.start_queue(port, number))
    }

    /// Begins a queue's work, with what the last connection has left, if it has all that it needs. QEMU sends the log after the kick.
    fn start_queue(&mut self, port: &Port<'_>, number: u16) -> Result<(), VhostError> {
        let guest = self.guest.clone();
        let lacks_log = self.needs_log && !guest.has_log();
        let queue = self.queue(number)?;
        let is_ready = queue.kick.is_some() && queue.at.table != 0 && !queue.is_disabled && !lacks_log;
        if queue.ring.is_some() || !is_ready {
            return Ok(());
        }

        let mut ring = Ring::new(&guest, queue.size, queue.at, queue.suppression).ok_or(OUTSIDE)?;
        ring.next_used = ring.used_index();
        let open = self.pending.as_mut().map(|pending| pending.resume(number, &ring)).unwrap_or_default();
        ring.next_available = ring.next_used.wrapping_add(open.len() as u16);

        let queue = self.queue(number)?;
        queue.ring = Some(ring);
        // The last service may have died between an answer and its interrupt.
        queue.answered = true;
        for head in open {
            self.taken(number, head);
        }
        self.announce_size(port);
        Ok(())
    }

    /// Ends the work of a queue that has settled, and returns how far it has come.
    pub fn stop_queue(&mut self, port: &Port<'_>, number: u16) -> Result<u16, VhostError> {
        let queue = self.queue(number)?;
        queue.kick = None;
        queue.call = None;
        queue.is_broken = false;
        let next = queue.ring.take().map_or(queue.base, |ring| ring.next_available);
        queue.base = next;

        // QEMU reads the log of a disk that has stopped for the last time, and sends another one with the next start.
        if self.queues.iter().all(|queue| queue.kick.is_none()) {
            self.guest = Rc::new(self.guest.without_log());
        }

        self.announce_size(port);
        Ok(next)
    }

    /// Tells QEMU of a size that it may not know. It listens only while the disk works, and the size may have changed while the disk
    /// did not, or while there was no service.
    pub(super) fn announce_size(&mut self, port: &Port<'_>) {
        let works = self.ring(0).is_some();
        let Some(channel) = &self.channel else { return };

        let size_bytes = port.info().filter(|info| works && !info.removed).map(|info| info.disk_bytes);
        if std::mem::replace(&mut self.told_bytes, size_bytes) != size_bytes && size_bytes.is_some() {
            channel.config_changed();
        }
    }

    /// The disk must have settled.
    pub fn set_log(&mut self, port: &Port<'_>, log: Mapping) -> Result<(), VhostError> {
        Rc::get_mut(&mut self.guest).ok_or(VhostError::Protocol("the memory is in use"))?.log_to(log);

        // The migration is older than this connection, and QEMU drops the log of a lost connection unread.
        if self.needs_log && !self.has_had_log {
            self.guest.mark_all();
        }
        self.has_had_log = true;

        self.start_queues(port)
    }

    pub fn replace_regions(&mut self, regions: Vec<Region>) -> Result<(), VhostError> {
        let mut guest = self.guest.emptied();
        for region in regions {
            guest.add(region)?;
        }
        self.set_memory(guest)
    }

    pub fn add_region(&mut self, region: Region) -> Result<(), VhostError> {
        let mut guest = Guest::clone(&self.guest);
        guest.add(region)?;
        self.set_memory(guest)
    }

    pub fn remove_region(&mut self, now_ns: u64, region: &VhostUserMemoryRegion) -> Result<(), VhostError> {
        self.unmap_ns = Some(now_ns + UNMAP_AFTER_NS);
        if self.guest.remove(region) { Ok(()) } else { Err(VhostError::Protocol("no such region of memory")) }
    }

    /// Takes requests from this memory from now on.
    pub(super) fn set_memory(&mut self, guest: Guest) -> Result<(), VhostError> {
        let mut are_placed = true;
        for queue in &mut self.queues {
            are_placed &= queue.place_ring(&guest);
        }

        self.guest = Rc::new(guest);
        if are_placed { Ok(()) } else { Err(OUTSIDE) }
    }
}
