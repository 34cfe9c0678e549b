//! Voters can lose committed changes together, as when their disks go back in time. The store then leaps over the revisions that
//! it may have used (`consensus::Leap`), and whatever else was numbered in that time must not be numbered again.
//!
//! # Invariants
//!
//! - A process that has acted on lost changes ends, since its cores never take back an epoch, a hold or a layer. The next one starts
//!   clean.
//! - No client's transaction issues a number between a leap and its skip (`placement::skips`), whatever the client's release.

use crate::observe::incoming::Incoming;
use crate::observe::mirror::Mirror;
use crate::records::put;
use crate::view::{View, parse};
use consensus::{LEAPS, Leap};
use placement::layers::{LAYERS, Layers};
use placement::skips::SKIPS;
use placement::{NextId, key};
use wire::Revision;
use wire::control::{Change, Compare, KeyValue, MetaRequest, Write};
use wire::subscription::key_and_item;

fn leap_in(item: &KeyValue) -> Option<Leap> {
    Leap::parse(&item.key, &item.value, item.mod_revision)
}

/// The leaps on record, the oldest first.
fn leaps(mirror: &Mirror) -> impl Iterator<Item = Leap> {
    mirror.range(LEAPS).filter_map(|item| leap_in(item))
}

/// The revision of the last leap, or 0.
pub(crate) fn last_leap(mirror: &Mirror) -> Revision {
    leaps(mirror).map(Leap::revision).max().unwrap_or_default()
}

/// Whether the next changes bring a leap over what this process has seen.
pub(crate) fn is_rolled_back(mirror: &Mirror, changes: &[Change]) -> bool {
    let mut items = changes.iter().filter_map(|change| key_and_item(change).1);
    items.any(|item| leap_in(item).is_some_and(|leap| leap.voids(mirror.revision())))
}

/// One skip covers all leaps that have none yet. Before the cluster was founded there was nothing to forget.
pub(crate) fn due_skip(mirror: &Mirror, view: &View) -> Option<MetaRequest> {
    let last = leaps(mirror).last()?;
    let founded = mirror.get(key::CLUSTER)?.mod_revision;
    if last.revision() == view.skips().leap || last.revision() < founded {
        return None;
    }

    let mut skips = view.skips().clone();
    let first = leaps(mirror).find(|leap| leap.revision() > skips.leap.max(founded)).unwrap_or(last);
    let next = mirror.get(key::NEXT_ID).map_or_else(|| Some(NextId::default()), parse)?;
    let next = skips.add(last.revision(), last.term(), first.base_revision(), &next);

    Some(MetaRequest::Txn {
        compares: vec![mirror.unchanged(SKIPS), mirror.unchanged(key::NEXT_ID)],
        writes: vec![put(SKIPS.to_owned(), &skips), put(key::NEXT_ID.to_owned(), &next)],
    })
}

/// Makes a client's transaction conflict if it would issue a number before a skip. The client then plans it again.
pub(crate) fn guard_numbers(request: &mut MetaRequest, incoming: &Incoming, mirror: &Mirror, view: &View) {
    let is_leap_incoming = || incoming.may_have(|item| leap_in(item).is_some());

    if let MetaRequest::Txn { compares, writes } = request
        && writes.iter().any(|write| issues_number(view, write))
        && (is_leap_incoming() || due_skip(mirror, view).is_some())
    {
        compares.push(Compare::ModRevision { key: SKIPS.to_owned(), revision: Revision(u64::MAX) });
    }
}

fn issues_number(view: &View, write: &Write) -> bool {
    let Write::Put { key, value, .. } = write else { return false };
    let has_new_head = |new: Layers| view.layers().of(new.image).is_none_or(|old| old.head != new.head);
    key == key::NEXT_ID || (key.starts_with(LAYERS) && serde_json::from_str(value).is_ok_and(has_new_head))
}
