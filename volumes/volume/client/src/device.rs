//! An image of the cluster as a volume's device.

use crate::EventLoop;
use crate::event_loop::CANCEL_CHECK_INTERVAL;
use client::{ImageHandle, IoDone, IoError, Op};
use placement::losses::{KnownLosses, LEDGER_AT, Ledger, VOLUME_LOSSES};
use reactor::IoBuf;
use std::cell::RefCell;
use std::rc::Rc;
use volume::{Completion, Device, Fault, Io, Range};

/// Marks the tags of reads, since the client also returns the buffers of writes. No tag of a volume has this bit.
const READ_FLAG: u64 = 1 << 61;
/// Marks the reads of the ledger in the same way.
const LEDGER_FLAG: u64 = 1 << 60;

/// A device that polls its thread's event loop while the database waits for I/O.
pub struct ImageDevice {
    event_loop: Rc<RefCell<EventLoop>>,
    image: ImageHandle,
    while_waiting: Box<dyn FnMut() -> bool>,
}

impl ImageDevice {
    /// `while_waiting` is called before each sleep, and returns whether to keep waiting. It may borrow the event loop.
    pub fn boxed(
        event_loop: &Rc<RefCell<EventLoop>>,
        image: ImageHandle,
        while_waiting: impl FnMut() -> bool + 'static,
    ) -> Box<dyn Device> {
        Box::new(Self { event_loop: event_loop.clone(), image, while_waiting: Box::new(while_waiting) })
    }
}

impl Device for ImageDevice {
    fn submit(&mut self, io: Io, tag: u64) {
        let user_data = match io {
            Io::Read { address: LEDGER_AT.., .. } => tag | READ_FLAG | LEDGER_FLAG,
            Io::Read { .. } => tag | READ_FLAG,
            _ => tag,
        };
        let op = match io {
            Io::Read { address, len } => IoBuf::heap(len).map(|buf| Op::Read { offset: address, buf }),
            Io::Write { address, bytes } => {
                IoBuf::from_vec(bytes).map(|buf| Op::Write { offset: address, buf })
            }
            Io::Discard { address, len } => Ok(Op::Discard { offset: address, len }),
        };

        // A lack of memory has to arrive as a failed completion. The client refuses an empty discard, which gives one.
        let op = op.unwrap_or(Op::Discard { offset: 0, len: 0 });
        self.event_loop.borrow_mut().submit(self.image, op, user_data);
    }

    fn suspects(&self, ledger: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        let mut event_loop = self.event_loop.borrow_mut();
        let items =
            event_loop.read_keys(VOLUME_LOSSES, KnownLosses::KEYS.len() as u32).map_err(|_| Fault::Failed)?;
        let losses = KnownLosses::of_items(&items);

        let volume = event_loop.client().info(self.image).ok_or(Fault::Lost)?.id;
        Ok(Some(ledger.with_losses(&losses, volume).suspects(addresses)))
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        loop {
            if let Some(done) = self.event_loop.borrow_mut().next_io() {
                return Some(to_completion(done));
            }
            if !wait || !(self.while_waiting)() {
                return None;
            }

            // If the loop has failed, no completion will come. `None` tells the volume so.
            self.event_loop.borrow_mut().poll(CANCEL_CHECK_INTERVAL).ok()?;
        }
    }
}

fn to_completion(done: IoDone) -> Completion {
    let is_read = done.user & READ_FLAG != 0;
    let result = match done.result {
        Ok(()) => match done.buf {
            Some(buf) if is_read => Ok(buf.as_slice().to_vec()),
            _ => Ok(Vec::new()),
        },
        // Such a write has lost nothing, and the next leader tries again.
        Err(IoError::Device) if !is_read => Err(Fault::Failed),
        // A ledger that counted as lost would make the whole volume suspect.
        Err(IoError::Device) if done.user & LEDGER_FLAG != 0 => Err(Fault::Failed),
        Err(error) => Err(fault_of(error)),
    };
    Completion { tag: done.user & !(READ_FLAG | LEDGER_FLAG), result }
}

pub(crate) fn fault_of(error: IoError) -> Fault {
    match error {
        IoError::NoSpace => Fault::NoSpace,
        IoError::FENCED | IoError::DENIED | IoError::ImageRemoved | IoError::NotFound => Fault::Lost,
        IoError::Corrupt | IoError::Device => Fault::Damaged,
        _ => Fault::Failed,
    }
}
