//! Directories: looking up, listing, and giving and taking names.

use crate::inode::{
    COLUMNS, InodeRow, MAY_EXEC, MAY_READ, MAY_WRITE, S_ISGID, S_ISVTX, columns, is_device, is_in_group,
    is_root, pack_device,
};
use crate::retention::RETAINER;
use crate::state::{Outcome, Progress, State, clamp_to_sql};
use files_protocol::{
    Account, AttrChanges, Body, Create, Credentials, ENTRIES_MAX, Entry, Error, ExtendedMode, FILE_BYTES_MAX,
    FileKind, Handle, IfExists, Inode, LINKS_MAX, NAME_BYTES_MAX, RemoveMode, RenameMode, Reply, SNAPSHOTS,
    SetTime, TARGET_BYTES_MAX, Time,
};
use reactor::invariant::OrBug;
use volume::{Result, params, require};

/// The cookie of a directory's first entry. All lower ones stand for the start of a listing.
pub(crate) const FIRST_COOKIE: i64 = 3;
/// The size that every directory reports.
pub(crate) const DIRECTORY_BYTES: u64 = 4096;
/// The longest path that is reported.
const PATH_BYTES_MAX: usize = 4096;
/// The multiplier of Fibonacci hashing.
const GOLDEN_RATIO_64: u64 = 0x9e37_79b9_7f4a_7c15;

pub(crate) struct DirEntry {
    pub cookie: u64,
    pub name: Vec<u8>,
    pub file: InodeRow,
}

/// A rename whose names have been looked up.
struct Rename<'a> {
    source_dir: InodeRow,
    source_name: &'a [u8],
    target_dir: InodeRow,
    target_name: &'a [u8],
    file: InodeRow,
    /// The file that has the target name so far.
    displaced: Option<InodeRow>,
    mode: RenameMode,
}

impl Rename<'_> {
    /// Whether an NFS client deletes a file that it has open, by a "silly rename".
    fn is_silly(&self) -> bool {
        const SILLY_NAME_BYTES_MAX: usize = 32;

        self.target_name.starts_with(b".nfs")
            && self.target_name.len() <= SILLY_NAME_BYTES_MAX
            && self.is_within_one_dir()
    }

    /// Whether the entries take more space afterwards.
    fn grows(&self) -> bool {
        self.displaced.is_none() && self.target_name.len() > self.source_name.len() && !self.is_silly()
    }

    fn is_within_one_dir(&self) -> bool {
        self.source_dir.id == self.target_dir.id
    }

    /// Within one directory all changes have to go to the same copy of its row, which is `source_dir`.
    fn target_dir_mut(&mut self) -> &mut InodeRow {
        if self.is_within_one_dir() { &mut self.source_dir } else { &mut self.target_dir }
    }
}

fn check_name(name: &[u8]) -> Outcome {
    require(name.len() <= NAME_BYTES_MAX, Error::NameTooLong)?;
    require(!name.is_empty() && !name.contains(&b'/') && !name.contains(&0), Error::Invalid)
}

/// Whether a name is there without an entry.
fn is_reserved(dir: &InodeRow, name: &[u8]) -> bool {
    matches!(name, b"." | b"..") || (dir.id == Inode::ROOT && name == SNAPSHOTS)
}

/// In a sticky directory only owners take names away.
fn check_sticky(caller: &Credentials, dir: &InodeRow, file: &InodeRow) -> Outcome {
    require(
        dir.mode & S_ISVTX == 0 || dir.is_owned_by(caller) || file.is_owned_by(caller),
        Error::NotPermitted,
    )
}

impl State {
    pub(crate) fn child(&self, dir: &InodeRow, name: &[u8]) -> Outcome<Option<InodeRow>> {
        check_name(name)?;

        let sql = concat!(
            "SELECT ",
            columns!(),
            " FROM entries e JOIN inodes i ON i.id = e.inode WHERE e.dir = ? AND e.name = ?"
        );
        Ok(match name {
            b"." => Some(*dir),
            b".." => self.find(dir.parent)?,
            _ => self.db.query_row(sql, params![dir.id.0, name], InodeRow::read)?,
        })
    }

    pub(crate) fn lookup(&self, caller: &Credentials, dir: InodeRow, name: &[u8]) -> Outcome<Reply> {
        dir.require_directory(&self.db, caller, MAY_EXEC)?;
        let child = self.child(&dir, name)?.ok_or(Error::NotFound)?;
        Ok(Reply { child: Some(self.attr(&child)), ..self.reply(&dir, Body::None) })
    }

    /// Reads up to `limit` entries after a cookie.
    pub(crate) fn entries(&self, dir: Inode, cookie: u64, limit: u64) -> Result<Vec<DirEntry>> {
        let sql = concat!(
            "SELECT ",
            columns!(),
            ", e.cookie, e.name FROM entries e JOIN inodes i ON i.id = e.inode WHERE e.dir = ? AND e.cookie > ? ORDER BY e.cookie LIMIT ?"
        );
        let values = [dir.0, clamp_to_sql(cookie), limit];
        self.db.query_all(sql, values, |row| {
            Ok(DirEntry {
                cookie: row.get(COLUMNS)?,
                name: row.get(COLUMNS + 1)?,
                file: InodeRow::read(row)?,
            })
        })
    }

    pub(crate) fn list(
        &self,
        caller: &Credentials,
        dir: InodeRow,
        cookie: u64,
        limit: u32,
    ) -> Outcome<Reply> {
        dir.require_directory(&self.db, caller, MAY_READ)?;

        // One row more than asked for shows whether the listing ends here.
        let limit = limit.clamp(1, ENTRIES_MAX) as usize;
        let rows = self.entries(dir.id, cookie, limit as u64 + 1)?;
        let is_end = rows.len() <= limit;
        let entries = rows
            .into_iter()
            .take(limit)
            .map(|DirEntry { cookie, name, file }| Entry { cookie, name, attr: self.attr(&file) })
            .collect();

        let parent = self.find(dir.parent)?.map(|parent| self.attr(&parent));
        Ok(Reply { child: parent, ..self.reply(&dir, Body::Entries { entries, is_end }) })
    }

    /// Adds an entry with the cookie of the one that it replaces, or at the end. The caller stores the directory and the file.
    fn add_entry(
        &self,
        dir: &mut InodeRow,
        name: &[u8],
        file: &mut InodeRow,
        replaced: Option<i64>,
    ) -> Result {
        self.holds(dir.is_dir() && file.links > 0);
        if file.links > 1 && !file.is_dir() {
            self.remember_link(file)?;
        }

        let cookie = replaced.unwrap_or(dir.extra);
        self.db
            .execute("INSERT INTO entries VALUES (?, ?, ?, ?)", params![dir.id.0, name, cookie, file.id.0])?;

        file.parent = dir.id;
        file.cookie = cookie as u64;
        dir.extra = dir.extra.max(cookie + 1);
        if file.is_dir() {
            dir.links = dir.links.saturating_add(1);
        }
        Ok(())
    }

    /// Takes an entry out, and returns its cookie. The caller stores the directory.
    fn remove_entry(&self, dir: &mut InodeRow, name: &[u8], file: &InodeRow) -> Result<Option<i64>> {
        if file.is_dir() {
            dir.links = dir.links.saturating_sub(1);
        }

        let sql = "DELETE FROM entries WHERE dir = ? AND name = ? RETURNING cookie";
        let cookie: Option<i64> =
            self.db.query_all(sql, params![dir.id.0, name], |row| row.get(0))?.pop().or_bug();
        if let Some(cookie) = cookie {
            self.forget_link(file, dir.id, cookie as u64)?;
        }
        Ok(cookie)
    }

    pub(crate) fn create(
        &mut self,
        caller: &Credentials,
        mut dir: InodeRow,
        create: &Create,
    ) -> Outcome<Progress> {
        dir.require_directory(&self.db, caller, MAY_EXEC)?;
        require(!is_reserved(&dir, &create.name), Error::Exists)?;
        if let Some(existing) = self.child(&dir, &create.name)? {
            return self.use_existing(caller, &dir, existing, create);
        }

        dir.require_access(&self.db, caller, MAY_WRITE | MAY_EXEC)?;
        require(is_root(caller) || !is_device(create.kind), Error::NotPermitted)?;
        require(create.target.len() <= TARGET_BYTES_MAX, Error::NameTooLong)?;
        if create.kind == FileKind::Symlink {
            require(!create.target.is_empty() && !create.target.contains(&0), Error::Invalid)?;
        }
        require(self.next_inode < 1 << Inode::BITS, Error::NoSpace)?;

        let now = self.next_timestamp();
        let mut file = self.new_inode(caller, &dir, create, now)?;
        self.check_space(&file, 0, 1)?;
        self.inherit_acls(&dir, &mut file, ExtendedMode(create.changes.mode.unwrap_or(0)))?;
        if create.open && create.kind == FileKind::File {
            self.add_open(caller, &file)?;
        }

        // Nothing refuses the creation from here on.
        let before = dir.stamp();
        self.next_inode += 1;
        self.charge(&file, 0, 1)?;
        self.add_entry(&mut dir, &create.name, &mut file, None)?;
        dir.update_mtime(now);

        self.store(&dir)?;
        self.store(&file)?;
        if create.kind == FileKind::Symlink {
            self.db
                .execute("UPDATE inodes SET target = ? WHERE id = ?", params![create.target, file.id.0])?;
        }

        let child = Some(self.attr(&file));
        Ok(Progress::Done(Reply { child, body: Body::Applied(true), ..self.reply_after(before, &dir) }))
    }

    /// Builds the row of the next inode, without storing it.
    fn new_inode(
        &self,
        caller: &Credentials,
        dir: &InodeRow,
        create: &Create,
        now: Time,
    ) -> Outcome<InodeRow> {
        let is_dir = create.kind == FileKind::Directory;
        let inherits_group = dir.mode & S_ISGID != 0;
        let hash = (self.identity.seed ^ self.next_inode).wrapping_mul(GOLDEN_RATIO_64);
        let mut file = InodeRow {
            id: Inode(self.next_inode),
            // Generation 0 stands for any.
            generation: ((hash >> 32) as u32).max(1),
            kind: create.kind,
            mode: if is_dir { 0o700 } else { 0o600 },
            acl_summary: ExtendedMode::default(),
            links: if is_dir { 2 } else { 1 },
            uid: caller.uid,
            gid: if inherits_group { dir.gid } else { caller.gid },
            size: 0,
            used: 0,
            atime: now,
            mtime: now,
            ctime: now,
            old_ctime: None,
            parent: dir.id,
            cookie: 0,
            tree: dir.tree,
            extra: 0,
        };

        if let Some(created) = self.replayed.and_then(|replayed| replayed.created) {
            file.id = created.inode;
            file.generation = created.generation.max(1);
        }

        match (create.kind, create.existing) {
            (FileKind::Directory, _) => {
                file.size = DIRECTORY_BYTES;
                file.extra = FIRST_COOKIE;
            }
            (FileKind::Symlink, _) => file.size = create.target.len() as u64,
            (FileKind::File, IfExists::Verifier(verifier)) => file.extra = verifier as i64,
            (FileKind::File, _) => file.size = create.changes.size.unwrap_or(0),
            _ => file.extra = pack_device(create.device),
        }
        require(file.size <= FILE_BYTES_MAX, Error::TooLarge)?;

        file.apply_at_creation(&self.db, caller, &create.changes, now)?;
        if create.kind == FileKind::Symlink {
            file.mode = 0o777;
        } else if is_dir && inherits_group {
            file.mode |= S_ISGID;
        } else if !is_root(caller) && !is_in_group(caller, file.gid) {
            file.mode &= !S_ISGID;
        }
        Ok(file)
    }

    /// Answers a creation whose name is taken.
    fn use_existing(
        &mut self,
        caller: &Credentials,
        dir: &InodeRow,
        file: InodeRow,
        create: &Create,
    ) -> Outcome<Progress> {
        require(file.kind == FileKind::File && create.kind == FileKind::File, Error::Exists)?;
        let is_retransmission = match create.existing {
            IfExists::Use => false,
            IfExists::Verifier(verifier) if verifier != 0 && file.extra == verifier as i64 => true,
            IfExists::Verifier(_) | IfExists::Refuse => return Err(Error::Exists.into()),
        };

        let mut child = self.attr(&file);
        if !is_retransmission && create.changes.size == Some(0) {
            let truncation =
                AttrChanges { size: Some(0), mtime: Some(SetTime::Now), ..AttrChanges::default() };
            match self.set_attr(caller, file, &truncation)? {
                Progress::Done(reply) => child = reply.attr,
                unfinished => return Ok(unfinished),
            }
        }

        if create.open {
            self.add_open(caller, &file)?;
        }
        Ok(Progress::Done(Reply { child: Some(child), ..self.reply(dir, Body::Applied(is_retransmission)) }))
    }

    pub(crate) fn link(
        &mut self,
        caller: &Credentials,
        mut dir: InodeRow,
        name: &[u8],
        handle: Handle,
    ) -> Outcome<Reply> {
        let mut file = self.resolve(handle)?;
        dir.require_directory(&self.db, caller, MAY_EXEC)?;
        require(!is_reserved(&dir, name) && self.child(&dir, name)?.is_none(), Error::Exists)?;
        dir.require_access(&self.db, caller, MAY_WRITE | MAY_EXEC)?;

        require(!file.is_dir(), Error::NotPermitted)?;
        require(file.links > 0, Error::NotFound)?;
        require(file.links < LINKS_MAX, Error::TooManyLinks)?;
        require(file.tree == dir.tree, Error::CrossDevice)?;
        require(!self.is_out_of_space(), Error::NoSpace)?;

        let before = dir.stamp();
        let now = self.next_timestamp();
        file.links += 1;
        self.add_entry(&mut dir, name, &mut file, None)?;
        file.update_ctime(now);
        dir.update_mtime(now);

        self.store(&file)?;
        self.store(&dir)?;
        Ok(Reply { child: Some(self.attr(&file)), ..self.reply_after(before, &dir) })
    }

    /// Refuses a directory that has entries.
    fn check_empty(&self, file: &InodeRow) -> Outcome {
        let sql = "SELECT 1 FROM entries WHERE dir = ? LIMIT 1";
        require(!file.is_dir() || self.db.query_u64(sql, [file.id.0])?.is_none(), Error::NotEmpty)
    }

    /// Updates a file that has lost a name, and disposes of it if that was its last.
    fn drop_link(&mut self, mut file: InodeRow, now: Time) -> Result {
        self.holds(if file.is_dir() { file.links == 2 } else { file.links > 0 });
        file.links = if file.is_dir() { 0 } else { file.links.saturating_sub(1) };
        file.update_ctime(now);

        if file.is_dir() {
            self.note_changed(&file);
        } else {
            self.store(&file)?;
        }
        if file.links == 0 {
            self.store_opens_of(file.id)?;
            self.retain(&file)?;
        }
        self.destroy_if_unused(&file)
    }

    /// Removes a file that has no name and is not open, or hides it while it is retained.
    pub(crate) fn destroy_if_unused(&mut self, file: &InodeRow) -> Result {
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

        self.destroy(file)
    }

    fn destroy(&mut self, file: &InodeRow) -> Result {
        self.delete(file.id)?;
        self.db.execute("DELETE FROM xattrs WHERE inode = ?", [file.id.0])?;
        if file.tree == file.id.0 {
            self.set_limits(Account::Tree(file.id), None, None)?;
        }
        self.charge(file, -(file.used as i64), -1)?;

        // Data that cannot be freed at once is left pending deletion.
        if file.kind == FileKind::File && !self.release_removed(file.id)? {
            self.db.execute("INSERT OR IGNORE INTO doomed VALUES (?)", [file.id.0])?;
            self.has_background_work = true;
        }
        Ok(())
    }

    pub(crate) fn remove(
        &mut self,
        caller: &Credentials,
        mut dir: InodeRow,
        name: &[u8],
        removal: RemoveMode,
    ) -> Outcome<Reply> {
        dir.require_directory(&self.db, caller, MAY_EXEC)?;
        require(name != b".." || removal != RemoveMode::Directory, Error::NotEmpty)?;
        require(!is_reserved(&dir, name), Error::Invalid)?;
        let file = self.child(&dir, name)?.ok_or(Error::NotFound)?;

        dir.require_access(&self.db, caller, MAY_WRITE | MAY_EXEC)?;
        check_sticky(caller, &dir, &file)?;
        match removal {
            RemoveMode::File => require(!file.is_dir(), Error::IsDirectory)?,
            RemoveMode::Directory => require(file.is_dir(), Error::NotDirectory)?,
            RemoveMode::Any => {}
        }
        self.check_empty(&file)?;

        let before = dir.stamp();
        let now = self.next_timestamp();
        self.remove_entry(&mut dir, name, &file)?;
        self.drop_link(file, now)?;
        dir.update_mtime(now);
        self.store(&dir)?;
        Ok(self.reply_after(before, &dir))
    }

    pub(crate) fn rename(
        &mut self,
        caller: &Credentials,
        source_dir: InodeRow,
        source_name: &[u8],
        target: Handle,
        target_name: &[u8],
        mode: RenameMode,
    ) -> Outcome<Reply> {
        source_dir.require_directory(&self.db, caller, MAY_EXEC)?;
        let target_dir = self.resolve(target)?;
        target_dir.require_directory(&self.db, caller, MAY_EXEC)?;
        require(!is_reserved(&source_dir, source_name), Error::Invalid)?;
        require(!is_reserved(&target_dir, target_name), Error::Invalid)?;

        let file = self.child(&source_dir, source_name)?.ok_or(Error::NotFound)?;
        let displaced = self.child(&target_dir, target_name)?;
        match mode {
            RenameMode::Replace => {}
            RenameMode::NoReplace => require(displaced.is_none(), Error::Exists)?,
            RenameMode::Exchange => require(displaced.is_some(), Error::NotFound)?,
        }

        let source_before = source_dir.stamp();
        let target_before = target_dir.stamp();
        let mut rename = Rename { source_dir, source_name, target_dir, target_name, file, displaced, mode };

        // POSIX: if both names lead to the same file, the rename succeeds and does nothing.
        let is_same_file = displaced.is_some_and(|displaced| displaced.id == file.id);
        if !is_same_file {
            self.check_rename(caller, &rename)?;

            // The length of a name is bounded, so a full pool can afford a longer one.
            let lacks_space = self.is_out_of_space() && self.limits.is_reserve_low;
            require(!lacks_space || !rename.grows(), Error::NoSpace)?;
            self.apply_rename(&mut rename)?;
        }

        let target = Some((Some(target_before), self.attr(rename.target_dir_mut())));
        Ok(Reply { target, ..self.reply_after(source_before, &rename.source_dir) })
    }

    fn check_rename(&self, caller: &Credentials, rename: &Rename<'_>) -> Outcome {
        let Rename { source_dir, target_dir, file, displaced, .. } = rename;
        source_dir.require_access(&self.db, caller, MAY_WRITE | MAY_EXEC)?;
        target_dir.require_access(&self.db, caller, MAY_WRITE | MAY_EXEC)?;
        check_sticky(caller, source_dir, file)?;
        if let Some(displaced) = displaced {
            check_sticky(caller, target_dir, displaced)?;
        }

        self.check_move(caller, file, source_dir, target_dir)?;
        require(source_dir.tree == target_dir.tree, Error::CrossDevice)?;

        let Some(displaced) = displaced else { return Ok(()) };
        if rename.mode == RenameMode::Exchange {
            return self.check_move(caller, displaced, target_dir, source_dir);
        }
        if file.is_dir() {
            require(displaced.is_dir(), Error::NotDirectory)?;
            self.check_empty(displaced)
        } else {
            require(!displaced.is_dir(), Error::IsDirectory)
        }
    }

    /// Refuses to move a directory into itself, or without the permission to change its `..`.
    fn check_move(&self, caller: &Credentials, file: &InodeRow, from: &InodeRow, to: &InodeRow) -> Outcome {
        if !file.is_dir() || from.id == to.id {
            return Ok(());
        }

        // No path is longer than there are files.
        let mut ancestor = to.id;
        for _ in 0..self.next_inode {
            require(ancestor != file.id, Error::Invalid)?;
            if ancestor == Inode::ROOT {
                return file.require_access(&self.db, caller, MAY_WRITE);
            }
            ancestor = self.find(ancestor)?.ok_or(Error::Io)?.parent;
        }
        Err(Error::Io.into())
    }

    fn apply_rename(&mut self, rename: &mut Rename<'_>) -> Result {
        let Rename { source_name, target_name, mut file, .. } = *rename;
        let now = self.next_timestamp();

        // A name that stays keeps its cookie, or a listing would meet it again.
        let source_cookie = self.remove_entry(&mut rename.source_dir, source_name, &file)?;
        let mut target_cookie = None;
        if let Some(mut displaced) = rename.displaced {
            target_cookie = self.remove_entry(rename.target_dir_mut(), target_name, &displaced)?;
            if rename.mode == RenameMode::Exchange {
                self.add_entry(&mut rename.source_dir, source_name, &mut displaced, source_cookie)?;
                self.store_moved(displaced, &rename.source_dir, now)?;
            } else {
                self.drop_link(displaced, now)?;
            }
        }

        self.add_entry(rename.target_dir_mut(), target_name, &mut file, target_cookie)?;
        self.store_moved(file, &rename.target_dir, now)?;

        rename.source_dir.update_mtime(now);
        self.store(&rename.source_dir)?;
        if !rename.is_within_one_dir() {
            rename.target_dir.update_mtime(now);
            self.store(&rename.target_dir)?;
        }
        Ok(())
    }

    fn store_moved(&mut self, mut file: InodeRow, new_dir: &InodeRow, now: Time) -> Result {
        file.update_ctime(now);
        self.store(&file)?;
        self.follow_retagging(file, new_dir)
    }

    /// One of a file's paths, or as much of its end as is known.
    pub(crate) fn path_of(&self, inode: Inode) -> Result<Vec<u8>> {
        let sql = "SELECT e.name, e.dir FROM inodes i JOIN entries e ON (e.dir, e.cookie, e.inode) = (i.parent, i.cookie, i.id) WHERE i.id = ?";
        let mut path = Vec::new();
        let mut current = inode.0;

        while current != Inode::ROOT.0 {
            let entry: Option<(Vec<u8>, u64)> = self.db.query_row(sql, [current], |row| row.try_into())?;
            match entry {
                Some((name, dir)) if path.len() < PATH_BYTES_MAX => {
                    path = [b"/".to_vec(), name, path].concat();
                    current = dir;
                }
                _ => return Ok([b"?".to_vec(), path].concat()),
            }
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }
}
