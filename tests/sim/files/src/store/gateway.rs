//! A model of a gateway. It reserves addresses, and writes and reads data itself, a block at a time.

use super::cuts::call;
use super::model::{Model, Moment, Version, data_of};
use crate::Checked;
use crate::image::{BLOCK, Image, numbers};
use s3_protocol::*;
use sim_env::rng::Stream;
use std::collections::{BTreeSet, VecDeque};
use volume::Range;

/// What is reserved for several objects.
const LANE_BYTES: u64 = 24 * BLOCK;

/// What a client wants.
pub enum Request {
    /// An operation that is sent to the leader as it is.
    Call(Op),
    /// A `Put` or a `PutPart` whose extent has only its size yet.
    Write(Op),
    /// The `Begin` of a download.
    Read(Op),
}

/// What a gateway meets.
pub struct Around<'a> {
    pub image: &'a mut Image,
    pub rng: &'a mut Stream,
    pub model: &'a Model,
    pub at: &'a Moment,
    /// Blocks that were written when their reservation may have ended.
    pub late: &'a mut BTreeSet<u64>,
    /// Nobody dawdles.
    pub is_calm: bool,
}

struct Writing {
    op: Op,
    /// Its size is what has been written.
    extent: Option<Extent>,
}

struct Reading {
    version: Version,
    is_intact: Op,
    /// The bytes of the version that have no address yet.
    unmapped: Range,
    /// Where each block's bytes begin in the version, and their addresses.
    pieces: VecDeque<(u64, Range)>,
    /// The piece that waits for the leader's word is the version's.
    is_right: bool,
}

enum Task {
    Call,
    Write(Box<Writing>),
    Begin,
    Read(Box<Reading>),
}

struct Job {
    /// It is sent again and again, until its answer arrives.
    call: Option<Call>,
    task: Task,
    /// It continues in one of this many steps.
    pace: u64,
}

#[derive(Default)]
pub struct Gateway {
    pub asleep_until_ms: u64,
    jobs: Vec<Job>,
    hold: u64,
    /// What is left of the shared reservation.
    lane: Option<Extent>,
    renew_at_ms: u64,
}

pub fn data_in(op: &mut Op) -> Option<&mut ObjectData> {
    if let Op::Put { data, .. } | Op::PutPart { data, .. } = op { Some(data) } else { None }
}

impl Reading {
    fn map(&mut self, offset: u64, address: u64, size: u64) {
        while (offset..self.unmapped.end.min(offset + size)).contains(&self.unmapped.start) {
            let start = self.unmapped.start;
            let inside = self.unmapped.start - offset;
            let len = (BLOCK - (address + inside) % BLOCK).min(size - inside).min(self.unmapped.end - start);
            self.pieces.push_back((start, address + inside..address + inside + len));
            self.unmapped.start += len;
        }
    }

    fn begin(begun: &BeginReply, version: &Version, around: &mut Around<'_>) -> Option<Self> {
        let object = begun.object.as_ref()?;
        let size = version.entry.size;
        let name = ObjectName::new(begun.bucket.as_ref()?.id, &object.entry.key);
        let is_intact = Op::IsIntact { name, number: object.content.number, mark: begun.mark };
        let start = around.rng.below(2) * around.rng.below(size);
        let unmapped = start..size - around.rng.below(2) * around.rng.below(size - start);
        let mut reading =
            Self { version: version.clone(), is_intact, unmapped, pieces: VecDeque::new(), is_right: true };
        if object.entry.upload.is_none() {
            reading.map(0, object.content.address, size);
        }
        if around.at.config.limits.pool_free_bytes.is_none() {
            let until_ms = around.at.mono_ms + around.at.config.keep_deleted_ms;
            around.image.mapped.extend(
                version.extents().iter().map(|it| (numbers(it.shown.address, it.shown.size), until_ms)),
            );
        }
        Some(reading)
    }

    /// Only the download of a version that has been deleted may fail.
    fn fail(&self, around: &mut Around<'_>) -> Checked {
        ensure!(!around.model.has(&self.version), "{:?} cannot be read", self.version.entry);
        around.image.count("downloads: cut");
        Ok(())
    }
}

impl Gateway {
    pub fn load(&self) -> usize {
        self.jobs.len()
    }

    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.jobs.iter().filter_map(|job| job.call.as_ref())
    }

    fn add(&mut self, op: Option<Op>, task: Task, rng: &mut Stream) {
        let pace = rng.weighted((6, 1), &[(2, 3), (if matches!(task, Task::Begin) { 6 } else { 1 }, 12)]);
        self.jobs.push(Job { call: op.map(|op| call(rng.bits() | 1, op)), task, pace });
    }

    pub fn start(&mut self, request: Request, rng: &mut Stream) {
        match request {
            Request::Call(op) => self.add(Some(op), Task::Call, rng),
            Request::Write(op) => self.add(None, Task::Write(Box::new(Writing { op, extent: None })), rng),
            Request::Read(op) => self.add(Some(op), Task::Begin, rng),
        }
    }

    fn abandon(&mut self, extent: Option<Extent>, rng: &mut Stream) {
        if let Some(extent) = extent.filter(|it| it.span > 0) {
            self.start(Request::Call(Op::Abandon(extent)), rng);
        }
    }

    fn renewal(&self, own: Option<Extent>) -> Op {
        let extents =
            self.jobs.iter().filter_map(|job| if let Task::Write(it) = &job.task { it.extent } else { None });
        let all = BTreeSet::from_iter(extents.chain(self.lane).chain(own).map(|it| it.reservation));
        Op::Renew(all.into_iter().collect())
    }

    /// Returns the next call, if there is one, or `None` when the job is over.
    fn write(&mut self, writing: &mut Writing, around: &mut Around<'_>) -> Option<Option<Op>> {
        let data = data_in(&mut writing.op)?;
        let size = data.extent.size;
        let Some(extent) = &mut writing.extent else {
            // A body may be shorter than the room that was made for it.
            let span = size.next_multiple_of(BLOCK) + BLOCK * u64::from(around.rng.below(8) == 0);
            match &mut self.lane {
                _ if span == 0 => writing.extent = Some(Extent::default()),
                Some(lane) if span <= lane.span && around.rng.below(12) > 0 => {
                    writing.extent =
                        Some(Extent { reservation: lane.reservation, address: lane.address, span, size: 0 });
                    lane.address += span;
                    lane.span -= span;
                }
                lane => {
                    let len = if lane.is_some_and(|it| span <= it.span) { span } else { LANE_BYTES };
                    return Some(Some(Op::Reserve {
                        reservation: ReservationId(around.rng.bits() >> 1 | 1),
                        len,
                    }));
                }
            }
            return self.write(writing, around);
        };
        while extent.size < size {
            if self.hold != around.image.hold {
                around.image.count("writes: fenced");
                return Some(Some(self.renewal(Some(*extent))));
            }
            if around.image.is_full && around.rng.coin() || around.rng.below(60) == 0 {
                around.image.count("writes: given up");
                self.abandon(Some(*extent), around.rng);
                return None;
            }
            let address = extent.address + extent.size;
            let end = size.min(extent.size + BLOCK);
            if around.model.owner_of(extent).is_none_or(|it| it.is_doubtful) {
                around.image.count("writes: late");
                around.late.insert(address / BLOCK);
            }
            around.image.write_data(address, &data_of(data.md5, size)[extent.size as usize..end as usize]);
            extent.size = end;
            if around.rng.below(3) == 0 {
                return Some(None);
            }
        }
        data.extent = *extent;
        Some(Some(writing.op.clone()))
    }

    /// The same for a download.
    fn read(reading: &mut Reading, around: &mut Around<'_>) -> Checked<Option<Option<Op>>> {
        if let Some(upload) = reading.version.entry.upload.filter(|_| !reading.unmapped.is_empty()) {
            let from = PartsFrom::Offset(reading.unmapped.start);
            return Ok(Some(Some(Op::Parts { upload, from, limit: around.rng.between(1, 3) as u32 })));
        }
        let Some((offset, range)) = reading.pieces.pop_front() else {
            let is_there = around.model.has(&reading.version);
            around.image.count(if is_there {
                "downloads: whole"
            } else {
                "downloads: whole, though deleted"
            });
            return Ok(None);
        };
        let bytes = around.image.blocks.read(range.start, (range.end - range.start) as usize);
        reading.is_right = reading.version.bytes()[offset as usize..].starts_with(&bytes);
        let is_zero = bytes.iter().all(|byte| *byte == 0);
        ensure!(
            is_zero || reading.is_right,
            "a download of {:?} gets other bytes",
            reading.version.entry.key
        );
        Ok(Some(is_zero.then(|| reading.is_intact.clone())))
    }

    /// Continues with the jobs that wait for no answer.
    pub fn work(&mut self, around: &mut Around<'_>) -> Checked {
        if around.at.mono_ms >= self.renew_at_ms && !around.is_calm {
            self.renew_at_ms = around.at.mono_ms + LEASE_MS / 10;
            self.start(Request::Call(self.renewal(None)), around.rng);
        }
        for at in (0..self.jobs.len()).rev() {
            if self.jobs[at].call.is_some() || !around.is_calm && around.rng.below(self.jobs[at].pace) > 0 {
                continue;
            }
            let mut job = self.jobs.remove(at);
            let next = match &mut job.task {
                Task::Write(writing) => self.write(writing, around),
                Task::Read(reading) => Self::read(reading, around)?,
                Task::Call | Task::Begin => None,
            };
            if let Some(op) = next {
                self.jobs.push(Job { call: op.map(|op| call(around.rng.bits() | 1, op)), ..job });
            }
        }
        Ok(())
    }

    /// A writer loses patience and gives its addresses back. Its call may have got through, or may yet.
    pub fn give_up(&mut self, rng: &mut Stream) -> bool {
        let commits = |it: &Call| matches!(it.op, Op::Put { .. } | Op::PutPart { .. });
        let Some(job) = self.jobs.iter_mut().find(|job| job.call.as_ref().is_some_and(commits)) else {
            return false;
        };
        let Task::Write(writing) = std::mem::replace(&mut job.task, Task::Call) else { return false };
        self.abandon(writing.extent, rng);
        true
    }

    /// Takes the answer to a call, if it is one of its own. `found` is the version that the model has for it.
    pub fn hear(
        &mut self,
        call: &Call,
        answer: &Answer,
        found: Option<&Version>,
        around: &mut Around<'_>,
    ) -> Checked {
        let is_own =
            |job: &Job| job.call.as_ref().is_some_and(|it| it.idempotency_key == call.idempotency_key);
        let Some(at) = self.jobs.iter().position(is_own) else { return Ok(()) };
        let mut job = Job { call: None, ..self.jobs.remove(at) };
        if let Ok(Reply::Renewed { lost, mark }) = answer {
            ensure!(mark.hold.0 == around.image.hold, "a gateway is told the hold {:?}", mark.hold);
            self.hold = mark.hold.0;
            self.lane.take_if(|it| lost.contains(&it.reservation));
        }
        match (&mut job.task, &call.op, answer) {
            (Task::Write(writing), Op::Reserve { reservation, len }, Ok(Reply::Reserved { address, .. })) => {
                let extent =
                    Some(Extent { reservation: *reservation, address: *address, span: *len, size: 0 });
                let old = std::mem::replace(
                    if *len == LANE_BYTES { &mut self.lane } else { &mut writing.extent },
                    extent,
                );
                self.abandon(old, around.rng);
            }
            (Task::Write(_), Op::Renew(_), _) => {}
            (Task::Write(writing), _, Err(error)) => {
                let is_lost =
                    |it: &mut Extent| writing.extent.is_some_and(|own| own.reservation == it.reservation);
                self.lane.take_if(|it| *error == Error::ReservationLost && is_lost(it));
                self.abandon(writing.extent, around.rng);
                return Ok(());
            }
            (Task::Begin, _, Ok(Reply::Begun(begun))) => {
                let found = found.filter(|it| it.entry.size > 0);
                let Some(reading) = found.and_then(|it| Reading::begin(begun, it, around)) else {
                    return Ok(());
                };
                job.task = Task::Read(Box::new(reading));
            }
            (Task::Read(reading), _, Ok(Reply::Parts(parts))) => {
                let before = reading.unmapped.start;
                parts.iter().for_each(|part| reading.map(part.offset, part.address, part.size));
                if reading.unmapped.start == before {
                    return reading.fail(around);
                }
            }
            (Task::Read(reading), _, Ok(_)) => {
                ensure!(
                    reading.is_right,
                    "a download of {:?} gets zeroes for data",
                    reading.version.entry.key
                );
            }
            (Task::Read(reading), _, Err(_)) => return reading.fail(around),
            (Task::Call, Op::List(listing), Ok(Reply::Page(ListPage { next: Some(next), .. })))
                if !around.is_calm =>
            {
                let mut listing = listing.clone();
                (listing.after, listing.scope) = next.clone();
                self.start(Request::Call(Op::List(listing)), around.rng);
                return Ok(());
            }
            _ => return Ok(()),
        }
        self.jobs.push(job);
        Ok(())
    }
}
