//! QEMU's messages, which set a disk up. They are read and answered on its control thread, so a QEMU that hangs holds up no other disk.

use super::device::{Disk, QUEUES, RING_MAX};
use super::guest::{REGIONS_MAX, Region};
use super::mappings::Mappings;
use super::pending::Pending;
use super::request::SECTOR_BYTES;
use super::ring::{Addresses, Suppression};
use super::{VhostError, failed};
use crate::control::Installed;
use crate::device::Port;
use crate::memory::Mapping;
use drystone::MAX_IO_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::os::unix::net::UnixStream;
use vhost::vhost_user::message::*;
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};

/// Buffers of a request that the machine is told of: with its header and its status, they fit QEMU's default queue of 128.
const SEGMENTS: u32 = 126;
/// How often a queue that is to stop is looked at. It adds to the pause of a migration.
const SETTLE_LOOK: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };

/// What the disk can do, by the protocol's bits: sizes of blocks and segments, several queues, discards, write-zeroes, buffers that
/// list buffers, and logging for migrations. Whatever is answered is durable, so there is no flush.
const FEATURES: u64 =
    1 << 2 | 1 << 6 | 1 << 10 | 1 << 12 | 1 << 13 | 1 << 14 | LOG_ALL | 1 << 28 | 1 << 30 | 1 << 32;
/// The bit of a disk that cannot be changed.
const READ_ONLY: u64 = 1 << 5;
/// The bit that QEMU sets during a migration.
const LOG_ALL: u64 = 1 << 26;
/// The bit of the event index.
const EVENT_INDEX: u64 = 1 << 29;

fn carried(error: VhostError) -> Error {
    Error::ReqHandlerError(std::io::Error::other(error.to_string()))
}

fn queue_number(index: u32) -> Result<u16> {
    u16::try_from(index).ok().filter(|number| *number < QUEUES).ok_or(Error::InvalidParam)
}

/// The I/O thread must not wait for a descriptor of QEMU's.
fn set_nonblocking(file: Option<&File>) -> Result<()> {
    let Some(file) = file else { return Ok(()) };
    rustix::io::ioctl_fionbio(file, true).map_err(|error| Error::ReqHandlerError(error.into()))
}

/// Answers the messages of one connection.
pub struct Handler<'a> {
    pub disk: &'a Installed<Disk>,
    pub socket: &'a UnixStream,
    pub mappings: &'a mut Mappings,
    pub is_read_only: bool,
    pub offers_event_index: bool,
}

impl Handler<'_> {
    fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Disk, &mut Port<'_>) -> R + Send + 'static,
    ) -> Result<R> {
        self.disk.call(call).map_err(|_| Error::BackendInternalError)
    }

    /// Calls the disk when a queue, or all, have no request in flight, unless QEMU goes: changes may wait for space for any time.
    fn call_settled<R: Send + 'static>(
        &self,
        number: Option<u16>,
        call: impl FnOnce(&mut Disk, &mut Port<'_>) -> R + Send + 'static,
    ) -> Result<R> {
        self.call(|disk, _| disk.pause())?;
        while !self.call(move |disk, _| disk.is_settled(number))? {
            let mut hangup = [PollFd::new(self.socket, PollFlags::empty())];
            if poll(&mut hangup, Some(&SETTLE_LOOK)) == Ok(1) {
                return Err(Error::Disconnected);
            }
        }

        self.call(|disk, port| {
            disk.resume();
            call(disk, port)
        })
    }

    fn map(&mut self, region: &VhostUserMemoryRegion, file: &File) -> Result<Region> {
        let region = Region::map(region, file).map_err(carried)?;
        let (mapping, range) = region.memory();
        self.mappings.keep(mapping, range);
        Ok(region)
    }

    /// What a machine reads about its disk.
    fn config(&self) -> Result<Vec<u8>> {
        let sectors = self.call(|_, port| port.info())?.map_or(0, |info| info.disk_bytes) / SECTOR_BYTES;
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
        Ok(parts.concat())
    }
}

impl VhostUserBackendReqHandlerMut for Handler<'_> {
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
        let read_only = if self.is_read_only { READ_ONLY } else { 0 };
        let event_index = if self.offers_event_index { EVENT_INDEX } else { 0 };
        Ok(FEATURES | read_only | event_index)
    }
    fn set_features(&mut self, features: u64) -> Result<()> {
        // A machine keeps what an earlier service has offered, so the event index is always accepted.
        if features & !(self.get_features()? | EVENT_INDEX) != 0 {
            return Err(Error::InvalidParam);
        }

        let suppression =
            if features & EVENT_INDEX == 0 { Suppression::Flags } else { Suppression::EventIndex };
        self.call(move |disk, port| {
            disk.set_suppression(suppression);
            disk.set_needs_log(port, features & LOG_ALL != 0)
        })?
        .map_err(carried)
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy: Option<bool>,
    ) -> Result<Option<Vec<vhost::VhostUserMemoryRegionBase>>> {
        let regions = regions.iter().zip(&files).map(|(region, file)| self.map(region, file));
        let regions = regions.collect::<Result<Vec<Region>>>()?;
        self.call(|disk, _| disk.replace_regions(regions))?.map_err(carried)?;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, num: u32) -> Result<()> {
        let number = queue_number(index)?;
        if num == 0 || num > RING_MAX || !num.is_power_of_two() {
            return Err(Error::InvalidParam);
        }
        self.call(move |disk, _| disk.set_queue_size(number, num as u16))?.map_err(carried)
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
        let number = queue_number(index)?;
        let log = flags.contains(VhostUserVringAddrFlags::VHOST_VRING_F_LOG).then_some(log);
        let at = Addresses { table: descriptor, available, used, log };

        let is_placed = self.call(move |disk, _| disk.set_addresses(number, at))?.map_err(carried)?;
        if is_placed { Ok(()) } else { Err(Error::InvalidParam) }
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        // This is only given back. The used ring says how far the machine has come, and `pending` what has no answer.
        let number = queue_number(index)?;
        self.call(move |disk, _| disk.set_base(number, base as u16))?.map_err(carried)
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let number = queue_number(index)?;
        let next = self
            .call_settled(Some(number), move |disk, port| disk.stop_queue(port, number))?
            .map_err(carried)?;
        Ok(VhostUserVringState::new(index, u32::from(next)))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let number = queue_number(index.into())?;
        set_nonblocking(fd.as_ref())?;
        self.call(move |disk, port| disk.set_kick(port, number, fd))?.map_err(carried)
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let number = queue_number(index.into())?;
        set_nonblocking(fd.as_ref())?;
        self.call(move |disk, _| disk.set_call(number, fd))?.map_err(carried)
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
    fn set_vring_enable(&mut self, index: u32, enable: bool) -> Result<()> {
        let number = queue_number(index)?;
        self.call(move |disk, port| disk.set_enabled(port, number, enable))?.map_err(carried)
    }

    fn get_config(&mut self, offset: u32, size: u32, _flags: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let mut config = self.config()?;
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
        let pending = Pending::open(&file, given.mmap_size, queues, size).map_err(carried)?;
        self.call(|disk, _| disk.set_pending(pending))
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        let log = Mapping::writable(&file, log.mmap_size as usize);
        let log = log.map_err(failed("map the log of a migration")).map_err(carried)?;
        self.call_settled(None, |disk, port| disk.set_log(port, log))?.map_err(carried)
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
        let region = self.map(region, &file)?;
        self.call(|disk, _| disk.add_region(region))?.map_err(carried)?;
        Ok(None)
    }
    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        let region: VhostUserMemoryRegion = **region;
        self.call(move |disk, port| disk.remove_region(port.now_ns(), &region))?.map_err(carried)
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
