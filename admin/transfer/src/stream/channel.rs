//! The two pipes between `image send` and its receiver. Messages are lines of JSON; a stream follows its message as it is.

use super::bandwidth::Bandwidth;
use admin_cluster::Error;
use admin_cluster::data::transfer::{InterruptibleReader, STOP_POLL};
use admin_cluster::error::StreamError;
use admin_cluster::periodic::PeriodicThread;
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;

/// Precedes each message. Whatever else a login prints is skipped.
const MARK: &[u8] = b"\x1edrystone ";
/// The most that is read for one message: it may list all snapshots of an image.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// How often the watchdog checks for progress.
const WATCH_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Activity {
    /// Whether bytes have passed since the watchdog's last check.
    has_progress: AtomicBool,
    timed_out: AtomicBool,
}

struct Watchdog {
    _thread: PeriodicThread,
    timeout: Duration,
}

/// One end of the pair of pipes.
pub(super) struct Channel {
    input: BufReader<InterruptibleReader>,
    output: File,
    stop: Stop,
    activity: Arc<Activity>,
    watchdog: Option<Watchdog>,
    /// The limit on what this end writes.
    pub bandwidth: Option<Bandwidth>,
}

impl Channel {
    /// Writes to `output` can be stopped only if it is non-blocking.
    pub fn new(input: File, output: File, stop: &Stop) -> Self {
        Self {
            input: BufReader::new(InterruptibleReader(input)),
            output,
            stop: stop.clone(),
            activity: Arc::default(),
            watchdog: None,
            bandwidth: None,
        }
    }

    /// Asks the command to stop once no byte has passed for this long, whatever it waits for.
    pub fn start_watchdog(&mut self, timeout: Duration) -> Result<(), Error> {
        let activity = self.activity.clone();
        let stop = self.stop.clone();
        // The cap keeps the deadline from overflowing the clock.
        let timeout = timeout.min(Duration::from_secs(u32::MAX.into()));

        let check = move |deadline: &mut Deadline| {
            if activity.has_progress.swap(false, Relaxed) {
                *deadline = Deadline::after(timeout);
            } else if deadline.passed() {
                activity.timed_out.store(true, Relaxed);
                stop.request();
            }
        };
        let init = move || Ok(Deadline::after(timeout));
        let thread = PeriodicThread::start("watchdog", WATCH_EVERY, init, check)?;

        self.watchdog = Some(Watchdog { _thread: thread, timeout });
        Ok(())
    }

    /// Whether the watchdog has stopped the command.
    pub fn has_timed_out(&self) -> bool {
        self.activity.timed_out.load(Relaxed)
    }

    /// If the command was stopped, `error` is only a consequence, and this returns the timeout or the interruption instead.
    pub fn root_cause(&self, error: Error) -> Error {
        // This is read first, because the watchdog sets its own flag before it requests the stop.
        let is_stopped = self.stop.is_requested();

        if let Some(watchdog) = &self.watchdog
            && self.has_timed_out()
        {
            return Error::timed_out("the transfer to make progress", watchdog.timeout);
        }
        if is_stopped { Error::Interrupted } else { error }
    }

    /// Pauses as long as the bandwidth demands after a write, or until a stop.
    fn pace(&self, written_bytes: usize) {
        let Some(bandwidth) = &self.bandwidth else { return };
        let deadline = Deadline::after(bandwidth.charge(written_bytes));
        while !deadline.passed() && !self.stop.is_requested() {
            std::thread::park_timeout(deadline.remaining().min(WATCH_EVERY));
        }
    }

    pub fn send_message(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.write_all(&[MARK, &serde_json::to_vec(message)?, b"\n"].concat())
    }

    /// Tells the watchdogs of both ends that work continues which sends nothing. The other end skips the empty line.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.activity.has_progress.load(Relaxed) { Ok(()) } else { self.write_all(b"\n") }
    }

    /// Returns the next message, or `None` when the peer has closed the channel.
    pub fn receive_message<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Error> {
        let broken = |how: String| Error::from(StreamError::Channel(how));
        let mut text = Vec::new();
        let mut total_bytes = 0;

        loop {
            self.stop.check()?;
            let ready = match self.input.fill_buf() {
                Ok([]) => return Ok(None),
                Ok(ready) => ready,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(broken(format!("has failed: {error}"))),
            };

            let part = ready.split_inclusive(|byte| *byte == b'\n').next().unwrap_or(ready);
            text.extend_from_slice(part);
            let taken = part.len();
            self.input.consume(taken);
            self.activity.has_progress.store(true, Relaxed);

            total_bytes += taken;
            if total_bytes > MESSAGE_BYTES_MAX {
                return Err(broken("carries no message".into()));
            }
            if !text.ends_with(b"\n") {
                continue;
            }

            if let Some(start) = text.windows(MARK.len()).position(|window| window == MARK) {
                return match serde_json::from_slice(&text[start + MARK.len()..]) {
                    Ok(message) => Ok(Some(message)),
                    Err(error) => Err(broken(format!("carries an invalid message: {error}"))),
                };
            }
            text.clear();
        }
    }
}

impl Read for Channel {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buf)?;
        self.activity.has_progress.store(true, Relaxed);
        Ok(count)
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece_bytes = self.bandwidth.as_ref().map_or(usize::MAX, Bandwidth::piece_bytes);
        let bytes = &bytes[..bytes.len().min(piece_bytes)];

        loop {
            match self.output.write(bytes) {
                Ok(count) => {
                    self.activity.has_progress.store(true, Relaxed);
                    self.pace(count);
                    return Ok(count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }

            let mut fds = [
                PollFd::new(&self.output, PollFlags::OUT),
                PollFd::new(&self.input.get_ref().0, PollFlags::IN),
            ];
            poll(&mut fds, Some(&STOP_POLL))?;
            let is_writable = !fds[0].revents().is_empty();
            let is_readable = !fds[1].revents().is_empty();

            // A peer that replies or closes before it has read everything has failed.
            if self.stop.is_requested() || (is_readable && !is_writable) {
                return Err(ErrorKind::BrokenPipe.into());
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
