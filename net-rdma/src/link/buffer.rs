//! The memory that messages land in. It belongs to a receive queue, and not to a link.

use super::{HEAD_BYTES, Receive, Span};
use reactor::{Arena, IoBuf, NoBuffers};
use wire::BLOCK_BYTES;

/// The memory of one receive. It always has a block, so it can be posted again as soon as its message has been read.
pub struct ReceiveBuffer {
    pub(super) head: IoBuf,
    pub(super) block: IoBuf,
}

impl ReceiveBuffer {
    /// Allocates the buffers of a receive queue.
    pub fn allocate(arena: &Arena, count: u16) -> Result<Vec<Self>, NoBuffers> {
        let count = usize::from(count);
        let mut buffers = Vec::with_capacity(count);
        while buffers.len() < count {
            let heads = arena.alloc(BLOCK_BYTES)?;
            for offset in (0..BLOCK_BYTES).step_by(HEAD_BYTES).take(count - buffers.len()) {
                buffers
                    .push(Self { head: heads.slice(offset, HEAD_BYTES), block: arena.alloc(BLOCK_BYTES)? });
            }
        }
        Ok(buffers)
    }

    /// The request that posts it as `slot`.
    pub fn receive(&self, slot: u16) -> Receive {
        Receive { slot, head: Span::of(&self.head), payload: Span::of(&self.block) }
    }

    /// The head of the last message.
    pub fn head(&self) -> &[u8] {
        self.head.as_slice()
    }
}
