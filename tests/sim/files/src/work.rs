//! Draws a group's next batch.

use crate::group::Group;
use crate::image::{BLOCK, Image};
use crate::model::{CELLS, File, XATTR, pattern};
use files_protocol::*;
use sim_env::rng::Stream;

/// Reads all of a file.
pub const READ: Op = Op::Map { offset: 0, len: u32::MAX };
pub const LIST: Op = Op::List { cookie: 0, limit: ENTRIES_MAX };
/// Files stop growing at about this size.
const FILE_BYTES: u64 = 400 << 10;

pub struct Work<'a> {
    pub group: &'a mut Group,
    pub image: &'a mut Image,
    pub rng: &'a mut Stream,
    /// Long attributes fill the log, so that there are checkpoints.
    pub is_heavy: bool,
}

impl Work<'_> {
    fn one_of<T: Copy, const N: usize>(&mut self, all: [T; N]) -> T {
        all[self.rng.below(N as u64) as usize]
    }

    fn file(&mut self, is_fit: impl Fn(&File) -> bool) -> Option<Handle> {
        let all = Vec::from_iter(self.group.tree.files.values().filter(|it| is_fit(it)).map(|it| it.handle));
        self.rng.pick(&all).copied()
    }

    fn dir(&mut self) -> Handle {
        self.file(File::is_dir).unwrap_or(self.group.top)
    }

    fn name(&mut self) -> Vec<u8> {
        vec![self.one_of(*b"abcd\xff")]
    }

    /// Mostly one that is taken.
    fn entry(&mut self) -> (Handle, Vec<u8>) {
        let all = self
            .group
            .tree
            .files
            .values()
            .flat_map(|dir| dir.entries.keys().map(|name| (dir.handle, name.clone())));
        let found = self.rng.pick(&Vec::from_iter(all)).cloned();
        found.filter(|_| self.rng.below(8) > 0).unwrap_or_else(|| (self.dir(), self.name()))
    }

    fn push_as(&mut self, who: Credentials, at: Handle, op: Op, direct: Vec<u8>) {
        let once = Some(IdempotencyKey(
            (u128::from(self.rng.bits()) << 64 | u128::from(self.rng.bits())).to_le_bytes(),
        ));
        self.group
            .push(Call { credentials: Credentials { idempotency_key: once, ..who }, handle: at, op }, direct);
    }

    fn push(&mut self, at: Handle, op: Op) {
        self.push_as(self.group.who.clone(), at, op, Vec::new());
    }

    fn push_for(&mut self, client: ClientId, at: Handle, op: Op) {
        self.push_as(Credentials { client: Some(client), ..self.group.who.clone() }, at, op, Vec::new());
    }

    /// `is_wary`: there is a new leader, so a cache would look at its file again.
    pub fn draw(&mut self, is_wary: bool) {
        self.group.batch.met_full_pool = self.image.is_full;
        let favourite =
            self.group.favourite.and_then(|it| self.group.tree.files.get(&it)).map(|it| it.handle);
        let file = favourite
            .filter(|_| is_wary || self.rng.below(4) > 0)
            .or_else(|| self.file(|it| it.kind == FileKind::File));
        match (file, self.rng.below(20)) {
            (Some(file), _) if is_wary => self.push(file, READ),
            (Some(_), 0..6) if self.is_heavy => self.xattr(),
            (Some(file), 0..4 | 6..10) => self.data(file),
            (Some(file), 10) => self.push(file, READ),
            (Some(file), 11..14) => self.share(file),
            (None, _) | (_, 14 | 15) => self.create(),
            _ => self.names(),
        }
    }

    fn create(&mut self) {
        let dir = self.dir();
        let [one, other, _] = self.group.clients();
        let (kind, mode) = self.rng.weighted(
            (5, (FileKind::File, 0o644)),
            &[(2, (FileKind::Directory, 0o755)), (1, (FileKind::Symlink, 0o777))],
        );
        let mut new = Create::new(&self.name(), kind, mode);
        match kind {
            FileKind::Symlink => new.target = self.name(),
            FileKind::File => {
                new.existing = self.one_of([IfExists::Refuse, IfExists::Use]);
                new.open = self.rng.below(3) == 0;
                new.changes.size = self.rng.coin().then_some(0);
            }
            _ => {}
        }
        let client = self.one_of([one, other]);
        self.push_for(client, dir, Op::Create(new));
    }

    fn xattr(&mut self) {
        let at = self.file(|_| true).unwrap_or(self.group.top);
        let name = XATTR.to_vec();
        let value =
            pattern(at.inode, self.rng.bits(), if self.is_heavy { XATTR_BYTES_MAX as u64 } else { 20 });
        let mode = self.rng.weighted((8, XattrMode::Any), &[(1, XattrMode::Create), (1, XattrMode::Replace)]);
        let op = if self.rng.below(8) == 0 {
            Op::RemoveXattr { name }
        } else {
            Op::SetXattr { name, value, mode }
        };
        self.push(at, op);
    }

    fn names(&mut self) {
        let (dir, name) = self.entry();
        let any = self.file(|_| true).unwrap_or(self.group.top);
        let (at, op) = match self.rng.below(16) {
            0..4 => (
                dir,
                Op::Remove {
                    name,
                    mode: self.one_of([
                        RemoveMode::File,
                        RemoveMode::Directory,
                        RemoveMode::Any,
                        RemoveMode::Any,
                    ]),
                },
            ),
            4..9 => {
                let (to, to_name) = if self.rng.coin() { self.entry() } else { (self.dir(), self.name()) };
                let how = self.one_of([
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ]);
                (dir, Op::Rename { name, to, to_name, mode: how })
            }
            9 | 10 => (self.dir(), Op::Link { name: self.name(), file: any }),
            11 => (self.one_of([dir, dir, any]), if self.rng.coin() { LIST } else { Op::Lookup { name } }),
            12 => (self.rng.pick(&self.group.gone).copied().unwrap_or(any), Op::GetAttr),
            13 => {
                (any, set(AttrChanges { mode: Some(self.one_of([0o700, 0o750])), ..AttrChanges::default() }))
            }
            14 if self.group.bytes_max.is_none() => {
                let top = self.group.top;
                let bytes = self.rng.coin().then_some(1 << 40);
                let op = Op::SetQuota { account: Account::Tree(top.inode), bytes, files: None };
                return self.push_as(Credentials::default(), top, op, Vec::new());
            }
            _ => return self.xattr(),
        };
        self.push(at, op);
    }

    fn share(&mut self, file: Handle) {
        let [one, other, _] = self.group.clients();
        let client = self.one_of([one, other]);
        let (at, op) = match self.rng.below(22) {
            16.. => {
                (file, Op::AddShare(Share { access: self.one_of([1, 2, 3]), deny: self.one_of([1, 2, 2]) }))
            }
            0..3 => (file, Op::Open { read: true, write: true }),
            3..6 => (self.file(|it| it.opens.contains(&client)).unwrap_or(file), Op::Close),
            6 => (self.group.top, Op::Join { verifier: self.rng.bits(), label: String::new() }),
            _ => {
                let first = self.rng.below(CELLS);
                let kind = self.one_of([LockKind::Read, LockKind::Write, LockKind::None]);
                let last =
                    Some(self.rng.between(first, CELLS - 1)).filter(|it| *it < CELLS - 1).unwrap_or(u64::MAX);
                (file, Op::Lock { lock: Lock { owner: vec![1], pid: 0, kind, first, last }, reclaim: false })
            }
        };
        self.push_for(client, at, op);
    }

    fn size(&self, file: Handle) -> u64 {
        self.group.latest().files.get(&file.inode).map_or(0, File::size)
    }

    fn range(&mut self, file: Handle) -> (u64, u64) {
        let size = self.size(file);
        let longest = self.rng.weighted((8, 9000), &[(4, 100), (1, 200 << 10)]);
        let beyond = self.one_of([0, 0, 20_000]);
        let offset = self.rng.below(size.min(FILE_BYTES) + beyond + 1);
        let len = 1 + self.rng.below(longest);
        match self.rng.below(4) {
            0 => (offset - offset % BLOCK, len.next_multiple_of(BLOCK)),
            1 => (size.min(FILE_BYTES), len),
            _ => (offset, len),
        }
    }

    fn bytes(&mut self, file: Handle, len: u64) -> Vec<u8> {
        // Each of the extents that it fills or splits may count a further block.
        self.group.spent_bytes += 2 * len + 8 * BLOCK;
        pattern(file.inode, self.rng.bits(), len)
    }

    fn write(&mut self, file: Handle, offset: Option<u64>, len: u64) {
        let bytes = self.bytes(file, len);
        self.push(file, Op::Write { offset, bytes });
    }

    fn data(&mut self, file: Handle) {
        self.group.favourite = Some(file.inode);
        let (reserved, hold) = &self.group.reserved;
        let [.., gateway] = self.group.clients();
        let has_room = !self.image.is_full && self.group.bytes_max.is_none();
        match self.rng.below(8) {
            0 if reserved.is_empty() || *hold != self.image.hold => {
                self.push_for(gateway, self.group.top, Op::Reserve)
            }
            0..4 if has_room => self.burst(file),
            4 => {
                // Neighbours, which share blocks.
                let mut offset = self.range(file).0;
                for _ in 0..self.rng.between(2, 5) {
                    let len = self.range(file).1;
                    self.write(file, Some(offset), len);
                    offset += len;
                }
            }
            5 | 6 => {
                // Likely an overwrite, which waits for no commit.
                let offset = self.size(file).saturating_sub(10);
                let len = self.rng.between(1, 10);
                self.write(file, Some(offset), len);
            }
            _ => self.change(file),
        }
    }

    fn burst(&mut self, file: Handle) {
        self.group.batch.is_strict = true;
        if self.rng.below(3) == 0 {
            self.push(file, READ);
        }
        for _ in 0..self.rng.between(1, 5) {
            self.change(file);
        }
        let tree = &self.group.tree;
        let mut entries =
            tree.files.values().flat_map(|dir| dir.entries.iter().map(|entry| (dir.handle, entry)));
        if let Some((dir, (name, _))) = entries.find(|(_, (_, inode))| **inode == file.inode)
            && tree.names(file.inode) == 1
            && !self.group.opened.contains(&file)
            && self.rng.below(6) == 0
        {
            let name = name.clone();
            self.group.batch.is_race = true;
            self.push(dir, Op::Remove { name, mode: RemoveMode::File });
        }
    }

    fn change(&mut self, file: Handle) {
        let (offset, len) = self.range(file);
        let (reserved, hold) = self.group.reserved.clone();
        match self.rng.below(10) {
            0 | 1 => self.push(file, set(AttrChanges { size: Some(offset), ..AttrChanges::default() })),
            2 => {
                self.group.spent_bytes += BLOCK;
                self.push(file, Op::Punch { offset, len });
            }
            3 | 4 if self.size(file) < FILE_BYTES => self.write(file, None, len),
            5..8 if !reserved.is_empty() && hold == self.image.hold && !self.image.is_full => {
                let address = reserved.start + offset % BLOCK;
                let bytes = self.bytes(file, len);
                let [.., owner] = self.group.clients();
                self.group.reserved.0.start = (address + len).next_multiple_of(BLOCK);
                self.image.write_data(address, &bytes);
                self.image.count("direct writes");
                self.push_as(
                    self.group.who.clone(),
                    file,
                    Op::Adopt { offset, len: len as u32, address, owner },
                    bytes,
                );
            }
            _ => self.write(file, Some(offset), len),
        }
    }
}

fn set(changes: AttrChanges) -> Op {
    Op::SetAttr { changes, ctime: None }
}
