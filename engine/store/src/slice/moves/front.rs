//! A slice on a hard disk has a *front* for log, pages and small writes, and a *back* for everything that stays.
//!
//! The front is the start of the disk, or a share of an SSD. Data leaves it by write-back (`write_back`). The fuller it is, the more
//! of that an acknowledgement waits for, so that writers slow down to the disk's rate and never meet a wall.
//!
//! The front is a preference, and no rule of the format: its space counts like any other, and what does not fit goes to the back.
//! Data does so first, which leaves a reserve for the log and the pages.

use std::collections::VecDeque;

use reactor::Mono;

use crate::alloc::{Extent, WORD_BITS};
use crate::planted::Bug;
use crate::slice::store::SliceStore;
use crate::slice::write::range_mask;
use crate::types::StoreEvent;

/// The front of a hard disk without an SSD: 2 %, at least 2 MiB, in whole words of the map of free space.
const FRONT_DIVISOR: u64 = 50;
const FRONT_BLOCKS_MIN: u64 = 512;
/// Of the front's room, this part is kept from data, this much log makes a checkpoint due, and the log's two lanes take no more.
const ROOM_DIVISOR: u64 = 8;
/// A shorter log makes no checkpoint due, however small the front.
const FRONT_LOG_BLOCKS_MIN: u64 = 64;
/// A write of this many blocks is worth a seek: a whole shard of 4+2.
const STRAIGHT_BLOCKS: u64 = 8;
/// What a block that is written back pays. A block that enters the front costs nothing while that is half empty, and twice this
/// when only the reserve is left.
const BLOCK_PAYS: u64 = 16;
/// No acknowledgement is held for longer.
const HELD_NS_MAX: u64 = 400_000_000;

/// The acknowledgement of a mutation that is durable.
struct HeldAck {
    ticket: u64,
    /// It is released when this much has been paid.
    due: u64,
    since: Mono,
}

#[derive(Default)]
pub(crate) struct FrontState {
    /// Whether the commit being built has data in the front, and data that went straight to the back.
    has_small: bool,
    has_large: bool,
    /// What all writes have cost, and what write-back has paid.
    owed: u64,
    paid: u64,
    /// Tickets of commits that have just become durable, and those that wait. Their owner bounds them: it waits, too.
    durable: Vec<u64>,
    held: VecDeque<HeldAck>,
}

impl FrontState {
    /// `release_acks` has to follow.
    pub(crate) fn hold_acks(&mut self, tickets: impl Iterator<Item = u64>) {
        self.durable.extend(tickets);
    }

    /// Write-back has begun with this many blocks. What was paid and not used does not pile up.
    pub(crate) fn credit(&mut self, blocks: u64) {
        self.paid = self.paid.min(self.owed) + blocks * BLOCK_PAYS;
    }

    /// Makes the tickets that have become durable wait for all that is owed now.
    fn stamp_acks(&mut self, now: Mono) {
        self.held.extend(self.durable.drain(..).map(|ticket| HeldAck { ticket, due: self.owed, since: now }));
    }

    fn has_due_ack(&self, now: Mono) -> bool {
        self.held.front().is_some_and(|ack| ack.due <= self.paid || now.since(ack.since) >= HELD_NS_MAX)
    }

    /// Takes the oldest ticket, and forgives what it still owes.
    fn pop_ack(&mut self) -> Option<u64> {
        let ack = self.held.pop_front()?;
        self.paid = self.paid.max(ack.due);
        Some(ack.ticket)
    }

    /// A commit is sealed. Returns whether it has large writes and no others.
    fn end_commit(&mut self) -> bool {
        let has_large = std::mem::take(&mut self.has_large);
        let has_small = std::mem::take(&mut self.has_small);
        has_large && !has_small
    }
}

impl SliceStore {
    /// Gives the slice its front, if it is to have one.
    pub(crate) fn update_front(&mut self) {
        let is_wanted = (self.device.is_pair() || self.options.hard_disk) && !self.is_on_hard_disk();
        // Moves end as they have begun, one by one or as a batch.
        if is_wanted && self.front_end() < self.device.blocks() && self.moves_in_flight() == 0 {
            self.space.set_front(self.front_end());
        }
    }

    /// Keeps the index of a hard disk together, in a zone half as large again as itself, since an opening reads all that lies between
    /// its pages. Spread over the whole front it would take five times as long.
    pub(crate) fn reserve_index_zone(&mut self) {
        if self.logs_to_hard_disk() {
            let pages = u64::from(self.pages.table().len());
            self.space.set_index_zone((pages + pages / 2).min(self.space.front() - self.front_reserve()));
        }
    }

    /// Where the front ends, or would on a hard disk.
    pub(crate) fn front_end(&self) -> u64 {
        let own = (self.device.blocks() / FRONT_DIVISOR).max(FRONT_BLOCKS_MIN).next_multiple_of(WORD_BITS);
        self.pair_front().unwrap_or(own)
    }

    /// The slice turns out to lie on a hard disk. It gets its front now or at the next `tick`, and keeps it until it is closed.
    pub fn take_for_hard_disk(&mut self) {
        self.options.hard_disk = true;
        if self.failure().is_none() {
            self.update_front();
        }
    }

    /// Whether the slice's data lies on a hard disk, with or without an SSD in front.
    #[inline]
    pub fn is_on_hard_disk(&self) -> bool {
        self.space.front() != 0
    }

    /// Whether commits wait for a disk's head.
    #[inline]
    pub(crate) fn logs_to_hard_disk(&self) -> bool {
        self.is_on_hard_disk() && !self.device.is_pair()
    }

    /// Blocks of the front that pages leave to log and data.
    pub(crate) fn front_room(&self) -> u64 {
        let front = self.space.front();
        front.saturating_sub(self.pages.table().len().into()).max(front / ROOM_DIVISOR)
    }

    /// Whether the index leaves less than the reserve of the slice's share of an SSD, so that writes go to the hard disk.
    pub fn ssd_share_is_full(&self) -> bool {
        self.pair_front().is_some_and(|front| self.pages.table().stored() > front - front / ROOM_DIVISOR)
    }

    pub(crate) fn front_free(&self) -> u64 {
        let in_front = |lane: Extent| if lane.start < self.space.front() { lane.len } else { 0 };
        self.space.front_free() + in_front(self.log.head()) + in_front(self.log.other_lane())
    }

    /// `front_free` once a checkpoint has written its parity. Writers slow down by this, so that no checkpoint crowds their data out.
    fn front_headroom(&self) -> u64 {
        self.front_free().saturating_sub(self.pages.table().parity_blocks_max())
    }

    /// See `ROOM_DIVISOR`.
    pub(crate) fn front_reserve(&self) -> u64 {
        self.front_room() / ROOM_DIVISOR
    }

    /// Whether the front is more than half full, and has data to write back. The store then does that by itself.
    pub fn moves_are_urgent(&self) -> bool {
        self.moves.write_back.waiting() > 0 && self.front_headroom() < self.front_room() / 2
    }

    /// Whether the log has taken its part of the front.
    #[inline]
    pub(crate) fn log_fills_front(&self) -> bool {
        self.is_on_hard_disk()
            && self.overlays.active().log_blocks().len() as u64
                >= self.front_reserve().max(FRONT_LOG_BLOCKS_MIN)
    }

    /// Whether `len` blocks of an object, from `block` on, go straight to the back. If not, they are charged for.
    pub(crate) fn route_to_back(&mut self, slot: u32, block: usize, len: u64) -> bool {
        let had = self.own_mask(slot);
        let range = range_mask(block as u32, len as u32).unwrap_or(u32::MAX);
        // An overwrite of a part has a hole to return to.
        let is_whole = had & range == 0 || had & !range == 0;
        if !self.device.is_pair() && len >= STRAIGHT_BLOCKS && is_whole && self.space.back_free() >= len {
            self.moves.front.has_large = true;
            return true;
        }

        let free = self.front_free();
        let half = self.front_room() / 2;
        let reserve = self.front_reserve();
        let price = 2 * BLOCK_PAYS * half.saturating_sub(self.front_headroom().max(reserve))
            / (half - reserve).max(1);
        self.moves.front.owed += len * price;
        self.moves.front.has_small = true;

        if self.options.planted.has(Bug::FrontKeepsNoReserve) {
            return false;
        }
        free < reserve + len && self.space.back_free() >= len
    }

    /// A commit is sealed. After one of large writes alone the next is expected to be the same. Then this takes a block for it in the
    /// back, before its data.
    pub(crate) fn follow_large_writes(&mut self) -> Option<u64> {
        if !self.moves.front.end_commit() {
            return None;
        }

        self.overlays.note_detour();
        self.space.take_back(1).map(|extent| extent.start)
    }

    /// Acknowledges the mutations that are due. They wait only while write-back is at work, whose completions bring the store back.
    pub(crate) fn release_acks(&mut self, now: Mono) {
        let throttles = self.lifecycle.is_serving() && self.moves_in_flight() > 0 && self.moves_are_urgent();
        self.moves.front.stamp_acks(now);

        while (!throttles || self.moves.front.has_due_ack(now))
            && let Some(ticket) = self.moves.front.pop_ack()
        {
            self.events.push_back(StoreEvent::Done { ticket, result: Ok(()) });
        }
    }
}
