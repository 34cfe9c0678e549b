//! Gives every inode a path from the root: by its entries, or through `lost+found`.

use super::{Origin, ROOT, Repair};
use crate::names::FIRST_COOKIE;
use crate::state::{NEXT_INODE, STEP_ROWS};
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

        let dir = self.open_lost_and_found()?;
        self.lost_and_found = Some(dir);
        for index in nameless {
            let node = self.nodes[index];
            if let Some(parent) = self.index_of(node.parent)
                && let Some(file) = self.load(node.id)?
            {
                self.delete_entry(Entry { dir: node.parent, cookie: file.cookie, inode: node.id })?;
                self.nodes[parent].links -= 1;
            }
            self.add_entry(dir, &format!("#{}", node.id), node.id)?;
        }
        Ok(())
    }

    /// Anybody may have made a directory of that name, so one that is there is used only if it is closed to all but root.
    fn open_lost_and_found(&mut self) -> Result<u64> {
        let sql = "SELECT id FROM entries JOIN inodes ON id = inode WHERE dir = ? AND name = ? AND kind = 2 AND uid = 0 AND mode = ?";
        let existing = self.rebuild.db().query_u64(sql, params![ROOT, LOST_AND_FOUND.as_bytes(), 0o700])?;

        let id = existing.unwrap_or(self.next_inode);
        let mut name = LOST_AND_FOUND.to_owned();
        if existing.is_none() {
            self.rebuild.db().set(NEXT_INODE, id + 1)?;
            self.insert_inode(id, true, Origin::Intact)?;
            let sql =
                "UPDATE inodes SET mtime = ctime, tree = (SELECT tree FROM inodes WHERE id = ?) WHERE id = ?";
            self.rebuild.execute(sql, [ROOT, id])?;
            name = self.add_entry(ROOT, LOST_AND_FOUND, id)?;
        }

        self.note(format!("what has lost its name is in /{name}, which only root can enter"));
        Ok(id)
    }

    /// Adds an entry, and returns its name, which has a suffix if the wanted one is taken.
    fn add_entry(&mut self, dir: u64, wanted: &str, inode: u64) -> Result<String> {
        let sql = "SELECT max(extra, coalesce((SELECT max(cookie) + 1 FROM entries WHERE dir = ?1), 0)) FROM inodes WHERE id = ?1";
        let cookie = self.rebuild.db().query_u64(sql, [dir])?.unwrap_or(0).max(FIRST_COOKIE as u64);
        let entry = Entry { dir, cookie, inode };

        let mut name = wanted.to_owned();
        let mut suffix = 0_u64;
        while !self.rebuild.insert("entries", &entry.values(name.as_bytes()))? {
            suffix += 1;
            name = format!("{wanted}.{suffix}");
        }

        self.count_entry(entry)?;
        Ok(name)
    }
}
