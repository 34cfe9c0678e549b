//! A thread for periodic work that has to continue while its command is blocked, as on a slow pipe.

use crate::Error;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::spawn_thread;

/// A thread that repeats a step until this is dropped.
pub struct PeriodicThread {
    /// Nothing is ever sent. Dropping the sender ends the thread.
    shutdown: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl PeriodicThread {
    /// Starts the thread, and waits until `init` has created its state, which never leaves the thread.
    pub fn start<S>(
        name: &str,
        interval: Duration,
        init: impl FnOnce() -> Result<S, Error> + Send + 'static,
        mut step: impl FnMut(&mut S) + Send + 'static,
    ) -> Result<Self, Error> {
        let (shutdown, shutdown_rx) = mpsc::channel::<()>();
        let (started_tx, started_rx) = mpsc::channel();

        // Neither send can fail, because this function waits for the message.
        let work = move || match init() {
            Ok(mut state) => {
                let _ = started_tx.send(Ok(()));
                while shutdown_rx.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    step(&mut state);
                }
            }
            Err(error) => {
                let _ = started_tx.send(Err(error));
            }
        };
        let periodic = Self { shutdown: Some(shutdown), thread: Some(spawn_thread(name, work)?) };

        match started_rx.recv() {
            Ok(Ok(())) => Ok(periodic),
            Ok(Err(error)) => Err(error),
            Err(disconnected) => {
                Err(Error::io(format!("start thread {name}"), std::io::Error::other(disconnected)))
            }
        }
    }
}

impl Drop for PeriodicThread {
    fn drop(&mut self) {
        self.shutdown = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has been printed already, and `drop` must not raise it again.
            let _ = thread.join();
        }
    }
}
