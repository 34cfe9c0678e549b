//! Beside every scenario: while a client's request has waited for 30 s, `status` must not say that all is well.

use crate::error::ChaosError;
use crate::load::{OVERDUE, Timeline};
use crate::rig::Rig;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);

/// The judge's thread. It ends when this is dropped.
pub struct StallJudge {
    stop: Sender<()>,
    thread: JoinHandle<Result<(), ChaosError>>,
}

impl StallJudge {
    /// It asks from the first node's network, as an administrator would: beside the clients, `status` might meet their fault itself.
    pub fn start(rig: &Rig, timeline: Arc<Timeline>) -> Result<Self, ChaosError> {
        let (stop, stopped) = channel();
        let command = rig.caller();
        let work = move || judge(&timeline, &stopped, || command(&["status", "--json"]));

        let builder = std::thread::Builder::new().name("stall-judge".into());
        let thread =
            rig.net.inside(0, || builder.spawn(work).map_err(ChaosError::io("start the judge of stalls")))?;
        Ok(Self { stop, thread })
    }

    /// Stops it, and returns its verdict.
    pub fn finish(self) -> Result<(), ChaosError> {
        drop(self.stop);
        self.thread.join().unwrap_or_else(|_| Err(ChaosError::Demand("the judge of stalls panicked".into())))
    }
}

fn judge(
    timeline: &Timeline,
    stopped: &Receiver<()>,
    status: impl Fn() -> Result<String, ChaosError>,
) -> Result<(), ChaosError> {
    while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let overdue_before = timeline.overdue_clients();
        if overdue_before == 0 {
            continue;
        }

        // A command that fails does not say that all is well.
        let Ok(text) = status() else { continue };
        let status: serde_json::Value = serde_json::from_str(&text)
            .map_err(|error| ChaosError::Demand(format!("the status is not understood ({error}): {text}")))?;

        if status["health"] == "ok" && overdue_before & timeline.overdue_clients() != 0 {
            let seconds = OVERDUE.as_secs();
            return Err(ChaosError::Demand(format!(
                "a request has waited for {seconds} s, and the list of problems is empty"
            )));
        }
    }
    Ok(())
}
