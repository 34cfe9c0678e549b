//! A turn of a core whose thread also serves queues of the host program, such as those of virtual machines. The thread polls both,
//! and sleeps in the core's ring, which watches one descriptor of the host's.

use super::{Core, CoreEnv, CoreError, PARK_MAX};
use crate::backend::idle::Awaited;
use crate::backend::ring::Class;
use crate::env::Service;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// Tells the poll of the host's descriptor from the mesh's eventfd in `Class::Wake`.
pub(super) const HOST_POLL: u64 = 1;

/// What a host program serves beside a core.
pub trait HostQueues {
    /// Becomes readable when an armed queue gets work. It is the same in every turn.
    fn descriptor(&self) -> BorrowedFd<'_>;
    /// The descriptor is readable.
    fn notified(&mut self);
    /// Whether there is work. It is called in a tight loop.
    fn has_work(&mut self) -> bool;
    /// Has further work signal the descriptor. False if some has come meanwhile.
    fn arm(&mut self) -> bool;
}

impl CoreEnv {
    fn watch_host(&mut self, descriptor: BorrowedFd<'_>) {
        let descriptor = io_uring::types::Fd(descriptor.as_raw_fd());
        let entry = io_uring::opcode::PollAdd::new(descriptor, libc::POLLIN as u32).build();
        // SAFETY: a poll points to no memory.
        unsafe { self.ring.push(entry, Class::Wake, HOST_POLL) };
        self.watches_host = true;
    }

    fn enter_beside(
        &mut self,
        wait: Duration,
        awaited: Awaited,
        host: &mut dyn HostQueues,
    ) -> Result<(), CoreError> {
        let until_due = self.next_due().map_or(PARK_MAX, |due| Duration::from_nanos(due.since(self.now)));
        let wait = wait.min(until_due);

        let has_work = wait.is_zero() || self.has_work() || self.spin(awaited, wait, || host.has_work())?;
        if has_work || !host.arm() { self.enter(Duration::ZERO, awaited) } else { self.park(wait) }
    }
}

impl<S: Service + ?Sized> Core<S> {
    /// As `turn`, but the wait also ends when the host has work.
    pub(crate) fn turn_beside(
        &mut self,
        wait: Duration,
        host: &mut dyn HostQueues,
    ) -> Result<usize, CoreError> {
        if !self.env.watches_host {
            self.env.watch_host(host.descriptor());
        }

        self.env.prepare();
        self.env.enter_beside(wait, self.awaited(), host)?;
        self.env.gather()?;

        if !self.env.watches_host {
            host.notified();
        }
        Ok(self.dispatch())
    }
}
