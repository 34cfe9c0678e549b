//! Sockets on demand whose names lead to nothing any more. They stay and refuse all machines, also after a restart, because QEMU
//! waits for ever for a socket that is missing.

use super::Setup;
use super::listener::ImageSocket;
use crate::Error;
use meta::txn::NAME_BYTES_MAX;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use support_os::paths::{read_text, write_atomically};

/// The oldest is removed first.
const ORPHANS_MAX: usize = 256;
/// A line has an image's name, and perhaps a snapshot's.
const FILE_BYTES_MAX: u64 = (ORPHANS_MAX * 2 * (NAME_BYTES_MAX + 1)) as u64;

pub struct Orphans {
    /// The newest first.
    sockets: VecDeque<ImageSocket>,
    /// It has their names. A service without sockets on demand has neither.
    file: Option<PathBuf>,
}

impl Orphans {
    /// Listens again for those that the file names. A file that cannot be read names none.
    pub fn open(dir: &Path, file: Option<PathBuf>) -> Self {
        let text = file.as_ref().and_then(|file| read_text(file, FILE_BYTES_MAX).ok()).unwrap_or_default();
        let names = text.lines().take(ORPHANS_MAX);
        Self { sockets: names.filter_map(|name| ImageSocket::listen(dir, name)).collect(), file }
    }

    pub fn iter(&self) -> impl Iterator<Item = &ImageSocket> {
        self.sockets.iter()
    }

    pub fn add(&mut self, socket: ImageSocket) {
        self.sockets.truncate(ORPHANS_MAX - 1);
        self.sockets.push_front(socket);
        self.record();
    }

    /// Removes the sockets that have such names.
    pub fn remove(&mut self, is_meant: impl Fn(&str) -> bool) {
        let before = self.sockets.len();
        self.sockets.retain(|socket| !is_meant(&socket.name));
        if self.sockets.len() < before {
            self.record();
        }
    }

    /// Turns away the machines that wait.
    pub fn refuse(&self, setup: &Setup) {
        let why = "it was removed, renamed or unprotected, or is being imported into";
        for socket in &self.sockets {
            socket.refuse(setup, || Error::refused(format!("use image '{}'", socket.name), why));
        }
    }

    fn record(&self) {
        let Some(file) = &self.file else { return };
        let text = String::from_iter(self.sockets.iter().flat_map(|socket| [socket.name.as_str(), "\n"]));
        if let Err(error) = write_atomically(file, text.as_bytes()) {
            tracing::warn!("cannot write {}: {error}", file.display());
        }
    }
}
