//! What leaders do without a repair: requests that meet a lost page, a log that is lost under them, and a pool without space.

mod copies;
mod requests;

use super::driver::{Driver, LATER, identity};
use super::layout::COPIES;
use super::medium::{Loss, Medium};
use super::{Case, Fixture, SETTLE_S, Sweep};
use crate::Checked;
use crate::image::{BLOCK, DATABASE_AT, SPARES_AT};
use placement::files::DATA_AT;
use placement::losses::Ledger;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use volume::{Completion, Database, Device, Error, Fault, Io, Leader, Range, VolumeKind};

const LOG_AT: u64 = 1 << 20;
/// A leader reads a page that is still asked for again within this time.
const RETRY_S: u64 = 11;
/// The names that fill the log at the latest.
const CHECKPOINT_NAMES_MAX: u64 = 2000;
/// What the mirror and the spare pages may add to the bytes of small commits.
const COPIES_PERCENT_MAX: u64 = 30;

#[derive(Default)]
struct Faults {
    unreadable: Range,
    unwritable: Range,
    /// Reads fail here as in an outage.
    unreachable: Range,
    /// Writes succeed here without an effect.
    dropped: Range,
    writes: Vec<Range>,
    filler_bytes: u64,
    round_trips: u64,
    /// An operation was submitted since the last wait.
    is_round_open: bool,
    /// How many operations have failed.
    failures: u64,
}

/// A device whose faults can end, and leave its blocks as they are.
struct FaultyDevice {
    inner: Box<dyn Device>,
    faults: Rc<RefCell<Faults>>,
    finished: Vec<Completion>,
}

fn faulty(medium: &Medium, faults: &Rc<RefCell<Faults>>) -> Box<dyn Device> {
    Box::new(FaultyDevice { inner: medium.device(), faults: faults.clone(), finished: Vec::new() })
}

impl Device for FaultyDevice {
    fn submit(&mut self, io: Io, tag: u64) {
        let mut faults = self.faults.borrow_mut();
        faults.is_round_open = true;
        if let Io::Write { address, bytes } = &io {
            faults.writes.push(*address..address + bytes.len() as u64);
            if *address < SPARES_AT && bytes.starts_with(&[0xff; BLOCK as usize]) {
                faults.filler_bytes += bytes.len() as u64;
            }
            if faults.dropped.contains(address) {
                return self.finished.push(Completion { tag, result: Ok(Vec::new()) });
            }
        }

        let fault = match io {
            Io::Read { address, .. } if faults.unreachable.contains(&address) => Fault::Failed,
            Io::Read { address, len }
                if crate::image::overlap(&faults.unreadable, &(address..address + len as u64)) =>
            {
                Fault::Damaged
            }
            Io::Write { address, .. } if faults.unwritable.contains(&address) => Fault::NoSpace,
            _ => return self.inner.submit(io, tag),
        };
        faults.failures += 1;
        self.finished.push(Completion { tag, result: Err(fault) });
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        let faults = &mut *self.faults.borrow_mut();
        faults.round_trips += u64::from(wait && std::mem::take(&mut faults.is_round_open));
        self.finished.pop().or_else(|| self.inner.completed(wait))
    }

    fn suspects(&self, ledger: Ledger, addresses: &Range) -> Result<Option<bool>, Fault> {
        self.inner.suspects(ledger, addresses)
    }
}

impl<F: Fixture> Sweep<F> {
    /// Makes changes while a page is unreadable, and again when it is back. Whatever a failed step has left behind, in the
    /// database or in memory, then shows in the check.
    pub(super) fn judge_undoing(&mut self, case: &Case) -> Checked {
        let (copies, blocks): (BTreeSet<u64>, _) =
            case.blocks.iter().partition(|block| COPIES.contains(block));
        let address = blocks.first().map_or(0, |block| block * BLOCK);
        if blocks.len() > 1 || address < DATABASE_AT {
            return Ok(());
        }

        let medium = self.sound.copy();
        medium.lose(&copies, case.loss);
        let faults =
            Rc::new(RefCell::new(Faults { unreadable: address..address + BLOCK, ..Faults::default() }));
        let mut driver = match Driver::<F>::open(faulty(&medium, &faults), LATER) {
            Err(error) if error.is_damage() && !copies.is_empty() => return Ok(()),
            opened => opened?,
        };

        for name in ["first", "second"] {
            self.fixture.delete_some(&mut driver)?;
            self.fixture.add(&mut driver, name, self.first_unused_address)?;
        }
        // One read of its chunk, one of the page, and one retry. The first page is also read to open the database.
        let failures = faults.borrow().failures;
        ensure!(failures <= 3 || address == DATABASE_AT, "a lost page is read {failures} times");
        if driver.leader.has_met_damage() {
            self.count("losses that steps were undone for");
        }

        driver.pass(SETTLE_S)?;
        faults.take();
        for _ in 0..2 {
            self.fixture.delete_some(&mut driver)?;
            driver.pass(RETRY_S)?;
        }
        Self::require_clean(&medium)
    }

    pub(super) fn judge_containment(&self) -> Checked {
        self.judge_failing_checkpoints()
            .map_err(|wrong| format!("without space for a checkpoint: {wrong}"))?;
        self.judge_full_pool().map_err(|wrong| format!("without any space: {wrong}"))?;
        self.judge_rewritten_log().map_err(|wrong| format!("after the log was written again: {wrong}"))?;
        Self::judge_torn_clone()
            .map_err(|wrong| format!("in a clone that an earlier release has led: {wrong}"))?;
        copies::judge_earlier_release().map_err(|wrong| format!("after an earlier release: {wrong}"))?;
        copies::judge_next_holder().map_err(|wrong| format!("under the next hold: {wrong}"))?;
        copies::judge_every_alignment().map_err(|wrong| format!("at the end of the log: {wrong}"))?;
        copies::judge_cost().map_err(|wrong| format!("the cost of the mirror: {wrong}"))?;
        copies::judge_outage().map_err(|wrong| format!("in an outage: {wrong}"))?;
        requests::judge_lost_replies().map_err(|wrong| format!("with lost replies: {wrong}"))?;
        requests::judge_reserve().map_err(|wrong| format!("the reserve: {wrong}"))?;
        F::judge_read_only().map_err(|wrong| format!("at a leader that only reads: {wrong}"))?;
        Self::judge_young_log().map_err(|wrong| format!("in a young log: {wrong}").into())
    }

    fn judge_failing_checkpoints(&self) -> Checked {
        let medium = self.sound.copy();
        let faults = Rc::new(RefCell::new(Faults { unwritable: DATABASE_AT..DATA_AT, ..Faults::default() }));
        let mut driver = Driver::<F>::open(faulty(&medium, &faults), LATER)?;

        let mut names = 0..2 * CHECKPOINT_NAMES_MAX;
        let mut add = || -> Checked {
            let name = format!("added-{}", names.next().ok_or("no checkpoint is made")?);
            ensure!(self.fixture.add(&mut driver, &name, self.first_unused_address)?, "a change fails");
            Ok(())
        };
        while faults.borrow().failures == 0 {
            add()?;
        }
        Self::require_clean(&medium)?;

        faults.take();
        let log_header = medium.read(LOG_AT, BLOCK);
        while medium.read(LOG_AT, BLOCK) == log_header {
            add()?;
        }

        let Faults { writes, filler_bytes, .. } = faults.take();
        let bytes_to = |area: Range| -> u64 {
            writes
                .iter()
                .filter(|write| area.contains(&write.start))
                .map(|write| write.end - write.start)
                .sum()
        };
        let percent = 100 * bytes_to(SPARES_AT..DATABASE_AT) / (bytes_to(LOG_AT..SPARES_AT) - filler_bytes);
        println!("{percent:>10} bytes of second copies for 100 of commits");
        ensure!(percent <= COPIES_PERCENT_MAX, "the second copies cost too much");
        Self::require_clean(&medium)
    }

    fn judge_full_pool(&self) -> Checked {
        let medium = self.sound.copy();
        let faults = Rc::new(RefCell::new(Faults::default()));
        let mut driver = Driver::<F>::open(faulty(&medium, &faults), LATER)?;
        faults.borrow_mut().unwritable = 0..u64::MAX;
        ensure!(self.fixture.delete_some(&mut driver).is_err(), "changes are answered without a commit");

        driver.leader =
            Leader::open_read_only(faulty(&medium, &faults), identity(), F::config(), LATER, Fault::NoSpace)?;
        self.fixture.delete_some(&mut driver)?;
        driver.pass(SETTLE_S)?;
        ensure!(self.fixture.judge_damaged(&mut driver, &medium)? == 0, "reads fail");
        ensure!(!driver.leader.probe_writing() && !driver.leader.has_met_damage(), "the cause is mistaken");

        faults.take();
        ensure!(driver.leader.probe_writing(), "new space is not noticed");
        self.require_whole(&medium)
    }

    fn judge_rewritten_log(&self) -> Checked {
        let medium = self.sound.copy();
        let mut driver = Driver::<F>::open(medium.device(), LATER)?;
        medium.lose(&medium.written().range(..DATABASE_AT / BLOCK).copied().collect(), Loss::Zeroes);
        ensure!(Driver::<F>::open_damaged(&medium.copy())?.is_none(), "a leader starts without the log");

        driver.leader.rewrite_log()?;
        // The copies are back, too.
        medium.lose(&[LOG_AT / BLOCK, DATABASE_AT / BLOCK].into(), Loss::Error);
        self.require_whole(&medium)
    }

    fn require_whole(&self, medium: &Medium) -> Checked {
        let mut driver = Driver::<F>::open(medium.device(), LATER)?;
        ensure!(self.fixture.judge_damaged(&mut driver, medium)? == 0, "the next leader fails reads");
        Self::require_clean(medium)
    }

    /// An earlier release leads a clone under the same hold number as its parent's last leader, and its last commit is torn.
    fn judge_torn_clone() -> Checked {
        let medium = Medium::default();
        drop(Driver::<F>::open(medium.device(), LATER)?);
        let db = Database::open_live(medium.device(), &F::Volume::CONTENTS)?;
        db.set("image", 7)?;

        let before = medium.copy();
        db.set("torn", 1)?;
        let is_changed = |block: &u64| medium.read(block * BLOCK, BLOCK) != before.read(block * BLOCK, BLOCK);
        let second =
            medium.written().into_iter().filter(is_changed).nth(1).ok_or("the commit has one block")?;
        medium.write(second * BLOCK, &[0; BLOCK as usize]);
        medium.lose(&COPIES.into(), Loss::Zeroes);

        let db = Database::open_snapshot(medium.device(), &F::Volume::CONTENTS)?;
        ensure!(db.setting("torn")?.is_none(), "the commit is not torn");
        ensure!(F::survey(medium.device())?.is_empty(), "the survey finds damage");
        Ok(())
    }

    /// Blanks each block of a log that has never started again, and so has nothing older past its end.
    fn judge_young_log() -> Checked {
        const COMMITS: u64 = 8;

        // Without the setting the log counts as one of an earlier release, whose last commits may pass for torn.
        for (setting, commits_min) in [("none", COMMITS), ("log filled", COMMITS - 3)] {
            let medium = Medium::default();
            let db = Database::open_live(medium.device(), &F::Volume::CONTENTS)?;
            db.execute("DELETE FROM settings WHERE name = ?", [setting])?;
            for commit in 1..=COMMITS {
                db.set("commits", commit)?;
            }
            medium.lose(&COPIES.into(), Loss::Zeroes);

            for block in medium.written().range(LOG_AT / BLOCK..SPARES_AT / BLOCK) {
                let is_filler = medium.read(block * BLOCK, BLOCK) == Some(vec![0xff; BLOCK as usize]);
                let damaged = medium.copy();
                damaged.write(block * BLOCK, &[0; BLOCK as usize]);

                match Database::open_snapshot(damaged.device(), &F::Volume::CONTENTS) {
                    Err(Error::Lost | Error::LostCommits) if !is_filler => {}
                    opened => ensure!(
                        opened?.setting("commits")? >= Some(commits_min),
                        "block {block} takes commits with it"
                    ),
                }
            }
        }
        Ok(())
    }
}
