//! Discards the free pages of the database, so that names which were deleted give their space back to the pool.
//!
//! A pass goes by the freelist as the last checkpoint has left it on the device. What the device has for a leaf of that list is never
//! read again: if SQLite reuses the page, it is in the log until a later checkpoint writes it. So no crash can miss a discarded page, and
//! the format stays as it is.
//!
//! # Invariants
//!
//! - A pass begins only after a complete checkpoint, and ends when the next one writes.
//! - Nothing is discarded before the whole list has been found to agree with the header's count, so a stale trunk costs no rows.
//! - No page is written while its discard may still arrive.

use super::{DATABASE_TAG, Disk, IN_HEADER_DATABASE_SIZE_OFFSET, address_of};
use crate::page::{FIRST_TRUNK_OFFSET, FREE_PAGE_COUNT_OFFSET, Trunk, word_at};
use crate::{Completion, Fault, Io, Range, merged};
use std::collections::BTreeMap;
use wire::BLOCK_BYTES;

const TRIM_TAG: u64 = DATABASE_TAG | 1;
/// The most discards that are in flight at once.
const ROUND_DISCARDS_MAX: usize = 256;
/// The most known trunks that one step passes over.
const KNOWN_TRUNKS_PER_STEP: usize = 4096;
/// One page in this many is kept. A repair that has lost the database's length takes twice as many blank pages for its end.
const KEPT_PAGE_INTERVAL: u64 = 512;

#[derive(Clone, Copy)]
struct KnownTrunk {
    next: u32,
    /// Its leaves and itself.
    pages: u32,
    is_trimmed: bool,
}

struct Pass {
    /// The header's counts of all pages and of the free ones.
    page_count: u32,
    free_pages: u32,
    /// The next trunk to verify, or 0.
    next: u32,
    unverified_pages: u32,
    /// The verified trunks whose leaves are still to be discarded.
    untrimmed: Vec<u32>,
    /// The addresses that are left of the last of those.
    ranges: Vec<Range>,
}

#[derive(Default)]
pub(super) struct Trim {
    pass: Option<Pass>,
    /// The trunks that have not been written since they were read. There is one for each thousand free pages.
    trunks: BTreeMap<u32, KnownTrunk>,
    /// The addresses of the last round, until all its discards have surely ended.
    round: Vec<Range>,
    in_flight: usize,
    /// A discard has an unknown outcome. There is no further round under this hold.
    has_failed: bool,
    /// A discard of this pass was refused, as happens in a full pool where a parent has the pages.
    was_refused: bool,
}

/// The outcome of a pass.
pub(crate) struct TrimOutcome {
    pub free_pages: u64,
    pub is_complete: bool,
}

impl Trim {
    /// Consumes the completion of a discard, and returns any other.
    pub(super) fn absorb(&mut self, completion: Completion) -> Option<Completion> {
        if completion.tag != TRIM_TAG {
            return Some(completion);
        }

        match completion.result {
            Ok(_) => {}
            Err(Fault::NoSpace | Fault::Damaged) => self.was_refused = true,
            Err(Fault::Failed | Fault::Lost) => self.has_failed = true,
        }

        self.in_flight = self.in_flight.saturating_sub(1);
        if self.in_flight == 0 && !self.has_failed {
            self.round.clear();
        }
        None
    }
}

fn discardable_ranges(trunk: &Trunk) -> Vec<Range> {
    let indexes = trunk.leaves.iter().map(|leaf| u64::from(*leaf) - 1);
    let discardable = indexes.filter(|index| !index.is_multiple_of(KEPT_PAGE_INTERVAL));
    merged(discardable.map(|index| address_of(index)..address_of(index + 1)).collect())
}

impl Disk {
    pub(crate) fn is_trimming(&self) -> bool {
        self.trim.pass.is_some()
    }

    /// Whether `step_trim` has something to do now.
    pub(crate) fn is_trim_step_due(&self) -> bool {
        self.is_trimming() && self.trim.in_flight == 0
    }

    /// Begins a pass. The device must have all pages of the log.
    pub(crate) fn begin_trim(&mut self) -> Result<(), Fault> {
        let Some(header) = self.read_page_if_intact(1)? else { return Ok(()) };
        let word = |offset| word_at(&header, offset).unwrap_or(0);

        if std::mem::take(&mut self.trim.was_refused) {
            self.trim.trunks.clear();
        }
        self.trim.pass = Some(Pass {
            page_count: word(IN_HEADER_DATABASE_SIZE_OFFSET as usize),
            free_pages: word(FREE_PAGE_COUNT_OFFSET),
            next: word(FIRST_TRUNK_OFFSET),
            unverified_pages: word(FREE_PAGE_COUNT_OFFSET),
            untrimmed: Vec::new(),
            ranges: Vec::new(),
        });
        Ok(())
    }

    /// Reads at most one page, and starts at most one round. Returns the outcome if the pass has ended.
    pub(crate) fn step_trim(&mut self) -> Result<Option<TrimOutcome>, Fault> {
        let is_due = self.is_trim_step_due();
        let Some(mut pass) = self.trim.pass.take_if(|_| is_due) else { return Ok(None) };

        // What a damaged database has on its free pages may be of use to the repair.
        let goes_on = if self.trim.has_failed || !self.damage.is_empty() {
            false
        } else if pass.next != 0 {
            self.verify_trunks(&mut pass)?
        } else {
            pass.unverified_pages == 0 && self.start_round(&mut pass)?
        };

        if goes_on {
            self.trim.pass = Some(pass);
            return Ok(None);
        }

        let has_met_all = pass.unverified_pages == 0 && pass.untrimmed.is_empty();
        let is_complete = has_met_all && !self.trim.has_failed && !self.trim.was_refused;
        Ok(Some(TrimOutcome { free_pages: pass.free_pages.into(), is_complete }))
    }

    fn read_trunk(&mut self, number: u32, page_count: u32) -> Result<Option<Trunk>, Fault> {
        Ok(self.read_page_if_intact(number)?.and_then(|page| Trunk::decode(&page, page_count)))
    }

    /// Returns false if the list is lost, or longer than the header says. That also ends a cycle.
    fn verify_trunks(&mut self, pass: &mut Pass) -> Result<bool, Fault> {
        if !self.trim.trunks.contains_key(&pass.next) {
            let Some(trunk) = self.read_trunk(pass.next, pass.page_count)? else { return Ok(false) };
            let pages = trunk.leaves.len() as u32 + 1;
            self.trim.trunks.insert(pass.next, KnownTrunk { next: trunk.next, pages, is_trimmed: false });
        }

        for _ in 0..KNOWN_TRUNKS_PER_STEP {
            let Some(trunk) = self.trim.trunks.get(&pass.next) else { break };
            let Some(left) = pass.unverified_pages.checked_sub(trunk.pages) else { return Ok(false) };

            pass.unverified_pages = left;
            pass.untrimmed.extend((!trunk.is_trimmed).then_some(pass.next));
            pass.next = trunk.next;
        }
        Ok(true)
    }

    /// Returns false if nothing is left to discard.
    fn start_round(&mut self, pass: &mut Pass) -> Result<bool, Fault> {
        let Some(&number) = pass.untrimmed.last() else { return Ok(false) };
        if pass.ranges.is_empty() {
            let Some(trunk) = self.read_trunk(number, pass.page_count)? else { return Ok(false) };
            pass.ranges = discardable_ranges(&trunk);
        }

        self.trim.round = pass.ranges.split_off(pass.ranges.len().saturating_sub(ROUND_DISCARDS_MAX));
        self.trim.in_flight = self.trim.round.len();
        for range in &self.trim.round {
            self.device.submit(Io::Discard { address: range.start, len: range.end - range.start }, TRIM_TAG);
        }

        if pass.ranges.is_empty() {
            pass.untrimmed.pop();
            self.trim.trunks.entry(number).and_modify(|trunk| trunk.is_trimmed = true);
        }
        Ok(true)
    }

    /// Ends the pass before the dirty pages are written. It fails if a discard of one of them could still arrive after its write, which
    /// only a new hold prevents.
    pub(super) fn interrupt_trim(&mut self) -> Result<(), Fault> {
        self.trim.pass = None;
        for index in self.dirty_pages.keys() {
            self.trim.trunks.remove(&(*index as u32 + 1));
        }

        let index_of = |address: u64| (address - address_of(0)) / BLOCK_BYTES as u64;
        let has_dirty_page = |range: &Range| {
            self.dirty_pages.range(index_of(range.start)..index_of(range.end)).next().is_some()
        };
        if !self.trim.round.iter().any(has_dirty_page) {
            return Ok(());
        }

        while self.trim.in_flight > 0 {
            let completion = self.device.completed(true).ok_or(Fault::Lost)?;
            let of_data = self.absorb(completion);
            self.data_completions.extend(of_data);
        }
        if self.trim.has_failed { Err(Fault::Failed) } else { Ok(()) }
    }
}
