//! Rules about the record of one placement group.

use placement::{PgRecord, Pool, Scheme};
use wire::{Epoch, SliceId};

/// Whether a PG may serve with these members.
pub fn may_serve(acting: &[SliceId], record: &PgRecord, pool: &Pool) -> bool {
    has_minimum(acting, record, pool, pool.scheme())
        && pool.scheme().suffice(record, |slice| acting.contains(&slice))
}

/// Whether a write would reach enough members, and none is absent that is being merged.
pub fn has_minimum(acting: &[SliceId], record: &PgRecord, pool: &Pool, scheme: Scheme) -> bool {
    scheme.count(record, acting.iter().copied()) >= usize::from(pool.min_copies.max(1))
        && record.merging.iter().all(|slice| acting.contains(slice))
}

/// The first half of a hand-over: nobody is primary until the present one consents.
pub fn begin_hand_over(record: &PgRecord) -> PgRecord {
    let mut new = record.clone();
    if let Some(former) = new.primary.take() {
        new.acting.retain(|slice| *slice != former);
        new.acting.insert(0, former);
        new.epoch = Epoch(new.epoch.0 + 1);
    }
    new
}
