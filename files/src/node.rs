//! A row of `inodes`, and who may do what with it.

use crate::state::{Outcome, State, Stored, require};
use files_protocol::{Attr, Body, Credentials, Error, Handle, Inode, Kind, Reply, Stamp, Time};
use volume::{Row, params};

pub(crate) const READ: u32 = 4;
pub(crate) const WRITE: u32 = 2;
pub(crate) const SEARCH: u32 = 1;
pub(crate) const SET_UID: u32 = 0o4000;
pub(crate) const SET_GID: u32 = 0o2000;
pub(crate) const STICKY: u32 = 0o1000;

/// The columns that `Node::read` wants, of a table called `i`.
macro_rules! columns {
    () => {
        "i.id, i.generation, i.kind, i.mode, i.links, i.uid, i.gid, i.size, i.used, i.atime, i.mtime, i.ctime, i.parent, i.cookie, \
         i.tree, i.extra"
    };
}
pub(crate) use columns;

/// How many they are.
pub(crate) const COLUMNS: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Node {
    pub id: Inode,
    pub generation: u32,
    pub kind: Kind,
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub used: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub parent: Inode,
    pub cookie: u64,
    /// The nearest directory with a quota, or 0.
    pub tree: u64,
    pub extra: i64,
}

pub(crate) fn is_root(who: &Credentials) -> bool {
    who.is_checked || who.uid == 0
}

pub(crate) fn is_in_group(who: &Credentials, gid: u32) -> bool {
    who.gid == gid || who.groups.contains(&gid)
}

impl Node {
    pub(crate) fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let kind = row.get(2)?;
        Ok(Self {
            id: Inode(row.get(0)?),
            generation: row.get(1)?,
            kind: Kind::from_number(kind).ok_or(rusqlite::Error::IntegralValueOutOfRange(2, kind.into()))?,
            mode: row.get(3)?,
            links: row.get(4)?,
            uid: row.get(5)?,
            gid: row.get(6)?,
            size: row.get(7)?,
            used: row.get(8)?,
            atime: Time(row.get(9)?),
            mtime: Time(row.get(10)?),
            ctime: Time(row.get(11)?),
            parent: Inode(row.get(12)?),
            cookie: row.get(13)?,
            tree: row.get(14)?,
            extra: row.get(15)?,
        })
    }

    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { size: self.size, mtime: self.mtime, ctime: self.ctime }
    }

    pub(crate) fn has_generation_of(&self, at: Handle) -> bool {
        at.generation == 0 || at.generation == self.generation
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }

    /// Refuses all but regular files.
    pub(crate) fn regular(self) -> Outcome<Self> {
        require(!self.is_dir(), Error::IsDirectory)?;
        require(self.kind == Kind::File, Error::Invalid).map(|()| self)
    }

    pub(crate) fn is_owned_by(&self, who: &Credentials) -> bool {
        is_root(who) || who.uid == self.uid
    }

    /// What the mode allows.
    pub(crate) fn access(&self, who: &Credentials) -> u32 {
        match () {
            () if is_root(who) => READ | WRITE | u32::from(self.is_dir() || self.mode & 0o111 != 0),
            () if who.uid == self.uid => self.mode >> 6 & 7,
            () if is_in_group(who, self.gid) => self.mode >> 3 & 7,
            () => self.mode & 7,
        }
    }

    pub(crate) fn allows(&self, who: &Credentials, wanted: u32) -> Outcome<()> {
        require(self.access(who) & wanted == wanted, Error::Denied)
    }

    /// The same for data. NFS does not say how a file was opened, so its owner may do anything, and who may run it reads it.
    pub(crate) fn allows_io(&self, who: &Credentials, wanted: u32) -> Outcome<()> {
        let runs = wanted == READ && self.access(who) & SEARCH != 0;
        if self.is_owned_by(who) || runs { Ok(()) } else { self.allows(who, wanted) }
    }

    /// Refuses all but a directory with these permissions.
    pub(crate) fn directory(self, who: &Credentials, wanted: u32) -> Outcome<Self> {
        require(self.is_dir(), Error::NotDirectory)?;
        self.allows(who, wanted).map(|()| self)
    }

    /// A program stops running as its owner when it is changed or given away.
    pub(crate) fn drop_privileges(&mut self) {
        if !self.is_dir() {
            self.mode &= !(SET_UID | if self.mode & 0o010 != 0 { SET_GID } else { 0 });
        }
    }

    pub(crate) fn changed(&mut self, at: Time) {
        self.ctime = at.max(Time(self.ctime.0.saturating_add(1)));
    }

    pub(crate) fn modified(&mut self, at: Time) {
        self.changed(at);
        self.mtime = at;
    }
}

impl State {
    pub(crate) fn find(&self, inode: Inode) -> Stored<Option<Node>> {
        if self.retention.is_hidden(inode) {
            return Ok(None);
        }
        if !self.is_last_found(inode) {
            let sql = concat!("SELECT ", columns!(), " FROM inodes i WHERE id = ?");
            self.last_found.set(self.db.one(sql, [inode.0.min(i64::MAX as u64)], Node::read)?);
        }
        Ok(self.last_found.get())
    }

    fn is_last_found(&self, inode: Inode) -> bool {
        self.last_found.get().is_some_and(|last| last.id == inode)
    }

    pub(crate) fn delete(&self, inode: Inode) -> Stored {
        if self.is_last_found(inode) {
            self.last_found.set(None);
        }
        self.db.run("DELETE FROM inodes WHERE id = ?", [inode.0]).map(drop)
    }

    /// The file of a handle.
    pub(crate) fn node(&self, at: Handle) -> Outcome<Node> {
        require((at.image, at.snapshot) == (self.place.image, self.place.snapshot), Error::CrossDevice)?;
        Ok(self.find(at.inode)?.filter(|node| node.has_generation_of(at)).ok_or(Error::Stale)?)
    }

    pub(crate) fn store(&self, node: &Node) -> Stored {
        self.holds(!self.retention.is_hidden(node.id));
        self.holds(!node.is_dir() || node.links >= 2);
        self.holds(node.kind == Kind::File || node.used == 0);

        let Node { id, generation, kind, mode, links, uid, gid, size, used, cookie, tree, extra, .. } = *node;
        let (atime, mtime, ctime, parent) = (node.atime.0, node.mtime.0, node.ctime.0, node.parent.0);
        let sql = "INSERT INTO inodes VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16, NULL)
            ON CONFLICT DO UPDATE SET mode = ?4, links = ?5, uid = ?6, gid = ?7, size = ?8, used = ?9, atime = ?10, mtime = ?11,
                ctime = ?12, parent = ?13, cookie = ?14, tree = ?15, extra = ?16";
        let kind = kind as u32;
        let values = params![
            id.0, generation, kind, mode, links, uid, gid, size, used, atime, mtime, ctime, parent, cookie,
            tree, extra
        ];
        if self.is_last_found(id) {
            self.last_found.set(Some(*node));
        }
        self.db.run(sql, values).map(drop)
    }

    pub(crate) fn attr(&self, node: &Node) -> Attr {
        let Node { kind, mode, links, uid, gid, size, atime, mtime, ctime, generation, .. } = *node;
        let is_device = matches!(kind, Kind::BlockDevice | Kind::CharDevice);
        let device = if is_device { ((node.extra >> 32) as u32, node.extra as u32) } else { (0, 0) };
        let handle =
            Handle { image: self.place.image, snapshot: self.place.snapshot, inode: node.id, generation };
        Attr { handle, kind, mode, links, uid, gid, size, used_bytes: node.used, device, atime, mtime, ctime }
    }

    pub(crate) fn reply(&self, node: &Node, body: Body) -> Reply {
        Reply::new(self.attr(node), body)
    }

    /// The reply to a change.
    pub(crate) fn reply_after(&self, before: Stamp, node: &Node) -> Reply {
        Reply { before: Some(before), ..self.reply(node, Body::None) }
    }
}
