//! Streams: a snapshot, whole or as its difference from another, for files and pipes (`docs/backup.md`).
//!
//! | | |
//! |---|---|
//! | export | `source` holds one instant, `changes` finds the blocks, `send` reads them, `format` has the bytes. `diff` only lists the blocks |
//! | import | `receive` applies them, and `claim` keeps the target closed while it is not whole |
//! | `image send` | `replicate` decides what to send and `keep` what to prune. `remote` asks the `receiver` over a `line`. `verify` finds lost blocks there, and `turn` records the run |
//! | `image move` | `relocate` streams each snapshot into a staging image, through a `pipe` |

mod background;
pub mod changes;
mod claim;
pub mod diff;
pub mod format;
pub mod keep;
mod line;
mod pipe;
pub mod receive;
pub mod receiver;
pub mod relocate;
pub mod remote;
pub mod replicate;
pub mod send;
pub mod source;
mod turn;
mod verify;

use meta::txn::backups::identity;

/// Whether two identities are those of snapshots of one image.
fn is_of_one_image(one: &str, other: &str) -> bool {
    one.split(':').take(2).eq(other.split(':').take(2))
}
