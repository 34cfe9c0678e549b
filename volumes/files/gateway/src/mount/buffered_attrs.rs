//! Programs that copy or unpack set a file's times, owner and mode between its last write and its `close`. With write-back those
//! become one request behind the data, and the program continues while that is written.

use super::buffers::{BufferedAttr, FileBuffer};
use super::client::MountClient;
use super::env::MountEnv;
use super::write_back::FlushScope;
use files_protocol::{AclKind, Attr, AttrChanges, ExtendedMode, Handle, Op, SetTime, Time};
use std::rc::Rc;

const BLOCK_BYTES: u64 = 4096;

/// The state before the first change, which has to set the `mtime`: that of the writes is not known yet.
fn behind_runs(buffer: &FileBuffer, attr: Attr, first: &AttrChanges) -> Option<BufferedAttr> {
    let size = buffer.size_after(attr.size).filter(|_| first.mtime.is_some())?;
    let used_bytes = attr.used_bytes + (size - attr.size).next_multiple_of(BLOCK_BYTES);
    Some(BufferedAttr {
        changes: AttrChanges::default(),
        expected: Attr { size, used_bytes, ..attr },
        is_in_flight: false,
    })
}

/// `None` if the result would depend on the leader's clock, quotas or ACLs.
fn merged(mut buffered: BufferedAttr, new: &AttrChanges) -> Option<BufferedAttr> {
    let BufferedAttr { changes, expected, .. } = &mut buffered;
    let keeps_owner =
        new.uid.is_none_or(|uid| uid == expected.uid) && new.gid.is_none_or(|gid| gid == expected.gid);
    if !keeps_owner || new.size.is_some() || ExtendedMode(expected.mode).has_acl(AclKind::Access) {
        return None;
    }

    let resolve = |new: Option<SetTime>, old: Time| match new {
        Some(SetTime::Now) => None,
        Some(SetTime::At(time)) => Some(time),
        None => Some(old),
    };
    expected.atime = resolve(new.atime, expected.atime)?;
    expected.mtime = resolve(new.mtime, expected.mtime)?;
    expected.mode = new.mode.unwrap_or(expected.mode);
    expected.ctime = Time(expected.ctime.0.saturating_add(1));

    changes.atime = new.atime.or(changes.atime);
    changes.mtime = new.mtime.or(changes.mtime);
    changes.mode = new.mode.or(changes.mode);
    Some(buffered)
}

impl<E: MountEnv> MountClient<E> {
    /// Answers a request about attributes from a file's buffer, or returns `None` if that has to be flushed.
    pub fn answer_from_buffer(self: &Rc<Self>, file: Handle, op: &Op) -> Option<Attr> {
        let buffer = self.buffers.borrow().get(file)?;
        let (attr, grant) = self.cache.borrow().lease(file, self.env.now())?;
        let earlier = buffer.attr.get();

        // The kernel's pages are prepared only for attributes from the leader.
        if !grant.is_exclusive
            || self.opens_of(file).is_readable
            || earlier.is_some_and(|earlier| earlier.is_in_flight)
        {
            return None;
        }

        let buffered = match op {
            Op::GetAttr => earlier?,
            Op::SetAttr { changes, ctime: None } => {
                merged(earlier.or_else(|| behind_runs(&buffer, attr, changes))?, changes)?
            }
            _ => return None,
        };
        if buffer.attr.replace(Some(buffered)).is_none() {
            self.start_flush(file, FlushScope::Runs);
        }

        // Changes of names flush nothing.
        Some(Attr { links: attr.links, ..buffered.expected })
    }
}
