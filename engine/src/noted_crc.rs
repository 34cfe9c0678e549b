//! The checksum that a bad block should have had. It identifies that block in another state of the object, unless a whole format
//! of blocks shares it (`engine_store::has_shared_crc`).

use crate::shared::Shared;
use wire::crc::LOST_BLOCK_CRC;
use wire::{ObjectId, Version};

impl Shared {
    /// The checksum of the single block in `mask`, if the slice's newest state has this version. The version zero stands for any.
    pub(crate) fn noted_crc(&self, at: usize, object: ObjectId, version: Version, mask: u32) -> Option<u32> {
        let store = self.store_ref(at)?;
        let is_newest = version == Version::default() || store.lookup(object).version() == Some(version);
        if !is_newest || !mask.is_power_of_two() {
            return None;
        }
        store.noted_crc(object, mask.trailing_zeros() as usize).filter(|crc| *crc != LOST_BLOCK_CRC)
    }
}
