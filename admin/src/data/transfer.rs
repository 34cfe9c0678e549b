//! Bulk movement of image data: from a file or pipe into an image, out of an image into a file or pipe,
//! and wiping. Many requests are kept in flight; zeroes are neither sent nor written.

mod read;

pub use meta::problems::LostRange;
pub use read::OnLost;

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::{Bar, Step};
use crate::units::ByteSize;
use client::{IoDone, Op, SubmitError};
use placement::Image;
use reactor::IoBuf;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use schemars::JsonSchema;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::signatures::is_zero;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// Bytes moved by one request: eight objects, enough for streaming and little enough for a progress bar.
pub const CHUNK_BYTES: u64 = 8 * OBJECT_BYTES as u64;
/// Requests of 1 MiB that a transfer keeps in flight.
pub const DEFAULT_DEPTH: u16 = 16;
/// How long a failed transfer waits for what it has in flight.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);
/// Objects removed by one request: as many as the client takes at once.
const DELETE_OBJECTS: u64 = client::MAX_IO_BYTES / OBJECT_BYTES as u64;

/// How often a transfer that waits for the cluster looks whether it is to stop.
const STOP_LOOK: Duration = Duration::from_millis(200);

/// The same for a pipe.
pub(crate) const STOP_POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: STOP_LOOK.subsec_nanos() as _ };

/// Reads from a file or pipe, and interrupts each long wait, so that the reader can look whether it is to stop: after a signal
/// the system continues with a read by itself.
pub struct Polled(pub File);

impl Read for Polled {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        match poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&STOP_POLL))? {
            0 => Err(ErrorKind::Interrupted.into()),
            _ => self.0.read(buf),
        }
    }
}

/// How a transfer runs.
#[derive(Clone, Copy)]
pub struct Pace<'a> {
    /// Requests in flight.
    pub depth: usize,
    /// Shows how far it is.
    pub bar: &'a Bar,
    /// Ends it early.
    pub stop: &'a Stop,
    /// Longest wait for any request to complete; `None` waits until the cluster serves again.
    pub patience: Option<Duration>,
}

impl<'a> Pace<'a> {
    /// The usual one.
    pub fn new(bar: &'a Bar, stop: &'a Stop) -> Self {
        Self { depth: DEFAULT_DEPTH.into(), bar, stop, patience: None }
    }
}

/// Requests in flight, and the buffers that wait for the next ones.
pub(crate) struct Pipeline<'a> {
    pub cluster: &'a mut Cluster,
    pub image: OpenImage,
    pub pace: Pace<'a>,
    in_flight: usize,
    spare: Vec<IoBuf>,
    what: &'static str,
}

impl<'a> Pipeline<'a> {
    pub fn new(cluster: &'a mut Cluster, image: OpenImage, what: &'static str, pace: Pace<'a>) -> Self {
        let pace = Pace { depth: pace.depth.max(1), ..pace };
        Self { cluster, image, pace, in_flight: 0, spare: Vec::new(), what }
    }

    /// Does the work, and then waits for what a failure has left in flight.
    pub fn run<T>(mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let result = work(&mut self);
        self.settle().and(result)
    }

    fn buffer(&mut self, len: u64) -> Result<IoBuf, Error> {
        match self.spare.pop_if(|_| len == CHUNK_BYTES) {
            Some(buf) => Ok(buf),
            None => IoBuf::heap(len as usize).map_err(|error| self.failed(0, &error.to_string())),
        }
    }

    pub fn failed(&self, offset: u64, why: &str) -> Error {
        Error::ImageIo { what: self.what, offset, why: why.to_string(), cause: None }
    }

    /// Submits, waiting for a completion when there is no room. `offset` comes back with the completion.
    pub fn submit(
        &mut self,
        mut op: Op,
        offset: u64,
        done: &mut impl FnMut(u64, IoDone) -> Result<Option<IoBuf>, Error>,
    ) -> Result<(), Error> {
        self.pace.stop.check()?;
        while self.in_flight >= self.pace.depth {
            self.reap(done)?;
        }
        loop {
            match self.cluster.submit(self.image, op, offset) {
                Ok(()) => {
                    self.in_flight += 1;
                    return Ok(());
                }
                Err((SubmitError::Busy, back)) if self.in_flight > 0 => {
                    op = back;
                    self.reap(done)?;
                }
                Err((error, _)) => return Err(Error::not_submitted(self.what, offset, error)),
            }
        }
    }

    fn next_io(&mut self) -> Result<IoDone, Error> {
        let patience = self.pace.patience.map(|limit| (limit, Deadline::after(limit)));
        loop {
            if let Some(io) = self.cluster.next_io_until(Deadline::after(STOP_LOOK))? {
                return Ok(io);
            }
            self.pace.stop.check()?;
            if let Some((limit, _)) = patience.filter(|(_, deadline)| deadline.passed()) {
                let what = "the cluster to serve the image".to_owned();
                return Err(Error::timed_out(what, limit));
            }
        }
    }

    fn reap(
        &mut self,
        done: &mut impl FnMut(u64, IoDone) -> Result<Option<IoBuf>, Error>,
    ) -> Result<(), Error> {
        let io = self.next_io()?;
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Err(error) = io.result {
            return Err(Error::image_io(self.what, io.user, error));
        }
        let offset = io.user;
        if let Some(buf) = done(offset, io)? {
            self.spare.push(buf);
        }
        Ok(())
    }

    /// After a failure: lets what is in flight end, so that it cannot be taken for a later transfer's.
    /// Bounded, because operations are tried for ever while the cluster cannot serve.
    pub fn settle(&mut self) -> Result<(), Error> {
        let deadline = Deadline::after(SETTLE_LIMIT);
        while self.in_flight > 0 && self.cluster.next_io_until(deadline)?.is_some() {
            self.in_flight -= 1;
        }
        Ok(())
    }

    pub fn drain(
        &mut self,
        done: &mut impl FnMut(u64, IoDone) -> Result<Option<IoBuf>, Error>,
    ) -> Result<(), Error> {
        while self.in_flight > 0 {
            self.reap(done)?;
        }
        Ok(())
    }
}

/// The error of an output that cannot be written.
pub fn write_failed(source: std::io::Error) -> Error {
    Error::io("write the output", source)
}

/// Where imported bytes come from.
pub enum Source {
    /// A regular file, whose holes are skipped.
    Sparse(File),
    /// Anything that is read from front to end.
    Stream(Box<dyn Read>),
}

/// What was moved.
#[derive(Clone, Copy, Default, Debug, serde::Serialize, JsonSchema)]
pub struct Moved {
    /// Bytes read from the source.
    pub total_bytes: u64,
    /// Bytes that were not zero and were moved.
    pub data_bytes: u64,
}

impl Moved {
    /// For a person.
    pub fn sentence(self, what: &str) -> String {
        format!("{what}: {}, of which {} are not zero", ByteSize(self.total_bytes), ByteSize(self.data_bytes))
    }
}

/// What to do when the source continues past the image's end.
#[derive(Clone, Copy, Debug)]
pub enum Beyond<'a> {
    /// It is an error: the size was given, or is the source's.
    Refuse,
    /// The image, which is being imported, is made larger: the source does not say how long it is.
    Grow(&'a Image),
}

/// What is to be imported.
pub struct Import<'a> {
    /// Where the bytes come from.
    pub source: Source,
    /// How many there must be; `None` takes the end of the source for the end of the data.
    pub expect: Option<u64>,
    /// What to do when there are more than fit.
    pub beyond: Beyond<'a>,
}

/// Copies a source to the start of a freshly created image. Ends with everything durable.
pub fn import(
    cluster: &mut Cluster,
    image: OpenImage,
    import: Import<'_>,
    pace: Pace<'_>,
) -> Result<Moved, Error> {
    Pipeline::new(cluster, image, "write the image", pace).run(|pipeline| import_through(pipeline, import))
}

/// Makes the image so large that `need` bytes fit, and at least twice as large as it was: few changes of its
/// record, and never much more to remove than was written.
fn grow(pipeline: &mut Pipeline<'_>, image: &Image, need: u64) -> Result<(), Error> {
    let size = need.max(pipeline.image.size_bytes.saturating_mul(2)).next_multiple_of(CHUNK_BYTES);
    pipeline.cluster.grow_import(image, &mut pipeline.image, size)
}

/// Fails when a source has not given what it was to give.
fn check_length(got: u64, expect: Option<u64>) -> Result<(), Error> {
    match expect {
        Some(expect) if got != expect => {
            Err(Error::Length { got: ByteSize(got).exact(), expect: ByteSize(expect).exact() })
        }
        _ => Ok(()),
    }
}

fn import_through(pipeline: &mut Pipeline<'_>, import: Import<'_>) -> Result<Moved, Error> {
    let Import { mut source, expect, beyond } = import;
    let read_failed = |error| Error::io("read the source", error);
    let Pace { stop, bar, .. } = pipeline.pace;
    let mut moved = Moved::default();
    let mut give_back = |_: u64, io: IoDone| Ok(io.buf);
    let mut at = 0;
    loop {
        if let Source::Sparse(file) = &mut source {
            let data = next_data(file, at).map_err(read_failed)?;
            // Chunks stay on their grid, so that requests are whole objects.
            at = data.map_or(u64::MAX, |data| data - data % CHUNK_BYTES);
            if at == u64::MAX {
                break;
            }
            file.seek(SeekFrom::Start(at)).map_err(read_failed)?;
        }
        let mut buf = pipeline.buffer(CHUNK_BYTES)?;
        let Some(bytes) = buf.as_mut_slice() else { return Err(pipeline.failed(at, "buffer is shared")) };
        let got = match &mut source {
            Source::Sparse(file) => read_full(file, bytes, stop)?,
            Source::Stream(stream) => read_full(stream, bytes, stop)?,
        };
        if got == 0 {
            break;
        }
        let size = pipeline.image.size_bytes;
        match beyond {
            _ if at + got as u64 <= size => {}
            Beyond::Grow(image) => grow(pipeline, image, at + got as u64)?,
            Beyond::Refuse => {
                return Err(Error::refused(
                    "import",
                    format!("the source is longer than the image ({size} bytes): give a larger --size"),
                ));
            }
        }
        // The last block of a source that is no multiple of a block is filled with zeroes.
        let len = got.next_multiple_of(BLOCK_BYTES);
        if let Some(rest) = bytes.get_mut(got..len) {
            rest.fill(0);
        }
        moved.total_bytes = at + got as u64;
        for (from, len) in data_runs(bytes.get(..len).unwrap_or(&[])) {
            moved.data_bytes += len as u64;
            let offset = at + from as u64;
            pipeline.submit(Op::Write { offset, buf: buf.slice(from, len) }, offset, &mut |_, _| Ok(None))?;
        }
        if buf.is_unique() {
            pipeline.spare.push(buf);
        }
        at += got as u64;
        bar.tell(Step::Position(at));
        if got < CHUNK_BYTES as usize {
            break;
        }
    }
    let length = match &source {
        // It may have been cut or written on meanwhile.
        Source::Sparse(file) => file.metadata().map_err(read_failed)?.len(),
        Source::Stream(_) => moved.total_bytes,
    };
    check_length(length, expect)?;
    pipeline.drain(&mut give_back)?;
    pipeline.submit(Op::Flush, 0, &mut give_back)?;
    pipeline.drain(&mut give_back)?;
    Ok(moved)
}

/// Where exported bytes go.
pub enum Sink {
    /// A regular file: zeroes become holes.
    Sparse(File),
    /// Anything that is written from front to end.
    Stream(Box<dyn Write>),
}

/// Copies a whole image to a sink.
pub fn export(
    cluster: &mut Cluster,
    image: OpenImage,
    sink: Sink,
    on_lost: &mut OnLost,
    pace: Pace<'_>,
) -> Result<Moved, Error> {
    Pipeline::new(cluster, image, "read the image", pace)
        .run(|pipeline| export_through(pipeline, sink, on_lost))
}

fn export_through(pipeline: &mut Pipeline<'_>, mut sink: Sink, on_lost: &mut OnLost) -> Result<Moved, Error> {
    let image = pipeline.image;
    let mut moved = Moved { total_bytes: image.size_bytes, data_bytes: 0 };
    let disk_bytes = pipeline.cluster.disk_bytes(image);
    let chunks = (0..image.size_bytes)
        .step_by(CHUNK_BYTES as usize)
        .map(|at| (at, CHUNK_BYTES.min(image.size_bytes - at)));
    pipeline.read_in_order(chunks, on_lost, |at, bytes| {
        // The library and older clients can write to the rest of the last block: it is left out only if nobody has.
        let bytes = match bytes.split_at_checked(disk_bytes.saturating_sub(at) as usize) {
            Some((disk, padding)) if is_zero(padding) => disk,
            _ => bytes,
        };
        moved.total_bytes = at + bytes.len() as u64;
        write_chunk(&mut sink, at, bytes).map(|data| moved.data_bytes += data)
    })?;
    match &mut sink {
        Sink::Sparse(file) => file.set_len(moved.total_bytes).and_then(|()| file.sync_all()),
        Sink::Stream(stream) => stream.flush(),
    }
    .map_err(write_failed)?;
    Ok(moved)
}

/// Makes `from..to` of an image read as zeroes and frees its objects.
pub fn wipe(
    cluster: &mut Cluster,
    image: OpenImage,
    from: u64,
    to: u64,
    pace: Pace<'_>,
) -> Result<(), Error> {
    Pipeline::new(cluster, image, "remove data of the image", pace)
        .run(|pipeline| wipe_through(pipeline, from, to))
}

fn wipe_through(pipeline: &mut Pipeline<'_>, from: u64, to: u64) -> Result<(), Error> {
    let bar = pipeline.pace.bar;
    let object = OBJECT_BYTES as u64;
    let mut count = |_: u64, _: IoDone| Ok(None);
    let first = from.div_ceil(object);
    let head_end = (first * object).min(to);
    if from < head_end {
        pipeline.submit(Op::WriteZeroes { offset: from, len: head_end - from }, from, &mut count)?;
    }
    let end = to.div_ceil(object);
    let mut at = first;
    while at < end {
        let step = DELETE_OBJECTS.min(end - at);
        pipeline.submit(Op::DeleteObjects { first: at, count: step }, at * object, &mut count)?;
        at += step;
        bar.tell(Step::Position((at * object).min(to) - from));
    }
    pipeline.drain(&mut count)
}

/// The first byte at or after `at` that is not in a hole, or `None` after the last data.
fn next_data(file: &File, at: u64) -> std::io::Result<Option<u64>> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(at)) {
        Ok(data) => Ok(Some(data)),
        Err(Errno::NXIO) => Ok(None),
        // A file system without holes: everything is data.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok((at < file.metadata()?.len()).then_some(at)),
        Err(error) => Err(error.into()),
    }
}

/// Reads until the buffer is full or the source ends; a pipe delivers in pieces of its own choosing.
pub fn read_full(source: &mut dyn Read, buf: &mut [u8], stop: &Stop) -> Result<usize, Error> {
    let mut got = 0;
    while let Some(rest) = buf.get_mut(got..).filter(|rest| !rest.is_empty()) {
        stop.check()?;
        match source.read(rest) {
            Ok(0) => break,
            Ok(bytes) => got += bytes,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(source) => return Err(Error::io("read the source", source)),
        }
    }
    Ok(got)
}

/// Writes a chunk at its place, leaving out zeroes where the sink can have holes. Returns the bytes that
/// were not zero.
fn write_chunk(sink: &mut Sink, at: u64, bytes: &[u8]) -> std::io::Result<u64> {
    let mut data = 0;
    for (from, len) in data_runs(bytes) {
        data += len as u64;
        if let Sink::Sparse(file) = sink {
            file.seek(SeekFrom::Start(at + from as u64))?;
            file.write_all(bytes.get(from..from + len).unwrap_or(&[]))?;
        }
    }
    if let Sink::Stream(stream) = sink {
        stream.write_all(bytes)?;
    }
    Ok(data)
}

/// The runs of blocks that are not all zero: (start, length).
pub(crate) fn data_runs(bytes: &[u8]) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for (index, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
        if is_zero(block) {
            continue;
        }
        let at = index * BLOCK_BYTES;
        match runs.last_mut() {
            Some((from, len)) if *from + *len == at => *len += block.len(),
            _ => runs.push((at, block.len())),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_blocks_are_left_out_and_neighbours_joined() {
        let mut bytes = vec![0u8; 6 * BLOCK_BYTES];
        assert!(data_runs(&bytes).is_empty());
        bytes[BLOCK_BYTES + 4095] = 1;
        bytes[2 * BLOCK_BYTES] = 1;
        bytes[5 * BLOCK_BYTES + 7] = 1;
        assert_eq!(data_runs(&bytes), [(BLOCK_BYTES, 2 * BLOCK_BYTES), (5 * BLOCK_BYTES, BLOCK_BYTES)]);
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
