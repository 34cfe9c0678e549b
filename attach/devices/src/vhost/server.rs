//! A connection of QEMU's, served by the thread that has it.

use super::channel::Channel;
use super::device::{Device, QUEUES, clear};
use super::{DiskOptions, VhostError, failed};
use drystone::{Client, ImageHandle};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use vhost::vhost_user::{BackendReqHandler, Error};

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP_MAX: Duration = Duration::from_millis(250);
/// Turns with something to do after which QEMU's messages are looked for all the same.
const TURNS_MAX: u32 = 64;
/// A descriptor that `poll` skips.
const UNUSED: RawFd = -1;

/// Serves an open image to a virtual machine until QEMU goes, or `stop` is set. In the second case the machine's requests wait for the
/// next service.
pub fn serve(
    stream: UnixStream,
    client: Client,
    image: ImageHandle,
    options: DiskOptions<'_>,
    stop: &AtomicBool,
) -> Result<(), VhostError> {
    let name = options.name;
    let socket = Rc::new(stream.try_clone().map_err(failed("keep the connection"))?);
    #[allow(clippy::arc_with_non_send_sync, reason = "the library wants one; both ends are in this thread")]
    let device = Arc::new(Mutex::new(Device::new(client, image, options, socket.clone())));
    let mut messages = BackendReqHandler::from_stream(stream, device.clone());
    let lock = || device.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut turns, mut channel) = (0, None::<Channel>);
    while !stop.load(Ordering::Relaxed) {
        let busy = lock().turn()?;
        turns = if busy { turns + 1 } else { TURNS_MAX };
        if turns < TURNS_MAX {
            continue;
        }
        turns = 0;
        if let Some(channel) = channel.as_ref().filter(|_| lock().has_new_size()) {
            channel.config_changed();
        }
        if !wait(&mut lock(), socket.as_raw_fd(), busy)? {
            continue;
        }
        channel = Channel::peek(&socket).or(channel);
        match messages.handle_request() {
            Ok(()) => {}
            Err(Error::Disconnected | Error::SocketBroken(_) | Error::PartialMessage) => {
                return lock().end(true);
            }
            // It was answered as such.
            Err(Error::ReqHandlerError(error)) => tracing::warn!(name, "QEMU's message is refused: {error}"),
            Err(error) => {
                tracing::warn!(name, "QEMU's connection is closed: {error}");
                return lock().end(true);
            }
        }
    }
    lock().end(false)
}

/// Waits for anything to do; with `busy` only looks. True when QEMU has sent a message.
fn wait(device: &mut Device, socket: RawFd, busy: bool) -> Result<bool, VhostError> {
    let limit = device.client().next_due().unwrap_or(SLEEP_MAX).min(SLEEP_MAX);
    let limit = if busy { 0 } else { limit.as_millis() as i32 + 1 };
    let own = device.client().event_fd().map_err(failed("wait for the client"))?.as_raw_fd();
    let mut entries = [libc::pollfd { fd: UNUSED, events: libc::POLLIN, revents: 0 }; 2 + QUEUES as usize];
    let files = [socket, own].into_iter().chain(device.kicks().map(AsRawFd::as_raw_fd));
    for (entry, file) in entries.iter_mut().zip(files) {
        entry.fd = file;
    }

    // SAFETY: a live array of this length.
    let found = unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, limit) };
    if found < 0 {
        let error = std::io::Error::last_os_error();
        return if error.kind() == std::io::ErrorKind::Interrupted {
            Ok(false)
        } else {
            Err(failed("wait")(error))
        };
    }
    for (kick, entry) in device.kicks().zip(entries.iter().skip(2)) {
        if entry.revents & libc::POLLIN != 0 {
            clear(kick);
        }
    }
    Ok(entries.first().is_some_and(|socket| socket.revents != 0))
}
