//! A device on its I/O thread: its requests become operations of the client library.

use super::queue::{Queues, Request, RequestKind};
use super::{IO_BYTES, LeftRings, UblkError, failed};
use crate::device::{Device, Port, Watched};
use crate::errno_of;
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::{SpaceWait, Waiting};
use drystone::{IoBuf, IoDone, IoError, Op, SubmitError};
use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;

/// What others know of a device that is served.
#[derive(Debug, Default)]
pub struct Served {
    /// The image's size now.
    pub size_bytes: AtomicU64,
    /// Set by others: the server ends, and the device waits for the next one.
    pub stop: AtomicBool,
    /// Set before `stop`: the device is about to be removed, so that no next server needs the image.
    pub unmapped: AtomicBool,
    /// Set before `stop`: the device could not be started.
    pub has_failed: AtomicBool,
}

/// What becomes of new requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Serving,
    /// They stay with the driver.
    Paused,
    Failing,
}

pub struct Disk {
    queues: Watched<Queues>,
    served: Arc<Served>,
    mode: Mode,
    /// Is told once that the device has been removed, or cannot be served.
    on_end: Option<Sender<Result<(), UblkError>>>,
    /// Requests for which the client library had no room, or no image: at most one for each tag.
    waiting: VecDeque<Request>,
    /// Requests that the client library has, by tag.
    begun: Vec<Option<Request>>,
    /// Changes that found the pool full. The driver lets requests of root's devices wait for any time.
    no_space: SpaceWait<Request>,
    denials: DenialLog,
}

impl Device for Disk {
    fn complete(&mut self, tag: u32, done: IoDone) {
        let Some(request) = self.begun.get_mut(tag as usize).and_then(Option::take) else { return };
        self.denials.see(done.result);
        if done.result == Err(IoError::NoSpace) {
            return self.no_space.add(request);
        }

        let bytes = done.buf.map_or(0, |buf| buf.len() as i32);
        self.answer(request.tag, done.result.map_or_else(errno_of, |()| bytes));
    }

    fn turn(&mut self, port: &mut Port<'_>) {
        while self.no_space.is_active()
            && let Some(request) = self.no_space.due(port.now_ns())
        {
            port.note_space_wait(&self.no_space);
            self.waiting.push_back(request);
        }
        for _ in 0..self.waiting.len() {
            let Some(request) = self.waiting.pop_front() else { break };
            self.begin(port, request);
        }
        while self.mode != Mode::Paused
            && let Some(request) = self.queues.source.next()
        {
            self.begin(port, request);
        }

        let submitted = self.queues.source.submit();
        if submitted.is_err() || self.queues.source.has_ended() {
            self.end(submitted);
        }
    }

    fn tick(&mut self, port: &mut Port<'_>) {
        if let Some(info) = port.info() {
            self.served.size_bytes.store(info.disk_bytes, Ordering::Relaxed);
        }
    }

    fn has_work(&mut self) -> bool {
        self.mode != Mode::Paused && (self.queues.source.has_requests() || self.queues.source.has_answers())
    }

    fn arm(&mut self) -> bool {
        !self.has_work()
    }

    fn waiting(&self) -> Waiting {
        self.no_space.waiting()
    }

    fn into_buffers(mut self: Box<Self>) -> Box<dyn Any> {
        Box::new(self.queues.source.give_up())
    }
}

impl Disk {
    pub fn new(
        port: &Port<'_>,
        queues: Queues,
        left_rings: LeftRings,
        served: Arc<Served>,
        on_end: Sender<Result<(), UblkError>>,
    ) -> Result<Self, UblkError> {
        let mut queues = port.watch(queues).map_err(failed("be waited for"))?;
        queues.source.outlive_thread(left_rings);

        Ok(Self {
            begun: vec![None; queues.source.tags()],
            queues,
            served,
            mode: Mode::Serving,
            on_end: Some(on_end),
            waiting: VecDeque::new(),
            no_space: SpaceWait::default(),
            denials: DenialLog::default(),
        })
    }

    pub fn pause(&mut self) {
        self.mode = Mode::Paused;
    }

    /// Whether requests wait that the client library does not have.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() || self.no_space.is_active()
    }

    /// Fails the requests that wait for an image.
    pub fn fail_waiting(&mut self) {
        while let Some(request) = self.waiting.pop_front() {
            self.answer(request.tag, -libc::EIO);
        }
    }

    /// Fails all requests of a device that has no image.
    pub fn fail_from_now_on(&mut self) {
        self.mode = Mode::Failing;
    }

    /// Fails the requests that wait, and then all further ones. A device without any is left alone: they are not what keeps it.
    pub fn fail_requests(&mut self) -> Result<(), UblkError> {
        self.waiting.append(&mut self.no_space.give_up());
        if self.waiting.is_empty() && self.begun.iter().all(Option::is_none) {
            return Ok(());
        }

        self.queues.source.replace_buffers()?;
        self.waiting.extend(self.begun.iter_mut().filter_map(Option::take));
        self.mode = Mode::Failing;
        Ok(())
    }

    fn end(&mut self, result: Result<(), UblkError>) {
        self.pause();
        if let Some(on_end) = self.on_end.take() {
            let _ = on_end.send(result);
        }
    }

    fn answer(&mut self, tag: u16, result: i32) {
        if let Err(error) = self.queues.source.answer(tag, result) {
            self.end(Err(error));
        }
    }

    fn begin(&mut self, port: &mut Port<'_>, request: Request) {
        let Request { tag, wanted, offset, len } = request;
        if self.mode == Mode::Failing {
            return self.answer(tag, -libc::EIO);
        }

        let op = match wanted {
            RequestKind::Read | RequestKind::Write => {
                let Some(buffer) = self.queues.source.buffer(tag).filter(|_| len <= u64::from(IO_BYTES))
                else {
                    return self.answer(tag, -libc::EINVAL);
                };
                // SAFETY: the tag's own buffer: the driver does not touch it until the request is answered, and it lives until
                // the client has nothing in flight.
                let buf = unsafe { IoBuf::foreign(buffer, len as usize) };
                if wanted == RequestKind::Read { Op::Read { offset, buf } } else { Op::Write { offset, buf } }
            }
            RequestKind::Discard => Op::Discard { offset, len },
            RequestKind::WriteZeroes => Op::WriteZeroes { offset, len },
            // Whatever was answered is durable.
            RequestKind::Flush => return self.answer(tag, 0),
            RequestKind::Unknown(_) => return self.answer(tag, -libc::EOPNOTSUPP),
        };
        match port.submit(op, tag.into()) {
            Ok(()) => {
                if let Some(begun) = self.begun.get_mut(usize::from(tag)) {
                    *begun = Some(request);
                }
            }
            Err(SubmitError::Busy) => self.waiting.push_back(request),
            Err(error) => {
                tracing::warn!(%error, ?request, "a request of the kernel is refused");
                self.answer(tag, -libc::EIO);
            }
        }
    }
}
