//! Data that is known to be lost, and the names of what has lost it.
//!
//! A *mark* makes addresses an error for every reader, whatever the image holds there. Addresses that are only suspect are in the
//! ledger: see `placement::losses`.

mod keeper;

pub use keeper::{LedgerHost, LedgerKeeper};

use crate::{Database, Range, Result, merged};

/// The most damaged files or objects that a check lists.
pub const DAMAGED_LISTED_MAX: usize = 100_000;

/// Returns the parts of a range of written data that the cluster has lost. It is asked in the order of the addresses.
pub type Probe<'a> = &'a mut dyn FnMut(Range) -> Vec<Range>;

/// Marks addresses as lost. The setting `lost START` has the end of the range, so marks need no new format.
pub fn mark(db: &Database, addresses: Range) -> Result {
    let name = format!("lost {}", addresses.start);
    let end = db.setting(&name)?.unwrap_or(0).max(addresses.end);
    db.set(&name, end)
}

/// A set of lost addresses.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    /// In order, and without overlap.
    ranges: Vec<Range>,
}

impl Losses {
    /// Reads all marks.
    pub fn load(db: &Database) -> Result<Self> {
        let sql = "SELECT CAST(substr(name, 6) AS INT), value FROM settings WHERE name GLOB 'lost [0-9]*'";
        let ranges = db.query_all(sql, [], |row| Ok(row.get(0)?..row.get(1)?))?;
        Ok(Self { ranges: merged(ranges) })
    }

    /// Reads all marks, and adds what `probe` finds. The query `written` returns the start and end of each range of data.
    pub fn find(db: &Database, written: &str, probe: Probe<'_>) -> Result<Self> {
        let mut ranges = Self::load(db)?.ranges;
        db.for_each_row(&format!("{written} ORDER BY 1"), [], |row| {
            ranges.extend(probe(row.get(0)?..row.get(1)?));
            Ok(())
        })?;
        Ok(Self { ranges: merged(ranges) })
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The lost parts of a range, in order.
    pub fn within(&self, addresses: &Range) -> impl Iterator<Item = Range> + use<'_> {
        let Range { start, end } = *addresses;
        let first = self.ranges.partition_point(|lost| lost.end <= start);
        let parts = self.ranges.iter().skip(first).map(move |lost| lost.start.max(start)..lost.end.min(end));
        parts.take_while(|part| !part.is_empty())
    }

    pub fn touches(&self, addresses: &Range) -> bool {
        self.within(addresses).next().is_some()
    }

    pub fn bytes_within(&self, addresses: &Range) -> u64 {
        self.within(addresses).map(|part| part.end - part.start).sum()
    }
}

/// A file or an object that has lost data.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Damaged {
    /// The path from the root, or `BUCKET/KEY`.
    pub name: String,
    /// The id of an object's version, unless that is both current and null.
    pub version: Option<String>,
    /// The id of an upload that is not complete.
    pub upload: Option<String>,
    pub lost_bytes: u64,
    /// The date until which a version that was replaced is locked against deletion. It is 0 for everything else.
    pub retained_until_ms: u64,
}
