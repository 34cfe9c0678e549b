//! Which rows of the sound volume lie in which blocks, and so what a loss may cost.

use super::btree::{self, Page};
use super::medium::Medium;
use crate::Checked;
use crate::image::{BLOCK, DATABASE_AT, MIRROR_AT, SPARES_AT, numbers};
use placement::files::DATA_AT;
use std::collections::{BTreeMap, BTreeSet};
use volume::Database;

const LOG_AT: u64 = 1 << 20;
const SLOTS_AT: u64 = SPARES_AT + wire::OBJECT_BYTES as u64;
/// Without these blocks a volume has no second copies, like one that an earlier release has led.
pub const COPIES: [u64; 2] = [SPARES_AT / BLOCK, MIRROR_AT / BLOCK];
// These are from SQLite's file format.
const LOG_HEADER_BYTES: u64 = 32;
const LOG_SALT: std::ops::Range<usize> = 16..24;
/// This is zero except in the last frame of a commit.
const FRAME_PAGE_COUNT: std::ops::Range<usize> = 4..8;
const FRAME_SALT: std::ops::Range<usize> = 8..16;
const FRAME_BYTES: u64 = 24 + BLOCK;

/// No request can be answered without these.
const VITAL_TREES: [&str; 2] = ["sqlite_schema", "settings"];
/// All pages of these need a spare copy too, as does each root.
const SHARED_TREES: [&str; 7] =
    ["reserved", "replies", "clients", "accounts", "access_keys", "buckets", "periods"];
/// A search for a row may also visit the pages of the rows before and after it.
const NEIGHBOURS: u64 = 2;

/// A table or an index.
pub struct Tree {
    pub name: &'static str,
    /// Returns for each row, in the tree's order, the text by which [`Impact::touches`] knows it.
    pub subjects: &'static str,
    /// One row is needed by any number of requests.
    pub is_shared: bool,
}

struct Cell {
    page: u64,
    path: String,
    subject: String,
}

/// What the loss of some blocks may cost.
#[derive(Default)]
pub struct Impact {
    /// The tables and the subjects of the rows that are lost, or cannot be told from deleted ones.
    touched: BTreeSet<(String, String)>,
    /// Those of them of which bytes are lost.
    destroyed: BTreeSet<(String, String)>,
    /// The rows in and below the lost pages.
    pub unreachable_rows: u64,
    /// The only copy of a page of some tree is lost.
    pub has_lost_page: bool,
    pub may_lose_commits: bool,
    pub may_stop_all: bool,
    pub may_stop_changes: bool,
    pub may_fail_changes: bool,
}

impl Impact {
    pub fn touches(&self, table: &str, subject: impl ToString) -> bool {
        self.touched.contains(&(table.to_owned(), subject.to_string()))
    }

    pub fn destroys(&self, table: &str, subject: impl ToString) -> bool {
        self.destroyed.contains(&(table.to_owned(), subject.to_string()))
    }

    pub fn touches_any(&self, table: &str) -> bool {
        self.touched.iter().any(|(touched, _)| touched == table)
    }
}

#[derive(Default)]
pub struct Layout {
    trees: &'static [Tree],
    pages: BTreeMap<u64, Page>,
    cells: BTreeMap<&'static str, Vec<Cell>>,
    /// The address of the last frame of each page that is in the log.
    frames: BTreeMap<u64, u64>,
    /// The addresses of the frames that end commits.
    commits: BTreeSet<u64>,
    /// The last block that a reader of the log needs to find its end.
    last_log_block: u64,
    /// The block with the spare copy of each page that has one.
    spares: BTreeMap<u64, u64>,
}

pub fn block_of(page: u64) -> u64 {
    DATABASE_AT / BLOCK + page - 1
}

fn page_in(block: u64) -> Option<u64> {
    (block_of(1)..DATA_AT / BLOCK).contains(&block).then(|| block - block_of(0))
}

impl Layout {
    pub fn read(db: &Database, medium: &Medium, trees: &'static [Tree]) -> Checked<Self> {
        let mut layout = Self { trees, ..Self::default() };
        layout.read_log(medium).ok_or("the log cannot be read")?;

        let read_page = |page| match layout.frames.get(&page) {
            Some(frame) => medium.read(frame + FRAME_BYTES - BLOCK, BLOCK),
            None => medium.read(block_of(page) * BLOCK, BLOCK),
        };
        let sql = "SELECT 'sqlite_schema', 1 UNION ALL SELECT name, rootpage FROM sqlite_schema";
        for (name, root) in db.query_all::<(String, u64)>(sql, [], |row| row.try_into())? {
            layout.pages.extend(btree::walk(&name, root, read_page).ok_or("a page cannot be read")?);
        }
        let used = db.query_u64(
            "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count",
            [],
        )?;
        ensure!(used == Some(layout.pages.len() as u64), "the walk has missed pages");

        for tree in trees {
            layout.read_cells(db, tree)?;
        }
        layout.read_spares(medium)?;
        Ok(layout)
    }

    fn read_spares(&mut self, medium: &Medium) -> Checked {
        let manifest = medium.read(SPARES_AT, BLOCK).ok_or("the manifest cannot be read")?;
        for [page, _, place] in manifest[LOG_SALT.len()..].as_chunks().0.as_chunks().0 {
            let slot = u32::from_be_bytes(*place) as u16;
            self.spares.insert(u32::from_be_bytes(*page).into(), SLOTS_AT / BLOCK + u64::from(slot));
        }

        for (number, Page { tree, path, .. }) in &self.pages {
            let is_shared = VITAL_TREES.iter().chain(&SHARED_TREES).any(|name| name == tree);
            let leads_to_top = tree == "inodes" && path.replace("000/", "") == "/";
            let has_copy = self.spares.contains_key(number) || self.frames.contains_key(number);
            ensure!(has_copy || !(is_shared || leads_to_top || path == "/"), "{tree} has no copy of {path}");
        }
        Ok(())
    }

    /// Whether the loss of a block costs less than it would without the second copies.
    pub fn has_copy(&self, block: u64) -> bool {
        self.unrestorable(&[block].into()).is_empty()
    }

    /// The lost blocks that no second copy has to make up for.
    fn unrestorable(&self, lost: &BTreeSet<u64>) -> BTreeSet<u64> {
        let mut ends = self.commits.iter().rev().map(|frame| (frame + FRAME_BYTES) / BLOCK);
        let last = ends.next().unwrap_or(LOG_AT / BLOCK);
        let last_commit = ends.next().unwrap_or(LOG_AT / BLOCK);

        // The remains of the log have to show that no earlier release has continued with it.
        let has_header = !lost.contains(&(LOG_AT / BLOCK));
        let is_end_visible =
            !lost.contains(&last) || (has_header && lost.range(last..=last + 2).count() == 1);
        let restored_end = if lost.range(MIRROR_AT / BLOCK..block_of(1)).next().is_some() {
            0
        } else if is_end_visible && lost.range(last_commit..=last).count() <= 1 {
            self.last_log_block + 1
        } else if has_header {
            last_commit
        } else {
            0
        };

        let has_manifest = !lost.contains(&(SPARES_AT / BLOCK)) && (has_header || restored_end > 0);
        let is_restored = |block: &u64| match page_in(*block) {
            Some(page) => has_manifest && self.spares.get(&page).is_some_and(|spare| !lost.contains(spare)),
            None => (LOG_AT / BLOCK..restored_end).contains(block),
        };
        lost.iter().copied().filter(|block| !is_restored(block)).collect()
    }

    fn read_cells(&mut self, db: &Database, tree: &Tree) -> Checked {
        let mut places = Vec::new();
        for (number, page) in self.pages.iter().filter(|(_, page)| page.tree == tree.name) {
            places.extend((0..page.rows).map(|cell| (*number, format!("{}{cell:03x}", page.path))));
        }
        // The row in an interior cell comes after all rows below that cell.
        places.sort_by_cached_key(|(_, path)| format!("{path}~"));

        let subjects: Vec<String> = db.query_all(tree.subjects, [], |row| row.get(0))?;
        ensure!(
            subjects.len() == places.len(),
            "{} has {} rows in {} cells",
            tree.name,
            subjects.len(),
            places.len()
        );
        let cells =
            places.into_iter().zip(subjects).map(|((page, path), subject)| Cell { page, path, subject });
        self.cells.insert(tree.name, cells.collect());
        Ok(())
    }

    fn read_log(&mut self, medium: &Medium) -> Option<()> {
        let header = medium.read(LOG_AT, LOG_HEADER_BYTES)?;
        let mut address = LOG_AT + LOG_HEADER_BYTES;
        loop {
            let frame = medium.read(address, FRAME_BYTES)?;
            if frame[FRAME_SALT] != header[LOG_SALT] {
                self.last_log_block = (address + FRAME_SALT.end as u64) / BLOCK;
                return Some(());
            }
            self.frames.insert(u32::from_be_bytes(*frame.first_chunk()?).into(), address);
            if frame[FRAME_PAGE_COUNT] != [0; 4] {
                self.commits.insert(address);
            }
            address += FRAME_BYTES;
        }
    }

    /// For each page in the log: its block in the database, and the log from the end of its last commit on.
    pub fn tails(&self) -> impl Iterator<Item = (u64, BTreeSet<u64>)> {
        self.frames.iter().filter_map(|(page, frame)| {
            let commit = self.commits.range(frame..).next()?;
            let tail = (commit + FRAME_BYTES) / BLOCK..=self.last_log_block;
            Some((*page, tail.chain([block_of(*page)]).chain(COPIES).collect()))
        })
    }

    /// The end of the log, and the mirror. A commit writes both at once, so a drive that has both may store them side by side.
    pub fn end_of_log_with_mirror(&self, written: &BTreeSet<u64>) -> BTreeSet<u64> {
        let mirror = written.range(MIRROR_AT / BLOCK..block_of(1)).copied();
        mirror.chain([self.last_log_block - 1, self.last_log_block]).collect()
    }

    /// The class of a block, and its place there.
    pub fn describe(&self, block: u64) -> (String, String) {
        let Some(number) = page_in(block) else {
            let class = match block.checked_sub(LOG_AT / BLOCK) {
                None => "header",
                Some(0) => "log/header",
                Some(_) if block <= self.last_log_block => "log/live",
                Some(_) if block >= MIRROR_AT / BLOCK => "mirror",
                Some(_) if block >= SPARES_AT / BLOCK => "spare",
                Some(_) => "log/spent",
            };
            return (class.to_owned(), block.to_string());
        };

        match self.pages.get(&number) {
            _ if self.frames.contains_key(&number) => ("superseded".to_owned(), number.to_string()),
            None => ("free".to_owned(), number.to_string()),
            Some(page) if self.cells.contains_key(page.tree.as_str()) => {
                (format!("{}/{}", page.tree, page.kind), number.to_string())
            }
            Some(page) => ("other".to_owned(), format!("{}/{number}", page.tree)),
        }
    }

    pub fn print(&self, lost: &BTreeSet<u64>) {
        println!(
            "  the log ends in block {}; lost: {:?}",
            self.last_log_block,
            Vec::from_iter(lost.range(..block_of(1)))
        );
        for (number, Page { tree, path, .. }) in &self.pages {
            let cells = self.cells.values().flatten().filter(|cell| cell.page == *number);
            let subjects = Vec::from_iter(cells.map(|cell| cell.subject.as_str())).join(" ");
            let state = if lost.contains(&block_of(*number)) { "lost" } else { "kept" };
            let frame = self.frames.get(number).map(|address| address / BLOCK);
            println!("  page {number} of {tree} at {path}, {state}, in the log at {frame:?}: {subjects}");
        }
    }

    /// A long row may have come from a page whose earlier state is lost. Nothing then shows that its overflow pages are its own, so it
    /// fares as if they were lost.
    fn touch_moved_long_rows(&self, lost: &BTreeSet<u64>, impact: &mut Impact) {
        let rewritten = self.frames.keys().filter(|page| lost.contains(&block_of(**page)));
        let trees = BTreeSet::from_iter(rewritten.filter_map(|page| Some(&self.pages.get(page)?.tree)));

        for Page { tree, path, .. } in self.pages.values().filter(|page| trees.contains(&page.tree)) {
            for cell in self.cells.get(tree.as_str()).into_iter().flatten() {
                if path.strip_suffix('+') == Some(&cell.path) && self.frames.contains_key(&cell.page) {
                    impact.destroyed.insert((tree.clone(), cell.subject.clone()));
                    impact.touched.insert((tree.clone(), cell.subject.clone()));
                }
            }
        }
    }

    pub fn impact(&self, blocks: &BTreeSet<u64>) -> Impact {
        let is_single = blocks.len() == 1;
        let blocks = &self.unrestorable(blocks);
        let in_database = blocks.iter().filter_map(|block| page_in(*block));
        let mut lost = BTreeSet::from_iter(in_database.filter(|page| !self.frames.contains_key(page)));
        let is_hit = |frame: &u64| blocks.range(numbers(*frame, FRAME_BYTES)).next().is_some();
        lost.extend(self.frames.iter().filter(|(_, address)| is_hit(address)).map(|(page, _)| *page));

        let may_lose_commits = blocks.range(LOG_AT / BLOCK..=self.last_log_block).next().is_some();
        let mut impact = Impact {
            may_lose_commits,
            may_stop_all: may_lose_commits,
            may_stop_changes: !is_single,
            may_fail_changes: may_lose_commits || !lost.is_empty(),
            ..Impact::default()
        };

        if may_lose_commits {
            self.touch_moved_long_rows(blocks, &mut impact);
        }

        // Without the whole freelist, a page that has lost its parent may as well be a free one.
        let may_lack_freelist =
            may_lose_commits || lost.iter().any(|page| *page == 1 || !self.pages.contains_key(page));
        for (number, page) in lost.iter().filter_map(|number| self.pages.get_key_value(number)) {
            impact.has_lost_page |= !self.frames.contains_key(number);
            impact.may_stop_all |= VITAL_TREES.contains(&page.tree.as_str());

            let Some(tree) = self.trees.iter().find(|tree| tree.name == page.tree) else { continue };
            let mut rows = NEIGHBOURS;
            for cell in &self.cells[tree.name] {
                let overflows_here = page.path.split_once('+').is_some_and(|(owner, _)| owner == cell.path);
                let is_below = cell.path.starts_with(&page.path);
                rows += u64::from(overflows_here || is_below);
                let is_destroyed = cell.page == *number || overflows_here;
                if is_destroyed {
                    impact.destroyed.insert((page.tree.clone(), cell.subject.clone()));
                }
                if is_destroyed || (is_below && may_lack_freelist) {
                    impact.touched.insert((page.tree.clone(), cell.subject.clone()));
                }
                // A search compares with the whole row of an interior cell, and may do so with any row of a leaf.
                if overflows_here {
                    let holder = &self.pages[&cell.page].path;
                    rows += self.cells[tree.name].iter().filter(|cell| cell.path.starts_with(holder)).count()
                        as u64;
                }
            }

            let is_unbounded = tree.is_shared || page.path == "/";
            impact.unreachable_rows =
                if is_unbounded { u64::MAX } else { impact.unreachable_rows.saturating_add(rows) };
        }
        impact.may_stop_all &= !is_single;
        impact.may_lose_commits &= !is_single;
        impact
    }
}
