//! The file system of the sweep.

use super::driver::{Driver, START, identity};
use super::layout::{Impact, Tree};
use super::medium::Medium;
use super::{Fixture, Repaired, SETTLE_S, content};
use crate::Checked;
use crate::image::BLOCK;
use files::{FileSystemConfig, FileSystemVolume, Request};
use files_protocol::*;
use std::collections::BTreeMap;
use volume::repair::Rules;
use volume::{Device, Fault, Findings, Leader};
use wire::ImageId;

const ROOT: Handle = Handle { image: ImageId(0), snapshot: None, inode: Inode::ROOT, generation: 0 };
const XATTR: &[u8] = b"user.note";
/// Each is alone in the group of the same number.
const USERS: [u32; 3] = [1000, 1001, 1002];
const MAP: Op = Op::Map { offset: 0, len: IO_BYTES_MAX as u32 };
const DIRECTORIES: usize = 12;
const FILES_PER_DIRECTORY: usize = 36;

#[derive(Clone)]
struct File {
    attr: Attr,
    /// The data or the target, unless reading it fails.
    bytes: Option<Vec<u8>>,
    extents: Vec<MappedExtent>,
    xattr: Option<Vec<u8>>,
    entries: BTreeMap<Vec<u8>, Inode>,
    /// What each of `USERS` may do with it by any path.
    access: [u32; 3],
}

type Files = BTreeMap<Inode, File>;

pub struct FileSystem {
    files: Files,
    /// The files before the deletions, which lost commits may bring back.
    earlier: Files,
}

fn handle(inode: Inode) -> Handle {
    Handle { inode, ..ROOT }
}

fn permissions(attr: &Attr, user: u32) -> u32 {
    if attr.uid == user {
        // The owner can change the mode.
        0o7
    } else if attr.gid == user {
        attr.mode >> 3 & 0o7
    } else {
        attr.mode & 0o7
    }
}

fn create(name: &[u8], kind: FileKind, mode: u32, user: u32) -> Op {
    let mut create = Create::new(name, kind, mode);
    create.changes.uid = Some(user);
    create.changes.gid = Some(user);
    if kind == FileKind::Symlink {
        create.target = content(0, TARGET_BYTES_MAX as u64);
    }
    Op::Create(create)
}

fn remove(name: Vec<u8>) -> Op {
    Op::Remove { name, mode: RemoveMode::Any }
}

fn chmod(mode: u32) -> Op {
    Op::SetAttr { changes: AttrChanges { mode: Some(mode), ..AttrChanges::default() }, ctime: None }
}

fn write(file: Handle, offset: u64, len: u64) -> (Handle, Op) {
    (file, Op::Write { offset: Some(offset), bytes: content(file.inode.0 + offset, len) })
}

/// Long names give the trees three levels.
fn file_name(index: usize) -> Vec<u8> {
    format!("{index:02}{}", "-".repeat(170 + index)).into_bytes()
}

/// An I/O error becomes `None`, and any other is wrong.
fn unless_io(answer: Answer) -> Checked<Option<Reply>> {
    match answer {
        Err(Error::Io) => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

impl Driver<FileSystem> {
    fn answers(&mut self, calls: &[(Handle, Op)]) -> Checked<Vec<Answer>> {
        self.exchange(calls, |reply_to, (handle, op)| {
            let client =
                matches!(op, Op::Join { .. } | Op::Lock { .. } | Op::Open { .. }).then_some(ClientId(1));
            let credentials = Credentials { client, ..Credentials::default() };
            Request { reply_to, gateway: 0, call: Call { credentials, handle: *handle, op: op.clone() } }
        })
    }

    fn ask(&mut self, file: Handle, op: Op) -> Checked<Answer> {
        Ok(self.answers(&[(file, op)])?.remove(0))
    }

    /// Makes changes that have to succeed, and returns the new files.
    fn change(&mut self, calls: impl IntoIterator<Item = (Handle, Op)>) -> Checked<Vec<Handle>> {
        let mut children = Vec::new();
        for answer in self.answers(&Vec::from_iter(calls))? {
            children.extend(answer?.child.map(|attr| attr.handle));
        }
        Ok(children)
    }

    fn list(&mut self, directory: Handle) -> Checked<Option<Vec<Entry>>> {
        let mut all: Vec<Entry> = Vec::new();
        loop {
            let cookie = all.last().map_or(0, |entry| entry.cookie);
            let reply = unless_io(self.ask(directory, Op::List { cookie, limit: ENTRIES_MAX })?)?;
            let Some(Body::Entries { entries, is_end }) = reply.map(|reply| reply.body) else {
                return Ok(None);
            };
            ensure!(
                is_end || entries.last().is_some_and(|last| last.cookie > cookie),
                "a listing never ends"
            );

            all.extend(entries);
            if is_end {
                return Ok(Some(all));
            }
        }
    }

    /// Reads the contents of a file of any type. Returns `None` if the leader answers with an I/O error.
    fn read(&mut self, medium: &Medium, attr: Attr) -> Checked<Option<File>> {
        let mut file = File::unreadable(attr);
        if attr.kind == FileKind::Directory {
            let Some(entries) = self.list(attr.handle)? else { return Ok(None) };
            file.entries.extend(entries.into_iter().map(|entry| (entry.name, entry.attr.handle.inode)));
            return Ok(Some(file));
        }

        let op = if attr.kind == FileKind::Symlink { Op::ReadLink } else { MAP };
        match unless_io(self.ask(attr.handle, op)?)?.map(|reply| reply.body) {
            Some(Body::Bytes(target)) => file.bytes = Some(target),
            Some(Body::Map { len, pieces }) => {
                file.bytes = pieces.iter().try_fold(vec![0; len as usize], |mut bytes, piece| {
                    let data = medium.read(piece.address, piece.len)?;
                    bytes[piece.offset as usize..][..data.len()].copy_from_slice(&data);
                    Some(bytes)
                });
                file.extents = pieces;
            }
            _ => return Ok(None),
        }
        Ok(Some(file))
    }

    /// Reads all files of a sound file system.
    fn walk(&mut self, medium: &Medium) -> Checked<Files> {
        let mut files = Files::new();
        let mut pending = vec![(Inode::ROOT, [1; 3])];
        while let Some((inode, parent_access)) = pending.pop() {
            let attr = self.ask(handle(inode), Op::GetAttr)??.attr;
            let file = self.read(medium, attr)?;
            if attr.kind == FileKind::Directory {
                ensure!(
                    file.is_some() && !files.contains_key(&inode),
                    "{inode:?} has no listing, or two parents"
                );
            }

            let file = files.entry(inode).or_insert(file.unwrap_or(File::unreadable(attr)));
            if let Ok(Reply { body: Body::Bytes(value), .. }) =
                self.ask(attr.handle, Op::GetXattr { name: XATTR.into() })?
            {
                file.xattr = Some(value);
            }
            for (index, user) in USERS.into_iter().enumerate() {
                if parent_access[index] & 1 != 0 {
                    file.access[index] |= permissions(&attr, user);
                }
            }
            pending.extend(file.entries.values().map(|child| (*child, file.access)));
        }
        Ok(files)
    }

    fn fill_directory(&mut self, directory: Handle, number: usize) -> Checked<Vec<Handle>> {
        let files = self.change((0..FILES_PER_DIRECTORY).map(|index| {
            let mode = [0o644, 0o600, 0o666, 0o640][index % 4];
            (directory, create(&file_name(index), FileKind::File, mode, USERS[index % 2]))
        }))?;

        let mut changes = Vec::new();
        for (index, file) in (0..).zip(files.iter().copied()) {
            changes.push(write(file, 0, 1 + index * index * 4));
            if index % 4 == 1 {
                changes.extend([2, 4].map(|block| write(file, block * BLOCK, 100)));
            }
            if index % 12 == 2 {
                let value =
                    content(file.inode.0, if index == 2 && number.is_multiple_of(4) { 9000 } else { 300 });
                changes.push((file, Op::SetXattr { name: XATTR.into(), value, mode: XattrMode::Any }));
            }
        }
        self.change(changes)?;
        Ok(files)
    }
}

impl File {
    fn unreadable(attr: Attr) -> Self {
        Self { attr, bytes: None, extents: Vec::new(), xattr: None, entries: BTreeMap::new(), access: [0; 3] }
    }

    fn has_intact_data(&self, medium: &Medium) -> bool {
        self.extents.iter().all(|extent| medium.read(extent.address, extent.len).is_some())
    }
}

/// The attributes that neither a takeover nor the loss of another file changes.
fn stable(attr: &Attr) -> (Inode, FileKind, u32, u32, u32, u64) {
    (attr.handle.inode, attr.kind, attr.mode, attr.uid, attr.gid, attr.size)
}

impl FileSystem {
    /// Nothing that is there may be wrong, or open to somebody new.
    fn judge_found(&self, found: &Files, impact: &Impact) -> Checked {
        for (inode, file) in found {
            let current = self.files.get(inode);
            let allowed = current.map_or([0; 3], |current| current.access);
            let has_no_more = file.access.iter().zip(allowed).all(|(access, allowed)| access & !allowed == 0);
            ensure!(has_no_more, "{inode:?} gives the access {:?}, and gave {allowed:?}", file.access);

            let Some(original) = current.or(self.earlier.get(inode)) else { continue };
            if let (Some(bytes), Some(expected)) = (&file.bytes, &original.bytes) {
                ensure!(expected.starts_with(bytes), "{inode:?} has wrong bytes");
            }
            ensure!(file.xattr.is_none() || file.xattr == original.xattr, "{inode:?} has a wrong attribute");
            ensure!(
                current.is_some()
                    || impact.may_lose_commits
                    || impact.touches_any("inodes")
                    || impact.touches_any("entries"),
                "the deleted {inode:?} is back"
            );
        }
        Ok(())
    }

    /// A file that has lost only its inode is whole. After lost commits the end of a few is unknown, and those are counted.
    fn judge_lost_inodes(&self, found: &Files, medium: &Medium, impact: &Impact, incomplete: u64) -> Checked {
        /// Of the files on a leaf of extents, only the last and the one after it have no neighbour there.
        const FILES_PER_UNKNOWN_END: u64 = 20;

        let mut files = 0;
        let mut unreadable = 0;
        for (inode, original) in self.files.iter().filter(|(inode, _)| impact.touches("inodes", inode.0)) {
            let Some(file) = found.get(inode).filter(|_| original.attr.kind == FileKind::File) else {
                continue;
            };
            let is_recent = impact.may_lose_commits && !self.earlier.contains_key(inode);
            ensure!(
                is_recent || file.bytes.is_none() || file.bytes == original.bytes,
                "{inode:?} ends early"
            );

            // A hole cannot be told from a lost extent.
            let is_plain = original.extents.len() == 1 && !is_recent;
            if is_plain && original.has_intact_data(medium) && !impact.touches("extents", inode.0) {
                files += 1;
                unreadable += u64::from(file.bytes.is_none());
            }
        }

        let may_lack_extents = impact.may_lose_commits || impact.touches_any("extents");
        let allowed = if may_lack_extents { incomplete.min(2 + files / FILES_PER_UNKNOWN_END) } else { 0 };
        ensure!(unreadable <= allowed, "{unreadable} of {files} whole files without an inode cannot be read");
        Ok(())
    }

    fn judge_untouched(&self, found: &Files, medium: &Medium, impact: &Impact) -> Checked {
        for (inode, original) in &self.files {
            for (name, child) in &original.entries {
                // The table and its index each have all of an entry.
                let lost_copies =
                    ["entries", "cookies"].iter().filter(|tree| impact.touches(tree, child.0)).count();
                let is_lost = lost_copies == 2
                    || (impact.may_lose_commits && (lost_copies == 1 || impact.touches("inodes", child.0)));
                let named = found.get(inode).and_then(|directory| directory.entries.get(name));
                ensure!(is_lost || named == Some(child), "{child:?} has lost its name in {inode:?}");
            }

            for extent in &original.extents {
                ensure!(medium.read(extent.address, 1) != Some(vec![0]), "data of {inode:?} was discarded");
            }
            if impact.touches("inodes", inode.0) || (*inode == Inode::ROOT && impact.may_lose_commits) {
                continue;
            }

            let file = found.get(inode).ok_or_else(|| format!("{inode:?} is gone"))?;
            ensure!(stable(&file.attr) == stable(&original.attr), "{:?} was {:?}", file.attr, original.attr);
            ensure!(
                file.xattr == original.xattr || impact.touches("xattrs", inode.0),
                "{inode:?} lacks its attribute"
            );
            if !impact.touches("extents", inode.0) && original.has_intact_data(medium) {
                ensure!(file.bytes == original.bytes, "{inode:?} cannot be read");
            }
        }
        Ok(())
    }
}

impl Fixture for FileSystem {
    type Volume = FileSystemVolume;
    const RULES: Rules = files::REPAIR_RULES;
    const TREES: &[Tree] = &[
        Tree { name: "inodes", subjects: "SELECT '' || id FROM inodes ORDER BY id", is_shared: false },
        Tree {
            name: "entries",
            subjects: "SELECT '' || inode FROM entries ORDER BY dir, name",
            is_shared: false,
        },
        Tree {
            name: "cookies",
            subjects: "SELECT '' || inode FROM entries ORDER BY dir, cookie",
            is_shared: false,
        },
        Tree {
            name: "extents",
            subjects: "SELECT '' || inode FROM extents ORDER BY inode, offset",
            is_shared: false,
        },
        Tree { name: "xattrs", subjects: "SELECT '' || inode FROM xattrs ORDER BY rowid", is_shared: false },
        Tree { name: "sqlite_autoindex_xattrs_1", subjects: "SELECT '' FROM xattrs", is_shared: false },
    ];
    const NAME_TABLES: &[&str] = &["inodes", "entries"];
    // Each batch has a directory. The inode numbers leave gaps, as deletions do.
    const FILL: &[&str] = &[
        "INSERT INTO inodes VALUES (2 * ?1 + 9, 1, 2, 493, 2, 0, 0, 4096, 0, 0, 0, 0, 1, ?1 + 3, 0, ?2 + 3, NULL)",
        "INSERT INTO entries VALUES (1, CAST('directory-' || ?1 AS BLOB), ?1 + 3, 2 * ?1 + 9)",
        "UPDATE inodes SET links = links + 1, extra = ?1 + 4 WHERE id = 1",
        "INSERT INTO inodes SELECT 2 * n + 10, 1 << 30, 1, 420, 1, 0, 0, 1, 4096, 1 << 60, 1 << 60, 1 << 60, 2 * ?1 + 9,
            n - ?1 + 3, 0, 0, NULL FROM numbers",
        "INSERT INTO entries SELECT 2 * ?1 + 9, CAST(format('picture-%010d.jpeg', n) AS BLOB), n - ?1 + 3, 2 * n + 10 FROM numbers",
        "INSERT INTO extents SELECT 2 * n + 10, 0, 1, 4096, address FROM numbers",
        "UPDATE accounts SET bytes = bytes + 4096 * ?2, files = files + ?2 + 1",
        "REPLACE INTO settings VALUES ('next inode', 2 * (?1 + ?2) + 10)",
    ];
    const COUNT_NAMED: &str = "SELECT count(*) FROM entries d CROSS JOIN entries e CROSS JOIN inodes
        WHERE d.dir = 1 AND CAST(d.name AS TEXT) GLOB 'directory-*' AND e.dir = d.inode AND id = e.inode AND size = 1
        AND e.name = CAST(format('picture-%010d.jpeg', id / 2 - 5) AS BLOB)";
    const MISTAKES: &[(&str, &str)] = &[
        ("UPDATE inodes SET mode = mode | 1 WHERE kind = 2", "gives the access"),
        ("UPDATE inodes SET size = size + 1 WHERE kind = 1 AND uid", "wrong bytes"),
        ("UPDATE entries SET name = x'61' WHERE name = CAST('link' AS BLOB)", "has lost its name"),
        ("DELETE FROM xattrs", "lacks its attribute"),
    ];

    fn judge_read_only() -> Checked {
        let range = |kind| Lock { owner: vec![1], pid: 1, kind, first: 0, last: 9 };
        let lock = |kind| Op::Lock { lock: range(kind), reclaim: false };
        let medium = Medium::default();
        let mut driver = Driver::<Self>::open(medium.device(), START)?;
        let file = driver.change([(ROOT, create(b"locked", FileKind::File, 0o644, 0))])?[0];
        driver.change([
            (ROOT, Op::Join { verifier: 1, label: String::new() }),
            (file, lock(LockKind::Write)),
        ])?;

        let release = |driver: &mut Driver<Self>, expected: Body| -> Checked {
            let test = Op::TestLock(range(LockKind::Write));
            ensure!(driver.ask(file, test.clone())??.body != Body::None, "the lock is not stored");
            ensure!(driver.ask(file, lock(LockKind::None))??.body == expected, "the durability is misstated");
            ensure!(driver.ask(file, test)??.body == Body::None, "the lock stays");
            Ok(())
        };

        driver.leader =
            Leader::open_read_only(medium.device(), identity(), Self::config(), START, Fault::NoSpace)?;
        release(&mut driver, Body::Applied(false))?;
        ensure!(driver.ask(file, lock(LockKind::Read))?.is_err(), "a lock is granted");
        release(&mut Driver::open(medium.device(), START)?, Body::None)
    }

    fn config() -> FileSystemConfig {
        FileSystemConfig::default()
    }

    fn check(device: Box<dyn Device>) -> volume::Result<Findings> {
        files::check(device)
    }

    fn build(medium: &Medium) -> Checked<Self> {
        let mut driver = Driver::<Self>::open(medium.device(), START)?;
        let mut directories = Vec::new();
        let mut files = Vec::new();
        for number in 0..DIRECTORIES {
            let parent = if number % 3 == 0 { ROOT } else { directories[number - 1] };
            let mode = if number % 4 == 3 { 0o700 } else { 0o755 };
            let op = create(
                format!("directory-{number}").as_bytes(),
                FileKind::Directory,
                mode,
                USERS[number % 2],
            );
            directories.extend(driver.change([(parent, op)])?);
            files.push(driver.fill_directory(directories[number], number)?);
            driver.restart_log(medium)?;
        }

        let quota = |account| Op::SetQuota { account, bytes: Some(1 << 30), files: Some(10_000) };
        let lock = Lock { owner: vec![1], pid: 1, kind: LockKind::Write, first: 0, last: u64::MAX };
        let rename = |index, to| Op::Rename {
            name: file_name(index),
            to,
            to_name: b"moved".into(),
            mode: RenameMode::NoReplace,
        };
        driver.change([
            (directories[0], create(b"symlink", FileKind::Symlink, 0o777, USERS[0])),
            (directories[0], create(b"empty", FileKind::Directory, 0o755, USERS[0])),
            (directories[7], Op::Link { name: b"link".into(), file: files[0][1] }),
            (directories[9], quota(Account::Tree(directories[9].inode))),
            (ROOT, quota(Account::User(USERS[0]))),
            (ROOT, Op::Join { verifier: 0, label: "sweep".into() }),
            (files[1][1], Op::Open { read: true, write: true }),
            (files[1][1], Op::Lock { lock, reclaim: false }),
        ])?;
        let earlier = driver.walk(medium)?;

        // Free pages keep deleted rows, and rows with rights that were taken away later.
        for number in [2, 5, 6] {
            driver.change(
                (3..FILES_PER_DIRECTORY).map(|index| (directories[number], remove(file_name(index)))),
            )?;
        }
        driver
            .change([(directories[8], remove(file_name(2))), (directories[0], rename(4, directories[3]))])?;
        driver.pass(SETTLE_S)?;
        driver.change(files.iter().map(|files| (files[0], chmod(0o600))))?;
        driver.restart_log(medium)?;

        // These changes are only in the log. Its very last commit takes rights away.
        driver.change([(directories[1], remove(file_name(6)))])?;
        driver.change([(directories[1], rename(8, directories[4]))])?;
        let recent = driver.change((0..8).map(|index| {
            (directories[10], create(&file_name(50 + index), FileKind::File, 0o644, USERS[0]))
        }))?;
        driver.change(recent.iter().map(|file| write(*file, 0, 500)))?;
        driver.change([(directories[9], chmod(0o700))])?;
        driver.change([(files[0][10], chmod(0o600))])?;
        Ok(Self { files: driver.walk(medium)?, earlier })
    }

    fn judge_damaged(&self, driver: &mut Driver<Self>, medium: &Medium) -> Checked<u64> {
        let mut errors = 0;
        for (inode, original) in &self.files {
            let file = original.attr.handle;
            if unless_io(driver.ask(file, Op::GetAttr)?)?.is_none() {
                errors += 1;
                continue;
            }

            match driver.read(medium, original.attr)? {
                None => errors += 1,
                Some(seen) => {
                    ensure!(seen.entries == original.entries, "{inode:?} has a wrong listing");
                    ensure!(
                        seen.bytes.is_none() || seen.bytes == original.bytes,
                        "{inode:?} has wrong bytes"
                    );
                }
            }
            if let Some(value) = &original.xattr {
                match unless_io(driver.ask(file, Op::GetXattr { name: XATTR.into() })?)? {
                    None => errors += 1,
                    Some(reply) => {
                        ensure!(reply.body == Body::Bytes(value.clone()), "{inode:?} has a wrong attribute")
                    }
                }
            }

            let lookups =
                Vec::from_iter(original.entries.keys().map(|name| (file, Op::Lookup { name: name.clone() })));
            for (answer, child) in driver.answers(&lookups)?.into_iter().zip(original.entries.values()) {
                match unless_io(answer)?.and_then(|reply| reply.child) {
                    None => errors += 1,
                    Some(attr) => {
                        ensure!(stable(&attr) == stable(&self.files[child].attr), "{attr:?} is wrong")
                    }
                }
            }
        }
        Ok(errors)
    }

    fn add(&self, driver: &mut Driver<Self>, name: &str, first_unused_address: u64) -> Checked<bool> {
        let created = unless_io(driver.ask(ROOT, create(name.as_bytes(), FileKind::File, 0o600, 0))?)?;
        let Some(Attr { handle: file, .. }) = created.and_then(|reply| reply.child) else { return Ok(false) };
        ensure!(self.files.keys().all(|used| *used < file.inode), "{:?} is used again", file.inode);

        if unless_io(driver.answers(&[write(file, 0, 1)])?.remove(0))?.is_none() {
            return Ok(false);
        }
        let Body::Map { pieces, .. } = driver.ask(file, MAP)??.body else {
            return Err("there is no map".into());
        };
        ensure!(
            pieces.first().is_some_and(|piece| piece.address >= first_unused_address),
            "{pieces:?} is used again"
        );
        Ok(true)
    }

    fn contains(driver: &mut Driver<Self>, name: &str) -> Checked<bool> {
        let found = driver.ask(ROOT, Op::Lookup { name: name.into() })?;
        Ok(found.is_ok_and(|reply| reply.child.is_some_and(|attr| attr.size == 1)))
    }

    fn delete_some(&self, driver: &mut Driver<Self>) -> Checked {
        let entries = self
            .files
            .iter()
            .flat_map(|(inode, file)| file.entries.keys().map(|name| (handle(*inode), name)));
        driver.answers(&Vec::from_iter(
            entries.step_by(9).map(|(directory, name)| (directory, remove(name.clone()))),
        ))?;
        Ok(())
    }

    fn judge_repaired(&self, driver: &mut Driver<Self>, repaired: Repaired<'_>) -> Checked {
        let Repaired { medium, impact, report } = repaired;
        let found = driver.walk(medium)?;
        self.judge_found(&found, impact)?;
        self.judge_lost_inodes(&found, medium, impact, report.incomplete)?;
        self.judge_untouched(&found, medium, impact)
    }
}
