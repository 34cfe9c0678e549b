//! What a directory and all below it should hold, and what each request should do to that.

use files_protocol::*;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Stands for a new file until the answer tells its number.
pub const NEW: Inode = Inode(0);
/// Locks are on these first bytes. The last stands for all that follow, too.
pub const CELLS: u64 = 6;
/// The one extended attribute.
pub const XATTR: &[u8] = b"user.x";

/// Bytes for a file. None is zero, and each bears a mark of the file.
pub fn pattern(file: Inode, seed: u64, len: u64) -> Vec<u8> {
    let byte =
        |at: u64| (seed.wrapping_add(at).wrapping_pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
    let mark = (file.0 % 15 + 1) as u8;
    // A prime, so that bytes which are off by whole blocks differ.
    let period: Vec<u8> = (0..len.min(1021)).map(|at| byte(at) & 0xf0 | mark).collect();
    let mut bytes = period.repeat(len.div_ceil(1021) as usize);
    bytes.truncate(len as usize);
    bytes
}

pub fn mark_of(byte: u8) -> u8 {
    byte & 0x0f
}

pub fn cells(lock: &Lock) -> std::ops::RangeInclusive<u64> {
    lock.first..=lock.last.min(CELLS - 1)
}

#[derive(Clone)]
pub struct File {
    pub handle: Handle,
    pub kind: FileKind,
    pub mode: u32,
    /// Its data, or its target.
    pub bytes: Rc<Vec<u8>>,
    /// Rises when its bytes or entries change.
    pub version: u64,
    pub entries: BTreeMap<Vec<u8>, Inode>,
    pub xattr: Option<Rc<Vec<u8>>>,
    pub opens: Vec<ClientId>,
    pub shares: BTreeMap<ClientId, Share>,
    /// Whether each locked byte of each client is locked for writing.
    pub locks: BTreeMap<(ClientId, u64), bool>,
}

impl File {
    pub fn new(handle: Handle, kind: FileKind, mode: u32) -> Self {
        Self {
            handle,
            kind,
            mode,
            bytes: Rc::default(),
            version: 0,
            entries: BTreeMap::new(),
            xattr: None,
            opens: Vec::new(),
            shares: BTreeMap::new(),
            locks: BTreeMap::new(),
        }
    }

    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn edit(&mut self, edit: impl FnOnce(&mut Vec<u8>)) -> Result<(), Error> {
        refuse(self.is_dir(), Error::IsDirectory)?;
        refuse(self.kind != FileKind::File, Error::Invalid)?;
        let before = self.bytes.clone();
        edit(Rc::make_mut(&mut self.bytes));
        self.version += u64::from(before != self.bytes);
        Ok(())
    }

    fn write(&mut self, offset: u64, new: &[u8]) -> Result<(), Error> {
        let range = offset as usize..offset as usize + new.len();
        self.edit(|bytes| {
            bytes.resize(bytes.len().max(range.end), 0);
            bytes[range].copy_from_slice(new);
        })
    }

    pub fn denies(&self, client: Option<ClientId>, share: Share) -> bool {
        self.shares.iter().any(|(holder, held)| Some(*holder) != client && held.conflicts_with(share))
    }

    fn close(&mut self, client: Option<ClientId>) {
        self.opens.retain(|it| Some(*it) != client);
        self.shares.retain(|it, _| Some(*it) != client);
    }

    pub fn conflicts(&self, client: Option<ClientId>, lock: &Lock) -> bool {
        let is_in_the_way = |((holder, cell), writes): (&(ClientId, u64), &bool)| {
            Some(*holder) != client && cells(lock).contains(cell) && (*writes || lock.kind == LockKind::Write)
        };
        lock.kind != LockKind::None && self.locks.iter().any(is_in_the_way)
    }
}

fn refuse(is_so: bool, error: Error) -> Result<(), Error> {
    if is_so { Err(error) } else { Ok(()) }
}

#[derive(Clone)]
pub struct Tree {
    pub top: Inode,
    pub files: BTreeMap<Inode, File>,
    /// How many its quota allows.
    pub files_max: Option<u64>,
}

impl Tree {
    fn file(&mut self, inode: Inode) -> Result<&mut File, Error> {
        self.files.get_mut(&inode).ok_or(Error::Stale)
    }

    fn is_dir(&self, inode: Inode) -> bool {
        self.files.get(&inode).is_some_and(File::is_dir)
    }

    pub fn child(&self, dir: Inode, name: &[u8]) -> Result<Option<Inode>, Error> {
        let dir = self.files.get(&dir).ok_or(Error::Stale)?;
        refuse(!dir.is_dir(), Error::NotDirectory)?;
        Ok(dir.entries.get(name).copied())
    }

    pub fn names(&self, inode: Inode) -> usize {
        self.files.values().flat_map(|dir| dir.entries.values()).filter(|it| **it == inode).count()
    }

    fn holds(&self, above: Inode, inode: Inode) -> bool {
        above == inode
            || self.files.get(&above).is_some_and(|dir| dir.entries.values().any(|it| self.holds(*it, inode)))
    }

    /// Whether attributes are those of a file.
    pub fn fits(&self, inode: Inode, attr: &Attr) -> bool {
        let Some(file) = self.files.get(&inode) else { return false };
        let links = match file.is_dir() {
            true => 2 + file.entries.values().filter(|it| self.is_dir(**it)).count(),
            false => self.names(inode),
        };
        (inode == NEW || (attr.handle.inode, attr.handle.generation) == (inode, file.handle.generation))
            && (attr.kind, attr.mode, attr.links as usize) == (file.kind, file.mode, links)
            && (file.is_dir() || attr.size == file.size())
    }

    /// The new file has got this handle.
    pub fn christen(&mut self, handle: Handle) {
        if let Some(file) = self.files.remove(&NEW) {
            self.files.insert(handle.inode, File { handle, ..file });
            let entries = self.files.values_mut().flat_map(|dir| dir.entries.values_mut());
            entries.filter(|it| **it == NEW).for_each(|it| *it = handle.inode);
        }
    }

    fn set(&mut self, dir: Inode, name: &[u8], to: Option<Inode>) -> Result<(), Error> {
        let dir = self.file(dir)?;
        dir.version += 1;
        dir.entries.remove(name);
        dir.entries.extend(to.map(|to| (name.to_vec(), to)));
        Ok(())
    }

    /// The tree after a call. `direct`: what a gateway has written for it.
    pub fn after(&self, call: &Call, direct: &[u8]) -> Result<Self, Error> {
        let mut tree = self.clone();
        tree.apply(call, direct)?;
        let named: Vec<Inode> = tree.files.values().flat_map(|dir| dir.entries.values().copied()).collect();
        tree.files
            .retain(|inode, file| *inode == self.top || named.contains(inode) || !file.opens.is_empty());
        Ok(tree)
    }

    fn apply(
        &mut self,
        Call { credentials: who, handle: at, op }: &Call,
        direct: &[u8],
    ) -> Result<(), Error> {
        let at = at.inode;
        let client = who.client;
        let file = self.file(at)?;
        match op {
            Op::Write { offset, bytes } => file.write(offset.unwrap_or(file.size()), bytes)?,
            Op::Adopt { offset, .. } => file.write(*offset, direct)?,
            Op::Punch { offset, len } => {
                let [start, end] = [*offset, offset + len].map(|it| it.min(file.size()) as usize);
                file.edit(|bytes| bytes[start..end].fill(0))?;
            }
            Op::SetAttr { changes, .. } => {
                changes.size.map(|size| file.edit(|bytes| bytes.resize(size as usize, 0))).transpose()?;
                file.mode = changes.mode.filter(|_| file.kind != FileKind::Symlink).unwrap_or(file.mode);
            }
            Op::SetXattr { value, mode, .. } => {
                refuse(*mode == XattrMode::Create && file.xattr.is_some(), Error::Exists)?;
                refuse(*mode == XattrMode::Replace && file.xattr.is_none(), Error::NoAttribute)?;
                file.xattr = Some(Rc::new(value.clone()));
            }
            Op::RemoveXattr { .. } => file.xattr.take().map(drop).ok_or(Error::NoAttribute)?,
            Op::Open { .. } => file.opens.extend(client),
            Op::Close => file.close(client),
            Op::AddShare(share) if !file.denies(client, *share) => {
                file.opens.extend(client);
                let held = file.shares.entry(client.ok_or(Error::Expired)?).or_default();
                *held = held.union(*share);
            }
            Op::Lock { lock, .. } if !file.conflicts(client, lock) => {
                for key in cells(lock).filter_map(|cell| Some((client?, cell))) {
                    file.locks.remove(&key);
                    file.locks
                        .extend((lock.kind != LockKind::None).then_some((key, lock.kind == LockKind::Write)));
                }
            }
            Op::Join { .. } => {
                for file in self.files.values_mut() {
                    file.close(client);
                    file.locks.retain(|(it, _), _| Some(*it) != client);
                }
            }
            Op::List { .. } => refuse(!file.is_dir(), Error::NotDirectory)?,
            Op::Lookup { name } => self.child(at, name)?.map(drop).ok_or(Error::NotFound)?,
            Op::Create(new) => self.create(at, new, client.filter(|_| new.open))?,
            Op::Link { name, file } => {
                refuse(self.child(at, name)?.is_some(), Error::Exists)?;
                refuse(self.is_dir(file.inode), Error::NotPermitted)?;
                refuse(self.names(file.inode) == 0, Error::NotFound)?;
                self.set(at, name, Some(file.inode))?;
            }
            Op::Remove { name, mode: what } => {
                let file = self.file(self.child(at, name)?.ok_or(Error::NotFound)?)?;
                refuse(*what == RemoveMode::File && file.is_dir(), Error::IsDirectory)?;
                refuse(*what == RemoveMode::Directory && !file.is_dir(), Error::NotDirectory)?;
                refuse(!file.entries.is_empty(), Error::NotEmpty)?;
                self.set(at, name, None)?;
            }
            Op::Rename { name, to, to_name, mode: how } => {
                self.rename((at, name), (to.inode, to_name), *how)?
            }
            _ => {}
        }
        Ok(())
    }

    fn create(&mut self, dir: Inode, new: &Create, opener: Option<ClientId>) -> Result<(), Error> {
        if let Some(found) = self.child(dir, &new.name)? {
            let file = self.file(found)?;
            refuse(new.existing == IfExists::Refuse || file.kind != FileKind::File, Error::Exists)?;
            file.opens.extend(opener);
            return if new.changes.size == Some(0) { file.edit(Vec::clear) } else { Ok(()) };
        }
        refuse(self.files_max.is_some_and(|most| self.files.len() as u64 >= most), Error::Quota)?;
        let file = File::new(self.file(dir)?.handle, new.kind, new.changes.mode.unwrap_or_default());
        self.files
            .insert(NEW, File { bytes: Rc::new(new.target.clone()), opens: Vec::from_iter(opener), ..file });
        self.set(dir, &new.name, Some(NEW))
    }

    fn rename(
        &mut self,
        (from, name): (Inode, &[u8]),
        (to, to_name): (Inode, &[u8]),
        how: RenameMode,
    ) -> Result<(), Error> {
        let other = self.child(to, to_name)?;
        let file = self.child(from, name)?.ok_or(Error::NotFound)?;
        refuse(how == RenameMode::NoReplace && other.is_some(), Error::Exists)?;
        refuse(how == RenameMode::Exchange && other.is_none(), Error::NotFound)?;
        if other == Some(file) {
            return Ok(());
        }
        refuse(self.holds(file, to), Error::Invalid)?;
        match other {
            Some(other) if how == RenameMode::Exchange => refuse(self.holds(other, from), Error::Invalid)?,
            Some(other) => {
                refuse(self.is_dir(file) && !self.is_dir(other), Error::NotDirectory)?;
                refuse(!self.is_dir(file) && self.is_dir(other), Error::IsDirectory)?;
                refuse(!self.file(other)?.entries.is_empty(), Error::NotEmpty)?;
            }
            None => {}
        }
        self.set(from, name, other.filter(|_| how == RenameMode::Exchange))?;
        self.set(to, to_name, Some(file))
    }
}
