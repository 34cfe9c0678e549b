//! Metadata that was restored from a backup or from disks: its records are hints until a person confirms them.
//!
//! Yesterday's record may name two slices that the placement group has left since. Both are empty, compare as clean, and
//! the copies that count would be erased as orphans. So nothing of such records is believed:
//!
//! 1. A command founds a new group from a file or from one host's catalogue (`restore`, `merge`).
//! 2. Every node whose disks have a newer catalogue writes that (`catalogue`). Then it says what its slices hold (`inventory`,
//!    `/held/SLICE`). No placement group is active meanwhile.
//! 3. When every slice has been heard, the leader's node makes records for pools and images that only their objects
//!    know, and says above which epoch everything begins (`settle`, `/restored`).
//! 4. The director makes the placement groups: members in sync are all slices that hold something of them (`Holdings`).
//!    The newest state of each object wins among these when the group comes up, as always. In a coded pool the shards tell
//!    each member's position, and placement begins with where they lie.
//! 5. None of them is let go, and nothing is erased as an orphan, until `/restored` is gone (`confirm`). A slice that comes
//!    late, and may have what nobody else has, does not serve until then.

mod backup;
mod catalogue;

mod inventory;
mod layers;
mod merge;
mod restore;
mod settle;
#[cfg(test)]
mod tests;
mod text;

pub use backup::{Backup, newest_of};
pub use catalogue::Catalogue;
pub use inventory::Inventories;
pub use layers::{Spare, spares, without};
pub use meta::restored::{LEFT_OUT, LeftOut, NotYet, Pending, confirm, reads_confirm, unheard};
pub use restore::{RestoredState, restore};
pub use settle::settle;
pub use text::BackupError;

use crate::director::decide::Situation;
use crate::view::Holdings;
use meta::restored::restored_pools;
use placement::PgRecord;
use wire::{Epoch, PgId, SliceId};

/// Members that a placement group begins with at most: more slices than that hold something of it only where copies were
/// moved several times within a minute. Those with the newest changes are taken.
pub const HOLDERS_MAX: usize = 8;

/// The record of a placement group that does not exist yet; `None` while it has to wait.
pub(crate) fn first(holdings: &Holdings, situation: &Situation<'_>, pg: PgId) -> Option<PgRecord> {
    let Some(restored) = holdings.unconfirmed().filter(|restored| pg.pool < restored.new_pools) else {
        return situation.first();
    };
    let epoch = Epoch(restored.begin_above?.0 + 1);
    let holders = holdings.holders(pg, &situation.aim.target, HOLDERS_MAX);
    if holders.is_empty() {
        return situation.first().map(|record| PgRecord { epoch, ..record });
    }
    if let Some(code) = situation.pool.code {
        return Some(PgRecord { epoch, ..coded_first(situation, holdings.found(code, pg)) });
    }
    Some(PgRecord {
        epoch,
        target: situation.aim.target.clone(),
        acting: holders.clone(),
        primary: None,
        primary_session: None,
        in_sync: holders,
        ..PgRecord::default()
    })
}

/// The first record of a coded placement group. Where too few positions were found, empty slices fill them up: the primary then
/// reports what it cannot decode.
fn coded_first(situation: &Situation<'_>, found: PgRecord) -> PgRecord {
    let (aim, scheme) = (situation.aim, situation.pool.scheme());
    let stays = |slice: &SliceId| aim.positions.get(slice) == found.positions.get(slice);
    let in_sync = found.in_sync.iter().copied().filter(stays).collect();
    let mut record =
        PgRecord { target: aim.target.clone(), positions: aim.positions.clone(), in_sync, ..found };
    let mut spares = aim.target.clone();
    spares.sort_by_key(|slice| situation.view.up(*slice).is_none());
    for slice in spares {
        let before = scheme.count(&record, record.in_sync.iter().copied());
        if before < scheme.needed()
            && scheme.count(&record, record.in_sync.iter().copied().chain([slice])) > before
        {
            record.in_sync.push(slice);
        }
    }
    PgRecord { acting: record.in_sync.clone(), ..record }
}
