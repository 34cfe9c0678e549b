//! Writes that have been acknowledged as unstable, on their way to the leader.
//!
//! Data waits only while an earlier write of its file is in flight, and adjacent writes are merged meanwhile. The invariants:
//!
//! - A file takes unstable writes only from the caller whose stable write has just succeeded, and only while the leader answers.
//! - Data is buffered only under an exclusive lease, and within its space. The lease is returned only after that data has ended.
//! - Writes start in the order of their arrival, and never beside one that they overlap.
//! - Every failure changes the file system's verifier before anybody learns that the write has ended.

use crate::wakers::Wakers;
use files_protocol::{
    Answer, Attr, ClientId, Credentials, Error, FILE_BYTES_MAX, Handle, IO_BYTES_MAX, SPACE_GRANT_BYTES_MAX,
    buffer_cost,
};
use reactor::{IoBuf, Mono};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::task::{Context, Poll};
use wire::ImageId;

/// Beyond this much buffered data, or this many files, writes are stable.
const TOTAL_BYTES_MAX: usize = 128 << 20;
const FILES_MAX: usize = 4096;
/// Beyond this much for one file, its writer waits. That leaves room for the largest write in a full grant of space.
const FILE_BUFFER_BYTES_MAX: u64 = SPACE_GRANT_BYTES_MAX - 2 * IO_BYTES_MAX as u64;
/// The least memory that a write is charged, which bounds their number.
const WRITE_BYTES_MIN: usize = 1024;
const FILE_IN_FLIGHT_MAX: usize = 32;
/// Beyond this many queued chunks, a file's writer waits. Those that overlap take one commit each, and a recall must end in time.
const FILE_QUEUED_MAX: usize = 8;
/// A chunk of this size is efficient as it is, and merging more would only cost copies.
const FULL_CHUNK_BYTES: u64 = IO_BYTES_MAX as u64 / 2;
/// How long after the leader's last answer a file takes unstable writes.
const CONFIRMED_MS: u64 = 1_000;
/// How long all writes are stable after a failure, so that clients which send their data again make progress.
const STABLE_AFTER_FAILURE_MS: u64 = 10_000;
/// How long an error waits for a COMMIT. After that only the verifier tells of it.
const ERROR_KEPT_MS: u64 = 600_000;

/// Adjacent writes that go to the leader as one.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) file: Handle,
    pub(crate) credentials: Credentials,
    pub(crate) range: Range<u64>,
    serial: u64,
    parts: Vec<IoBuf>,
    /// The sum of the parts' `buffer_cost`.
    cost: u64,
    memory_bytes: usize,
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.range.end - self.range.start >= FULL_CHUNK_BYTES
    }

    pub(crate) fn take_data(&mut self) -> Result<IoBuf, Error> {
        match &std::mem::take(&mut self.parts)[..] {
            [only] => Ok(only.clone()),
            parts => {
                let slices: Vec<&[u8]> = parts.iter().map(IoBuf::as_slice).collect();
                IoBuf::from_vec(slices.concat()).map_err(|_| Error::Io)
            }
        }
    }
}

/// An exclusive lease that the leader has been asked for.
struct BufferLease {
    serial: u64,
    /// How far `FileBuffer::accepted_cost` may grow.
    cost_limit: u64,
}

/// A question for space. The answer also has to cover the writes that had not ended when it was asked.
#[derive(Clone, Copy)]
pub(crate) struct SpaceRequest {
    lease: u64,
    ended_cost: u64,
}

struct FileBuffer {
    /// The caller whose writes are buffered, without an idempotency key.
    writer: Credentials,
    is_accepting: bool,
    lease: Option<BufferLease>,
    /// The `buffer_cost` of all writes so far, and of those that have ended.
    accepted_cost: u64,
    ended_cost: u64,
    /// The attributes in the leader's newest answer.
    attr: Attr,
    confirmed: Mono,
    /// The end of the buffered data, or 0 if there is none.
    end: u64,
    queued: VecDeque<Chunk>,
    /// The ranges that are being written, by their chunks' serials.
    in_flight: BTreeMap<u64, Range<u64>>,
    memory_bytes: usize,
    /// A failure that no COMMIT has reported yet.
    error: Option<Error>,
    waiters: Wakers,
}

impl FileBuffer {
    fn is_dirty(&self) -> bool {
        self.memory_bytes > 0
    }

    fn is_current(&self, now: Mono) -> bool {
        self.is_accepting && now < self.confirmed.plus_ms(CONFIRMED_MS)
    }

    fn has_space(&self, len: usize) -> bool {
        self.lease.as_ref().is_some_and(|lease| self.accepted_cost + buffer_cost(len) <= lease.cost_limit)
    }

    fn confirm(&mut self, attr: Attr, now: Mono) {
        self.confirmed = now;
        if attr.ctime >= self.attr.ctime {
            self.attr = attr;
        }
    }

    /// Unless somebody waits for it, the last chunk continues growing while others are in flight.
    fn start_chunks(&mut self, is_urgent: bool, ready: &mut VecDeque<Chunk>) {
        while let Some(Chunk { range, serial, .. }) = self.queued.front() {
            let may_grow = self.queued.len() == 1 && !self.queued.iter().any(Chunk::is_full);
            let is_held_back = may_grow && !is_urgent && !self.in_flight.is_empty();
            let overlaps = |other: &Range<u64>| other.start < range.end && range.start < other.end;
            if is_held_back
                || self.in_flight.len() >= FILE_IN_FLIGHT_MAX
                || self.in_flight.values().any(overlaps)
            {
                return;
            }

            self.in_flight.insert(*serial, range.clone());
            ready.extend(self.queued.pop_front());
        }
    }
}

#[derive(Default)]
struct Failures {
    count: u64,
    stable_until: Mono,
}

#[derive(Default)]
pub(crate) struct WriteBuffers {
    /// This is random, so each process has its own.
    first_verifier: u64,
    failures: BTreeMap<ImageId, Failures>,
    files: BTreeMap<Handle, FileBuffer>,
    /// The chunks that count as in flight, and have no task yet.
    ready: VecDeque<Chunk>,
    last_serial: u64,
    memory_bytes: usize,
}

impl WriteBuffers {
    pub(crate) fn new(first_verifier: u64) -> Self {
        Self { first_verifier, ..Self::default() }
    }

    /// When this changes, clients send all that they have not committed again.
    pub(crate) fn verifier(&self, image: ImageId) -> u64 {
        self.first_verifier.wrapping_add(self.failures.get(&image).map_or(0, |failures| failures.count))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.memory_bytes == 0
    }

    pub(crate) fn is_in_use(&self) -> bool {
        !self.files.is_empty()
    }

    pub(crate) fn is_dirty(&self, file: Handle) -> bool {
        self.files.get(&file).is_some_and(FileBuffer::is_dirty)
    }

    /// Lets a file take unstable writes from a caller whose stable write has returned `attr`.
    pub(crate) fn open(&mut self, file: Handle, writer: Credentials, attr: Attr, now: Mono) {
        if let Some(buffer) = self.files.get_mut(&file) {
            if !buffer.is_dirty() {
                buffer.writer = writer;
                buffer.is_accepting = true;
            }
            buffer.confirm(attr, now);
        } else if self.files.len() < FILES_MAX {
            let buffer = FileBuffer {
                writer,
                is_accepting: true,
                lease: None,
                accepted_cost: 0,
                ended_cost: 0,
                attr,
                confirmed: now,
                end: 0,
                queued: VecDeque::new(),
                in_flight: BTreeMap::new(),
                memory_bytes: 0,
                error: None,
                waiters: Wakers::default(),
            };
            self.files.insert(file, buffer);
        }
    }

    /// Makes the file's next write a stable one.
    pub(crate) fn seal(&mut self, file: Handle) {
        if let Some(buffer) = self.files.get_mut(&file) {
            buffer.is_accepting = false;
        }
    }

    /// Seals all files of a client in one file system, and returns them.
    pub(crate) fn seal_client(&mut self, image: ImageId, client: Option<ClientId>) -> Vec<Handle> {
        let mut sealed = Vec::new();
        for (file, buffer) in &mut self.files {
            if file.image == image && buffer.writer.client == client {
                buffer.is_accepting = false;
                sealed.push(*file);
            }
        }
        sealed
    }

    /// Whether only a lease and space may be missing for a caller's write to be buffered.
    pub(crate) fn accepts(&self, file: Handle, writer: &Credentials, now: Mono) -> bool {
        let has_failed = self.failures.get(&file.image).is_some_and(|failures| now < failures.stable_until);
        !has_failed
            && self.files.get(&file).is_some_and(|buffer| buffer.is_current(now) && buffer.writer == *writer)
    }

    /// Returns `None` unless the leader has to be asked before a write of this length.
    pub(crate) fn request_space(&mut self, file: Handle, len: usize) -> Option<SpaceRequest> {
        let buffer = self.files.get_mut(&file).filter(|buffer| !buffer.has_space(len))?;
        self.last_serial += 1;
        let lease = buffer.lease.get_or_insert(BufferLease { serial: self.last_serial, cost_limit: 0 });
        Some(SpaceRequest { lease: lease.serial, ended_cost: buffer.ended_cost })
    }

    /// Takes the leader's answer, unless the lease has been given up since the request.
    pub(crate) fn grant_space(&mut self, file: Handle, request: SpaceRequest, space_bytes: u64) {
        let lease = self.files.get_mut(&file).and_then(|buffer| buffer.lease.as_mut());
        if let Some(lease) = lease.filter(|lease| lease.serial == request.lease) {
            lease.cost_limit = request.ended_cost + space_bytes;
        }
    }

    /// Stops relying on a file's lease. Returns whether there was one.
    pub(crate) fn end_lease(&mut self, file: Handle) -> bool {
        self.files.get_mut(&file).and_then(|buffer| buffer.lease.take()).is_some()
    }

    pub(crate) fn has_dirty_files(&self, image: ImageId) -> bool {
        self.files.iter().any(|(file, buffer)| file.image == image && buffer.is_dirty())
    }

    pub(crate) fn files_in(&self, image: ImageId) -> Vec<Handle> {
        self.files.keys().copied().filter(|file| file.image == image).collect()
    }

    /// The buffered file with this inode. A recall does not name its generation.
    pub(crate) fn find(&self, file: Handle) -> Option<Handle> {
        let generations = Handle { generation: 0, ..file }..=Handle { generation: u32::MAX, ..file };
        self.files.range(generations).map(|(file, _)| *file).next()
    }

    /// Buffers a write, whose data keeps `memory_bytes` alive. Returns the file's provisional attributes, or `None` if the write has to
    /// be stable.
    pub(crate) fn push(
        &mut self,
        file: Handle,
        writer: &Credentials,
        offset: u64,
        data: &IoBuf,
        memory_bytes: usize,
        now: Mono,
    ) -> Option<Attr> {
        let memory_bytes = memory_bytes.max(WRITE_BYTES_MIN);
        let end =
            offset.checked_add(data.len() as u64).filter(|end| offset < *end && *end <= FILE_BYTES_MAX)?;
        if !self.accepts(file, writer, now) || self.memory_bytes + memory_bytes > TOTAL_BYTES_MAX {
            return None;
        }

        let buffer = self.files.get_mut(&file).filter(|buffer| buffer.has_space(data.len()))?;
        let cost = buffer_cost(data.len());
        match buffer.queued.back_mut() {
            Some(last)
                if last.range.end == offset
                    && !last.is_full()
                    && end - last.range.start <= IO_BYTES_MAX as u64 =>
            {
                last.range.end = end;
                last.cost += cost;
                last.parts.push(data.clone());
                last.memory_bytes += memory_bytes;
            }
            _ => {
                self.last_serial += 1;
                buffer.queued.push_back(Chunk {
                    file,
                    credentials: writer.clone(),
                    range: offset..end,
                    serial: self.last_serial,
                    parts: vec![data.clone()],
                    cost,
                    memory_bytes,
                });
            }
        }

        self.memory_bytes += memory_bytes;
        buffer.memory_bytes += memory_bytes;
        buffer.accepted_cost += cost;
        buffer.end = buffer.end.max(end);
        buffer.start_chunks(false, &mut self.ready);
        Some(Attr { size: buffer.attr.size.max(buffer.end), ..buffer.attr })
    }

    pub(crate) fn next_chunk(&mut self) -> Option<Chunk> {
        self.ready.pop_front()
    }

    pub(crate) fn finish(&mut self, chunk: &Chunk, answer: &Answer, now: Mono) {
        let Some(buffer) = self.files.get_mut(&chunk.file) else { return };
        buffer.in_flight.remove(&chunk.serial);
        buffer.ended_cost += chunk.cost;
        buffer.memory_bytes -= chunk.memory_bytes;
        self.memory_bytes -= chunk.memory_bytes;
        if !buffer.is_dirty() {
            buffer.end = 0;
        }

        match answer {
            Ok(reply) => buffer.confirm(reply.attr, now),
            Err(error) => {
                let failures = self.failures.entry(chunk.file.image).or_default();
                failures.count += 1;
                failures.stable_until = now.plus_ms(STABLE_AFTER_FAILURE_MS);
                buffer.is_accepting = false;

                // A write that was only fenced succeeds when the client sends it again.
                if *error != Error::Expired {
                    // Linux gives up its copy only after a plain error.
                    buffer.error = Some(if *error == Error::Changed { Error::Io } else { *error });
                    buffer.confirmed = now;
                }
            }
        }

        buffer.start_chunks(false, &mut self.ready);
        buffer.waiters.wake_all();
    }

    pub(crate) fn is_full(&self, file: Handle) -> bool {
        self.files.get(&file).is_some_and(|buffer| {
            buffer.accepted_cost - buffer.ended_cost >= FILE_BUFFER_BYTES_MAX
                || buffer.queued.len() >= FILE_QUEUED_MAX
        })
    }

    pub(crate) fn poll_room(&mut self, file: Handle, context: &Context<'_>) -> Poll<()> {
        let has_room = !self.is_full(file);
        self.files.get_mut(&file).map_or(Poll::Ready(()), |buffer| buffer.waiters.ready_if(has_room, context))
    }

    /// All data that has been buffered so far is in the chunks up to this one.
    pub(crate) fn last_serial(&self) -> u64 {
        self.last_serial
    }

    /// Is ready when a file's chunks up to `serial` have ended.
    pub(crate) fn poll_flushed(&mut self, file: Handle, serial: u64, context: &Context<'_>) -> Poll<()> {
        let Some(buffer) = self.files.get_mut(&file) else { return Poll::Ready(()) };
        buffer.start_chunks(true, &mut self.ready);

        // No chunk stays queued unless an older one is in flight.
        let is_flushed = buffer.in_flight.keys().next().is_none_or(|oldest| *oldest > serial);
        buffer.waiters.ready_if(is_flushed, context)
    }

    /// Reports a late error, once. Otherwise it returns the attributes after the last write, if that was a moment ago.
    pub(crate) fn take_result(&mut self, file: Handle, now: Mono) -> Result<Option<Attr>, Error> {
        let Some(buffer) = self.files.get_mut(&file) else { return Ok(None) };
        match buffer.error.take() {
            Some(error) => Err(error),
            None => Ok((buffer.is_current(now) && !buffer.is_dirty()).then_some(buffer.attr)),
        }
    }

    /// Extends a size from the leader by the data that it has not seen yet.
    pub(crate) fn adjust_size(&self, attr: &mut Attr) {
        if let Some(buffer) = self.files.get(&attr.handle) {
            attr.size = attr.size.max(buffer.end);
        }
    }

    /// Returns the files whose leases are no longer needed.
    pub(crate) fn tick(&mut self, now: Mono) -> Vec<Handle> {
        let mut idle = Vec::new();
        self.files.retain(|file, buffer| {
            // Without a leader, the wakers of requests that were given up would pile up.
            buffer.waiters.wake_all();

            if !buffer.is_dirty() && !buffer.is_current(now) && buffer.lease.take().is_some() {
                idle.push(*file);
            }

            let kept_ms = if buffer.error.is_some() { ERROR_KEPT_MS } else { CONFIRMED_MS };
            buffer.is_dirty() || now < buffer.confirmed.plus_ms(kept_ms)
        });
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use files_protocol::{Body, FileKind, Inode, Reply, Time};

    fn opened(buffers: &mut WriteBuffers, inode: u64) -> Attr {
        let handle = Handle { inode: Inode(inode), ..Handle::root(ImageId(1)) };
        let time = Time(0);
        let attr = Attr {
            handle,
            kind: FileKind::File,
            mode: 0,
            links: 1,
            uid: 0,
            gid: 0,
            size: 0,
            used_bytes: 0,
            device: (0, 0),
            atime: time,
            mtime: time,
            ctime: time,
        };
        buffers.open(handle, Credentials::default(), attr, Mono(0));
        if let Some(request) = buffers.request_space(handle, 1) {
            buffers.grant_space(handle, request, SPACE_GRANT_BYTES_MAX);
        }
        attr
    }

    fn push(buffers: &mut WriteBuffers, file: Handle, offset: u64, memory_bytes: usize) -> bool {
        let data = IoBuf::copy_of(b"x").unwrap();
        buffers.push(file, &Credentials::default(), offset, &data, memory_bytes, Mono(0)).is_some()
    }

    #[test]
    fn adjacent_writes_are_merged_behind_the_one_in_flight() {
        let buffers = &mut WriteBuffers::default();
        let attr = opened(buffers, 3);
        assert!((0..100).all(|offset| push(buffers, attr.handle, offset, 1)));

        for range in [0..1, 1..100] {
            let chunk = buffers.next_chunk().unwrap();
            assert_eq!(chunk.range, range);
            buffers.finish(&chunk, &Ok(Reply::new(attr, Body::None)), Mono(0));
        }
        assert!(buffers.is_empty());
    }

    #[test]
    fn space_covers_what_is_in_flight_and_ends_with_its_lease() {
        let buffers = &mut WriteBuffers::default();
        let file = opened(buffers, 3).handle;
        assert!(push(buffers, file, 0, 1));

        let overtaken = buffers.request_space(file, SPACE_GRANT_BYTES_MAX as usize).unwrap();
        buffers.end_lease(file);
        let request = buffers.request_space(file, 1).unwrap();
        buffers.grant_space(file, overtaken, SPACE_GRANT_BYTES_MAX);
        assert!(!push(buffers, file, 1, 1));

        buffers.grant_space(file, request, 2 * buffer_cost(1));
        assert_eq!([1, 2].map(|offset| push(buffers, file, offset, 1)), [true, false]);
    }

    #[test]
    fn memory_is_bounded_without_a_leader() {
        let buffers = &mut WriteBuffers::default();
        for inode in 0..2 * FILES_MAX as u64 {
            let file = opened(buffers, inode).handle;
            while !buffers.is_full(file) && push(buffers, file, 0, IO_BYTES_MAX) {}
        }
        assert_eq!((buffers.memory_bytes, buffers.files.len()), (TOTAL_BYTES_MAX, FILES_MAX));
    }
}
