//! Replies to the kernel. Each function here wraps one of `fuser`'s reply objects into a callback for a request's result.

use crate::convert::{NodeIds, OFFSET_MAX};
use files_gateway::mount::{DirEntry, Lookup, OpenedEntry, TimedAttr};
use files_protocol::{Body, Lock, LockKind, NAME_BYTES_MAX};
use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, LockType, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek,
    ReplyStatfs, ReplyWrite, ReplyXattr,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Inode numbers are not reused while a mount lasts.
const GENERATION: Generation = Generation(0);
/// The unit of `statfs`.
const BLOCK_BYTES: u32 = 4096;

pub type FuseResult<T> = Result<T, Errno>;

pub fn empty<T>(reply: ReplyEmpty) -> impl FnOnce(FuseResult<T>) + Send {
    move |result| match result {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

pub fn written(reply: ReplyWrite) -> impl FnOnce(FuseResult<u32>) + Send {
    move |result| match result {
        Ok(len) => reply.written(len),
        Err(error) => reply.error(error),
    }
}

pub fn copied(reply: ReplyCopyFileRange) -> impl FnOnce(FuseResult<u32>) + Send {
    move |result| match result {
        Ok(len) => reply.copied(len.into()),
        Err(error) => reply.error(error),
    }
}

pub fn entry(reply: ReplyEntry, nodes: NodeIds) -> impl FnOnce(FuseResult<TimedAttr>) + Send {
    move |result| match result {
        Ok(file) => {
            reply.entry_with_ttls(&file.attr_timeout, &file.name_timeout, &nodes.stat(&file.attr), GENERATION)
        }
        Err(error) => reply.error(error),
    }
}

pub fn lookup(reply: ReplyEntry, nodes: NodeIds) -> impl FnOnce(FuseResult<Lookup>) + Send {
    move |result| match result {
        Ok(Lookup::Found(file)) => entry(reply, nodes)(Ok(file)),
        Ok(Lookup::Missing { directory, name_timeout }) => {
            // The node 0 makes an entry stand for a missing name, whatever its other attributes.
            let attr = FileAttr { ino: INodeNo(0), ..nodes.stat(&directory) };
            reply.entry_with_ttls(&Duration::ZERO, &name_timeout, &attr, GENERATION);
        }
        Err(error) => reply.error(error),
    }
}

pub fn attr(reply: ReplyAttr, nodes: NodeIds) -> impl FnOnce(FuseResult<TimedAttr>) + Send {
    move |result| match result {
        Ok(file) => reply.attr(&file.attr_timeout, &nodes.stat(&file.attr)),
        Err(error) => reply.error(error),
    }
}

pub fn created(
    reply: ReplyCreate,
    nodes: NodeIds,
    flags: FopenFlags,
) -> impl FnOnce(FuseResult<OpenedEntry>) + Send {
    move |result| match result {
        Ok(entry) => reply.created(
            &Duration::ZERO,
            &nodes.stat(&entry.attr),
            GENERATION,
            FileHandle(entry.fh.0),
            flags,
        ),
        Err(error) => reply.error(error),
    }
}

/// With a `buffer_size` of zero, the caller wants to know which size it needs.
pub fn xattr(reply: ReplyXattr, buffer_size: u32) -> impl FnOnce(FuseResult<Vec<u8>>) + Send {
    move |result| match result {
        Ok(bytes) if buffer_size == 0 => reply.size(bytes.len() as u32),
        Ok(bytes) if bytes.len() > buffer_size as usize => reply.error(Errno::ERANGE),
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(error),
    }
}

pub fn directory(mut reply: ReplyDirectory, nodes: NodeIds) -> impl FnOnce(FuseResult<Vec<DirEntry>>) + Send {
    move |result| match result {
        Ok(entries) => {
            for DirEntry { cookie, name, file } in entries {
                let attr = nodes.stat(&file.attr);
                let is_full = reply.add(attr.ino, cookie, attr.kind, OsStr::from_bytes(&name));
                reactor::invariant::holds(!is_full);
            }
            reply.ok();
        }
        Err(error) => reply.error(error),
    }
}

pub fn directory_plus(
    mut reply: ReplyDirectoryPlus,
    nodes: NodeIds,
) -> impl FnOnce(FuseResult<Vec<DirEntry>>) + Send {
    move |result| match result {
        Ok(entries) => {
            for DirEntry { cookie, name, file: TimedAttr { attr, attr_timeout, name_timeout } } in entries {
                let attr = nodes.stat(&attr);
                let name = OsStr::from_bytes(&name);
                let is_full =
                    reply.add_with_ttls(cookie, name, &attr_timeout, &name_timeout, &attr, GENERATION);
                reactor::invariant::holds(!is_full);
            }
            reply.ok();
        }
        Err(error) => reply.error(error),
    }
}

pub fn statfs(reply: ReplyStatfs) -> impl FnOnce(FuseResult<Body>) + Send {
    move |result| match result {
        Ok(Body::Space(space)) => {
            let used = space.used_bytes.div_ceil(BLOCK_BYTES.into());
            let free = space.free_bytes / u64::from(BLOCK_BYTES);
            let files = space.files.saturating_add(space.free_files);
            reply.statfs(
                used + free,
                free,
                free,
                files,
                space.free_files,
                BLOCK_BYTES,
                NAME_BYTES_MAX as u32,
                BLOCK_BYTES,
            );
        }
        Ok(_) => reply.error(Errno::EIO),
        Err(error) => reply.error(error),
    }
}

/// Reports the conflicting lock, or that the tested range from `first` to `last` is free.
pub fn conflict(reply: ReplyLock, first: u64, last: u64) -> impl FnOnce(FuseResult<Option<Lock>>) + Send {
    move |result| match result {
        Ok(Some(lock)) => {
            let kind = if lock.kind == LockKind::Read { LockType::Read } else { LockType::Write };
            reply.locked(lock.first.min(OFFSET_MAX), lock.last.min(OFFSET_MAX), kind, lock.pid);
        }
        Ok(None) => reply.locked(first, last, LockType::Unlock, 0),
        Err(error) => reply.error(error),
    }
}

pub fn offset(reply: ReplyLseek) -> impl FnOnce(FuseResult<Body>) + Send {
    move |result| match result {
        Ok(Body::Offset(offset)) => reply.offset(offset),
        Ok(_) => reply.error(Errno::EIO),
        Err(error) => reply.error(error),
    }
}
