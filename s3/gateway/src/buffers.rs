//! The memory for objects' data, which all transfers of a thread share.

use reactor::{Arena, IoBuf};
use s3_protocol::Error;
use std::time::Duration;

/// The window while more than three quarters of the arena are free.
const FULL_WINDOW: TransferWindow = TransferWindow { chunk_bytes: 256 << 10, chunks_in_flight: 16 };
const LOW_MEMORY_WINDOW: TransferWindow =
    TransferWindow { chunk_bytes: wire::OBJECT_BYTES as u64, chunks_in_flight: 1 };

/// How often a transfer tries to get memory before it is refused.
const ALLOCATION_ATTEMPTS: u32 = 500;
const ALLOCATION_RETRY_DELAY: Duration = Duration::from_millis(10);

/// How much memory one upload or download may use.
#[derive(Clone, Copy)]
pub(crate) struct TransferWindow {
    pub chunk_bytes: u64,
    pub chunks_in_flight: usize,
}

pub(crate) struct BufferPool {
    arena: Arena,
}

impl BufferPool {
    pub(crate) fn new(bytes: usize) -> Result<Self, volume_client::Error> {
        let arena = Arena::new(bytes).map_err(volume_client::Error::transport)?;
        Ok(Self { arena })
    }

    pub(crate) fn window(&self) -> TransferWindow {
        let (used, capacity) = self.arena.usage();
        if used < capacity / 4 { FULL_WINDOW } else { LOW_MEMORY_WINDOW }
    }

    pub(crate) async fn allocate(&self, len: u64) -> Result<IoBuf, Error> {
        for _ in 0..ALLOCATION_ATTEMPTS {
            if let Ok(buf) = self.arena.alloc(len as usize) {
                return Ok(buf);
            }
            tokio::time::sleep(ALLOCATION_RETRY_DELAY).await;
        }
        Err(Error::SlowDown)
    }
}
