//! What the records have to say before a slice with a damaged log or pair of devices is salvaged (`salvage`).
//!
//! Its objects may refer to blocks that hold something else. No version shows that, and no checksum either where a whole format of
//! blocks shares one. So each of its copies is recovered in full before it counts as in sync. A copy that its PG cannot spare has no
//! source to be recovered from, and gets a deep scrub, which lists the lost blocks.

use crate::config::PG_REQUESTS_PER_TXN;
use crate::decide::director::put_record;
use crate::records::{GuardedWrite, put};
use crate::view::{PgEntry, View};
use placement::{ScrubDepth, ScrubRecord, key};
use wire::control::{Compare, MetaRequest};
use wire::{PgId, SliceId};

/// Whether a live primary still has the slice as a member. It would not compare it again.
pub(crate) fn is_still_acting(view: &View, slice: SliceId) -> bool {
    // The records of a pool that is being removed no longer change.
    let directed =
        view.pgs_of_slice(slice).filter(|pg| view.pools().get(&pg.pool).is_some_and(|pool| !pool.removing));
    let mut records = directed.filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
    records.any(|record| {
        let is_live = record.primary_session.is_some_and(|session| view.node_of_session(session).is_some());
        is_live && record.primary.is_some() && record.acting.contains(&slice)
    })
}

/// The next transaction that marks a slice's copies, or `None` once all are marked.
pub(crate) fn plan_marks(view: &View, slice: SliceId) -> Option<MetaRequest> {
    let marks = view.pgs().iter().filter_map(|(pg, entry)| mark(view, *pg, entry, slice));
    let (compares, writes): (Vec<_>, Vec<_>) =
        marks.take(PG_REQUESTS_PER_TXN).map(|mark| (mark.compare, mark.write)).unzip();
    (!writes.is_empty()).then_some(MetaRequest::Txn { compares, writes })
}

fn mark(view: &View, pg: PgId, entry: &PgEntry, slice: SliceId) -> Option<GuardedWrite> {
    if !entry.record.remembers(slice) || entry.record.untrusted.contains(&slice) {
        return None;
    }

    // Such a PG does not serve without the slice, so the scrub cannot come too early.
    if entry.record.in_sync.contains(&slice) {
        let (scrub, _) = view.scrub(pg);
        return (scrub.wanted != Some(ScrubDepth::Deep)).then(|| request_deep_scrub(view, pg));
    }

    let mut record = entry.record.clone();
    record.untrusted.push(slice);
    let compare = Compare::ModRevision { key: key::pg(pg), revision: entry.revision };
    Some(GuardedWrite { compare, write: put_record(pg, &record) })
}

pub(crate) fn request_deep_scrub(view: &View, pg: PgId) -> GuardedWrite {
    let (record, _) = view.scrub(pg);
    let write = put(key::scrub(pg), &ScrubRecord { wanted: Some(ScrubDepth::Deep), ..record });
    GuardedWrite { compare: Compare::Exists { key: key::pg(pg) }, write }
}
