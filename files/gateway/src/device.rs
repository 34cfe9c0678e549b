//! An image of the cluster as a volume's device.

use crate::EventLoop;
use client::{ImageHandle, IoError, Op};
use reactor::IoBuf;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use volume::{Device, Done, Fault, Io};

/// How often a wait asks whether to go on.
const LOOK: Duration = Duration::from_millis(100);
/// Marks reads among the client's operations. No tag of a volume has it.
const READ: u64 = 1 << 61;

/// See the module.
pub struct ImageDevice {
    station: Rc<RefCell<EventLoop>>,
    image: ImageHandle,
    meanwhile: Box<dyn FnMut() -> bool>,
}

impl ImageDevice {
    /// `meanwhile` is called during each wait, and says whether to go on.
    pub fn boxed(
        station: &Rc<RefCell<EventLoop>>,
        image: ImageHandle,
        meanwhile: impl FnMut() -> bool + 'static,
    ) -> Box<dyn Device> {
        Box::new(Self { station: station.clone(), image, meanwhile: Box::new(meanwhile) })
    }
}

impl Device for ImageDevice {
    fn submit(&mut self, io: Io, tag: u64) {
        let (op, user) = match io {
            Io::Read { address, len } => {
                (IoBuf::heap(len).map(|buf| Op::Read { offset: address, buf }), tag | READ)
            }
            Io::Write { address, bytes } => {
                (IoBuf::from_vec(bytes).map(|buf| Op::Write { offset: address, buf }), tag)
            }
            Io::Discard { address, len } => (Ok(Op::Discard { offset: address, len }), tag),
        };
        // Without memory: an operation that the client refuses.
        self.station.borrow_mut().submit(self.image, op.unwrap_or(Op::Discard { offset: 0, len: 0 }), user);
    }

    fn completed(&mut self, wait: bool) -> Option<Done> {
        loop {
            if let Some(done) = self.station.borrow_mut().next_io() {
                let read = done.buf.filter(|_| done.user & READ != 0);
                let result = match done.result {
                    Ok(()) => Ok(read.map(|buf| buf.as_slice().to_vec()).unwrap_or_default()),
                    Err(IoError::NoSpace) => Err(Fault::NoSpace),
                    Err(IoError::FENCED | IoError::DENIED | IoError::ImageRemoved | IoError::NotFound) => {
                        Err(Fault::Lost)
                    }
                    Err(_) => Err(Fault::Failed),
                };
                return Some(Done { tag: done.user & !READ, result });
            }
            if !wait || !(self.meanwhile)() {
                return None;
            }
            self.station.borrow_mut().poll(LOOK).ok()?;
        }
    }
}
