//! `engine_store`: one slice of a disk as a whole little store of objects: superblock, log, index, data.
//!
//! A slice belongs to one core; this code is that core's state machine for it: synchronous calls, results
//! as events taken with `SliceStore::poll`, no clock, no thread, no file of its own (design rule: the seam).
//! Everything but the two superblock copies is copy-on-write. A mutation is durable when the *commit* that
//! holds its record and its data is; a *checkpoint* moves what the log says into object pages.
//!
//! It may know `wire` and `reactor`'s traits. `docs/internals/disk-format.md` specifies the bytes.
//!
//! | subject | modules |
//! |---|---|
//! | what callers see, and the store's parts; start here | `types`, `store`, `lifecycle` |
//! | writing | `write`, `tentative` and `undecided` (shards), `append`, `log` |
//! | reading | `reads` |
//! | which objects there are, and comparing copies | `objects` |
//! | where blocks are, and checkpoints | `overlay`, `removals`, `pages`, `super_writer` |
//! | opening | `open`, `replay`, `pages::load`, `incarnation` |
//! | free space | `alloc`, `room`, `placing` |
//! | keeping blocks in order, and hard disks | `moves` |
//! | operations in flight, and an SSD in front | `device` |
//! | discards, the scrub of structures, and the cluster's metadata | `background` |
//! | stored layouts | `superblock`, `commit`, `page`, `parity_map`, `ssd`, `catalog`, `journal_map` |
//! | damage | `lanes`, `exposure`, `anchor`, `gap`, `parity`, `spare`, `salvage`; offline `check`, `label` and `walk` |

#![forbid(unsafe_code)]

mod alloc;
mod anchor;
mod append;
mod background;
mod catalog;
pub mod check;
mod chunked;
pub mod commit;
mod cuts;
mod device;
mod exposure;
mod fingerprint;
mod gap;
pub mod generation;
mod incarnation;
mod joined;
mod journal_map;
pub mod label;
mod lanes;
mod layout;
mod lifecycle;
mod lists;
mod log;
mod moves;
mod objects;
mod open;
mod overlay;
pub mod page;
mod pages;
mod parity;
mod parity_map;
mod placing;
pub mod planted;
mod prefetch;
mod progress;
mod reads;
mod removals;
mod replay;
mod residues;
mod room;
mod salvage;
mod scratch;
mod slot_set;
mod spare;
pub mod ssd;
mod store;
mod super_writer;
pub mod superblock;
mod tentative;
mod trimmed;
mod types;
mod undecided;
mod walk;
mod write;

pub use anchor::Anchor;
pub use background::journal::{JournalOutcome, JournalRequest};
pub use catalog::{CATALOG_BYTES_MAX, CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog};
pub use check::{CheckOptions, CheckReport, Finding, ReadAt, Repair, Severity, SliceReport};
pub use cuts::{Cuts, EarlierCuts};
pub use joined::Joined;
pub use journal_map::JournalMaps;
pub use moves::defrag::DefragOptions;
pub use objects::bands::MirroredImages;
pub use objects::groups::{
    DIGEST_BUCKETS, Digests, Group, GroupOf, HINTS_MAX, HISTORY_CHANGES, bucket_of, digest_of,
};
pub use parity_map::{InlineParity, ParityMapRef};
pub use planted::Bug;
pub use prefetch::ComingWrites;
pub use residues::{has_shared_crc, is_shared_crc, plurality};
pub use salvage::DamagedPart;
pub use ssd::{Fast, PairError, PairWrites, Share, SsdSuper};
pub use store::SliceStore;
pub use superblock::{DiskLabel, DiskPlan, DiskSuper, PrepareError, SliceEntry, SliceSuper, SuperError};
pub use tentative::{ShardChange, ShardState, ShardStates};
pub use types::*;
