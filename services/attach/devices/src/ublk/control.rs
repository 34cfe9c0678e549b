//! The driver's control file: devices are made, started, found and removed here.

use super::abi::{self, Info, Parameters};
use super::{DEPTH, IO_BYTES, QUEUES_MAX, UblkError, failed};
use io_uring::{opcode, squeue, types::Fd};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The driver's file.
const PATH: &str = "/dev/ublk-control";
/// Discards and write-zeroes are at most this long: the longest operation of the client library.
const ZERO_SECTORS_MAX: u32 = (drystone::MAX_IO_BYTES / SECTOR_BYTES) as u32;
const SECTOR_BYTES: u64 = 512;
/// Powers of two: a sector, a block, and what lies together.
const SECTOR_SHIFT: u8 = 9;
const BLOCK_SHIFT: u8 = 12;
const OBJECT_SHIFT: u8 = 17;

#[allow(clippy::disallowed_types, reason = "the driver takes its commands by io_uring only")]
type Ring = io_uring::IoUring<squeue::Entry128>;

/// What a device is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It was made and never started, or is being removed.
    Dead,
    /// Its server answers requests.
    Live,
    /// Its server has ended, and requests wait for another one.
    Orphaned,
}

/// A device that is there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceStatus {
    /// What it was marked with when it was made.
    pub mark: u64,
    /// What it is doing.
    pub state: State,
    /// The number of its queues, which is fixed when it is made.
    pub queues: u16,
}

/// The driver.
pub struct Control {
    file: File,
    ring: Ring,
}

impl Control {
    /// Needs root, and the module `ublk_drv`.
    #[allow(clippy::disallowed_methods, reason = "a device file")]
    pub fn open() -> Result<Self, UblkError> {
        let no_driver = |source| UblkError::NoDriver { path: PATH.into(), source };
        let file = File::options().read(true).write(true).open(PATH).map_err(no_driver)?;
        let ring = Ring::builder().build(4).map_err(failed("be reached by io_uring"))?;
        Ok(Self { file, ring })
    }

    /// Sends a command and waits for its end.
    fn call(&mut self, number: u32, device: u32, payload: (u64, u16), data: u64) -> io::Result<i32> {
        let command = opcode::UringCmd80::new(Fd(self.file.as_raw_fd()), number);
        let entry = command.cmd(abi::control(device, payload, data)).build();
        // SAFETY: what the entry points to lives until the command has ended, which is waited for below.
        unsafe { self.ring.submission().push(&entry) }
            .map_err(|_| io::Error::from(io::ErrorKind::WouldBlock))?;
        loop {
            match self.ring.submit_and_wait(1) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
                Ok(_) => {
                    let Some(done) = self.ring.completion().next() else { continue };
                    let result = done.result();
                    return if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) };
                }
            }
        }
    }

    /// Makes a device with a mark and returns its number, which is `number` or else any. It appears with `start`. It has no more
    /// queues than the host has CPUs.
    pub fn add(&mut self, number: Option<u32>, mark: u64, queues: usize) -> Result<u32, UblkError> {
        let device = number.unwrap_or(abi::ANY_DEVICE);
        let mut info = Info {
            queues: queues.clamp(1, QUEUES_MAX.into()) as u16,
            depth: DEPTH,
            io_bytes: IO_BYTES,
            device,
            flags: abi::RECOVERY | abi::RECOVERY_REISSUE,
            mark,
            ..Info::default()
        };
        let payload = (&raw mut info as u64, size_of::<Info>() as u16);
        self.call(abi::ADD, device, payload, 0).map_err(not_added)?;
        // SAFETY: the driver has written to it; the compiler does not know.
        Ok(unsafe { (&raw const info).read_volatile() }.device)
    }

    /// Says how large it is and what can be done with it. Before it is started.
    pub fn describe(&mut self, device: u32, size_bytes: u64, read_only: bool) -> Result<(), UblkError> {
        let parameters = Parameters {
            len: abi::PARAMETERS_BYTES as u32,
            groups: abi::GROUP_BASIC | abi::GROUP_DISCARD,
            // There is no volatile cache: whatever is answered is durable.
            attributes: if read_only { abi::READ_ONLY } else { 0 },
            logical_shift: SECTOR_SHIFT,
            physical_shift: BLOCK_SHIFT,
            best_shift: OBJECT_SHIFT,
            least_shift: BLOCK_SHIFT,
            io_sectors_max: IO_BYTES >> SECTOR_SHIFT,
            sectors: size_bytes / SECTOR_BYTES,
            discard_bytes_min: 1 << BLOCK_SHIFT,
            discard_sectors_max: ZERO_SECTORS_MAX,
            zero_sectors_max: ZERO_SECTORS_MAX,
            discard_segments_max: 1,
            ..Parameters::default()
        };
        let payload = (&raw const parameters as u64, abi::PARAMETERS_BYTES as u16);
        let done = self.call(abi::SET_PARAMETERS, device, payload, 0);
        done.map(|_| ()).map_err(failed("describe a device"))
    }

    /// Has a device appear. Returns when a thread of this process serves its queues.
    pub fn start(&mut self, device: u32) -> Result<(), UblkError> {
        let done = self.call(abi::START, device, (0, 0), u64::from(std::process::id()));
        done.map(|_| ()).map_err(failed("start a device"))
    }

    /// Readies an orphaned device for another server. Refused for a moment after the end of the former one.
    pub fn begin_recovery(&mut self, device: u32) -> Result<(), UblkError> {
        match self.call(abi::START_RECOVERY, device, (0, 0), 0) {
            // It is ready already: the former server died right after this step.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            done => done.map(|_| ()).map_err(failed("ready a device for another server")),
        }
    }

    /// Gives a device the requests that have waited. Returns when a thread of this process serves its queues.
    pub fn end_recovery(&mut self, device: u32) -> Result<(), UblkError> {
        let done = self.call(abi::END_RECOVERY, device, (0, 0), u64::from(std::process::id()));
        done.map(|_| ()).map_err(failed("give a device another server"))
    }

    /// Tells a device's new size. Linux 6.16 and later can.
    pub fn resize(&mut self, device: u32, size_bytes: u64) -> Result<(), UblkError> {
        let done = self.call(abi::UPDATE_SIZE, device, (0, 0), size_bytes / SECTOR_BYTES);
        done.map(|_| ()).map_err(failed("change the size of a device"))
    }

    /// Has a device disappear after its last request. It keeps its number.
    pub(super) fn stop(&mut self, device: u32) -> Result<(), UblkError> {
        match self.call(abi::STOP, device, (0, 0), 0) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => Err(failed("stop a device")(error)),
            _ => Ok(()),
        }
    }

    /// Removes a device. Whoever uses it gets errors. It returns only after the device's server has let go of it.
    pub fn remove(&mut self, device: u32) -> Result<(), UblkError> {
        self.stop(device)?;
        self.call(abi::DELETE, device, (0, 0), 0).map(drop).map_err(failed("remove a device"))
    }

    /// A device that is there.
    pub fn find(&mut self, device: u32) -> Result<Option<DeviceStatus>, UblkError> {
        let mut bytes = [0u64; size_of::<Info>() / 8];
        let payload = (bytes.as_mut_ptr() as u64, size_of::<Info>() as u16);
        match self.call(abi::GET_INFO, device, payload, 0) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(failed("describe a device")(error)),
            Ok(_) => {
                // SAFETY: as long and aligned as the structure, which has no forbidden values; the driver has written it.
                let info = unsafe { bytes.as_ptr().cast::<Info>().read_volatile() };
                let state = match info.state {
                    abi::LIVE => State::Live,
                    abi::QUIESCED => State::Orphaned,
                    _ => State::Dead,
                };
                Ok(Some(DeviceStatus { mark: info.mark, state, queues: info.queues }))
            }
        }
    }
}

/// Why no device was made. The driver says `EPERM` to who lacks the right, and `EACCES` at its limit.
fn not_added(error: io::Error) -> UblkError {
    if error.raw_os_error() == Some(libc::EACCES) {
        UblkError::TooMany
    } else {
        failed("make a device")(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_devices_is_named_and_is_no_matter_of_permission() {
        let said = |errno| not_added(io::Error::from_raw_os_error(errno)).to_string();
        assert!(said(libc::EACCES).contains("ublks_max") && !said(libc::EACCES).contains("denied"));
        assert!(!said(libc::EPERM).contains("ublks_max"));
    }
}
