//! What QEMU's messages change in a disk, between two of its turns.

use super::queue::{Kick, Queue, State};
use super::{Disk, QUEUES, Taken};
use crate::device::Port;
use crate::vhost::channel::Channel;
use crate::vhost::description::Features;
use crate::vhost::guest::{Guest, Region};
use crate::vhost::log::Bitmap;
use crate::vhost::pending::Pending;
use crate::vhost::ring::{Addresses, Ring};
use crate::vhost::{VhostError, failed};
use std::fs::File;
use std::rc::Rc;
use vhost::vhost_user::message::VhostUserMemoryRegion;

impl Disk {
    fn queue(&mut self, number: u16) -> Result<&mut Queue, VhostError> {
        self.queues.get_mut(usize::from(number)).ok_or(VhostError::Protocol("no such queue"))
    }

    /// Takes no more requests.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    pub fn set_channel(&mut self, channel: Channel) {
        self.channel = Some(channel);
    }

    pub fn set_pending(&mut self, pending: Pending) {
        self.pending = Some(pending);
    }

    /// QEMU sends these at each start of the disk, and when a migration begins or ends.
    pub fn set_features(&mut self, port: &Port<'_>, features: Features) -> Result<(), VhostError> {
        self.suppression = features.suppression;
        self.guest.log.set_wanted(features.is_migrating);
        if !features.has_protocol_features {
            for queue in &mut self.queues {
                queue.is_enabled = true;
            }
        }

        for ring in self.queues.iter_mut().filter_map(|queue| queue.ring.as_mut()) {
            ring.clean_up();
        }
        self.open_rings(port)
    }

    /// Whether a migration that begins now could save the queues as they were when they started.
    ///
    /// When QEMU reconnects, it starts the disk even of a paused machine, and then does not stop it before it saves that machine. No
    /// message tells of this. But such a disk has never stopped, has found requests waiting, and has got no others.
    pub fn may_have_stale_bases(&self) -> bool {
        let working = || self.queues.iter().filter_map(|queue| Some((queue, queue.ring.as_ref()?)));
        let has_found_requests = working().any(|(queue, _)| queue.first_available != queue.base);
        let has_got_others = working().any(|(queue, ring)| ring.available_index() != queue.first_available);
        !self.has_stopped && has_found_requests && !has_got_others
    }

    pub fn set_base(&mut self, number: u16, base: u16) -> Result<(), VhostError> {
        self.queue(number)?.base = base;
        Ok(())
    }

    pub fn set_enabled(&mut self, port: &Port<'_>, number: u16, is_enabled: bool) -> Result<(), VhostError> {
        self.queue(number)?.is_enabled = is_enabled;
        self.open_ring(port, number)
    }

    pub fn set_queue_size(&mut self, number: u16, size: u16) -> Result<(), VhostError> {
        self.queue(number)?.size = size;
        Ok(())
    }

    /// When a migration begins or ends, QEMU sends these for a working queue, with or without the address for the log.
    pub fn set_addresses(&mut self, number: u16, at: Addresses) -> Result<(), VhostError> {
        let guest = self.guest.clone();
        let queue = self.queue(number)?;
        queue.at = Some(at);
        queue.place_ring(&guest);
        Ok(())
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

    pub fn set_alarm(&mut self, number: u16, alarm: Option<File>) -> Result<(), VhostError> {
        self.queue(number)?.alarm = alarm;
        Ok(())
    }

    /// The message with the descriptor for kicks starts a queue. No kick is waited for.
    pub fn start_queue(
        &mut self,
        port: &Port<'_>,
        number: u16,
        kick: Option<File>,
    ) -> Result<(), VhostError> {
        let kick = kick.map(|kick| port.watch(kick).map(Kick)).transpose();
        let queue = self.queue(number)?;
        queue.kick = kick.map_err(failed("wait for kicks"))?;
        queue.state = State::Started;

        self.check_arrival(number)?;
        self.open_ring(port, number)
    }

    /// Refuses a ring that another QEMU has left unclean. QEMU starts all queues before it enables one, so nothing was served yet.
    fn check_arrival(&self, number: u16) -> Result<(), VhostError> {
        let queue = &self.queues[usize::from(number)];
        let is_new = self.pending.as_ref().is_some_and(|pending| !pending.knows(number));
        let is_unclean = queue.find_ring(&self.guest, self.suppression).is_some_and(|ring| ring.is_unclean());

        match queue.base {
            _ if !is_new || !is_unclean => Ok(()),
            // A driver can cause this one, and must not be able to hold its QEMU up.
            0 => Err(VhostError::Protocol("a used ring that was not cleared")),
            _ => Err(VhostError::Incomplete),
        }
    }

    fn open_rings(&mut self, port: &Port<'_>) -> Result<(), VhostError> {
        (0..QUEUES).try_for_each(|number| self.open_ring(port, number))
    }

    /// Begins a queue's work, with what the last connection has left, once that may have effects.
    fn open_ring(&mut self, port: &Port<'_>, number: u16) -> Result<(), VhostError> {
        let queue = &mut self.queues[usize::from(number)];
        if queue.ring.is_some() || !queue.is_started_and_enabled() || self.guest.log.is_missing() {
            return Ok(());
        }

        let mut ring = queue.find_ring(&self.guest, self.suppression).ok_or(VhostError::NotShared)?;
        if self.pending.as_ref().is_some_and(|pending| !pending.fits(&ring)) {
            return Err(VhostError::Protocol("a queue that is larger than was announced"));
        }

        // QEMU does not know what a service took before it died, and gives the number of answers as the base.
        let open = self.pending.as_mut().and_then(|pending| pending.resume(number, &ring));
        ring.next_used = ring.used_index();
        ring.next_available = match &open {
            Some(open) => ring.next_used.wrapping_add(open.len() as u16),
            None => queue.base,
        };
        ring.clean_up();
        queue.first_available = ring.available_index();
        queue.ring = Some(ring);

        for head in open.into_iter().flatten() {
            queue.in_flight += 1;
            self.waiting.push_back(Taken { queue: number, head, done_bytes: 0 });
        }
        // The last service may have died between an answer and its interrupt.
        queue.answered = true;

        self.announce_size(port);
        Ok(())
    }

    /// Has a queue take no more requests, and says whether it has answered all.
    pub fn drain_queue(&mut self, number: u16) -> Result<bool, VhostError> {
        let queue = self.queue(number)?;
        queue.state = State::Draining;
        Ok(queue.in_flight == 0 && !queue.answered)
    }

    /// Stops a queue that has drained, and returns how far it has come.
    pub fn stop_queue(&mut self, port: &Port<'_>, number: u16) -> Result<u16, VhostError> {
        // QEMU reads the log only when all queues have stopped, so until then another ring stays unclean in the place of this one.
        if self.queue(number)?.ring.as_ref().is_some_and(Ring::is_unclean) {
            let mut others = (0..).zip(&mut self.queues).filter(|(other, _)| *other != number);
            if let Some(ring) = others.find_map(|(_, queue)| queue.ring.as_mut()) {
                ring.set_unclean(true);
            }
        }

        let next = self.queue(number)?.stop();
        self.has_stopped = true;

        // QEMU reads the log of a disk that has stopped for the last time, and sends another one with the next start.
        if self.queues.iter().all(|queue| queue.state == State::Stopped) {
            self.guest.log.forget();
        }

        self.announce_size(port);
        Ok(next)
    }

    /// Tells QEMU of a size that it may not know. It listens only while the disk works, and the size may have changed while the disk
    /// did not, or while there was no service.
    pub(super) fn announce_size(&mut self, port: &Port<'_>) {
        let works = self.queues[0].ring.is_some();
        let Some(channel) = &self.channel else { return };

        let size_bytes = port.info().filter(|info| works && !info.removed).map(|info| info.disk_bytes);
        if std::mem::replace(&mut self.told_bytes, size_bytes) != size_bytes && size_bytes.is_some() {
            channel.config_changed();
        }
    }

    pub fn set_log(&mut self, port: &Port<'_>, bitmap: Bitmap) -> Result<(), VhostError> {
        self.guest.log.replace(bitmap);
        self.open_rings(port)
    }

    pub fn replace_regions(&mut self, regions: Vec<Region>) -> Result<(), VhostError> {
        let mut guest = self.guest.emptied();
        for region in regions {
            guest.add(region)?;
        }
        self.set_memory(guest);
        Ok(())
    }

    pub fn add_region(&mut self, region: Region) -> Result<(), VhostError> {
        let mut guest = Guest::clone(&self.guest);
        guest.add(region)?;
        self.set_memory(guest);
        Ok(())
    }

    /// The region can be used until `unmap_removed`.
    pub fn remove_region(&mut self, region: &VhostUserMemoryRegion) -> Result<(), VhostError> {
        if self.guest.remove(region) { Ok(()) } else { Err(VhostError::Protocol("no such region of memory")) }
    }

    pub fn unmap_removed(&mut self) {
        if let Some(guest) = self.guest.without_removed() {
            self.set_memory(guest);
        }
    }

    /// Takes requests from this memory from now on.
    fn set_memory(&mut self, guest: Guest) {
        self.guest = Rc::new(guest);
        for queue in &mut self.queues {
            queue.place_ring(&self.guest);
        }
    }
}
