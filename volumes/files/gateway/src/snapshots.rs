//! The directory `.snapshots`, which the gateway synthesises from the metadata, and the routing of calls into snapshots.

use crate::Gateway;
use crate::images::RETRY_DELAY_MS;
use crate::protocol::volume_of;
use crate::snapshot_reader::{ReaderStatus, ReaderTicket};
use client::AdminDone;
use files_protocol::{
    AclKind, Answer, Attr, Body, Credentials, ENTRIES_MAX, Entry, Error, ExtendedMode, Files, Handle, Inode,
    Op, Reply, SNAPSHOTS, Time,
};
use placement::layers::{self, Snapshot};
use volume_client::VolumeRef;
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

/// All lower cookies stand for the start of a listing.
const FIRST_COOKIE: u64 = 3;
/// How often a call checks whether its snapshot's reader has started.
const READER_POLL_MS: u64 = 5;
/// How often it checks whether its snapshot has left the queue.
const QUEUE_POLL_MS: u64 = 25;
const NS_PER_MS: i64 = 1_000_000;

// The bits of `Body::Access`, named as in access(2).
const R_OK: u8 = 4;
const X_OK: u8 = 1;
const READ_ONLY_MODE: u32 = 0o555;
const GROUP_BITS: u32 = 0o070;

fn creation_time(snapshot: &Snapshot) -> Time {
    Time((snapshot.created_ms as i64).saturating_mul(NS_PER_MS))
}

/// The contents of `.snapshots`. The directory has the owner and the permissions of the file system's root.
struct SnapshotDirectory {
    handle: Handle,
    root: Attr,
    snapshots: Vec<Snapshot>,
}

impl SnapshotDirectory {
    fn attr(&self) -> Attr {
        let mtime = self.mtime();
        let mode = ExtendedMode(self.root.mode).with_acl(AclKind::Default, false);
        // A kernel ignores an ACL whose mask is empty, so the mask of one has to stay.
        let kept = if mode.has_acl(AclKind::Access) { READ_ONLY_MODE | GROUP_BITS } else { READ_ONLY_MODE };
        Attr {
            handle: Handle { generation: 0, ..self.handle },
            links: 2 + self.snapshots.len() as u32,
            mode: mode.with_mode(mode.full() & kept, mode.withheld()).0,
            mtime,
            ctime: mtime,
            ..self.root
        }
    }

    /// The time of the newest snapshot, plus a hash of the list below the millisecond. So clients also notice removals and renames.
    fn mtime(&self) -> Time {
        let mut hash = 0;
        for snapshot in &self.snapshots {
            hash = wire::block_crc(format!("{hash} {} {}", snapshot.created_ms, snapshot.name).as_bytes());
        }

        let newest = self.snapshots.iter().map(creation_time).max().unwrap_or(Time(0));
        Time(newest.0.saturating_add(i64::from(hash) % NS_PER_MS))
    }

    fn root_of(&self, snapshot: &Snapshot) -> Handle {
        Handle { snapshot: Some(snapshot.lineage.layer), ..Handle::root(self.handle.image) }
    }

    fn lookup(&self, name: &[u8]) -> Option<Handle> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.name.as_bytes() == name)?;
        Some(self.root_of(snapshot))
    }

    /// A listing opens no snapshot: its entries have the attributes of the live root, with their own time.
    fn list(&self, after_cookie: u64, limit: u32) -> Body {
        let limit = limit.clamp(1, ENTRIES_MAX) as usize;

        let mut entries = Vec::new();
        for snapshot in &self.snapshots {
            let cookie = FIRST_COOKIE + u64::from(snapshot.lineage.layer.0);
            if cookie <= after_cookie {
                continue;
            }
            if entries.len() == limit {
                return Body::Entries { entries, is_end: false };
            }

            let created = creation_time(snapshot);
            let attr = Attr { handle: self.root_of(snapshot), mtime: created, ctime: created, ..self.root };
            entries.push(Entry { cookie, name: snapshot.name.clone().into(), attr });
        }
        Body::Entries { entries, is_end: true }
    }
}

/// Whether a call looks up `.snapshots`: by its name in the live root, or as the parent of a snapshot's root.
fn is_lookup_of_directory(handle: Handle, op: &Op) -> bool {
    let Op::Lookup { name } = op else { return false };
    let directory_name = if handle.snapshot.is_some() { b".." } else { SNAPSHOTS };
    handle.inode == Inode::ROOT && name == directory_name
}

impl Gateway {
    /// Sends a call to whoever answers for its file: the leader, a snapshot's reader, or the gateway itself.
    pub(crate) async fn route_call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        if is_lookup_of_directory(handle, &op) {
            self.look_up_directory(credentials, handle).await
        } else if handle.snapshot.is_some() {
            self.call_snapshot(credentials, handle, op).await
        } else if handle.inode == Inode::SNAPSHOTS {
            self.call_directory(credentials, handle, op).await
        } else {
            self.forward(credentials, handle, op).await
        }
    }

    async fn look_up_directory(&self, credentials: &Credentials, root: Handle) -> Answer {
        let root_reply = match root.snapshot {
            Some(_) => self.call_snapshot(credentials, root, Op::GetAttr).await?,
            None => self.forward(credentials, root, Op::GetAttr).await?,
        };

        let directory = Handle { inode: Inode::SNAPSHOTS, ..Handle::root(root.image) };
        let directory_reply = self.call_directory(credentials, directory, Op::GetAttr).await?;
        Ok(Reply { child: Some(directory_reply.attr), ..root_reply })
    }

    async fn call_snapshot(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        let snapshot = volume_of(handle);
        let mut ticket = self.take_ticket(snapshot).await?;
        loop {
            if self.state().is_suspended(snapshot) {
                return Err(Error::Denied);
            }

            let status = self.state().poll_reader(snapshot, &ticket)?;
            match status {
                ReaderStatus::Ready => break,
                ReaderStatus::Starting => self.sleep(READER_POLL_MS).await,
                ReaderStatus::Queued => self.sleep(QUEUE_POLL_MS).await,
                ReaderStatus::Absent => ticket = self.take_ticket(snapshot).await?,
            }
        }

        let answer = self.forward(credentials, handle, op).await;
        let now = self.now();
        self.state().readers.note_answer(snapshot, now);
        answer
    }

    async fn take_ticket(&self, snapshot: VolumeRef) -> Result<ReaderTicket, Error> {
        let now = self.now();
        if let Some(ticket) = self.state().readers.ticket(snapshot, now) {
            return Ok(ticket);
        }

        let name = self.name_of(snapshot).await?;
        let now = self.now();
        Ok(self.state().readers.enqueue(snapshot, name, now))
    }

    /// Answers a call about `.snapshots` itself.
    async fn call_directory(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        let root = self.forward(credentials, Handle::root(handle.image), Op::Access).await?;
        let access = match root.body {
            Body::Access(access) => access & (R_OK | X_OK),
            _ => 0,
        };

        let snapshots = self.visible_snapshots(handle.image).await?;
        let directory = SnapshotDirectory { handle, root: root.attr, snapshots };

        let mut reply = Reply::new(directory.attr(), Body::None);
        match op {
            Op::GetAttr => {}
            Op::Access => reply.body = Body::Access(access),
            Op::Space => reply.body = self.forward(credentials, root.attr.handle, Op::Space).await?.body,

            Op::Lookup { .. } if access & X_OK == 0 => return Err(Error::Denied),
            Op::Lookup { name } if name == b"." => reply.child = Some(reply.attr),
            Op::Lookup { name } if name == b".." => reply.child = Some(root.attr),
            Op::Lookup { name } => {
                let snapshot_root = directory.lookup(&name).ok_or(Error::NotFound)?;
                reply.child = Some(self.call_snapshot(credentials, snapshot_root, Op::GetAttr).await?.attr);
            }

            Op::List { .. } if access & R_OK == 0 => return Err(Error::Denied),
            Op::List { cookie, limit } => {
                reply.child = Some(root.attr);
                reply.body = directory.list(cookie, limit);
            }

            Op::ListXattrs => reply.body = Body::Bytes(Vec::new()),
            Op::GetXattr { name } if name == AclKind::Access.xattr_name() => {
                reply.body = self.forward(credentials, root.attr.handle, Op::GetXattr { name }).await?.body;
            }
            Op::GetXattr { .. } => return Err(Error::NoAttribute),
            op if op.is_write() => return Err(Error::ReadOnly),
            _ => return Err(Error::IsDirectory),
        }
        Ok(reply)
    }

    /// The snapshots that users see, the oldest first. A record that cannot be read is left out, so that it does not hide the rest.
    async fn visible_snapshots(&self, image: ImageId) -> Result<Vec<Snapshot>, Error> {
        let request =
            MetaRequest::Range { prefix: layers::key_of(layers::SNAPSHOTS, image), limit: u32::MAX };
        let done = self.admin(|client, env| client.meta(env, request)).await;
        let AdminDone::Meta { result: Ok(MetaReply::Range { items, .. }), .. } = done else {
            return Err(Error::Io);
        };

        let snapshots = items.iter().filter_map(|item| serde_json::from_str::<Snapshot>(&item.value).ok());
        Ok(snapshots.filter(|snapshot| !snapshot.hidden && !snapshot.temporary).collect())
    }

    /// Returns `NAME` or `NAME@SNAPSHOT`.
    pub(crate) async fn name_of(&self, volume: VolumeRef) -> Result<String, Error> {
        let Some(layer) = volume.snapshot else {
            return self.file_system_name(volume.image).await;
        };

        let snapshots = self.visible_snapshots(volume.image).await?;
        let name = self.file_system_name(volume.image).await?;
        let snapshot =
            snapshots.iter().find(|snapshot| snapshot.lineage.layer == layer).ok_or(Error::Stale)?;
        Ok(format!("{name}@{}", snapshot.name))
    }

    async fn file_system_name(&self, image: ImageId) -> Result<String, Error> {
        while self.file_systems().is_none() {
            self.sleep(RETRY_DELAY_MS).await;
        }

        let state = self.state();
        let volume = state.hub.catalog().find(image).ok_or(Error::Stale)?;
        Ok(volume.name.clone())
    }
}
