//! The rules by which a file system's tables are rebuilt from the rows that are left.
//!
//! The rows are copied, and an inode is made for each that they name in vain. `names` then gives every inode a path from the root,
//! and `data` turns lost extents into errors. Last, links and accounts are counted again. Clients lose their leases.
//!
//! Whatever has lost its owner and mode belongs to root alone.

mod acls;
mod data;
mod names;

use crate::CONTENTS;
use crate::extents::Extent;
use crate::inode::{COLUMNS, InodeRow, NO_TREE, columns};
use crate::names::{DIRECTORY_BYTES, FIRST_COOKIE};
use crate::quota::{AccountKey, KIND_TREE, accounts_of};
use crate::state::{NEXT_INODE, STEP_ROWS};
use data::ExtentReader;
use files_protocol::{FileKind, Inode};
use std::collections::{BTreeMap, BTreeSet};
use volume::repair::{Damage, Options, Progress, Rebuild, Report, Rules, Salvaged, Value};
use volume::{Device, Result, params};

const ROOT: u64 = Inode::ROOT.0;
/// A lost counter of inodes goes on this far above all that is known. The whole log cannot create an eighth as many.
const INODE_JUMP: u64 = 1 << 28;

// The places of some columns of `inodes`.
const GENERATION: usize = 1;
const KIND: usize = 2;
const LINKS: usize = 4;
const PARENT: usize = 12;

pub const REPAIR_RULES: Rules = Rules {
    contents: &CONTENTS,
    // Tables whose columns have the same types hold only the state of clients and of background work.
    fits: |_, _| true,
    data_ranges: "SELECT address, address + len FROM extents",
    rebuild,
};

/// Finds out what a file system's database has lost.
pub fn survey(source: Box<dyn Device>, progress: &dyn Fn(Progress)) -> Result<Damage> {
    REPAIR_RULES.survey(source, progress)
}

/// Builds a sound database on the target from what the source has left.
pub fn repair(source: Box<dyn Device>, target: Box<dyn Device>, options: Options<'_>) -> Result<Report> {
    REPAIR_RULES.repair(source, target, options)
}

/// Where the row of an inode comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Intact,
    /// The row may be of a file that was changed or deleted since.
    Doubtful,
    /// The row is lost, and other rows name the inode.
    Inferred,
}

/// What is kept in memory of each inode. Ten million take 240 MB.
#[derive(Clone, Copy)]
struct Node {
    id: u64,
    /// The directory of one of its entries, or 0.
    parent: u64,
    /// The entries of a file, or the subdirectories of a directory.
    links: u32,
    is_dir: bool,
    origin: Origin,
}

impl Node {
    fn new(id: u64, is_dir: bool, origin: Origin) -> Self {
        Self { id, parent: 0, links: 0, is_dir, origin }
    }
}

struct Repair<'a> {
    rebuild: &'a Rebuild<'a>,
    report: &'a mut Report,
    /// The rows of the new table `inodes`, in order.
    nodes: Vec<Node>,
    /// The files that had lost their last name, and only waited to be closed or freed.
    removed: BTreeSet<u64>,
    /// The inodes that rows name and `nodes` lacks, each with whether it is known to be a directory.
    missing: BTreeMap<u64, bool>,
    /// The inode and the written end of extents that were the last of their file, for files whose size is lost.
    last_extents: BTreeSet<(u64, u64)>,
    /// The number of files that were given an unreadable last byte.
    unknown_ends: u64,
    next_inode: u64,
    lost_and_found: Option<u64>,
}

fn rebuild(rebuild: &Rebuild<'_>, report: &mut Report) -> Result {
    let mut repair = Repair {
        rebuild,
        report,
        nodes: Vec::new(),
        removed: BTreeSet::new(),
        missing: BTreeMap::new(),
        last_extents: BTreeSet::new(),
        unknown_ends: 0,
        next_inode: 0,
        lost_and_found: None,
    };

    repair.copy_inodes()?;
    repair.copy_entries()?;
    repair.copy_extents()?;
    repair.infer_inodes()?;
    repair.copy_attributes()?;
    repair.copy_quotas()?;

    repair.count_names()?;
    repair.name_the_nameless()?;
    repair.reconcile()?;
    repair.reconcile_acls()?;
    repair.close_root_if_outdated()
}

impl Repair<'_> {
    fn index_of(&self, id: u64) -> Option<usize> {
        // The numbers are distinct, so an inode is no further from either end than its number is.
        let from_first = id.checked_sub(self.nodes.first()?.id)? as usize;
        let from_last = self.nodes.last()?.id.checked_sub(id)? as usize;

        let mut low = self.nodes.len().saturating_sub(from_last + 1);
        let mut high = self.nodes.len().min(from_first + 1);
        let nodes = self.nodes.as_slice();
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if nodes[middle].id <= id {
                low = middle;
            } else {
                high = middle;
            }
        }
        (nodes[low].id == id).then_some(low)
    }

    fn node(&self, id: u64) -> Option<Node> {
        self.index_of(id).map(|index| self.nodes[index])
    }

    fn load(&self, id: u64) -> Result<Option<InodeRow>> {
        self.rebuild.db().query_row(
            concat!("SELECT ", columns!(), " FROM inodes i WHERE id = ?"),
            [id],
            InodeRow::read,
        )
    }

    fn note(&mut self, sentence: impl Into<String>) {
        self.report.notes.push(sentence.into());
    }

    fn require_inode(&mut self, id: u64, is_dir: bool) {
        if self.index_of(id).is_none() {
            *self.missing.entry(id).or_default() |= is_dir;
        }
    }

    /// Returns whether a row of `inodes` is to be copied, and prepares it for that.
    fn admit_inode(&mut self, row: &mut Salvaged) -> bool {
        let Some(id) = row.uint(0).filter(|id| !row.is_partial() && !self.removed.contains(id)) else {
            return false;
        };
        if row.uint(LINKS) == Some(0) {
            self.removed.insert(id);
            return false;
        }

        // A handle from before would lead past the closed root. Generation 0 stands for any.
        if self.rebuild.has_lost_commits() && id != ROOT {
            let generation = row.values[GENERATION].int().unwrap_or(0);
            row.values[GENERATION] = Value::Int(generation % i64::from(u32::MAX) + 1);
        }
        true
    }

    fn copy_inodes(&mut self) -> Result {
        let rebuild = self.rebuild;
        rebuild.execute("DELETE FROM inodes", [])?;

        let mut parents = vec![ROOT];
        rebuild.pages("inodes", |mut rows| {
            rows.retain_mut(|row| self.admit_inode(row));
            rebuild.insert_all("inodes", &mut rows, |row| &row.values)?;

            for row in rows {
                let Some(id) = row.uint(0) else { continue };
                let is_dir = row.uint(KIND) == Some(FileKind::Directory as u64);
                let origin = if row.is_doubtful { Origin::Doubtful } else { Origin::Intact };
                self.nodes.push(Node::new(id, is_dir, origin));
                if is_dir && !row.is_doubtful {
                    parents.extend(row.uint(PARENT));
                }
            }
            Ok(())
        })?;
        self.nodes.sort_unstable_by_key(|node| node.id);

        for parent in parents {
            self.require_inode(parent, true);
        }
        rebuild.rows("doomed", |row| {
            let id = row.uint(0).filter(|id| !row.is_doubtful && self.index_of(*id).is_none());
            self.removed.extend(id);
            Ok(())
        })
    }

    /// Makes an inode for root alone. Its mtime of 0 lets `find` list it.
    fn insert_inode(&mut self, id: u64, is_dir: bool, origin: Origin) -> Result {
        let (kind, mode, size) =
            if is_dir { (FileKind::Directory, 0o700, DIRECTORY_BYTES) } else { (FileKind::File, 0o600, 0) };
        let generation = u32::from(id != ROOT);

        let sql = "INSERT INTO inodes VALUES (?, ?, ?, ?, 0, 0, 0, ?, 0, 0, 0, ?, 1, 0, 0, 0, NULL)";
        self.rebuild.execute(sql, params![id, generation, kind as u32, mode, size, self.rebuild.now().0])?;
        self.nodes.push(Node::new(id, is_dir, origin));
        Ok(())
    }

    fn infer_inodes(&mut self) -> Result {
        for (id, is_dir) in std::mem::take(&mut self.missing) {
            self.insert_inode(id, is_dir, Origin::Inferred)?;
        }
        self.nodes.sort_unstable_by_key(|node| node.id);

        let known = self.nodes.last().map(|node| node.id).max(self.removed.last().copied());
        let highest = known.unwrap_or(ROOT).max(Inode::SNAPSHOTS.0);
        self.next_inode = self.rebuild.restore_counter(NEXT_INODE, highest + 1, INODE_JUMP)?;
        Ok(())
    }

    /// Copies the tables whose rows begin with an inode, and mean nothing without it.
    fn copy_attributes(&mut self) -> Result {
        let mut lacks_xattrs = !self.rebuild.is_whole("xattrs");
        for table in ["xattrs", "hot", "retagging"] {
            self.rebuild.rows(table, |row| {
                lacks_xattrs |= row.is_partial();
                let name = row.values.get(1).and_then(Value::bytes).unwrap_or_default();
                if !row.is_partial()
                    && !row.is_doubtful
                    && let Some(node) = row.uint(0).and_then(|id| self.node(id))
                    && !self.is_stray_acl(node, name)?
                {
                    self.rebuild.insert(table, &row.values)?;
                }
                Ok(())
            })?;
        }

        if lacks_xattrs {
            self.note("some extended attributes may be lost");
        }
        Ok(())
    }

    /// Copies the limits. What each account uses is counted later.
    fn copy_quotas(&mut self) -> Result {
        let rebuild = self.rebuild;
        rebuild.execute("DELETE FROM accounts", [])?;

        let mut files_before = 0;
        rebuild.rows("accounts", |Salvaged { values, is_doubtful, .. }| {
            let [kind, id, _, files, bytes_max, files_max] = values.as_slice() else { return Ok(()) };
            let is_gone = kind.uint() == Some(KIND_TREE) && id.uint().and_then(|id| self.node(id)).is_none();
            if is_doubtful || is_gone {
                return Ok(());
            }

            // The account of the whole file system has the most.
            files_before = files.uint().unwrap_or(0).max(files_before);
            if bytes_max.int().or(files_max.int()).is_some() {
                let sql = "INSERT OR IGNORE INTO accounts VALUES (?, ?, 0, 0, ?, ?)";
                rebuild.execute(sql, params![kind, id, bytes_max, files_max])?;
            }
            Ok(())
        })?;

        self.report.dropped = files_before.saturating_sub((self.nodes.len() + self.removed.len()) as u64);
        if !rebuild.is_whole("accounts") {
            self.note(
                "quotas of users, groups and directories may be lost: look through them, and set them again",
            );
        }
        Ok(())
    }

    /// Makes each inode agree with its entries and extents, and charges it to its accounts.
    fn reconcile(&mut self) -> Result {
        let sql = concat!(
            "SELECT ",
            columns!(),
            ", iif(kind = 2, (SELECT max(cookie) FROM entries WHERE dir = id), NULL) FROM inodes i WHERE id >= ? ORDER BY id LIMIT ?"
        );

        for start in (0..self.nodes.len()).step_by(STEP_ROWS as usize) {
            let values = [self.nodes[start].id, STEP_ROWS];
            let rows = self
                .rebuild
                .db()
                .query_all(sql, values, |row| Ok((InodeRow::read(row)?, row.get(COLUMNS)?)))?;

            let last = rows.last().map_or(0, |(file, _)| file.id.0);
            let mut extents = ExtentReader::new(self.rebuild, self.nodes[start].id, last)?;
            let mut reconciled = Vec::with_capacity(rows.len());
            for (index, (stored, last_cookie)) in (start..).zip(rows) {
                let own = extents.take(stored.id.0)?;
                reconciled.push(self.reconcile_inode(self.nodes[index], stored, last_cookie, &own)?);
            }

            let owners = |file: &InodeRow| (file.uid, file.gid, file.tree);
            let mut usage: BTreeMap<AccountKey, (u64, u64)> = BTreeMap::new();
            for run in reconciled.chunk_by(|left, right| owners(left) == owners(right)) {
                let used: u64 = run.iter().map(|file| file.used).sum();
                for account in accounts_of(&run[0]) {
                    let (bytes, files) = usage.entry(account).or_default();
                    *bytes += used;
                    *files += run.len() as u64;
                }
            }

            for (account, (bytes, files)) in usage {
                let sql = "INSERT INTO accounts VALUES (?1, ?2, ?3, ?4, NULL, NULL)
                    ON CONFLICT DO UPDATE SET bytes = bytes + ?3, files = files + ?4";
                self.rebuild.execute(sql, [account.kind, account.id, bytes, files])?;
            }
            self.rebuild.report_reconciled(start as u64, self.nodes.len() as u64);
        }

        if self.unknown_ends > 0 {
            self.note(format!(
                "{} of the incomplete files may have been longer, and end in one added byte that cannot be read: \
                 if such a file is whole, `truncate -s -1 FILE` removes that byte",
                self.unknown_ends
            ));
        }
        if self.report.restricted > 0 {
            self.note(
                "files that have lost their attributes belong to root alone, and `find . ! -newermt 1971-01-01` lists them; \
                 a hole at the end is missing, and an empty one may have been a link or a directory",
            );
        }
        Ok(())
    }

    fn reconcile_inode(
        &mut self,
        node: Node,
        stored: InodeRow,
        last_cookie: Option<i64>,
        extents: &[Extent],
    ) -> Result<InodeRow> {
        let mut file = InodeRow { links: node.links, ..stored };
        if node.is_dir {
            file.links += 2;
            file.extra = file.extra.max(last_cookie.map_or(FIRST_COOKIE, |cookie| cookie + 1));
        }
        if file.kind == FileKind::File {
            self.reconcile_extents(&mut file, node.origin, extents)?;
        }

        if node.origin != Origin::Intact {
            self.report.restricted += 1;
            file.uid = 0;
            file.gid = 0;
            file.tree = self.tree_of(node)?;
            let sql = "UPDATE inodes SET uid = 0, gid = 0, mode = ?, mtime = 0, tree = ? WHERE id = ?";
            self.rebuild.execute(sql, [if node.is_dir { 0o700 } else { 0o600 }, file.tree, node.id])?;
        }

        let counted = |file: &InodeRow| (file.links, file.size, file.used, file.extra);
        if counted(&file) != counted(&stored) || node.origin != Origin::Intact {
            // Caches notice the change by the ctime.
            let sql = "UPDATE inodes SET links = ?, size = ?, used = ?, extra = ?, ctime = max(ctime + 1, ?) WHERE id = ?";
            self.rebuild.execute(
                sql,
                params![file.links, file.size, file.used, file.extra, self.rebuild.now().0, node.id],
            )?;
        }
        Ok(file)
    }

    /// The tree of an inode that has lost its own. Those with lower numbers have theirs already.
    fn tree_of(&self, start: Node) -> Result<u64> {
        let mut node = start;
        loop {
            let sql = "SELECT id FROM accounts WHERE kind = ? AND id = ?";
            if let Some(tree) = self.rebuild.db().query_u64(sql, [KIND_TREE, node.id])? {
                return Ok(tree);
            }

            let Some(parent) = self.node(node.parent) else { return Ok(NO_TREE) };
            if parent.origin == Origin::Intact || parent.id < start.id {
                return Ok(self.load(parent.id)?.map_or(NO_TREE, |parent| parent.tree));
            }
            node = parent;
        }
    }

    /// A lost commit may have taken any right away, and nothing tells which. So a person has to let the users in again.
    fn close_root_if_outdated(&mut self) -> Result {
        let Some(root) = self.load(ROOT)?.filter(|_| self.rebuild.has_lost_commits()) else { return Ok(()) };

        let closed = InodeRow { uid: 0, ..root };
        for (file, change) in [(root, -1), (closed, 1)] {
            for account in accounts_of(&file) {
                let sql = "INSERT INTO accounts VALUES (?1, ?2, 0, ?3, NULL, NULL) ON CONFLICT DO UPDATE SET files = files + ?3";
                self.rebuild.execute(sql, params![account.kind, account.id, change])?;
            }
        }
        self.restrict_to_owner(closed)?;

        let reopen = if self.node(ROOT).is_some_and(|node| node.origin == Origin::Intact) {
            format!("run `chown {} . && chmod {:o} .` in the top directory", root.uid, root.mode)
        } else {
            "set the top directory's owner and mode, which are lost too".to_owned()
        };
        self.note(format!(
            "recent changes are lost, and may have taken rights away, so only root can enter the top directory. Directories that are \
             mounted or exported on their own stay open. Repeat such changes, then {reopen}"
        ));
        Ok(())
    }
}
