//! The checksum that a bad block should have had. It proves that a block in another state of the object is the same.

use crate::shared::Shared;
use wire::crc::LOST_BLOCK_CRC;
use wire::{Header, ObjectId, Version};

/// In the `origin` of a `SubReadReply`: its lower half is that checksum.
const IS_NOTED: u64 = 1 << u32::BITS;

/// The `origin` of the reply to a read that has failed.
pub(crate) fn encode_noted_crc(crc: Option<u32>) -> u64 {
    crc.map_or(0, |crc| IS_NOTED | u64::from(crc))
}

/// What such a reply says.
pub(crate) fn noted_crc_of(reply: &Header) -> Option<u32> {
    (reply.origin & IS_NOTED != 0).then_some(reply.origin as u32)
}

impl Shared {
    /// That of the single block in `mask`, if the slice's newest state has this version. The version zero stands for any.
    pub(crate) fn noted_crc(&self, at: usize, object: ObjectId, version: Version, mask: u32) -> Option<u32> {
        let store = self.store_ref(at)?;
        let is_newest = version == Version::default() || store.lookup(object).version() == Some(version);
        if !is_newest || !mask.is_power_of_two() {
            return None;
        }
        store.noted_crc(object, mask.trailing_zeros() as usize).filter(|crc| *crc != LOST_BLOCK_CRC)
    }
}
