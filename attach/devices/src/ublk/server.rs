//! Serves a device: its requests become operations of the client library.

use super::queue::{Queues, Request, RequestKind};
use super::{IO_BYTES, UblkError};
use crate::errno_of;
use crate::usage::Meter;
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::SpaceWait;
use drystone::{Client, ImageHandle, IoBuf, IoError, Op, SubmitError};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP_MAX: Duration = Duration::from_millis(250);

/// What others know of a device that is served.
#[derive(Debug, Default)]
pub struct Served {
    /// The image's size now.
    pub size_bytes: AtomicU64,
    /// Set by others: the server ends, and the device waits for the next one.
    pub stop: AtomicBool,
    /// Set before `stop`: the device is about to be removed, so that no next server needs the image.
    pub unmapped: AtomicBool,
}

/// Serves a device in this thread until it is removed, or `stop` is set. Calls `ready` when the device can be started.
pub fn serve(
    device: u32,
    client: Client,
    image: ImageHandle,
    served: &Served,
    ready: impl FnOnce(),
) -> Result<(), UblkError> {
    let queues = Queues::open(device)?;
    let mut server = Server {
        begun: vec![None; queues.tags()],
        queues,
        client,
        image,
        waiting: VecDeque::new(),
        no_space: SpaceWait::default(),
        denials: DenialLog::default(),
    };
    let mut meter = Meter::register();
    ready();
    while !server.queues.has_ended() && !served.stop.load(Ordering::Acquire) {
        server.turn()?;
        meter.publish(&mut server.client, &server.no_space);
        if let Some(info) = server.client.info(image) {
            served.size_bytes.store(info.disk_bytes, Ordering::Relaxed);
        }
    }
    // A device that waits for its next server has users still. Unmapping does not wait for a cluster that does not answer.
    let unmapped = served.unmapped.load(Ordering::Relaxed) && !server.client.is_busy();
    let gone = server.queues.has_ended() || unmapped;
    crate::end(&mut server.client, image, gone, drop)?;
    Ok(())
}

struct Server {
    /// Before the queues: it may still read and write the buffers there until it is dropped.
    client: Client,
    queues: Queues,
    image: ImageHandle,
    /// Requests for which the client library had no room: at most one for each tag.
    waiting: VecDeque<Request>,
    /// Requests that the client library has, by tag.
    begun: Vec<Option<Request>>,
    /// Changes that found the pool full. The driver lets requests of root's devices wait for any time.
    no_space: SpaceWait<Request>,
    denials: DenialLog,
}

impl Server {
    /// Takes what has come on either side, and sleeps when that was nothing.
    fn turn(&mut self) -> Result<(), UblkError> {
        let mut idle = self.client.poll(None)? == 0;
        while let Some(done) = self.client.next_io() {
            idle = false;
            let request = self.begun.get_mut(done.user as usize).and_then(Option::take);
            self.denials.see(done.result);
            if let Some(request) = request.filter(|_| done.result == Err(IoError::NoSpace)) {
                self.no_space.add(request);
                continue;
            }
            let bytes = done.buf.map_or(0, |buf| buf.len() as i32);
            self.queues.answer(done.user as u16, done.result.map_or_else(errno_of, |()| bytes))?;
        }
        while self.no_space.is_active()
            && let Some(request) = self.no_space.due(self.client.now().0)
        {
            self.no_space
                .report(self.client.now().0, |count, ms| self.client.note_space_wait(self.image, count, ms));
            idle = false;
            self.waiting.push_back(request);
        }
        for _ in 0..self.waiting.len() {
            let Some(request) = self.waiting.pop_front() else { break };
            self.begin(request)?;
        }
        while let Some(request) = self.queues.next() {
            idle = false;
            self.begin(request)?;
        }
        if idle && !self.client.spin(|| self.queues.poll())? {
            let limit = self.client.next_due().unwrap_or(SLEEP_MAX).min(SLEEP_MAX);
            let other = self.client.event_fd().map_err(super::failed("be waited for"))?;
            self.queues.wait(other, limit)?;
        }
        Ok(())
    }

    fn begin(&mut self, request: Request) -> Result<(), UblkError> {
        let Request { tag, wanted, offset, len } = request;
        let op = match wanted {
            RequestKind::Read | RequestKind::Write => {
                let Some(buffer) = self.queues.buffer(tag).filter(|_| len <= u64::from(IO_BYTES)) else {
                    return self.queues.answer(tag, -libc::EINVAL);
                };
                // SAFETY: the tag's own buffer: the driver does not touch it until the request is answered, and it lives until
                // the client has nothing in flight.
                let buf = unsafe { IoBuf::foreign(buffer, len as usize) };
                if wanted == RequestKind::Read { Op::Read { offset, buf } } else { Op::Write { offset, buf } }
            }
            RequestKind::Discard => Op::Discard { offset, len },
            RequestKind::WriteZeroes => Op::WriteZeroes { offset, len },
            // Whatever was answered is durable.
            RequestKind::Flush => return self.queues.answer(tag, 0),
            RequestKind::Unknown(_) => return self.queues.answer(tag, -libc::EOPNOTSUPP),
        };
        match self.client.submit(self.image, op, u64::from(tag)) {
            Ok(_) => {
                if let Some(begun) = self.begun.get_mut(usize::from(tag)) {
                    *begun = Some(request);
                }
                Ok(())
            }
            Err((SubmitError::Busy, _)) => {
                self.waiting.push_back(request);
                Ok(())
            }
            Err((error, _)) => {
                tracing::warn!(%error, ?request, "a request of the kernel is refused");
                self.queues.answer(tag, -libc::EIO)
            }
        }
    }
}
