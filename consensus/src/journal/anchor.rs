//! The anchor: one block, at least 1 MiB from both the superblocks and the ring, that is a twin of each.
//!
//! Drives lose whole flash pages. One page can hold both superblocks. It can also hold the last batches together with their seal,
//! and what remains then looks like a shorter log. So the anchor repeats the superblock, and says how far the log was durable.
//!
//! Releases before 0.9.0 neither read nor update it. So it may be missing, behind, or left over from before a formatting.
//!
//! # Invariants
//!
//! - The anchor claims only what was durable before its write began. So no power cut makes it claim too much.
//! - One write of it is in flight at a time, and no answer waits for that.

use super::blocks::{Anchor, Superblock};
use super::io::RegionIo;
use super::recover::{ReadableBlocks, RecoveredLog};
use crate::error::MetaError;
use reactor::invariant::holds;
use reactor::{Env, Token};

impl Anchor {
    /// Whether this anchor may stand in for lost superblocks. After every formatting the log begins in the ring's first slot,
    /// so the block there shows whether the region was formatted again behind the anchor's back.
    pub(super) fn is_of_latest_formatting(&self, blocks: &ReadableBlocks) -> bool {
        let Superblock { log_id, geometry, .. } = self.superblock;
        blocks
            .values()
            .any(|(header, _)| header.log_id == log_id && header.number.is_multiple_of(geometry.ring_blocks))
    }

    /// Fails if the log ends before a block that was durable.
    pub(super) fn check_log(&self, log: &RecoveredLog) -> Result<(), MetaError> {
        if log.next_number < self.log_end {
            return Err(MetaError::LogDamaged { block: log.next_number, last: self.log_end - 1 });
        }
        Ok(())
    }
}

/// Keeps the anchor of an open journal up to date.
#[derive(Debug)]
pub struct AnchorWriter {
    superblock: Superblock,
    /// The last `log_end`. It is `None` after an opening, so that a missing or damaged anchor is replaced.
    written: Option<u64>,
    in_flight: Option<Token>,
}

impl AnchorWriter {
    pub fn new(superblock: Superblock) -> Self {
        Self { superblock, written: None, in_flight: None }
    }

    pub fn in_flight(&self) -> Option<&Token> {
        self.in_flight.as_ref()
    }

    pub fn on_disk(&mut self, token: Token) {
        self.in_flight.take_if(|own| *own == token);
    }

    pub fn update(&mut self, env: &mut dyn Env, io: &mut RegionIo, log_end: u64) -> Result<(), MetaError> {
        if self.in_flight.is_some() || self.written == Some(log_end) {
            return Ok(());
        }
        holds(self.written.is_none_or(|written| written <= log_end));

        let write = Anchor { superblock: self.superblock.clone(), log_end }.write();
        self.in_flight = Some(io.write(env, write.offset, &write.bytes)?);
        self.written = Some(log_end);
        Ok(())
    }
}
