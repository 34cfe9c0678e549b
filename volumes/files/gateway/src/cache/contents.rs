//! What is known of one version of a file, beside its attributes.

use files_protocol::{Attr, Body, Entry, Error, Inode, Op};
use std::collections::BTreeMap;
use std::ops::Bound;

/// What a name takes beside its bytes.
const NAME_OVERHEAD_BYTES: usize = 80;
/// The most remembered answers of one file.
const MEMOS_MAX: usize = 8;
/// Cookies up to this stand for the start of a listing.
const START_COOKIE: u64 = 2;

/// A directory's entries from its start on.
struct Listing {
    parent: Option<Attr>,
    names: BTreeMap<u64, Vec<u8>>,
    is_complete: bool,
}

#[derive(Default)]
pub(super) struct Contents {
    /// `None` stands for a name that is missing.
    names: BTreeMap<Vec<u8>, Option<Inode>>,
    /// Every name that is not in `names` is missing.
    pub has_all_names: bool,
    listing: Option<Box<Listing>>,
    /// The answers about extended attributes, holes and a link's target.
    memos: Vec<(Op, Result<Body, Error>)>,
}

/// The methods that add something return how many bytes that may have taken.
impl Contents {
    /// `None` if nothing is known of the name.
    pub(super) fn find(&self, name: &[u8]) -> Option<Option<Inode>> {
        self.names.get(name).copied().or(self.has_all_names.then_some(None))
    }

    pub(super) fn set_name(&mut self, name: &[u8], inode: Option<Inode>) -> usize {
        if inode.is_none() && self.has_all_names {
            self.names.remove(name);
            return 0;
        }

        let is_new = self.names.insert(name.to_vec(), inode).is_none();
        if is_new { name.len() + NAME_OVERHEAD_BYTES } else { 0 }
    }

    pub(super) fn forget_name(&mut self, name: &[u8]) {
        self.names.remove(name);
        self.has_all_names = false;
    }

    /// Drops what cannot follow a change. The caller brings the names up to date.
    pub(super) fn keep_only_names(&mut self) {
        self.listing = None;
        self.memos.clear();
    }

    pub(super) fn memo(&self, op: &Op) -> Option<Result<Body, Error>> {
        self.memos.iter().find(|(asked, _)| asked == op).map(|(_, answer)| answer.clone())
    }

    pub(super) fn add_memo(&mut self, op: &Op, answer: Result<Body, Error>) -> usize {
        if self.memos.len() >= MEMOS_MAX {
            return 0;
        }

        let value_bytes = if let Ok(Body::Bytes(value)) = &answer { value.len() } else { 0 };
        self.memos.push((op.clone(), answer));
        size_of::<Op>() + size_of::<Body>() + NAME_OVERHEAD_BYTES + value_bytes
    }

    /// Adds the page of a listing that follows a cookie.
    pub(super) fn add_entries(
        &mut self,
        cookie: u64,
        entries: &[Entry],
        is_end: bool,
        parent: Option<Attr>,
    ) -> usize {
        let mut bytes =
            entries.iter().map(|entry| self.set_name(&entry.name, Some(entry.attr.handle.inode))).sum();

        let empty = || Box::new(Listing { parent, names: BTreeMap::new(), is_complete: false });
        let listing = self.listing.get_or_insert_with(empty);
        let known_up_to = listing.names.last_key_value().map_or(START_COOKIE, |(last, _)| *last);
        if cookie > known_up_to {
            return bytes;
        }

        for entry in entries.iter().filter(|entry| entry.cookie > known_up_to) {
            listing.names.insert(entry.cookie, entry.name.clone());
            bytes += entry.name.len() + NAME_OVERHEAD_BYTES;
        }
        listing.is_complete |= is_end;
        self.has_all_names |= is_end;
        bytes
    }

    /// A page of the listing, and the directory's parent, of which only the handle is current.
    pub(super) fn list(
        &self,
        cookie: u64,
        limit: usize,
        attr_of: impl Fn(Inode) -> Option<Attr>,
    ) -> Option<(Body, Option<Attr>)> {
        let listing = self.listing.as_ref()?;
        let mut rest = listing.names.range((Bound::Excluded(cookie), Bound::Unbounded));

        let mut entries = Vec::new();
        for (cookie, name) in rest.by_ref().take(limit) {
            entries.push(Entry { cookie: *cookie, name: name.clone(), attr: attr_of(self.find(name)??)? });
        }

        let is_end = listing.is_complete && rest.next().is_none();
        (is_end || !entries.is_empty()).then_some((Body::Entries { entries, is_end }, listing.parent))
    }
}
