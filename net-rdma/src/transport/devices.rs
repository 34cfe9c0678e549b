//! What the transport does when a device or its port changes.
//!
//! The ring watches each device's descriptor of events, so nothing is queried on the data path. When a port goes down, its connections
//! end at once and start over on TCP. When it comes up, RDMA is offered again. A dead link behind a switch causes no event, and is
//! found by `endings`.
//!
//! Some drivers, soft RoCE among them, have no event for a device's removal: the kernel takes its node away and waits until nobody has
//! it open. So each core checks for the node once a second.
//!
//! *Limit:* a device that comes back is used after a restart of the process. A client that does not turn its loop keeps a removal waiting.

use super::{CHANNEL, EVENTS, RdmaTransport, watch};
use crate::events::{DeviceEvent, next_event, node_path};
use reactor::backend::TransportIo;
use reactor::{CloseReason, Mono};

/// The interval of the check for removed devices. Only an administrator waits for that.
const NODE_CHECK_MS: u64 = 1_000;

impl RdmaTransport {
    /// Makes the ring watch each device's events.
    pub(super) fn watch_events(&mut self, io: &mut TransportIo<'_>) {
        for index in self.cards.indices() {
            if let Some(card) = self.cards.get_mut(index) {
                watch(io, &mut card.watches_events, card.device.events_fd(), EVENTS | index as u64);
            }
        }
    }

    /// Handles all pending events of a device. Its watch has completed, or was cancelled with the device.
    pub(super) fn on_device_events(&mut self, io: &mut TransportIo<'_>, index: usize) {
        while let Some(card) = self.cards.get_mut(index) {
            card.watches_events = false;
            let Some(event) = next_event(&card.device) else { return };
            tracing::debug!(device = card.device.name(), ?event, "the RDMA device says");

            match event {
                // Whoever sends again does so over TCP, and need not wait for retries to run out.
                DeviceEvent::PortDown => {
                    tracing::warn!(device = card.device.name(), "the RDMA device's port is down");
                    card.device.mark_down();
                    self.break_all(io, index, CloseReason::Broken(libc::ENETDOWN), "the port is down");
                }
                DeviceEvent::PortChanged => self.refresh_port(index, io.now),
                DeviceEvent::Fatal => self.lose_device(io, index, "the RDMA device has failed"),
                DeviceEvent::QueueBroken => self.lose_device(io, index, "a shared RDMA queue has failed"),
                DeviceEvent::PairBroken(number) => {
                    if let Some(slot) = card.slots.get(&number).copied() {
                        self.on_pair_broken(
                            io,
                            slot,
                            CloseReason::Broken(libc::EIO),
                            "the queue pair has failed",
                        );
                    }
                }
                DeviceEvent::Other => {}
            }
        }
    }

    /// Uses a port as soon as it is active and has an address, whatever of the two came first.
    fn refresh_port(&mut self, index: usize, now: Mono) {
        let Some(card) = self.cards.get(index) else { return };
        let was_usable = card.device.is_usable();
        if card.device.refresh_port() && !was_usable {
            tracing::info!(device = card.device.name(), "the RDMA device's port is active");
            // Failures while the port was down say nothing about the peers.
            self.peers = Default::default();
            self.offers.retry_now(now);
        }
    }

    /// Finds devices that are being removed, and ports that have come up without an event.
    pub(super) fn check_nodes(&mut self, io: &mut TransportIo<'_>) {
        self.node_check = None;
        for index in self.cards.indices() {
            let Some(card) = self.cards.get(index) else { continue };
            if !node_path(&card.device).exists() {
                self.lose_device(io, index, "the RDMA device is being removed");
            } else if !card.device.is_usable() && (index == 0 || card.shared.is_some()) {
                // Not every driver tells of every change. Asking can be a firmware command, so spare ports are left alone.
                self.refresh_port(index, io.now);
            }
        }
    }

    pub(super) fn schedule_node_check(&mut self, now: Mono) {
        if self.node_check.is_none() && !self.cards.is_empty() {
            self.node_check = Some(now.plus_ms(NODE_CHECK_MS));
        }
    }

    /// Gives a device up. It is closed when the last of its queue pairs is destroyed.
    fn lose_device(&mut self, io: &mut TransportIo<'_>, index: usize, why: &str) {
        self.break_all(io, index, CloseReason::Broken(libc::ENODEV), why);
        let Some(card) = self.cards.remove(index) else { return };
        tracing::error!(
            device = card.device.name(),
            why,
            "this core uses TCP in place of the device from now on"
        );

        // The ring holds what it watches open.
        if card.watches_channel {
            io.ring.cancel_net(CHANNEL | index as u64);
        }
        if card.watches_events {
            io.ring.cancel_net(EVENTS | index as u64);
        }
    }

    fn break_all(&mut self, io: &mut TransportIo<'_>, card: usize, reason: CloseReason, why: &str) {
        for slot in self.conns.slots() {
            if self.conns.get(slot).is_some_and(|entry| entry.card == card) {
                self.on_pair_broken(io, slot, reason, why);
            }
        }
    }
}
