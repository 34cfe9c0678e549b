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
//!    each member's position, and placement begins with where they lie. Copies that were away are judged as late ones (`absences`).
//! 5. None of them is let go, and nothing is erased as an orphan, until `/restored` is gone (`confirm`). A slice that comes
//!    late, and may have what nobody else has, does not serve until then.
//!
//! The copies on the disks that all this begins with are the work of the module `keeper`.

mod absences;
mod backup;
mod catalogue;
mod codeless_pools;
pub(crate) mod copies;
mod fork;
mod inventory;
mod journal;
mod layers;
mod merge;
mod on_disk;
pub(crate) mod packing;
mod restore;
mod settle;
#[cfg(test)]
mod tests;
mod text;

pub use backup::{Backup, newest_of};
pub(crate) use catalogue::Backlog;
pub use catalogue::Catalogue;
pub(crate) use fork::forgotten_changes;
pub use inventory::Inventories;
pub(crate) use inventory::held;
pub use journal::{Journal, JournalBuilder, JournalState};
pub use layers::{Spare, spares, without};
pub use on_disk::{CatalogueSlots, state_to_rebuild, unpack_newest};
pub use packing::{pack, unpack};

pub use meta::restored::{
    ConfirmBlocker, LEFT_OUT, OmittedRecords, PendingRestore, confirm, reads_confirm, unheard,
};
pub use restore::{RestoredState, restore};
pub use settle::settle;
pub use text::BackupError;

/// Members that a placement group begins with at most: more slices than that hold something of it only where copies were
/// moved several times within a minute. Those with the newest changes are taken.
pub const HOLDERS_MAX: usize = 8;
