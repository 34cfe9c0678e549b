//! Healing by space: which missing copies are made, and which are given up again when clients need their room.
//!
//! Placement knows only the sizes of slices. After a loss it wants the missing copies on what is left, also where that is one disk for
//! the data of two. A slice that recovery has filled would stop the writes of all its PGs, although they could continue without it. So:
//!
//! - Missing copies are made if all of a pool's fit below `backfillfull`.
//! - Otherwise some PGs stay degraded in any case, and the spare copies stop at `nearfull`. The PGs with the fewest members go first.
//! - When clients have taken a slice halfway from `backfillfull` to `full`, it gives up the copies that it holds beyond its share.
//!
//! A place that is not filled is a *vacancy*. The PG's target keeps the member that is missing there, or is one shorter.
//!
//! `Occupancy` is what the nodes report, `Ledger` projects that to the end of all moves and decides, and `SafeFill` estimates beforehand
//! how much a pool may hold for a loss to be healed.
//!
//! # Invariants
//!
//! - A copy without which a PG cannot serve is always wanted, and never given up.
//! - A complete copy is given up only by a PG whose members are all in sync, and only while the pool lacks hardware or has vacancies. So a
//!   healthy pool that clients fill is simply full.
//! - A PG gives up no more members than the loss can have taken from it: one, or as many as it has on a host.
//! - A PG gives up its redundancy only if some slice is dead. Otherwise the copy moves back to one that is suspect or excluded.

mod admission;
mod eviction;
mod ledger;
mod occupancy;
mod safe_fill;
#[cfg(test)]
mod tests;

pub use admission::Admission;
pub use eviction::Eviction;
pub use ledger::Ledger;
pub use occupancy::Occupancy;
pub use safe_fill::{SafeFill, SafeLevel};

use crate::view::View;
use placement::{PgRecord, Pool, Topology};
use wire::SliceId;

/// Whether a slice is outside the `room` because it has failed, is suspect or is out, and not because somebody drains it.
fn is_missing(view: &View, room: &Topology, slice: SliceId) -> bool {
    room.spot(slice).is_none() && !(view.is_emptied(slice) && view.serves(slice))
}

/// How many of a PG's places have no slice that may keep them.
pub fn vacancies(view: &View, room: &Topology, pool: &Pool, record: &PgRecord) -> usize {
    let filled = record.target.iter().filter(|slice| !is_missing(view, room, **slice));
    usize::from(pool.copies).saturating_sub(filled.count())
}

/// Whether any PG of a pool has one.
pub fn has_vacancies(view: &View, room: &Topology, pool: &Pool) -> bool {
    view.pgs_of_pool(pool.id).any(|(_, entry)| vacancies(view, room, pool, &entry.record) > 0)
}
