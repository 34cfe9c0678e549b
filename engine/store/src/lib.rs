//! `engine_store`: one slice of a disk as a whole little store of objects: superblock, log, index, data.
//!
//! A slice belongs to one core; this code is that core's state machine for it: synchronous calls, results
//! as events taken with `SliceStore::poll`, no clock, no thread, no file of its own (design rule: the seam).
//! Everything but the two superblock copies is copy-on-write. A mutation is durable when the *commit* that
//! holds its record and its data is; a *checkpoint* moves what the log says into object pages.
//!
//! It may know `wire` and `reactor`'s traits. `docs/internals/disk-format.md` describes the format.
//!
//! The folder `slice` is that state machine. It builds on the other modules, which do not know it, apart from the offline tools.
//!
//! | subject | modules |
//! |---|---|
//! | what callers see; start here | `types` |
//! | the store at work | `slice` |
//! | its structures in memory | `alloc`, `home`, `log`, `removals`, `lists`, `slot_set`, `sparse_bits` |
//! | stored layouts | `superblock`, `commit`, `page`, `parity_map`, `inline_parity`, `ssd`, `catalog`, `journal_map` |
//! | damage | `exposure`, `anchor`, `gap`, `parity`, `spare` |
//! | offline tools | `check`, `label`, `walk` |

#![forbid(unsafe_code)]

mod alloc;
mod anchor;
mod catalog;
pub mod check;
mod chunked;
pub mod commit;
mod cuts;
mod exposure;
mod fingerprint;
mod gap;
pub mod generation;
mod home;
mod inline_parity;
mod joined;
mod journal_map;
pub mod label;
mod layout;
mod lists;
mod log;
mod mix;
pub mod page;
mod parity;
mod parity_map;
pub mod planted;
mod removals;
mod residues;
mod scratch;
mod shard_state;
mod slice;
mod slot_set;
mod spare;
mod sparse_bits;
pub mod ssd;
pub mod superblock;
mod trimmed;
mod types;
mod walk;

pub use anchor::Anchor;
pub use catalog::{CATALOG_BYTES_MAX, CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog};
pub use check::{CheckOptions, CheckReport, Finding, ReadAt, Repair, Severity, SliceReport};
pub use cuts::{Cuts, EarlierCuts};
pub use inline_parity::InlineParity;
pub use joined::Joined;
pub use journal_map::JournalMaps;
pub use parity_map::ParityMapRef;
pub use planted::Bug;
pub use residues::{has_shared_crc, is_shared_crc, plurality};
pub use shard_state::ShardState;
pub use slice::background::journal::{JournalOutcome, JournalRequest};
pub use slice::moves::defrag::DefragOptions;
pub use slice::objects::bands::MirroredImages;
pub use slice::objects::groups::{DIGEST_BUCKETS, Digests, Group, GroupOf, HINTS_MAX, bucket_of, digest_of};
pub use slice::prefetch::ComingWrites;
pub use slice::room::working_bytes;
pub use slice::salvage::DamagedPart;
pub use slice::store::SliceStore;
pub use slice::tentative::{ShardChange, ShardStates};
pub use ssd::{Fast, PairError, PairWrites, Share, SsdSuper};
pub use superblock::{DiskLabel, DiskPlan, DiskSuper, PrepareError, SliceEntry, SliceSuper, SuperError};
pub use types::*;
