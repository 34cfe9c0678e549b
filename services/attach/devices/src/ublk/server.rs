//! The life of a device, on its control thread.

use super::device::{Disk, Served};
use super::queue::Queues;
use super::{Control, LeftRings, UblkError};
use crate::control::{Installed, IoThreads, OpenImage, wait_briefly};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP_MAX: Duration = Duration::from_millis(250);
/// How long the removal of a device may take before its requests fail, and then again before it is left.
const REMOVAL_LIMIT: Duration = Duration::from_secs(5);

/// A device that an I/O thread serves. While it has no image, its requests wait.
pub struct Server {
    device: u32,
    disk: Installed<Disk>,
    /// Invariant: the disk uses no other image than this one.
    image: Option<OpenImage>,
    served: Arc<Served>,
    ended: Receiver<Result<(), UblkError>>,
}

impl Server {
    /// Has the I/O thread of the image `name` serve a device, which can then be started.
    pub fn new(
        device: u32,
        threads: &IoThreads,
        name: &str,
        image: Option<OpenImage>,
        served: &Arc<Served>,
        left_rings: LeftRings,
    ) -> Result<Self, UblkError> {
        let (file, count) = Queues::find(&mut Control::open()?, device)?;
        let (on_end, ended) = channel();
        let disk = threads.thread_of(name).install(image.as_ref().map(|image| image.handle), {
            let served = served.clone();
            move |port| Disk::new(port, Queues::open(file, count)?, left_rings, served, on_end)
        })?;
        Ok(Self { device, disk, image, served: served.clone(), ended })
    }

    /// Whether it has an image.
    pub fn has_image(&self) -> bool {
        self.image.is_some()
    }

    /// Takes the image from a device that has no request. `None` if it has one.
    pub fn detach(&mut self) -> Result<Option<OpenImage>, UblkError> {
        let is_detached = self.disk.call(|disk, port| {
            let is_quiet = port.seat.in_flight == 0 && !disk.has_waiting();
            port.seat.image.take_if(|_| is_quiet).is_some()
        })?;
        Ok(self.image.take_if(|_| is_detached))
    }

    /// Gives a device without an image one that was opened by the same name.
    pub fn attach(&mut self, image: OpenImage) -> Result<(), UblkError> {
        let handle = image.handle;
        self.image = Some(image);
        Ok(self.disk.call(move |_, port| port.seat.image = Some(handle))?)
    }

    /// Whether requests wait for an image.
    pub fn has_requests(&self) -> Result<bool, UblkError> {
        Ok(self.disk.call(|disk, _| disk.has_waiting())?)
    }

    /// Fails those requests.
    pub fn fail_requests(&self) -> Result<(), UblkError> {
        Ok(self.disk.call(|disk, _| disk.fail_waiting())?)
    }

    /// Has a device without an image disappear, and so ends `run`. Its number stays taken until it is removed.
    pub fn withdraw(&self) -> Result<(), UblkError> {
        // The driver waits for the last request.
        self.disk.call(|disk, _| disk.fail_from_now_on())?;
        Control::open()?.stop(self.device)
    }

    fn has_ended_within(&self, limit: Duration) -> Result<bool, UblkError> {
        match self.ended.recv_timeout(limit) {
            Ok(result) => result.map(|()| true),
            Err(RecvTimeoutError::Timeout) => Ok(false),
            Err(RecvTimeoutError::Disconnected) => Err(crate::CallError::ThreadEnded.into()),
        }
    }

    /// Serves until the device is removed, or `stop` is set, and calls `turn` a few times a second. After a plain `stop` the device
    /// stays with its I/O thread until that ends, and then its ring is among the `LeftRings`.
    pub fn run(mut self, mut turn: impl FnMut(&mut Self) -> Result<(), UblkError>) -> Result<(), UblkError> {
        while !self.has_ended_within(SLEEP_MAX)? {
            if !self.served.stop.load(Ordering::Acquire) {
                turn(&mut self)?;
                continue;
            }
            if self.served.has_failed.load(Ordering::Relaxed) {
                break;
            }
            if !self.served.unmapped.load(Ordering::Relaxed) {
                return self.leave();
            }

            // The driver removes a device after its last request, and unmapping does not wait for a cluster that does not answer.
            if !self.has_ended_within(REMOVAL_LIMIT)? {
                self.disk.call(|disk, _| disk.fail_requests())??;
                self.has_ended_within(REMOVAL_LIMIT)?;
            }
            break;
        }

        drop(self.disk);
        if let Some(image) = self.image {
            image.give_back()?;
        }
        Ok(())
    }

    /// The device waits for its next server, and has users still.
    fn leave(self) -> Result<(), UblkError> {
        self.disk.call(|disk, _| disk.pause())?;
        wait_briefly(|| self.disk.is_idle())?;

        self.disk.leave_installed();
        if let Some(image) = self.image {
            image.leave_held();
        }
        Ok(())
    }
}
