//! An image as a raw disk. Scans say where it has data, and only that is read.
//!
//! A scan needs all placement groups of its pools, while a read needs one. So where no list can be had, everything is read for a
//! while, and then the nodes are asked again. The reads alone decide whether an export fails.

use super::{CHUNK_BYTES, OnLost, Pipeline, TransferOptions, TransferStats, data_runs, write_failed};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::ProgressEvent;
use crate::data::changes::ChangedBlocks;
use crate::data::footprint::FootprintScan;
use crate::data::source::ExportSource;
use client::OpenMode;
use meta::txn::edit::Edit;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::ops::Range;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::signatures::is_zero;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// An image up to this size is read in full: that costs no more than asking all primaries.
const UNSCANNED_BYTES_MAX: u64 = 64 << 20;
/// How long the first scan may take. Each one that fails doubles this, so that a slow scan gets its time in the end.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed attempt at a list, everything is read for this many times as long as the attempt took.
const UNLISTED_TIME_FACTOR: u32 = 4;

/// Where exported bytes go.
pub enum Sink {
    /// A regular file: zeroes become holes.
    Sparse(File),
    /// Anything that is written from front to end.
    Stream(Box<dyn Write>),
}

/// A sink that is given the pieces of a disk in ascending order. What lies between them is zeroes.
struct DiskWriter<'a> {
    sink: Sink,
    disk_bytes: u64,
    /// Its `total_bytes` is where the last piece has ended.
    moved: TransferStats,
    zeroes: Vec<u8>,
    pace: TransferOptions<'a>,
}

impl DiskWriter<'_> {
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // The library can write to the rest of the last block: it is left out only if nobody has.
        let bytes = match bytes.split_at_checked(self.disk_bytes.saturating_sub(offset) as usize) {
            Some((disk, padding)) if is_zero(padding) => disk,
            _ => bytes,
        };
        self.skip_to(offset)?;

        for run in data_runs(bytes) {
            self.moved.data_bytes += run.len() as u64;
            if let Sink::Sparse(file) = &mut self.sink {
                file.seek(SeekFrom::Start(offset + run.start as u64))?;
                file.write_all(&bytes[run])?;
            }
        }
        if let Sink::Stream(stream) = &mut self.sink {
            stream.write_all(bytes)?;
        }

        self.moved.total_bytes = offset + bytes.len() as u64;
        Ok(())
    }

    /// Writes the zeroes before a piece, unless the sink can have holes. That may take hours, so it ends at a cancellation.
    fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let Sink::Stream(stream) = &mut self.sink else { return Ok(()) };

        for hole in chunks(self.moved.total_bytes..offset) {
            if self.pace.stop.is_requested() {
                return Err(ErrorKind::Interrupted.into());
            }
            stream.write_all(&self.zeroes[..(hole.end - hole.start) as usize])?;
            self.pace.bar.report(ProgressEvent::Position(hole.end));
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<TransferStats> {
        match &mut self.sink {
            Sink::Sparse(file) => {
                // The file may end with a hole, which no write has created.
                file.set_len(self.moved.total_bytes)?;
                file.sync_all()?;
            }
            Sink::Stream(stream) => stream.flush()?,
        }
        Ok(self.moved)
    }
}

/// Copies a whole image to a sink.
pub fn export(
    cluster: &mut Cluster,
    source: &ExportSource,
    sink: Sink,
    on_lost: &mut OnLost,
    pace: TransferOptions<'_>,
) -> Result<TransferStats, Error> {
    let writer = DiskWriter {
        sink,
        disk_bytes: cluster.disk_bytes(source.open),
        moved: TransferStats::default(),
        zeroes: vec![0; CHUNK_BYTES as usize],
        pace,
    };
    Pipeline::new(cluster, source.open, "read the image", pace)
        .run(|pipeline| RawExport { pipeline, source, writer, on_lost }.run())
}

struct RawExport<'a, 'b> {
    pipeline: &'a mut Pipeline<'b>,
    source: &'a ExportSource,
    writer: DiskWriter<'a>,
    on_lost: &'a mut OnLost,
}

impl RawExport<'_, '_> {
    fn run(mut self) -> Result<TransferStats, Error> {
        let size_bytes = self.source.open.size_bytes;

        // The last block is always read, and after all scans. That fails if the image was removed, rolled back or made smaller
        // meanwhile, so that nothing passes for a hole that has gone in such a way.
        let last_byte = size_bytes.saturating_sub(1);
        let is_listed = size_bytes > UNSCANNED_BYTES_MAX;
        let tail_bytes = if is_listed { BLOCK_BYTES as u64 } else { CHUNK_BYTES };
        let tail_at = last_byte - last_byte % tail_bytes;
        if is_listed {
            self.copy_data_below(tail_at)?;
        } else {
            self.copy(chunks(0..tail_at))?;
        }

        // The tail is held back, so that a torn export never has its full length.
        let mut tail = Vec::new();
        self.pipeline
            .read_in_order(chunks(tail_at..size_bytes), self.on_lost, |_, bytes| tail.write_all(bytes))?;
        self.source.check_one_instant(self.pipeline.cluster)?;

        let written = self.writer.write(tail_at, &tail);
        self.pipeline.pace.stop.check()?;
        written.map_err(write_failed)?;
        self.writer.finish().map_err(write_failed)
    }

    fn copy_data_below(&mut self, end: u64) -> Result<(), Error> {
        let pace = self.pipeline.pace;
        let mut scan_timeout = FIRST_SCAN_TIMEOUT;
        let mut from = 0;

        while from < end {
            let stopwatch = Stopwatch::start();
            match list_data(self.pipeline.cluster, self.source, from, scan_timeout, pace.stop) {
                Ok(window) => {
                    self.copy(data_ranges(&window, from..end))?;
                    from = window.next.unwrap_or(end);
                }
                Err(error) => {
                    pace.stop.check()?;
                    if scan_timeout == FIRST_SCAN_TIMEOUT {
                        pace.bar.report(ProgressEvent::Note(&format!("holes are read, too: {error}")));
                    }

                    from = self.copy_all_for(stopwatch.elapsed() * UNLISTED_TIME_FACTOR, from..end)?;
                    scan_timeout = scan_timeout.saturating_mul(2);
                }
            }
        }
        Ok(())
    }

    /// Copies a range with its holes, at least a chunk of it, until the time is over. Returns the byte that it has reached.
    fn copy_all_for(&mut self, time: Duration, range: Range<u64>) -> Result<u64, Error> {
        let deadline = Deadline::after(time);
        let mut reached = range.start;

        let in_time =
            chunks(range.clone()).take_while(|chunk| chunk.start == range.start || !deadline.passed());
        self.copy(in_time.inspect(|chunk| reached = chunk.end))?;
        Ok(reached)
    }

    fn copy(&mut self, ranges: impl Iterator<Item = Range<u64>>) -> Result<(), Error> {
        let copied = self
            .pipeline
            .read_in_order(ranges, self.on_lost, |offset, bytes| self.writer.write(offset, bytes));
        // A cancellation within a hole looks like a failed write, so it is reported first.
        self.pipeline.pace.stop.check()?;
        copied
    }
}

/// Lists the window from byte `from` on of the blocks that the source reads. Every other block of the window reads as zeroes.
fn list_data(
    cluster: &Cluster,
    source: &ExportSource,
    from: u64,
    timeout: Duration,
    stop: &Stop,
) -> Result<ChangedBlocks, Error> {
    // A scan that is given up stays in flight, and must not be taken for a read.
    let lister = &mut cluster.connect_again()?;
    let image = &source.image;
    let via = lister.open_exactly(image, OpenMode::Maintenance)?;

    let is_overdue = |waited| waited >= timeout;
    let mut scan = FootprintScan { cluster: lister, via, is_overdue: &is_overdue, stop, rest_factor: 0 };
    let window = scan.readable(image, source.view().snapshot, from)?;

    // A snapshot is opened by its name and scanned by its layer. Both mean the same if the name has stayed with the layer.
    if let Some(snapshot) = &source.snapshot {
        let named = lister.snapshot_named(image.id, &snapshot.name)?;
        if cluster.id_of(source.open) != Some(image.id)
            || named.is_none_or(|named| named.key() != snapshot.key())
        {
            return Err(Error::Changed { what: format!("snapshot {}", snapshot.name) });
        }
    }

    // An object that cannot be decoded does not read as zeroes, whatever the scans say about it.
    if lister.dry_run(Edit::FindUndecided { image: image.id })? {
        return Err(Error::refused("list the image's blocks", "some objects cannot be decoded"));
    }
    Ok(window)
}

/// Cuts a range into pieces of `CHUNK_BYTES`.
fn chunks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(CHUNK_BYTES as usize).map(move |offset| offset..end.min(offset + CHUNK_BYTES))
}

/// What to read for the data in a part of a window. Holes shorter than an object are read along, so that each object takes one request.
fn data_ranges(window: &ChangedBlocks, within: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let extents = window.extents(within, CHUNK_BYTES).filter(|extent| extent.data);
    let mut ranges = extents.map(|extent| extent.offset..extent.offset + extent.length).peekable();

    std::iter::from_fn(move || {
        let mut range = ranges.next()?;
        let chunk_end = (range.start + 1).next_multiple_of(CHUNK_BYTES);
        while let Some(next) =
            ranges.next_if(|next| next.start < chunk_end.min(range.end + OBJECT_BYTES as u64))
        {
            range.end = next.end;
        }
        Some(range)
    })
}
