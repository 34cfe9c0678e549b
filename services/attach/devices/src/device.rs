//! What a thread needs of each disk that it serves, and what it lends the disk.

use attach_nbd::space_wait::{SpaceWait, Waiting};
use client::{ClientCore, ImageHandle, ImageInfo, IoDone, Op, SubmitError};
use reactor::Env;
use rustix::event::epoll;
use std::any::Any;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

/// A disk on a thread that it shares with others. No method may block, or do unbounded work.
pub(crate) trait Device: Any {
    /// Takes the outcome of the operation with this tag. `turn` follows.
    fn complete(&mut self, tag: u32, done: IoDone);
    /// Starts the requests that have come, and delivers the answers.
    fn turn(&mut self, port: &mut Port<'_>);
    /// Housekeeping, ten times a second. `turn` follows.
    fn tick(&mut self, port: &mut Port<'_>);
    /// Whether `turn` has something to do.
    fn has_work(&mut self) -> bool;
    /// Has further requests signal a watched descriptor. False if there is work already.
    fn arm(&mut self) -> bool;
    /// Its changes that wait for space.
    fn waiting(&self) -> Waiting;
    /// Ends it, and returns the memory that its operations in flight still use.
    fn into_buffers(self: Box<Self>) -> Box<dyn Any>;
}

/// A device's access to its image and its thread.
pub(crate) struct Port<'a> {
    pub client: &'a mut ClientCore,
    pub env: &'a mut dyn Env,
    pub seat: &'a mut Seat,
}

/// What a thread keeps for a device.
pub(crate) struct Seat {
    pub place: usize,
    /// Without one, the client takes no operations.
    pub image: Option<ImageHandle>,
    /// Its operations that the client has.
    pub in_flight: usize,
    pub epoll: Rc<OwnedFd>,
}

/// The place of the device and the tag that `Port::submit` has put into an operation.
pub(crate) fn place_and_tag(done: &IoDone) -> (usize, u32) {
    (((done.user & !attach_nbd::DEVICE_USER) >> u32::BITS) as usize, done.user as u32)
}

impl Port<'_> {
    pub fn submit(&mut self, op: Op, tag: u32) -> Result<(), SubmitError> {
        let user = attach_nbd::DEVICE_USER | (self.seat.place as u64) << u32::BITS | u64::from(tag);
        let image = self.seat.image.ok_or(SubmitError::Busy)?;
        self.client.submit(self.env, image, op, user).map_err(|(error, _)| error)?;
        self.seat.in_flight += 1;
        Ok(())
    }

    pub fn info(&self) -> Option<ImageInfo> {
        self.client.info(self.seat.image?)
    }

    pub fn now_ns(&self) -> u64 {
        self.env.now().0
    }

    /// Tells the client of changes that wait outside it, for its reports of stalled requests.
    pub fn note_space_wait<T>(&mut self, changes: &SpaceWait<T>) {
        if let Some(image) = self.seat.image {
            changes.report(self.now_ns(), |count, ms| self.client.note_space_wait(image, count, ms));
        }
    }

    /// Gives the device a turn whenever this is signalled. It need not be read.
    pub fn watch<T: AsFd>(&self, source: T) -> io::Result<Watched<T>> {
        let place = epoll::EventData::new_u64(self.seat.place as u64);
        epoll::add(&self.seat.epoll, &source, place, epoll::EventFlags::IN | epoll::EventFlags::ET)?;
        Ok(Watched { source, epoll: self.seat.epoll.clone() })
    }
}

/// A descriptor that wakes its device.
pub(crate) struct Watched<T: AsFd> {
    pub source: T,
    epoll: Rc<OwnedFd>,
}

impl<T: AsFd> Drop for Watched<T> {
    /// Closing does not end the watch while another process has the same file open.
    fn drop(&mut self) {
        let _ = epoll::delete(&self.epoll, &self.source);
    }
}
