//! `volume`: a SQLite database and the data that it describes, in one thin image. File systems and S3 stores stand on it,
//! and share the driver in `leader`.
//!
//! | from | what |
//! |---|---|
//! | 0 | a header block: magic, kind and required format: see `format` |
//! | 512 KiB | the counters as the last `repair` has left them |
//! | 1 MiB | the database's write-ahead log |
//! | 260 MiB | spare copies of vital pages: see `disk::spares` |
//! | 296 MiB | a compact copy of the log: see `disk::mirror` |
//! | 1 GiB | the database, whose free pages may be discarded: see `trim` |
//! | 16 TiB | data. An address is never used twice: see `space` |
//!
//! It names no clock, thread or socket: all I/O goes to a [`Device`]. A lost page fails only the `step` that needs it.
//! After any other [`Error`] a volume is dropped and opened again.

mod check;
mod chunks;
pub mod codec;
mod comparison;
mod database;
mod device;
mod disk;
pub mod extract;
mod format;
mod growth;
mod identity;
mod inputs;
mod leader;
pub mod lookup;
pub mod lost;
#[cfg(test)]
mod memory_image;
pub mod page;
pub mod repair;
mod replies;
mod space;
mod step;
mod trim;
mod vfs;

pub use check::{Findings, Soundness};
pub use database::Database;
pub use device::{Completion, Device, Fault, Io};
pub use disk::spares::VitalPages;
pub use format::{FIRST_FORMAT, Migration};
pub use identity::{VolumeIdentity, claim_volume, last_hold};
pub use inputs::{Limits, Now, ReplyTo, WallTime};
pub use leader::{DriverBug, Leader, Outbox, TurnScope, VolumeKind};
pub use replies::{REPETITION_MS_MAX, REPLIES_MAX, Replies};
pub use rusqlite::{Row, params};
pub use space::{Allocation, Owner, RESERVATION_BYTES, Range, Space, merged};
pub use step::{Settlement, Steps, UndoMap};

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Why a volume cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Device(Fault),
    #[error("its database fails: {0}")]
    Database(#[from] rusqlite::Error),
    /// The image holds something else.
    #[error("its image holds no {0}")]
    Foreign(&'static str),
    /// A later release has written the volume.
    #[error("it has format {0}, which this release does not know: upgrade")]
    Format(u32),
    /// The database is half built.
    #[error("its repair has not finished: if that was cut off, run it again")]
    Repairing,
    /// The header says that there is a database, but there is none.
    #[error("its database is gone: roll it back to a snapshot, or restore a copy")]
    Lost,
    /// The log breaks off at a lost block. To continue from there would undo acknowledged changes, and use addresses twice.
    #[error("a part of its log is lost, which may have held its last changes")]
    LostCommits,
    #[error("it has used all its addresses: copy its files to a new one")]
    Exhausted,
    #[error(transparent)]
    Encode(#[from] codec::EncodeError),
}

impl Error {
    /// Whether a part of the header, the log or the database is lost or malformed, so that a repair is the remedy.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Device(Fault::Damaged) | Self::Lost | Self::LostCommits => true,
            Self::Database(error) => vfs::is_malformed(error),
            _ => false,
        }
    }

    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Device(Fault::NoSpace))
    }
}

/// Why a leader has not done an operation. `E` is the error of its protocol.
#[derive(Debug)]
pub enum OpError<E> {
    /// The operation is refused, and this error is its answer.
    Refused(E),
    /// The volume has failed. Unless its step can be undone, the leader cannot continue.
    Fatal(Error),
}

impl<E> OpError<E> {
    /// Separates an operation's answer from an error that ends the leader.
    pub fn into_answer<T>(outcome: Result<T, Self>) -> Result<Result<T, E>, Error> {
        match outcome {
            Ok(reply) => Ok(Ok(reply)),
            Err(Self::Refused(error)) => Ok(Err(error)),
            Err(Self::Fatal(error)) => Err(error),
        }
    }
}

// `Copy` tells a protocol's error from a volume's.
impl<E: Copy> From<E> for OpError<E> {
    fn from(error: E) -> Self {
        Self::Refused(error)
    }
}

impl<E> From<Error> for OpError<E> {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

/// Refuses an operation with `otherwise`, unless the condition is true.
pub fn require<E>(condition: bool, otherwise: E) -> Result<(), OpError<E>> {
    if condition { Ok(()) } else { Err(OpError::Refused(otherwise)) }
}

/// What a volume holds.
#[derive(Clone, Copy, Debug)]
pub struct Contents {
    /// What messages call such a volume.
    pub name: &'static str,
    /// The number that identifies the contents in the header.
    pub kind: u32,
    /// The SQL that creates the tables and first rows, in the first format. It never changes.
    pub schema: &'static str,
    /// The steps from the first format, one for each later format.
    pub migrations: &'static [Migration],
    /// The tables of which most requests need more than the root. Those pages get spare copies, also in their indexes.
    pub vital_tables: &'static [(&'static str, VitalPages)],
}
