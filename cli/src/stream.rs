//! Streams: a snapshot, whole or as its difference from another, for files and pipes (`docs/backup.md`).
//!
//! `changes` finds the blocks, `send` reads them, `format` has the bytes, `receive` applies them, and `claim` keeps the target
//! closed while it is not whole.

pub mod changes;
mod claim;
pub mod format;
pub mod receive;
pub mod send;

use placement::layers::Snapshot;
use thiserror::Error;
use wire::ClusterId;

/// Why a stream is refused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StreamError {
    /// It does not begin like one.
    #[error(
        "the source is not a stream of `drystone image export --stream`; a raw disk needs --pool, and no --stream"
    )]
    NotAStream,
    /// It has this version.
    #[error("the stream has format {0}, which this program does not know: update it")]
    Version(u64),
    /// It ends after so many bytes.
    #[error("the stream is truncated after {0} bytes")]
    Truncated(u64),
    /// A checksum that ends here is wrong.
    #[error("the stream was altered: a checksum does not match before byte {0}")]
    Altered(u64),
    /// The record that ends here has no place in a stream.
    #[error("the stream has an invalid record before byte {0}")]
    Invalid(u64),
    /// More follows.
    #[error("the source goes on after the stream's end at byte {0}: import one stream at a time")]
    Trailing(u64),
    /// The target lacks this snapshot.
    #[error(
        "the stream builds on snapshot {0:?}, which the target does not have: import the streams in order"
    )]
    NoBase(String),
    /// The target has another snapshot of this name.
    #[error("the stream belongs to another chain: the target's snapshot {0:?} only has the name of its base")]
    Foreign(String),
    /// The target has its snapshot, under this name.
    #[error("the stream was imported already, as snapshot {0:?}")]
    Repeated(String),
    /// The target is no longer like this snapshot.
    #[error("the target has changed since snapshot {0:?}: `drystone snap rollback` gives those changes up")]
    Diverged(String),
    /// A full stream meets an image of this name.
    #[error("a full stream makes a new image, and {0:?} exists")]
    Exists(String),
    /// A full stream without a place.
    #[error("a full stream makes a new image: say with --pool where")]
    NoPool,
    /// It is resumed too late.
    #[error(
        "the stream resumes at byte {from}, but the target has it only up to byte {reached}: export with --resume {reached}"
    )]
    Gap {
        /// Where it begins in the image.
        from: u64,
        /// Where it would have to.
        reached: u64,
    },
    /// There is nothing to abort in this image.
    #[error("no import of a stream into {0:?} was cut off")]
    NotReceiving(String),
}

/// What a snapshot shares with its copies in any cluster, and with nothing else. Restored metadata may reuse numbers, hence the time.
fn identity(cluster: ClusterId, snapshot: &Snapshot) -> String {
    let Snapshot { image, lineage, created_ms, origin, .. } = snapshot;
    origin.clone().unwrap_or_else(|| format!("{cluster}:{image}:{}:{created_ms}", lineage.layer))
}
