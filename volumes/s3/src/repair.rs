//! A store's rules for [`volume::repair`]. Whatever is not known for sure is decided against access and against deletion.
//!
//! | lost | result |
//! |---|---|
//! | an access key | It is gone. |
//! | a bucket's row | The bucket has no owner, and is closed by a statement in its policy that denies everything. |
//! | a policy, a public access block | The bucket is closed, or blocks all public access. |
//! | lifecycle rules, or their document | The bucket's lifecycle is disabled. |
//! | the latest version of a key | An unreadable version or a delete marker hides the older ones, and lifecycle is disabled. |
//! | a version's tags and locks | The version moves to a quarantine bucket, which has no owner, and is locked: see `locks`. |
//! | the end of a version's commit | If the version can be read, but an older one is still current, it moves to quarantine too. |
//! | the history of the running time | Retentions and lifecycle count their whole length again. |
//! | a part | Its bytes are an error. An upload in progress lacks it. |
//! | counts of shared data | Nothing: every repair counts again. |
//! | a bucket's default encryption | The bucket encrypts, if the store has a master key. |
//! | a store key, or a version's sealed key | The objects that need it cannot be read. |
//! | commits | Any right may have been revoked, and any lock set. All keys go, all buckets are closed, and versions are locked. |
//!
//! Rows that were waiting for their deletion are left out, so their data is unclaimed like that of lost rows.

mod buckets;
mod documents;
mod locks;
mod parts;
mod versions;

use crate::clock::Clock;
use crate::extents::{OwnerCensus, SharedRange, all_extents};
use crate::rows::column;
use crate::state::{NEXT_NUMBER, NUMBERS_PER_MS};
use crate::stored::{Record, decode};
use crate::{CONTENTS, THIRD_FORMAT};
use buckets::RepairedBucket;
use parts::MultipartVersion;
use s3_protocol::DAY_MS;
use std::collections::{BTreeMap, BTreeSet};
use volume::repair::{Damage, Options, Progress, Rebuild, Report, Rules, Salvaged, Value};
use volume::{Device, Now, Result};

const BLOCK: u64 = wire::BLOCK_BYTES as u64;
/// How far the numbers skip ahead if their bound is lost.
const NUMBERS_JUMP: u64 = DAY_MS * NUMBERS_PER_MS;

pub const REPAIR_RULES: Rules = Rules { contents: &CONTENTS, fits, data_ranges: all_extents!(), rebuild };

/// Builds a sound database on `target` from all that can be read of the store on `source`.
pub fn repair(source: Box<dyn Device>, target: Box<dyn Device>, options: Options<'_>) -> Result<Report> {
    REPAIR_RULES.repair(source, target, options)
}

/// Finds what is lost of a store's database, and changes nothing.
pub fn survey(source: Box<dyn Device>, progress: &dyn Fn(Progress)) -> Result<Damage> {
    REPAIR_RULES.survey(source, progress)
}

/// Tells apart the rows of tables that have the same columns.
fn fits(table: &str, values: &[Value]) -> bool {
    let may_be = |column: usize, test: fn(&Value) -> bool| {
        values.get(column).is_some_and(|value| *value == Value::Lost || test(value))
    };
    let is_null = |value: &Value| *value == Value::Null;
    let is_set = |value: &Value| *value != Value::Null;
    let is_version = may_be(column::RANK, |rank| matches!(rank, Value::Int(..0)));

    match table {
        "objects" => is_version && may_be(column::SINCE, is_null) && may_be(column::FACTS, is_set),
        "history" => is_version && (may_be(column::SINCE, is_set) || may_be(column::FACTS, is_null)),
        "uploads" => may_be(column::RANK, |rank| matches!(rank, Value::Int(1..))),
        _ => true,
    }
}

fn record<T: Record>(row: &Salvaged, column: usize) -> Option<T> {
    decode(row.values.get(column)?.bytes()?)
}

struct Repair<'a, 'b> {
    rebuild: &'a Rebuild<'b>,
    report: &'a mut Report,
    now_ms: u64,
    buckets: BTreeMap<u64, RepairedBucket>,
    removed_buckets: BTreeSet<u64>,
    multipart_versions: Vec<MultipartVersion>,
    /// A row of `objects` has lost its overflow pages.
    has_incomplete_objects: bool,
    has_store_keys: bool,
    /// This is above the number of each bucket, version and upload that was seen so far.
    next_number: u64,
}

fn rebuild(rebuild: &Rebuild<'_>, report: &mut Report) -> Result {
    let now_ms = Now { wall: rebuild.now(), ..Now::default() }.wall_ms();
    let mut repair = Repair {
        rebuild,
        report,
        now_ms,
        buckets: BTreeMap::new(),
        removed_buckets: BTreeSet::new(),
        multipart_versions: Vec::new(),
        has_incomplete_objects: false,
        has_store_keys: false,
        next_number: now_ms * NUMBERS_PER_MS,
    };

    repair.copy_access_keys()?;
    repair.copy_periods()?;
    repair.copy_store_keys()?;
    repair.load_buckets()?;
    let needs_quarantine = repair.copy_versions()?;
    let uploads = repair.copy_uploads()?;

    // All numbers have been seen, so new ones can be given out.
    repair.next_number = rebuild.restore_counter(NEXT_NUMBER, repair.next_number, NUMBERS_JUMP)?;
    if needs_quarantine {
        repair.quarantine_versions()?;
    }
    repair.copy_parts(&uploads)?;

    // The same now holds for addresses.
    repair.fill_missing_parts()?;
    repair.order_versions()?;
    repair.count_shared_data()?;

    repair.name_buckets();
    repair.copy_documents()?;
    repair.store_buckets()?;
    repair.report_buckets();
    rebuild.db().set(NEXT_NUMBER, repair.next_number)
}

impl Repair<'_, '_> {
    fn observe_number(&mut self, number: u64) {
        self.next_number = self.next_number.max(number.saturating_add(1));
    }

    fn allocate_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    fn note(&mut self, text: &str) {
        self.report.notes.push(text.to_owned());
    }

    fn copy_access_keys(&mut self) -> Result {
        if self.rebuild.has_lost_commits() {
            self.note(
                "All access keys are removed, because a lost commit may have revoked any of them. Check the owners in \
                 `drystone s3 bucket ls`, and then issue keys with `drystone s3 key create`.",
            );
            return Ok(());
        }

        if !self.rebuild.is_whole("access_keys") {
            self.note("Access keys are lost. `drystone s3 key ls` lists those that are left.");
        }
        self.rebuild.copy("access_keys")
    }

    fn copy_store_keys(&mut self) -> Result {
        let rebuild = self.rebuild;
        if !rebuild.is_whole("store_keys") {
            self.note("Keys of the store may be lost, and encrypted objects would then be unreadable. Snapshots and backups still have those keys.");
        }

        // An outdated row has the same key under a former master key, which is better than none.
        rebuild.copy("store_keys")?;
        rebuild.rows("store_keys", |row| {
            self.has_store_keys = true;
            if row.is_doubtful && !row.is_partial() {
                rebuild.insert("store_keys", &row.values)?;
            }
            Ok(())
        })
    }

    fn count_shared_data(&self) -> Result {
        let rebuild = self.rebuild;

        let mut census = OwnerCensus::default();
        rebuild.for_each_data_range(|range| {
            census.add(range);
            Ok(())
        })?;
        for range in census.into_shared() {
            rebuild.execute(SharedRange::INSERT, range.values())?;
        }

        // The setting that keeps older releases out may be lost.
        if !rebuild.is_whole("settings") || rebuild.has_lost_commits() {
            rebuild.db().require_format(&CONTENTS, THIRD_FORMAT)?;
        }
        Ok(())
    }

    fn copy_periods(&mut self) -> Result {
        if self.rebuild.is_whole("periods") {
            return self.rebuild.copy("periods");
        }

        self.note(
            "The record of past outages and clock changes is lost. So that nothing ends early, the retentions and lifecycle ages \
             of existing versions count their whole length again from now.",
        );
        Clock::mark_history_lost(&self.rebuild.db())
    }
}
