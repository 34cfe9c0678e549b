//! One request, from its descriptors to its answer.
//!
//! Invariant: a request is given back only by `answer`, which writes its status first. `Status::Done` is given only after the last
//! part has succeeded, or where there was nothing to do.

use super::{Disk, Taken};
use crate::device::Port;
use crate::vhost::guest::Guest;
use crate::vhost::request::*;
use crate::vhost::ring::Segment;
use drystone::{IoDone, IoError, MAX_IO_BYTES, Op, SubmitError};
use std::fmt::Display;
use std::rc::Rc;

/// Bytes of requests in flight: all of them may need bounce buffers.
const BYTES_MAX: u64 = 64 << 20;
/// Shortest time between two warnings of bad requests, in nanoseconds: all disks share the log.
const WARNING_NS: u64 = 60_000_000_000;

/// A request whose descriptors have been read.
struct Chain {
    taken: Taken,
    /// Where its status goes.
    status_address: u64,
    /// The length in its answer. As with QEMU's own disks, that is all that is writable, since the status comes last.
    answered_bytes: u32,
    buffers: Buffers,
}

/// A request of which the client library carries out a part, or all.
pub(super) struct Request {
    /// Only a read has writable buffers left.
    chain: Chain,
    part: Part,
    /// The memory stays as long as somebody may write to it.
    guest: Rc<Guest>,
}

/// What one operation does of a request.
#[derive(Clone, Copy)]
struct Part {
    bytes: u64,
    /// Those of them that are data in memory.
    data_bytes: u64,
    is_last: bool,
}

/// Why a request has not begun.
enum NotBegun {
    /// It has to wait for room.
    Busy,
    Ended(Status),
}

impl From<Status> for NotBegun {
    fn from(status: Status) -> Self {
        Self::Ended(status)
    }
}

/// The client library sees only a part of a long request, and none must be carried out unless the whole is valid.
fn check_range(port: &Port<'_>, offset: u64, len: u64) -> Result<(), Status> {
    let disk_bytes = port.info().map_or(0, |info| info.disk_bytes);
    let is_valid = len.is_multiple_of(SECTOR_BYTES)
        && len <= REQUEST_BYTES_MAX
        && offset.saturating_add(len) <= disk_bytes;
    if is_valid { Ok(()) } else { Err(Status::Failed) }
}

/// The next part of a request of this length, without data. The error is its result, if there is nothing to do.
fn next_part(all_bytes: u64, done_bytes: u64) -> Result<Part, Status> {
    match all_bytes.checked_sub(done_bytes) {
        Some(0) => Err(Status::Done),
        Some(left) => {
            Ok(Part { bytes: left.min(MAX_IO_BYTES), data_bytes: 0, is_last: left <= MAX_IO_BYTES })
        }
        // The machine has changed its request meanwhile.
        None => Err(Status::Failed),
    }
}

/// Narrows the data of a read or write to its next part.
#[inline]
fn next_data(port: &Port<'_>, data: &mut Vec<Segment>, offset: u64, done_bytes: u64) -> Result<Part, Status> {
    let all_bytes = bytes_of(data);
    if (1..=MAX_IO_BYTES).contains(&all_bytes) && done_bytes == 0 {
        return Ok(Part { bytes: all_bytes, data_bytes: all_bytes, is_last: true });
    }

    check_range(port, offset, all_bytes)?;
    let part = next_part(all_bytes, done_bytes)?;
    narrow(data, done_bytes, part.bytes);
    Ok(Part { data_bytes: part.bytes, ..part })
}

impl Disk {
    /// Takes the request that is next in its ring. One without a place for its status stays there.
    pub(super) fn take(&mut self, port: &mut Port<'_>, taken: Taken) {
        let Some(chain) = self.read_chain(port, taken) else { return };

        let queue = &mut self.queues[usize::from(taken.queue)];
        queue.in_flight += 1;
        if let Some(ring) = &mut queue.ring {
            ring.take();
        }
        if let Some(pending) = &mut self.pending {
            pending.begin(taken.queue, taken.head);
        }

        self.begin(port, chain);
    }

    /// Continues with a request that was taken earlier. Its descriptors are read again, so that waiting takes no memory.
    pub(super) fn resume(&mut self, port: &mut Port<'_>, taken: Taken) {
        match self.read_chain(port, taken) {
            Some(chain) => self.begin(port, chain),
            // The machine has changed them meanwhile. Its queue must still be able to stop.
            None => self.queues[usize::from(taken.queue)].in_flight -= 1,
        }
    }

    /// Blocks the queue if the request has no place for a status: a driver would take the old contents of that for an answer.
    #[inline]
    fn read_chain(&mut self, port: &Port<'_>, taken: Taken) -> Option<Chain> {
        self.turn_requests += 1;
        let queue = &mut self.queues[usize::from(taken.queue)];
        let mut buffers = self.spare.pop().unwrap_or_default();

        let sort = |segment: Segment| match segment.writable {
            true => buffers.writable.push(segment),
            false => buffers.readable.push(segment),
        };
        let listed = queue.ring.as_ref().and_then(|ring| ring.segments(&self.guest, taken.head, sort));
        let answered_bytes = bytes_of(&buffers.writable) as u32;
        let status_address = listed.and_then(|()| take_status(&mut buffers.writable));
        if let Some(status_address) = status_address.filter(|address| self.guest.at(*address, 1).is_some()) {
            return Some(Chain { taken, status_address, answered_bytes, buffers });
        }

        queue.block();
        self.recycle(buffers);
        self.warn(
            port,
            "its descriptors are broken, or have no place for its status. Its queue stops until a reset",
        );
        None
    }

    /// Begins a request's next part, answers it at once, or puts it back as the first that waits.
    fn begin(&mut self, port: &mut Port<'_>, mut chain: Chain) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            self.requests.len() - 1
        });
        let guest = self.guest.clone();

        match self.submit(port, place, &mut chain) {
            Ok(part) => {
                self.bytes += part.data_bytes;
                self.requests[place] = Some(Request { chain, part, guest });
                return;
            }
            Err(NotBegun::Busy) => {
                self.is_stalled = true;
                self.waiting.push_front(chain.taken);
            }
            Err(NotBegun::Ended(status)) => self.answer(&guest, &chain, status),
        }

        self.free.push(place);
        self.recycle(chain.buffers);
    }

    fn submit(&mut self, port: &mut Port<'_>, place: usize, chain: &mut Chain) -> Result<Part, NotBegun> {
        let buffers = &mut chain.buffers;
        let done_bytes = u64::from(chain.taken.done_bytes);
        let (kind, offset) = take_header(&self.guest, &mut buffers.readable).ok_or(Status::Failed)?;

        let (op, part) = match kind {
            Kind::Read | Kind::Write => {
                let data = if kind == Kind::Read { &mut buffers.writable } else { &mut buffers.readable };
                let part = next_data(port, data, offset, done_bytes)?;
                if self.bytes > 0 && self.bytes + part.data_bytes > BYTES_MAX {
                    return Err(NotBegun::Busy);
                }

                self.turn_bytes += part.data_bytes;
                let op =
                    buffers.data_op(&self.guest, &mut self.bounce, kind, offset.saturating_add(done_bytes));
                (op.ok_or(Status::Failed)?, part)
            }
            Kind::Discard | Kind::WriteZeroes => self.zero_op(port, kind, &buffers.readable, done_bytes)?,
            // Whatever was answered is durable.
            Kind::Flush => return Err(Status::Done.into()),
            Kind::Identity => {
                let is_told = scatter(&self.guest, &buffers.writable, &self.serial);
                return Err(if is_told { Status::Done } else { Status::Failed }.into());
            }
            Kind::Unknown => return Err(Status::Unsupported.into()),
        };
        if kind != Kind::Read {
            buffers.writable.clear();
        }

        match port.submit(op, place as u32) {
            Ok(()) => Ok(part),
            Err(SubmitError::Busy) => Err(NotBegun::Busy),
            Err(error) => {
                self.warn(port, error);
                Err(Status::Failed.into())
            }
        }
    }

    /// The next part of a discard or write-zeroes.
    fn zero_op(
        &self,
        port: &Port<'_>,
        kind: Kind,
        from: &[Segment],
        done_bytes: u64,
    ) -> Result<(Op, Part), Status> {
        let range = ZeroRange::read(&self.guest, from)?;
        check_range(port, range.offset, range.len)?;
        if !range.has_known_flags(kind) {
            return Err(Status::Unsupported);
        }

        let part = next_part(range.len, done_bytes)?;
        let offset = range.offset + done_bytes;
        let len = part.bytes;
        let op =
            if kind == Kind::Discard { Op::Discard { offset, len } } else { Op::WriteZeroes { offset, len } };
        Ok((op, part))
    }

    fn recycle(&mut self, mut buffers: Buffers) {
        buffers.clear(&mut self.bounce);
        self.spare.push(buffers);
    }

    fn warn(&mut self, port: &Port<'_>, why: impl Display) {
        let now_ns = port.now_ns();
        if now_ns >= self.next_warning_ns {
            self.next_warning_ns = now_ns + WARNING_NS;
            tracing::warn!(image = self.name, "a request of the machine is refused: {why}");
        }
    }

    pub(super) fn done(&mut self, place: usize, done: IoDone) {
        let Some(request) = self.requests.get_mut(place).and_then(Option::take) else { return };
        self.free.push(place);
        let Request { chain, part, guest } = request;
        self.bytes -= part.data_bytes;
        self.denials.see(done.result);

        if done.result == Err(IoError::NoSpace) {
            self.no_space.add(chain.taken);
        } else if done.result.is_err() || !chain.buffers.deliver(&guest) {
            // A read that fails may have filled a part of its buffers.
            chain.buffers.mark_written(&guest);
            self.answer(&guest, &chain, Status::Failed);
        } else if part.is_last {
            self.answer(&guest, &chain, Status::Done);
        } else {
            let done_bytes = chain.taken.done_bytes + part.bytes as u32;
            self.waiting.push_front(Taken { done_bytes, ..chain.taken });
        }
        self.recycle(chain.buffers);
    }

    /// Gives a request back to the machine. `guest` is the memory in which `read_chain` has found the place of its status.
    fn answer(&mut self, guest: &Guest, chain: &Chain, status: Status) {
        let Taken { queue: number, head, .. } = chain.taken;
        guest.write(chain.status_address, &[status as u8]);

        // A queue keeps its ring until it has answered all that it took.
        let queue = &mut self.queues[usize::from(number)];
        let Some(ring) = &mut queue.ring else { return };
        ring.put(head, chain.answered_bytes);
        if let Some(pending) = &self.pending {
            pending.ending(number, head);
            ring.publish();
            pending.ended(number, head, ring);
        } else {
            ring.publish();
        }

        queue.in_flight -= 1;
        queue.answered = true;
    }
}
