//! One request, from its descriptors to its answer.

use super::{Disk, Taken};
use crate::device::Port;
use crate::vhost::guest::Guest;
use crate::vhost::request::*;
use crate::vhost::ring::Segment;
use drystone::{IoDone, IoError, MAX_IO_BYTES, SubmitError};
use std::fmt::Display;
use std::rc::Rc;

/// Bytes of requests in flight: all of them may need bounce buffers.
const BYTES_MAX: u64 = 64 << 20;
/// Shortest time between two warnings of bad requests, in nanoseconds: all disks share the log.
const WARNING_NS: u64 = 60_000_000_000;

/// A request of which the client library carries out a part, or all.
pub(super) struct Request {
    taken: Taken,
    /// Where its result goes.
    status: u64,
    /// Only a read has writable ones.
    buffers: Buffers,
    part: Part,
    /// The memory stays as long as somebody may write to it.
    guest: Rc<Guest>,
}

/// What one operation does of a request.
#[derive(Clone, Copy)]
struct Part {
    bytes: u64,
    is_last: bool,
}

/// What has become of a request that was to begin.
enum Submission {
    /// The client library has it.
    Submitted(Part),
    /// It has to wait for room.
    Busy,
    /// Its result, and the number of bytes that were written to its buffers.
    Ended { result: u8, written: u32 },
}

/// Narrows the data of a read or write to its next part. The error is the request's result, if there is nothing to do.
#[inline]
fn next_part(port: &Port<'_>, data: &mut Vec<Segment>, offset: u64, done_bytes: u64) -> Result<Part, u8> {
    let all_bytes = bytes_of(data);
    if !all_bytes.is_multiple_of(SECTOR_BYTES) || all_bytes > REQUEST_BYTES_MAX {
        return Err(FAILED);
    }
    if (1..=MAX_IO_BYTES).contains(&all_bytes) && done_bytes == 0 {
        return Ok(Part { bytes: all_bytes, is_last: true });
    }

    // The client library sees only a part, and none must be written if the whole does not fit.
    let disk_bytes = port.info().map_or(0, |info| info.disk_bytes);
    if offset.saturating_add(all_bytes) > disk_bytes {
        return Err(FAILED);
    }
    if all_bytes == 0 {
        return Err(DONE);
    }

    narrow(data, done_bytes, MAX_IO_BYTES);
    let bytes = bytes_of(data);
    Ok(Part { bytes, is_last: done_bytes + bytes >= all_bytes })
}

impl Disk {
    /// Begins a request, answers it at once, or puts it back as the first that waits.
    pub(super) fn begin(&mut self, port: &mut Port<'_>, taken: Taken) {
        let guest = self.guest.clone();
        let mut buffers = self.spare.pop().unwrap_or_default();
        let sort = |segment: Segment| match segment.writable {
            true => buffers.writable.push(segment),
            false => buffers.readable.push(segment),
        };
        let listed = self.ring(taken.queue).and_then(|ring| ring.segments(&guest, taken.head, sort));
        let status = listed.and_then(|()| take_status(&mut buffers.writable));
        let Some(status) = status.filter(|status| guest.at(*status, 1).is_some()) else {
            self.recycle(buffers);
            return self.break_queue(port, taken.queue);
        };

        let place = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            self.requests.len() - 1
        });
        match self.submit(port, place, taken, &mut buffers) {
            Submission::Submitted(part) => {
                self.bytes += part.bytes;
                self.requests[place] = Some(Request { taken, status, buffers, part, guest });
                return;
            }
            Submission::Busy => {
                self.is_stalled = true;
                self.waiting.push_front(taken);
            }
            Submission::Ended { result, written } => self.answer(taken, status, result, written),
        }
        self.free.push(place);
        self.recycle(buffers);
    }

    /// Leaves a request without an answer, as a driver would take the old contents of its status for one. So it leaves those behind
    /// it: a migration's destination goes on at the number of answers.
    #[cold]
    fn break_queue(&mut self, port: &Port<'_>, number: u16) {
        self.warn(
            port,
            "its descriptors are broken, or have no place for its result. Its queue stops until a reset",
        );

        let behind = self.waiting.iter().filter(|taken| taken.queue == number).count();
        self.waiting.retain(|taken| taken.queue != number);

        let queue = &mut self.queues[usize::from(number)];
        queue.is_broken = true;
        queue.in_flight = queue.in_flight.saturating_sub(1 + behind);
    }

    fn submit(
        &mut self,
        port: &mut Port<'_>,
        place: usize,
        taken: Taken,
        buffers: &mut Buffers,
    ) -> Submission {
        let ended = |result| Submission::Ended { result, written: 0 };
        let Some((kind, offset)) = take_header(&self.guest, &mut buffers.readable) else {
            return ended(FAILED);
        };

        let done_bytes = u64::from(taken.done_bytes);
        let part = match kind {
            READ => next_part(port, &mut buffers.writable, offset, done_bytes),
            WRITE => next_part(port, &mut buffers.readable, offset, done_bytes),
            DISCARD | WRITE_ZEROES => Ok(Part { bytes: 0, is_last: true }),
            FLUSH => Err(DONE),
            IDENTITY if scatter(&self.guest, &buffers.writable, &self.serial) => {
                let written = bytes_of(&buffers.writable).min(self.serial.len() as u64) as u32;
                return Submission::Ended { result: DONE, written };
            }
            IDENTITY => Err(FAILED),
            _ => Err(UNSUPPORTED),
        };
        let part = match part {
            Ok(part) => part,
            Err(result) => return ended(result),
        };

        if self.bytes > 0 && self.bytes + part.bytes > BYTES_MAX {
            return Submission::Busy;
        }
        self.turn_bytes += part.bytes;

        let op = match kind {
            READ | WRITE => {
                buffers.data_op(&self.guest, &mut self.bounce, kind, offset + done_bytes).ok_or(FAILED)
            }
            _ => zero_op(&self.guest, kind, &buffers.readable),
        };
        let op = match op {
            Ok(op) => op,
            Err(result) => return ended(result),
        };
        if kind != READ {
            buffers.writable.clear();
        }

        match port.submit(op, place as u32) {
            Ok(()) => Submission::Submitted(part),
            Err(SubmitError::Busy) => Submission::Busy,
            Err(error) => {
                self.warn(port, error);
                ended(FAILED)
            }
        }
    }

    fn recycle(&mut self, mut buffers: Buffers) {
        if let Some(bounce) = buffers.bounce.take() {
            self.bounce.give(bounce);
        }
        buffers.readable.clear();
        buffers.writable.clear();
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
        let Request { taken, status, buffers, part, guest } = request;
        self.bytes -= part.bytes;
        self.denials.see(done.result);

        let done_bytes = taken.done_bytes + part.bytes as u32;
        if done.result == Err(IoError::NoSpace) {
            self.no_space.add(taken);
        } else if done.result.is_err() || !buffers.deliver(&guest) {
            self.answer(taken, status, FAILED, 0);
        } else if part.is_last {
            let is_read = !buffers.writable.is_empty();
            self.answer(taken, status, DONE, if is_read { done_bytes } else { 0 });
        } else {
            self.waiting.push_front(Taken { done_bytes, ..taken });
        }
        self.recycle(buffers);
    }
}
