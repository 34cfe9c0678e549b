//! The system calls that change the mount table.

use std::ffi::{CStr, CString, c_long, c_uint, c_ulong};
use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

fn c_path(path: &Path) -> Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

fn check(result: impl Into<c_long>) -> Result<c_long> {
    let result = result.into();
    if result < 0 { Err(Error::last_os_error()) } else { Ok(result) }
}

pub fn mount(path: &Path, fs_type: &CStr, flags: c_ulong) -> Result<()> {
    let path = c_path(path)?;
    // SAFETY: the strings end with a zero byte, and outlive the call.
    check(unsafe {
        libc::mount(c"none".as_ptr(), path.as_ptr(), fs_type.as_ptr(), flags, std::ptr::null())
    })?;
    Ok(())
}

pub fn umount(path: &Path, flags: i32) -> Result<()> {
    let path = c_path(path)?;
    // SAFETY: the path ends with a zero byte, and outlives the call.
    check(unsafe { libc::umount2(path.as_ptr(), libc::UMOUNT_NOFOLLOW | flags) }).map(drop)
}

/// A copy of a mount that is attached nowhere.
pub fn clone_mount(path: &Path, at_flags: i32) -> Result<OwnedFd> {
    let path = c_path(path)?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | at_flags.cast_unsigned();
    // SAFETY: the path ends with a zero byte, and the new descriptor has no other owner.
    unsafe {
        let fd = check(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags))?;
        Ok(OwnedFd::from_raw_fd(fd as RawFd))
    }
}

pub fn move_mount(mount: &OwnedFd, to: &Path, flags: c_uint) -> Result<()> {
    let to = c_path(to)?;
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | flags;
    // SAFETY: the strings end with a zero byte, and outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            to.as_ptr(),
            flags,
        )
    };
    check(result).map(drop)
}

/// Runs `work` on a thread with a copy of the mount table, whose changes nobody else sees. This needs `CAP_SYS_ADMIN`.
pub fn in_private_namespace<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let enter_and_work = || {
        // SAFETY: this flag affects neither memory nor descriptors.
        check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
        mount(Path::new("/"), c"", libc::MS_REC | libc::MS_PRIVATE)?;
        work()
    };
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().name("namespace".into()).spawn_scoped(scope, enter_and_work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
