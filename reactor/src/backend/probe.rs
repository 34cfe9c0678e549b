//! Asks the kernel what its io_uring can do. Its version does not tell: distributions backport features, and a sysctl or a
//! seccomp profile can forbid them.

#![allow(clippy::disallowed_types, reason = "the production backend owns the ring")]

use super::error::CoreError;
use io_uring::types::{CancelBuilder, Fd};
use io_uring::{IoUring, Probe, opcode, squeue};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The operations that cores and transports submit.
const OPERATIONS: [(u8, &str); 17] = [
    (opcode::Accept::CODE, "IORING_OP_ACCEPT"),
    (opcode::AsyncCancel::CODE, "IORING_OP_ASYNC_CANCEL"),
    (opcode::Connect::CODE, "IORING_OP_CONNECT"),
    (opcode::Fallocate::CODE, "IORING_OP_FALLOCATE"),
    (opcode::Fsync::CODE, "IORING_OP_FSYNC"),
    (opcode::PollAdd::CODE, "IORING_OP_POLL_ADD"),
    (opcode::Read::CODE, "IORING_OP_READ"),
    (opcode::ReadFixed::CODE, "IORING_OP_READ_FIXED"),
    (opcode::Readv::CODE, "IORING_OP_READV"),
    (opcode::Recv::CODE, "IORING_OP_RECV"),
    (opcode::RecvMsg::CODE, "IORING_OP_RECVMSG"),
    (opcode::Send::CODE, "IORING_OP_SEND"),
    (opcode::SendMsg::CODE, "IORING_OP_SENDMSG"),
    (opcode::Timeout::CODE, "IORING_OP_TIMEOUT"),
    (opcode::Write::CODE, "IORING_OP_WRITE"),
    (opcode::WriteFixed::CODE, "IORING_OP_WRITE_FIXED"),
    (opcode::Writev::CODE, "IORING_OP_WRITEV"),
];
/// `IORING_RECVSEND_POLL_FIRST`, with which the TCP transport receives.
const POLL_FIRST: u16 = 1;
/// No block device has a command of this number.
const NO_COMMAND: u32 = 0;

/// Whether this process gets a ring with all that a core uses. Ask before glommio does, which panics and blames the kernel's age.
pub fn probe_io_uring() -> Result<(), CoreError> {
    let mut ring = smallest_ring().map_err(CoreError::RingSetup)?;
    let missing = missing_features(&mut ring, &OPERATIONS).map_err(CoreError::RingSetup)?;
    if missing.is_empty() {
        return Ok(());
    }

    let error = io::Error::new(io::ErrorKind::InvalidInput, format!("it lacks {}", missing.join(", ")));
    Err(CoreError::RingSetup(error))
}

/// Whether the kernel takes commands for this block device through io_uring, which is how a core discards. It changes nothing,
/// and the device may be open for reading only.
pub fn probe_block_commands(device: BorrowedFd<'_>) -> io::Result<bool> {
    let command = opcode::UringCmd16::new(Fd(device.as_raw_fd()), NO_COMMAND).build();
    // SAFETY: the command points to no memory.
    let result = unsafe { complete(&mut smallest_ring()?, &command) }?;

    // A kernel that takes commands finds this one invalid.
    Ok(result != -libc::EOPNOTSUPP)
}

/// It has the flags that `Ring::new` cannot do without.
fn smallest_ring() -> io::Result<IoUring> {
    IoUring::builder().setup_clamp().setup_submit_all().setup_coop_taskrun().setup_taskrun_flag().build(1)
}

fn missing_features(ring: &mut IoUring, operations: &[(u8, &'static str)]) -> io::Result<Vec<&'static str>> {
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe)?;

    let cancel_any = opcode::AsyncCancel2::new(CancelBuilder::any()).build();
    let poll_first = opcode::Recv::new(Fd(-1), std::ptr::null_mut(), 0).ioprio(POLL_FIRST).build();
    // The kernel lists no flags of operations. It refuses an unknown one as invalid, before it looks at the descriptor.
    // SAFETY: neither entry points to memory.
    let mut knows_flag = |entry| unsafe { complete(ring, entry) }.map(|result| result != -libc::EINVAL);
    let mut features = vec![
        (knows_flag(&cancel_any)?, "IORING_ASYNC_CANCEL_ANY"),
        (knows_flag(&poll_first)?, "IORING_RECVSEND_POLL_FIRST"),
        (ring.params().is_feature_ext_arg(), "IORING_FEAT_EXT_ARG"),
        (ring.params().is_feature_nodrop(), "IORING_FEAT_NODROP"),
    ];
    features.extend(operations.iter().map(|(code, name)| (probe.is_supported(*code), *name)));

    Ok(features.into_iter().filter(|(is_present, _)| !is_present).map(|(_, name)| name).collect())
}

/// Submits an entry to an empty ring, and waits for its result.
///
/// # Safety
/// The entry must point to no memory.
unsafe fn complete(ring: &mut IoUring, entry: &squeue::Entry) -> io::Result<i32> {
    // SAFETY: the caller's promise.
    unsafe { ring.submission().push(entry) }.map_err(io::Error::other)?;

    loop {
        if let Err(error) = ring.submit_and_wait(1)
            && error.kind() != io::ErrorKind::Interrupted
        {
            return Err(error);
        }
        if let Some(completion) = ring.completion().next() {
            return Ok(completion.result());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn only_what_the_kernel_lacks_is_named() {
        let mut operations = OPERATIONS.to_vec();
        operations.push((u8::MAX, "IORING_OP_OF_THE_FUTURE"));

        let missing = missing_features(&mut smallest_ring().unwrap(), &operations).unwrap();
        assert_eq!(missing, ["IORING_OP_OF_THE_FUTURE"]);
    }

    #[test]
    fn an_unknown_flag_is_refused_before_a_bad_descriptor() {
        const UNKNOWN_FLAG: u16 = 1 << 15;
        let mut ring = smallest_ring().unwrap();
        let mut receive_with = |flag| {
            let entry = opcode::Recv::new(Fd(-1), std::ptr::null_mut(), 0).ioprio(flag).build();
            // SAFETY: it points to no memory.
            unsafe { complete(&mut ring, &entry) }.unwrap()
        };

        assert_eq!(receive_with(UNKNOWN_FLAG), -libc::EINVAL);
        assert_eq!(receive_with(POLL_FIRST), -libc::EBADF);
    }

    #[test]
    fn a_descriptor_without_commands_is_recognised() {
        let (pipe, _writer) = io::pipe().unwrap();
        assert!(!probe_block_commands(pipe.as_fd()).unwrap());
    }
}
