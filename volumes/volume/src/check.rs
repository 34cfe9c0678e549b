//! The consistency check of a volume. It reads a snapshot, so it takes as long as it needs and disturbs nobody.

use crate::lost::{DAMAGED_LISTED_MAX, Damaged};
use crate::{Contents, Database, Device, Error, Fault, Range, Result, Space};
use placement::files::DATA_AT;

/// The most problems that are reported for one rule.
const PROBLEMS_PER_RULE_MAX: u64 = 10;
const BLOCK: u64 = wire::BLOCK_BYTES as u64;
// The kinds of ranges that may overlap others of their own kind. Garbage may be listed twice after a check has freed it.
const GARBAGE: u8 = 1;
const SHAREABLE: u8 = 2;

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// The number of inodes other than directories, or of objects.
    pub files: u64,
    /// The number of directories including the root, or of buckets.
    pub directories: u64,
    pub used_bytes: u64,
    /// One sentence for each inconsistency.
    pub problems: Vec<String>,
    /// Whether a part of the database cannot be read. The counts and the list of damage are incomplete then.
    pub has_damaged_names: bool,
    /// The files or objects that have lost data, in order, and at most [`DAMAGED_LISTED_MAX`]. They are not an inconsistency.
    pub damaged: Vec<Damaged>,
    pub damaged_count: u64,
    /// The least [`Damaged::retained_until_ms`] of them all.
    pub retained_until_ms: Option<u64>,
    /// The image's generation, which `Op::Free` needs.
    pub generation: u64,
    /// The address and length of data that is written and has no owner. It is empty whenever there is a problem.
    pub leaked: Vec<(u64, u64)>,
    /// The addresses that were given out and have no owner any more, in order. They never get one again.
    pub unowned: Vec<Range>,
}

impl Findings {
    pub fn add_damaged(&mut self, damaged: Damaged) {
        self.damaged_count += 1;
        self.retained_until_ms =
            Some(self.retained_until_ms.unwrap_or(u64::MAX).min(damaged.retained_until_ms));
        if self.damaged.len() < DAMAGED_LISTED_MAX {
            self.damaged.push(damaged);
        }
    }

    /// Makes a problem of a step's error, so that the steps that need other pages still run.
    fn note<T>(&mut self, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            // These say nothing about the volume's health.
            Err(error @ (Error::Device(Fault::Lost) | Error::Format(_))) => Err(error),
            Err(error) => {
                self.has_damaged_names |= error.is_damage() || matches!(error, Error::Repairing);
                let problem = error.to_string();
                if !self.problems.contains(&problem) {
                    self.problems.push(problem);
                }
                Ok(None)
            }
        }
    }

    /// Records the whole blocks within a gap between two owners.
    fn add_unowned(&mut self, gap: Range) {
        let start = gap.start.checked_next_multiple_of(BLOCK).unwrap_or(u64::MAX);
        let end = gap.end - gap.end % BLOCK;
        if start < end {
            self.unowned.push(start..end);
        }
    }
}

/// The queries by which one kind of volume is checked.
#[derive(Clone, Copy, Debug)]
pub struct Soundness {
    pub contents: &'static Contents,
    /// Each query returns one sentence for each violation of its rule.
    pub rules: &'static [&'static str],
    /// Returns `files`, `directories` and `used_bytes` of the findings.
    pub counts: &'static str,
    /// Returns the start and the end of each range of addresses that the contents own. The third column is 0, or 2 if the range may
    /// overlap others with a 2, which the kind then has to account for.
    pub owned_ranges: &'static str,
    /// The tables of leases and of background work, which change while no client changes anything.
    pub housekeeping: &'static [&'static str],
}

impl Soundness {
    /// Checks the database of a snapshot, and then lets `inspect` read it. The caller fills in `leaked` and `generation`.
    pub fn check(
        &self,
        device: Box<dyn Device>,
        inspect: impl FnOnce(&Database, &mut Findings) -> Result,
    ) -> Result<Findings> {
        let mut findings = Findings::default();
        let Some(db) = findings.note(Database::open_snapshot(device, self.contents))? else {
            return Ok(findings);
        };

        let outcomes = [
            self.check_tables(&db, &mut findings),
            self.check_addresses(&db, &mut findings),
            inspect(&db, &mut findings),
        ];
        for outcome in outcomes {
            findings.note(outcome)?;
        }
        findings.damaged.sort_unstable();

        // Nothing may be freed on the word of a damaged database.
        if !findings.problems.is_empty() {
            findings.unowned.clear();
        }
        Ok(findings)
    }

    fn check_tables(&self, db: &Database, findings: &mut Findings) -> Result {
        let messages_of = |sql: &str| db.query_all(sql, [], |row| row.get::<_, String>(0));

        let messages =
            findings.note(messages_of(&format!("PRAGMA integrity_check({PROBLEMS_PER_RULE_MAX})")))?;
        for message in messages.into_iter().flatten() {
            if message != "ok" {
                findings.has_damaged_names = true;
                findings.problems.push(format!("its database is damaged: {message}"));
            }
        }

        for rule in self.rules {
            let messages = findings.note(messages_of(&format!("{rule} LIMIT {PROBLEMS_PER_RULE_MAX}")))?;
            findings.problems.extend(messages.into_iter().flatten());
        }

        if let Some((files, directories, used_bytes)) = db.query_row(self.counts, [], |row| row.try_into())? {
            findings.files = files;
            findings.directories = directories;
            findings.used_bytes = used_bytes;
        }
        Ok(())
    }

    /// Walks all owned ranges in order, to find overlaps and gaps.
    fn check_addresses(&self, db: &Database, findings: &mut Findings) -> Result {
        let reserved_end = Space::end(db)?;
        let reserved_and_garbage = "SELECT address, address + len, 0 FROM reserved UNION ALL SELECT address, address + len, 1 FROM garbage";
        let sql = format!("{} UNION ALL {reserved_and_garbage} ORDER BY 1", self.owned_ranges);

        // The end of all ranges so far, of those that are not garbage, and of those that are not shareable.
        let mut owned_end = DATA_AT;
        let mut live_end = DATA_AT;
        let mut exclusive_end = DATA_AT;
        let mut conflicts = 0_u64;
        db.for_each_row(&sql, [], |row| {
            let (start, end, kind): (u64, u64, u8) = row.try_into()?;

            let earliest_start = match kind {
                GARBAGE => live_end,
                SHAREABLE => exclusive_end,
                _ => owned_end,
            };
            if start < earliest_start || end > reserved_end {
                conflicts += 1;
            }

            findings.add_unowned(owned_end..start);
            owned_end = owned_end.max(end);
            if kind != GARBAGE {
                live_end = live_end.max(end);
            }
            if kind != SHAREABLE {
                exclusive_end = exclusive_end.max(end);
            }
            Ok(())
        })?;
        findings.add_unowned(owned_end..reserved_end);

        if conflicts > 0 {
            findings
                .problems
                .push(format!("{conflicts} ranges of addresses have two owners, or were never reserved"));
        }
        Ok(())
    }
}
