//! A slice on two devices: each operation goes to the one that has its blocks, and write-backs are counted.
//!
//! The rest of the store sees one device. A flush reaches the SSD, then the hard disk if that has anything to flush.
//!
//! Whenever something has become durable on the hard disk, its count is raised there, and only then does the store get the completion.
//! Commits and superblocks repeat the count. So a hard disk that lacks a block which the SSD points to has a lower count than
//! the SSD knows of, and the slice opens only by a `salvage`. `ssd` has the bytes.
//!
//! # Invariants
//!
//! - At most one count is being written, and it goes to the copy that has the older one. Then it goes to the spare, if that is due.
//! - A durable write or a flush of the hard disk completes for the store only after a count that began after it.

use std::collections::VecDeque;

use reactor::invariant::OrBug;
use reactor::{DiskError, DiskIndex, DiskOp, Env, Token};
use wire::BLOCK_BYTES;

use super::Device;
use super::queue::{DeviceQueue, OpKind, OpenTask, Request};
use crate::alloc::Extent;
use crate::planted::Bug;
use crate::slice::open::Opening;
use crate::slice::salvage::DamagedPart;
use crate::slice::store::SliceStore;
use crate::ssd::{COUNT_BLOCKS, COUNT_COPIES, Count, PairError, SPARE_COUNT_BLOCK, SPARE_COUNT_LAG};
use crate::types::{Front, NO_MEMORY, OpenError, StoreError};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PairDevice {
    Ssd,
    HardDisk,
}

/// The count of write-backs, and the completions that wait for it.
#[derive(Default)]
struct CountKeeper {
    durable: Count,
    in_flight: Option<Count>,
    next_copy: u64,
    /// The count from which on the spare has to be written again.
    spare_due: u64,
    /// Counts to be written although nothing waits for them.
    rewrites: u64,
    /// Completed operations that the count in flight covers, and those that wait for the next one.
    covered: Vec<Request>,
    waiting: Vec<Request>,
    /// The copies as the opening has read them, and the write-backs that the log knows of.
    copies: Vec<Result<Option<Count>, DiskError>>,
    logged: u64,
    /// The opening has found no usable copy.
    is_lost: bool,
}

impl CountKeeper {
    /// The next count, if one is needed and none is in flight. It covers all that waits.
    fn begin(&mut self, commit: u64) -> Option<Count> {
        if self.in_flight.is_some() || self.waiting.is_empty() && self.rewrites == 0 {
            return None;
        }

        self.rewrites = self.rewrites.saturating_sub(1);
        std::mem::swap(&mut self.covered, &mut self.waiting);
        self.in_flight = Some(Count { write_backs: self.durable.write_backs + 1, commit });
        self.in_flight
    }

    /// A write of the count in flight has succeeded. Returns that count if it has yet to go to the spare.
    fn next_for_spare(&mut self) -> Option<Count> {
        let count = self.in_flight.filter(|count| count.write_backs >= self.spare_due)?;
        self.spare_due = count.write_backs + SPARE_COUNT_LAG;
        Some(count)
    }

    /// Returns the operations that the count has covered.
    fn complete(&mut self, result: Result<(), DiskError>) -> Vec<Request> {
        if let Some(count) = self.in_flight.take().or_bug()
            && result.is_ok()
        {
            self.durable = count;
            self.next_copy = (self.next_copy + 1) % COUNT_COPIES;
        }
        std::mem::take(&mut self.covered)
    }

    /// Continues from the copies that an opening has read, or returns the number of the copy that it has to read next.
    fn adopt(&mut self) -> Result<Option<u64>, OpenError> {
        match *self.copies.as_slice() {
            [] | [_] => return Ok(Some(self.copies.len() as u64)),
            [Ok(None) | Err(_), Ok(None) | Err(_)] => return Ok(Some(COUNT_COPIES)),
            [first, second] => {
                // An unreadable copy counts as a damaged one.
                let copies = [first, second].map(|copy| copy.unwrap_or(None));
                let [first, second] = copies.map(|copy| copy.map(|count| count.write_backs));
                self.next_copy = u64::from(first > second);
                self.durable = Count::choose(copies)?;
                if copies.contains(&None) {
                    self.rewrites = COUNT_COPIES;
                }
            }
            [Err(error), Err(_), Ok(None) | Err(_)] => return Err(OpenError::Disk(error)),
            [.., spare] => {
                let found = Count::from_spare(spare.unwrap_or(None));
                self.is_lost = found.is_err();
                self.durable = found.unwrap_or_default();
                self.rewrites = COUNT_COPIES;
            }
        }
        Ok(None)
    }
}

pub(crate) struct Pair {
    front: Front,
    /// Operations that wait for room. Those of the SSD never wait behind the hard disk's.
    ssd_backlog: VecDeque<Request>,
    disk_backlog: VecDeque<Request>,
    /// The device of each operation, by its id in the queue.
    devices: Vec<PairDevice>,
    /// The hard disk has completed writes for which no flush was asked yet.
    is_dirty: bool,
    /// Flushes of the hard disk that the store still waits for.
    flushes: u32,
    count: CountKeeper,
    /// Seconds since each device has last done anything without an error, by `PairDevice`.
    silent_s: [u32; 2],
    /// The device that the last probe went to.
    probed: PairDevice,
    /// The device of the last operation that failed.
    blamed: Option<PairDevice>,
}

impl Pair {
    pub(crate) fn new(front: Front) -> Box<Self> {
        Box::new(Self {
            front,
            ssd_backlog: VecDeque::new(),
            disk_backlog: VecDeque::new(),
            devices: Vec::new(),
            // What the last process wrote may be in the drive's cache.
            is_dirty: true,
            flushes: 0,
            count: CountKeeper::default(),
            silent_s: [0; 2],
            probed: PairDevice::Ssd,
            blamed: None,
        })
    }

    fn front_blocks(&self) -> u64 {
        self.front.len / BLOCK_BYTES as u64
    }

    pub(crate) fn is_counting(&self) -> bool {
        self.count.in_flight.is_some()
    }

    /// The write-backs that a copy of the count has to show while none is being written. The spare is the last copy.
    pub(crate) fn expected_count(&self, copy: u64) -> u64 {
        let count = &self.count;
        if copy == COUNT_COPIES {
            return count.spare_due.saturating_sub(SPARE_COUNT_LAG);
        }
        count.durable.write_backs.saturating_sub(u64::from(copy == count.next_copy))
    }

    /// Chooses the device for a probe, and returns its first block: the one that has been silent for longer, but the same again after a
    /// failure. `None` while that device has something to do anyway.
    pub(crate) fn next_probed_block(&mut self, queue: &DeviceQueue, probes_failed: u32) -> Option<u64> {
        let [ssd_s, hard_disk_s] = self.silent_s;
        let more_silent = if ssd_s >= hard_disk_s { PairDevice::Ssd } else { PairDevice::HardDisk };
        let device = if probes_failed > 0 { self.probed } else { more_silent };

        let (backlog, first) = match device {
            PairDevice::Ssd => (&self.ssd_backlog, 0),
            PairDevice::HardDisk => (&self.disk_backlog, self.front_blocks()),
        };
        if !backlog.is_empty() || queue.start_times().any(|(id, _)| self.device_of(id) == Some(device)) {
            return None;
        }

        self.probed = device;
        Some(first)
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.ssd_backlog.is_empty() || !self.disk_backlog.is_empty()
    }

    pub(crate) fn ssd_backlog_len(&self) -> usize {
        self.ssd_backlog.len()
    }

    pub(crate) fn clear_backlogs(&mut self) {
        self.ssd_backlog.clear();
        self.disk_backlog.clear();
    }

    /// Queues an operation for the device that has its blocks. Its offset counts as if the whole slice began at `slice_offset`.
    fn route(&mut self, mut request: Request, slice_offset: u64) {
        let offset = match &mut request.op {
            DiskOp::Flush => return self.ssd_backlog.push_back(request),
            DiskOp::Read { offset, .. }
            | DiskOp::ReadParts { offset, .. }
            | DiskOp::Write { offset, .. }
            | DiskOp::Discard { offset, .. } => offset,
        };

        // The catalogues lie before the slice.
        let Some(in_slice) = offset.checked_sub(slice_offset) else {
            return self.disk_backlog.push_back(request);
        };
        if in_slice < self.front.len {
            *offset = self.front.offset + in_slice;
            self.ssd_backlog.push_back(request);
        } else {
            *offset -= self.front.len;
            self.disk_backlog.push_back(request);
        }
    }

    /// Submits as much as each device has room for.
    #[inline(never)]
    pub(crate) fn drain_backlogs(
        &mut self,
        env: &mut dyn Env,
        queue: &mut DeviceQueue,
        hard_disk: DiskIndex,
    ) {
        self.drain(env, queue, PairDevice::Ssd, self.front.ssd);
        self.drain(env, queue, PairDevice::HardDisk, hard_disk);
    }

    fn drain(&mut self, env: &mut dyn Env, queue: &mut DeviceQueue, device: PairDevice, disk: DiskIndex) {
        let backlog = match device {
            PairDevice::Ssd => &mut self.ssd_backlog,
            PairDevice::HardDisk => &mut self.disk_backlog,
        };

        while let Some(Request { kind, op }) = backlog.pop_front() {
            let id = match queue.try_submit(env, disk, kind, op) {
                Ok(id) => id as usize,
                Err(refused) => return backlog.push_front(refused),
            };

            self.devices.resize(self.devices.len().max(id + 1), PairDevice::Ssd);
            self.devices[id] = device;
        }
    }

    fn device_of(&self, id: usize) -> Option<PairDevice> {
        self.devices.get(id).copied()
    }
}

impl Device {
    #[inline(never)]
    pub(super) fn submit_to_pair(&mut self, env: &mut dyn Env, kind: OpKind, op: DiskOp) {
        let Some(pair) = self.pair.as_deref_mut().or_bug() else { return };
        pair.route(Request { kind, op }, self.geometry.offset);
        pair.drain_backlogs(env, &mut self.queue, self.disk);
    }

    /// The opening has met a commit that knows of this many write-backs.
    pub(crate) fn note_logged(&mut self, write_backs: u64) {
        if let Some(Pair { count, .. }) = self.pair.as_deref_mut() {
            count.logged = count.logged.max(write_backs);
        }
    }
}

impl SliceStore {
    /// Of a slice on two devices: the blocks below this one lie on the SSD.
    #[inline]
    pub fn pair_front(&self) -> Option<u64> {
        self.device.pair.as_deref().map(Pair::front_blocks)
    }

    /// Counts a second, and returns for how many one device of a pair has shown no sign of life. The other may be busy meanwhile: reads
    /// need no SSD while their index is in memory.
    pub fn tick_pair(&mut self) -> Option<u32> {
        let pair = self.device.pair.as_deref_mut()?;
        pair.silent_s = pair.silent_s.map(|seconds| seconds.saturating_add(1));
        pair.silent_s.into_iter().max()
    }

    /// An operation has failed whose completion the store will not get.
    pub fn blame(&mut self, token: Token) {
        if let Some(pair) = &mut self.device.pair {
            pair.blamed = pair.device_of(self.device.queue.id_of(token));
        }
    }

    /// Whether the SSD in front has the oldest operation, if the slice `hangs`, and else the last one that failed.
    pub fn blames_ssd(&self, hangs: bool) -> bool {
        let Some(pair) = self.device.pair.as_deref() else { return false };
        if !hangs {
            return pair.blamed == Some(PairDevice::Ssd);
        }

        let oldest = self.device.queue.start_times().map(|(id, started)| (started, pair.device_of(id))).min();
        matches!(oldest, Some((_, Some(PairDevice::Ssd))))
    }

    /// What commits and superblocks say of the hard disk.
    #[inline]
    pub(crate) fn write_backs(&self) -> u64 {
        self.device.pair.as_ref().map_or(0, |pair| pair.count.durable.write_backs)
    }

    /// One of the devices has completed an operation.
    #[inline(never)]
    pub(crate) fn pair_completed(
        &mut self,
        env: &mut dyn Env,
        token: Token,
        kind: OpKind,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let Some(pair) = self.device.pair.as_deref_mut().or_bug() else { return };
        let device = pair.device_of(self.device.queue.id_of(token)).or_bug();
        let is_back = device == Some(PairDevice::HardDisk);
        match (device, result) {
            _ if kind == OpKind::Discard => {}
            (Some(device), Ok(())) => pair.silent_s[device as usize] = 0,
            _ => pair.blamed = device,
        }

        match op {
            DiskOp::Read { buf, .. } if kind == OpKind::Count => {
                pair.count
                    .copies
                    .push(result.map(|()| Count::decode(buf.as_slice(), self.device.geometry.slice)));
                if let Err(why) = self.read_count(env) {
                    self.open_failed(why);
                }
            }
            DiskOp::Write { bufs, .. } if kind == OpKind::Count => {
                self.scratch.recycle_vec(bufs);
                self.count_written(env, result);
            }
            _ if result.is_err() => self.completed(env, kind, result, op),
            DiskOp::Flush if !is_back && (pair.is_dirty || pair.flushes > 0) => {
                pair.is_dirty = false;
                pair.flushes += 1;
                pair.disk_backlog.push_back(Request { kind, op });
            }
            DiskOp::Flush | DiskOp::Write { durable: true, .. } if is_back => {
                if self.options.planted.has(Bug::CountComesLate) && !self.lifecycle.is_opening() {
                    return self.completed(env, kind, result, op);
                }

                pair.count.waiting.push(Request { kind, op });
                self.write_count(env);
            }
            _ => {
                pair.is_dirty |= is_back && matches!(op, DiskOp::Write { .. });
                self.completed(env, kind, result, op);
            }
        }
    }

    /// What the next superblock says of the count's spare. A pair of an earlier release takes a block for it now.
    pub(crate) fn spare_count_block(&mut self) -> u64 {
        let Some(back) = self.pair_front().filter(|_| self.superblock.current().spare_count == 0) else {
            return self.superblock.current().spare_count;
        };
        self.space.take_within(back + SPARE_COUNT_BLOCK..self.device.blocks, 1).map_or(0, |run| run.start)
    }

    /// Writes all copies of the count again.
    pub(crate) fn rewrite_counts(&mut self, env: &mut dyn Env) {
        let Some(pair) = self.device.pair.as_deref_mut().or_bug() else { return };
        pair.count.rewrites = COUNT_COPIES;
        pair.count.spare_due = 0;
        self.write_count(env);
    }

    /// Raises the count for all that waits, unless one is in flight.
    fn write_count(&mut self, env: &mut dyn Env) {
        let Some(pair) = self.device.pair.as_deref_mut().or_bug() else { return };
        let commit = if self.lifecycle.is_opening() {
            // What an opening has found is named only by the superblock that it ends with.
            pair.count.durable.commit
        } else {
            // The log may lose an empty commit at its end, and be none the older.
            self.log.named().min(self.log.anchor().commit.max(self.superblock.current().checkpoint))
        };

        let Some(count) = pair.count.begin(commit) else { return };
        let block = pair.front_blocks() + pair.count.next_copy;
        self.submit_count(env, count, block);
    }

    fn submit_count(&mut self, env: &mut dyn Env, count: Count, block: u64) {
        let Ok(mut buf) = Self::buffer(env, BLOCK_BYTES) else {
            return self.count_written(env, Err(NO_MEMORY));
        };
        count.encode_into(self.device.geometry.slice, Self::bytes_of(&mut buf));

        let bufs = self.scratch.take_vec_with(buf);
        self.submit(
            env,
            OpKind::Count,
            DiskOp::Write { offset: self.device.offset_of(block), bufs, durable: true },
        );
    }

    /// Passes on the completions that a count has covered.
    fn count_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let Some(pair) = self.device.pair.as_deref_mut().or_bug() else { return };
        if result.is_ok()
            && let Some(count) = pair.count.next_for_spare()
        {
            let [.., spare] = self.superblock.current().count_blocks();
            return self.submit_count(env, count, spare);
        }

        let covered = pair.count.complete(result);
        pair.flushes -= covered.iter().filter(|request| matches!(request.op, DiskOp::Flush)).count() as u32;

        // An opening gets the error with its flush.
        if let Err(error) = result
            && !self.lifecycle.is_opening()
        {
            self.fail(StoreError::Failed(error));
        }

        for Request { kind, op } in covered {
            self.completed(env, kind, result, op);
        }
        self.write_count(env);
    }

    /// After the superblock an opening reads the copies of the count, one by one, as either may be unreadable.
    pub(crate) fn read_count(&mut self, env: &mut dyn Env) -> Result<(), OpenError> {
        // The store may have been closed meanwhile.
        let Some(pair) = self.device.pair.as_deref_mut().filter(|_| self.lifecycle.is_opening()) else {
            return Ok(());
        };
        let start = pair.front_blocks();

        let Some(copy) = pair.count.adopt()? else {
            self.space.mark(Extent { start, len: COUNT_BLOCKS });
            return self.yield_before(env, OpenTask::GrowIndex);
        };

        let block = self.superblock.current().count_blocks()[copy as usize];
        let buf = Self::buffer(env, BLOCK_BYTES)?;
        self.submit(env, OpKind::Count, DiskOp::Read { offset: self.device.offset_of(block), buf });
        Ok(())
    }

    /// Checks, once the log is replayed, that the devices of a pair have come equally far.
    pub(crate) fn check_pair(&mut self, opening: &mut Opening) -> Result<(), OpenError> {
        let Some(Pair { count, .. }) = self.device.pair.as_deref_mut() else { return Ok(()) };
        let last = opening.replay.last();
        if opening.salvage.has_lost_commits() {
            count.durable.commit = count.durable.commit.min(last);
        }

        if self.options.planted.has(Bug::PairTrustsDevices) {
            return Ok(());
        }

        let known = count.logged.max(self.superblock.current().write_backs);
        let verdict =
            if count.is_lost { Err(PairError::NoCount) } else { count.durable.goes_with(known, last) };
        let Err(why) = verdict else { return Ok(()) };

        // Only a salvage gets to write this. It skips some counts, so that the original of an older hard disk is the older one from now on.
        count.durable = Count {
            write_backs: count.durable.write_backs.max(known) + SPARE_COUNT_LAG,
            commit: count.durable.commit.min(last),
        };
        count.rewrites = COUNT_COPIES;
        self.tolerate_damage(opening, DamagedPart::Pair, why.into())
    }
}
