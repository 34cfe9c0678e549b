//! The kernel's listings of directories.

use super::env::MountEnv;
use super::errno::{Errno, KernelResult, errno};
use super::request::{RequestContext, TimedAttr};
use files_protocol::{Body, ENTRIES_MAX, Entry, Op};

const DOT_COOKIE: u64 = 1;
const DOT_DOT_COOKIE: u64 = 2;
// The sizes of `fuse_dirent` and `fuse_direntplus` without a name, and the alignment of both.
const DIRENT_BYTES: usize = 24;
const DIRENT_PLUS_BYTES: usize = 152;
const DIRENT_ALIGNMENT: usize = 8;

pub struct DirEntry {
    /// The offset at which a listing continues after this entry.
    pub cookie: u64,
    pub name: Vec<u8>,
    pub file: TimedAttr,
}

impl<E: MountEnv> RequestContext<E> {
    pub async fn readdir(&self, cookie: u64, buffer_bytes: usize) -> KernelResult<Vec<DirEntry>> {
        let entries = self.list(cookie, buffer_bytes, DIRENT_BYTES).await?;
        let convert =
            |Entry { cookie, name, attr }| DirEntry { cookie, name, file: self.without_timeouts(&attr) };
        Ok(entries.into_iter().map(convert).collect())
    }

    /// Each entry but `.` and `..` counts as a lookup, so all must go to the kernel.
    pub async fn readdir_plus(&self, cookie: u64, buffer_bytes: usize) -> KernelResult<Vec<DirEntry>> {
        let mut entries = self.list(cookie, buffer_bytes, DIRENT_PLUS_BYTES).await?;
        for entry in entries.iter_mut().filter(|entry| entry.cookie > DOT_DOT_COOKIE) {
            entry.attr = self.prepare_entry(entry.attr).await?;
        }

        let register = |Entry { cookie, name, attr }| {
            let file = if cookie > DOT_DOT_COOKIE {
                self.register_entry(&name, &attr)
            } else {
                self.without_timeouts(&attr)
            };
            DirEntry { cookie, name, file }
        };
        Ok(entries.into_iter().map(register).collect())
    }

    /// The entries after a cookie that fit into a buffer, preceded by `.` and `..` where they are due.
    async fn list(&self, cookie: u64, buffer_bytes: usize, header_bytes: usize) -> KernelResult<Vec<Entry>> {
        let limit = (buffer_bytes / (header_bytes + DIRENT_ALIGNMENT)).clamp(1, ENTRIES_MAX as usize) as u32;
        let reply = self.call(Op::List { cookie, limit }).await.map_err(errno)?;
        let Body::Entries { entries, .. } = reply.body else { return Err(Errno::IO) };

        let parent = reply.child.unwrap_or(reply.attr);
        let dots = [
            Entry { cookie: DOT_COOKIE, name: b".".to_vec(), attr: reply.attr },
            Entry { cookie: DOT_DOT_COOKIE, name: b"..".to_vec(), attr: parent },
        ];

        let mut used_bytes = 0;
        let fits = |entry: &Entry| {
            used_bytes += (header_bytes + entry.name.len()).next_multiple_of(DIRENT_ALIGNMENT);
            used_bytes <= buffer_bytes
        };
        Ok(dots.into_iter().filter(|dot| dot.cookie > cookie).chain(entries).take_while(fits).collect())
    }
}
