//! The operations of a mount, each with a system call that makes the kernel send it.

use super::steps::Mark::{self, Grows, Keeps, Setup};
use rustix::fs::{self as sys, FallocateFlags, FileType, FlockOperation, Mode, SeekFrom, XattrFlags};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use testbed_system::pattern;

const FILE_BYTES: u64 = 256 << 10;
const BLOCK: [u8; 4096] = [1; 4096];

pub struct MountStep {
    pub mark: Mark,
    /// The FUSE operations that it causes, between spaces.
    pub operations: &'static str,
    /// It gets the mount's root.
    pub run: fn(&Path) -> io::Result<()>,
}

const fn step(mark: Mark, operations: &'static str, run: fn(&Path) -> io::Result<()>) -> MountStep {
    MountStep { mark, operations, run }
}

fn open(root: &Path, name: &str) -> io::Result<File> {
    File::options().read(true).write(true).open(root.join(name))
}

fn write_at(file: File, offset: u64) -> io::Result<()> {
    file.write_all_at(&BLOCK, offset)?;
    file.sync_all()
}

fn create_files(root: &Path) -> io::Result<()> {
    for name in ["kept", "goes", "shrinks", "holes", "moves", "replaces", "replaced", "open"] {
        fs::write(root.join(name), pattern(1, FILE_BYTES as usize))?;
    }
    for name in ["dir", "unused"] {
        fs::create_dir(root.join(name))?;
    }
    symlink("kept", root.join("symlink"))?;
    Ok(sys::setxattr(root.join("kept"), "user.old", b"1", XattrFlags::empty())?)
}

/// Waits for a lock until a timer's signal ends the wait.
fn interrupt(root: &Path) -> io::Result<()> {
    let holder = open(root, "kept")?;
    sys::flock(&holder, FlockOperation::LockExclusive)?;

    let waiter = Command::new("flock").args(["--wait", "0.2"]).arg(root.join("kept")).arg("true").status()?;
    if waiter.code() == Some(1) { Ok(()) } else { Err(io::Error::other(waiter.to_string())) }
}

fn test_lock(root: &Path) -> io::Result<()> {
    use rustix::process::{Flock, FlockType, fcntl_getlk};

    fcntl_getlk(open(root, "kept")?, &Flock::from(FlockType::WriteLock))?;
    Ok(())
}

fn copy_range(root: &Path) -> io::Result<()> {
    let target = open(root, "holes")?;
    let mut offset = 4 * FILE_BYTES;

    sys::copy_file_range(open(root, "kept")?, None, &target, Some(&mut offset), BLOCK.len())?;
    target.sync_all()
}

fn remove_while_open(root: &Path) -> io::Result<()> {
    let file = open(root, "open")?;
    fs::remove_file(root.join("open"))?;
    file.read_exact_at(&mut [0; 8], 0)
}

pub const STEPS: &[MountStep] = &[
    step(Setup, "create", create_files),
    step(Keeps, "statfs", |root| Ok(sys::statvfs(root).map(drop)?)),
    step(Keeps, "lookup getattr", |root| fs::metadata(root.join("kept")).map(drop)),
    step(Keeps, "readdir readdirplus", |root| fs::read_dir(root)?.try_for_each(|entry| entry.map(drop))),
    step(Keeps, "readlink", |root| fs::read_link(root.join("symlink")).map(drop)),
    step(Keeps, "open read flush release", |root| fs::read(root.join("kept")).map(drop)),
    step(Keeps, "lseek", |root| Ok(sys::seek(open(root, "kept")?, SeekFrom::Hole(0)).map(drop)?)),
    step(Keeps, "getxattr", |root| Ok(sys::getxattr(root.join("kept"), "user.old", &mut [0; 8]).map(drop)?)),
    step(Keeps, "listxattr", |root| Ok(sys::listxattr(root.join("kept"), &mut [0; 64]).map(drop)?)),
    step(Keeps, "getlk", test_lock),
    step(Keeps, "setlk", |root| Ok(sys::fcntl_lock(open(root, "kept")?, FlockOperation::LockExclusive)?)),
    step(Keeps, "flock interrupt", interrupt),
    step(Keeps, "write fsync", |root| write_at(open(root, "kept")?, 0)),
    step(Keeps, "fsyncdir", |root| sys::fsync(File::options().read(true).open(root)?).map_err(Into::into)),
    step(Keeps, "setattr", |root| fs::set_permissions(root.join("kept"), Permissions::from_mode(0o600))),
    step(Keeps, "setattr", |root| open(root, "kept")?.set_modified(std::time::UNIX_EPOCH)),
    step(Keeps, "setattr", |root| open(root, "shrinks")?.set_len(100)),
    step(Keeps, "rename", |root| fs::rename(root.join("moves"), root.join("has a longer name"))),
    step(Keeps, "rename", |root| fs::rename(root.join("has a longer name"), root.join("dir/moved"))),
    step(Keeps, "rename", |root| fs::rename(root.join("replaces"), root.join("replaced"))),
    step(Keeps, "fallocate", |root| {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(sys::fallocate(open(root, "holes")?, punch, 100, FILE_BYTES / 2)?)
    }),
    step(Grows, "create", |root| fs::write(root.join("new"), BLOCK)),
    step(Grows, "write", |root| write_at(open(root, "kept")?, 2 * FILE_BYTES)),
    step(Grows, "copy_file_range", copy_range),
    step(Grows, "fallocate", |root| {
        Ok(sys::fallocate(open(root, "kept")?, FallocateFlags::empty(), 0, 8 * FILE_BYTES)?)
    }),
    step(Grows, "setattr", |root| std::os::unix::fs::chown(root.join("kept"), Some(7), None)),
    step(Grows, "mkdir", |root| fs::create_dir(root.join("new directory"))),
    step(Grows, "mknod", |root| {
        Ok(sys::mknodat(sys::CWD, root.join("fifo"), FileType::Fifo, Mode::RUSR, 0)?)
    }),
    step(Grows, "symlink", |root| symlink("kept", root.join("new symlink"))),
    step(Grows, "link", |root| fs::hard_link(root.join("kept"), root.join("link"))),
    step(Grows, "setxattr", |root| {
        Ok(sys::setxattr(root.join("kept"), "user.new", b"1", XattrFlags::empty())?)
    }),
    step(Keeps, "removexattr", |root| Ok(sys::removexattr(root.join("kept"), "user.old")?)),
    step(Keeps, "unlink forget", |root| fs::remove_file(root.join("goes"))),
    step(Keeps, "unlink", remove_while_open),
    step(Keeps, "rmdir", |root| fs::remove_dir(root.join("unused"))),
];
