//! Listings. A page is one walk in the order of the keys, and a delimiter skips by seeking: it costs the same anywhere.

use crate::rows::{Cursor, Table};
use crate::state::{Outcome, State, int};
use s3_protocol::*;

/// The bytes of keys after which a page ends. It has to fit in one message.
const KEYS_BYTES_MAX: usize = 384 << 10;

impl State {
    fn start_of(&self, listing: &Listing) -> Outcome<(&'static [Table], Cursor)> {
        let (tables, rank): (&[Table], _) = match listing.what {
            Listed::Objects => (&[Table::Objects], i64::MAX),
            Listed::Uploads(upload) => (&[Table::Uploads], upload.map_or(i64::MAX, |it| int(it.0))),
            Listed::Versions(version) => {
                let rank = match version {
                    None => i64::MAX,
                    // Once it is gone its place is unknown. Listing a version twice is better than missing one.
                    Some(VersionId::NULL) => self
                        .find(&Name::new(listing.bucket, &listing.after), version)?
                        .map_or(i64::MIN, |it| it.rank()),
                    Some(version) => -int(version.0),
                };
                (&[Table::Objects, Table::History], rank)
            }
        };
        Ok((tables, Cursor(listing.after.clone().into(), rank).max(Cursor::before(&listing.prefix))))
    }

    pub(crate) fn list(&self, listing: &Listing) -> Outcome<Page> {
        let Listing { bucket, what, prefix, delimiter, after, most, .. } = listing;
        self.buckets.get(*bucket)?;
        let ((tables, mut at), end) = (self.start_of(listing)?, Cursor::past(prefix));
        let (mut page, mut left, mut bytes, mut is_at_entry) =
            (Page::default(), (*most).min(PAGE_MAX), 0, false);
        // With a delimiter the rows after the first may all be skipped.
        let mut batch = if delimiter.is_empty() { PAGE_MAX + 1 } else { 1 };
        'rows: loop {
            let asked = batch.min(left + 1);
            let items = self.between((tables, *bucket), (&at, &end), asked.into(), false)?;
            let (is_last, last) = (items.len() < asked as usize, items.last().map(|item| item.cursor()));
            for entry in items.into_iter().map(|item| item.object.entry) {
                let rest = entry.key.get(prefix.len()..).filter(|_| !delimiter.is_empty());
                let common = rest
                    .and_then(|rest| entry.key.get(..prefix.len() + rest.find(delimiter)? + delimiter.len()));
                let is_listed = common.is_none_or(|common| common > after.as_str());
                if is_listed && (left == 0 || bytes > KEYS_BYTES_MAX) {
                    page.next = next_of(&page, *what, is_at_entry);
                    break 'rows;
                }
                if is_listed {
                    (left, bytes, is_at_entry) = (left - 1, bytes + entry.key.len(), common.is_none());
                }
                if let Some(common) = common {
                    page.prefixes.extend(is_listed.then(|| common.to_owned()));
                    (at, batch) = (Cursor::past(common), 1);
                    continue 'rows;
                }
                page.entries.push(entry);
            }
            let Some(last) = last.filter(|_| !is_last) else { break };
            (at, batch) = (last, batch.saturating_mul(2));
        }
        Ok(page)
    }
}

fn next_of(page: &Page, what: Listed, is_at_entry: bool) -> Option<(String, Listed)> {
    let entry = page.entries.last().filter(|_| is_at_entry);
    let what = match what {
        Listed::Versions(_) => Listed::Versions(entry.map(|it| it.version)),
        Listed::Uploads(_) => Listed::Uploads(entry.and_then(|it| it.upload)),
        other => other,
    };
    Some((entry.map(|it| &it.key).or(page.prefixes.last())?.clone(), what))
}
