//! The repair of a volume in the cluster, in the calling thread. It reads a snapshot, and builds on the live image.

use crate::check::{WINDOW_OBJECTS, stored_ranges};
use crate::event_loop::CANCEL_CHECK_INTERVAL;
use crate::{ClientConfig, Error, EventLoop, ImageDevice};
use client::{ImageHandle, OpenMode};
use placement::losses::LEDGER_AT;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use volume::repair::{Damage, Options, Progress, Report, Rules};
use volume::{Device, Fault, Range, WallTime};
use wire::HoldNumber;

/// How long the hold is tried to be given back. Otherwise it expires.
const RELEASE_MS: u64 = 2_000;

/// What a command decides of a repair's [`Options`].
#[derive(Clone, Copy, Debug)]
pub struct RepairRequest {
    pub token: u64,
    /// The cluster's date. Retentions count from it, so this host's clock must not stand in for it.
    pub date_ms: u64,
    pub retain_days: Option<u32>,
}

/// A client for one step of a repair. Its images stay open until it is dropped.
pub struct Repairer {
    rules: &'static Rules,
    event_loop: Rc<RefCell<EventLoop>>,
    should_continue: Rc<dyn Fn() -> bool>,
}

impl Repairer {
    pub fn start(
        setup: &ClientConfig,
        rules: &'static Rules,
        is_cancelled: impl Fn() -> bool + 'static,
    ) -> Result<Self, Error> {
        let event_loop = Rc::new(RefCell::new(EventLoop::start(setup)?));
        Ok(Self { rules, event_loop, should_continue: Rc::new(move || !is_cancelled()) })
    }

    fn open(&self, name: &str, mode: OpenMode) -> Result<ImageHandle, Error> {
        self.event_loop.borrow_mut().open(name, mode, &*self.should_continue)
    }

    /// The devices share the loop's completions, so only one at a time may have operations in flight.
    fn device(&self, image: ImageHandle) -> Box<dyn Device> {
        let should_continue = self.should_continue.clone();
        ImageDevice::boxed(&self.event_loop, image, move || should_continue())
    }

    /// A cancellation makes the devices fail.
    fn cause(&self, error: volume::Error) -> Error {
        if (self.should_continue)() { error.into() } else { Error::Cancelled }
    }

    /// The token of the repair that has begun on an image, and has not ended.
    pub fn unfinished(self, image: &str) -> Result<Option<u64>, Error> {
        let mut device = self.device(self.open(image, OpenMode::ReadOnly)?);
        self.rules.unfinished(device.as_mut()).map_err(|error| self.cause(error))
    }

    /// Finds out what the database of `IMAGE@SNAPSHOT` has lost.
    pub fn survey(self, snapshot: &str, progress: &dyn Fn(Progress)) -> Result<Damage, Error> {
        let device = self.device(self.open(snapshot, OpenMode::ReadOnly)?);
        self.rules.survey(device, progress).map_err(|error| self.cause(error))
    }

    /// Takes the hold on an image and gives it back, which ends every earlier one. Returns its number.
    pub fn fence(self, image: &str) -> Result<HoldNumber, Error> {
        let handle = self.open(image, OpenMode::Exclusive)?;
        let hold = self.event_loop.borrow().client().hold_of(handle);
        self.release(handle)?;
        Ok(hold)
    }

    /// Takes the hold on an image, and rebuilds its database from that of `IMAGE@SNAPSHOT`, which was chosen after `fence`.
    /// Returns `None`, and changes nothing, if another holder has come between: the snapshot may lack its changes.
    pub fn repair(
        self,
        snapshot: &str,
        image: &str,
        fence: HoldNumber,
        request: RepairRequest,
        progress: &dyn Fn(Progress),
    ) -> Result<Option<Report>, Error> {
        let source = self.open(snapshot, OpenMode::ReadOnly)?;
        let target = self.open(image, OpenMode::Exclusive)?;
        if self.event_loop.borrow().client().hold_of(target).0 != fence.0 + 1 {
            self.release(target)?;
            return Ok(None);
        }

        let progress = |step| {
            // This renews the hold while no I/O does. If the loop has failed, the next I/O says so.
            let _ = self.event_loop.borrow_mut().poll(Duration::ZERO);
            progress(step);
        };
        let RepairRequest { token, date_ms, retain_days } = request;
        let now = WallTime((date_ms as i64).saturating_mul(1_000_000));
        let options =
            Options { now, token, retain_days, progress: &progress, stored: &|| self.stored(source) };
        let outcome = self.rules.repair(self.device(source), self.device(target), options);

        self.release(target)?;
        outcome.map(Some).map_err(|error| self.cause(error))
    }

    /// The addresses that have data. Without them written zeroes would count as lost, so a failed scan fails the repair.
    fn stored(&self, image: ImageHandle) -> volume::Result<Vec<Range>> {
        let scan =
            stored_ranges(&mut self.event_loop.borrow_mut(), image, WINDOW_OBJECTS, &*self.should_continue);
        let Ok(Some(mut ranges)) = scan else { return Err(volume::Error::Device(Fault::Failed)) };

        ranges.retain(|range| range.start < LEDGER_AT);
        Ok(ranges)
    }

    fn release(&self, image: ImageHandle) -> Result<(), Error> {
        let mut event_loop = self.event_loop.borrow_mut();
        event_loop.with(|client, env| client.close(env, image));
        await_release(&mut event_loop)
    }
}

/// Waits until the holds of closed images have been given back, so that the next holder need not wait for their end.
pub(crate) fn await_release(event_loop: &mut EventLoop) -> Result<(), Error> {
    let deadline = event_loop.mono().plus_ms(RELEASE_MS);
    while (event_loop.client().gives_back() || event_loop.client().is_busy()) && event_loop.mono() < deadline
    {
        event_loop.poll(CANCEL_CHECK_INTERVAL)?;
    }
    Ok(())
}
