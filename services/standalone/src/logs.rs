//! Passes a service's messages on to the caller, and keeps the latest in files for `drystone report`.

use crate::directory::{PRIVATE_FILE, create_private_directory};
use admin_cluster::Error;
use std::fs::OpenOptions;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ChildStderr;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use support_os::paths::directory_of;
use support_os::process::spawn_thread;

/// A log of this size replaces the previous one, and a new one begins.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A longer line is passed on in pieces.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// How long the last messages of a service that has ended are waited for.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The two files of a service.
#[derive(Clone)]
pub struct ServiceLog {
    previous: PathBuf,
    current: PathBuf,
    show: fn(&[u8]),
}

impl ServiceLog {
    pub fn new(directory: &Path, service: &str, show: fn(&[u8])) -> Self {
        let [previous, current] = admin_cluster::standalone::log_files(directory, service);
        Self { previous, current, show }
    }

    /// A full file system must not stop the service, and the message is shown, too. So errors are ignored.
    pub fn append(&self, bytes: &[u8]) {
        let _ = self.try_append(bytes);
    }

    fn try_append(&self, bytes: &[u8]) -> io::Result<()> {
        create_private_directory(directory_of(&self.current))?;
        if self.current.metadata().is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
            std::fs::rename(&self.current, &self.previous)?;
        }

        OpenOptions::new().append(true).create(true).mode(PRIVATE_FILE).open(&self.current)?.write_all(bytes)
    }

    /// Copies what a process writes, until it has ended.
    pub fn follow(&self, pipe: ChildStderr) -> Result<Follower, Error> {
        // An empty file tells a report that the service has had nothing to say.
        self.append(b"");

        let log = self.clone();
        let (running, ended) = mpsc::channel();
        spawn_thread("log", move || {
            log.copy(BufReader::new(pipe));
            drop(running);
        })?;
        Ok(Follower(ended))
    }

    fn copy(&self, mut pipe: impl BufRead) {
        let mut line = Vec::new();
        while pipe.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
            self.append(&line);
            (self.show)(&line);
            line.clear();
        }
    }
}

/// The thread that copies one process's messages.
pub struct Follower(Receiver<()>);

impl Follower {
    /// Waits for the last messages of a process that has ended, so that they stand before what is said about its end.
    pub fn drain(&self) {
        // Nothing is sent: the channel closes with the thread.
        let _ = self.0.recv_timeout(DRAIN_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_keeps_its_end_in_two_bounded_files() {
        let directory = tempfile::tempdir().unwrap();
        let log = ServiceLog::new(directory.path(), "node", |_| {});
        for byte in 0..5 {
            log.append(&vec![byte; FILE_BYTES_MAX as usize / 2]);
        }

        let [previous, current] = [log.previous, log.current].map(|file| std::fs::read(file).unwrap());
        assert_eq!((previous.len() as u64, previous[0]), (FILE_BYTES_MAX, 2));
        assert_eq!((current.len() as u64, current[0]), (FILE_BYTES_MAX / 2, 4));
    }
}
