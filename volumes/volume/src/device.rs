//! What a volume asks of its image.

use crate::Range;
use placement::losses::Ledger;

/// An operation on any bytes. One that fails may have happened, in whole or in part; a block of 4096 bytes is never torn.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Io {
    /// What was never written reads as zeroes.
    Read { address: u64, len: usize },
    /// A write is durable when it completes.
    Write { address: u64, bytes: Vec<u8> },
    /// A discard covers whole blocks, at most 32 MiB.
    Discard { address: u64, len: u64 },
}

/// Why an operation has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    #[error("its pool has no space left")]
    NoSpace,
    /// Somebody else has the image, or it is gone.
    #[error("its image is no longer this service's")]
    Lost,
    #[error("its image cannot be read or written")]
    Failed,
    #[error("a block of it has no good copy")]
    Damaged,
}

/// A completed operation.
#[derive(Debug)]
pub struct Completion {
    /// The tag with which the operation was submitted.
    pub tag: u64,
    /// The bytes of a read. Other operations return no bytes.
    pub result: Result<Vec<u8>, Fault>,
}

/// An image. Operations that share a block are done in the order of their submission, others in any order.
pub trait Device {
    /// Starts an operation.
    fn submit(&mut self, io: Io, tag: u64);

    /// The next completion. After waiting, `None` means that none will come.
    fn completed(&mut self, wait: bool) -> Option<Completion>;

    /// Whether these addresses may read as zeroes because their contents were given up, or `None` if the device cannot tell.
    /// The ledger is the one in the image. A lookup that fails is a fault, since the next may succeed.
    fn suspects(&self, _ledger: Ledger, _addresses: &Range) -> Result<Option<bool>, Fault> {
        Ok(None)
    }
}
