//! The SMART / Health Information log of an NVMe controller. Linux passes the command on only with `CAP_SYS_ADMIN`.

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};
use std::ffi::c_void;
use std::io;
use std::path::Path;
use wire::layout::Field;

const GET_LOG_PAGE: u8 = 0x02;
const SMART_LOG: u32 = 0x02;
/// The namespace that stands for the whole controller.
const ALL_NAMESPACES: u32 = u32::MAX;
const LOG_BYTES: usize = 512;

// The kernel's `struct nvme_passthru_cmd`.
const COMMAND_BYTES: usize = 72;
const OPCODE: Field<u8> = Field::at(0);
const NAMESPACE: Field<[u8; 4]> = Field::at(4);
const DATA_ADDRESS: Field<[u8; 8]> = Field::at(24);
const DATA_BYTES: Field<[u8; 4]> = Field::at(36);
const DWORD_10: Field<[u8; 4]> = Field::at(40);
const NVME_IOCTL_ADMIN_CMD: Opcode = opcode::read_write::<[u8; COMMAND_BYTES]>(b'N', 0x41);

// The log.
const CRITICAL_WARNING: Field<u8> = Field::at(0);
const AVAILABLE_SPARE: Field<u8> = Field::at(3);
const SPARE_THRESHOLD: Field<u8> = Field::at(4);
const PERCENTAGE_USED: Field<u8> = Field::at(5);

/// The fields of the log that tell how long a drive will last, under their names in the specification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SmartLog {
    pub critical_warning: u8,
    pub available_spare: u8,
    pub spare_threshold: u8,
    pub percentage_used: u8,
}

/// Some controllers mishandle a buffer that crosses a page.
#[repr(align(512))]
struct LogBuffer([u8; LOG_BYTES]);

struct AdminCommand([u8; COMMAND_BYTES]);

// SAFETY: the opcode is that of the structure which `as_ptr` points to, and the output is only the call's return value.
unsafe impl Ioctl for AdminCommand {
    /// The controller's status, which is 0 for success.
    type Output = IoctlOutput;
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        NVME_IOCTL_ADMIN_CMD
    }

    fn as_ptr(&mut self) -> *mut c_void {
        self.0.as_mut_ptr().cast()
    }

    unsafe fn output_from_ptr(status: IoctlOutput, _: *mut c_void) -> rustix::io::Result<IoctlOutput> {
        Ok(status)
    }
}

impl SmartLog {
    /// Asks the controller of a namespace or partition. A dead one makes that take until the kernel's own timeout.
    pub fn read(device: &Path) -> io::Result<Self> {
        let file = rustix::fs::open(device, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        let mut log = LogBuffer([0; LOG_BYTES]);
        let last_dword = (LOG_BYTES / size_of::<u32>() - 1) as u32;

        let mut command = [0; COMMAND_BYTES];
        OPCODE.put(&mut command, GET_LOG_PAGE);
        NAMESPACE.put(&mut command, ALL_NAMESPACES.to_ne_bytes());
        DATA_ADDRESS.put(&mut command, (log.0.as_mut_ptr().expose_provenance() as u64).to_ne_bytes());
        DATA_BYTES.put(&mut command, (LOG_BYTES as u32).to_ne_bytes());
        DWORD_10.put(&mut command, (last_dword << 16 | SMART_LOG).to_ne_bytes());

        // SAFETY: the kernel writes at most `LOG_BYTES` to `log`, which outlives the call.
        let status = unsafe { ioctl(&file, AdminCommand(command)) }?;
        if status != 0 {
            return Err(io::Error::other(format!("the controller has answered with status {status:#x}")));
        }
        Ok(Self::decode(&log.0))
    }

    fn decode(log: &[u8]) -> Self {
        Self {
            critical_warning: CRITICAL_WARNING.get(log),
            available_spare: AVAILABLE_SPARE.get(log),
            spare_threshold: SPARE_THRESHOLD.get(log),
            percentage_used: PERCENTAGE_USED.get(log),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentages_follow_two_bytes_of_temperature() {
        let expected =
            SmartLog { critical_warning: 4, available_spare: 97, spare_threshold: 10, percentage_used: 112 };
        assert_eq!(SmartLog::decode(&[4, 0x43, 0x01, 97, 10, 112, 0]), expected);
    }
}
