//! Registered memory for the heads of outgoing messages. A link has some only while it has messages in flight.

use super::{RegisteredMemory, Span};
use reactor::{IoBuf, NoBuffers};

/// The head of a message, if it has one.
#[derive(Default)]
pub(super) struct CommittedHead {
    pub(super) span: Option<Span>,
    /// The block, if this was its last head. It must be kept until the message has completed.
    pub(super) exhausted_block: Option<IoBuf>,
}

/// A block that is handed out head by head.
pub(super) struct Heads {
    /// The room that each head has.
    head_bytes: usize,
    block: Option<IoBuf>,
    /// Where the next head lies in it. The device may be reading those before.
    offset: usize,
}

impl Heads {
    pub(super) fn new(head_bytes: usize) -> Self {
        Self { head_bytes, block: None, offset: 0 }
    }

    /// Makes room for the next head, and clears it: its padding goes to the peer, and others have used this memory.
    pub(super) fn prepare(&mut self, memory: RegisteredMemory<'_>) -> Result<(), NoBuffers> {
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
        Some(unsafe { std::slice::from_raw_parts_mut(block.as_ptr().add(self.offset), self.head_bytes) })
    }

    /// Uses up the prepared head, unless `len` is zero.
    pub(super) fn commit(&mut self, len: usize) -> CommittedHead {
        let Some(block) = self.block.as_ref().filter(|_| len > 0) else { return CommittedHead::default() };
        let span = Span { addr: block.as_ptr() as u64 + self.offset as u64, len: len as u32 };

        self.offset += self.head_bytes;
        let exhausted_block = self.block.take_if(|block| self.offset + self.head_bytes > block.len());
        CommittedHead { span: Some(span), exhausted_block }
    }

    /// Frees the block. No message may be in flight.
    pub(super) fn release(&mut self) {
        self.block = None;
    }
}
