//! Appending to the log (`log`): space for commits and their data, submission, and acknowledgement.
//!
//! `flush` seals the commit being built and submits it: usually one device write, commit block first and data after it.
//! While enough commits are in flight the next one keeps filling, so batches grow with load by themselves.
//!
//! On a crowded slice the data goes into holes (`placing`), so a commit has many pieces. A drive with a volatile cache takes those into
//! its cache, and one flush makes them durable together.

use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

use crate::alloc::Extent;
use crate::commit::{RecordRef, Runs};
use crate::log::{Commit, Piece};
use crate::planted::Bug;
use crate::slice::device::queue::OpKind;
use crate::slice::room::SpaceEffect;
use crate::slice::store::SliceStore;
use crate::types::{COMMITS_IN_FLIGHT_MAX, StoreError, StoreEvent};

/// A remainder that a commit like the last one does not fit in is given back when a commit is sealed, so that a
/// lone write stays one device write. No more is asked than a commit with one object takes: where free space
/// is in short runs, looking for a longer one each time costs more than writing in two pieces now and then.
const EXTENT_LEFT_MAX: u64 = OBJECT_BLOCKS as u64 + 1;
/// Small commits in flight at once. While this many are, the next one fills: each costs a block of its own, a
/// checksum over it and a device write, so under load a few large ones are cheaper than many small ones,
/// and their own completions come often enough. A lone writer never waits.
const COMMITS_SMALL_MAX: usize = 2;
/// From this many pieces on, a commit is flushed as a whole. The flush is a second wait for the drive, which a lone write is spared.
const FLUSHED_PIECES_MIN: usize = 4;

impl SliceStore {
    /// Writes a record that nobody waits for, and for which `checkpoint_need` has kept the room. If that fails, so has the store.
    pub(crate) fn log_rider(&mut self, env: &mut dyn Env, record: &RecordRef<'_>) -> Result<(), StoreError> {
        self.make_room(env, record.crcs.len()).inspect_err(|_| self.fail(StoreError::NoSpace))?;
        self.log.add_rider(record);
        Ok(())
    }

    /// Makes sure that a commit is being built which takes one more record, of this many blocks, and their data.
    pub(crate) fn make_room(&mut self, env: &mut dyn Env, blocks: usize) -> Result<(), StoreError> {
        if let Some(commit) = self.log.building() {
            if commit.has_room(blocks) {
                return Ok(());
            }

            self.seal_commit();
            if !self.lifecycle.is_running() {
                return self.state();
            }
        }

        self.begin_commit(env)
    }

    fn begin_commit(&mut self, env: &mut dyn Env) -> Result<(), StoreError> {
        let buf = match self.log.take_recycled_block() {
            Some(buf) => buf,
            None => {
                let mut buf = Self::buffer(env, BLOCK_BYTES).map_err(|_| StoreError::Busy)?;
                Self::bytes_of(&mut buf).fill(0);
                buf
            }
        };

        let block = self.log.begin(self.scratch.take_vec_with(buf));
        self.overlays.active_mut().add_log_block(block);
        Ok(())
    }

    /// Gives blocks to data that begins at `block` of an object, lists them in `runs`, and adds the data to the commit being built.
    pub(crate) fn place_data(
        &mut self,
        slot: u32,
        block: usize,
        data: &[IoBuf],
        runs: &mut Runs,
    ) -> Result<(), StoreError> {
        let total = data.iter().map(|buf| buf.len() / BLOCK_BYTES).sum::<usize>() as u64;
        if total == 0 {
            return Ok(());
        }
        self.moves.note_write(slot);

        if total == 1
            && let Some(buf) = data.first()
            && let Some(reused) = self.log.take_for_reuse()
        {
            runs.push(reused, 1);
            self.log.add_data(Extent::block(reused), buf.clone(), &mut self.scratch);
            return Ok(());
        }

        let is_on_hard_disk = self.is_on_hard_disk();
        let goes_to_back = is_on_hard_disk && self.route_to_back(slot, block, total);
        if is_on_hard_disk && !goes_to_back {
            self.lengthen_head(total);
        }

        let mut left = total;
        let mut place = Extent::default();
        for buf in data {
            let mut offset = 0;
            while offset < buf.len() {
                if place.len == 0 {
                    let apart = if goes_to_back {
                        self.space.take_back(left)
                    } else if is_on_hard_disk {
                        None
                    } else {
                        self.take_apart(slot, block + (total - left) as usize, left)
                    };
                    place = apart.map_or_else(|| self.take_from_head(left), Ok)?;
                    if self.objects.has_bands()
                        && let Some(object) = self.objects.index().object(slot)
                    {
                        place = self.confine(object, place);
                    }
                }

                let extent = place.take_first(((buf.len() - offset) / BLOCK_BYTES) as u64);
                self.log.add_data(extent, buf.slice(offset, extent.bytes()), &mut self.scratch);
                runs.push(extent.start, extent.len as u8);
                offset += extent.bytes();
                left -= extent.len;
            }
        }
        Ok(())
    }

    /// Takes up to `want` blocks of the log's head.
    fn take_from_head(&mut self, want: u64) -> Result<Extent, StoreError> {
        self.refill_head(1)?;
        Ok(self.log.take_from_head(want))
    }

    /// When nothing is in flight, an empty commit follows the last one. It carries that one's records, and names it as durable.
    pub(crate) fn name_last_commit(&mut self) {
        if self.lifecycle.is_running() && self.available() > self.kept_from(SpaceEffect::Shrink) {
            self.log.request_empty_commit(self.last_checkpointed());
        }
    }

    /// Seals the commit being built, if there is one: from now on the next commit's place is fixed.
    pub(crate) fn seal_commit(&mut self) {
        let Some(commit) = self.log.building() else { return };
        let least = if self.is_crowded() { 1 } else { (1 + commit.data_blocks()).min(EXTENT_LEFT_MAX) };

        if self.refill_head(least).is_err() {
            return;
        }
        self.separate_lanes(least);

        let detour = if self.is_on_hard_disk() { self.follow_large_writes() } else { None };
        self.log.seal(detour);
    }

    /// Submits as many commits as may be in flight.
    pub(crate) fn submit_commits(&mut self, env: &mut dyn Env) {
        // Without memory for the empty commit, the next flush tries again.
        if self.log.needs_empty_commit() && self.begin_commit(env).is_err() {
            return;
        }
        self.log.end_empty_commit_request();

        while self.log.in_flight() < COMMITS_IN_FLIGHT_MAX {
            if !self.log.has_sealed() && self.is_time_to_seal() {
                self.seal_commit();
            }

            let Some(commit) = self.log.pop_sealed() else { return };
            self.submit_commit(env, commit);
        }
    }

    /// Whether the commit being built goes out now, rather than fill until another one is durable.
    #[inline]
    fn is_time_to_seal(&self) -> bool {
        let Some(commit) = self.log.building() else { return false };
        if self.logs_to_hard_disk() {
            // A second commit would wait for a whole rotation.
            return self.log.in_flight() == 0;
        }

        self.log.in_flight() < COMMITS_SMALL_MAX || commit.is_large()
    }

    fn submit_commit(&mut self, env: &mut dyn Env, mut commit: Commit) {
        let write_backs = self.write_backs();
        self.log.finish_block(&mut commit, self.superblock.current(), write_backs);

        if self.options.planted.has(Bug::AckBeforeDurable) {
            self.events
                .extend(commit.drain_tickets().map(|ticket| StoreEvent::Done { ticket, result: Ok(()) }));
        }

        let is_flushed = commit.piece_count() >= FLUSHED_PIECES_MIN
            && self.device.has_volatile_cache()
            && !self.is_on_hard_disk();
        if is_flushed && !self.options.planted.has(Bug::CommitFlushOmitted) {
            commit.require_flush();
        }

        let number = commit.number();
        for (nth, Piece { extent, bufs }) in commit.drain_pieces().enumerate() {
            let write =
                DiskOp::Write { offset: self.device.offset_of(extent.start), bufs, durable: !is_flushed };
            self.submit(env, OpKind::Commit { number, is_first: nth == 0 }, write);
        }
        self.log.submitted(commit);
    }

    /// A device write of a commit has ended, or its flush.
    pub(crate) fn commit_written(&mut self, env: &mut dyn Env, number: u64, result: Result<(), DiskError>) {
        if let Err(error) = result {
            return self.fail(StoreError::Failed(error));
        }
        if self.log.write_completed(number) {
            return self.submit(env, OpKind::CommitFlush { number }, DiskOp::Flush);
        }

        let throttles = self.is_on_hard_disk();
        while let Some(commit) = self.log.pop_durable() {
            self.counters.commits += 1;
            self.counters.mutations += u64::from(commit.mutations());

            if throttles {
                self.moves.note_durable(commit.drain_tickets());
            } else {
                for ticket in commit.drain_tickets() {
                    self.events.push_back(StoreEvent::Done { ticket, result: Ok(()) });
                }
            }

            let mut named = commit.names_durable();
            if self.options.planted.has(Bug::ReuseWhenDurable) {
                named = commit.number();
            }
            self.release_named(named);
        }
    }

    /// Something durable says that commits up to `named` are durable: what they superseded is free.
    pub(crate) fn release_named(&mut self, named: u64) {
        self.log.mark_named(named);
        while let Some(block) = self.log.pop_reusable(named) {
            self.free_superseded(block);
        }
    }
}
