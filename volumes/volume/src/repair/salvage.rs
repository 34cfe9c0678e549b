//! Finds the rows of a database that has lost blocks, without SQLite, which gives up at the first.
//!
//! Each tree is walked from its root, and a lost page leaves a *gap* in its keys. The pages below it are then *orphans*: no tree and
//! no freelist names them. An orphan is adopted by the one tree whose gaps and columns it fits.
//!
//! A free page keeps the rows that it once had. So if a part of the freelist is lost, too, the rows of orphans are *doubtful*.

pub(crate) mod blocks;
mod log;
mod pager;
mod shape;

use crate::identity::was_log_filled;
use crate::page::{FIRST_TRUNK_OFFSET, FREE_PAGE_COUNT_OFFSET, Trunk, Value};
use crate::repair::{Damage, Progress, Rules};
use crate::{Device, Result};
use blocks::Blocks;
use log::{AtGap, Log};
use pager::{Node, Pager, Record, SHADOW};
use shape::{SCHEMA_TABLE, Shape};
use std::cell::RefCell;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

/// A row of the damaged database.
#[derive(Clone, Debug)]
pub struct Salvaged {
    /// A table's columns as they were declared. An index has its own, and then the rest of the table's key.
    pub values: Vec<Value>,
    /// The row's page may be a free one, so the row may have been changed or deleted at any time.
    pub is_doubtful: bool,
    /// The row is on a leaf, so no row lies between it and the next of its page.
    pub is_on_leaf: bool,
}

impl Salvaged {
    pub fn is_partial(&self) -> bool {
        self.values.contains(&Value::Lost)
    }

    pub fn uint(&self, column: usize) -> Option<u64> {
        self.values.get(column)?.uint()
    }
}

/// The keys that a page may have, with both ends. An end is a prefix of a key, so an empty one is not a bound.
#[derive(Default)]
struct KeyRange {
    first: Vec<Value>,
    last: Vec<Value>,
}

fn compare_prefixes(left: &[Value], right: &[Value]) -> Ordering {
    left.iter().take(right.len()).cmp(right.iter().take(left.len()))
}

struct Tree {
    shape: Shape,
    /// The pages that have rows.
    pages: Vec<u32>,
    doubtful_pages: Vec<u32>,
    /// The ranges of the lost pages, in order.
    gaps: Vec<KeyRange>,
}

impl Tree {
    fn has_gap_within(&self, first: &[Value], last: &[Value]) -> bool {
        let index = self.gaps.partition_point(|gap| compare_prefixes(&gap.last, first).is_lt());
        self.gaps.get(index).is_some_and(|gap| compare_prefixes(&gap.first, last).is_le())
    }
}

/// A damaged database whose pages have been assigned to their trees.
pub(crate) struct Salvage {
    pager: RefCell<Pager>,
    trees: Vec<Tree>,
    pub damage: Damage,
}

impl Salvage {
    pub(crate) fn open(device: Box<dyn Device>, rules: &Rules, progress: &dyn Fn(Progress)) -> Result<Self> {
        let mut device = crate::disk::restored(device)?;
        let log = Log::read(device.as_mut(), AtGap::Continue)?;

        // An earlier release leaves blank blocks in a torn commit. As for a leader, the state before it says who wrote it.
        if log.may_be_torn() {
            let before = Log::read(device.as_mut(), AtGap::Stop)?;
            let salvage = Self::survey(Pager::open(device, before)?, rules, progress)?;
            let has_settings = salvage.tree("settings").is_some_and(|tree| tree.gaps.is_empty());
            if has_settings && !was_log_filled(|name| salvage.setting(name))? {
                return Ok(salvage);
            }
            device = salvage.pager.into_inner().device;
        }
        Self::survey(Pager::open(device, log)?, rules, progress)
    }

    fn survey(pager: Pager, rules: &Rules, progress: &dyn Fn(Progress)) -> Result<Self> {
        let damage = Damage {
            pages: pager.page_count.into(),
            has_lost_commits: pager.has_lost_commits(),
            ..Damage::default()
        };
        let is_claimed = vec![false; pager.page_count as usize + 1];
        let mut survey = Survey { pager, rules, progress, is_claimed, claimed: 0, damage };

        let freelist = survey.claim_freelist()?;
        let mut trees = survey.walk_trees()?;
        if survey.damage.has_lost_commits || trees.iter().any(|tree| !tree.gaps.is_empty()) {
            let is_doubtful = freelist != Freelist::Whole && {
                let may_lack_trunks = survey.claim_stray_trunks()?;
                may_lack_trunks || freelist == Freelist::Broken
            };
            survey.adopt_orphans(&mut trees, is_doubtful)?;
        }

        // The unfinished commit may have moved rows from a lost page to its neighbours.
        if survey.pager.has_stand_in || survey.damage.lost_pages > 0 {
            for shadow in survey.pager.log.pages().into_iter().filter(|page| *page >= SHADOW) {
                survey.adopt(&mut trees, shadow, false)?;
            }
        }

        // Where two pages may have the same key, the newer comes first. Shadows only add what is missing.
        let Survey { pager, damage, .. } = survey;
        for tree in &mut trees {
            tree.doubtful_pages.sort_by_key(|page| Reverse(pager.version(*page)));
            if damage.has_lost_commits {
                tree.pages.sort_by_key(|page| (*page >= SHADOW, Reverse(pager.version(*page))));
            }
        }

        let Log { ends_blank, is_suspect, .. } = pager.log;
        let mut salvage = Self { pager: RefCell::new(pager), trees, damage };
        let was_filled = was_log_filled(|name| salvage.setting(name))?;
        salvage.damage.has_lost_commits |= ends_blank && (was_filled || is_suspect);
        Ok(salvage)
    }

    pub(crate) fn setting(&self, name: &str) -> Result<Option<u64>> {
        let key = [Value::Text(name.to_owned())];
        let mut value = None;
        self.for_each_page("settings", &mut |rows| {
            value =
                value.or(rows.iter().find(|row| row.values.starts_with(&key)).and_then(|row| row.uint(1)));
            Ok(())
        })?;
        Ok(value)
    }

    fn tree(&self, name: &str) -> Option<&Tree> {
        self.trees.iter().find(|tree| tree.shape.name == name)
    }

    pub(crate) fn may_lack(&self, name: &str, first: &[Value], last: &[Value]) -> bool {
        self.damage.has_lost_commits || self.tree(name).is_some_and(|tree| tree.has_gap_within(first, last))
    }

    pub(crate) fn may_be_outdated(&self) -> bool {
        self.damage.has_lost_commits || self.trees.iter().any(|tree| !tree.doubtful_pages.is_empty())
    }

    /// Visits the rows of a tree, a page at a time.
    pub(crate) fn for_each_page(&self, name: &str, visit: &mut dyn FnMut(Vec<Salvaged>) -> Result) -> Result {
        let Some(tree) = self.tree(name) else { return Ok(()) };
        for (pages, is_doubtful) in [(&tree.pages, false), (&tree.doubtful_pages, true)] {
            for page in pages {
                let node = self.pager.borrow_mut().node(*page)?;
                // The source has changed since the survey, so the gaps are no longer known.
                let node = node.ok_or(crate::Error::Device(crate::Fault::Damaged))?;
                let is_on_leaf = node.children.is_empty();
                let rows = node.records.into_iter().map(|record| Salvaged {
                    values: tree.shape.row(record),
                    is_doubtful,
                    is_on_leaf,
                });
                visit(rows.collect())?;
            }
        }
        Ok(())
    }

    pub(crate) fn suspects(&self, address: u64) -> Result<Option<bool>> {
        blocks::suspects(self.pager.borrow_mut().device.as_mut(), address)
    }

    pub(crate) fn read(&self, address: u64, len: usize) -> Result<Blocks> {
        Blocks::read(self.pager.borrow_mut().device.as_mut(), address, len)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Freelist {
    Whole,
    /// The first page is lost, which says where the list begins.
    Headless,
    /// A trunk is lost.
    Broken,
}

/// The one pass that finds out what each page is. A page is claimed at most once, so no cycle prolongs it.
struct Survey<'a> {
    pager: Pager,
    rules: &'a Rules,
    progress: &'a dyn Fn(Progress),
    is_claimed: Vec<bool>,
    claimed: u64,
    damage: Damage,
}

impl Survey<'_> {
    fn is_unclaimed(&self, page: u32) -> bool {
        page != 0 && self.is_claimed.get(page as usize) == Some(&false)
    }

    fn claim(&mut self, page: u32) {
        if self.is_unclaimed(page) {
            self.is_claimed[page as usize] = true;
            self.claimed += 1;
            (self.progress)(Progress { done: self.claimed, total: self.damage.pages });
        }
    }

    fn claim_trunk(&mut self, page: u32, trunk: &Trunk) {
        self.claim(page);
        for leaf in &trunk.leaves {
            // A page that was written after its trunk is in use again, and the trunk's change is lost.
            if !self.damage.has_lost_commits || self.pager.version(*leaf) <= self.pager.version(page) {
                self.claim(*leaf);
            }
        }
    }

    fn claim_freelist(&mut self) -> Result<Freelist> {
        let Some(mut next) = self.pager.header_word(FIRST_TRUNK_OFFSET)? else {
            return Ok(Freelist::Headless);
        };
        let mut pages_left = i64::from(self.pager.header_word(FREE_PAGE_COUNT_OFFSET)?.unwrap_or(0));

        while self.is_unclaimed(next) {
            let trunk = self.pager.page(next)?.and_then(|bytes| Trunk::decode(&bytes, self.pager.page_count));
            let Some(trunk) = trunk else {
                // A last trunk without leaves hides nothing. It may also be all zeroes by right.
                pages_left -= 1;
                break;
            };
            self.claim_trunk(next, &trunk);
            pages_left -= 1 + trunk.leaves.len() as i64;
            next = trunk.next;
        }

        if pages_left == 0 {
            return Ok(Freelist::Whole);
        }
        self.damage.lost_pages += 1;
        Ok(Freelist::Broken)
    }

    /// Finds trunks by their looks. Returns whether a lost page is left that may have been another.
    fn claim_stray_trunks(&mut self) -> Result<bool> {
        let mut lost_pages = Vec::new();
        for page in 1..=self.pager.page_count {
            if !self.is_unclaimed(page) {
                continue;
            }
            let Some(bytes) = self.pager.page(page)? else {
                lost_pages.push(page);
                continue;
            };
            if let Some(trunk) = Trunk::decode(&bytes, self.pager.page_count) {
                self.claim_trunk(page, &trunk);
            }
        }
        Ok(lost_pages.into_iter().any(|page| self.is_unclaimed(page)))
    }

    fn walk_trees(&mut self) -> Result<Vec<Tree>> {
        let mut trees = Vec::new();
        let mut roots = BTreeMap::new();
        let mut is_schema_whole = false;

        for shape in Shape::all(self.rules.contents)? {
            let root = roots.get(&shape.name).copied().or(shape.fixed_root);
            let mut tree = Tree { shape, pages: Vec::new(), doubtful_pages: Vec::new(), gaps: Vec::new() };
            match root {
                Some(root) => self.walk(&mut tree, root)?,
                None if is_schema_whole => {}
                None => tree.gaps.push(KeyRange::default()),
            }

            if tree.shape.name == SCHEMA_TABLE {
                roots = self.read_roots(&tree)?;
                is_schema_whole = tree.gaps.is_empty();
            }
            trees.push(tree);
        }
        Ok(trees)
    }

    fn read_roots(&mut self, schema: &Tree) -> Result<BTreeMap<String, u32>> {
        let mut roots = BTreeMap::new();
        for page in &schema.pages {
            for record in self.pager.node(*page)?.into_iter().flat_map(|node| node.records) {
                if let [_, Value::Text(name), _, Value::Int(root), _] = record.values.as_slice() {
                    roots.insert(name.clone(), *root as u32);
                }
            }
        }
        Ok(roots)
    }

    fn walk(&mut self, tree: &mut Tree, root: u32) -> Result {
        let lost_before = self.damage.lost_pages;
        let mut stack = vec![(root, KeyRange::default())];

        while let Some((page, range)) = stack.pop() {
            let node = if self.is_unclaimed(page) { self.pager.node(page)? } else { None };
            if node.is_none() {
                self.claim(page);
            }

            // An outdated parent may name a page that another tree has by now. A root never changes hands.
            let is_trusted = page == root || !self.damage.has_lost_commits;
            let node = node.filter(|node| node.has_rowids == tree.shape.has_rowids());
            let Some(node) = node.filter(|node| is_trusted || self.fits(&tree.shape, node)) else {
                self.damage.lost_pages += 1;
                tree.gaps.push(range);
                continue;
            };

            self.claim(page);
            for overflow in &node.overflow_pages {
                self.claim(*overflow);
            }
            if node.has_rows() {
                tree.pages.push(page);
            }
            let partial_rows = node.records.iter().filter(|record| record.values.contains(&Value::Lost));
            self.damage.lost_pages += partial_rows.count() as u64;

            let key_at = |index: usize| node.records.get(index).map(|record| tree.shape.key(record));
            for (index, child) in node.children.iter().enumerate().rev() {
                let first = index.checked_sub(1).and_then(key_at).unwrap_or_else(|| range.first.clone());
                let last = key_at(index).unwrap_or_else(|| range.last.clone());
                stack.push((*child, KeyRange { first, last }));
            }
        }

        if self.damage.lost_pages > lost_before {
            self.damage.tables.push(tree.shape.name.clone());
        }
        Ok(())
    }

    fn fits(&self, shape: &Shape, node: &Node) -> bool {
        let fits = |record: &Record| {
            shape.admits(record) && self.rules.admits(&shape.name, &shape.row(record.clone()))
        };
        node.has_rowids == shape.has_rowids() && (!node.has_rows() || node.records.iter().all(fits))
    }

    fn could_adopt(&self, tree: &Tree, node: &Node) -> bool {
        let is_in_gap = |record| {
            let key = tree.shape.key(record);
            tree.has_gap_within(&key, &key)
        };
        (self.damage.has_lost_commits || node.records.iter().all(is_in_gap)) && self.fits(&tree.shape, node)
    }

    fn adopt_orphans(&mut self, trees: &mut [Tree], is_doubtful: bool) -> Result {
        for page in 1..=self.pager.page_count {
            if !self.is_unclaimed(page) {
                continue;
            }
            self.claim(page);
            self.adopt(trees, page, is_doubtful)?;
        }
        Ok(())
    }

    /// Gives a page to the one tree that it fits.
    fn adopt(&mut self, trees: &mut [Tree], page: u32, is_doubtful: bool) -> Result {
        let Some(node) = self.pager.node(page)?.filter(Node::has_rows) else { return Ok(()) };

        let mut candidates = trees.iter_mut().filter(|tree| self.could_adopt(tree, &node));
        if let Some(tree) = candidates.next()
            && candidates.next().is_none()
        {
            let pages = if is_doubtful { &mut tree.doubtful_pages } else { &mut tree.pages };
            pages.push(page);
        }
        Ok(())
    }
}
