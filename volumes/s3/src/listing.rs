//! Listings. A page is one scan in the order of the keys, and a delimiter skips by seeking: it costs the same anywhere.

use crate::rows::{Columns, Cursor, ObjectRow, Table, upload_rank, version_rank};
use crate::state::{Outcome, State};
use s3_protocol::{
    DetailedPage, Details, ListPage, ListQuery, ListScope, Object, ObjectName, PAGE_MAX, VersionId,
};
use volume::Result;

/// The bytes of keys, headers and tags after which a page ends. It has to fit in one message.
const TEXT_BYTES_MAX: usize = 384 << 10;

struct PageBuilder {
    page: ListPage,
    details: Vec<Details>,
    /// How many more entries and common prefixes fit.
    slots_left: u32,
    text_bytes: usize,
    ends_with_entry: bool,
}

impl PageBuilder {
    fn new(limit: u32) -> Self {
        Self {
            page: ListPage::default(),
            slots_left: limit.min(PAGE_MAX),
            text_bytes: 0,
            details: Vec::new(),
            ends_with_entry: false,
        }
    }

    fn is_full(&self) -> bool {
        self.slots_left == 0 || self.text_bytes > TEXT_BYTES_MAX
    }

    fn push_entry(&mut self, Object { entry, details, .. }: Object) {
        let header_bytes: usize = details.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let tag_bytes: usize = details.tags.iter().map(|(name, value)| name.len() + value.len()).sum();

        self.slots_left -= 1;
        self.text_bytes += entry.key.len() + header_bytes + tag_bytes;
        self.ends_with_entry = true;
        self.page.entries.push(entry);
        self.details.push(details);
    }

    fn push_prefix(&mut self, prefix: &str, first_key: &str) {
        self.slots_left -= 1;
        self.text_bytes += first_key.len();
        self.ends_with_entry = false;
        self.page.prefixes.push(prefix.to_owned());
    }

    /// Returns the page with the position at which the next one begins.
    fn into_truncated(self, listed: ListScope) -> DetailedPage {
        let mut page = self.page;
        let last_entry = if self.ends_with_entry { page.entries.last() } else { None };
        let last_key = last_entry.map(|entry| &entry.key).or(page.prefixes.last());
        let position = match listed {
            ListScope::Objects => ListScope::Objects,
            ListScope::Versions(_) => ListScope::Versions(last_entry.map(|entry| entry.version)),
            ListScope::Uploads(_) => ListScope::Uploads(last_entry.and_then(|entry| entry.upload)),
        };

        page.next = last_key.map(|key| (key.clone(), position));
        DetailedPage { page, details: self.details }
    }
}

/// The key up to and including the first delimiter after the listing's prefix, if it has one.
fn common_prefix<'a>(listing: &ListQuery, key: &'a str) -> Option<&'a str> {
    if listing.delimiter.is_empty() {
        return None;
    }

    let rest = key.get(listing.prefix.len()..)?;
    let delimiter_at = listing.prefix.len() + rest.find(&listing.delimiter)?;
    key.get(..delimiter_at + listing.delimiter.len())
}

impl State {
    fn start_of(&self, listing: &ListQuery) -> Result<Cursor> {
        let rank = match listing.scope {
            ListScope::Objects | ListScope::Uploads(None) | ListScope::Versions(None) => i64::MAX,
            ListScope::Uploads(Some(upload)) => upload_rank(upload.0),
            ListScope::Versions(Some(VersionId::NULL)) => {
                let name = ObjectName::new(listing.bucket, &listing.after);
                // Once that version is gone its place is unknown. Listing a version twice is better than missing one.
                self.find(&name, Some(VersionId::NULL))?.map_or(i64::MIN, |row| row.rank())
            }
            ListScope::Versions(Some(version)) => version_rank(version.0),
        };

        let after = Cursor { key: listing.after.clone().into(), rank };
        Ok(after.max(Cursor::before(&listing.prefix)))
    }

    pub(crate) fn list(&self, listing: &ListQuery, columns: Columns) -> Outcome<DetailedPage> {
        self.buckets.get(listing.bucket)?;
        let tables = match listing.scope {
            ListScope::Versions(_) => Table::VERSIONS,
            ListScope::Objects => &[Table::Objects],
            ListScope::Uploads(_) => &[Table::Uploads],
        };
        let mut keys = self.start_of(listing)?..Cursor::past(&listing.prefix);
        let mut builder = PageBuilder::new(listing.limit);

        // With a delimiter the rows after the first may all be skipped, so batches begin small and double.
        let mut batch_size = if listing.delimiter.is_empty() { PAGE_MAX + 1 } else { 1 };
        'batches: loop {
            // One row more than fits shows whether the page is truncated.
            let limit = batch_size.min(builder.slots_left + 1);
            let rows = self.scan(tables, listing.bucket, &keys, limit.into(), columns)?;
            let end_of_full_batch = rows.get(limit as usize - 1).map(ObjectRow::cursor);

            for row in rows {
                let key = &row.entry().key;
                let prefix = common_prefix(listing, key);
                let was_listed_before = prefix.is_some_and(|prefix| prefix <= listing.after.as_str());
                if !was_listed_before && builder.is_full() {
                    return Ok(builder.into_truncated(listing.scope));
                }

                if let Some(prefix) = prefix {
                    if !was_listed_before {
                        builder.push_prefix(prefix, key);
                    }
                    keys.start = Cursor::past(prefix);
                    batch_size = 1;
                    continue 'batches;
                }
                builder.push_entry(row.object);
            }

            let Some(cursor) = end_of_full_batch else {
                return Ok(DetailedPage { page: builder.page, details: builder.details });
            };
            keys.start = cursor;
            batch_size = batch_size.saturating_mul(2);
        }
    }
}
