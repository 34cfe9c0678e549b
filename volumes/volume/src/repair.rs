//! Builds a sound database on one device from the damaged one on another.
//!
//! `salvage` finds the source's rows, and the [`Rules`] of the volume's kind make consistent tables of them through a [`Rebuild`].
//! `target` keeps leaders out until that is done. The source never changes, so a repair that is cut off starts over from it.
//! Data stays where it is, and nothing becomes garbage that was none before.

mod rebuild;
mod salvage;
mod source;
mod target;

pub use crate::page::{self, Value};
pub use rebuild::{Rebuild, overlaps};
pub use salvage::Salvaged;

use crate::disk::is_blank;
use crate::{Contents, Device, Range, Result, WallTime};
use placement::files::DATA_AT;
use salvage::Salvage;
use salvage::blocks::Blocks;
use source::Source;
use wire::BLOCK_BYTES;

/// A repair goes through the database three times: to survey it, to copy its rows, and to reconcile them.
const PASSES: u64 = 3;
/// About the longest log of a repair: the pages that its cache holds, and those at which a checkpoint is due.
const REPAIR_LOG_BYTES: u64 = 64 << 20;

/// How far the work has come, in pages.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub done: u64,
    pub total: u64,
}

#[derive(Clone, Copy)]
pub struct Options<'a> {
    pub now: WallTime,
    /// What [`Rules::unfinished`] returns until the repair is done. The caller finds the source again by it.
    pub token: u64,
    pub progress: &'a dyn Fn(Progress),
    /// Returns addresses at which the source is known to store data, in order. Where data may be gone, all others have to be read.
    pub stored: &'a dyn Fn() -> Result<Vec<Range>>,
    /// An administrator's statement that no lost retention of a store lasts more days than this from now on.
    pub retain_days: Option<u32>,
}

impl Options<'_> {
    pub fn new(now: WallTime) -> Self {
        Self { now, token: 0, progress: &|_| {}, stored: &|| Ok(Vec::new()), retain_days: None }
    }
}

/// What a database has lost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Damage {
    pub pages: u64,
    /// The lost pages that a readable one names. There may be more below them.
    pub lost_pages: u64,
    pub is_header_lost: bool,
    /// Frames of the log are gone, so any row may be outdated or missing.
    pub has_lost_commits: bool,
    /// The tables and indexes that have lost pages.
    pub tables: Vec<String>,
}

impl Damage {
    /// About the most that a repair writes, in bytes: the database, and the log and its mirror, through which all pages pass.
    pub fn repair_bytes(&self) -> u64 {
        let database_bytes = self.pages * BLOCK_BYTES as u64;
        database_bytes + 2 * database_bytes.min(REPAIR_LOG_BYTES)
    }

    pub fn is_empty(&self) -> bool {
        self.lost_pages == 0 && !self.is_header_lost && !self.has_lost_commits
    }
}

/// What a repair has brought back. The numbers count files or objects.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    pub damage: Damage,
    /// Those that have their names.
    pub named: u64,
    /// Those that were put into `lost+found`.
    pub nameless: u64,
    /// Those that were closed, because their rights are lost.
    pub restricted: u64,
    /// Those that have lost extents or parts.
    pub incomplete: u64,
    /// Those that are known to be gone.
    pub dropped: u64,
    /// What a person must know or do, a sentence each.
    pub notes: Vec<String>,
    /// Some addresses are marked as lost.
    pub has_loss_marks: bool,
}

/// How one kind of volume is repaired.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub contents: &'static Contents,
    /// Whether a row can be of a table or index. It has to tell apart those whose columns have the same types.
    pub fits: fn(&str, &[Value]) -> bool,
    /// A query for the start and the end of all written data that rows refer to.
    pub data_ranges: &'static str,
    /// Fills the kind's own tables.
    pub rebuild: fn(&Rebuild<'_>, &mut Report) -> Result,
}

impl Rules {
    pub(crate) fn admits(&self, tree: &str, row: &[Value]) -> bool {
        let is_range = |address: &Value, len: &Value| {
            let is_aligned = |number: &u64| number.is_multiple_of(BLOCK_BYTES as u64);
            address.uint().filter(is_aligned) >= Some(DATA_AT) && len.uint().filter(is_aligned) > Some(0)
        };
        match (tree, row) {
            ("garbage", [_, address, len]) | ("reserved", [address, len, _]) => is_range(address, len),
            _ => (self.fits)(tree, row),
        }
    }

    /// The token of the repair that has begun on a device, and has not ended.
    pub fn unfinished(&self, device: &mut dyn Device) -> Result<Option<u64>> {
        Ok(target::token_of(self.contents, &Blocks::read(device, 0, BLOCK_BYTES)?.bytes))
    }

    fn salvage(&self, mut source: Box<dyn Device>, progress: &dyn Fn(Progress)) -> Result<Salvage> {
        let header = Blocks::read(source.as_mut(), 0, BLOCK_BYTES)?.bytes;
        let is_header_lost = is_blank(&header);
        if !is_header_lost {
            self.contents.required_by(&header)?;
        }

        let mut salvage = Salvage::open(source, self, progress)?;
        salvage.damage.is_header_lost = is_header_lost;
        Ok(salvage)
    }

    /// Reads all pages, and changes nothing.
    pub fn survey(&self, source: Box<dyn Device>, progress: &dyn Fn(Progress)) -> Result<Damage> {
        let salvage = self.salvage(source, progress)?;
        let is_empty = salvage.damage.is_header_lost && salvage.damage.pages == 1;
        let was_never_led = is_empty && salvage.suspects(0)? != Some(true);
        Ok(if was_never_led { Damage::default() } else { salvage.damage })
    }

    /// Replaces the target's header, log and database. The source must not change meanwhile.
    pub fn repair(
        &self,
        source: Box<dyn Device>,
        target: Box<dyn Device>,
        options: Options<'_>,
    ) -> Result<Report> {
        let first_pass =
            |Progress { done, total }| (options.progress)(Progress { done, total: total * PASSES });
        let source = Source::new(source);
        let salvage = self.salvage(Box::new(source.clone()), &first_pass)?;
        let mut report = Report { damage: salvage.damage.clone(), ..Report::default() };

        let rebuild = Rebuild::begin(self, salvage, target, options)?;
        (self.rebuild)(&rebuild, &mut report)?;
        let target = rebuild.finish(&mut report)?;
        source.confirm_damage()?;
        target.publish()?;
        Ok(report)
    }
}
