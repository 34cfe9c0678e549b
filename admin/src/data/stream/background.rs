//! What has to continue while a transfer is blocked in a slow pipe.

use crate::Error;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::thread;

/// A thread that repeats a step until this is dropped.
pub(super) struct Background {
    end: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    /// Returns when `begin` has made the thread's state, which never leaves the thread.
    pub fn start<S>(
        name: &str,
        pause: Duration,
        begin: impl FnOnce() -> Result<S, Error> + Send + 'static,
        mut step: impl FnMut(&mut S) + Send + 'static,
    ) -> Result<Self, Error> {
        let ((end, ended), (tell, told)) = (mpsc::channel::<()>(), mpsc::channel());
        let work = move || match begin() {
            Ok(mut state) => {
                let _ = tell.send(Ok(()));
                while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    step(&mut state);
                }
            }
            Err(error) => drop(tell.send(Err(error))),
        };
        let this = Self { end: Some(end), thread: Some(thread(name, work)?) };
        told.recv()
            .map_err(|gone| Error::io(format!("start thread {name}"), std::io::Error::other(gone)))?
            .map(|()| this)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.end = None;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
