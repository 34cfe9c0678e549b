//! A connection of QEMU's, on the disk's control thread.

use super::channel::Channel;
use super::device::Disk;
use super::mappings::Mappings;
use super::messages::{CONFIG_IS_READ_ONLY, Handler};
use super::{DiskOptions, VhostError, failed};
use crate::control::{OpenImage, wait_briefly};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use vhost::vhost_user::{BackendReqHandler, Error};

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// Removed memory stays mapped until QEMU has been silent for this many sleeps. QEMU changes a region by removing it and adding its
/// parts, one message after the other, while the machine's requests continue, and no message says that it is done.
const UNMAP_AFTER_SLEEPS: u64 = 8;

/// Why a connection is no longer served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// QEMU has closed it.
    QemuHasGone,
    /// QEMU has to connect again.
    Interrupted,
    /// The service is stopping, and the machine's requests wait for the next one.
    Stopped,
}

/// Serves an open image to a virtual machine until the connection ends, or `stop` is set.
pub fn serve(
    stream: &UnixStream,
    image: OpenImage,
    options: DiskOptions<'_>,
    stop: &AtomicBool,
) -> Result<End, VhostError> {
    let mut mappings = Mappings::new(image.thread.clone());
    let end = converse(stream, &image, &mut mappings, options, stop);
    match end {
        Ok(End::Stopped) => {
            hang_up(stream);
            image.leave_held();
            return end;
        }
        Ok(End::Interrupted) => {
            hang_up(stream);
            image.expect_reopening();
        }
        Ok(End::QemuHasGone) | Err(_) => {}
    }

    // The machine may connect again, and then no earlier request must still use its memory.
    while !image.give_back()? && !stop.load(Ordering::Relaxed) {}
    end
}

/// Leaves QEMU's messages without answers until it goes, or `stop` is set. A machine does not run while QEMU waits for a disk to
/// start, whereas it would after a hang-up.
pub fn hold_up(stream: &UnixStream, stop: &AtomicBool) {
    let mut hangup = [PollFd::new(stream, PollFlags::empty())];
    while !stop.load(Ordering::Relaxed) && poll(&mut hangup, Some(&SLEEP_MAX)) != Ok(1) {}
}

/// Closing a socket with an unread message would reset the connection. QEMU before 10.1 aborts at that if a migration is just
/// beginning, but not at a plain end.
fn hang_up(mut stream: &UnixStream) {
    if stream.shutdown(Shutdown::Both).is_ok() {
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    }
}

/// Answers QEMU's messages. The device exists for as long as this runs.
fn converse(
    socket: &UnixStream,
    image: &OpenImage,
    mappings: &mut Mappings,
    options: DiskOptions<'_>,
    stop: &AtomicBool,
) -> Result<End, VhostError> {
    let name = options.name;
    let disk = image.install({
        let name = name.to_owned();
        let serial = options.serial.to_owned();
        move |_| Ok::<Disk, VhostError>(Disk::new(name, &serial))
    })?;

    let is_read_only = image.snapshot.is_some();
    let offers_event_index = options.offers_event_index;
    let handler =
        Handler { disk: &disk, socket, mappings, is_read_only, offers_event_index, must_hang_up: false };
    let handler = Arc::new(Mutex::new(handler));
    let stream = socket.try_clone().map_err(failed("keep the connection"))?;
    let mut messages = BackendReqHandler::from_stream(stream, handler.clone());

    let mut sleeps = 0;
    let lock_handler = || handler.lock().unwrap_or_else(PoisonError::into_inner);
    while !stop.load(Ordering::Relaxed) && !lock_handler().must_hang_up {
        if let Err(error) = lock_handler().mappings.update() {
            tracing::warn!(
                image = name,
                "the machine's memory cannot be locked for RDMA, so its data is copied: {error}. Raise `ulimit -l` or LimitMEMLOCK="
            );
        }
        if !wait_for_message(socket)? {
            sleeps += 1;
            if sleeps == UNMAP_AFTER_SLEEPS {
                disk.call(|disk, _| disk.unmap_removed())?;
            }
            continue;
        }
        sleeps = 0;

        if let Some(channel) = Channel::peek(socket) {
            disk.call(|disk, _| disk.set_channel(channel))?;
        }
        match messages.handle_request() {
            Ok(()) | Err(Error::InvalidOperation(CONFIG_IS_READ_ONLY)) => {}
            Err(Error::Disconnected | Error::SocketBroken(_) | Error::PartialMessage) => {
                return Ok(End::QemuHasGone);
            }
            // QEMU would not notice most refusals, or wait for an answer for ever. After a hang-up it sets the disk up again.
            Err(error) => return Err(error.into()),
        }
    }

    disk.call(|disk, _| disk.pause())?;
    wait_briefly(|| disk.is_idle())?;
    Ok(if stop.load(Ordering::Relaxed) { End::Stopped } else { End::Interrupted })
}

/// False when none has come within `SLEEP_MAX`.
fn wait_for_message(socket: &UnixStream) -> Result<bool, VhostError> {
    match poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&SLEEP_MAX)) {
        Ok(ready) => Ok(ready > 0),
        Err(Errno::INTR) => Ok(false),
        Err(error) => Err(failed("wait")(error.into())),
    }
}
