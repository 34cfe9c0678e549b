//! Streams: a snapshot, whole or as its difference from another, for files and pipes (`docs/backup/export.md`).
//!
//! | | |
//! |---|---|
//! | export | `send` reads the blocks that have changed, and `format` has the bytes. `diff` only lists the blocks |
//! | import | `receive` applies them, and `claim` keeps the target closed while it is not whole. `settings` has what a copy takes along, and `original` finds the image that it stems from. `rbd` applies Ceph's differences in the same way |
//! | `image send` | `replicate` decides what to send, `parents` what a clone can share, `exposure` what a loss has outdated, `retention` what to prune, and `prune` whether that is safe. `remote` calls the `receiver` over a `channel`, within a `bandwidth`; `local` runs that as a thread. `lease` serialises and records the runs |
//! | `image move` | `relocate` streams each snapshot into a staging image, through a `pipe` |
//!
//! [`admin_cluster::data`] holds the source at one instant, and finds changed and lost blocks.
//!
//! [`crate::backup`] is built on this module, which imports nothing from it. A backup job pulls each changed image by a run of
//! `replicate`, and shares `retention` and `prune` with `image send`.

pub mod bandwidth;
mod channel;
mod claim;
pub mod diff;
pub mod exposure;
pub mod format;
mod lease;
pub mod local;
mod original;
pub mod parents;
mod pipe;
pub mod prune;
pub mod rbd;
pub mod receive;
pub mod receiver;
pub mod relocate;
pub mod remote;
pub mod replicate;
pub mod retention;
pub mod send;
pub mod settings;

pub use original::find_original;
pub use pipe::{is_backfillfull, room_in};

use meta::backup::txn::copies::identity;

/// Whether two snapshot identities belong to the same image. An identity begins with `CLUSTER:IMAGE:`.
fn is_same_image(one: &str, other: &str) -> bool {
    one.split(':').take(2).eq(other.split(':').take(2))
}
