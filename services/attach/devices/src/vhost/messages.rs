//! QEMU's messages, which set a disk up. They are read and answered on its control thread, so a QEMU that hangs holds up no other disk.

use super::VhostError;
use super::description::{self, Features};
use super::device::{Disk, QUEUES, RING_MAX};
use super::guest::{REGIONS_MAX, Region};
use super::log::Bitmap;
use super::mappings::Mappings;
use super::pending::Pending;
use super::ring::Addresses;
use crate::control::Installed;
use crate::device::Port;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::os::unix::net::UnixStream;
use vhost::vhost_user::message::*;
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};

/// How often a queue that is to stop is looked at. It adds to the pause of a migration.
const SETTLE_LOOK: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };

/// The one refusal that leaves the connection open. A guest can cause it, and the disk works as before.
pub const CONFIG_IS_READ_ONLY: &str = "the disk's settings are the image's";

fn carried(error: VhostError) -> Error {
    Error::ReqHandlerError(std::io::Error::other(error))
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
    /// A migration begins, and QEMU has to learn how far the queues have come. It looks that up when it loses the connection.
    pub must_hang_up: bool,
}

impl Handler<'_> {
    fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Disk, &mut Port<'_>) -> R + Send + 'static,
    ) -> Result<R> {
        self.disk.call(call).map_err(|_| Error::BackendInternalError)
    }

    /// Waits until a queue has answered all that it took, unless QEMU goes: changes may wait for space for any time.
    fn drain(&self, number: u16) -> Result<()> {
        while !self.call(move |disk, _| disk.drain_queue(number))?.map_err(carried)? {
            let mut hangup = [PollFd::new(self.socket, PollFlags::empty())];
            if poll(&mut hangup, Some(&SETTLE_LOOK)) == Ok(1) {
                return Err(Error::Disconnected);
            }
        }
        Ok(())
    }

    fn map(&mut self, region: &VhostUserMemoryRegion, file: &File) -> Result<Region> {
        let region = Region::map(region, file).map_err(carried)?;
        let (mapping, range) = region.memory();
        self.mappings.keep(mapping, range);
        Ok(region)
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
        Ok(description::offered(self.is_read_only, self.offers_event_index))
    }
    fn set_features(&mut self, features: u64) -> Result<()> {
        let features = Features::accepted(features, self.is_read_only).map_err(carried)?;
        self.must_hang_up = features.is_migrating && self.call(|disk, _| disk.may_have_stale_bases())?;
        self.call(move |disk, port| disk.set_features(port, features))?.map_err(carried)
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
        self.call(move |disk, _| disk.set_addresses(number, at))?.map_err(carried)
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        let number = queue_number(index)?;
        self.call(move |disk, _| disk.set_base(number, base as u16))?.map_err(carried)
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let number = queue_number(index)?;
        self.drain(number)?;

        let next = self.call(move |disk, port| disk.stop_queue(port, number))?.map_err(carried)?;
        Ok(VhostUserVringState::new(index, u32::from(next)))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let number = queue_number(index.into())?;
        set_nonblocking(fd.as_ref())?;
        self.call(move |disk, port| disk.start_queue(port, number, fd))?.map_err(carried)
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let number = queue_number(index.into())?;
        set_nonblocking(fd.as_ref())?;
        self.call(move |disk, _| disk.set_call(number, fd))?.map_err(carried)
    }

    fn set_vring_err(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let number = queue_number(index.into())?;
        set_nonblocking(fd.as_ref())?;
        self.call(move |disk, _| disk.set_alarm(number, fd))?.map_err(carried)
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
        let disk_bytes = self.call(|_, port| port.info())?.map_or(0, |info| info.disk_bytes);
        let mut config = description::config(disk_bytes);

        let end = (offset as usize).checked_add(size as usize).ok_or(Error::InvalidParam)?;
        if config.len() < end {
            config.resize(end, 0);
        }
        config.get(offset as usize..end).map(<[u8]>::to_vec).ok_or(Error::InvalidParam)
    }
    fn set_config(&mut self, _offset: u32, _buf: &[u8], _flags: VhostUserConfigFlags) -> Result<()> {
        Err(Error::InvalidOperation(CONFIG_IS_READ_ONLY))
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
        let bitmap = Bitmap::map(&file, log.mmap_offset, log.mmap_size).map_err(carried)?;
        self.call(|disk, port| disk.set_log(port, bitmap))?.map_err(carried)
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
        self.call(move |disk, _| disk.remove_region(&region))?.map_err(carried)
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
