//! A receiver that runs as a thread of the sender's process. It keeps its client from one run to the next, which matters to a job that
//! pulls thousands of images.

use super::receiver::{self, VolumeChecker};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;
use support_os::Stop;
use support_os::process::spawn_thread;

/// The objects whose blocks either end lists at a time, where several streams share a process: 32 GiB of data, in about 16 MiB of memory.
pub const WINDOW_OBJECTS: usize = 1 << 18;
/// How often the idle client is polled, so that it stays connected and tells its node what it has closed.
const IDLE_POLL_EVERY: Duration = Duration::from_millis(100);
/// How long each of those polls lasts.
const IDLE_POLL_TIME: Duration = Duration::from_millis(1);

/// The thread's side of one run.
struct Session {
    input: File,
    output: File,
    /// Makes every wait for the cluster fail.
    is_cancelled: Arc<AtomicBool>,
    /// Nothing is ever sent. Dropping it tells the sender that the session has ended.
    _running: Sender<()>,
}

/// A handle of the thread, which serves one run at a time. It ends when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct LocalReceiver {
    sessions: Sender<Session>,
}

impl LocalReceiver {
    /// Starts a receiver for the cluster of this contact. It connects at its first run.
    pub fn start(contact: &Contact, checker: VolumeChecker) -> Result<Self, Error> {
        let (sessions, queue) = mpsc::channel();
        let contact = contact.clone();
        spawn_thread("receiver", move || serve_sessions(&contact, checker, &queue))?;
        Ok(Self { sessions })
    }

    /// Begins a run. Returns the sender's input and output.
    pub(super) fn open(&self) -> io::Result<(OwnedFd, OwnedFd, LocalSession)> {
        let (requests_in, requests_out) = io::pipe()?;
        let (replies_in, replies_out) = io::pipe()?;
        let (running, ended) = mpsc::channel();
        let is_cancelled = Arc::new(AtomicBool::new(false));

        let session = Session {
            input: OwnedFd::from(requests_in).into(),
            output: OwnedFd::from(replies_out).into(),
            is_cancelled: is_cancelled.clone(),
            _running: running,
        };
        self.sessions.send(session).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok((replies_in.into(), requests_out.into(), LocalSession { ended, is_cancelled }))
    }
}

/// The sender's side of one run.
pub(super) struct LocalSession {
    ended: Receiver<()>,
    is_cancelled: Arc<AtomicBool>,
}

impl LocalSession {
    /// Waits for the receiver to end its run, and cuts it off if that takes too long.
    pub fn end_within(&self, timeout: Duration) {
        if self.ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            self.is_cancelled.store(true, Ordering::Relaxed);
        }
    }
}

fn serve_sessions(contact: &Contact, checker: VolumeChecker, queue: &Receiver<Session>) {
    let mut kept: Option<Cluster> = None;
    loop {
        match queue.recv_timeout(IDLE_POLL_EVERY) {
            Ok(Session { input, output, is_cancelled, _running }) => {
                let connect = || {
                    let mut cluster = kept.take().map_or_else(|| contact.connect(), Ok)?;
                    cluster.window_objects = WINDOW_OBJECTS;
                    cluster.set_cancel_flag(is_cancelled);
                    Ok(cluster)
                };
                // The sender has been told of a failure. The client may still have operations in flight then, and is not kept.
                kept = receiver::serve_with(connect, input, output, checker, &Stop::never()).ok().flatten();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        kept.take_if(|cluster| cluster.pause(IDLE_POLL_TIME).is_err());
    }
}
