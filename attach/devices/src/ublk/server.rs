//! The life of a device, on its control thread.

use super::device::{Disk, Served};
use super::queue::Queues;
use super::{Control, LeftRings, UblkError};
use crate::control::{OpenImage, wait_briefly};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP_MAX: Duration = Duration::from_millis(250);
/// How long the removal of a device may take before its requests fail, and then again before it is left.
const REMOVAL_LIMIT: Duration = Duration::from_secs(5);

/// Has the image's I/O thread serve a device until it is removed, or `stop` is set. Calls `ready` when the device can be started.
/// After a plain `stop` the device stays with that thread until it ends, and then its ring is among `left_rings`.
pub fn serve(
    device: u32,
    image: OpenImage,
    served: &Arc<Served>,
    left_rings: LeftRings,
    ready: impl FnOnce(),
) -> Result<(), UblkError> {
    let (file, count) = Queues::find(&mut Control::open()?, device)?;
    let (on_end, ended) = channel();
    let disk = image.install({
        let served = served.clone();
        move |port| Disk::new(port, Queues::open(file, count)?, left_rings, served, on_end)
    })?;
    ready();

    let has_ended_within = |limit| match ended.recv_timeout(limit) {
        Ok(result) => result.map(|()| true),
        Err(RecvTimeoutError::Timeout) => Ok(false),
        Err(RecvTimeoutError::Disconnected) => Err(crate::CallError::ThreadEnded.into()),
    };
    while !has_ended_within(SLEEP_MAX)? {
        if !served.stop.load(Ordering::Acquire) {
            continue;
        }
        if served.has_failed.load(Ordering::Relaxed) {
            break;
        }
        if !served.unmapped.load(Ordering::Relaxed) {
            // The device waits for its next server, and has users still.
            disk.call(|disk, _| disk.pause())?;
            wait_briefly(|| disk.is_idle())?;
            disk.leave_installed();
            image.leave_held();
            return Ok(());
        }

        // The driver removes a device after its last request, and unmapping does not wait for a cluster that does not answer.
        if !has_ended_within(REMOVAL_LIMIT)? {
            disk.call(|disk, _| disk.fail_requests())??;
            has_ended_within(REMOVAL_LIMIT)?;
        }
        break;
    }

    drop(disk);
    image.give_back()?;
    Ok(())
}
