//! Registered memory for the heads of outgoing messages. A link has some only while it has messages in flight.

use super::{HEAD_BYTES, Memory, Span};
use reactor::{IoBuf, NoBuffers};

/// A block that is handed out head by head.
#[derive(Default)]
pub(super) struct Heads {
    block: Option<IoBuf>,
    /// Where the next head lies in it. The device may be reading those before.
    offset: usize,
}

impl Heads {
    /// Makes room for the next head, and clears it: its padding goes to the peer, and others have used this memory.
    pub(super) fn prepare(&mut self, memory: Memory<'_>) -> Result<(), NoBuffers> {
        if self.block.is_none() {
            self.block = Some(memory.staging.heads(memory.arena)?);
            self.offset = 0;
        }
        if let Some(head) = self.next_mut() {
            head.fill(0);
        }
        Ok(())
    }

    /// The prepared head.
    pub(super) fn next_mut(&mut self) -> Option<&mut [u8]> {
        let block = self.block.as_ref()?;
        // SAFETY: `commit` keeps the head within the block. No other link uses the block, and the device does not know this head yet.
        Some(unsafe { std::slice::from_raw_parts_mut(block.as_ptr().add(self.offset), HEAD_BYTES) })
    }

    /// Uses up the prepared head. With the last one comes its block, which must be kept until that message has completed.
    pub(super) fn commit(&mut self, len: usize) -> (Option<Span>, Option<IoBuf>) {
        let Some(block) = self.block.as_ref().filter(|_| len > 0) else { return (None, None) };
        let span = Span { addr: block.as_ptr() as u64 + self.offset as u64, len: len as u32 };

        self.offset += HEAD_BYTES;
        (Some(span), self.block.take_if(|block| self.offset + HEAD_BYTES > block.len()))
    }

    /// Frees the block. No message may be in flight.
    pub(super) fn release(&mut self) {
        self.block = None;
    }
}
