//! The job that flattens a clone. It copies object by object while there is room below `backfillfull`. An object with a lost block
//! is left out, and the recorded progress stays before it: the clone keeps its parent, so reading that block keeps failing.

use super::jobs::Work;
use super::room::{Answer, Grant, Room};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_cluster::data::footprint::{FootprintScan, bytes_of};
use admin_cluster::family::Progress;
use client::{IoError, Op, OpenMode};
use meta::txn::clones;
use placement::Image;
use placement::trouble::Stall;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::OBJECT_BYTES;

/// Objects of one clone in flight.
const DEPTH: usize = 32;
/// After each answer to a scan the worker rests this many times as long, which keeps it to a fifth of the nodes' time.
const SCAN_REST_FACTOR: u32 = 4;
/// How often progress is recorded.
const RECORD_EVERY: Duration = Duration::from_secs(1);
/// How often a worker that waits looks whether it is to stop, and whether there is room.
const LOOK: Duration = Duration::from_millis(100);
const OBJECT: u64 = OBJECT_BYTES as u64;

/// One try. Returns why the clone is not flat yet, unless it is or nobody wants that.
pub(super) fn run(work: &Work, cluster: &mut Cluster, image: &Image) -> Result<Option<Stall>, Error> {
    let keys = cluster.keys(&clones::reads_flatten(image.id))?;
    let Some(Progress { done_bytes, total_bytes }) = Progress::of_flattening(&keys, image.id)? else {
        return Ok(None);
    };
    let (open, room) =
        (cluster.open_exactly(image, OpenMode::Maintenance)?, Room::read(cluster, &work.ledger, image)?);
    let mut pass = Pass { work, image, open, room, in_flight: BTreeMap::new(), lost: None, is_full: false };
    // Whether the last obstacle is still there costs far less to find out than another scan.
    if let Some(stall @ (Stall::Full | Stall::Lost { .. })) = work.stall(cluster)? {
        let stays = match stall {
            Stall::Lost { offset, .. } => {
                pass.copy(cluster, [(offset / OBJECT, 0)].into_iter(), None)?.is_some()
            }
            _ => pass.room.may_be_full(),
        };
        if stays {
            return Ok(Some(stall));
        }
        work.record(cluster, None)?;
    }
    tracing::info!(image = %image.id, done_bytes, total_bytes, "flattening");
    let stall = pass.copy_range(cluster, done_bytes / OBJECT..total_bytes.div_ceil(OBJECT))?;
    if stall.is_none() {
        cluster.flatten(image.id, total_bytes)?;
    }
    Ok(stall)
}

struct Pass<'a> {
    work: &'a Work,
    image: &'a Image,
    open: OpenImage,
    room: Room,
    in_flight: BTreeMap<u64, Grant>,
    /// The first object that has a lost block, and how many have.
    lost: Option<(u64, u64)>,
    is_full: bool,
}

fn failed(index: u64, cause: IoError) -> Error {
    Error::image_io("flatten the image", index * OBJECT, cause)
}

impl Pass<'_> {
    /// Copies what the objects with these indexes inherit, a window at a time.
    fn copy_range(&mut self, cluster: &mut Cluster, left: Range<u64>) -> Result<Option<Stall>, Error> {
        let work = self.work;
        let is_overdue = |waited| waited >= work.timeout();

        let mut stall = None;
        let mut next = Some(left.start);
        while let Some(first) = next.filter(|first| *first < left.end && !self.is_full) {
            let mut scan = FootprintScan {
                cluster,
                via: self.open,
                is_overdue: &is_overdue,
                stop: &work.stop,
                rest_factor: SCAN_REST_FACTOR,
            };
            let window = scan.left_to_flatten(self.image, first * OBJECT)?;

            // A lost block of an earlier window is remembered, and so is part of each later result.
            stall =
                self.copy(cluster, window.objects().filter(|(index, _)| left.contains(index)), Some(first))?;
            next = window.next.map(|from| from / OBJECT);
        }
        Ok(stall)
    }

    /// Copies objects, each given with the blocks that will take room. Progress beyond the object `recorded` is recorded, if
    /// that is given.
    fn copy(
        &mut self,
        cluster: &mut Cluster,
        objects: impl Iterator<Item = (u64, u32)>,
        mut recorded: Option<u64>,
    ) -> Result<Option<Stall>, Error> {
        let mut objects = objects.peekable();
        let mut record = Deadline::after(RECORD_EVERY);
        let mut deadline = Deadline::after(self.work.timeout());
        // Not beyond the first object: that is not progress.
        recorded = recorded.map(|recorded| objects.peek().map_or(recorded, |(first, _)| *first));
        loop {
            self.work.stop.check()?;
            if self.room.is_stale() {
                self.room = Room::read(cluster, &self.work.ledger, self.image)?;
            }
            while let Some(&(index, mask)) = objects.peek()
                && self.submit(cluster, index, mask)?
            {
                objects.next();
            }
            let (oldest, next) =
                (self.in_flight.keys().next().copied(), objects.peek().map(|(index, _)| *index));
            let is_over = oldest.is_none() && (next.is_none() || self.is_full);
            let reached = [oldest, next, self.lost.map(|(first, _)| first)].into_iter().flatten().min();
            if let Some((before, reached)) = recorded.zip(reached).filter(|_| is_over || record.passed()) {
                if reached > before {
                    cluster.flatten(self.image.id, reached * OBJECT)?;
                    self.work.record(cluster, None)?;
                }
                (recorded, record) = (Some(reached), Deadline::after(RECORD_EVERY));
            }
            if is_over {
                let lost = self.lost.map(|(first, objects)| Stall::Lost { offset: first * OBJECT, objects });
                return Ok(if self.is_full { Some(Stall::Full) } else { lost });
            }
            match (cluster.next_io_until(Deadline::after(LOOK))?, oldest.or(next)) {
                (Some(done), _) => self.ended(done.user, done.result)?,
                (None, Some(oldest)) if deadline.passed() => return Err(failed(oldest, IoError::TimedOut)),
                (None, Some(_)) => continue,
                (None, None) => {}
            }
            deadline = Deadline::after(self.work.timeout());
        }
    }

    /// Whether the object could be begun.
    fn submit(&mut self, cluster: &mut Cluster, first: u64, mask: u32) -> Result<bool, Error> {
        if self.is_full || self.in_flight.len() >= DEPTH {
            return Ok(false);
        }
        let answer = self.room.ask(first, bytes_of(mask));
        self.is_full = matches!(answer, Answer::Full);
        let Answer::Go(grant) = answer else { return Ok(false) };
        cluster
            .submit(self.open, Op::Flatten { first, count: 1 }, first)
            .map_err(|(error, _)| Error::not_submitted("flatten the image", first * OBJECT, error))?;
        self.in_flight.insert(first, grant);
        Ok(true)
    }

    fn ended(&mut self, index: u64, result: Result<(), IoError>) -> Result<(), Error> {
        match result {
            Ok(()) => {}
            Err(IoError::Corrupt | IoError::Device) => {
                let (first, count) = self.lost.unwrap_or((index, 0));
                self.lost = Some((first.min(index), count + 1));
            }
            // Clients have filled the pool since the reports were read. The next try finds it full.
            Err(error) => return Err(failed(index, error)),
        }
        self.in_flight.remove(&index);
        Ok(())
    }
}
