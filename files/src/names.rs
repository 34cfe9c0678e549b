//! Directories: looking up, listing, and giving and taking names.

use crate::node::{COLUMNS, Node, READ, SEARCH, SET_GID, STICKY, WRITE, columns, is_in_group, is_root};
use crate::retention::RETAINER;
use crate::state::{Outcome, State, Step, Stored, require};
use files_protocol::*;
use reactor::invariant::OrBug;
use volume::params;

/// The first cookie of a directory.
const FIRST_COOKIE: i64 = 3;
/// What a directory says of its size.
const DIRECTORY_BYTES: u64 = 4096;
/// Longest path that is reported.
const PATH_BYTES_MAX: usize = 4096;

fn check_name(name: &[u8]) -> Outcome<()> {
    require(name.len() <= NAME_BYTES_MAX, Error::NameTooLong)?;
    require(!name.is_empty() && !name.contains(&b'/') && !name.contains(&0), Error::Invalid)
}

/// Whether a name is there without an entry.
fn is_reserved(dir: &Node, name: &[u8]) -> bool {
    matches!(name, b"." | b"..") || dir.id == Inode::ROOT && name == SNAPSHOTS
}

/// In a sticky directory only owners take names away.
fn check_sticky(who: &Credentials, dir: &Node, file: &Node) -> Outcome<()> {
    require(dir.mode & STICKY == 0 || dir.is_owned_by(who) || file.is_owned_by(who), Error::NotPermitted)
}

impl State {
    pub(crate) fn child(&self, dir: &Node, name: &[u8]) -> Outcome<Option<Node>> {
        check_name(name)?;
        let sql = concat!(
            "SELECT ",
            columns!(),
            " FROM entries e JOIN inodes i ON i.id = e.inode WHERE e.dir = ? AND e.name = ?"
        );
        Ok(match name {
            b"." => Some(*dir),
            b".." => self.find(dir.parent)?,
            _ => self.db.one(sql, params![dir.id.0, name], Node::read)?,
        })
    }

    pub(crate) fn lookup(&self, who: &Credentials, dir: Node, name: &[u8]) -> Outcome<Reply> {
        let child = self.child(&dir.directory(who, SEARCH)?, name)?.ok_or(Error::NotFound)?;
        Ok(Reply { child: Some(self.attr(&child)), ..self.reply(&dir, Body::None) })
    }

    /// At most this many entries after a cookie.
    pub(crate) fn entries(&self, dir: Inode, cookie: u64, most: u64) -> Stored<Vec<(u64, Vec<u8>, Node)>> {
        let sql = concat!(
            "SELECT ",
            columns!(),
            ", e.cookie, e.name FROM entries e JOIN inodes i ON i.id = e.inode WHERE e.dir = ? AND e.cookie > ? ORDER BY e.cookie LIMIT ?"
        );
        let with = [dir.0, cookie.min(i64::MAX as u64), most];
        self.db.all(sql, with, |row| Ok((row.get(COLUMNS)?, row.get(COLUMNS + 1)?, Node::read(row)?)))
    }

    pub(crate) fn list(&self, who: &Credentials, dir: Node, cookie: u64, most: u32) -> Outcome<Reply> {
        let most = most.clamp(1, ENTRIES_MAX) as usize;
        let found = self.entries(dir.directory(who, READ)?.id, cookie, most as u64 + 1)?;
        let is_end = found.len() <= most;
        let entry = |(cookie, name, node)| Entry { cookie, name, attr: self.attr(&node) };
        let entries = found.into_iter().take(most).map(entry).collect();
        let child = self.find(dir.parent)?.map(|parent| self.attr(&parent));
        Ok(Reply { child, ..self.reply(&dir, Body::Entries { entries, is_end }) })
    }

    /// Adds an entry with the cookie of the one that it replaces, or at the end. The caller stores both.
    fn add_entry(&self, dir: &mut Node, name: &[u8], file: &mut Node, replaced: Option<i64>) -> Stored {
        self.holds(dir.is_dir() && file.links > 0);
        let cookie = replaced.unwrap_or(dir.extra);
        self.db.run("INSERT INTO entries VALUES (?, ?, ?, ?)", params![dir.id.0, name, cookie, file.id.0])?;

        file.parent = dir.id;
        file.cookie = cookie as u64;
        dir.extra = dir.extra.max(cookie + 1);
        dir.links = dir.links.saturating_add(file.is_dir().into());
        Ok(())
    }

    /// Takes an entry out, and returns its cookie. The caller stores the directory.
    fn remove_entry(&self, dir: &mut Node, name: &[u8], file: &Node) -> Stored<Option<i64>> {
        dir.links = dir.links.saturating_sub(file.is_dir().into());
        let sql = "DELETE FROM entries WHERE dir = ? AND name = ? RETURNING cookie";
        Ok(self.db.all(sql, params![dir.id.0, name], |row| row.get(0))?.pop().or_bug())
    }

    pub(crate) fn create(&mut self, who: &Credentials, dir: Node, new: &Create) -> Outcome<Step> {
        let (mut dir, before) = (dir.directory(who, SEARCH)?, dir.stamp());
        require(!is_reserved(&dir, &new.name), Error::Exists)?;
        if let Some(found) = self.child(&dir, &new.name)? {
            return self.use_existing(who, &dir, found, new);
        }
        dir.allows(who, WRITE)?;
        require(
            is_root(who) || !matches!(new.kind, Kind::BlockDevice | Kind::CharDevice),
            Error::NotPermitted,
        )?;
        require(new.target.len() <= TARGET_BYTES_MAX, Error::NameTooLong)?;
        require(
            new.kind != Kind::Symlink || !new.target.is_empty() && !new.target.contains(&0),
            Error::Invalid,
        )?;
        require(self.next_inode < 1 << Inode::BITS, Error::NoSpace)?;
        let (now, inherits) = (self.time(), dir.mode & SET_GID != 0);
        let (size, extra) = match (new.kind, new.existing) {
            (Kind::Directory, _) => (DIRECTORY_BYTES, FIRST_COOKIE),
            (Kind::Symlink, _) => (new.target.len() as u64, 0),
            (Kind::File, Existing::Verifier(verifier)) => (0, verifier as i64),
            (Kind::File, _) => (new.changes.size.unwrap_or(0), 0),
            _ => (0, i64::from(new.device.0) << 32 | i64::from(new.device.1)),
        };
        require(size <= FILE_BYTES_MAX, Error::TooLarge)?;
        let mixed = (self.place.seed ^ self.next_inode).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut file = Node {
            id: Inode(self.next_inode),
            generation: ((mixed >> 32) as u32).max(1),
            kind: new.kind,
            mode: if new.kind == Kind::Directory { 0o700 } else { 0o600 },
            links: 1 + u32::from(new.kind == Kind::Directory),
            uid: who.uid,
            gid: if inherits { dir.gid } else { who.gid },
            size,
            used: 0,
            atime: now,
            mtime: now,
            ctime: now,
            parent: dir.id,
            cookie: 0,
            tree: dir.tree,
            extra,
        };
        file.apply_at_creation(who, &new.changes, now)?;
        match new.kind {
            Kind::Symlink => file.mode = 0o777,
            Kind::Directory if inherits => file.mode |= SET_GID,
            _ if !is_root(who) && !is_in_group(who, file.gid) => file.mode &= !SET_GID,
            _ => {}
        }
        self.check_room(&file, 0, 1)?;
        if new.open && new.kind == Kind::File {
            self.note_open(who, &file)?;
        }
        self.next_inode += 1;
        self.charge(&file, 0, 1)?;
        self.add_entry(&mut dir, &new.name, &mut file, None)?;
        dir.modified(now);
        self.store(&dir)?;
        self.store(&file)?;
        if new.kind == Kind::Symlink {
            self.db.run("UPDATE inodes SET target = ? WHERE id = ?", params![new.target, file.id.0])?;
        }
        let (child, body) = (Some(self.attr(&file)), Body::Made(true));
        Ok(Step::Done(Reply { child, body, ..self.reply_after(before, &dir) }))
    }

    fn use_existing(&mut self, who: &Credentials, dir: &Node, found: Node, new: &Create) -> Outcome<Step> {
        require(found.kind == Kind::File && new.kind == Kind::File, Error::Exists)?;
        let is_own = match new.existing {
            Existing::Refuse => return Err(Error::Exists.into()),
            Existing::Use => false,
            Existing::Verifier(verifier) => {
                require(verifier != 0 && found.extra == verifier as i64, Error::Exists).map(|()| true)?
            }
        };
        let mut child = self.attr(&found);
        if !is_own && new.changes.size == Some(0) {
            let changes = Changes { size: Some(0), mtime: Some(When::Now), ..Changes::default() };
            match self.set_attr(who, found, &changes)? {
                Step::Done(reply) => child = reply.attr,
                unfinished => return Ok(unfinished),
            }
        }
        if new.open {
            self.note_open(who, &found)?;
        }
        Ok(Step::Done(Reply { child: Some(child), ..self.reply(dir, Body::Made(is_own)) }))
    }

    pub(crate) fn link(&mut self, who: &Credentials, dir: Node, name: &[u8], file: Handle) -> Outcome<Reply> {
        let (mut file, mut dir, before) = (self.node(file)?, dir.directory(who, SEARCH)?, dir.stamp());
        require(!is_reserved(&dir, name) && self.child(&dir, name)?.is_none(), Error::Exists)?;
        dir.allows(who, WRITE)?;
        require(!file.is_dir(), Error::NotPermitted)?;
        require(file.links > 0, Error::NotFound)?;
        require(file.links < LINKS_MAX, Error::TooManyLinks)?;
        require(file.tree == dir.tree, Error::CrossDevice)?;
        require(!self.limits.is_pool_full, Error::NoSpace)?;
        let now = self.time();
        self.add_entry(&mut dir, name, &mut file, None)?;
        file.links += 1;
        file.changed(now);
        dir.modified(now);
        self.store(&file)?;
        self.store(&dir)?;
        Ok(Reply { child: Some(self.attr(&file)), ..self.reply_after(before, &dir) })
    }

    fn check_empty(&self, file: &Node) -> Outcome<()> {
        let sql = "SELECT 1 FROM entries WHERE dir = ? LIMIT 1";
        require(!file.is_dir() || self.db.number(sql, [file.id.0])?.is_none(), Error::NotEmpty)
    }

    /// A file has lost a name.
    fn unlinked(&mut self, mut file: Node, now: Time) -> Stored {
        self.holds(if file.is_dir() { file.links == 2 } else { file.links > 0 });
        file.links = if file.is_dir() { 0 } else { file.links.saturating_sub(1) };
        file.changed(now);

        if !file.is_dir() {
            self.store(&file)?;
        }
        if file.links == 0 {
            self.retain(&file)?;
        }
        self.destroy_if_unused(&file)
    }

    /// Removes a file that has no name and is not open, or hides it while it is retained.
    pub(crate) fn destroy_if_unused(&mut self, file: &Node) -> Stored {
        if file.links > 0 {
            return Ok(());
        }
        let opener = self.last_opener(file.id)?;
        if opener.is_some_and(|client| client != RETAINER) {
            return Ok(());
        }

        self.drop_locks_of(file.id)?;
        if opener.is_some() {
            self.retention.hide(*file);
            return Ok(());
        }

        let id = [file.id.0];
        self.delete(file.id)?;
        self.db.run("DELETE FROM xattrs WHERE inode = ?", id)?;
        if file.tree == file.id.0 {
            self.set_limits(Account::Tree(file.id), None, None)?;
        }
        self.charge(file, -(file.used as i64), -1)?;
        if file.kind == Kind::File && !self.release_removed(file.id)? {
            self.db.run("INSERT OR IGNORE INTO doomed VALUES (?)", id)?;
            self.has_chores = true;
        }
        Ok(())
    }

    pub(crate) fn remove(
        &mut self,
        who: &Credentials,
        dir: Node,
        name: &[u8],
        what: Removal,
    ) -> Outcome<Reply> {
        let (mut dir, before) = (dir.directory(who, SEARCH)?, dir.stamp());
        require(name != b".." || what != Removal::Directory, Error::NotEmpty)?;
        require(!is_reserved(&dir, name), Error::Invalid)?;
        let file = self.child(&dir, name)?.ok_or(Error::NotFound)?;
        dir.allows(who, WRITE)?;
        check_sticky(who, &dir, &file)?;
        require(what != Removal::File || !file.is_dir(), Error::IsDirectory)?;
        require(what != Removal::Directory || file.is_dir(), Error::NotDirectory)?;
        self.check_empty(&file)?;
        let now = self.time();
        self.remove_entry(&mut dir, name, &file)?;
        self.unlinked(file, now)?;
        dir.modified(now);
        self.store(&dir)?;
        Ok(self.reply_after(before, &dir))
    }

    /// Refuses to move a directory into itself, or without the permission to change its `..`.
    fn check_move(&self, who: &Credentials, file: &Node, from: &Node, to: &Node) -> Outcome<()> {
        if !file.is_dir() || from.id == to.id {
            return Ok(());
        }
        let mut above = to.id;
        // No path is longer than there are files.
        for _ in 0..self.next_inode {
            require(above != file.id, Error::Invalid)?;
            if above == Inode::ROOT {
                return file.allows(who, WRITE);
            }
            above = self.find(above)?.ok_or(Error::Io)?.parent;
        }
        Err(Error::Io.into())
    }

    pub(crate) fn rename(
        &mut self,
        who: &Credentials,
        (from, name): (Node, &[u8]),
        (to, to_name): (Handle, &[u8]),
        how: Renaming,
    ) -> Outcome<Reply> {
        let (from, to) = (from.directory(who, SEARCH)?, self.node(to)?.directory(who, SEARCH)?);
        require(!is_reserved(&from, name) && !is_reserved(&to, to_name), Error::Invalid)?;
        let mut file = self.child(&from, name)?.ok_or(Error::NotFound)?;
        let other = self.child(&to, to_name)?;
        require(how != Renaming::NoReplace || other.is_none(), Error::Exists)?;
        require(how != Renaming::Exchange || other.is_some(), Error::NotFound)?;
        let (before, to_before) = (from.stamp(), to.stamp());
        let reply = |state: &Self, from: &Node, to: &Node| Reply {
            target: Some((Some(to_before), state.attr(to))),
            ..state.reply_after(before, from)
        };
        if other.is_some_and(|other| other.id == file.id) {
            return Ok(reply(self, &from, &to));
        }
        from.allows(who, WRITE)?;
        to.allows(who, WRITE)?;
        check_sticky(who, &from, &file)?;
        other.iter().try_for_each(|other| check_sticky(who, &to, other))?;
        self.check_move(who, &file, &from, &to)?;
        require(from.tree == to.tree, Error::CrossDevice)?;
        match &other {
            Some(other) if how == Renaming::Exchange => self.check_move(who, other, &to, &from)?,
            Some(other) => {
                require(!file.is_dir() || other.is_dir(), Error::NotDirectory)?;
                require(file.is_dir() || !other.is_dir(), Error::IsDirectory)?;
                self.check_empty(other)?;
            }
            None => {}
        }

        let (now, mut dirs) = (self.time(), [from, to]);
        let is_same = from.id == to.id;
        let [source, target] = &mut dirs;
        // A name that stays keeps its cookie, or a listing would meet it again.
        let cookie = self.remove_entry(source, name, &file)?;
        let mut to_cookie = None;
        if let Some(mut other) = other {
            to_cookie = self.remove_entry(if is_same { source } else { target }, to_name, &other)?;
            if how == Renaming::Exchange {
                self.add_entry(source, name, &mut other, cookie)?;
                self.moved(other, &from, now)?;
            } else {
                self.unlinked(other, now)?;
            }
        }
        self.add_entry(if is_same { source } else { target }, to_name, &mut file, to_cookie)?;
        self.moved(file, &to, now)?;
        for dir in dirs.iter_mut().take(if is_same { 1 } else { 2 }) {
            dir.modified(now);
            self.store(dir)?;
        }
        let [source, target] = &dirs;
        Ok(reply(self, source, if is_same { source } else { target }))
    }

    fn moved(&mut self, mut file: Node, into: &Node, now: Time) -> Stored {
        file.changed(now);
        self.store(&file)?;
        self.follow_retagging(file, into)
    }

    /// One of a file's paths, or as much of its end as is known.
    pub(crate) fn path_of(&self, inode: Inode) -> Stored<Vec<u8>> {
        let sql = "SELECT e.name, e.dir FROM inodes i JOIN entries e ON (e.dir, e.cookie, e.inode) = (i.parent, i.cookie, i.id) WHERE i.id = ?";
        let (mut path, mut at) = (Vec::new(), inode.0);
        while at != Inode::ROOT.0 {
            let found = self.db.one(sql, [at], |row| Ok((row.get::<_, Vec<u8>>(0)?, row.get(1)?)))?;
            let Some((name, dir)) = found.filter(|_| path.len() < PATH_BYTES_MAX) else {
                return Ok([b"?".to_vec(), path].concat());
            };
            (path, at) = ([b"/".to_vec(), name, path].concat(), dir);
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }
}
