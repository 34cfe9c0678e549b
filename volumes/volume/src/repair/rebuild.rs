//! What the rules of a kind work with, and the repair of the tables that every volume has.

use super::target::Target;
use super::{Options, PASSES, Progress, Report, Rules, Salvaged, Value};
use crate::disk::is_blank;
use crate::format::FORMAT_SETTING;
use crate::identity::{LOG_FILLED, fingerprint};
use crate::repair::salvage::Salvage;
use crate::repair::salvage::blocks::perform;
use crate::space::NEXT_ADDRESS;
use crate::{Database, Device, Error, FIRST_FORMAT, Io, Range, Result, Space, WallTime, codec, lost, merged};
use placement::files::{DATA_AT, VOLUME_BYTES};
use rusqlite::{Params, params_from_iter};
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use wire::BLOCK_BYTES;

/// The caches of the new database. A transaction ends soon after its pages outgrow theirs, so this also bounds the log.
const CACHE_BYTES: u64 = 144 << 20;
/// The blocks in which a repair leaves the counters. A later one that finds no newer row must not jump to the same numbers.
/// Each is in another object, so that one loss does not take them all.
const COUNTERS_AT: [u64; 4] = [512 << 10, 640 << 10, 768 << 10, 896 << 10];
/// A lost counter of addresses goes on this far above all that is known: four million reservations.
const ADDRESS_JUMP: u64 = 1 << 50;
/// The setting that counts the repairs.
const REPAIRS: &str = "repairs";
const DATA_READ_BYTES: u64 = 1 << 20;
const STEPS_PER_REPORT: u64 = 1024;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// The rows of the damaged database, and the new database, which is always in a transaction.
pub struct Rebuild<'a> {
    rules: &'a Rules,
    options: Options<'a>,
    salvage: Salvage,
    target: Target,
    db: RefCell<Database>,
    counters: RefCell<BTreeMap<String, u64>>,
    /// Only a repair marks whole blocks that the cluster takes for sound, so only then can lost marks be found again.
    was_repaired_before: bool,
    has_next_address: Cell<bool>,
    pages_done: Cell<u64>,
    steps: Cell<u64>,
}

/// The source's format. A repair does not raise it beyond the baseline, unless it is lost.
fn format_of(salvage: &Salvage, newest: u32) -> Result<u32> {
    let key = [Value::Text(FORMAT_SETTING.to_owned())];
    let default = if salvage.may_lack("settings", &key, &key) { newest } else { FIRST_FORMAT };
    let format = salvage.setting(FORMAT_SETTING)?.map_or(default, |stored| stored as u32);

    // The tables of a later release would be left behind.
    if format > newest { Err(Error::Format(format)) } else { Ok(format) }
}

/// The parts of sorted ranges that lie within another.
pub fn overlaps<'a>(sorted: &'a [Range], range: &'a Range) -> impl Iterator<Item = Range> + 'a {
    let first = sorted.partition_point(|other| other.end <= range.start);
    let touching = sorted[first..].iter().take_while(|other| other.start < range.end);
    touching.map(|other| other.start.max(range.start)..other.end.min(range.end))
}

impl<'a> Rebuild<'a> {
    pub(super) fn begin(
        rules: &'a Rules,
        salvage: Salvage,
        device: Box<dyn Device>,
        options: Options<'a>,
    ) -> Result<Self> {
        let format = format_of(&salvage, rules.contents.format())?;
        let mut counters = BTreeMap::new();
        for address in COUNTERS_AT {
            let copy: Option<BTreeMap<String, u64>> =
                codec::decode(&salvage.read(address, BLOCK_BYTES)?.bytes);
            counters.extend(copy.into_iter().flatten());
        }

        let target = Target::prepare(device, rules.contents, options.token, salvage.damage.pages)?;
        let mut db = Database::open_live(Box::new(target.clone()), rules.contents)?;
        db.migrate(rules.contents, format)?;
        db.limit_cache(CACHE_BYTES)?;
        db.begin()?;

        let rebuild = Self {
            rules,
            options,
            pages_done: Cell::new(salvage.damage.pages),
            salvage,
            target,
            db: RefCell::new(db),
            was_repaired_before: !counters.is_empty(),
            counters: RefCell::new(counters),
            has_next_address: Cell::new(false),
            steps: Cell::new(0),
        };
        rebuild.copy("settings")?;
        rebuild.copy("replies")?;

        let required = rebuild.db().required_format(rules.contents)?;
        rebuild.db().write_header(rules.contents, required)?;

        // An outdated row may still claim garbage. Reservations are never copied, since they would become garbage.
        if !rebuild.may_be_outdated() {
            rebuild.copy("garbage")?;
        }
        Ok(rebuild)
    }

    /// The new database. It must not be held during `insert`, `execute` or `pace`.
    pub fn db(&self) -> Ref<'_, Database> {
        self.db.borrow()
    }

    pub fn now(&self) -> WallTime {
        self.options.now
    }

    pub fn retain_days(&self) -> Option<u32> {
        self.options.retain_days
    }

    /// Whether a table or index has all its rows. Some may still be partial.
    pub fn is_whole(&self, table: &str) -> bool {
        !self.may_lack(table, &[])
    }

    /// Whether rows may be missing whose primary key begins like this.
    pub fn may_lack(&self, table: &str, key_prefix: &[Value]) -> bool {
        self.salvage.may_lack(table, key_prefix, key_prefix)
    }

    /// Whether rows may be missing from one key up to another.
    pub fn may_lack_between(&self, table: &str, first: &[Value], last: &[Value]) -> bool {
        self.salvage.may_lack(table, first, last)
    }

    /// Whether frames of the log are gone. Any row may then be outdated or missing, and tables may disagree.
    pub fn has_lost_commits(&self) -> bool {
        self.salvage.damage.has_lost_commits
    }

    /// Whether commits are lost, or any row is doubtful.
    pub fn may_be_outdated(&self) -> bool {
        self.salvage.may_be_outdated()
    }

    /// Visits the source's rows of a table or index, mostly in order. Of two with the same key the better comes first.
    pub fn rows(&self, table: &str, mut visit: impl FnMut(Salvaged) -> Result) -> Result {
        self.pages(table, |rows| rows.into_iter().try_for_each(&mut visit))
    }

    /// Visits the same rows as `rows`, a page at a time.
    pub fn pages(&self, table: &str, mut visit: impl FnMut(Vec<Salvaged>) -> Result) -> Result {
        self.salvage.for_each_page(table, &mut |rows| {
            self.reach((self.pages_done.get() + 1).min(self.salvage.damage.pages * (PASSES - 1)));
            visit(rows)
        })
    }

    /// Reports how far the work after the copying has come.
    pub fn report_reconciled(&self, done: u64, total: u64) {
        let pages = self.salvage.damage.pages;
        self.reach(pages * (PASSES - 1) + pages.saturating_mul(done) / total.max(1));
    }

    fn reach(&self, pages: u64) {
        let done = self.pages_done.get().max(pages);
        self.pages_done.set(done);
        (self.options.progress)(Progress { done, total: self.salvage.damage.pages * PASSES });
    }

    /// Inserts a row, unless it breaks a constraint. Returns whether it has.
    pub fn insert(&self, table: &str, values: &[Value]) -> Result<bool> {
        Ok(self.insert_each(table, &[values])? == [true])
    }

    /// Inserts many rows faster than `insert`, and keeps only those in the list that broke no constraint.
    pub fn insert_all<T>(&self, table: &str, rows: &mut Vec<T>, values: fn(&T) -> &[Value]) -> Result {
        let mut outcomes = self.insert_each(table, &Vec::from_iter(rows.iter().map(values)))?.into_iter();
        rows.retain(|_| outcomes.next() == Some(true));
        Ok(())
    }

    fn insert_each(&self, table: &str, rows: &[&[Value]]) -> Result<Vec<bool>> {
        let Some(first) = rows.first() else { return Ok(Vec::new()) };
        let sql =
            format!("INSERT OR IGNORE INTO {table} VALUES (?{})", ",?".repeat(first.len().saturating_sub(1)));
        let outcomes = self.db().execute_each(&sql, rows.iter().copied().map(params_from_iter))?;
        self.pace()?;
        Ok(outcomes)
    }

    /// Inserts all rows of a table that are neither partial nor doubtful.
    pub fn copy(&self, table: &str) -> Result {
        self.rows(table, |row| {
            if !row.is_doubtful && !row.is_partial() {
                self.insert(table, &row.values)?;
            }
            Ok(())
        })
    }

    /// Runs a statement, whose changes have to fit into the log.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<usize> {
        let changed = self.db().execute(sql, params)?;
        self.pace()?;
        Ok(changed)
    }

    /// The caller keeps its hold on the target alive when it hears of progress.
    fn heartbeat(&self) {
        self.steps.set(self.steps.get() + 1);
        if self.steps.get().is_multiple_of(STEPS_PER_REPORT) {
            self.reach(0);
        }
    }

    /// Commits and empties the log, if it is due.
    pub fn pace(&self) -> Result {
        self.heartbeat();

        let mut db = self.db.borrow_mut();
        if db.wants_checkpoint() {
            db.commit()?;
            db.checkpoint()?;
            db.begin()?;
        }
        Ok(())
    }

    /// Stores and returns a counter. If it is lost or may be outdated, it goes on `jump` above all that is known.
    pub fn restore_counter(&self, setting: &str, at_least: u64, jump: u64) -> Result<u64> {
        let stored = self.db().setting(setting)?;
        let is_lost = stored.is_none() && self.may_lack("settings", &[Value::Text(setting.to_owned())]);

        let mut counters = self.counters.borrow_mut();
        let counter = counters.entry(setting.to_owned()).or_default();
        *counter = at_least.max(*counter).max(stored.unwrap_or(0));
        if is_lost || self.has_lost_commits() {
            *counter = counter.saturating_add(jump);
        }

        self.db().set(setting, *counter)?;
        Ok(*counter)
    }

    /// The source's ranges in a table that has an address in one column, and a length in the next.
    fn ranges_in(&self, table: &str, column: usize) -> Result<Vec<Range>> {
        let mut ranges = Vec::new();
        self.rows(table, |row| {
            ranges.extend(
                row.uint(column).zip(row.uint(column + 1)).map(|(address, len)| address..address + len),
            );
            Ok(())
        })?;
        Ok(merged(ranges))
    }

    /// Visits the blocks of each range that the new database's contents own so far.
    pub fn for_each_data_range(&self, mut visit: impl FnMut(Range) -> Result) -> Result {
        let mut outcome = Ok(());
        self.db().for_each_row(self.rules.data_ranges, [], |row| {
            self.heartbeat();
            let start: u64 = row.get(0)?;
            let end: u64 = row.get(1)?;
            if outcome.is_ok() && start < end {
                outcome = visit(start - start % BLOCK..end.next_multiple_of(BLOCK));
            }
            Ok(())
        })?;
        outcome
    }

    fn restore_next_address(&self) -> Result {
        if self.has_next_address.replace(true) {
            return Ok(());
        }

        let mut end = DATA_AT;
        if !self.is_whole("settings") {
            for ranges in
                [self.ranges_in("reserved", 0)?, self.ranges_in("garbage", 1)?, (self.options.stored)()?]
            {
                end = end.max(ranges.last().map_or(0, |range| range.end));
            }
        }
        self.for_each_data_range(|range| {
            end = end.max(range.end);
            Ok(())
        })?;

        self.restore_counter(NEXT_ADDRESS, end, ADDRESS_JUMP)?;
        Ok(())
    }

    /// Gives out addresses that are marked as lost. All salvaged rows with addresses must have been inserted.
    pub fn lost_addresses(&self, len: u64) -> Result<u64> {
        self.restore_next_address()?;

        let db = self.db();
        let start = Space::end(&db)?;
        let end = start.saturating_add(len.next_multiple_of(BLOCK));
        if end > VOLUME_BYTES {
            return Err(Error::Exhausted);
        }

        db.set(NEXT_ADDRESS, end)?;
        lost::mark(&db, start..end)?;
        Ok(start)
    }

    /// Adds the blocks of a range that read as zeroes.
    fn find_blank(&self, range: Range, found: &mut Vec<Range>) -> Result {
        let range = range.start - range.start % BLOCK..range.end.next_multiple_of(BLOCK);
        for start in range.clone().step_by(DATA_READ_BYTES as usize) {
            let read = self.salvage.read(start, (range.end - start).min(DATA_READ_BYTES) as usize)?;
            for (index, block) in read.bytes.chunks(BLOCK_BYTES).enumerate() {
                // A damaged block is an error already, and a good copy may still return.
                if !is_blank(block) || read.is_damaged[index] {
                    continue;
                }

                let address = start + index as u64 * BLOCK;
                match found.last_mut() {
                    Some(last) if last.end == address => last.end += BLOCK,
                    _ => found.push(address..address + BLOCK),
                }
            }
        }
        Ok(())
    }

    /// Marks the data that rows claim although it was freed, or whose mark is lost. Returns its bytes.
    fn mark_missing_data(&self) -> Result<u64> {
        let garbage = self.ranges_in("garbage", 1)?;
        let stored = (self.options.stored)()?;
        let losses = lost::Losses::load(&self.db())?;

        let mut missing = Vec::new();
        self.for_each_data_range(|range| {
            missing.extend(overlaps(&garbage, &range));

            let mut position = range.start;
            for known in merged(overlaps(&stored, &range).chain(losses.within(&range)).collect()) {
                self.find_blank(position..known.start, &mut missing)?;
                position = known.end;
            }
            self.find_blank(position..range.end, &mut missing)
        })?;

        let mut bytes = 0;
        for range in merged(missing) {
            bytes += range.end - range.start;
            lost::mark(&self.db(), range)?;
            self.pace()?;
        }
        Ok(bytes)
    }

    pub(super) fn finish(mut self, report: &mut Report) -> Result<Target> {
        self.restore_next_address()?;
        if self.may_be_outdated() || (self.was_repaired_before && !self.is_whole("settings")) {
            let bytes = self.mark_missing_data()?;
            if bytes > 0 {
                report.notes.push(format!(
                    "{bytes} bytes of data are no longer stored, and reading them is an error"
                ));
            }
        }

        let db = self.db.get_mut();
        report.has_loss_marks = !lost::Losses::load(db)?.is_empty();
        db.set(LOG_FILLED, fingerprint(|name| db.setting(name))?)?;
        db.commit()?;

        // A loss in the log costs more than one in the database. The commit after the checkpoint begins a new log.
        db.checkpoint()?;
        db.set(REPAIRS, db.setting(REPAIRS)?.unwrap_or(0) + 1)?;

        let mut bytes = codec::encode(self.counters.get_mut())?;
        bytes.resize(BLOCK_BYTES, 0);
        for address in COUNTERS_AT {
            perform(&mut self.target, Io::Write { address, bytes: bytes.clone() })?;
        }

        self.report_reconciled(1, 1);
        Ok(self.target)
    }
}
