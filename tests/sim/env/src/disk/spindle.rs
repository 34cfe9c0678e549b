//! The model of a hard disk's timing: one head, a turning platter, and a short queue.
//!
//! An operation costs a seek, the wait for its first sector, and the time in which its bytes pass. Of the oldest
//! `Spindle::queue` operations the head takes the one that it reaches first; waiting brings one nearer, so none starves.
//! After a read the head reads on until it is wanted elsewhere. A write that need not be durable is answered once it is
//! among those oldest, and a flush waits until such writes are on the platter. The model draws no random numbers.
//!
//! Left out: zones, shingled tracks, retries, and any cache beyond the queue and one turn of read-ahead.

use crate::clock::{MS, Nanos, SEC, US};
use reactor::{DiskOp, IoBuf};
use std::collections::VecDeque;

/// What every command takes, also one that needs no head.
const COMMAND_NS: Nanos = 20 * US;
/// An operation that has waited counts as nearer by this fraction of its wait.
const AGEING: Nanos = 100;

/// The mechanics of a hard disk.
#[derive(Clone, Copy, Debug)]
pub struct Spindle {
    /// The shortest seek.
    pub settle_ns: Nanos,
    /// What a seek over the whole disk takes besides. Shorter ones take the square root of their part of it.
    pub stroke_ns: Nanos,
    /// The distance that counts as the whole disk; `None` is the disk's size. So a small disk stands for a large one.
    pub stroke_bytes: Option<u64>,
    /// One turn of the platter.
    pub turn_ns: Nanos,
    /// The rate at which bytes pass the head.
    pub bytes_per_second: u64,
    /// Operations among which the head chooses.
    pub queue: usize,
    /// Without force unit access, as is usual on SATA ports, a durable write is a cached one and a flush.
    pub has_fua: bool,
}

impl Spindle {
    /// A disk of 7,200 turns a minute.
    pub const HDD: Self = Self {
        settle_ns: MS,
        stroke_ns: 14 * MS,
        stroke_bytes: None,
        turn_ns: 8_333 * US,
        bytes_per_second: 200_000_000,
        queue: 32,
        has_fua: true,
    };

    /// The time in which this many bytes pass the head.
    pub fn passing(&self, bytes: u64) -> Nanos {
        (u128::from(bytes) * u128::from(SEC) / u128::from(self.bytes_per_second)) as Nanos
    }
}

/// What the head has done so far.
#[derive(Clone, Copy, Default, Debug)]
pub struct HeadCounters {
    /// Time spent on operations: seeking, waiting for sectors, reading and writing.
    pub busy_ns: Nanos,
    /// Operations for which the head changed tracks.
    pub seeks: u64,
    /// Bytes read and written.
    pub bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    /// Answered when it is on the platter.
    Write,
    /// Answered when the drive takes it, and then `Cached`.
    Cacheable,
    Cached,
}

#[derive(Clone, Copy)]
struct Job {
    id: u64,
    kind: Kind,
    offset: u64,
    len: u64,
    since: Nanos,
}

/// The head of one disk, and all that waits for it. It knows times and places only, no contents.
pub struct Head {
    spindle: Spindle,
    size_bytes: u64,
    /// Not at the drive yet: when each arrives, and its job. A flush has none.
    coming: VecDeque<(Nanos, u64, Option<Job>)>,
    waiting: VecDeque<Job>,
    /// What the head works on, and until when.
    current: Option<(Job, Nanos)>,
    /// Flushes, each with the cached writes that it still waits for.
    flushes: Vec<(u64, Vec<u64>)>,
    /// Operations that need nothing more but their time.
    ending: VecDeque<(Nanos, u64)>,
    position: u64,
    /// When `position` passed the head, if the last operation was a read.
    reading_on: Option<Nanos>,
    /// What it has done so far.
    pub counters: HeadCounters,
}

impl Head {
    /// At rest, at the start of a disk of this size.
    pub fn new(spindle: Spindle, size_bytes: u64) -> Self {
        Self {
            spindle,
            size_bytes,
            coming: VecDeque::new(),
            waiting: VecDeque::new(),
            current: None,
            flushes: Vec::new(),
            ending: VecDeque::new(),
            position: 0,
            reading_on: None,
            counters: HeadCounters::default(),
        }
    }

    /// An operation, known as `id`, reaches the drive at `at`. With `write_through` every write waits for the platter.
    pub fn submit(&mut self, id: u64, op: &DiskOp, write_through: bool, at: Nanos) {
        let total = |bufs: &[IoBuf]| bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();
        let job = |kind, offset: &u64, len| Some(Job { id, kind, offset: *offset, len, since: at });
        let job = match op {
            DiskOp::Read { offset, buf } => job(Kind::Read, offset, buf.len() as u64),
            DiskOp::ReadParts { offset, bufs } => job(Kind::Read, offset, total(bufs)),
            DiskOp::Write { offset, bufs, durable: true } if !self.spindle.has_fua && !write_through => {
                self.arrive(at, id, job(Kind::Cached, offset, total(bufs)));
                None
            }
            DiskOp::Write { offset, bufs, durable } => job(
                if *durable || write_through { Kind::Write } else { Kind::Cacheable },
                offset,
                total(bufs),
            ),
            DiskOp::Flush => None,
            DiskOp::Discard { .. } => return self.end_at(at + COMMAND_NS, id),
        };
        self.arrive(at, id, job);
    }

    fn arrive(&mut self, at: Nanos, id: u64, job: Option<Job>) {
        self.coming.insert(self.coming.partition_point(|(other, ..)| *other <= at), (at, id, job));
    }

    /// When `ended` is to be called next.
    pub fn next_at(&self) -> Option<Nanos> {
        let (coming, ending) =
            (self.coming.front().map(|next| next.0), self.ending.front().map(|next| next.0));
        [coming, ending, self.current.map(|(_, until)| until)].into_iter().flatten().min()
    }

    /// Continues until `now`, and names an operation that has ended. Call it until it names none. What begins now takes
    /// `slower` times as long as it should.
    pub fn ended(&mut self, now: Nanos, slower: u64) -> Option<u64> {
        if let Some((job, _)) = self.current.take_if(|(_, until)| *until <= now) {
            if job.kind == Kind::Cached {
                self.flushes.iter_mut().for_each(|(_, writes)| writes.retain(|id| *id != job.id));
            } else {
                self.end_at(now, job.id);
            }
        }
        while let Some((_, id, job)) = self.coming.front().copied().filter(|(at, ..)| *at <= now) {
            self.coming.pop_front();
            match job {
                Some(job) => self.waiting.push_back(job),
                None => {
                    let jobs = self.waiting.iter().chain(self.current.as_ref().map(|(job, _)| job));
                    let cached = jobs.filter(|job| job.kind == Kind::Cached).map(|job| job.id).collect();
                    self.flushes.push((id, cached));
                }
            }
        }
        let mut answered: Vec<u64> =
            self.flushes.iter().filter(|(_, writes)| writes.is_empty()).map(|flush| flush.0).collect();
        self.flushes.retain(|(_, writes)| !writes.is_empty());
        // One more than the queue holds, as the head may take one out of it now.
        let taken = self.waiting.iter_mut().take(self.spindle.queue + usize::from(self.current.is_none()));
        for job in taken.filter(|job| job.kind == Kind::Cacheable) {
            job.kind = Kind::Cached;
            answered.push(job.id);
        }
        answered.into_iter().for_each(|id| self.end_at(now + COMMAND_NS, id));
        if self.current.is_none() {
            self.begin(now, slower);
        }
        self.ending.front().filter(|(at, _)| *at <= now)?;
        self.ending.pop_front().map(|(_, id)| id)
    }

    /// The power has gone: nothing waits any more.
    pub fn stop(&mut self) {
        *self = Self { counters: self.counters, ..Self::new(self.spindle, self.size_bytes) };
    }

    fn end_at(&mut self, at: Nanos, id: u64) {
        self.ending.insert(self.ending.partition_point(|(other, _)| *other <= at), (at, id));
    }

    fn begin(&mut self, now: Nanos, slower: u64) {
        // A flush holds up everything but the writes that it waits for.
        let due = |job: &Job| self.flushes.first().is_none_or(|(_, writes)| writes.contains(&job.id));
        let choice = self.waiting.iter().enumerate().filter(|(_, job)| due(job)).take(self.spindle.queue);
        let nearest = choice.min_by_key(|(_, job)| self.reached(job, now).max(now) + job.since / AGEING);
        let Some(job) = nearest.map(|(at, _)| at).and_then(|at| self.waiting.remove(at)) else { return };
        let passed = self.reached(&job, now) + self.spindle.passing(job.len);
        let took = passed.saturating_sub(now).max(COMMAND_NS).saturating_mul(slower);
        self.counters.busy_ns += took;
        self.counters.bytes += job.len;
        self.counters.seeks += u64::from(self.seek(job.offset) > 0);
        self.position = job.offset.saturating_add(job.len);
        self.reading_on = (job.kind == Kind::Read).then_some(passed);
        self.current = Some((job, now + took));
    }

    /// When the job's first byte passes the head, if it is taken now. That may have been already, while the head read on.
    fn reached(&self, job: &Job, now: Nanos) -> Nanos {
        let (spindle, seek) = (&self.spindle, self.seek(job.offset));
        if let Some(passed) = self.reading_on
            && job.kind == Kind::Read
            && job.offset >= self.position
            && seek == 0
        {
            return passed.max(now.saturating_sub(spindle.turn_ns))
                + spindle.passing(job.offset - self.position);
        }
        let (there, turn) = (now + seek, spindle.turn_ns);
        there + (spindle.passing(job.offset) % turn + turn - there % turn) % turn
    }

    fn seek(&self, to: u64) -> Nanos {
        let (spindle, distance) = (&self.spindle, self.position.abs_diff(to));
        if spindle.passing(distance) < spindle.turn_ns {
            return 0;
        }
        let whole = u128::from(spindle.stroke_bytes.unwrap_or(self.size_bytes).max(1));
        let squared = u128::from(spindle.stroke_ns).pow(2) * u128::from(distance).min(whole) / whole;
        spindle.settle_ns + squared.isqrt() as Nanos
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Stream;

    const SIZE: u64 = 1 << 30;

    fn read(offset: u64, len: usize) -> DiskOp {
        DiskOp::Read { offset, buf: IoBuf::heap(len).unwrap() }
    }

    fn write(offset: u64, len: usize, durable: bool) -> DiskOp {
        DiskOp::Write { offset, bufs: vec![IoBuf::heap(len).unwrap()], durable }
    }

    fn next(head: &mut Head, now: &mut Nanos) -> u64 {
        loop {
            if let Some(id) = head.ended(*now, 1) {
                return id;
            }
            *now = head.next_at().unwrap();
        }
    }

    /// Operations a second at a depth, each submitted 50 µs after another has ended; and the longest that one took.
    fn rate(size: u64, depth: u64, mut op: impl FnMut(u64) -> DiskOp) -> (u64, Nanos) {
        const COUNT: u64 = 2000;
        let mut head = Head::new(Spindle::HDD, size);
        let (mut now, mut longest, mut began) = (0, 0, Vec::new());
        for id in 0..COUNT + depth {
            if id >= depth {
                let ended = next(&mut head, &mut now);
                longest = longest.max(now - began[ended as usize]);
            }
            head.submit(id, &op(id), false, now + 50 * US);
            began.push(now);
        }
        assert!(head.counters.busy_ns > now * 9 / 10 && head.counters.busy_ns < now + 30 * MS);
        (COUNT * SEC / now, longest)
    }

    #[test]
    fn random_reads_are_those_of_a_data_sheet_at_any_size() {
        for size in [SIZE, 20_000 * SIZE] {
            let mut rng = Stream::new(1, "spindle");
            let mut random = |_| read(rng.below(size / 4096) * 4096, 4096);
            let ((alone, _), (deep, longest)) = (rate(size, 1, &mut random), rate(size, 32, &mut random));
            println!("{size} bytes: {alone} reads a second at depth 1, {deep} at depth 32");
            assert!((76..=84).contains(&alone) && (175..=220).contains(&deep), "{alone}, {deep}");
            assert!(longest < SEC, "{longest}");
        }
    }

    #[test]
    fn in_order_it_moves_200_megabytes_a_second() {
        const LEN: usize = 128 << 10;
        let megabytes = |(rate, _): (u64, Nanos)| rate * LEN as u64 / 1_000_000;
        let [alone, deep] = [1, 8].map(|depth| megabytes(rate(SIZE, depth, |n| read(n * LEN as u64, LEN))));
        let written = megabytes(rate(SIZE, 4, |n| write(n * LEN as u64, LEN, true)));
        println!("MB/s: read {alone} at depth 1 and {deep} at depth 8, written {written}");
        assert!([alone, deep, written].iter().all(|rate| (190..=200).contains(rate)));
    }

    #[test]
    fn a_durable_write_that_follows_another_waits_a_whole_turn() {
        assert_eq!(rate(SIZE, 1, |n| write(n * 4096, 4096, true)).0, 119);
    }

    #[test]
    fn a_cached_write_ends_at_once_and_a_flush_waits_for_it() {
        let (mut head, mut now) = (Head::new(Spindle::HDD, SIZE), 0);
        head.submit(1, &write(SIZE / 2, 4096, false), false, now);
        assert_eq!((next(&mut head, &mut now), now), (1, COMMAND_NS));
        head.submit(2, &DiskOp::Flush, false, now);
        assert_eq!(next(&mut head, &mut now), 2);
        assert!(now > 10 * MS, "{now}");
    }

    #[test]
    fn a_stream_does_not_starve_a_read_far_away() {
        let op = |n| if n == 10 { read(SIZE, 4096) } else { read(n << 18, 1 << 18) };
        let (_, longest) = rate(4 * SIZE, 4, op);
        assert!((100 * MS..2 * SEC).contains(&longest), "{longest}");
    }
}
