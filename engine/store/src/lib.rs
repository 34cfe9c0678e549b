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
//! | what callers see; start here | `types`, `store` |
//! | writing | `write`, `tentative` (shards), `append`, `log` |
//! | reading | `read`, `parked`, `fetch` |
//! | where blocks are | `index`, `overlay`, `maps`, `table`, `memory` |
//! | checkpoints | `checkpoint_policy`, `removals`, `checkpoint`, `parity_writer`, `super_writer` |
//! | opening | `open`, `replay`, `load`, `incarnation` |
//! | free space and order | `alloc`, `room`, `placing`, `moves`, `discard` |
//! | hard disks | `front`, `write_back`, `pair` |
//! | comparing copies | `groups`, `row_order`, `listing`, `since` |
//! | stored layouts | `superblock`, `commit`, `page`, `parity_map`, `ssd`, `catalog`, `journal_map` |
//! | the cluster's metadata | `journal` |
//! | damage | `lanes`, `exposure`, `anchor`, `gap`, `parity`, `spare`, `spare_catalog`, `salvage`, `scrub`; offline `check`, `label` and `walk` |

#![forbid(unsafe_code)]

mod alloc;
mod anchor;
mod append;
mod bands;
mod catalog;
pub mod check;
mod checkpoint;
mod checkpoint_policy;
mod chunked;
pub mod commit;
mod cuts;
mod defrag;
mod device;
mod discard;
mod exposure;
mod fetch;
mod fingerprint;
mod front;
mod gap;
pub mod generation;
mod groups;
mod incarnation;
mod index;
mod joined;
mod journal;
mod journal_map;
pub mod label;
mod lanes;
mod layout;
mod listing;
mod lists;
mod load;
mod log;
mod maps;
mod memory;
mod moves;
mod open;
mod overlay;
mod packed;
pub mod page;
mod pair;
mod parity;
mod parity_map;
mod parity_writer;
mod parked;
mod placing;
pub mod planted;
mod prefetch;
mod progress;
mod queue;
mod read;
mod removals;
mod replay;
mod residues;
mod room;
mod row_order;
mod salvage;
mod scans;
mod scrub;
mod since;
mod slot_set;
mod spare;
mod spare_catalog;
pub mod ssd;
mod stack_order;
mod stacks;
mod store;
mod super_writer;
pub mod superblock;
mod table;
mod tags;
mod tentative;
mod trimmed;
mod types;
mod undecided;
mod unread;
mod walk;
mod write;
mod write_back;

pub use anchor::Anchor;
pub use bands::MirroredImages;
pub use catalog::{CATALOG_BYTES_MAX, CATALOG_GAP_BYTES, CATALOG_OFFSETS, Catalog};
pub use check::{CheckOptions, CheckReport, Finding, ReadAt, Repair, Severity, SliceReport};
pub use cuts::{Cuts, EarlierCuts};
pub use defrag::DefragOptions;
pub use groups::{DIGEST_BUCKETS, Digests, Group, GroupOf, HINTS_MAX, HISTORY_CHANGES, bucket_of, digest_of};
pub use joined::Joined;
pub use journal::{JournalOutcome, JournalRequest};
pub use journal_map::JournalMaps;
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
