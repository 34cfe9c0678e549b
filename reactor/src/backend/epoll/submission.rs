//! A submission for io_uring, and the ordinary system calls that it stands for.

use io_uring::{opcode, squeue};
use libc::{c_int, c_long};
use std::os::fd::RawFd;
use std::ptr;

/// `IORING_RECVSEND_POLL_FIRST`: the socket is probably empty.
const POLL_FIRST: u16 = 1;
/// `IORING_CQE_F_SOCK_NONEMPTY`.
const SOCKET_HAS_MORE: u32 = 1 << 2;
/// `IORING_ASYNC_CANCEL_ANY`.
const CANCEL_ANY: u32 = 1 << 2;
/// The ioctl that discards a range of a block device: `_IO(0x12, 119)`.
const BLKDISCARD: libc::c_ulong = 0x1277;

/// The kernel's `io_uring_sqe`. Its pointers are valid until its completion, as `Ring::push` demands.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Submission {
    opcode: u8,
    _flags: u8,
    ioprio: u16,
    pub(super) fd: RawFd,
    /// Also the length of a socket address, or a pointer to that.
    offset: u64,
    address: u64,
    len: u32,
    op_flags: u32,
    pub(super) user_data: u64,
    _unused: u64,
    command: [u64; 2],
}

/// The kernel's `io_uring_cqe`.
#[derive(Clone, Copy)]
pub(in crate::backend) struct Outcome {
    pub(in crate::backend) user_data: u64,
    /// A count or a descriptor, or a negated errno.
    pub(in crate::backend) result: i32,
    pub(in crate::backend) flags: u32,
}

/// What a cancellation aims at.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Any,
    UserData(u64),
}

impl Target {
    pub(super) fn matches(self, submission: &Submission) -> bool {
        match self {
            Self::Any => true,
            Self::UserData(user_data) => submission.user_data == user_data,
        }
    }
}

/// A system call's return value, as the result of a completion.
fn result_of(returned: c_long) -> i32 {
    if returned < 0 {
        -std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
    } else {
        returned as i32
    }
}

impl Submission {
    pub(super) fn of(entry: squeue::Entry) -> Self {
        // SAFETY: both are the kernel's structure, which is 64 bytes of plain data.
        unsafe { std::mem::transmute(entry) }
    }

    pub(super) fn complete(&self, result: i32) -> Outcome {
        Outcome { user_data: self.user_data, result, flags: 0 }
    }

    fn pointer<T>(&self) -> *mut T {
        ptr::with_exposed_provenance_mut(self.address as usize)
    }

    /// What it cancels, if it is a cancellation.
    pub(super) fn cancels(&self) -> Option<Target> {
        let target =
            if self.op_flags & CANCEL_ANY == 0 { Target::UserData(self.address) } else { Target::Any };
        (self.opcode == opcode::AsyncCancel::CODE).then_some(target)
    }
}

/// Submissions for sockets and other descriptors that epoll can watch.
impl Submission {
    /// The events that it waits for.
    pub(super) fn interest(&self) -> u32 {
        match self.opcode {
            opcode::Send::CODE | opcode::SendMsg::CODE | opcode::Connect::CODE => libc::EPOLLOUT as u32,
            opcode::PollAdd::CODE => self.op_flags,
            _ => libc::EPOLLIN as u32,
        }
    }

    /// Whether an attempt before the descriptor is ready would probably be wasted.
    pub(super) fn waits_first(&self) -> bool {
        match self.opcode {
            opcode::Recv::CODE | opcode::RecvMsg::CODE => self.ioprio & POLL_FIRST != 0,
            opcode::PollAdd::CODE | opcode::Read::CODE => true,
            _ => false,
        }
    }

    /// Carries it out without blocking. `None` means that it has to wait for its descriptor.
    pub(super) fn attempt(&self) -> Option<Outcome> {
        let flags = self.op_flags as c_int | libc::MSG_DONTWAIT;
        let len = self.len as usize;

        // SAFETY: each call gets the pointers and lengths that io_uring would have got for the same operation.
        let result = unsafe {
            match self.opcode {
                opcode::Recv::CODE => result_of(libc::recv(self.fd, self.pointer(), len, flags) as c_long),
                opcode::RecvMsg::CODE => result_of(libc::recvmsg(self.fd, self.pointer(), flags) as c_long),
                opcode::Send::CODE => result_of(libc::send(self.fd, self.pointer(), len, flags) as c_long),
                opcode::SendMsg::CODE => result_of(libc::sendmsg(self.fd, self.pointer(), flags) as c_long),
                opcode::Accept::CODE => self.accept(),
                opcode::Connect::CODE => self.connect(),
                opcode::PollAdd::CODE => self.ready_events()?,
                // Only this core reads its eventfd, so the read cannot block once that is ready.
                opcode::Read::CODE => {
                    self.ready_events()?;
                    result_of(libc::read(self.fd, self.pointer(), len) as c_long)
                }
                // The transport takes this answer to a zero-copy send as a reason to copy.
                _ => -libc::EOPNOTSUPP,
            }
        };

        let flags = if result > 0 && self.room() == Some(result as usize) { SOCKET_HAS_MORE } else { 0 };
        (result != -libc::EAGAIN).then_some(Outcome { flags, ..self.complete(result) })
    }

    /// The bytes that a receive has room for. One that fills them has probably left more behind.
    fn room(&self) -> Option<usize> {
        match self.opcode {
            opcode::Recv::CODE => Some(self.len as usize),
            opcode::RecvMsg::CODE => {
                // SAFETY: the address is that of a message, which points to its vector.
                let parts = unsafe {
                    let message = &*self.pointer::<libc::msghdr>();
                    std::slice::from_raw_parts(message.msg_iov, message.msg_iovlen)
                };
                Some(parts.iter().map(|part| part.iov_len).sum())
            }
            _ => None,
        }
    }

    /// epoll's word is not enough, since an event may be left over from a descriptor that had the same number.
    fn ready_events(&self) -> Option<i32> {
        let mut entry = libc::pollfd { fd: self.fd, events: self.interest() as i16, revents: 0 };
        // SAFETY: one live entry, and no wait.
        let ready = unsafe { libc::poll(&raw mut entry, 1, 0) };
        (ready > 0).then_some(entry.revents.into())
    }

    fn set_nonblocking(&self, is_on: bool) {
        let value = c_int::from(is_on);
        // SAFETY: the ioctl reads one live integer. It fails only for a bad descriptor, which the next call reports.
        unsafe { libc::ioctl(self.fd, libc::FIONBIO, &raw const value) };
    }

    /// The listener stays non-blocking, because another core may be accepting from it at the same time.
    fn accept(&self) -> i32 {
        self.set_nonblocking(true);

        let address_len = ptr::with_exposed_provenance_mut(self.offset as usize);
        // SAFETY: the submission points to room for an address, and to the length of that.
        result_of(
            unsafe { libc::accept4(self.fd, self.pointer(), address_len, self.op_flags as c_int) }.into(),
        )
    }

    /// A repeated `connect` tells how the first one has ended.
    fn connect(&self) -> i32 {
        self.set_nonblocking(true);
        // SAFETY: the submission points to an address of this length.
        let result = result_of(
            unsafe { libc::connect(self.fd, self.pointer(), self.offset as libc::socklen_t) }.into(),
        );
        self.set_nonblocking(false);

        match -result {
            libc::EINPROGRESS | libc::EALREADY => -libc::EAGAIN,
            _ => result,
        }
    }
}

/// Submissions for disks.
impl Submission {
    /// Carries it out, for however long the drive takes.
    pub(super) fn run_blocking(&self) -> Outcome {
        loop {
            let result = result_of(self.call_blocking());
            if result != -libc::EINTR {
                return self.complete(result);
            }
        }
    }

    fn call_blocking(&self) -> c_long {
        let fd = self.fd;
        let offset = self.offset as libc::off_t;
        let flags = self.op_flags as c_int;
        let buffer = libc::iovec { iov_base: self.pointer(), iov_len: self.len as usize };
        let parts = self.len as c_int;

        // SAFETY: each call gets the pointers and lengths that io_uring would have got for the same operation.
        unsafe {
            match self.opcode {
                opcode::Read::CODE => libc::preadv2(fd, &raw const buffer, 1, offset, flags) as c_long,
                opcode::Readv::CODE => libc::preadv2(fd, self.pointer(), parts, offset, flags) as c_long,
                // The flags ask for durability.
                opcode::Write::CODE => libc::pwritev2(fd, &raw const buffer, 1, offset, flags) as c_long,
                opcode::Writev::CODE => libc::pwritev2(fd, self.pointer(), parts, offset, flags) as c_long,
                opcode::Fsync::CODE => libc::fdatasync(fd).into(),
                // This operation has its mode in `len`, and its length in `address`.
                opcode::Fallocate::CODE => {
                    libc::fallocate(fd, self.len as c_int, offset, self.address as libc::off_t).into()
                }
                // A discard is the only command that disks get.
                opcode::UringCmd16::CODE => {
                    let range = [self.address, self.command[0]];
                    libc::ioctl(fd, BLKDISCARD, range.as_ptr()).into()
                }
                opcode::Timeout::CODE => libc::nanosleep(self.pointer(), ptr::null_mut()).into(),
                _ => {
                    *libc::__errno_location() = libc::EOPNOTSUPP;
                    -1
                }
            }
        }
    }
}
