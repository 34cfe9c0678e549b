//! Bulk movement of image data: from a file or pipe into an image, out of an image into a file or pipe,
//! and wiping. Many requests are kept in flight; zeroes are neither sent nor written.

mod export;
mod read;

pub use export::{Sink, export};
pub use meta::problems::LostRange;
pub use read::{OnLost, read_range};

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::{Bar, ProgressEvent};
use crate::units::ByteSize;
use client::{IoDone, Op, SubmitError};
use placement::Image;
use reactor::IoBuf;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use schemars::JsonSchema;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::signatures::is_zero;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// Bytes moved by one request: eight objects, enough for streaming and little enough for a progress bar.
pub const CHUNK_BYTES: u64 = 8 * OBJECT_BYTES as u64;
/// Requests of 1 MiB that a transfer keeps in flight.
pub const DEFAULT_DEPTH: u16 = 16;
/// How long a failed transfer waits for what it has in flight.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Objects removed by one request: as many as the client takes at once.
const DELETE_OBJECTS: u64 = client::MAX_IO_BYTES / OBJECT_BYTES as u64;

/// How often a transfer that is waiting checks for cancellation.
const STOP_CHECK_EVERY: Duration = Duration::from_millis(200);

/// `STOP_CHECK_EVERY` as a timeout for `poll`.
pub const STOP_POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: STOP_CHECK_EVERY.subsec_nanos() as _ };

/// A reader of a file or pipe that returns `Interrupted` after each long wait, so that its caller can check for cancellation.
/// A signal alone does not achieve that, because the kernel restarts the read.
pub struct InterruptibleReader(pub File);

impl Read for InterruptibleReader {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        match poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&STOP_POLL))? {
            0 => Err(ErrorKind::Interrupted.into()),
            _ => self.0.read(buf),
        }
    }
}

/// How a transfer runs.
#[derive(Clone, Copy)]
pub struct TransferOptions<'a> {
    /// Requests in flight.
    pub depth: usize,
    pub bar: &'a Bar,
    pub stop: &'a Stop,
    /// Longest wait for any request to complete; `None` waits until the cluster serves again.
    pub timeout: Option<Duration>,
}

impl<'a> TransferOptions<'a> {
    /// Uses the default depth, and no timeout.
    pub fn new(bar: &'a Bar, stop: &'a Stop) -> Self {
        Self { depth: DEFAULT_DEPTH.into(), bar, stop, timeout: None }
    }
}

/// Requests in flight, and the buffers that wait for the next ones.
pub struct Pipeline<'a> {
    pub cluster: &'a mut Cluster,
    pub image: OpenImage,
    pub pace: TransferOptions<'a>,
    in_flight: usize,
    spare: Vec<IoBuf>,
    /// The action to name in errors.
    what: &'static str,
}

impl<'a> Pipeline<'a> {
    pub fn new(
        cluster: &'a mut Cluster,
        image: OpenImage,
        what: &'static str,
        pace: TransferOptions<'a>,
    ) -> Self {
        let pace = TransferOptions { depth: pace.depth.max(1), ..pace };
        Self { cluster, image, pace, in_flight: 0, spare: Vec::new(), what }
    }

    /// Does the work, and then waits for what a failure has left in flight.
    pub fn run<T>(mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let result = work(&mut self);
        self.finish(result)
    }

    /// Ends the work that has led to this result.
    pub fn finish<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        self.settle()?;
        result.map_err(|error| self.name_limit(error))
    }

    /// Nodes refuse a write alike for every limit, so this asks which one it has met. Without an answer the error stays as it is.
    fn name_limit(&mut self, mut error: Error) -> Error {
        if error.is_out_of_space()
            && let Error::ImageIo { why, .. } = &mut error
            && let Some(id) = self.cluster.id_of(self.image)
            && let Ok(image) = self.cluster.image_by_id(id)
            && let Ok(Some(limit)) = crate::quotas::limit_met(self.cluster, &image)
        {
            *why = format!("no space left: {limit}");
        }
        error
    }

    fn buffer(&mut self, len: u64) -> Result<IoBuf, Error> {
        if len == CHUNK_BYTES
            && let Some(buf) = self.spare.pop()
        {
            return Ok(buf);
        }
        IoBuf::heap(len as usize).map_err(|error| self.failed(0, &error.to_string()))
    }

    pub fn failed(&self, offset: u64, why: &str) -> Error {
        Error::ImageIo { what: self.what, offset, why: why.to_string(), cause: None }
    }

    /// Submits an operation, first waiting for completions if the queue is full. `offset` is the position to name if it fails.
    pub fn submit(&mut self, mut op: Op, offset: u64) -> Result<(), Error> {
        self.pace.stop.check()?;
        while self.in_flight >= self.pace.depth {
            self.reap()?;
        }

        loop {
            match self.cluster.submit(self.image, op, offset) {
                Ok(()) => {
                    self.in_flight += 1;
                    return Ok(());
                }
                Err((SubmitError::Busy, refused)) if self.in_flight > 0 => {
                    op = refused;
                    self.reap()?;
                }
                Err((error, _)) => return Err(Error::not_submitted(self.what, offset, error)),
            }
        }
    }

    fn next_io(&mut self) -> Result<IoDone, Error> {
        let stopwatch = Stopwatch::start();
        loop {
            if let Some(io) = self.cluster.next_io_until(Deadline::after(STOP_CHECK_EVERY))? {
                return Ok(io);
            }

            self.pace.stop.check()?;
            if let Some(timeout) = self.pace.timeout
                && stopwatch.elapsed() >= timeout
            {
                return Err(Error::timed_out("the cluster to serve the image", timeout));
            }
        }
    }

    /// Waits for one completion, and returns its result.
    fn reap(&mut self) -> Result<(), Error> {
        let io = self.next_io()?;
        self.in_flight = self.in_flight.saturating_sub(1);
        io.result.map_err(|cause| Error::image_io(self.what, io.user, cause))
    }

    /// Discards the completions that a failure has left in flight, so that a later transfer cannot mistake them for its own.
    /// The wait is bounded, because operations are retried for ever while the cluster cannot serve.
    pub fn settle(&mut self) -> Result<(), Error> {
        let deadline = Deadline::after(SETTLE_TIMEOUT);
        while self.in_flight > 0 && self.cluster.next_io_until(deadline)?.is_some() {
            self.in_flight -= 1;
        }
        Ok(())
    }

    /// Waits until all operations have succeeded, or one has failed.
    pub fn drain(&mut self) -> Result<(), Error> {
        while self.in_flight > 0 {
            self.reap()?;
        }
        Ok(())
    }
}

/// The error of an output that cannot be written.
pub fn write_failed(source: std::io::Error) -> Error {
    Error::io("write the output", source)
}

/// Where imported bytes come from.
pub enum ImportSource {
    /// A regular file, whose holes are skipped.
    Sparse(File),
    /// Anything that is read from front to end.
    Stream(Box<dyn Read>),
}

/// How much data a transfer has moved.
#[derive(Clone, Copy, Default, Debug, serde::Serialize, JsonSchema)]
#[schemars(rename = "Moved")]
pub struct TransferStats {
    /// Bytes read from the source.
    pub total_bytes: u64,
    /// Bytes that were not zero and were moved.
    pub data_bytes: u64,
}

impl TransferStats {
    /// Summarises the transfer for the user.
    pub fn summary(self, what: &str) -> String {
        format!("{what}: {}, of which {} are not zero", ByteSize(self.total_bytes), ByteSize(self.data_bytes))
    }
}

/// What to do when the source continues past the image's end.
#[derive(Clone, Copy, Debug)]
pub enum OnOverflow<'a> {
    /// The import fails, because the size was given or is that of the source.
    Refuse,
    /// The image, which is being imported, is made larger: the source does not say how long it is.
    Grow(&'a Image),
}

/// What is to be imported.
pub struct Import<'a> {
    pub source: ImportSource,
    /// The length that the source must have. With `None`, any length is accepted.
    pub expect: Option<u64>,
    pub beyond: OnOverflow<'a>,
}

/// Copies a source to the start of a freshly created image. Ends with everything durable.
pub fn import(
    cluster: &mut Cluster,
    image: OpenImage,
    import: Import<'_>,
    pace: TransferOptions<'_>,
) -> Result<TransferStats, Error> {
    Pipeline::new(cluster, image, "write the image", pace).run(|pipeline| run_import(pipeline, import))
}

/// Enlarges the image so that `needed_bytes` fit. It at least doubles, so its record changes rarely, and there is never much
/// more to remove afterwards than was written.
fn grow(pipeline: &mut Pipeline<'_>, image: &Image, needed_bytes: u64) -> Result<(), Error> {
    let size = needed_bytes.max(pipeline.image.size_bytes.saturating_mul(2)).next_multiple_of(CHUNK_BYTES);
    pipeline.cluster.grow_import(image, &mut pipeline.image, size)
}

/// Fails if a source did not have the expected length.
fn check_length(got: u64, expect: Option<u64>) -> Result<(), Error> {
    match expect {
        Some(expect) if got != expect => {
            Err(Error::Length { got: ByteSize(got).exact(), expect: ByteSize(expect).exact() })
        }
        _ => Ok(()),
    }
}

fn read_failed(source: std::io::Error) -> Error {
    Error::io("read the source", source)
}

impl ImportSource {
    /// Skips holes from `offset` on, and returns the offset of the next chunk to read, or `None` if only holes are left.
    fn seek_next_chunk(&mut self, offset: u64) -> std::io::Result<Option<u64>> {
        let Self::Sparse(file) = self else { return Ok(Some(offset)) };
        let Some(data) = next_data(file, offset)? else { return Ok(None) };

        // Chunks stay aligned, so that requests cover whole objects.
        let chunk = data - data % CHUNK_BYTES;
        file.seek(SeekFrom::Start(chunk))?;
        Ok(Some(chunk))
    }

    fn reader(&mut self) -> &mut dyn Read {
        match self {
            Self::Sparse(file) => file,
            Self::Stream(stream) => stream,
        }
    }
}

/// The bytes that an import of this file writes. The file is read for that, and rewound.
pub fn count_data_bytes(file: &mut File, stop: &Stop) -> Result<u64, Error> {
    let mut source = ImportSource::Sparse(file.try_clone().map_err(read_failed)?);
    let mut chunk = vec![0; CHUNK_BYTES as usize];
    let mut position = 0;
    let mut data_bytes = 0;

    while let Some(offset) = source.seek_next_chunk(position).map_err(read_failed)? {
        stop.check()?;
        let len = read_full(source.reader(), &mut chunk, stop)?;
        data_bytes += data_runs(&chunk[..len]).iter().map(|run| run.len() as u64).sum::<u64>();
        position = offset + len as u64;
        if len < chunk.len() {
            break;
        }
    }

    file.rewind().map_err(read_failed)?;
    Ok(data_bytes)
}

fn run_import(pipeline: &mut Pipeline<'_>, import: Import<'_>) -> Result<TransferStats, Error> {
    let Import { mut source, expect, beyond } = import;
    let mut moved = TransferStats::default();

    while let Some(offset) = source.seek_next_chunk(moved.total_bytes).map_err(read_failed)? {
        let mut buf = pipeline.buffer(CHUNK_BYTES)?;
        let Some(bytes) = buf.as_mut_slice() else { return Err(pipeline.failed(offset, "buffer is shared")) };
        let len = read_full(source.reader(), bytes, pipeline.pace.stop)?;
        if len == 0 {
            break;
        }

        let end = offset + len as u64;
        ensure_size(pipeline, end, beyond)?;

        // A source that ends within a block is padded with zeroes.
        let padded_len = len.next_multiple_of(BLOCK_BYTES);
        bytes[len..padded_len].fill(0);
        moved.data_bytes += submit_chunk(pipeline, offset, buf, padded_len)?;
        moved.total_bytes = end;

        pipeline.pace.bar.report(ProgressEvent::Position(end));
        if len < CHUNK_BYTES as usize {
            break;
        }
    }

    let length = match &source {
        // The file may have been truncated or extended meanwhile.
        ImportSource::Sparse(file) => file.metadata().map_err(read_failed)?.len(),
        ImportSource::Stream(_) => moved.total_bytes,
    };
    check_length(length, expect)?;

    pipeline.drain()?;
    pipeline.submit(Op::Flush, 0)?;
    pipeline.drain()?;
    Ok(moved)
}

fn ensure_size(pipeline: &mut Pipeline<'_>, needed_bytes: u64, beyond: OnOverflow<'_>) -> Result<(), Error> {
    let size = pipeline.image.size_bytes;
    if needed_bytes <= size {
        return Ok(());
    }

    match beyond {
        OnOverflow::Grow(image) => grow(pipeline, image, needed_bytes),
        OnOverflow::Refuse => Err(Error::refused(
            "import",
            format!("the source is longer than the image ({size} bytes): give a larger --size"),
        )),
    }
}

/// Submits writes for the non-zero blocks among the first `len` bytes of `buf`, and returns their total length.
fn submit_chunk(
    pipeline: &mut Pipeline<'_>,
    chunk_offset: u64,
    buf: IoBuf,
    len: usize,
) -> Result<u64, Error> {
    let mut data_bytes = 0;
    for run in data_runs(&buf.as_slice()[..len]) {
        let offset = chunk_offset + run.start as u64;
        pipeline.submit(Op::Write { offset, buf: buf.slice(run.start, run.len()) }, offset)?;
        data_bytes += run.len() as u64;
    }

    if buf.is_unique() {
        pipeline.spare.push(buf);
    }
    Ok(data_bytes)
}

/// Makes `from..to` of an image read as zeroes and frees its objects.
pub fn wipe(
    cluster: &mut Cluster,
    image: OpenImage,
    from: u64,
    to: u64,
    pace: TransferOptions<'_>,
) -> Result<(), Error> {
    Pipeline::new(cluster, image, "remove data of the image", pace)
        .run(|pipeline| run_wipe(pipeline, from, to))
}

fn run_wipe(pipeline: &mut Pipeline<'_>, from: u64, to: u64) -> Result<(), Error> {
    const OBJECT: u64 = OBJECT_BYTES as u64;

    // An object that begins before the range cannot be deleted, so its part within the range is zeroed.
    let first_object = from.div_ceil(OBJECT);
    let head_end = (first_object * OBJECT).min(to);
    if from < head_end {
        pipeline.submit(Op::WriteZeroes { offset: from, len: head_end - from }, from)?;
    }

    let end_object = to.div_ceil(OBJECT);
    let mut index = first_object;
    while index < end_object {
        let count = DELETE_OBJECTS.min(end_object - index);
        pipeline.submit(Op::DeleteObjects { first: index, count }, index * OBJECT)?;
        index += count;
        pipeline.pace.bar.report(ProgressEvent::Position((index * OBJECT).min(to) - from));
    }
    pipeline.drain()
}

/// The first byte at or after `offset` that is not in a hole, or `None` after the last data.
fn next_data(file: &File, offset: u64) -> std::io::Result<Option<u64>> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Ok(data) => Ok(Some(data)),
        Err(Errno::NXIO) => Ok(None),
        // This file system knows no holes, so everything is data.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => {
            if offset < file.metadata()?.len() {
                Ok(Some(offset))
            } else {
                Ok(None)
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// Reads until the buffer is full or the source ends; a pipe delivers in pieces of its own choosing.
pub fn read_full(source: &mut dyn Read, buf: &mut [u8], stop: &Stop) -> Result<usize, Error> {
    let mut filled = 0;
    while filled < buf.len() {
        stop.check()?;
        match source.read(&mut buf[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(read_failed(error)),
        }
    }
    Ok(filled)
}

/// The byte ranges of the runs of blocks that are not all zero.
pub fn data_runs(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
        if is_zero(block) {
            continue;
        }

        let offset = index * BLOCK_BYTES;
        match runs.last_mut() {
            Some(last) if last.end == offset => last.end += block.len(),
            _ => runs.push(offset..offset + block.len()),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn zero_blocks_are_left_out_and_neighbours_joined() {
        let mut bytes = vec![0u8; 6 * BLOCK_BYTES];
        assert!(data_runs(&bytes).is_empty());
        bytes[BLOCK_BYTES + 4095] = 1;
        bytes[2 * BLOCK_BYTES] = 1;
        bytes[5 * BLOCK_BYTES + 7] = 1;
        assert_eq!(data_runs(&bytes), [BLOCK_BYTES..3 * BLOCK_BYTES, 5 * BLOCK_BYTES..6 * BLOCK_BYTES]);
    }

    #[test]
    fn holes_are_found_and_the_end_too() {
        let mut file = tempfile::tempfile().unwrap();
        file.set_len(64 << 20).unwrap();
        file.seek(SeekFrom::Start(32 << 20)).unwrap();
        file.write_all(&[1; 4096]).unwrap();
        assert_eq!(next_data(&file, 0).unwrap(), Some(32 << 20));
        assert_eq!(next_data(&file, 40 << 20).unwrap(), None);
    }
}
