//! QEMU's messages, which set a disk up.

use super::{Device, QUEUES, RING_MAX};
use crate::TURN;
use crate::vhost::VhostError;
use crate::vhost::guest::{Guest, REGIONS_MAX};
use crate::vhost::pending::Pending;
use crate::vhost::request::SECTOR_BYTES;
use crate::vhost::ring::{Addresses, Ring};
use drystone::MAX_IO_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::Write;
use std::rc::Rc;
use vhost::vhost_user::message::*;
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};

/// Buffers of a request that the machine is told of: with its header and its status, they fit QEMU's default queue of 128.
const SEGMENTS: u32 = 126;
/// How long removed memory stays mapped, in nanoseconds. QEMU changes a region by removing it and adding its parts, one message
/// after the other, while the machine's requests continue.
const UNMAP_AFTER_NS: u64 = 2_000_000_000;

/// What the disk can do, by the protocol's bits: sizes of blocks and segments, several queues, discards, write-zeroes, buffers that
/// list buffers, and logging for migrations. Whatever is answered is durable, so there is no flush.
const FEATURES: u64 =
    1 << 2 | 1 << 6 | 1 << 10 | 1 << 12 | 1 << 13 | 1 << 14 | 1 << 26 | 1 << 28 | 1 << 30 | 1 << 32;
/// The bit of a disk that cannot be changed.
const READ_ONLY: u64 = 1 << 5;

fn protocol(why: &'static str) -> Error {
    Error::ReqHandlerError(std::io::Error::other(why))
}

fn carried(error: VhostError) -> Error {
    Error::ReqHandlerError(std::io::Error::other(error.to_string()))
}

impl Device {
    /// Begins a queue's work, with what the last connection has left.
    fn start(&mut self, number: u32) -> Result<()> {
        let guest = self.guest.clone();
        let queue = self.queues.get_mut(number as usize).ok_or(Error::InvalidParam)?;
        if queue.ring.is_some() || queue.kick.is_none() || queue.at.table == 0 {
            return Ok(());
        }
        let mut ring =
            Ring::new(&guest, queue.size, queue.at, 0).ok_or(protocol("a queue outside the memory"))?;
        ring.next_used = ring.used_index();
        let open =
            self.pending.as_mut().map(|pending| pending.resume(number as u16, &ring)).unwrap_or_default();
        ring.next_available = ring.next_used.wrapping_add(open.len() as u16);
        queue.ring = Some(ring);
        // The last service may have died between an answer and its interrupt.
        queue.answered = true;
        open.into_iter().for_each(|head| self.taken(number as u16, head));
        Ok(())
    }

    /// Waits until a queue, or all, have no request in flight, or QEMU has gone: changes may wait for space for any time.
    fn settle(&mut self, number: Option<u32>) -> Result<()> {
        let is_meant = |at: usize| number.is_none_or(|number| number as usize == at);
        while self.queues.iter().enumerate().any(|(at, queue)| is_meant(at) && queue.in_flight > 0) {
            self.collect(Some(TURN)).map_err(carried)?;
            let mut hangup = [PollFd::new(&*self.socket, PollFlags::empty())];
            if poll(&mut hangup, Some(&Timespec::default())) == Ok(1) {
                return Err(Error::Disconnected);
            }
        }
        Ok(())
    }

    /// What a machine reads about its disk.
    fn config(&self) -> Vec<u8> {
        let sectors = self.client.info(self.image).map_or(0, |info| info.disk_bytes) / SECTOR_BYTES;
        let zeroes = (MAX_IO_BYTES / SECTOR_BYTES) as u32;
        let parts: [&[u8]; 15] = [
            &sectors.to_le_bytes(),
            &0u32.to_le_bytes(),
            &SEGMENTS.to_le_bytes(),
            &[0; 4],
            &(SECTOR_BYTES as u32).to_le_bytes(),
            // Physical blocks of 4096 bytes; 128 KiB lie together.
            &[3, 0],
            &8u16.to_le_bytes(),
            &256u32.to_le_bytes(),
            &[0, 0],
            &QUEUES.to_le_bytes(),
            &zeroes.to_le_bytes(),
            &1u32.to_le_bytes(),
            &8u32.to_le_bytes(),
            &[zeroes.to_le_bytes(), 1u32.to_le_bytes()].concat(),
            &[1, 0, 0, 0],
        ];
        parts.concat()
    }
}

impl VhostUserBackendReqHandlerMut for Device {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }
    fn reset_owner(&mut self) -> Result<()> {
        Ok(())
    }
    fn reset_device(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("reset"))
    }
    fn get_features(&mut self) -> Result<u64> {
        Ok(FEATURES | self.client.snapshot_of(self.image).map_or(0, |_| READ_ONLY))
    }
    fn set_features(&mut self, features: u64) -> Result<()> {
        if features & !self.get_features()? == 0 { Ok(()) } else { Err(Error::InvalidParam) }
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy: Option<bool>,
    ) -> Result<Option<Vec<vhost::VhostUserMemoryRegionBase>>> {
        let mut guest = self.guest.emptied();
        regions.iter().zip(&files).try_for_each(|(region, file)| guest.add(region, file)).map_err(carried)?;
        self.set_memory(guest).map_err(carried)?;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, num: u32) -> Result<()> {
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        if num == 0 || num > RING_MAX || !num.is_power_of_two() {
            return Err(Error::InvalidParam);
        }
        queue.size = num as u16;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        flags: VhostUserVringAddrFlags,
        descriptor: u64,
        used: u64,
        available: u64,
        log: u64,
    ) -> Result<()> {
        let guest = self.guest.clone();
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        let log = flags.contains(VhostUserVringAddrFlags::VHOST_VRING_F_LOG).then_some(log);
        queue.at = Addresses { table: descriptor, available, used, log };
        // A migration begins or ends while the queue works: only the log is another one.
        if queue.place_ring(&guest) { Ok(()) } else { Err(Error::InvalidParam) }
    }

    fn set_vring_base(&mut self, _index: u32, _base: u32) -> Result<()> {
        // The used ring says how far the machine has come, and `pending` what has no answer.
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        self.settle(Some(index))?;
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        let next = queue.ring.take().map_or(0, |ring| ring.next_available);
        (queue.kick, queue.call) = (None, None);
        Ok(VhostUserVringState::new(index, u32::from(next)))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let queue = self.queues.get_mut(usize::from(index)).ok_or(Error::InvalidParam)?;
        queue.kick = fd;
        self.start(index.into())
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let queue = self.queues.get_mut(usize::from(index)).ok_or(Error::InvalidParam)?;
        queue.call = fd;
        // What was answered before may have had nobody to tell.
        if let Some(mut call) = queue.call.as_ref().filter(|_| queue.ring.is_some()) {
            let _ = call.write(&1u64.to_ne_bytes());
        }
        Ok(())
    }

    fn set_vring_err(&mut self, _index: u8, _fd: Option<File>) -> Result<()> {
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        Ok(VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::CONFIG
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
            | VhostUserProtocolFeatures::BACKEND_REQ
            | VhostUserProtocolFeatures::INFLIGHT_SHMFD
            | VhostUserProtocolFeatures::LOG_SHMFD)
    }
    fn set_protocol_features(&mut self, _features: u64) -> Result<()> {
        Ok(())
    }
    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(QUEUES.into())
    }
    fn set_vring_enable(&mut self, _index: u32, _enable: bool) -> Result<()> {
        // A queue works from its kick's descriptor on: QEMU enables it then, and disables none that has requests.
        Ok(())
    }

    fn get_config(&mut self, offset: u32, size: u32, _flags: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let mut config = self.config();
        let end = (offset as usize).checked_add(size as usize).ok_or(Error::InvalidParam)?;
        if config.len() < end {
            config.resize(end, 0);
        }
        config.get(offset as usize..end).map(<[u8]>::to_vec).ok_or(Error::InvalidParam)
    }
    fn set_config(&mut self, _offset: u32, _buf: &[u8], _flags: VhostUserConfigFlags) -> Result<()> {
        Err(Error::InvalidOperation("the disk's settings are the image's"))
    }

    fn get_inflight_fd(&mut self, asked: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        let queues = asked.num_queues;
        let size = asked.queue_size;
        if queues > QUEUES || u32::from(size) > RING_MAX {
            return Err(Error::InvalidParam);
        }
        let (file, len) = Pending::make(queues, size).map_err(carried)?;
        Ok((VhostUserInflight::new(len, 0, queues, size), file))
    }
    fn set_inflight_fd(&mut self, given: &VhostUserInflight, file: File) -> Result<()> {
        let queues = given.num_queues;
        let size = given.queue_size;
        self.pending = Some(Pending::open(&file, given.mmap_size, queues, size).map_err(carried)?);
        Ok(())
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.settle(None)?;
        let guest = Rc::get_mut(&mut self.guest).ok_or(protocol("the memory is in use"))?;
        guest.log_to(&file, log.mmap_size).map_err(carried)
    }

    fn set_gpu_socket(&mut self, _socket: vhost::vhost_user::GpuBackend) -> Result<()> {
        Err(Error::InvalidOperation("displays"))
    }
    fn get_shared_object(&mut self, _uuid: VhostUserSharedMsg) -> Result<File> {
        Err(Error::InvalidOperation("shared objects"))
    }
    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }
    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _postcopy: Option<bool>,
    ) -> Result<Option<vhost::VhostUserMemoryRegionBase>> {
        let mut guest = Guest::clone(&self.guest);
        guest.add(region, &file).and_then(|()| self.set_memory(guest)).map_err(carried)?;
        Ok(None)
    }
    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        self.unmap_ns = Some(self.client.now().0 + UNMAP_AFTER_NS);
        if self.guest.remove(region) { Ok(()) } else { Err(protocol("no such region of memory")) }
    }
    fn set_device_state_fd(
        &mut self,
        _direction: VhostTransferStateDirection,
        _phase: VhostTransferStatePhase,
        _fd: File,
    ) -> Result<Option<File>> {
        Err(Error::InvalidOperation("device state"))
    }
    fn check_device_state(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("device state"))
    }
    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(Error::InvalidOperation("shared memory"))
    }
}
