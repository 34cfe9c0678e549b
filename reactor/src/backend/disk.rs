//! Disk operations of one core in flight: from `Disk::submit` to exactly one `DiskDone`.
//!
//! # Invariants
//!
//! - A slot is either in the free list or holds one operation, from its submission until its `DiskDone`.
//! - Every submission in a ring names an occupied slot, which keeps the buffers and iovecs that the kernel uses.
//! - The disks' shares add up to no more than the slots, so a disk within its share always finds a free one.

use super::disk_file::DiskFile;
use super::error::CoreError;
use super::late_disks::LateDisks;
use super::polled::PollRing;
use super::ring::{Class, Completion, Ring};
use super::stats::CoreStats;
use super::transfer::{Joined, PIECES_MAX, Pieces, TransferLimits};
use crate::buf::IoBuf;
use crate::env::{DiskError, DiskIndex, DiskInfo, DiskOp, Event, Full, IOV_MAX, Mono, Token};
use crate::invariant::{OrBug, impossible};
use io_uring::{opcode, squeue, types};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Disk operations of one core in flight, over all its disks: eight drives at depth 128, beyond which a
/// drive only queues.
pub const DISK_OPS_MAX: usize = 1024;
/// Operations that each disk of a core may have in flight, however many disks there are. A core with more
/// than eight has room for more in all.
///
/// Each disk has an equal share of the room that is its own: a drive that ends nothing any more must not
/// take the room of the others.
const OPS_PER_DISK_MIN: usize = 128;
/// How long an operation waits before it is submitted again after EAGAIN: some kernels pass on that a drive's queue is
/// full (before 6.1.16, and others made from such), and a drive with moving parts needs about this long to end something.
const PAUSE: Duration = Duration::from_millis(10);
/// `PAUSE` in the kernel's form.
static PAUSE_SPEC: types::Timespec = types::Timespec::new().nsec(PAUSE.subsec_nanos());
/// `BLOCK_URING_CMD_DISCARD`: the kernel's io_uring command for block devices, since Linux 6.12. Punching a hole is
/// something else there: it writes zeroes, if need be one by one.
const DISCARD: u32 = 0x1200;
/// Set in the user data of what an operation waits for before it is submitted again: a `PAUSE`, or the dropping of ballast.
const PAUSE_ENDED: u64 = 1 << 32;

struct InFlight {
    disk: DiskIndex,
    token: Token,
    op: DiskOp,
    /// Bytes done by earlier submissions of the same operation.
    done: usize,
    /// Times it was submitted again after a pause or a short piece.
    retries: u32,
    /// Submitted to the ring that is polled.
    polled: bool,
}

#[derive(Default)]
struct Slot {
    op: Option<InFlight>,
    /// What the kernel reads while the operation is in flight. Kept for reuse.
    iovecs: Vec<libc::iovec>,
    /// Empty unless the operation is too large for one command.
    pieces: Pieces,
}

/// The disks of one core.
pub(crate) struct Disks {
    /// Declared first, so that it is dropped before the memory that the kernel uses through it.
    polled: PollRing,
    files: Vec<Arc<DiskFile>>,
    /// How many of `files` were there at the start. Late disks follow them.
    registered: usize,
    late: LateDisks,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Operations in flight, by disk.
    in_flight_of: Vec<usize>,
    /// The most operations in flight on each of the disks of the start.
    share: usize,
    /// Pauses of one operation before it has failed.
    retries_max: u32,
    stats: Arc<CoreStats>,
}

/// How a ring names a disk.
#[derive(Clone, Copy)]
struct RingFile {
    fd: types::Fd,
    flags: squeue::Flags,
}

/// What to do with an operation after a completion.
enum NextStep {
    Done(Result<(), DiskError>),
    /// The transfer was short: submit the rest.
    Continue,
    /// Submit it again after a `PAUSE`.
    Retry,
}

impl Disks {
    pub(crate) fn new(
        files: Vec<Arc<DiskFile>>,
        late: LateDisks,
        polled: PollRing,
        ring: &mut Ring,
        stats: Arc<CoreStats>,
    ) -> Self {
        ring.register_files(&files.iter().map(|file| file.fd()).collect::<Vec<_>>());
        let (slots, share) = room(files.len());
        Self {
            polled,
            in_flight_of: vec![0; files.len()],
            share,
            retries_max: u32::MAX,
            registered: files.len(),
            late,
            files,
            slots: (0..slots).map(|_| Slot::default()).collect(),
            free: (0..slots as u32).rev().collect(),
            stats,
        }
    }

    /// Limits how long an operation is tried again.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        let retries = timeout.as_nanos() / PAUSE.as_nanos();
        Self { retries_max: u32::try_from(retries).unwrap_or(u32::MAX), ..self }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(crate) fn info(&self, disk: DiskIndex) -> Option<DiskInfo> {
        match self.files.get(usize::from(disk.0)) {
            Some(file) => Some(file.info()),
            None => self.late.get(disk).map(|file| file.info()),
        }
    }

    pub(crate) fn lacks_space(&self, disk: DiskIndex) -> bool {
        self.files.get(usize::from(disk.0)).is_some_and(|file| file.lacks_space())
    }

    /// Adopts the late disks up to this one; each brings room of its own. They are used by their
    /// descriptors: the kernel's table of registered files has no place for more.
    fn adopt(&mut self, disk: DiskIndex) {
        while self.files.len() <= usize::from(disk.0)
            && let Some(file) =
                u16::try_from(self.files.len()).ok().and_then(|at| self.late.get(DiskIndex(at)))
        {
            self.files.push(file);
            self.in_flight_of.push(0);
            let from = self.slots.len();
            self.slots.resize_with(from + OPS_PER_DISK_MIN, Slot::default);
            self.free.extend((from..self.slots.len()).rev().map(|index| index as u32));
        }
    }

    /// The most operations that a disk may have.
    fn share_of(&self, disk: usize) -> usize {
        if disk < self.registered { self.share } else { OPS_PER_DISK_MIN }
    }

    /// Starts an operation. One that cannot even start completes with an error through `events`.
    pub(crate) fn submit(
        &mut self,
        ring: &mut Ring,
        events: &mut VecDeque<Event>,
        disk: DiskIndex,
        op: DiskOp,
        token: Token,
    ) -> Result<(), (Full, DiskOp)> {
        let Some(info) = self.info(disk) else {
            events.push_back(Event::DiskDone { disk, token, result: Err(DiskError::Gone), op });
            return Ok(());
        };
        if let Err(error) = check_range(&info, &op) {
            events.push_back(Event::DiskDone { disk, token, result: Err(error), op });
            return Ok(());
        }
        if total_bytes(&op) == Some(0) || matches!(op, DiskOp::Discard { len: 0, .. }) {
            events.push_back(Event::DiskDone { disk, token, result: Ok(()), op });
            return Ok(());
        }

        let at = usize::from(disk.0);
        if at >= self.files.len() {
            self.adopt(disk);
        }
        let share = self.share_of(at);
        let Some(count) = self.in_flight_of.get_mut(at).filter(|count| **count < share) else {
            return Err((Full, op));
        };

        let Some(index) = self.free.pop().or_bug() else { return Err((Full, op)) };
        *count += 1;
        if let Some(slot) = self.slots.get_mut(index as usize).or_bug() {
            slot.op = Some(InFlight { disk, token, op, done: 0, retries: 0, polled: false });
        }
        self.push(ring, index);
        self.stats.disk_in_flight.set(self.in_flight() as u64);
        Ok(())
    }

    /// Submits what is left of the operation in a slot.
    fn push(&mut self, ring: &mut Ring, index: u32) {
        let Some(slot) = self.slots.get_mut(index as usize).or_bug() else { return };
        let Slot { op: Some(op), iovecs, pieces } = slot else { return impossible() };
        let Some(file) = self.files.get(usize::from(op.disk.0)).or_bug() else { return };

        let polled = self.polled.ring_for(usize::from(op.disk.0), &op.op);
        op.polled = polled.is_some();
        let ring = polled.unwrap_or(ring);
        let target = if ring.knows_files() && usize::from(op.disk.0) < self.registered {
            RingFile { fd: types::Fd(i32::from(op.disk.0)), flags: squeue::Flags::FIXED_FILE }
        } else {
            RingFile { fd: types::Fd(file.fd()), flags: squeue::Flags::empty() }
        };

        if let Some(limits) = file.transfer_limits(op.polled)
            && let Some((offset, bufs)) = transfer_of(&op.op)
            && bufs.iter().map(IoBuf::len).sum::<usize>() > limits.room_at(offset)
        {
            return push_pieces(op, iovecs, pieces, limits, ring, target, index);
        }

        let entry = build_entry(op, iovecs, ring, target.fd, file).flags(target.flags);
        // SAFETY: the buffers live in the slot's operation and the vector in the slot until the
        // completion has been taken; nobody else touches the memory of reads.
        unsafe { ring.push(entry, Class::Disk, u64::from(index)) }
    }

    /// Takes a completion: continues a partial operation or ends it.
    pub(crate) fn completed(
        &mut self,
        ring: &mut Ring,
        events: &mut VecDeque<Event>,
        completion: &Completion,
    ) {
        let index = completion.data as u32;
        let Some(slot) = self.slots.get_mut(index as usize).or_bug() else { return };
        let Some(op) = &mut slot.op else { return impossible() };
        if completion.data & PAUSE_ENDED != 0 {
            return self.push(ring, index);
        }

        let mut result = completion.result;
        if slot.pieces.are_pending() {
            match slot.pieces.complete(result) {
                Joined::Pending => return,
                Joined::Result(joined) => result = joined,
                Joined::Short => {
                    op.retries += 1;
                    return self.push(ring, index);
                }
            }
        }

        if op.polled && result == -libc::EOPNOTSUPP {
            tracing::warn!(disk = op.disk.0, "the drive cannot be polled after all; it interrupts instead");
            self.polled.disable(usize::from(op.disk.0));
            return self.push(ring, index);
        }

        if matches!(-result, libc::ENOSPC | libc::EDQUOT)
            && let Some(entry) = self.files.get(usize::from(op.disk.0)).and_then(|file| make_room(file, op))
        {
            // SAFETY: the entry points to no memory, and its descriptor lives as long as the disk.
            return unsafe { ring.push(entry, Class::Disk, u64::from(index) | PAUSE_ENDED) };
        }

        match advance(op, result, self.retries_max) {
            NextStep::Continue => self.push(ring, index),
            NextStep::Retry => {
                let entry = opcode::Timeout::new(&raw const PAUSE_SPEC).build();
                // SAFETY: the time is static.
                unsafe { ring.push(entry, Class::Disk, u64::from(index) | PAUSE_ENDED) }
            }
            NextStep::Done(result) => {
                let Some(InFlight { disk, token, op, polled, .. }) = slot.op.take() else {
                    return impossible();
                };
                self.release_slot(index, disk);
                self.stats.polled_ops.add(u64::from(polled));
                self.stats.disk_ops.add(1);
                events.push_back(Event::DiskDone { disk, token, result, op });
            }
        }
    }

    #[inline]
    fn release_slot(&mut self, index: u32, disk: DiskIndex) {
        self.free.push(index);
        if let Some(count) = self.in_flight_of.get_mut(usize::from(disk.0)).or_bug() {
            *count -= 1;
        }
        self.stats.disk_in_flight.set(self.in_flight() as u64);
    }

    /// Whether operations are in flight whose completions raise no interrupt.
    pub(crate) fn is_polling(&self) -> bool {
        self.polled.is_busy()
    }

    /// Polls once for such completions. Returns how long the loop may sleep afterwards.
    pub(crate) fn poll(&mut self, now: Mono) -> Result<Duration, CoreError> {
        self.polled.poll(now)
    }

    /// Moves up to `max` polled completions into `out`.
    pub(crate) fn reap_polled(&mut self, out: &mut Vec<Completion>, max: usize, now: Mono) {
        self.polled.reap(out, max, now);
    }

    /// Waits until the polled ring has let go of all memory; false when it has not in time.
    pub(crate) fn drain_polled(&mut self) -> bool {
        self.polled.drain()
    }

    /// Gives up the memory of operations in flight for ever. The disks stay locked until the kernel has ended the process
    /// and them: a write or a discard that comes late must not meet the next process.
    pub(crate) fn leak(&mut self) {
        std::mem::forget(std::mem::take(&mut self.slots));
        std::mem::forget(std::mem::take(&mut self.files));
    }
}

/// Slots for this many disks, and how many of them one disk may have.
fn room(disks: usize) -> (usize, usize) {
    if disks == 0 {
        return (0, 0);
    }
    let slots = DISK_OPS_MAX.max(disks * OPS_PER_DISK_MIN);
    (slots, slots / disks)
}

/// Bytes that an operation moves; `None` when it moves none by nature.
fn total_bytes(op: &DiskOp) -> Option<usize> {
    match op {
        DiskOp::Read { buf, .. } => Some(buf.len()),
        DiskOp::ReadParts { bufs, .. } | DiskOp::Write { bufs, .. } => {
            Some(bufs.iter().map(IoBuf::len).sum())
        }
        DiskOp::Flush | DiskOp::Discard { .. } => None,
    }
}

fn check_range(info: &DiskInfo, op: &DiskOp) -> Result<(), DiskError> {
    let (offset, len) = match op {
        DiskOp::Read { offset, buf } => (*offset, buf.len() as u64),
        DiskOp::ReadParts { bufs, .. } | DiskOp::Write { bufs, .. } if bufs.len() > IOV_MAX => {
            return Err(DiskError::Io(libc::EINVAL));
        }
        DiskOp::ReadParts { offset, .. } | DiskOp::Write { offset, .. } => {
            (*offset, total_bytes(op).unwrap_or(0) as u64)
        }
        DiskOp::Discard { offset, len } => (*offset, *len),
        DiskOp::Flush => return Ok(()),
    };
    match offset.checked_add(len) {
        Some(end) if end <= info.size_bytes => Ok(()),
        _ => Err(DiskError::OutOfRange),
    }
}

/// The offset and the buffers of a read or write.
#[inline]
fn transfer_of(op: &DiskOp) -> Option<(u64, &[IoBuf])> {
    match op {
        DiskOp::Read { offset, buf } => Some((*offset, std::slice::from_ref(buf))),
        DiskOp::ReadParts { offset, bufs } | DiskOp::Write { offset, bufs, .. } => Some((*offset, bufs)),
        DiskOp::Flush | DiskOp::Discard { .. } => None,
    }
}

#[inline]
fn part_of(buf: &IoBuf, skip: usize, len: usize) -> libc::iovec {
    libc::iovec { iov_base: buf.as_ptr().wrapping_add(skip).cast(), iov_len: len }
}

/// Submits what is left of the operation in slot `index` as pieces that fit its drive.
#[inline(never)]
fn push_pieces(
    op: &InFlight,
    iovecs: &mut Vec<libc::iovec>,
    pieces: &mut Pieces,
    limits: &TransferLimits,
    ring: &mut Ring,
    target: RingFile,
    index: u32,
) {
    let Some((offset, bufs)) = transfer_of(&op.op).or_bug() else { return };
    let total: usize = bufs.iter().map(IoBuf::len).sum();

    // Each cut adds at most one entry, so the vector does not move under the pieces that point into it.
    iovecs.clear();
    if bufs.len() > 1 {
        iovecs.reserve(bufs.len() + PIECES_MAX);
    }

    // One piece at a time makes progress also where the drive's queue is nearly full, or where transfers are short.
    let count = if op.retries == 0 { PIECES_MAX } else { 1 };
    let mut from = op.done;
    for _ in 0..count {
        let at = offset + from as u64;
        let len = limits.room_at(at).min(total - from);
        let entry = match bufs {
            [buf] => transfer_entry(&op.op, at, &[part_of(buf, from, len)], ring, target.fd),
            _ => transfer_entry(&op.op, at, gather(bufs, from, len, iovecs), ring, target.fd),
        };
        pieces.add(len);
        // SAFETY: buffers and vector stay in the slot, untouched, until the last piece's completion has been taken.
        unsafe { ring.push(entry.flags(target.flags), Class::Disk, u64::from(index)) };

        from += len;
        if from == total {
            break;
        }
    }
}

/// Appends up to `len` bytes of `bufs` after `skip` bytes, joining neighbours in memory, and returns the new entries.
#[inline]
fn gather<'a>(
    bufs: &[IoBuf],
    mut skip: usize,
    mut len: usize,
    out: &'a mut Vec<libc::iovec>,
) -> &'a [libc::iovec] {
    let first = out.len();
    for buf in bufs {
        let skipped = skip.min(buf.len());
        let part = part_of(buf, skipped, len.min(buf.len() - skipped));
        skip -= skipped;
        len -= part.iov_len;

        match out[first..].last_mut() {
            _ if part.iov_len == 0 => {}
            Some(last) if last.iov_base.wrapping_byte_add(last.iov_len) == part.iov_base => {
                last.iov_len += part.iov_len;
            }
            _ => out.push(part),
        }
    }
    &out[first..]
}

/// The submission that moves `parts` of a read or write. It points to `parts` only if there are several.
#[inline(always)]
fn transfer_entry(op: &DiskOp, at: u64, parts: &[libc::iovec], ring: &Ring, fd: types::Fd) -> squeue::Entry {
    let is_registered = |part: &libc::iovec| ring.is_registered(part.iov_base.cast(), part.iov_len);
    let DiskOp::Write { durable, .. } = op else {
        return match parts {
            [one] if is_registered(one) => {
                opcode::ReadFixed::new(fd, one.iov_base.cast(), one.iov_len as u32, 0).offset(at).build()
            }
            [one] => opcode::Read::new(fd, one.iov_base.cast(), one.iov_len as u32).offset(at).build(),
            many => opcode::Readv::new(fd, many.as_ptr(), many.len() as u32).offset(at).build(),
        };
    };

    // Also where the drive has no cache: it may come on later, and the kernel asks for no more than the drive needs.
    let flags = if *durable { libc::RWF_DSYNC } else { 0 };
    match parts {
        [one] if is_registered(one) => {
            opcode::WriteFixed::new(fd, one.iov_base.cast(), one.iov_len as u32, 0)
                .offset(at)
                .rw_flags(flags)
                .build()
        }
        [one] => {
            opcode::Write::new(fd, one.iov_base.cast(), one.iov_len as u32).offset(at).rw_flags(flags).build()
        }
        many => opcode::Writev::new(fd, many.as_ptr(), many.len() as u32).offset(at).rw_flags(flags).build(),
    }
}

/// The submission for all that is left of an operation.
fn build_entry(
    op: &InFlight,
    iovecs: &mut Vec<libc::iovec>,
    ring: &Ring,
    fd: types::Fd,
    file: &DiskFile,
) -> squeue::Entry {
    match &op.op {
        DiskOp::Read { offset, buf } => {
            let rest = part_of(buf, op.done, buf.len() - op.done);
            transfer_entry(&op.op, offset + op.done as u64, &[rest], ring, fd)
        }
        DiskOp::ReadParts { offset, bufs } | DiskOp::Write { offset, bufs, .. } => {
            iovecs.clear();
            let rest = gather(bufs, op.done, usize::MAX, iovecs);
            transfer_entry(&op.op, offset + op.done as u64, rest, ring, fd)
        }
        DiskOp::Flush => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
        DiskOp::Discard { offset, len } if file.device().is_some() => {
            let mut command = [0; 16];
            command[..size_of::<u64>()].copy_from_slice(&len.to_ne_bytes());
            let entry = opcode::UringCmd16::new(fd, DISCARD).addr(Some(*offset)).cmd(command).build();
            // The kernel first tries without waiting, which dm-crypt refuses with EOPNOTSUPP. A worker may wait.
            let needs_worker = file.device().is_some_and(|device| device.mapper);
            if needs_worker { entry.flags(squeue::Flags::ASYNC) } else { entry }
        }
        DiskOp::Discard { offset, len } => opcode::Fallocate::new(fd, *len)
            .offset(*offset)
            .mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)
            .build(),
    }
}

/// The submission that drops ballast for the rest of a write. A flush is never repeated: the kernel reports its failure only once.
#[cold]
fn make_room(file: &DiskFile, op: &InFlight) -> Option<squeue::Entry> {
    if !matches!(op.op, DiskOp::Write { .. }) {
        return None;
    }
    file.ballast()?.drop_entry((total_bytes(&op.op)? - op.done) as u64)
}

/// Accounts for the kernel's result, which is a number of bytes or a negated errno, and decides how to continue.
fn advance(op: &mut InFlight, result: i32, retries_max: u32) -> NextStep {
    if result < 0 {
        if matches!(-result, libc::EINTR | libc::EAGAIN) && op.retries < retries_max {
            op.retries += 1;
            return NextStep::Retry;
        }
        return NextStep::Done(Err(match -result {
            libc::ENOSPC | libc::EDQUOT => DiskError::NoSpace,
            libc::ENODEV | libc::ENXIO | libc::ENOMEDIUM => DiskError::Gone,
            errno => DiskError::Io(errno),
        }));
    }

    let Some(total) = total_bytes(&op.op) else { return NextStep::Done(Ok(())) };
    op.done += result as usize;
    if op.done >= total {
        NextStep::Done(Ok(()))
    } else if result == 0 {
        // The range was checked against the size at opening.
        NextStep::Done(Err(DiskError::Truncated))
    } else {
        NextStep::Continue
    }
}

#[cfg(test)]
mod tests {
    use super::super::clock::mono;
    use super::*;
    use crate::buf::Arena;

    /// How long an operation may take when others have the processors.
    const LIMIT_NS: u64 = 20_000_000_000;

    #[test]
    fn gathering_joins_neighbours_and_skips_what_is_done() {
        let arena = Arena::new(1 << 20).unwrap();
        let whole = arena.alloc(16384).unwrap();
        let other = arena.alloc(4096).unwrap();
        let bufs = [whole.slice(0, 4096), whole.slice(4096, 4096), whole.slice(12288, 4096), other];
        let mut out = Vec::new();
        let mut lens =
            |skip, len| Vec::from_iter(gather(&bufs, skip, len, &mut out).iter().map(|v| v.iov_len));
        assert_eq!(lens(6144, usize::MAX)[0], 2048);
        assert!(matches!(lens(0, usize::MAX).as_slice(), [8192, 4096, 4096] | [8192, 8192]));
        assert_eq!([lens(0, 4096), lens(4096, 4608)], [vec![4096], vec![4096, 512]]);
        assert!(lens(16384, usize::MAX).is_empty());
        assert_eq!(out[0].iov_base as usize, whole.as_ptr() as usize + 6144);
    }

    /// Runs an operation on a drive that takes 8 KiB at a time. `second` replaces the result of the second piece that ends.
    fn in_pieces(path: &std::path::Path, op: DiskOp, second: Option<i32>) -> Result<DiskOp, DiskError> {
        let mut file = DiskFile::open(path).unwrap();
        let limits = TransferLimits { boundary_bytes: 32 << 10, ..TransferLimits::new(8, 33) };
        Arc::get_mut(&mut file).unwrap().limit_transfers(limits);
        let mut ring = Ring::new(32, Default::default(), Arc::default()).unwrap();
        let polled = PollRing::new(Default::default(), &[], || unreachable!());
        let mut disks = Disks::new(vec![file], LateDisks::default(), polled, &mut ring, Arc::default());

        let mut events = VecDeque::new();
        disks.submit(&mut ring, &mut events, DiskIndex(0), op, Token(0)).unwrap();
        assert_eq!(ring.outstanding(), PIECES_MAX);

        let begun = mono();
        let mut replaced = [None, second].into_iter();
        while events.is_empty() {
            assert!(mono().since(begun) < LIMIT_NS, "nothing ended");
            ring.enter(1, Some(PAUSE)).unwrap();
            let mut found = Vec::new();
            ring.reap(&mut found, 1);
            for completion in &mut found {
                assert!(completion.result <= 8192);
                completion.result = replaced.next().flatten().unwrap_or(completion.result);
                disks.completed(&mut ring, &mut events, completion);
            }
        }

        assert_eq!(ring.outstanding(), 0, "the kernel still has the buffers");
        let Some(Event::DiskDone { result, op, .. }) = events.pop_front() else { panic!("not a disk's") };
        result.map(|()| op)
    }

    #[test]
    fn large_transfers_go_in_pieces_that_fit_the_drive() {
        const PART_BYTES: usize = 12 << 10;
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("disk");
        let arena = Arena::new(4 << 20).unwrap();
        let data: Vec<u8> = (0..20 * PART_BYTES).map(|at| (at % 251) as u8).collect();
        let write = || {
            let bufs = data.chunks(PART_BYTES).map(|part| {
                let mut buf = arena.alloc(PART_BYTES + 4096).unwrap();
                buf.as_mut_slice().unwrap()[..PART_BYTES].copy_from_slice(part);
                buf.slice(0, PART_BYTES)
            });
            DiskOp::Write { offset: 4096, bufs: bufs.collect(), durable: true }
        };

        for second in [None, Some(512), Some(-libc::EAGAIN)] {
            std::fs::write(&path, vec![0; 4096 + data.len()]).unwrap();
            in_pieces(&path, write(), second).unwrap();
            assert!(std::fs::read(&path).unwrap()[4096..] == data, "{second:?}");

            let mut buf = arena.alloc(data.len()).unwrap();
            buf.as_mut_slice().unwrap().fill(0);
            let read = in_pieces(&path, DiskOp::Read { offset: 4096, buf }, second).unwrap();
            assert!(matches!(read, DiskOp::Read { buf, .. } if buf.as_slice() == data), "{second:?}");
        }
        assert_eq!(in_pieces(&path, write(), Some(-libc::EIO)).err(), Some(DiskError::Io(libc::EIO)));
    }

    #[test]
    fn a_disk_that_ends_nothing_leaves_the_others_their_room() {
        assert_eq!(room(0), (0, 0));
        assert_eq!(room(1), (DISK_OPS_MAX, DISK_OPS_MAX));
        for disks in 1..64 {
            let (slots, share) = room(disks);
            assert!(share >= OPS_PER_DISK_MIN && share * disks <= slots, "{disks} disks: {slots}, {share}");
        }
    }

    #[test]
    fn a_disk_with_operations_that_never_ended_stays_locked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![0; 1 << 20]).unwrap();
        for ended in [true, false] {
            let files = vec![DiskFile::open(&path).unwrap()];
            let stats = Arc::<CoreStats>::default();
            let mut ring = Ring::new(8, Default::default(), stats.clone()).unwrap();
            let polled = PollRing::new(Default::default(), &files, || unreachable!());
            let mut disks = Disks::new(files, LateDisks::default(), polled, &mut ring, stats);
            if !ended {
                disks.leak();
            }
            drop(disks);
            ring.unregister_files();
            assert_eq!(DiskFile::open(&path).is_ok(), ended);
        }
    }

    #[test]
    fn a_full_queue_is_waited_for_and_not_for_ever() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![7; 8192]).unwrap();
        let (arena, mut events) = (Arena::new(1 << 20).unwrap(), VecDeque::new());
        for (refusals, ends_well) in [(3, true), (4, false)] {
            let files = vec![DiskFile::open(&path).unwrap()];
            let mut ring = Ring::new(8, Default::default(), Arc::default()).unwrap();
            let polled = PollRing::new(Default::default(), &files, || unreachable!());
            let disks = Disks::new(files, LateDisks::default(), polled, &mut ring, Arc::default());
            let mut disks = disks.with_timeout(3 * PAUSE);
            let op = DiskOp::Read { offset: 0, buf: arena.alloc(4096).unwrap() };
            disks.submit(&mut ring, &mut events, DiskIndex(0), op, Token(0)).map_err(|_| ()).unwrap();
            let (begun, mut refused, mut pauses) = (mono(), 0, 0);
            while events.is_empty() {
                assert!(mono().since(begun) < LIMIT_NS, "nothing ended");
                ring.enter(1, Some(PAUSE)).unwrap();
                let mut found = Vec::new();
                ring.reap(&mut found, 8);
                for completion in &mut found {
                    if completion.data & PAUSE_ENDED != 0 {
                        pauses += 1;
                    } else if refused < refusals {
                        refused += 1;
                        completion.result = -libc::EAGAIN;
                    }
                    disks.completed(&mut ring, &mut events, completion);
                }
            }
            let Some(Event::DiskDone { result, .. }) = events.pop_front() else { panic!("not a disk's") };
            let wanted = if ends_well { Ok(()) } else { Err(DiskError::Io(libc::EAGAIN)) };
            assert_eq!((result, pauses), (wanted, 3), "{refusals} times without room");
        }
    }

    #[test]
    fn durable_writes_ask_for_durability_whatever_the_disk_says() {
        // As on tmpfs, which says that nothing can be lost there.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![0; 8192]).unwrap();
        let file = DiskFile::open(&path).unwrap();
        assert!(file.info().write_through);
        let ring = Ring::new(8, Default::default(), Arc::default()).unwrap();
        let arena = Arena::new(1 << 20).unwrap();
        let asks = |durable, bufs: usize| {
            let bufs = (0..bufs).map(|_| arena.alloc(4096).unwrap().slice(0, 512)).collect();
            let op = DiskOp::Write { offset: 0, bufs, durable };
            let op = InFlight { disk: DiskIndex(0), token: Token(0), op, done: 0, retries: 0, polled: false };
            let entry = build_entry(&op, &mut Vec::new(), &ring, types::Fd(file.fd()), &file);
            // SAFETY: an entry is the kernel's `io_uring_sqe`, 64 bytes of plain data.
            let bytes: [u8; 64] = unsafe { std::mem::transmute(entry) };
            // Its `rw_flags`.
            bytes[28..32] == libc::RWF_DSYNC.to_ne_bytes()
        };
        for bufs in [1, 2] {
            assert!(asks(true, bufs) && !asks(false, bufs), "{bufs} buffers");
        }
    }

    #[test]
    fn short_transfers_go_on_and_errors_are_told_apart() {
        let arena = Arena::new(1 << 20).unwrap();
        let op = || InFlight {
            disk: DiskIndex(0),
            token: Token(0),
            op: DiskOp::Read { offset: 0, buf: arena.alloc(8192).unwrap() },
            done: 0,
            retries: 0,
            polled: false,
        };
        let mut one = op();
        let advance = |op: &mut InFlight, result| advance(op, result, 1);
        assert!(matches!(advance(&mut one, 4096), NextStep::Continue));
        assert!(matches!(advance(&mut one, -libc::EINTR), NextStep::Retry));
        assert!(matches!(advance(&mut one, 4096), NextStep::Done(Ok(()))));
        assert!(matches!(advance(&mut op(), 0), NextStep::Done(Err(DiskError::Truncated))));
        assert!(matches!(advance(&mut op(), -libc::ENOSPC), NextStep::Done(Err(DiskError::NoSpace))));
        assert!(matches!(advance(&mut op(), -libc::ENODEV), NextStep::Done(Err(DiskError::Gone))));
        assert!(matches!(advance(&mut op(), -libc::EIO), NextStep::Done(Err(DiskError::Io(libc::EIO)))));
    }
}
