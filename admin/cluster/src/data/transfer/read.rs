//! Many reads in flight, delivered in order. A read that meets a lost block can be split until only such blocks fail.

use super::{CHUNK_BYTES, Pipeline, TransferOptions, write_failed};
use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::ProgressEvent;
use client::{Op, SubmitError};
use meta::problems::LostRange;
use reactor::IoBuf;
use std::collections::BTreeMap;
use std::ops::Range;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// The most lost ranges that one transfer lists. As JSON they have to fit into a message of `image send`.
const LOST_RANGES_MAX: usize = 1_000_000;

/// What a transfer does about a lost block.
pub enum OnLost {
    Fail,
    /// The transfer substitutes zeroes, and adds the block to this list.
    Skip(Vec<LostRange>),
}

impl OnLost {
    /// The ranges that were skipped.
    pub fn into_ranges(self) -> Vec<LostRange> {
        match self {
            Self::Fail => Vec::new(),
            Self::Skip(ranges) => ranges,
        }
    }

    /// The ranges that were skipped so far, or `None` if that is not allowed.
    pub fn skipped(&self) -> Option<&[LostRange]> {
        match self {
            Self::Fail => None,
            Self::Skip(ranges) => Some(ranges),
        }
    }

    fn record_block(&mut self, offset: u64) -> Result<(), Error> {
        let Self::Skip(ranges) = self else { return Ok(()) };
        match ranges.last_mut() {
            Some(last) if last.offset + last.length == offset => last.length += BLOCK_BYTES as u64,
            _ => ranges.push(LostRange { offset, length: BLOCK_BYTES as u64 }),
        }

        if ranges.len() > LOST_RANGES_MAX {
            return Err(Error::refused(
                "list the lost ranges",
                format!("there are more than {LOST_RANGES_MAX}"),
            ));
        }
        Ok(())
    }
}

/// A range that has not been delivered.
enum Slot {
    /// This many bytes are still to be read.
    Pending(u64),
    Read(IoBuf),
    LostBlock,
}

/// The ranges between the one that is delivered next and the last that was asked for, by offset.
#[derive(Default)]
struct ReorderWindow {
    slots: BTreeMap<u64, Slot>,
    /// The lengths of the pending ranges that have not been submitted yet, by offset.
    queued: BTreeMap<u64, u64>,
}

impl ReorderWindow {
    fn queue(&mut self, offset: u64, len: u64) {
        self.slots.insert(offset, Slot::Pending(len));
        self.queued.insert(offset, len);
    }

    /// Narrows a failed read down: first to the size of objects, then to blocks.
    fn split(&mut self, offset: u64) {
        let Some(Slot::Pending(len)) = self.slots.insert(offset, Slot::LostBlock) else { return };
        let step = if len > OBJECT_BYTES as u64 {
            OBJECT_BYTES
        } else if len > BLOCK_BYTES as u64 {
            BLOCK_BYTES
        } else {
            // A single block has failed, and stays marked as lost.
            return;
        };

        for at in (0..len).step_by(step) {
            self.queue(offset + at, (len - at).min(step as u64));
        }
    }

    fn pop_finished(&mut self) -> Option<(u64, Slot)> {
        let first = self.slots.first_entry()?;
        if let Slot::Pending(_) = first.get() {
            return None;
        }
        Some(first.remove_entry())
    }
}

/// Reads any bytes of an image, and passes them to `write` in order. A lost block is an error.
pub fn read_range(
    cluster: &mut Cluster,
    image: OpenImage,
    wanted: Range<u64>,
    pace: TransferOptions<'_>,
    mut write: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> Result<(), Error> {
    let start = wanted.start - wanted.start % BLOCK_BYTES as u64;
    let end = wanted.end.next_multiple_of(BLOCK_BYTES as u64);
    let chunks =
        (start..end).step_by(CHUNK_BYTES as usize).map(|offset| offset..end.min(offset + CHUNK_BYTES));

    Pipeline::new(cluster, image, "read", pace).run(|pipeline| {
        pipeline.read_in_order(chunks, &mut OnLost::Fail, |offset, bytes| {
            let index_of = |address: u64| (address.saturating_sub(offset) as usize).min(bytes.len());
            write(&bytes[index_of(wanted.start)..index_of(wanted.end)])
        })
    })
}

impl Pipeline<'_> {
    /// Reads ascending byte ranges, each of whole blocks and at most `CHUNK_BYTES`, and passes them to `write` in that order.
    /// A range with lost blocks is passed in pieces.
    pub fn read_in_order(
        &mut self,
        ranges: impl Iterator<Item = Range<u64>>,
        on_lost: &mut OnLost,
        mut write: impl FnMut(u64, &[u8]) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        self.read_pieces(ranges, on_lost, |offset, piece| write(offset, piece.unwrap_or(&[0; BLOCK_BYTES])))
    }

    /// Like `read_in_order`, but passes `None` for each block that is skipped.
    pub fn read_pieces(
        &mut self,
        ranges: impl Iterator<Item = Range<u64>>,
        on_lost: &mut OnLost,
        mut write: impl FnMut(u64, Option<&[u8]>) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        let mut ranges = ranges.fuse();
        let mut window = ReorderWindow::default();

        loop {
            self.pace.stop.check()?;

            // Splitting adds no bytes, so the window never holds more than `depth` chunks.
            let free_slots = self.pace.depth.saturating_sub(window.slots.len());
            for range in ranges.by_ref().take(free_slots) {
                window.queue(range.start, range.end - range.start);
            }
            if window.slots.is_empty() {
                return Ok(());
            }

            self.submit_reads(&mut window)?;
            self.reap_read(&mut window, on_lost)?;

            while let Some((offset, slot)) = window.pop_finished() {
                let Slot::Read(buf) = slot else {
                    on_lost.record_block(offset)?;
                    write(offset, None).map_err(write_failed)?;
                    continue;
                };

                write(offset, Some(buf.as_slice())).map_err(write_failed)?;
                self.pace.bar.report(ProgressEvent::Position(offset + buf.len() as u64));
                if buf.len() == CHUNK_BYTES as usize {
                    self.spare.push(buf);
                }
            }
        }
    }

    /// Submits as many of the queued reads as the client takes.
    fn submit_reads(&mut self, window: &mut ReorderWindow) -> Result<(), Error> {
        while let Some((&offset, &len)) = window.queued.first_key_value() {
            let buf = self.buffer(len)?;
            match self.cluster.submit(self.image, Op::Read { offset, buf }, offset) {
                Ok(()) => self.in_flight += 1,
                Err((SubmitError::Busy, _)) if self.in_flight > 0 => break,
                Err((error, _)) => return Err(Error::not_submitted(self.what, offset, error)),
            }
            window.queued.remove(&offset);
        }
        Ok(())
    }

    fn reap_read(&mut self, window: &mut ReorderWindow, on_lost: &OnLost) -> Result<(), Error> {
        let io = self.next_io()?;
        self.in_flight = self.in_flight.saturating_sub(1);

        let offset = io.user;
        match io.result.map_err(|cause| Error::image_io(self.what, offset, cause)) {
            Ok(()) => {
                let buf = io.buf.ok_or_else(|| self.failed(offset, "the read has returned no buffer"))?;
                window.slots.insert(offset, Slot::Read(buf));
            }
            Err(error) if error.is_lost_block() && on_lost.skipped().is_some() => window.split(offset),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
