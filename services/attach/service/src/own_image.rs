//! An image that a service of this host opens for one of its devices.

use crate::Error;
use attach_devices::{CallError, HoldSharing, IoThreads, OpenImage};
use attach_nbd::tokens::why_refused;
use client::{AdminError, UserHistory};
use drystone::OpenMode;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::sync::atomic::AtomicBool;
use support_os::host_name;
use support_os::paths::read_system_text;

/// What tells this host from others of its name, until it reboots.
pub fn boot_id() -> Option<String> {
    let text = read_system_text("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

/// Tells whether a holder was a process of this host that has ended: nobody has to wait until it is taken for dead.
pub fn has_ended() -> impl Fn(&str, u32) -> bool {
    let own = host_name();
    move |host, pid| host == own && Pid::from_raw(pid.try_into().unwrap_or(0)).is_some_and(is_over)
}

/// Whether a process has ended. `/proc` cannot tell: it hides other users' processes from a confined service.
pub fn is_over(pid: Pid) -> bool {
    match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(process) => poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&Timespec::default())) == Ok(1),
        Err(error) => error == Errno::SRCH,
    }
}

/// The cluster's refusal of an image.
pub fn refused_use(name: &str, source: AdminError) -> Error {
    admin_cluster::Error::Admin { what: format!("use image '{name}'"), source }.into()
}

/// Opens an image in this mode, or a snapshot for reading. Ends early when `stop` is set.
pub fn open(
    threads: &IoThreads,
    name: &str,
    mode: OpenMode,
    history: UserHistory,
    stop: &AtomicBool,
) -> Result<OpenImage, Error> {
    threads.open(name, mode.for_name(name), history, HoldSharing::Private, stop).map_err(|error| {
        let stale = match &error {
            CallError::Cluster(error) => history.token().and(why_refused(error)),
            CallError::ThreadEnded | CallError::Stopping => None,
        };
        match (stale, error) {
            (None, CallError::Cluster(source)) => refused_use(name, source),
            (stale, error) => {
                Error::refused(format!("use image '{name}'"), stale.unwrap_or_else(|| error.to_string()))
            }
        }
    })
}
