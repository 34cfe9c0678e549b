//! Writes the records of a stream into an image, erases the stale data between them, and records checkpoints.

use super::CHECKPOINT_EVERY;
use crate::stream::claim::Claim;
use crate::stream::format::{Header, Reader, Record, SKIPPED_BLOCK};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_cluster::context::ProgressEvent;
use admin_cluster::data::changes::{ChangedBlocks, Extent, ImageView};
use admin_cluster::data::lost::{mark_losses, stored_ledger, volume_losses};
use admin_cluster::data::transfer::{Pipeline, TransferOptions, TransferStats};
use client::{MAX_IO_BYTES, Op};
use placement::losses::{LEDGER_AT, Ledger};
use reactor::IoBuf;
use support_os::deadline::Deadline;

/// Writes all records. From byte `stale_from` on, whatever the image holds and the stream does not write is erased.
pub(super) fn write_records(
    cluster: &mut Cluster,
    claim: &mut Claim,
    open: OpenImage,
    reader: &mut Reader<'_>,
    stale_from: u64,
    pace: TransferOptions<'_>,
) -> Result<TransferStats, Error> {
    let reached = claim.reached(&reader.header);
    let stored = if stale_from < claim.image.size_bytes {
        let view = ImageView { image: &claim.image, snapshot: None, open };
        ChangedBlocks::find(cluster, view, None, stale_from.max(reached), pace.stop)?
    } else {
        ChangedBlocks::default()
    };

    let mut ledger =
        if reader.header.file_system { stored_ledger(cluster, open, pace)? } else { Ledger::default() };
    let replaces_ledger = reader.header.base.is_none() && reached == 0 && !ledger.is_empty();
    if replaces_ledger {
        ledger = Ledger::default();
    }

    let mut writer = RecordWriter {
        ledger,
        has_ledger_changed: replaces_ledger,
        pipeline: Pipeline::new(cluster, open, "write the image", pace),
        claim,
        reached,
        next_checkpoint: Deadline::after(CHECKPOINT_EVERY),
        stored,
        stale_from,
    };
    let moved = writer.write_all(reader);
    writer.pipeline.finish(moved)
}

struct RecordWriter<'a> {
    pipeline: Pipeline<'a>,
    claim: &'a mut Claim,
    /// Everything before this offset in the image has been submitted.
    reached: u64,
    next_checkpoint: Deadline,
    /// A window of what the image held before. From `stale_from` on, only what the stream writes may stay.
    stored: ChangedBlocks,
    stale_from: u64,
    /// A volume's ledger as of `reached`. It is stored before each checkpoint, so a resumed stream forgets nothing that was skipped.
    ledger: Ledger,
    has_ledger_changed: bool,
}

impl RecordWriter<'_> {
    fn write_all(&mut self, reader: &mut Reader<'_>) -> Result<TransferStats, Error> {
        let mut moved = TransferStats::default();
        while let Some(record) = self.next_record(reader)? {
            support_os::overrides::begin_step();
            self.tick()?;
            if record.offset + record.len <= self.reached {
                // An earlier transfer has written this record.
                continue;
            }

            self.erase_until(record.offset)?;
            if reader.header.file_system && record.offset == LEDGER_AT {
                self.finish_ledger(Ledger::decode(&record.data), &reader.header)?;
            } else if reader.header.file_system && record.data == SKIPPED_BLOCK {
                self.submit(&Record { data: Vec::new(), ..record })?;
                self.ledger.add_skipped(std::iter::once(record.offset..self.reached));
                self.has_ledger_changed = true;
            } else {
                self.submit(&record)?;
                self.has_ledger_changed |= self.ledger.remove_skipped(&(record.offset..self.reached));
            }
            moved.total_bytes += record.len;
            moved.data_bytes += record.data.len() as u64;

            // A volume's data lies terabytes after its database, so an offset says nothing about its progress.
            let progress = if reader.header.file_system { moved.total_bytes } else { self.reached };
            self.pipeline.pace.bar.report(ProgressEvent::Position(progress));
        }

        if reader.header.file_system && reader.header.base.is_none() && self.reached <= LEDGER_AT {
            self.finish_ledger(Ledger::default(), &reader.header)?;
        }

        self.checkpoint()?;
        self.erase_until(self.claim.image.size_bytes)?;
        self.pipeline.drain()?;
        Ok(moved)
    }

    fn next_record(&mut self, reader: &mut Reader<'_>) -> Result<Option<Record>, Error> {
        let result = reader.next_record(&mut || self.tick());

        // What came before a fault of the stream is kept. After a failed write there must be no checkpoint, because that write
        // leaves a hole before `reached`.
        if let Err(Error::Stream(_)) = result {
            self.checkpoint()?;
        }
        result
    }

    /// Takes the source's ledger, and adds what only the copy knows: what streams have skipped, and this cluster's own losses.
    fn finish_ledger(&mut self, mut ledger: Ledger, header: &Header) -> Result<(), Error> {
        self.pipeline.drain()?;
        if header.base.is_none() {
            // A full stream has replaced all that those losses hit.
            let mut own =
                Ledger::default().with_losses(&volume_losses(self.pipeline.cluster)?, self.claim.image.id);
            own.settle(0);
            ledger.absorb(own);
        }
        ledger.absorb(std::mem::take(&mut self.ledger));
        if ledger.is_empty() {
            return Ok(());
        }

        self.erase_until(LEDGER_AT)?;
        self.reached = LEDGER_AT + ledger.encode().len() as u64;
        self.ledger = ledger;
        self.has_ledger_changed = true;
        Ok(())
    }

    /// Nothing may be in flight.
    fn store_ledger(&mut self) -> Result<(), Error> {
        if !self.ledger.is_empty() {
            mark_losses(self.pipeline.cluster, self.claim.image.id)?;
        }

        let data = self.ledger.encode();
        self.start_write(&Record { offset: LEDGER_AT, len: data.len() as u64, data })?;
        self.has_ledger_changed = false;
        self.pipeline.drain()
    }

    fn submit(&mut self, record: &Record) -> Result<(), Error> {
        self.start_write(record)?;
        self.reached = record.offset + record.len;
        Ok(())
    }

    fn start_write(&mut self, record: &Record) -> Result<(), Error> {
        let offset = record.offset;
        let op = if record.data.is_empty() {
            Op::WriteZeroes { offset, len: record.len }
        } else {
            let buf = IoBuf::copy_of(&record.data)
                .map_err(|error| self.pipeline.failed(offset, &error.to_string()))?;
            Op::Write { offset, buf }
        };

        self.pipeline.submit(op, offset)
    }

    /// Erases the stale data between the last record and this byte.
    fn erase_until(&mut self, end: u64) -> Result<(), Error> {
        let start = self.reached.max(self.stale_from);
        loop {
            let stale = self.stored.extents(start..end, MAX_IO_BYTES);
            for Extent { offset, length: len, .. } in stale.filter(|extent| extent.data) {
                self.pipeline.submit(Op::WriteZeroes { offset, len }, offset)?;
            }

            let Some(next) = self.stored.next else { return Ok(()) };
            if next >= end || start >= end {
                return Ok(());
            }

            // Records ascend, so all that a scan finds from `start` on was there before the stream.
            self.pipeline.drain()?;
            let view = ImageView { image: &self.claim.image, snapshot: None, open: self.pipeline.image };
            self.stored = ChangedBlocks::find(
                self.pipeline.cluster,
                view,
                None,
                next.max(start),
                self.pipeline.pace.stop,
            )?;
        }
    }

    fn tick(&mut self) -> Result<(), Error> {
        self.pipeline.pace.stop.check()?;
        if self.next_checkpoint.passed() { self.checkpoint() } else { Ok(()) }
    }

    fn checkpoint(&mut self) -> Result<(), Error> {
        self.pipeline.drain()?;
        if self.has_ledger_changed {
            self.store_ledger()?;
        }
        self.claim.checkpoint(self.pipeline.cluster, self.reached)?;
        self.next_checkpoint = Deadline::after(CHECKPOINT_EVERY);
        Ok(())
    }
}
