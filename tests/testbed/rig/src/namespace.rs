//! Network namespaces without names. One ends with its last handle and its last process, so a harness that is killed leaves none behind.

use rustix::thread::{LinkNameSpaceType, UnshareFlags, gettid, move_into_link_name_space, unshare_unsafe};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use support_os::Error;
use support_os::error::doing;

/// A handle to a network namespace.
pub struct Namespace(File);

impl Namespace {
    /// Creates one. It has only a loopback device, which is down.
    pub fn create() -> Result<Self, Error> {
        let leave_for_new_one = || {
            // SAFETY: this flag affects neither memory nor descriptors.
            let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
            unshared.map_err(|errno| Error::io("create a network namespace", errno.into()))?;
            Self::current()
        };

        // A thread can create a namespace only by moving into it, and the caller has to stay where it is.
        let outcome = std::thread::scope(|scope| scope.spawn(leave_for_new_one).join());
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// The namespace of the calling thread.
    pub fn current() -> Result<Self, Error> {
        let file = File::options().read(true).open("/proc/thread-self/ns/net");
        file.map(Self).map_err(doing("open a network namespace"))
    }

    /// Moves the calling thread here for good.
    pub fn enter(&self) -> Result<(), Error> {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(|errno| Error::io("enter a network namespace", errno.into()))
    }

    /// Runs `work` here. The sockets, threads and processes that it creates stay here.
    ///
    /// It runs in the calling thread, because a process that dies with its parent dies with the thread that has started it.
    pub fn inside<T>(&self, work: impl FnOnce() -> T) -> Result<T, Error> {
        let home = Self::current()?;
        self.enter()?;
        let result = work();
        home.enter()?;
        Ok(result)
    }

    /// What `ip` takes after the word `netns`, if the calling thread runs it.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", gettid().as_raw_nonzero(), self.0.as_raw_fd())
    }
}
