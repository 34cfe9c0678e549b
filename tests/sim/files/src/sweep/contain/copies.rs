//! The mirror of the log and the spare pages: what they cost, and that stale ones are never believed.

use super::{Faults, LOG_AT, faulty};
use crate::Checked;
use crate::cuts::CONTENTS;
use crate::image::{BLOCK, DATABASE_AT, MIRROR_AT, SPARES_AT};
use crate::sweep::medium::{Loss, Medium};
use crate::sweep::runs::under_hold;
use placement::losses::LEDGER_AT;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use volume::{Database, Range, VolumeIdentity, claim_volume};

const COMMITS: u64 = 4;
/// No log here reaches further.
const LOG_BLOCKS: Range = LOG_AT / BLOCK..LOG_AT / BLOCK + 14;

/// Takes over as a leader whose writes to some addresses never arrive.
fn lead(medium: &Medium, dropped: Range) -> Checked<Database> {
    let faults = Rc::new(RefCell::new(Faults { dropped, ..Faults::default() }));
    Ok(Database::open_live(faulty(medium, &faults), &CONTENTS)?)
}

/// A volume whose settings are only in the database, and whose log has a few commits.
fn aged() -> Checked<Medium> {
    let medium = Medium::default();
    let db = lead(&medium, 0..0)?;
    db.checkpoint()?;
    (0..COMMITS).try_for_each(|_| add_row(&db))?;
    Ok(medium)
}

fn add_row(db: &Database) -> Checked {
    db.execute("INSERT INTO garbage VALUES (NULL, 0, 0)", [])?;
    Ok(())
}

fn state_of(medium: &Medium) -> volume::Result<[Option<u64>; 2]> {
    let db = Database::open_snapshot(medium.device(), &CONTENTS)?;
    Ok([db.query_u64("SELECT count(*) FROM garbage", [])?, db.setting("changed")?])
}

/// Loses each run of blocks of the log, and each page. The volume must be refused, or be as it was. Returns the refused runs.
fn refusals(medium: &Medium) -> Checked<Vec<Range>> {
    let expected = state_of(medium)?;
    let runs = LOG_BLOCKS.flat_map(|first| (first..LOG_BLOCKS.end).map(move |last| first..last + 1));
    let pages = medium.written().split_off(&(DATABASE_AT / BLOCK)).into_iter().map(|block| block..block + 1);

    let mut refused = Vec::new();
    for run in runs.chain(pages) {
        let damaged = medium.copy();
        damaged.lose(&BTreeSet::from_iter(run.clone()), Loss::Zeroes);
        match state_of(&damaged) {
            Err(error) if error.is_damage() => refused.push(run),
            state => ensure!(state? == expected, "the loss of {run:?} brings back an older state"),
        }
    }
    Ok(refused)
}

pub(super) fn judge_earlier_release() -> Checked {
    for (is_torn, restarts_log) in [(false, false), (false, true), (true, false), (true, true)] {
        let medium = aged()?;
        if is_torn {
            let mut db = lead(&medium, LOG_AT..SPARES_AT)?;
            db.begin()?;
            db.set("changed", 1)?;
            add_row(&db)?;
            db.commit()?;
        }

        let earlier = lead(&medium, SPARES_AT..DATABASE_AT)?;
        earlier.set("takeover", 1)?;
        earlier.set("changed", 2)?;
        if restarts_log {
            earlier.checkpoint()?;
            add_row(&earlier)?;
        }
        refusals(&medium)?;

        let later = lead(&medium, 0..0)?;
        later.checkpoint()?;
        add_row(&later)?;
        let refused = refusals(&medium)?;
        ensure!(refused.iter().all(|run| run.end - run.start > 1), "one block stops all: {refused:?}");
    }
    Ok(())
}

/// Loses each run of the log, and opens the volume under a hold. Returns how often it is refused, and then it must be untouched.
fn refusals_to(holder: VolumeIdentity, medium: &Medium) -> Checked<u64> {
    let expected = state_of(medium)?;
    let mut refused = 0;
    for run in LOG_BLOCKS.flat_map(|first| [first..first + 4, first..first + 16]) {
        let damaged = medium.copy();
        damaged.lose(&BTreeSet::from_iter(run.clone()), Loss::Error);
        match Database::open_held(damaged.device(), &CONTENTS, &holder) {
            Err(error) if error.is_damage() && damaged.writes() == 0 => refused += 1,
            Err(error) => return Err(error.into()),
            Ok(_) => {
                ensure!(state_of(&damaged)? == expected, "the loss of {run:?} brings back an older state")
            }
        }
    }
    Ok(refused)
}

/// The numbers of the holds prove the mirror current, but never after an earlier release has led.
pub(super) fn judge_next_holder() -> Checked {
    let medium = Medium::default();
    let db = lead(&medium, 0..0)?;
    claim_volume(&db, &under_hold(1))?;
    db.checkpoint()?;
    (0..COMMITS).try_for_each(|_| add_row(&db))?;
    for hold in [1, 2] {
        ensure!(refusals_to(under_hold(hold), &medium)? == 0, "a run stops hold {hold}");
    }

    let earlier = lead(&medium, SPARES_AT..DATABASE_AT)?;
    earlier.set("hold", 2)?;
    earlier.set("changed", 1)?;
    refusals_to(under_hold(3), &medium)?;
    refusals_to(VolumeIdentity { image: wire::ImageId(7), ..under_hold(1) }, &medium)?;

    // From here on the database names the earlier release's hold, whatever the stale mirror has.
    earlier.checkpoint()?;
    add_row(&earlier)?;
    refusals_to(under_hold(3), &medium)?;
    Ok(())
}

/// Loses each block around the end of the log, wherever in a block that end is.
pub(super) fn judge_every_alignment() -> Checked {
    const FRAME_BYTES: u64 = BLOCK + 24;
    const HEADER_BYTES: u64 = 32;
    /// The ends of this many frames fall on all offsets.
    const PERIOD: u64 = 512;

    let medium = aged()?;
    let db = lead(&medium, 0..0)?;
    for frames in COMMITS + 1..=PERIOD {
        db.set("changed", frames)?;
        let end = LOG_AT + HEADER_BYTES + frames * FRAME_BYTES;
        if (HEADER_BYTES..BLOCK - 2 * HEADER_BYTES).contains(&(end % BLOCK)) {
            continue;
        }

        for block in (end / BLOCK - 2..=end / BLOCK + 2).chain([LOG_BLOCKS.start]) {
            let damaged = medium.copy();
            damaged.lose(&[block].into(), Loss::Error);
            let state = state_of(&damaged);
            ensure!(matches!(state, Ok([_, Some(last)]) if last == frames), "{block} of {end}: {state:?}");
        }
    }
    Ok(())
}

pub(super) fn judge_cost() -> Checked {
    let medium = aged()?;
    let faults = Rc::new(RefCell::new(Faults::default()));
    let db = Database::open_live(faulty(&medium, &faults), &CONTENTS)?;
    faults.take();

    (0..COMMITS).try_for_each(|_| add_row(&db))?;
    let Faults { round_trips, writes, .. } = faults.take();
    let mirrored = writes.iter().filter(|write| write.start >= MIRROR_AT);
    let bytes: u64 = mirrored.map(|write| write.end - write.start).sum();
    ensure!((round_trips, bytes) == (COMMITS, COMMITS * BLOCK), "{round_trips} round trips, {bytes} bytes");
    Ok(())
}

/// A page of zeroes is read while the ledger is out of reach.
pub(super) fn judge_outage() -> Checked {
    let medium = Medium::default();
    let db = lead(&medium, 0..0)?;
    db.execute("CREATE TABLE long AS SELECT zeroblob(20000) AS value", [])?;
    db.checkpoint()?;
    add_row(&db)?;

    let faults = Rc::new(RefCell::new(Faults { unreachable: LEDGER_AT..u64::MAX, ..Faults::default() }));
    let db = Database::open_live(faulty(&medium, &faults), &CONTENTS)?;
    let read = || db.attempt(|| db.query_u64("SELECT value = zeroblob(20000) FROM long", []));
    ensure!(read()?.is_none(), "the zeroes are believed");

    faults.take();
    ensure!(read()? == Some(Some(1)), "the page stays lost");
    Ok(())
}
