//! The messages that start and stop the queue, one at a time, and the log of a migration.

use crate::{Connection, DATA, Front, MEMORY_BYTES, words};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use vhost::vhost_user::message::FrontendReq as Req;
use wire::BLOCK_BYTES;

const LOG_BYTES: usize = (MEMORY_BYTES / BLOCK_BYTES).div_ceil(8);

/// A bit for each page that the back end has written.
pub struct Log(File);

impl Log {
    /// Whether a slot's block counts as written.
    pub fn has_block(&self, slot: u16) -> io::Result<bool> {
        let page = DATA / BLOCK_BYTES + usize::from(slot);
        let mut byte = [0];
        self.0.read_exact_at(&mut byte, page as u64 / 8)?;
        Ok(byte[0] & 1 << (page % 8) != 0)
    }
}

impl Connection {
    /// Enables or disables the queue.
    pub fn set_enabled(&self, is_enabled: bool) -> io::Result<()> {
        self.tell(Req::SET_VRING_ENABLE, &words([usize::from(is_enabled) << 32]), &[])
    }

    /// Stops the queue, and waits for that.
    pub fn await_stop(&self) -> io::Result<()> {
        self.ask(Req::GET_VRING_BASE, &words([0])).map(drop)
    }

    /// Gives the back end an empty log.
    pub fn set_log(&self) -> io::Result<Log> {
        let file = File::from(memfd_create("log", MemfdFlags::CLOEXEC)?);
        file.set_len(LOG_BYTES as u64)?;

        let body = words([LOG_BYTES, 0]);
        self.tell(Req::SET_LOG_BASE, &body, &[file.as_fd()])?;
        self.answer_to(&body)?;
        Ok(Log(file))
    }
}

impl Front {
    /// From now on it connects as a machine does during its migration.
    pub fn begin_migration(&mut self) {
        self.is_migrating = true;
    }

    /// Sends the queue's descriptors for interrupts and kicks.
    pub fn start_queue(&self, to: &Connection) -> io::Result<()> {
        to.tell(Req::SET_VRING_CALL, &words([0]), &[self.call.as_fd()])?;
        to.tell(Req::SET_VRING_KICK, &words([0]), &[self.kick.as_fd()])
    }
}
