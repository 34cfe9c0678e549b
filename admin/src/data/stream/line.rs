//! The two pipes between `image send` and its receiver. Messages are lines of JSON; a stream follows its message as it is.

use super::background::Background;
use crate::Error;
use crate::data::transfer::{Polled, STOP_POLL};
use crate::error::StreamError;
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
/// How often the watchdog looks.
const WATCH_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Signs {
    /// Bytes have passed since the watchdog last looked.
    moved: AtomicBool,
    timed_out: AtomicBool,
}

/// One end of it.
pub(super) struct Line {
    input: BufReader<Polled>,
    output: File,
    stop: Stop,
    signs: Arc<Signs>,
    watchdog: Option<(Background, Duration)>,
}

impl Line {
    /// Writes to `output` can be stopped only if it is non-blocking.
    pub fn new(input: File, output: File, stop: &Stop) -> Self {
        Self {
            input: BufReader::new(Polled(input)),
            output,
            stop: stop.clone(),
            signs: Arc::default(),
            watchdog: None,
        }
    }

    /// Asks the command to stop once no byte has passed for this long, whatever it waits for.
    pub fn limit_silence(&mut self, limit: Duration) -> Result<(), Error> {
        let (signs, stop) = (self.signs.clone(), self.stop.clone());
        // No clock overflows by it.
        let limit = limit.min(Duration::from_secs(u32::MAX.into()));
        let look = move |deadline: &mut Deadline| {
            if signs.moved.swap(false, Relaxed) {
                *deadline = Deadline::after(limit);
            } else if deadline.passed() {
                signs.timed_out.store(true, Relaxed);
                stop.ask();
            }
        };
        let begin = move || Ok(Deadline::after(limit));
        self.watchdog = Some((Background::start("watchdog", WATCH_EVERY, begin, look)?, limit));
        Ok(())
    }

    /// Whether the watchdog has stopped the command.
    pub fn has_timed_out(&self) -> bool {
        self.signs.timed_out.load(Relaxed)
    }

    /// The cause of an error that a stop has led to.
    pub fn cause(&self, error: Error) -> Error {
        match (&self.watchdog, self.stop.check()) {
            (Some((_, limit)), _) if self.has_timed_out() => {
                Error::timed_out("the transfer to make progress", *limit)
            }
            (_, stopped) => stopped.err().map_or(error, Error::from),
        }
    }

    pub fn say(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.write_all(&[MARK, &serde_json::to_vec(message)?, b"\n"].concat())
    }

    /// Tells the watchdogs of both ends that work goes on which sends nothing. The other end skips the empty line.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.signs.moved.load(Relaxed) { Ok(()) } else { self.write_all(b"\n") }
    }

    /// The next message, or `None` when the other end has closed the line.
    pub fn hear<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Error> {
        let broken = |how: String| Error::from(StreamError::Line(how));
        let (mut text, mut left) = (Vec::new(), MESSAGE_BYTES_MAX);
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
            self.signs.moved.store(true, Relaxed);
            left = left.checked_sub(taken).ok_or_else(|| broken("carries no message".into()))?;
            if text.ends_with(b"\n") {
                if let Some(at) = text.windows(MARK.len()).position(|window| window == MARK) {
                    let message = serde_json::from_slice(&text[at + MARK.len()..]);
                    return message
                        .map(Some)
                        .map_err(|error| broken(format!("carries an invalid message: {error}")));
                }
                text.clear();
            }
        }
    }
}

impl Read for Line {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.input.read(buf).inspect(|_| self.signs.moved.store(true, Relaxed))
    }
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.output.write(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return written.inspect(|_| self.signs.moved.store(true, Relaxed)),
            }
            let mut ends = [
                PollFd::new(&self.output, PollFlags::OUT),
                PollFd::new(&self.input.get_ref().0, PollFlags::IN),
            ];
            poll(&mut ends, Some(&STOP_POLL))?;
            // An end that answers or closes before it has taken everything has failed.
            if self.stop.asked() || ends[0].revents().is_empty() && !ends[1].revents().is_empty() {
                return Err(ErrorKind::BrokenPipe.into());
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
