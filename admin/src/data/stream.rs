//! Streams: a snapshot, whole or as its difference from another, for files and pipes (`docs/backup.md`).
//!
//! | | |
//! |---|---|
//! | export | `source` holds one instant, `changes` finds the blocks, `send` reads them, `format` has the bytes. `diff` only lists the blocks |
//! | import | `receive` applies them, and `claim` keeps the target closed while it is not whole |
//! | `image send` | `replicate` decides what to send and `keep` what to prune. `remote` asks the `receiver` over a `line` |

mod background;
pub mod changes;
mod claim;
pub mod diff;
pub mod format;
pub mod keep;
mod line;
pub mod receive;
pub mod receiver;
pub mod remote;
pub mod replicate;
pub mod send;
pub mod source;

use placement::layers::Snapshot;
use wire::ClusterId;

/// What a snapshot shares with its copies in any cluster, and with nothing else. Restored metadata may reuse numbers, hence the time.
fn identity(cluster: ClusterId, snapshot: &Snapshot) -> String {
    let Snapshot { image, lineage, created_ms, origin, .. } = snapshot;
    origin.clone().unwrap_or_else(|| format!("{cluster}:{image}:{}:{created_ms}", lineage.layer))
}

/// Whether two identities are those of snapshots of one image.
fn is_of_one_image(one: &str, other: &str) -> bool {
    one.split(':').take(2).eq(other.split(':').take(2))
}
