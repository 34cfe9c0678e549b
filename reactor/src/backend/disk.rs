//! Disk operations of one core in flight: from `Disk::submit` to exactly one `DiskDone`.

use super::core::CoreError;
use super::disk_file::DiskFile;
use super::late_disks::LateDisks;
use super::polled::PollRing;
use super::ring::{Class, Completion, Ring};
use super::stats::CoreStats;
use crate::buf::IoBuf;
use crate::env::{DiskError, DiskIndex, DiskInfo, DiskOp, Event, Full, IOV_MAX, Mono, Token};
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
/// The same for the kernel.
static PAUSE_SPEC: types::Timespec = types::Timespec::new().nsec(PAUSE.subsec_nanos());
/// `BLOCK_URING_CMD_DISCARD`: the kernel's io_uring command for block devices, since Linux 6.12. Punching a hole is
/// something else there: it writes zeroes, if need be one by one.
const DISCARD: u32 = 0x1200;
/// In the user data: it is not the command that has ended, but its wait.
const WAITED: u64 = 1 << 32;

struct InFlight {
    disk: DiskIndex,
    token: Token,
    op: DiskOp,
    /// Bytes done by earlier submissions of the same operation.
    done: usize,
    /// Times it was submitted again after a pause.
    retries: u32,
    /// Submitted to the ring that is polled.
    polled: bool,
}

#[derive(Default)]
struct Slot {
    op: Option<InFlight>,
    /// What the kernel reads while the operation is in flight. Kept for reuse.
    iovecs: Vec<libc::iovec>,
}

/// The disks of one core.
pub(crate) struct Disks {
    /// Before what the kernel reads and writes through it.
    polled: PollRing,
    files: Vec<Arc<DiskFile>>,
    /// Those that came while the core runs are behind these.
    registered: usize,
    late: LateDisks,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Operations in flight, by disk.
    in_flight_of: Vec<usize>,
    /// The most that one disk may have.
    share: usize,
    /// Pauses of one operation before it has failed.
    retries_max: u32,
    stats: Arc<CoreStats>,
}

/// What to do with an operation after a completion.
enum Next {
    Done(Result<(), DiskError>),
    Again,
    /// After a pause.
    Later,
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

    /// With an end to how long an operation is tried again.
    pub(crate) fn patient(self, patience: Duration) -> Self {
        let retries = patience.as_nanos() / PAUSE.as_nanos();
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

    /// Takes the disks up to this one over that have come since; each brings room of its own. They are used by their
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
        if let Err(error) = check(&info, &op) {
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
        let Some(index) = self.free.pop() else { return Err((Full, op)) };
        *count += 1;
        if let Some(slot) = self.slots.get_mut(index as usize) {
            slot.op = Some(InFlight { disk, token, op, done: 0, retries: 0, polled: false });
        }
        self.push(ring, index);
        self.stats.disk_in_flight.set(self.in_flight() as u64);
        Ok(())
    }

    fn push(&mut self, ring: &mut Ring, index: u32) {
        let Some(slot) = self.slots.get_mut(index as usize) else { return };
        let Slot { op: Some(op), iovecs } = slot else { return };
        let Some(file) = self.files.get(usize::from(op.disk.0)) else { return };
        let polled = self.polled.takes(usize::from(op.disk.0), &op.op);
        op.polled = polled.is_some();
        let ring = polled.unwrap_or(ring);
        let entry = if ring.knows_files() && usize::from(op.disk.0) < self.registered {
            let index = types::Fd(i32::from(op.disk.0));
            build(op, iovecs, ring, index, file).flags(squeue::Flags::FIXED_FILE)
        } else {
            build(op, iovecs, ring, types::Fd(file.fd()), file)
        };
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
        let Some(slot) = self.slots.get_mut(index as usize) else { return };
        let Some(op) = &mut slot.op else { return };
        if completion.data & WAITED != 0 {
            return self.push(ring, index);
        }
        if op.polled && completion.result == -libc::EOPNOTSUPP {
            tracing::warn!(disk = op.disk.0, "the drive cannot be polled after all; it interrupts instead");
            self.polled.give_up(usize::from(op.disk.0));
            return self.push(ring, index);
        }
        match judge(op, completion.result, self.retries_max) {
            Next::Again => self.push(ring, index),
            Next::Later => {
                let entry = opcode::Timeout::new(&raw const PAUSE_SPEC).build();
                // SAFETY: the time is static.
                unsafe { ring.push(entry, Class::Disk, u64::from(index) | WAITED) }
            }
            Next::Done(result) => {
                if let Some(InFlight { disk, token, op, polled, .. }) = slot.op.take() {
                    self.free.push(index);
                    self.stats.polled_ops.add(u64::from(polled));
                    if let Some(count) = self.in_flight_of.get_mut(usize::from(disk.0)) {
                        *count -= 1;
                    }
                    self.stats.disk_ops.add(1);
                    events.push_back(Event::DiskDone { disk, token, result, op });
                    self.stats.disk_in_flight.set(self.in_flight() as u64);
                }
            }
        }
    }
}

impl Disks {
    /// Whether operations are in flight that nobody hears of without looking.
    pub(crate) fn is_polling(&self) -> bool {
        self.polled.is_busy()
    }

    /// Looks once for such completions. Returns how long the loop may sleep afterwards.
    pub(crate) fn look(&mut self, now: Mono) -> Result<Duration, CoreError> {
        self.polled.look(now)
    }

    /// Moves up to `max` of them into `out`.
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

fn check(info: &DiskInfo, op: &DiskOp) -> Result<(), DiskError> {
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

/// Appends what is left of `bufs` after `skip` bytes, joining neighbours in memory.
fn gather(bufs: &[IoBuf], mut skip: usize, out: &mut Vec<libc::iovec>) {
    out.clear();
    for buf in bufs {
        let part = skip.min(buf.len());
        skip -= part;
        if part == buf.len() {
            continue;
        }
        let base = buf.as_ptr().wrapping_add(part);
        let len = buf.len() - part;
        match out.last_mut() {
            Some(last) if last.iov_base.cast::<u8>().wrapping_add(last.iov_len) == base => {
                last.iov_len += len;
            }
            _ => out.push(libc::iovec { iov_base: base.cast(), iov_len: len }),
        }
    }
}

fn build(
    op: &InFlight,
    iovecs: &mut Vec<libc::iovec>,
    ring: &Ring,
    fd: types::Fd,
    file: &DiskFile,
) -> squeue::Entry {
    let read = |offset: u64, base: *mut u8, len: usize| {
        let at = offset + op.done as u64;
        if ring.is_registered(base, len) {
            opcode::ReadFixed::new(fd, base, len as u32, 0).offset(at).build()
        } else {
            opcode::Read::new(fd, base, len as u32).offset(at).build()
        }
    };
    match &op.op {
        DiskOp::Read { offset, buf } => {
            read(*offset, buf.as_ptr().wrapping_add(op.done), buf.len() - op.done)
        }
        DiskOp::ReadParts { offset, bufs } => {
            gather(bufs, op.done, iovecs);
            match iovecs.as_slice() {
                [one] => read(*offset, one.iov_base.cast(), one.iov_len),
                many => opcode::Readv::new(fd, many.as_ptr(), many.len() as u32)
                    .offset(offset + op.done as u64)
                    .build(),
            }
        }
        DiskOp::Write { offset, bufs, durable } => {
            let at = offset + op.done as u64;
            // Also where the drive has no cache: it may come on later, and the kernel asks for no more than the drive needs.
            let flags = if *durable { libc::RWF_DSYNC } else { 0 };
            gather(bufs, op.done, iovecs);
            match iovecs.as_slice() {
                [one] if ring.is_registered(one.iov_base.cast(), one.iov_len) => {
                    opcode::WriteFixed::new(fd, one.iov_base.cast(), one.iov_len as u32, 0)
                        .offset(at)
                        .rw_flags(flags)
                        .build()
                }
                [one] => opcode::Write::new(fd, one.iov_base.cast(), one.iov_len as u32)
                    .offset(at)
                    .rw_flags(flags)
                    .build(),
                many => opcode::Writev::new(fd, many.as_ptr(), many.len() as u32)
                    .offset(at)
                    .rw_flags(flags)
                    .build(),
            }
        }
        DiskOp::Flush => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
        DiskOp::Discard { offset, len } if file.device().is_some() => {
            let mut command = [0; 16];
            let (length, _) = command.split_at_mut(8);
            length.copy_from_slice(&len.to_ne_bytes());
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

fn judge(op: &mut InFlight, result: i32, retries_max: u32) -> Next {
    if result < 0 {
        if matches!(-result, libc::EINTR | libc::EAGAIN) && op.retries < retries_max {
            op.retries += 1;
            return Next::Later;
        }
        return Next::Done(Err(match -result {
            libc::ENOSPC | libc::EDQUOT => DiskError::NoSpace,
            libc::ENODEV | libc::ENXIO | libc::ENOMEDIUM => DiskError::Gone,
            errno => DiskError::Io(errno),
        }));
    }
    let Some(total) = total_bytes(&op.op) else { return Next::Done(Ok(())) };
    op.done += result as usize;
    if op.done >= total {
        Next::Done(Ok(()))
    } else if result == 0 {
        // The range was checked against the size at opening.
        Next::Done(Err(DiskError::Truncated))
    } else {
        Next::Again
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
        gather(&bufs, 0, &mut out);
        let lens = |out: &[libc::iovec]| out.iter().map(|v| v.iov_len).collect::<Vec<_>>();
        assert!(matches!(lens(&out).as_slice(), [8192, 4096, 4096] | [8192, 8192]));
        gather(&bufs, 6144, &mut out);
        assert_eq!(lens(&out)[0], 2048);
        assert_eq!(out[0].iov_base as usize, whole.as_ptr() as usize + 6144);
        gather(&bufs, 16384, &mut out);
        assert!(out.is_empty());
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
            let mut disks = disks.patient(3 * PAUSE);
            let op = DiskOp::Read { offset: 0, buf: arena.alloc(4096).unwrap() };
            disks.submit(&mut ring, &mut events, DiskIndex(0), op, Token(0)).map_err(|_| ()).unwrap();
            let (begun, mut refused, mut pauses) = (mono(), 0, 0);
            while events.is_empty() {
                assert!(mono().since(begun) < LIMIT_NS, "nothing ended");
                ring.enter(1, Some(PAUSE)).unwrap();
                let mut found = Vec::new();
                ring.reap(&mut found, 8);
                for completion in &mut found {
                    if completion.data & WAITED != 0 {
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
            let entry = build(&op, &mut Vec::new(), &ring, types::Fd(file.fd()), &file);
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
        let judge = |op: &mut InFlight, result| judge(op, result, 1);
        assert!(matches!(judge(&mut one, 4096), Next::Again));
        assert!(matches!(judge(&mut one, -libc::EINTR), Next::Later));
        assert!(matches!(judge(&mut one, 4096), Next::Done(Ok(()))));
        assert!(matches!(judge(&mut op(), 0), Next::Done(Err(DiskError::Truncated))));
        assert!(matches!(judge(&mut op(), -libc::ENOSPC), Next::Done(Err(DiskError::NoSpace))));
        assert!(matches!(judge(&mut op(), -libc::ENODEV), Next::Done(Err(DiskError::Gone))));
        assert!(matches!(judge(&mut op(), -libc::EIO), Next::Done(Err(DiskError::Io(libc::EIO)))));
    }
}
