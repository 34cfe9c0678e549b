//! What several stored layouts have in common. Each layout declares its own fields, in the module that owns it.

use wire::layout::{Field, Fixed};
use wire::{BLOCK_BYTES, block_crc};

/// Blocks that lie between a structure and its copy: 1 MiB. A drive loses whole flash pages or tracks, not single blocks.
pub(crate) const TWIN_GAP_BLOCKS: u64 = 256;

/// The number of a block in its slice, as records store it: in 40 bits.
#[derive(Clone, Copy)]
pub(crate) struct Address(pub(crate) u64);

impl Fixed for Address {
    const BYTES: usize = 5;

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        let [a, b, c, d, e] = Fixed::read(bytes);
        Self(u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]))
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        let [low @ .., _, _, _] = self.0.to_le_bytes();
        low.write(bytes);
    }
}

/// The checksum that belongs into a block's field `crc`: that of all bytes after the field.
#[inline]
pub(crate) fn checksum_after(crc: Field<u32>, block: &[u8]) -> u32 {
    block_crc(block.get(crc.end()..BLOCK_BYTES).unwrap_or_default())
}

/// `len` bytes from `start` on; none if they do not all exist.
#[inline]
pub(crate) fn bytes_at(bytes: &[u8], start: usize, len: usize) -> &[u8] {
    bytes.get(start..start.saturating_add(len)).unwrap_or_default()
}
