//! Using the databases of volumes without their leaders, one after the other, in the calling thread.

use crate::{ClientConfig, Error, EventLoop, ImageDevice};
use client::OpenMode;
use std::cell::RefCell;
use std::rc::Rc;
use volume::Device;

/// A client that has each image open only while it is read.
pub struct VolumeReader {
    event_loop: Rc<RefCell<EventLoop>>,
    should_continue: Rc<dyn Fn() -> bool>,
}

impl VolumeReader {
    /// Once `is_cancelled` has returned true, it has to continue doing so: a cancelled read may leave operations in flight.
    pub fn start(setup: &ClientConfig, is_cancelled: impl Fn() -> bool + 'static) -> Result<Self, Error> {
        let event_loop = Rc::new(RefCell::new(EventLoop::start(setup)?));
        Ok(Self { event_loop, should_continue: Rc::new(move || !is_cancelled()) })
    }

    /// Gives `read` the device of `IMAGE[@SNAPSHOT]`.
    pub fn read<T>(
        &self,
        spec: &str,
        read: impl FnOnce(Box<dyn Device>) -> volume::Result<T>,
    ) -> Result<T, Error> {
        let is_in_trash = spec.starts_with(placement::layers::TRASH);
        self.with_device(spec, if is_in_trash { OpenMode::Maintenance } else { OpenMode::ReadOnly }, read)
    }

    /// Gives `change` the device of `source` for reading, and that of the stopped volume `target`, whose image it holds meanwhile.
    pub fn change_from<T>(
        &self,
        source: &str,
        target: &str,
        change: impl FnOnce(Box<dyn Device>, Box<dyn Device>) -> volume::Result<T>,
    ) -> Result<T, Error> {
        let outcome = self.read(source, |source| {
            Ok(self.with_device(target, OpenMode::Exclusive, |target| change(source, target)))
        });
        crate::repair::await_release(&mut self.event_loop.borrow_mut())?;
        outcome?
    }

    fn with_device<T>(
        &self,
        spec: &str,
        mode: OpenMode,
        work: impl FnOnce(Box<dyn Device>) -> volume::Result<T>,
    ) -> Result<T, Error> {
        let should_continue = self.should_continue.clone();
        let image = self.event_loop.borrow_mut().open(spec, mode, &*should_continue)?;

        let outcome = work(ImageDevice::boxed(&self.event_loop, image, move || should_continue()));
        self.event_loop.borrow_mut().with(|client, env| client.close(env, image));

        // A cancellation makes the device fail, which must not be reported as damage.
        outcome.map_err(|error| if (self.should_continue)() { error.into() } else { Error::Cancelled })
    }
}
