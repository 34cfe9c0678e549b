//! What a mount knows under its leases, as a state machine. It checks no permissions, since the kernel has.
//!
//! The invariants:
//!
//! - A file is here only while its lease has not been recalled. The leader bounds those.
//! - Its contents are those of its `ctime`. So answers may be learned in another order than they were given.
//! - The cache learns the answer to each of the mount's changes, or is reset.

mod contents;
mod tombstones;

use self::contents::Contents;
use self::tombstones::Tombstones;
use files_protocol::{
    Answer, Attr, Body, ChangeStamp, ENTRIES_MAX, Error, FileKind, Grant, Handle, Inode, NAME_BYTES_MAX, Op,
    RenameMode, Reply, SNAPSHOTS, Time,
};
use reactor::Mono;
use std::collections::BTreeMap;

/// All contents are dropped when this much has been added.
const CONTENTS_BYTES_MAX: usize = 64 << 20;

struct CachedFile {
    attr: Attr,
    grant: Grant,
    contents: Contents,
}

/// The state of the cache when a call left for the leader.
#[derive(Clone, Copy, Debug)]
pub struct CacheMiss {
    handle: Handle,
    epoch: u64,
    ctime: Option<Time>,
}

/// The cache cannot tell what a change has done. The mount has to give up its leases.
#[derive(Clone, Copy, Debug)]
pub struct OutOfStep;

#[derive(Default)]
pub struct Cache {
    /// `None` while the mount is not subscribed.
    valid_until: Option<Mono>,
    tombstones: Tombstones,
    files: BTreeMap<Inode, CachedFile>,
    contents_bytes: usize,
}

/// Whether the leader answers for a name by the directory's entries alone.
fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX && !matches!(name, b"" | b"." | b".." | SNAPSHOTS)
}

fn is_memoized(op: &Op) -> bool {
    matches!(op, Op::ReadLink | Op::GetXattr { .. } | Op::ListXattrs | Op::Seek { .. })
}

impl Cache {
    /// Starts afresh: with the term of a new subscription, or without leases.
    pub fn reset(&mut self, valid_until: Option<Mono>) {
        self.tombstones.end_all_leases();
        *self = Self { valid_until, tombstones: std::mem::take(&mut self.tombstones), ..Self::default() };
    }

    /// Takes the answer to `Op::AwaitRecalls`.
    pub fn renew(&mut self, valid_until: Mono, recalled: &[Inode]) {
        self.valid_until = self.valid_until.map(|earlier| earlier.max(valid_until));
        for inode in recalled {
            self.files.remove(inode);
            self.tombstones.end_lease(*inode);
        }
    }

    /// The space for buffers ends when the file is closed.
    pub fn end_space_grant(&mut self, handle: Handle) {
        if let Some(file) = self.files.get_mut(&handle.inode) {
            file.grant.space_bytes = 0;
        }
    }

    /// When the leases end, unless they are renewed.
    pub fn valid_until(&self) -> Mono {
        self.valid_until.unwrap_or_default()
    }

    fn file(&self, handle: Handle) -> Option<&CachedFile> {
        self.files.get(&handle.inode).filter(|_| handle.snapshot.is_none())
    }

    fn leased(&self, handle: Handle, now: Mono) -> Option<&CachedFile> {
        self.file(handle).filter(|_| now < self.valid_until())
    }

    /// A file's attributes and lease, if it has one.
    pub fn lease(&self, handle: Handle, now: Mono) -> Option<(Attr, Grant)> {
        self.leased(handle, now).map(|file| (file.attr, file.grant))
    }

    /// What a name leads to, if that is known.
    pub fn find(&self, directory: Handle, name: &[u8], now: Mono) -> Option<Option<Inode>> {
        self.leased(directory, now).filter(|_| is_ordinary(name))?.contents.find(name)
    }

    /// The answer that the leader would give, if it is known.
    pub fn answer(&self, handle: Handle, op: &Op, now: Mono) -> Option<Answer> {
        let file = self.leased(handle, now)?;
        let reply = |body| Reply::new(file.attr, body);
        let attr_of = |inode| self.files.get(&inode).map(|child| child.attr);

        Some(match op {
            Op::GetAttr => Ok(reply(Body::None)),
            Op::Lookup { name } => match self.find(handle, name, now)? {
                Some(inode) => Ok(Reply { child: Some(attr_of(inode)?), ..reply(Body::None) }),
                None => Err(Error::NotFound),
            },
            Op::List { cookie, limit } => {
                let (body, parent) =
                    file.contents.list(*cookie, (*limit).clamp(1, ENTRIES_MAX) as usize, attr_of)?;
                Ok(Reply { child: parent, ..reply(body) })
            }
            Op::GetXattr { .. } if file.grant.lacks_xattrs => Err(Error::NoAttribute),
            Op::ListXattrs if file.grant.lacks_xattrs => Ok(reply(Body::Bytes(Vec::new()))),
            _ => file.contents.memo(op)?.map(reply),
        })
    }

    /// This precedes a call to the leader, and goes to `learn` with the answer.
    pub fn miss(&self, handle: Handle) -> CacheMiss {
        CacheMiss {
            handle,
            epoch: self.tombstones.epoch(),
            ctime: self.file(handle).map(|file| file.attr.ctime),
        }
    }

    /// Learns from an answer, and takes the grants out of it.
    pub fn learn(&mut self, miss: CacheMiss, op: &Op, answer: &mut Answer) -> Result<(), OutOfStep> {
        if miss.handle.snapshot.is_some() || !op.uses_leases() {
            return Ok(());
        }
        if self.contents_bytes > CONTENTS_BYTES_MAX {
            self.files.values_mut().for_each(|file| file.contents = Contents::default());
            self.contents_bytes = 0;
        }

        let reply = match answer {
            Ok(reply) => reply,
            Err(error) => {
                self.learn_refusal(miss, op, *error);
                return Ok(());
            }
        };
        self.learn_attrs(miss, reply);
        self.learn_contents(op, reply);

        let hides_files =
            matches!(op, Op::Remove { .. } | Op::Rename { .. }) && !matches!(reply.body, Body::Changed(_));
        if hides_files && self.valid_until.is_some() { Err(OutOfStep) } else { Ok(()) }
    }

    fn learn_refusal(&mut self, miss: CacheMiss, op: &Op, error: Error) {
        // A part of these may have been made all the same.
        if matches!(op, Op::Write { .. } | Op::SetAttr { .. } | Op::Punch { .. }) {
            self.files.remove(&miss.handle.inode);
            self.tombstones.end_lease(miss.handle.inode);
        }

        // A refusal has no attributes, so it counts only if the file has stayed as it was.
        let Some(ctime) = miss.ctime else { return };
        self.update(miss.handle.inode, ctime, |contents| match (op, error) {
            (Op::Lookup { name }, Error::NotFound) => contents.set_name(name, None),
            (_, Error::NoAttribute | Error::PastTheEnd) if is_memoized(op) => {
                contents.add_memo(op, Err(error))
            }
            _ => 0,
        });
    }

    fn learn_attrs(&mut self, miss: CacheMiss, reply: &mut Reply) {
        let subject = (reply.before, reply.attr);
        let changed = [Some(subject), reply.target];

        for attr in reply.attrs_mut().filter(|attr| attr.handle.snapshot.is_none()) {
            let inode = attr.handle.inode;
            let before = changed.iter().flatten().find(|(_, other)| other.handle.inode == inode);

            match Grant::detach(attr) {
                Some(grant) => self.learn_attr(miss, *attr, grant, before.and_then(|(before, _)| *before)),
                None if self.files.remove(&inode).is_some() => self.tombstones.end_lease(inode),
                None => self.tombstones.note_version(attr),
            }
        }
    }

    fn learn_attr(&mut self, miss: CacheMiss, attr: Attr, grant: Grant, before: Option<ChangeStamp>) {
        let Some(file) = self.files.get_mut(&attr.handle.inode) else {
            if self.tombstones.admit(&attr, miss.epoch) && self.valid_until.is_some() {
                self.files
                    .insert(attr.handle.inode, CachedFile { attr, grant, contents: Contents::default() });
            } else {
                self.tombstones.note_version(&attr);
            }
            return;
        };
        if attr.ctime <= file.attr.ctime {
            return;
        }

        if before.is_some_and(|before| before.ctime == file.attr.ctime) {
            file.contents.keep_only_names();
        } else {
            file.contents = Contents::default();
        }
        file.attr = attr;
        file.grant = grant;
    }

    fn learn_contents(&mut self, op: &Op, reply: &Reply) {
        let child = reply.child.map(|child| child.handle.inode);
        self.update(reply.attr.handle.inode, reply.attr.ctime, |contents| match (op, &reply.body) {
            (Op::Lookup { name } | Op::Link { name, .. } | Op::Remove { name, .. }, _) => {
                contents.set_name(name, child)
            }
            (Op::Create(create), _) => contents.set_name(&create.name, child),
            (Op::List { cookie, .. }, Body::Entries { entries, is_end }) => {
                contents.add_entries(*cookie, entries, *is_end, reply.child)
            }
            _ if is_memoized(op) => contents.add_memo(op, Ok(reply.body.clone())),
            _ => 0,
        });

        match (op, reply.child) {
            (Op::Create(_), Some(child)) if child.kind == FileKind::Directory => {
                self.update(child.handle.inode, child.ctime, |contents| {
                    contents.has_all_names = true;
                    0
                });
            }
            (Op::Rename { name, to_name, mode, .. }, _) => self.learn_rename(name, to_name, *mode, reply),
            _ => {}
        }
    }

    fn learn_rename(&mut self, name: &[u8], to_name: &[u8], mode: RenameMode, reply: &Reply) {
        let (Body::Changed(change), Some((_, target))) = (&reply.body, reply.target) else { return };

        // If just one of the files still has a name, that is the one which was moved.
        let mut named = change.others.iter().filter(|attr| attr.links > 0).map(|attr| attr.handle.inode);
        let moved = named.next().filter(|_| named.next().is_none() && mode != RenameMode::Exchange);

        for (directory, name, inode) in [(reply.attr, name, None), (target, to_name, moved)] {
            self.update(directory.handle.inode, directory.ctime, |contents| {
                if moved.is_some() {
                    return contents.set_name(name, inode);
                }
                contents.forget_name(name);
                0
            });
        }
    }

    /// Changes a file's contents if they are of this `ctime`. `change` returns the bytes that it has added.
    fn update(&mut self, inode: Inode, ctime: Time, change: impl FnOnce(&mut Contents) -> usize) {
        if let Some(file) = self.files.get_mut(&inode).filter(|file| file.attr.ctime == ctime) {
            self.contents_bytes += change(&mut file.contents);
        }
    }
}
