//! What a file system holds, if one machine makes the changes in turn.

use crate::Checked;
use files_protocol::*;
use std::collections::BTreeMap;

pub const FIRST_MODE: u32 = 0o755;

#[derive(Clone, Default, Debug)]
pub struct Node {
    pub is_dir: bool,
    pub bytes: Vec<u8>,
    names: u32,
    mode: u32,
    xattr: Option<Vec<u8>>,
    entries: BTreeMap<Vec<u8>, Inode>,
}

/// The files that have a name.
#[derive(Clone, Default)]
pub struct Tree(pub BTreeMap<Inode, Node>);

fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl Tree {
    pub fn add(&mut self, inode: Inode, is_dir: bool) {
        self.0.insert(inode, Node { is_dir, names: 1, mode: FIRST_MODE, ..Node::default() });
    }

    /// Returns the files that have changed, or `None` if the change has to be refused. A new file gets the number `created`.
    pub fn apply(&mut self, inode: Inode, op: &Op, created: Inode) -> Option<Vec<Inode>> {
        let node = self.0.get_mut(&inode)?;
        match op {
            Op::SetAttr { changes, .. } => {
                node.mode = changes.mode.unwrap_or(node.mode);
                node.bytes.resize(changes.size.map_or(node.bytes.len(), |size| size as usize), 0);
            }
            Op::Write { offset, bytes } => {
                let start = offset.map_or(node.bytes.len(), |offset| offset as usize);
                node.bytes.resize(node.bytes.len().max(start + bytes.len()), 0);
                node.bytes[start..start + bytes.len()].copy_from_slice(bytes);
            }
            Op::Punch { offset, len } => {
                node.bytes.iter_mut().skip(*offset as usize).take(*len as usize).for_each(|byte| *byte = 0);
            }
            Op::SetXattr { value, .. } => node.xattr = Some(value.clone()),
            Op::RemoveXattr { .. } => drop(node.xattr.take()?),
            _ => return self.change_names(inode, op, created),
        }
        Some(vec![inode])
    }

    fn child(&self, dir: Inode, name: &[u8]) -> Option<Inode> {
        self.0.get(&dir)?.entries.get(name).copied()
    }

    fn set_entry(&mut self, dir: Inode, name: &[u8], file: Option<Inode>) {
        let Some(Node { entries, .. }) = self.0.get_mut(&dir) else { return };
        entries.remove(name);
        entries.extend(file.map(|file| (name.to_vec(), file)));
    }

    fn unlink(&mut self, file: Inode) -> Option<()> {
        let node = self.0.get_mut(&file).filter(|node| node.entries.is_empty())?;
        node.names -= 1;
        self.0.retain(|_, node| node.names > 0);
        Some(())
    }

    fn change_names(&mut self, dir: Inode, op: &Op, created: Inode) -> Option<Vec<Inode>> {
        match op {
            Op::Create(create) => {
                require(self.child(dir, &create.name).is_none() && !self.0.contains_key(&created))?;
                self.add(created, create.kind == FileKind::Directory);
                self.set_entry(dir, &create.name, Some(created));
                Some(vec![dir, created])
            }
            Op::Link { name, file } => {
                require(self.child(dir, name).is_none())?;
                self.0.get_mut(&file.inode)?.names += 1;
                self.set_entry(dir, name, Some(file.inode));
                Some(vec![dir, file.inode])
            }
            Op::Remove { name, .. } => {
                let file = self.child(dir, name)?;
                self.unlink(file)?;
                self.set_entry(dir, name, None);
                Some(vec![dir, file])
            }
            Op::Rename { name, to, to_name, mode } => {
                let file = self.child(dir, name)?;
                let displaced = self.child(to.inode, to_name);
                let is_exchange = *mode == RenameMode::Exchange;
                match displaced {
                    Some(other) if other == file => return Some(Vec::new()),
                    Some(other) if !is_exchange => {
                        require(self.0[&other].is_dir == self.0[&file].is_dir)?;
                        self.unlink(other)?;
                    }
                    _ => require(is_exchange == displaced.is_some())?,
                }

                self.set_entry(dir, name, displaced.filter(|_| is_exchange));
                self.set_entry(to.inode, to_name, Some(file));
                Some([dir, to.inode, file].into_iter().chain(displaced).collect())
            }
            _ => None,
        }
    }

    pub fn judge_attr(&self, attr: &Attr) -> Checked {
        let inode = attr.handle.inode;
        let node = self.0.get(&inode).ok_or_else(|| format!("{inode:?} is shown, but was removed"))?;

        let shown = (attr.mode & 0o777, attr.links, attr.size);
        let subdirs = node.entries.values().filter(|child| self.0[child].is_dir).count() as u32;
        let right = if node.is_dir {
            (node.mode, 2 + subdirs, attr.size)
        } else {
            (node.mode, node.names, node.bytes.len() as u64)
        };
        ensure!(shown == right, "{inode:?} is shown with mode, links and size {shown:?}, but has {right:?}");
        Ok(())
    }

    /// Judges all that the answer to a read says of its own file, apart from data.
    pub fn judge_read(&self, inode: Inode, op: &Op, answer: &Answer) -> Checked {
        let Some(node) = self.0.get(&inode) else {
            ensure!(*answer == Err(Error::Stale), "{inode:?} is shown, but was removed");
            return Ok(());
        };
        answer.iter().try_for_each(|reply| self.judge_attr(&reply.attr))?;

        let is_right = match (op, answer) {
            (Op::Lookup { name }, Ok(reply)) => {
                reply.child.map(|child| child.handle.inode) == self.child(inode, name)
            }
            (Op::Lookup { name }, Err(Error::NotFound)) => self.child(inode, name).is_none(),
            (Op::GetXattr { .. }, Ok(Reply { body: Body::Bytes(value), .. })) => {
                node.xattr.as_ref() == Some(value)
            }
            (Op::GetXattr { .. }, Err(Error::NoAttribute)) => node.xattr.is_none(),
            (Op::List { .. }, Ok(Reply { body: Body::Entries { entries, is_end }, .. })) => {
                entries.iter().all(|entry| self.child(inode, &entry.name) == Some(entry.attr.handle.inode))
                    && *is_end == (entries.len() == node.entries.len())
            }
            (Op::GetAttr | Op::Map { .. }, Ok(_)) => true,
            _ => false,
        };
        ensure!(
            is_right,
            "{op:?} of {inode:?} with {:?} and {:?} gives {answer:?}",
            node.entries,
            node.xattr
        );
        Ok(())
    }
}
