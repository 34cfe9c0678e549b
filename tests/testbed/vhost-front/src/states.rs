//! The messages that change the queue's state, one at a time, and the log of a migration.

use crate::{
    AVAILABLE, AVAILABLE_EVENT, Connection, DATA, FEATURES, Front, LOG_ALL, MEMORY_BYTES, PROTOCOL_FEATURES,
    TABLE, USED, words,
};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use vhost::vhost_user::message::{FrontendReq as Req, VhostUserVringAddrFlags};
use wire::BLOCK_BYTES;

const LOG_BYTES: usize = (MEMORY_BYTES / BLOCK_BYTES).div_ceil(8);
/// Where the log begins in its file.
const LOG_START: usize = BLOCK_BYTES;
/// Says that a message about a queue's descriptor comes without one.
const NO_DESCRIPTOR: usize = 1 << 8;
/// The place of the switch for the write cache in a disk's configuration.
const WRITE_CACHE: u32 = 32;

/// A bit for each page that the back end has written.
pub struct Log(File);

impl Log {
    fn has(&self, address: usize) -> io::Result<bool> {
        let page = address / BLOCK_BYTES;
        let mut byte = [0];
        self.0.read_exact_at(&mut byte, (LOG_START + page / 8) as u64)?;
        Ok(byte[0] & 1 << (page % 8) != 0)
    }

    /// Whether a slot's block counts as written.
    pub fn has_block(&self, slot: u16) -> io::Result<bool> {
        self.has(DATA + BLOCK_BYTES * usize::from(slot))
    }

    /// Whether the used ring does.
    pub fn has_used_ring(&self) -> io::Result<bool> {
        self.has(USED)
    }
}

impl Connection {
    /// Enables or disables the queue.
    pub fn set_enabled(&self, is_enabled: bool) -> io::Result<()> {
        self.tell(Req::SET_VRING_ENABLE, &words([usize::from(is_enabled) << 32]), &[])
    }

    /// Says where the queue is, and whether writes to its used ring are to be logged.
    pub fn set_addresses(&self, is_logged: bool) -> io::Result<()> {
        let flags = if is_logged { VhostUserVringAddrFlags::VHOST_VRING_F_LOG.bits() as usize } else { 0 };
        self.tell(Req::SET_VRING_ADDR, &words([flags << 32, TABLE, USED, AVAILABLE, USED]), &[])
    }

    /// Says at which entry of the available ring the queue is to start.
    pub fn set_base(&self, base: u16) -> io::Result<()> {
        self.tell(Req::SET_VRING_BASE, &words([usize::from(base) << 32]), &[])
    }

    /// Starts the queue without a descriptor for kicks.
    pub fn start_polling(&self) -> io::Result<()> {
        self.tell(Req::SET_VRING_KICK, &words([NO_DESCRIPTOR]), &[])
    }

    /// Waits for the answer to `stop_queue`: the next entry of the available ring.
    pub fn await_base(&self) -> io::Result<u16> {
        let (answer, _) = self.answer_to(&[])?;
        let base = u32::from_le_bytes(*answer.last_chunk().ok_or(ErrorKind::InvalidData)?);
        Ok(base as u16)
    }

    /// Stops the queue, and waits for that.
    pub fn await_stop(&self) -> io::Result<u16> {
        self.stop_queue()?;
        self.await_base()
    }

    /// Gives the back end an empty log.
    pub fn set_log(&self) -> io::Result<Log> {
        self.set_log_in(LOG_START + LOG_BYTES)
    }

    /// The same in a file of this length.
    pub fn set_log_in(&self, file_bytes: usize) -> io::Result<Log> {
        let file = File::from(memfd_create("log", MemfdFlags::CLOEXEC)?);
        file.set_len(file_bytes as u64)?;

        let body = words([LOG_BYTES, LOG_START]);
        self.tell(Req::SET_LOG_BASE, &body, &[file.as_fd()])?;
        self.answer_to(&body)?;
        Ok(Log(file))
    }

    /// Takes the one region of memory away.
    pub fn remove_memory(&self) -> io::Result<()> {
        self.tell(Req::REM_MEM_REG, &words([0, 0, MEMORY_BYTES, 0, 0]), &[])
    }

    /// Replaces all memory with a new region at this address.
    pub fn replace_memory(&self, at: usize, len: usize) -> io::Result<()> {
        let file = File::from(memfd_create("other", MemfdFlags::CLOEXEC)?);
        file.set_len(len as u64)?;
        self.tell(Req::SET_MEM_TABLE, &words([1, at, len, at, 0]), &[file.as_fd()])
    }

    /// Passes a guest's wish for a write cache on.
    pub fn enable_write_cache(&self) -> io::Result<()> {
        let body = [[WRITE_CACHE, 1, 0].map(u32::to_le_bytes).as_flattened(), &[1]].concat();
        self.tell(Req::SET_CONFIG, &body, &[])
    }
}

impl Front {
    /// From now on it connects as a machine does during its migration.
    pub fn begin_migration(&mut self) {
        self.is_migrating = true;
    }

    /// Exchanges the back end's record of requests. Without one it connects as the destination of a migration does.
    pub fn swap_record(&mut self, record: Option<(Vec<u8>, OwnedFd)>) -> Option<(Vec<u8>, OwnedFd)> {
        std::mem::replace(&mut self.pending, record)
    }

    /// From now on it connects as QEMU before 7.2 does, which cannot enable a queue.
    pub fn refuse_protocol_features(&mut self) {
        self.features = Some(FEATURES & !PROTOCOL_FEATURES);
    }

    /// Sends the features, with or without the wish for a log.
    pub fn set_migrating(&self, to: &Connection, is_migrating: bool) -> io::Result<()> {
        let log = if is_migrating { LOG_ALL } else { 0 };
        to.tell(Req::SET_FEATURES, &(self.features.unwrap_or(FEATURES) | log).to_le_bytes(), &[])
    }

    /// Sends the queue's descriptors for interrupts, errors and kicks.
    pub fn start_queue(&self, to: &Connection) -> io::Result<()> {
        to.tell(Req::SET_VRING_CALL, &words([0]), &[self.call.as_fd()])?;
        to.tell(Req::SET_VRING_ERR, &words([0]), &[self.alarm.as_fd()])?;
        to.tell(Req::SET_VRING_KICK, &words([0]), &[self.kick.as_fd()])
    }

    /// Gives back what `Connection::remove_memory` has taken.
    pub fn add_memory(&self, to: &Connection) -> io::Result<()> {
        to.tell(Req::ADD_MEM_REG, &words([0, 0, MEMORY_BYTES, 0, 0]), &[self.file.as_fd()])
    }

    /// Whether the back end has signalled an error since the last call.
    pub fn take_alarm(&self) -> bool {
        (&self.alarm).read_exact(&mut [0; size_of::<u64>()]).is_ok()
    }

    /// The word of the used ring that a driver with its features does not read.
    fn spare_word(&self) -> usize {
        if self.has_event_index() { USED } else { AVAILABLE_EVENT }
    }

    /// Whether the back end says that the queue could not continue in another QEMU.
    pub fn is_unclean(&self) -> bool {
        self.get::<u16>(self.spare_word()) != 0
    }

    /// The memory of its rings, headers and statuses, without the word that says so.
    pub fn control_memory(&self) -> io::Result<Vec<u8>> {
        let mut memory = vec![0; DATA];
        self.file.read_exact_at(&mut memory, 0)?;
        memory[self.spare_word()..][..size_of::<u16>()].fill(0);
        Ok(memory)
    }
}
