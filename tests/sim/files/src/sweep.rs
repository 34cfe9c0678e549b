//! Loses each block of an aged volume's header, log and database in turn, each run of blocks, and each placement group. The real leaders are judged
//! before and after the real repair, which is also cut off at each of its writes.
//!
//! `file_system` and `store` build the volumes and know what they hold. `layout` says what a loss has touched. `medium` is the image,
//! and `driver` runs a leader on it. `figures` measures the repair of a large volume.

mod btree;
mod contain;
mod driver;
pub mod figures;
mod file_system;
mod layout;
mod medium;
mod runs;
mod store;

pub use file_system::FileSystem;
pub use store::Store;

use crate::Checked;
use crate::image::{BLOCK, DATABASE_AT};
use crate::world::Counts;
use driver::{Driver, LATER};
use layout::{Impact, Layout, Tree};
use medium::{Loss, Medium};
use placement::files::DATA_AT;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use volume::repair::{Damage, Options, Report, Rules};
use volume::{Database, Device, Findings, Space, VolumeKind};

/// The placement groups of the pool, over which the image's objects are spread at random.
const GROUPS: u64 = 8;
/// Each placement is tried, so that different objects are lost together.
const PLACEMENTS: u64 = 4;
/// The requests that need one row: a lookup, a read, a listing, and those of a second link or version.
const REQUESTS_PER_ROW_MAX: u64 = 4;
/// This is long enough for background work, and for the discard of all garbage.
const SETTLE_S: u64 = 15;
/// The interval of the lines that say how far the sweep is.
const PROGRESS_CASES: usize = 100;

/// A volume after its repair.
#[derive(Clone, Copy)]
pub struct Repaired<'a> {
    medium: &'a Medium,
    impact: &'a Impact,
    report: &'a Report,
}

/// One kind of volume, and all that a particular one held before the loss.
pub trait Fixture: Sized {
    type Volume: VolumeKind;
    const RULES: Rules;
    /// The tables and indexes whose rows belong to single files, versions, buckets or access keys.
    const TREES: &[Tree];
    /// The tables of which the figures lose a page.
    const NAME_TABLES: &[&str];
    /// Statements that add `?2` files or objects of one byte, numbered from `?1` on, with their data from the address `?3` on.
    /// The table `numbers` has each number as `n`, with its `address`.
    const FILL: &[&str];
    /// Counts those of them that have their names and their size.
    const COUNT_NAMED: &str;
    /// What a wrong repair might do without the check noticing, and the words with which the sweep has to object.
    const MISTAKES: &[(&str, &str)];

    fn config() -> <Self::Volume as VolumeKind>::Config;
    fn check(device: Box<dyn Device>) -> volume::Result<Findings>;

    fn survey(device: Box<dyn Device>) -> volume::Result<Damage> {
        Self::RULES.survey(device, &|_| {})
    }

    /// Fills and ages a new volume, and leaves commits in its log.
    fn build(medium: &Medium) -> Checked<Self>;
    /// Reads everything. Each answer has to be right or an I/O error, and the errors are counted.
    fn judge_damaged(&self, driver: &mut Driver<Self>, medium: &Medium) -> Checked<u64>;
    /// Adds a name with data, which has to get numbers and addresses that were never used. Returns false after an I/O error.
    fn add(&self, driver: &mut Driver<Self>, name: &str, first_unused_address: u64) -> Checked<bool>;
    /// Whether what `add` has added is there.
    fn contains(driver: &mut Driver<Self>, name: &str) -> Checked<bool>;
    /// Deletes names all over the volume. The leader may refuse.
    fn delete_some(&self, driver: &mut Driver<Self>) -> Checked;
    fn judge_repaired(&self, driver: &mut Driver<Self>, repaired: Repaired<'_>) -> Checked;

    /// Prepares a new volume for `FILL`.
    fn prepare_fill(_driver: &mut Driver<Self>) -> Checked {
        Ok(())
    }

    /// Checks what only this kind has to do at a leader that cannot write.
    fn judge_read_only() -> Checked {
        Ok(())
    }
}

/// The data of the file or version with this seed. No byte is zero.
fn content(seed: u64, len: u64) -> Vec<u8> {
    let pattern = Stream::new(seed, "content").bits().to_le_bytes();
    (0..len).map(|offset| pattern[offset as usize % 8].wrapping_add((offset / 251) as u8) | 1).collect()
}

/// Which cases run.
#[derive(clap::Args)]
pub struct Selection {
    /// With --sweep: only the cases whose names contain this. One that fails prints the layout of the volume.
    #[arg(long, requires = "sweep")]
    case: Option<String>,
    /// With --sweep: only this many cases of each class, drawn by --from.
    #[arg(long, requires = "sweep")]
    sample: Option<usize>,
    /// With --sweep: cut the repair off only in one of this many cases.
    #[arg(long, default_value = "1", requires = "sweep")]
    cut_every: std::num::NonZeroUsize,
}

struct Case {
    name: String,
    blocks: BTreeSet<u64>,
    loss: Loss,
}

impl Case {
    fn is_run(&self) -> bool {
        self.name.starts_with(runs::CLASS)
    }
}

struct Sweep<F> {
    fixture: F,
    sound: Medium,
    layout: Layout,
    first_unused_address: u64,
    /// The hold of the sound volume's last leader.
    last_hold: u64,
    counts: Counts,
}

pub fn run<F: Fixture>(selection: &Selection, seed: u64) -> Checked {
    let sound = Medium::default();
    let fixture = F::build(&sound)?;
    let db = Database::open_snapshot(sound.device(), &F::Volume::CONTENTS)?;
    let layout = Layout::read(&db, &sound, F::TREES)?;
    let last_hold = db.setting("hold")?.ok_or("nobody has led the volume")?;
    let mut sweep = Sweep {
        fixture,
        sound,
        layout,
        first_unused_address: Space::end(&db)?,
        last_hold,
        counts: Counts::new(),
    };

    if selection.case.is_none() {
        sweep.judge_containment()?;
    }

    sweep.judge_mistakes()?;
    sweep.judge_outage()?;

    let cases = sweep.select(selection, seed)?;
    let mut failed = 0;
    for (index, case) in cases.iter().enumerate() {
        if index % PROGRESS_CASES == 0 {
            println!("{index} of {} cases, next {}", cases.len(), case.name);
        }

        // The repair after a run takes the same steps as after a single block, so it is not cut off.
        let cuts_off = index % selection.cut_every == 0 && !case.is_run();
        if let Err(wrong) = sweep.run_case(case, cuts_off) {
            failed += 1;
            println!("{} FAILED: {:.400}", case.name, wrong.to_string());
            if selection.case.is_some() {
                sweep.layout.print(&case.blocks);
            }
        }
    }

    sweep.counts.iter().for_each(|(what, count)| println!("{count:>10} {what}"));
    println!("{} cases: {failed} failed", cases.len());
    ensure!(failed == 0, "run one again with --case NAME");
    Ok(())
}

impl<F: Fixture> Sweep<F> {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn select(&self, selection: &Selection, seed: u64) -> Checked<Vec<Case>> {
        let mut classes: BTreeMap<String, Vec<Case>> = BTreeMap::new();
        let mut add = |class: String, place: String, blocks: BTreeSet<u64>| {
            for (loss, word) in [(Loss::Error, "error"), (Loss::Zeroes, "zeroes")] {
                let case = Case { name: format!("{class}/{place}/{word}"), blocks: blocks.clone(), loss };
                classes.entry(class.clone()).or_default().push(case);
            }
        };

        let written = self.sound.written();
        for block in written.range(..DATA_AT / BLOCK) {
            let (class, place) = self.layout.describe(*block);
            if self.layout.has_copy(*block) {
                add(
                    format!("bare/{class}"),
                    place.clone(),
                    layout::COPIES.into_iter().chain([*block]).collect(),
                );
            }
            add(class, place, [*block].into());
        }
        for run in runs::all(&written) {
            add(run.class, run.first.to_string(), run.blocks);
        }
        add("together".to_owned(), "end".to_owned(), self.layout.end_of_log_with_mirror(&written));
        for (page, blocks) in self.layout.tails() {
            add("bare/tail".to_owned(), page.to_string(), blocks);
        }
        for placement in 0..PLACEMENTS {
            let group_of = |block: u64| {
                let object = block * BLOCK / wire::OBJECT_BYTES as u64;
                Stream::new(object * PLACEMENTS + placement, "group").below(GROUPS)
            };
            for group in 0..GROUPS {
                let blocks = written.iter().copied().filter(|block| group_of(*block) == group);
                add("group".to_owned(), format!("{placement}.{group}"), blocks.collect());
            }
        }

        for needed in ["interior", "leaf", "overflow", "free", "superseded", "live", "spent"] {
            ensure!(classes.keys().any(|class| class.ends_with(needed)), "the volume has no {needed} block");
        }

        let mut rng = Stream::new(seed, "sample");
        let mut selected = Vec::new();
        for mut cases in classes.into_values() {
            cases.retain(|case| selection.case.as_ref().is_none_or(|part| case.name.contains(part)));
            if let Some(sample) = selection.sample {
                rng.shuffle(&mut cases);
                cases.truncate(sample);
            }
            selected.extend(cases);
        }
        ensure!(!selected.is_empty(), "no case is selected");
        Ok(selected)
    }

    /// Shows that the judgement can fail.
    fn judge_mistakes(&self) -> Checked {
        for (sql, words) in F::MISTAKES {
            let medium = self.sound.copy();
            Database::open_live(medium.device(), &F::Volume::CONTENTS)?.execute(sql, [])?;

            let verdict = self.judge_result(&medium, &Impact::default(), &Report::default());
            let is_seen = verdict.as_ref().is_err_and(|wrong| wrong.to_string().contains(words));
            ensure!(is_seen, "`{sql}` is judged as {verdict:?}");
        }
        Ok(())
    }

    /// A block that can be read again before the repair ends must not be given up.
    fn judge_outage(&self) -> Checked {
        let is_leaf = |block: &u64| self.layout.describe(*block).0 == format!("{}/leaf", F::NAME_TABLES[0]);
        let block = self.sound.written().into_iter().rfind(is_leaf).ok_or("there is no leaf")?;
        let bytes = self.sound.read(block * BLOCK, BLOCK).ok_or("the leaf is lost")?;

        let source = self.sound.copy();
        source.lose(&[block].into(), Loss::Error);
        let target = source.copy();
        let heal = |_| {
            if target.writes() > 0 {
                source.write(block * BLOCK, &bytes);
            }
        };

        let options = Options { progress: &heal, ..Options::new(LATER.wall) };
        ensure!(
            F::RULES.repair(source.device(), target.device(), options).is_err(),
            "an outage counts as damage"
        );
        self.judge_result(&target, &Impact::default(), &Self::repair(&source, &target)?)
    }

    fn run_case(&mut self, case: &Case, cuts_off: bool) -> Checked {
        self.judge_undoing(case).map_err(|wrong| format!("while the page is away: {wrong}"))?;

        let damaged = self.sound.copy();
        damaged.lose(&case.blocks, case.loss);
        let mut impact = if case.is_run() {
            self.take_over_after_run(&damaged, &case.blocks)?
        } else {
            self.layout.impact(&case.blocks)
        };

        // As in a cluster, the repair finds what leaders have left who ran on the damage.
        let has_added =
            self.judge_leaders(&damaged, &impact).map_err(|wrong| format!("before the repair: {wrong}"))?;
        ensure!(
            !impact.has_lost_page || !F::survey(damaged.device())?.is_empty(),
            "the survey finds no damage"
        );

        let repaired = damaged.copy();
        let report =
            Self::repair(&damaged, &repaired).map_err(|error| format!("the repair fails: {error}"))?;
        if report.damage.has_lost_commits {
            ensure!(impact.may_lose_commits, "the repair gives up commits that are not lost");
            self.count("repairs after lost commits");
        }
        impact.may_lose_commits = report.damage.has_lost_commits;
        self.judge_result(&repaired, &impact, &report)
            .map_err(|wrong| format!("after the repair: {wrong}"))?;
        if has_added {
            let mut driver = Driver::<F>::open(repaired.copy().device(), LATER)?;
            ensure!(
                F::contains(&mut driver, "added-before")?,
                "a change after the loss has not survived the repair"
            );
        }

        for writes in (0..repaired.writes()).filter(|_| cuts_off) {
            self.count("repairs cut off");
            self.judge_cut(&damaged, &repaired, writes, &impact)
                .map_err(|wrong| format!("cut off after {writes} writes: {wrong}"))?;
        }
        Ok(())
    }

    fn repair(source: &Medium, target: &Medium) -> volume::Result<Report> {
        F::RULES.repair(source.device(), target.device(), Options::new(LATER.wall))
    }

    /// Returns whether a leader has added a name.
    fn judge_leaders(&mut self, damaged: &Medium, impact: &Impact) -> Checked<bool> {
        let Some(mut driver) = Driver::<F>::open_damaged(damaged)? else {
            self.count("losses that stop all requests");
            ensure!(impact.may_stop_all, "no leader starts");
            ensure!(
                !F::survey(damaged.device())?.is_empty(),
                "no leader starts, but the survey finds no damage"
            );
            return Ok(false);
        };

        let errors = self.fixture.judge_damaged(&mut driver, damaged)?;
        self.count(if errors == 0 { "losses that no read meets" } else { "losses that fail some reads" });
        let rows = impact.unreachable_rows;
        ensure!(
            errors <= rows.saturating_mul(REQUESTS_PER_ROW_MAX),
            "{errors} requests fail for {rows} rows"
        );

        driver.pass(SETTLE_S)?;
        let has_added = self.fixture.add(&mut driver, "added-before", self.first_unused_address)?;
        ensure!(has_added || impact.may_fail_changes, "a change fails that needs nothing that is lost");
        if driver.leader.is_read_only() {
            self.count("losses that stop all changes");
            ensure!(impact.may_stop_changes, "one block stops all changes");
        }

        let mut successor = Driver::<F>::open_damaged(&damaged.copy())?.ok_or("no second leader starts")?;
        self.fixture.delete_some(&mut successor)?;
        successor.pass(SETTLE_S)?;
        Ok(has_added)
    }

    fn require_clean(medium: &Medium) -> Checked {
        let problems = F::check(medium.device())?.problems;
        ensure!(problems.is_empty(), "the check finds {problems:?}");
        Ok(())
    }

    fn judge_result(&self, repaired: &Medium, impact: &Impact, report: &Report) -> Checked {
        let medium = repaired.copy();
        Self::require_clean(&medium)?;
        ensure!(F::survey(medium.device())?.is_empty(), "the survey still finds damage");

        let mut driver = Driver::<F>::open(medium.device(), LATER)?;
        ensure!(self.fixture.add(&mut driver, "added-after", self.first_unused_address)?, "a change fails");
        driver.pass(SETTLE_S)?;
        self.fixture.judge_repaired(&mut driver, Repaired { medium: &medium, impact, report })?;

        self.fixture.delete_some(&mut driver)?;
        driver.pass(SETTLE_S)?;
        Self::require_clean(&medium)
    }

    fn judge_cut(&self, damaged: &Medium, uncut: &Medium, writes: u64, impact: &Impact) -> Checked {
        let target = damaged.copy();
        target.cut_off_after(writes);
        ensure!(Self::repair(damaged, &target).is_err(), "the repair claims success");

        let target = target.copy();
        if writes > 0 {
            ensure!(Driver::<F>::open(target.device(), LATER).is_err(), "a leader starts on half a database");
        }

        let report = Self::repair(damaged, &target)?;
        // The same database needs no second judgement. The log differs by its random salt.
        if target.is_same_from(uncut, DATABASE_AT) {
            return Self::require_clean(&target);
        }
        self.judge_result(&target, impact, &report)
    }
}
