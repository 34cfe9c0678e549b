//! The blocks of a coded object in memory, and their way into shards and back (`wire::shard`).

use engine_erasure::Coder;
use engine_store::{ObjectData, Presence, ReadData, ResolvedAt, StoreError, is_shared_crc};
use reactor::{Env, IoBuf};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::layers::blocks;
use wire::shard::{Code, Marks, Position, Shard, Stripe, WIDTH_MAX};
use wire::{BLOCK_BYTES, BlockCrcs, ObjectId, block_crc};

pub(crate) static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The mask of all blocks of an object.
pub(crate) const ALL_BLOCKS: u32 = u32::MAX;

/// The bytes of block `index` in a buffer.
#[inline]
fn byte_range(index: usize) -> std::ops::Range<usize> {
    index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES
}

/// The mask of the one block that a data shard has in a row, or zero if the shard ends before that row.
#[inline]
fn block_bit(shard: Shard, row: usize) -> u32 {
    ((1 << row) << shard.first()) & shard.run()
}

/// The blocks of a mask, back to back.
#[derive(Clone, Default)]
pub(crate) struct PackedBlocks {
    pub(crate) mask: u32,
    pub(crate) data: Option<IoBuf>,
    pub(crate) crcs: BlockCrcs,
}

impl PackedBlocks {
    pub(crate) fn of(read: &ObjectData) -> Self {
        Self { mask: read.mask, data: read.data.clone(), crcs: read.crcs.clone() }
    }

    /// The blocks whose checksum a whole format shares, so that it proves nothing.
    pub(crate) fn unproven(&self) -> u32 {
        let is_unproven =
            |block: &usize| self.get(*block).is_some_and(|(bytes, crc)| is_shared_crc(crc, bytes));
        blocks(self.mask).filter(is_unproven).fold(0, |mask, block| mask | 1 << block)
    }

    /// The same piece without some blocks. Returns `None` if there is no memory.
    pub(crate) fn without(&self, env: &mut dyn Env, mask: u32) -> Option<Self> {
        let mut all = BlockMap::default();
        all.add(self.clone());
        all.pack(env, self.mask & !mask)
    }

    /// The index of a block within `data` and `crcs`.
    fn index_of(&self, block: usize) -> usize {
        (self.mask & ((1 << block) - 1)).count_ones() as usize
    }

    /// A block and its checksum.
    pub(crate) fn get(&self, block: usize) -> Option<(&[u8], u32)> {
        if (self.mask >> block) & 1 == 0 {
            return None;
        }

        let index = self.index_of(block);
        let bytes = self.data.as_ref()?.as_slice().get(byte_range(index))?;
        let crc = *self.crcs.as_slice().get(index)?;
        Some((bytes, crc))
    }

    /// The same piece, in which the blocks of `lost` fail their checksums whoever reads them.
    pub(crate) fn with_lost(self, env: &mut dyn Env, lost: u32) -> Option<Self> {
        let mask = self.mask;
        let mut all = BlockMap::default();
        let zeroes = all.pack(env, mask & lost)?;

        all.add(self);
        all.add(Self { crcs: blocks(zeroes.mask).map(|_| LOST_BLOCK_CRC).collect(), ..zeroes });
        all.pack(env, mask)
    }

    /// Whether the data is as long as the mask says, and matches the checksums.
    pub(crate) fn is_sound(&self) -> bool {
        let bytes = self.data.as_ref().map_or(&[][..], IoBuf::as_slice);
        bytes.len() == self.mask.count_ones() as usize * BLOCK_BYTES && self.crcs.matches(bytes)
    }
}

/// Falls back to the heap, since work that clients wait for must not stall when the arena is exhausted.
/// Their operations bound how much is taken.
pub(crate) fn alloc_buffer(env: &mut dyn Env, len: usize) -> Option<IoBuf> {
    env.alloc(len).or_else(|_| IoBuf::heap(len)).ok()
}

/// Blocks of one object, by number. If two pieces have the same block, the one added later counts.
#[derive(Clone, Default)]
pub(crate) struct BlockMap {
    mask: u32,
    pieces: Vec<PackedBlocks>,
}

impl BlockMap {
    pub(crate) fn mask(&self) -> u32 {
        self.mask
    }

    pub(crate) fn add(&mut self, piece: PackedBlocks) {
        if piece.mask != 0 {
            self.mask |= piece.mask;
            self.pieces.push(piece);
        }
    }

    /// See `PackedBlocks::unproven`.
    pub(crate) fn unproven(&self) -> u32 {
        self.pieces.iter().fold(0, |mask, piece| mask | piece.unproven())
    }

    /// Forgets some blocks. Returns `None` if there is no memory.
    pub(crate) fn remove(&mut self, env: &mut dyn Env, mask: u32) -> Option<()> {
        let rest = self.pack(env, self.mask & !mask)?;
        *self = Self::default();
        self.add(rest);
        Some(())
    }

    /// A block and its checksum. An absent block reads as zeroes.
    fn get(&self, block: usize) -> (&[u8], u32) {
        self.pieces.iter().rev().find_map(|piece| piece.get(block)).unwrap_or((&ZEROES, ZERO_BLOCK_CRC))
    }

    /// The block of a data shard in a row, as the code sees it: zeroes unless it is among `data_blocks`.
    fn in_row(&self, shard: Shard, row: usize, data_blocks: u32) -> (&[u8], u32) {
        match block_bit(shard, row) & data_blocks {
            0 => (&ZEROES, ZERO_BLOCK_CRC),
            bit => self.get(bit.trailing_zeros() as usize),
        }
    }

    /// Puts the blocks of a mask into one buffer. Returns `None` if there is no memory.
    pub(crate) fn pack(&self, env: &mut dyn Env, mask: u32) -> Option<PackedBlocks> {
        if mask == 0 {
            return Some(PackedBlocks::default());
        }
        let first = mask.trailing_zeros() as usize;
        let count = mask.count_ones() as usize;

        // No copy is needed if the blocks lie side by side in the newest piece that has any of them.
        let first_to_last = (ALL_BLOCKS >> mask.leading_zeros()) & (ALL_BLOCKS << first);
        if let Some(piece) = self.pieces.iter().rfind(|piece| piece.mask & mask != 0)
            && piece.mask & first_to_last == mask
        {
            let index = piece.index_of(first);
            let data = piece.data.as_ref()?.slice(index * BLOCK_BYTES, count * BLOCK_BYTES);
            return Some(PackedBlocks { mask, data: Some(data), crcs: piece.crcs.range(index, count) });
        }

        let mut data = alloc_buffer(env, count * BLOCK_BYTES)?;
        let copy_block = |(target, block): (&mut [u8], usize)| {
            let (bytes, crc) = self.get(block);
            target.copy_from_slice(bytes);
            crc
        };
        // Collecting many checksums is cheaper than pushing them one by one.
        let (targets, _) = data.as_mut_slice()?.as_chunks_mut::<BLOCK_BYTES>();
        let crcs =
            targets.iter_mut().map(|target| &mut target[..]).zip(blocks(mask)).map(copy_block).collect();
        Some(PackedBlocks { mask, data: Some(data), crcs })
    }

    /// Distributes the blocks of a mask over the data shards, by position. Returns `None` if there is no memory.
    #[inline]
    pub(crate) fn split(&self, env: &mut dyn Env, code: Code, mask: u32) -> Option<Vec<PackedBlocks>> {
        // The capacity leaves room for the parity that `encode` adds.
        let mut pieces = Vec::with_capacity(code.width().into());
        for shard in code.data_shards() {
            pieces.push(self.pack(env, shard.part_of(mask))?);
        }
        Some(pieces)
    }

    /// Computes what each shard gets when some blocks have changed, by position. Returns `None` if there is no memory.
    ///
    /// `data_blocks` are those that hold data after the change. All of them that share a row with a changed block have to be here.
    pub(crate) fn encode(
        &self,
        env: &mut dyn Env,
        coder: &Coder,
        changed: u32,
        data_blocks: u32,
    ) -> Option<Vec<PackedBlocks>> {
        let code = coder.code();
        let mut pieces = self.split(env, code, changed & data_blocks)?;

        let rows = code.rows_of(changed) & code.rows_of(data_blocks);
        if rows == 0 {
            return Some(pieces);
        }

        for _ in 0..code.parity() {
            let data = alloc_buffer(env, rows.count_ones() as usize * BLOCK_BYTES)?;
            pieces.push(PackedBlocks { mask: rows, data: Some(data), crcs: BlockCrcs::default() });
        }

        let parities = pieces.get_mut(usize::from(code.data())..)?;
        for (index, row) in blocks(rows).enumerate() {
            self.encode_row(coder, row, data_blocks, parities, index)?;
        }
        Some(pieces)
    }

    /// Writes a row's parity to block `index` of each of `parities`, and appends its checksums.
    #[inline]
    fn encode_row(
        &self,
        coder: &Coder,
        row: usize,
        data_blocks: u32,
        parities: &mut [PackedBlocks],
        index: usize,
    ) -> Option<()> {
        let code = coder.code();
        let source_count = usize::from(code.data());
        let output_count = parities.len();

        // The first parity is XOR, and so is its checksum but for a constant: the member's store thus checks the encoding.
        let mut xor_crc = if source_count.is_multiple_of(2) { ZERO_BLOCK_CRC } else { 0 };
        let mut sources: [&[u8]; WIDTH_MAX] = Default::default();
        for (source, shard) in sources.iter_mut().zip(code.data_shards()) {
            let (bytes, crc) = self.in_row(shard, row, data_blocks);
            *source = bytes;
            xor_crc ^= crc;
        }

        let mut outputs: [&mut [u8]; WIDTH_MAX] = Default::default();
        for (output, piece) in outputs.iter_mut().zip(parities.iter_mut()) {
            *output = piece.data.as_mut()?.as_mut_slice()?.get_mut(byte_range(index))?;
        }
        coder.encode(sources.get(..source_count)?, outputs.get_mut(..output_count)?).ok()?;

        let (xor_parity, other_parities) = parities.split_first_mut()?;
        xor_parity.crcs.push(xor_crc);
        for piece in other_parities {
            let bytes = piece.data.as_ref()?.as_slice().get(byte_range(index))?;
            piece.crcs.push(block_crc(bytes));
        }
        Some(())
    }

    /// The blocks of a row that are known, data before parity. A hole is known to be zeroes.
    pub(crate) fn known_in_row<'a>(
        &'a self,
        code: Code,
        row: usize,
        data_blocks: u32,
        parity: &'a [(Position, PackedBlocks)],
    ) -> impl Iterator<Item = (Position, &'a [u8])> {
        let absent = data_blocks & !self.mask;
        let known_data = code
            .data_shards()
            .filter(move |shard| block_bit(*shard, row) & absent == 0)
            .map(move |shard| (shard.position(), self.in_row(shard, row, data_blocks).0));
        let known_parity =
            parity.iter().filter_map(move |(position, piece)| Some((*position, piece.get(row)?.0)));

        known_data.chain(known_parity)
    }

    /// Computes the wanted blocks of a data shard that are absent, as far as their rows have enough other blocks.
    /// Returns `None` if there is no memory.
    pub(crate) fn decode(
        &self,
        env: &mut dyn Env,
        coder: &mut Coder,
        shard: Shard,
        wanted: u32,
        data_blocks: u32,
        parity: &[(Position, PackedBlocks)],
    ) -> Option<PackedBlocks> {
        let code = coder.code();
        let needed = usize::from(code.data());
        let first = shard.first() as usize;

        let mut mask = 0u32;
        for block in blocks(shard.part_of(wanted & data_blocks & !self.mask)) {
            if self.known_in_row(code, block - first, data_blocks, parity).count() >= needed {
                mask |= 1 << block;
            }
        }
        if mask == 0 {
            return Some(PackedBlocks::default());
        }

        let mut data = alloc_buffer(env, mask.count_ones() as usize * BLOCK_BYTES)?;
        let mut crcs = BlockCrcs::default();
        let (targets, _) = data.as_mut_slice()?.as_chunks_mut::<BLOCK_BYTES>();
        for (target, block) in targets.iter_mut().zip(blocks(mask)) {
            let mut sources = [(Position(0), &[][..]); WIDTH_MAX];
            let known = self.known_in_row(code, block - first, data_blocks, parity);
            for (slot, source) in sources.iter_mut().zip(known) {
                *slot = source;
            }

            coder.decode(sources.get(..needed)?, shard.position(), target).ok()?;
            crcs.push(block_crc(target));
        }
        Some(PackedBlocks { mask, data: Some(data), crcs })
    }
}

/// One coder for each code that a core has met. There are only 28 codes.
#[derive(Default)]
pub(crate) struct Coders(std::collections::BTreeMap<Code, Coder>);

impl Coders {
    pub(crate) fn of(&mut self, code: Code) -> &mut Coder {
        self.0.entry(code).or_insert_with(|| Coder::new(code))
    }
}

/// A bad block of a shard, and the checksum that it should have.
#[derive(Clone, Copy)]
pub(crate) struct BadBlock {
    pub(crate) shard: Shard,
    pub(crate) row: usize,
    pub(crate) crc: u32,
}

impl BadBlock {
    /// The block's number in the shard.
    pub(crate) fn block(&self) -> usize {
        self.shard.first() as usize + self.row
    }
}

/// The blocks of an object that a read of its shards has found so far.
#[derive(Clone, Default)]
pub(crate) struct Decoded {
    pub(crate) object: ObjectId,
    pub(crate) stripe: Stripe,
    /// The blocks that were asked for.
    pub(crate) wanted: u32,
    /// The wanted blocks that have data, as far as they were found, and perhaps others.
    pub(crate) blocks: BlockMap,
    /// Some disk failed a read, which may succeed a moment later.
    pub(crate) had_io_error: bool,
    /// Some shard had a bad block.
    pub(crate) has_bad_shard: bool,
    /// The shards of some row contradict each other. More than N have this version then, so it must not be rolled back.
    pub(crate) is_disputed: bool,
    /// The bad blocks of known checksum that no other holder of the position has supplied.
    pub(crate) bad: Vec<BadBlock>,
}

impl Decoded {
    /// The start of a read, with no block found yet.
    #[inline]
    pub(crate) fn new(object: ObjectId, stripe: Stripe, wanted: u32) -> Self {
        Self { object, stripe, wanted, ..Self::default() }
    }

    pub(crate) fn marks(&self) -> Marks {
        self.stripe.marks.unwrap_or_default()
    }

    /// Wanted blocks whose rows have too few good shards.
    pub(crate) fn unfound(&self) -> u32 {
        self.wanted & self.marks().data & !self.blocks.mask()
    }

    /// The blocks that are marked as lost, or would have to be.
    pub(crate) fn lost_or_unfound(&self) -> u32 {
        self.marks().lost | self.unfound()
    }

    /// Fails unless all wanted blocks were found.
    pub(crate) fn require_complete(self) -> Result<Self, StoreError> {
        if self.unfound() == 0 { Ok(self) } else { Err(StoreError::Corrupt) }
    }

    /// Computes every shard of the whole object, by position. Returns `None` if there is no memory.
    pub(crate) fn encode_all(&self, env: &mut dyn Env, coder: &Coder) -> Option<Vec<PackedBlocks>> {
        self.blocks.encode(env, coder, ALL_BLOCKS, self.marks().data)
    }

    fn presence(&self) -> Presence {
        engine_store::ShardState { stripe: self.stripe, shard: None }.presence()
    }

    /// The wanted blocks that are not holes, with `LOST_BLOCK_CRC` for those that are lost or unfound.
    pub(crate) fn to_object(&self, env: &mut dyn Env) -> Result<ObjectData, StoreError> {
        let piece = self.blocks.pack(env, self.wanted & self.marks().present()).ok_or(StoreError::Busy)?;

        let lost = self.lost_or_unfound();
        let crcs = blocks(piece.mask)
            .zip(piece.crcs.as_slice())
            .map(|(block, crc)| if (lost >> block) & 1 == 1 { LOST_BLOCK_CRC } else { *crc })
            .collect();
        Ok(ObjectData { presence: self.presence(), mask: piece.mask, data: piece.data, crcs })
    }

    pub(crate) fn into_read(self, env: &mut dyn Env) -> Result<ReadData, StoreError> {
        if self.wanted & self.marks().lost != 0 {
            return Err(StoreError::Lost);
        }

        let Some(PackedBlocks { data: Some(data), crcs, .. }) = self.blocks.pack(env, self.wanted) else {
            return Err(StoreError::Busy);
        };
        Ok(ReadData { data, crcs, presence: self.presence(), resolved: ResolvedAt::Start })
    }
}
