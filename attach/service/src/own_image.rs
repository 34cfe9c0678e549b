//! An image that a service of this host opens for itself, with a client of its own.

use crate::Error;
use attach_nbd::tokens::why_refused;
use drystone::{AdminDone, Client, FencingToken, Hosting, ImageHandle, NodeAddresses, OpenMode, Options};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use support_os::host_name;

/// The longest sleep while it is being opened.
const TURN: Duration = Duration::from_millis(100);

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

/// Opens an image in this mode, or a snapshot for reading. Ends early when `stop` is set.
pub fn open(
    addresses: &NodeAddresses,
    hosting: Hosting,
    name: &str,
    mode: OpenMode,
    token: Option<FencingToken>,
    is_former: impl Fn(&str, u32) -> bool + 'static,
    stop: &AtomicBool,
) -> Result<(Client, ImageHandle), Error> {
    let failed = |error: drystone::CoreError| Error::Admin(admin::Error::Client(error.to_string()));
    let refused = |why: String| Error::refused(format!("use image '{name}'"), why);
    let mut client = Client::hosted(&addresses.current(), Options::default(), hosting).map_err(failed)?;
    client.follow(addresses);
    client.set_former(is_former);
    client.enable_zero_detection();
    client.reopen(name, mode.for_name(name), token);
    loop {
        client.poll(Some(TURN)).map_err(failed)?;
        if let Some(AdminDone::Opened { result, .. }) = client.next_admin() {
            let words = |error| token.and(why_refused(&error)).unwrap_or_else(|| error.to_string());
            return result.map(|image| (client, image)).map_err(|error| refused(words(error)));
        }
        if stop.load(Ordering::Relaxed) {
            return Err(refused("the service is stopping".to_owned()));
        }
    }
}
