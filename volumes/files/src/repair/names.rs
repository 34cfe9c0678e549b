//! Gives every inode a path from the root: by its entries, or through `lost+found`.

use super::{Node, Origin, ROOT, Repair};
use crate::names::FIRST_COOKIE;
use crate::state::{NEXT_INODE, STEP_ROWS};
use files_protocol::NAME_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};
use volume::repair::{Salvaged, Value};
use volume::{Result, params};

const LOST_AND_FOUND: &str = "lost+found";
/// The index `cookies` has all columns of `entries`. These are the places of the name, the cookie and the inode in each.
const ENTRY_SOURCES: [(&str, [usize; 3]); 2] = [("entries", [1, 2, 3]), ("cookies", [3, 1, 2])];

#[derive(Clone, Copy, Default)]
struct Entry {
    dir: u64,
    cookie: u64,
    inode: u64,
}

impl Entry {
    /// The row of `entries`.
    fn values(self, name: &[u8]) -> [Value; 4] {
        let int = |number: u64| Value::Int(number as i64);
        [int(self.dir), Value::Blob(name.to_vec()), int(self.cookie), int(self.inode)]
    }
}

fn read_entry(row: &Salvaged, [name, cookie, inode]: [usize; 3]) -> Option<(Entry, &[u8])> {
    let entry = Entry { dir: row.uint(0)?, cookie: row.uint(cookie)?, inode: row.uint(inode)? };
    Some((entry, row.values.get(name)?.bytes()?))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Visit {
    NotYet,
    OnPath,
    Connected,
}

impl Repair<'_> {
    pub(super) fn copy_entries(&mut self) -> Result {
        let rebuild = self.rebuild;
        if let Some(whole) = ENTRY_SOURCES.into_iter().find(|(tree, _)| rebuild.is_whole(tree)) {
            return self.copy_entries_from(whole, false);
        }

        for is_doubtful in [false, true] {
            for source in ENTRY_SOURCES {
                self.copy_entries_from(source, is_doubtful)?;
            }
        }
        Ok(())
    }

    fn copy_entries_from(&mut self, (tree, columns): (&str, [usize; 3]), is_doubtful: bool) -> Result {
        let rebuild = self.rebuild;
        rebuild.pages(tree, |rows| {
            let mut wanted = Vec::with_capacity(rows.len());
            for row in rows.iter().filter(|row| row.is_doubtful == is_doubtful) {
                let Some((entry, name)) = read_entry(row, columns) else { continue };
                let is_possible = entry.inode != ROOT
                    && !self.removed.contains(&entry.inode)
                    && self.node(entry.dir).is_none_or(|dir| dir.is_dir);
                if is_possible && (!is_doubtful || self.is_confirmed(entry)?) {
                    wanted.push((entry, entry.values(name)));
                }
            }

            rebuild.insert_all("entries", &mut wanted, |(_, values)| values)?;
            for (entry, _) in wanted {
                self.require_inode(entry.dir, true);
                self.require_inode(entry.inode, false);
            }
            Ok(())
        })
    }

    /// Whether an intact inode says that it has a doubtful entry.
    fn is_confirmed(&self, entry: Entry) -> Result<bool> {
        let is_intact = self.node(entry.inode).is_some_and(|node| node.origin == Origin::Intact);
        Ok(is_intact
            && self
                .load(entry.inode)?
                .is_some_and(|file| (file.parent.0, file.cookie) == (entry.dir, entry.cookie)))
    }

    fn delete_entry(&self, entry: Entry) -> Result {
        let sql = "DELETE FROM entries WHERE dir = ? AND cookie = ? AND inode = ?";
        self.rebuild.execute(sql, [entry.dir, entry.cookie, entry.inode])?;
        Ok(())
    }

    /// Counts the entries of each inode, and deletes those that it cannot have.
    pub(super) fn count_names(&mut self) -> Result {
        let sql = "SELECT dir, cookie, inode FROM entries WHERE (dir, cookie, inode) > (?, ?, ?) ORDER BY 1, 2, 3 LIMIT ?";
        let mut last = Entry::default();
        loop {
            let entries =
                self.rebuild.db().query_all(sql, [last.dir, last.cookie, last.inode, STEP_ROWS], |row| {
                    Ok(Entry { dir: row.get(0)?, cookie: row.get(1)?, inode: row.get(2)? })
                })?;
            if entries.is_empty() {
                return Ok(());
            }

            for entry in entries {
                if self.is_surplus(entry)? {
                    self.delete_entry(entry)?;
                } else {
                    self.count_entry(entry)?;
                }
                self.rebuild.pace()?;
                last = entry;
            }
        }
    }

    /// An outdated page may have the name from before a rename. The inode tells which is its only one.
    fn is_surplus(&self, entry: Entry) -> Result<bool> {
        if self.node(entry.inode).is_some_and(|node| node.is_dir && node.parent != 0) {
            return Ok(true);
        }

        let sql =
            "SELECT 1 FROM inodes i JOIN entries e ON (e.dir, e.cookie, e.inode) = (i.parent, i.cookie, i.id)
            WHERE id = ? AND (kind = 2 OR links = 1) AND (e.dir, e.cookie) != (?, ?)";
        Ok(self.rebuild.has_lost_commits()
            && self.rebuild.db().query_u64(sql, [entry.inode, entry.dir, entry.cookie])?.is_some())
    }

    fn count_entry(&mut self, entry: Entry) -> Result {
        let Some((index, dir)) = self.index_of(entry.inode).zip(self.index_of(entry.dir)) else {
            return Ok(());
        };
        let node = self.nodes[index];
        self.nodes[index].parent = entry.dir;
        self.nodes[if node.is_dir { dir } else { index }].links += 1;

        // An inode names one of its entries, from which its path is found.
        if node.is_dir
            || node.origin != Origin::Intact
            || self.lost_and_found.is_some()
            || self.rebuild.has_lost_commits()
        {
            let sql =
                "UPDATE inodes SET parent = ?1, cookie = ?2 WHERE id = ?3 AND (parent, cookie) != (?1, ?2)";
            self.rebuild.execute(sql, [entry.dir, entry.cookie, entry.inode])?;
        }
        Ok(())
    }

    /// Follows each inode up towards the root. Where that ends early or in a cycle, it gets an entry in `lost+found`.
    pub(super) fn name_the_nameless(&mut self) -> Result {
        let mut visits = vec![Visit::NotYet; self.nodes.len()];
        let mut nameless = Vec::new();
        let mut path = Vec::new();

        for start in 0..self.nodes.len() {
            let mut index = start;
            while visits[index] == Visit::NotYet && self.nodes[index].id != ROOT {
                visits[index] = Visit::OnPath;
                path.push(index);
                match self.index_of(self.nodes[index].parent) {
                    Some(parent) if visits[parent] != Visit::OnPath => index = parent,
                    _ => nameless.push(index),
                }
            }
            for index in path.drain(..) {
                visits[index] = Visit::Connected;
            }
            self.rebuild.pace()?;
        }

        self.report.named = self.nodes.iter().filter(|node| !node.is_dir && node.parent != 0).count() as u64;
        self.report.nameless = nameless.len() as u64;
        if nameless.is_empty() {
            return Ok(());
        }

        let (top, name) = self.open_private_dir(ROOT, LOST_AND_FOUND.as_bytes())?;
        self.lost_and_found = Some(top);
        self.note(format!(
            "what has lost its name is in /{}, which only root can enter, under the path of its last directory",
            name.escape_ascii()
        ));

        // A new entry overwrites the inode's record of its parent, so all places are found first.
        let mut mirrors = BTreeMap::new();
        let mut places = Vec::with_capacity(nameless.len());
        for index in &nameless {
            places.push(self.mirror_parent(self.nodes[*index], top, &mut mirrors)?);
            self.rebuild.pace()?;
        }

        for (index, dir) in nameless.into_iter().zip(places) {
            let node = self.nodes[index];
            if let Some(parent) = self.index_of(node.parent)
                && let Some(file) = self.load(node.id)?
            {
                self.delete_entry(Entry { dir: node.parent, cookie: file.cookie, inode: node.id })?;
                self.nodes[parent].links -= 1;
            }
            self.add_entry(dir, format!("#{}", node.id).as_bytes(), node.id)?;
        }
        Ok(())
    }

    /// The directory that an inode is in, or else the one that its row names.
    fn last_parent(&self, node: Node) -> Result<Option<Node>> {
        let parent = match node.parent {
            0 => self.load(node.id)?.map_or(ROOT, |file| file.parent.0),
            parent => parent,
        };
        Ok(self.node(parent).filter(|parent| parent.is_dir))
    }

    /// Repeats the path of an inode's last directory below `top`, and returns its end. `mirrors` has the directories that are repeated.
    ///
    /// The inode does not go back into the directory itself, since that could grant access: its row may name a link that was removed.
    fn mirror_parent(&mut self, node: Node, top: u64, mirrors: &mut BTreeMap<u64, u64>) -> Result<u64> {
        let mut mirror = top;
        let mut path = Vec::new();
        let mut seen = BTreeSet::from([ROOT, top, node.id]);
        let mut next = self.last_parent(node)?;
        while let Some(dir) = next.filter(|dir| seen.insert(dir.id)) {
            if let Some(known) = mirrors.get(&dir.id) {
                mirror = *known;
                break;
            }
            path.push(dir.id);
            next = self.last_parent(dir)?;
        }

        let sql = "SELECT e.name FROM inodes i JOIN entries e ON (e.dir, e.cookie, e.inode) = (i.parent, i.cookie, i.id) WHERE i.id = ?";
        for dir in path.into_iter().rev() {
            let name: Option<Vec<u8>> = self.rebuild.db().query_row(sql, [dir], |row| row.get(0))?;
            let name = name.unwrap_or_else(|| format!("#{dir}.d").into_bytes());
            (mirror, _) = self.open_private_dir(mirror, &name)?;
            mirrors.insert(dir, mirror);
        }
        Ok(mirror)
    }

    /// Returns a directory and its name. Anybody may have made one of the wanted name, so that is used only if it is closed to all but root.
    fn open_private_dir(&mut self, parent: u64, wanted: &[u8]) -> Result<(u64, Vec<u8>)> {
        let sql = "SELECT id FROM entries JOIN inodes ON id = inode WHERE dir = ? AND name = ? AND kind = 2 AND uid = 0 AND mode = ?";
        if let Some(existing) = self.rebuild.db().query_u64(sql, params![parent, wanted, 0o700])? {
            return Ok((existing, wanted.to_vec()));
        }

        let id = self.next_inode;
        self.next_inode += 1;
        self.rebuild.db().set(NEXT_INODE, self.next_inode)?;
        self.insert_inode(id, true, Origin::Intact)?;

        let sql =
            "UPDATE inodes SET mtime = ctime, tree = (SELECT tree FROM inodes WHERE id = ?) WHERE id = ?";
        self.rebuild.execute(sql, [parent, id])?;
        Ok((id, self.add_entry(parent, wanted, id)?))
    }

    /// Adds an entry, and returns its name, which has a suffix if the wanted one is taken.
    fn add_entry(&mut self, dir: u64, wanted: &[u8], inode: u64) -> Result<Vec<u8>> {
        let sql = "SELECT max(extra, coalesce((SELECT max(cookie) + 1 FROM entries WHERE dir = ?1), 0)) FROM inodes WHERE id = ?1";
        let cookie = self.rebuild.db().query_u64(sql, [dir])?.unwrap_or(0).max(FIRST_COOKIE as u64);
        let entry = Entry { dir, cookie, inode };

        let mut name = wanted.to_owned();
        let mut suffix = 0_u64;
        while !self.rebuild.insert("entries", &entry.values(&name))? {
            suffix += 1;
            let ending = format!(".{suffix}");
            let kept = wanted.len().min(NAME_BYTES_MAX - ending.len());
            name = [&wanted[..kept], ending.as_bytes()].concat();
        }

        self.count_entry(entry)?;
        Ok(name)
    }
}
