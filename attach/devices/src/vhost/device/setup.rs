//! What QEMU's messages change in a disk, between two of its turns.

use super::{Disk, Kick, Queue};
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

    /// Begins a queue's work, with what the last connection has left.
    pub fn set_kick(&mut self, port: &Port<'_>, number: u16, kick: Option<File>) -> Result<(), VhostError> {
        let guest = self.guest.clone();
        let queue = self.queue(number)?;
        queue.kick =
            kick.map(|kick| port.watch(kick).map(Kick)).transpose().map_err(failed("wait for kicks"))?;
        if queue.ring.is_some() || queue.kick.is_none() || queue.at.table == 0 {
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
        let next = queue.ring.take().map_or(0, |ring| ring.next_available);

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
    pub fn set_log(&mut self, log: Mapping) -> Result<(), VhostError> {
        Rc::get_mut(&mut self.guest).ok_or(VhostError::Protocol("the memory is in use"))?.log_to(log);
        Ok(())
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
