//! Which rows of the sound volume lie in which blocks, and so what a loss may cost.

use super::btree::{self, Page};
use super::medium::Medium;
use crate::Verdict;
use crate::image::{BLOCK, DATABASE_AT, numbers};
use placement::files::DATA_AT;
use std::collections::{BTreeMap, BTreeSet};
use volume::Database;

const LOG_AT: u64 = 1 << 20;
// These are from SQLite's file format.
const LOG_HEADER_BYTES: u64 = 32;
const LOG_SALT: std::ops::Range<usize> = 16..24;
/// This is zero except in the last frame of a commit.
const FRAME_PAGE_COUNT: std::ops::Range<usize> = 4..8;
const FRAME_SALT: std::ops::Range<usize> = 8..16;
const FRAME_BYTES: u64 = 24 + BLOCK;

/// No request can be answered without these.
const VITAL_TREES: [&str; 2] = ["sqlite_schema", "settings"];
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
}

pub fn block_of(page: u64) -> u64 {
    DATABASE_AT / BLOCK + page - 1
}

fn page_in(block: u64) -> Option<u64> {
    (block_of(1)..DATA_AT / BLOCK).contains(&block).then(|| block - block_of(0))
}

impl Layout {
    pub fn read(db: &Database, medium: &Medium, trees: &'static [Tree]) -> Verdict<Self> {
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
        Ok(layout)
    }

    fn read_cells(&mut self, db: &Database, tree: &Tree) -> Verdict {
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

    /// The class of a block, and its place there.
    pub fn describe(&self, block: u64) -> (String, String) {
        let Some(number) = page_in(block) else {
            let class = match block.checked_sub(LOG_AT / BLOCK) {
                None => "header",
                Some(0) => "log/header",
                Some(_) if block <= self.last_log_block => "log/live",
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

    pub fn impact(&self, blocks: &BTreeSet<u64>) -> Impact {
        let in_database = blocks.iter().filter_map(|block| page_in(*block));
        let mut lost = BTreeSet::from_iter(in_database.filter(|page| !self.frames.contains_key(page)));
        let is_hit = |frame: &u64| blocks.range(numbers(*frame, FRAME_BYTES)).next().is_some();
        for (page, address) in &self.frames {
            // A frame that no commit follows any more does not stand in for the database's page.
            let is_uncommitted = self.commits.range(address..).all(is_hit);
            if is_hit(address) || (is_uncommitted && blocks.contains(&block_of(*page))) {
                lost.insert(*page);
            }
        }

        let may_lose_commits = blocks.range(LOG_AT / BLOCK..=self.last_log_block).next().is_some();
        let mut impact = Impact {
            may_lose_commits,
            may_stop_all: may_lose_commits || blocks.contains(&block_of(1)),
            may_fail_changes: may_lose_commits || !lost.is_empty(),
            ..Impact::default()
        };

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
        impact
    }
}
