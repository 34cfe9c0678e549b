//! The statistics are summed where they arrive, at the voters. `status` and the other nodes ask for the sums, which are an
//! `Assessment`, and need neither all records of PGs nor the reports on them.
//!
//! A voter sums in steps, and answers at once all the same: with `null` until it has sums that are new enough. A long list of problems
//! comes in pages. An answer without any item means that the caller has to read the keys and sum them itself.
//!
//! # Invariant
//!
//! The pages that a `SumsReader` joins are of one assessment.

use crate::problems::Assessment;
use crate::restored::record_json;
use wire::Revision;
use wire::control::KeyValue;
use wire::query::Query;
use wire::subscription::tombstone;

/// The pause before a query is repeated, in milliseconds.
pub const SUMS_POLL_MS: u64 = 20;

/// Where a further page begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SumsCursor {
    /// Tells the assessment from others, also from those of other voters.
    pub stamp: u64,
    /// The problems on the pages before.
    pub skipped: usize,
}

/// How new the sums have to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SumsQuery {
    /// They have all changes up to this one.
    pub revision: Revision,
    /// They were completed at most so many milliseconds ago.
    pub age_ms: u64,
    /// Absent for the first page.
    pub cursor: Option<SumsCursor>,
}

impl SumsQuery {
    /// The prefix to read.
    pub fn prefix(self) -> String {
        let first = Query::Sums.with(format_args!("{}/{}", self.revision.0, self.age_ms));
        match self.cursor {
            Some(SumsCursor { stamp, skipped }) => format!("{first}/{stamp}/{skipped}"),
            None => first,
        }
    }

    /// The inverse of [`Self::prefix`].
    pub fn parse(prefix: &str) -> Option<Self> {
        let words = Query::Sums.argument_in(prefix)?.split('/');
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;

        let (&[revision, age_ms], rest) = numbers.split_first_chunk()?;
        let cursor = match *rest {
            [] => None,
            [stamp, skipped] => Some(SumsCursor { stamp, skipped: skipped.try_into().ok()? }),
            _ => return None,
        };
        Some(Self { revision: Revision(revision), age_ms, cursor })
    }
}

/// How much a page may hold.
#[derive(Clone, Copy, Debug)]
pub struct PageBounds {
    pub problems: usize,
    pub bytes: usize,
}

/// The items that answer a query from an assessment with this stamp. There are none if a single problem exceeds a page.
///
/// The query for the next page comes first, as a key without a value.
pub fn page(assessment: &Assessment, stamp: u64, query: SumsQuery, bounds: PageBounds) -> Vec<KeyValue> {
    let skipped = query.cursor.map_or(0, |cursor| cursor.skipped);
    let ahead = assessment.problems.get(skipped..).unwrap_or_default();
    let mut page = if query.cursor.is_none() { assessment.figures() } else { Assessment::default() };
    page.problems.extend(ahead.iter().take(bounds.problems).cloned());

    let mut value = record_json(&page);
    while value.len() > bounds.bytes {
        if page.problems.len() <= 1 {
            return Vec::new();
        }
        page.problems.truncate(page.problems.len() / 2);
        value = record_json(&page);
    }

    let mut items = Vec::new();
    if page.problems.len() < ahead.len() {
        let cursor = Some(SumsCursor { stamp, skipped: skipped + page.problems.len() });
        items.push(tombstone(&SumsQuery { cursor, ..query }.prefix()));
    }
    items.push(KeyValue { value, ..tombstone(&query.prefix()) });
    items
}

/// What has come of a query.
pub enum SumsAnswer {
    Ready(Box<Assessment>),
    /// The next page can be read at once.
    Partial,
    /// The query is to be repeated after `SUMS_POLL_MS`.
    Pending,
    /// The node has no sums, or none that this release can read.
    Declined,
}

/// Collects the pages of an assessment.
#[derive(Default)]
pub struct SumsReader {
    /// The pages so far, and the query for the next.
    partial: Option<(Assessment, SumsQuery)>,
}

impl SumsReader {
    /// The prefix to read next, for sums that have this revision and at most this age.
    pub fn prefix(&self, revision: Revision, age_ms: u64) -> String {
        match self.partial {
            Some((_, next)) => next.prefix(),
            None => SumsQuery { revision, age_ms, cursor: None }.prefix(),
        }
    }

    /// Takes the items of the reply. After anything but a page it starts over.
    pub fn take(&mut self, items: &[KeyValue]) -> SumsAnswer {
        let earlier = self.partial.take();
        let Some((last, before)) = items.split_last() else { return SumsAnswer::Declined };
        let mut assessment: Assessment = match serde_json::from_str(&last.value) {
            Ok(Some(page)) => page,
            Ok(None) => return SumsAnswer::Pending,
            // The sums of another release may lack a field. The caller then adds them up itself.
            Err(_) => return SumsAnswer::Declined,
        };

        if let Some((mut whole, _)) = earlier {
            whole.problems.append(&mut assessment.problems);
            assessment = whole;
        }

        let Some(next) = before.first() else { return SumsAnswer::Ready(Box::new(assessment)) };
        let Some(next) = SumsQuery::parse(&next.key) else { return SumsAnswer::Declined };
        self.partial = Some((assessment, next));
        SumsAnswer::Partial
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::{Problem, ProblemKind, Subject};
    use wire::PoolId;

    const STAMP: u64 = 7;
    const ANY_SIZE: usize = usize::MAX;

    fn with_problems(count: usize) -> Assessment {
        let problem = |n| Problem::new(ProblemKind::NodeDown, Subject::cluster(), format!("{n:0100}"), "");
        let provisioned = [(PoolId(1), 5)].into();
        Assessment { problems: (0..count).map(problem).collect(), provisioned, ..Assessment::default() }
    }

    fn next_page(reader: &SumsReader, whole: &Assessment, bounds: PageBounds) -> Vec<KeyValue> {
        page(whole, STAMP, SumsQuery::parse(&reader.prefix(Revision(3), 500)).unwrap(), bounds)
    }

    #[test]
    fn a_list_of_any_length_arrives_whole_in_pages_within_their_bounds() {
        for count in [0, 1, 4, 5, 2_000] {
            for (problems, bytes) in [(1, ANY_SIZE), (4, ANY_SIZE), (500, 2_000)] {
                let whole = with_problems(count);
                let mut reader = SumsReader::default();
                let read = loop {
                    let items = next_page(&reader, &whole, PageBounds { problems, bytes });
                    assert!(items.iter().all(|item| item.value.len() <= bytes));
                    match reader.take(&items) {
                        SumsAnswer::Ready(read) => break *read,
                        answer => assert!(matches!(answer, SumsAnswer::Partial)),
                    }
                };
                assert_eq!((read.problems, read.provisioned), (whole.problems, whole.provisioned));
            }
        }
    }

    #[test]
    fn a_reader_begins_again_when_its_assessment_is_gone() {
        let mut reader = SumsReader::default();
        let first = reader.prefix(Revision(3), 500);
        reader.take(&next_page(&reader, &with_problems(2), PageBounds { problems: 1, bytes: ANY_SIZE }));
        assert_ne!(reader.prefix(Revision(3), 500), first);

        let null = KeyValue { value: "null".into(), ..tombstone(&first) };
        assert!(matches!(reader.take(&[null]), SumsAnswer::Pending));
        assert_eq!(reader.prefix(Revision(3), 500), first);
    }

    #[test]
    fn a_release_without_pages_reads_a_short_list_and_no_part_of_a_long_one() {
        let is_read = |count| {
            let bounds = PageBounds { problems: 1, bytes: ANY_SIZE };
            let items = next_page(&SumsReader::default(), &with_problems(count), bounds);
            serde_json::from_str::<Option<Assessment>>(&items[0].value).is_ok()
        };
        assert!(is_read(1) && !is_read(2));
    }
}
