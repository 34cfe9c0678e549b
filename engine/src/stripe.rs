//! The blocks of a coded object in memory, and their way into shards and back (`wire::shard`).

use engine_erasure::Coder;
use engine_store::{ObjectData, Presence, ReadData, ResolvedAt, StoreError};
use reactor::{Env, IoBuf};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::layers::blocks;
use wire::shard::{Code, Marks, Position, Shard, Stripe, WIDTH_MAX};
use wire::{BLOCK_BYTES, BlockCrcs, ObjectId, block_crc};

pub(crate) static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The blocks of a mask, back to back.
#[derive(Clone, Default)]
pub(crate) struct Piece {
    pub(crate) mask: u32,
    pub(crate) data: Option<IoBuf>,
    pub(crate) crcs: BlockCrcs,
}

impl Piece {
    fn place_of(&self, block: usize) -> usize {
        (self.mask & ((1 << block) - 1)).count_ones() as usize
    }

    /// A block and its checksum.
    pub(crate) fn get(&self, block: usize) -> Option<(&[u8], u32)> {
        let at = (self.mask >> block & 1 == 1).then(|| self.place_of(block))?;
        let bytes = self.data.as_ref()?.as_slice().get(at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES)?;
        Some((bytes, *self.crcs.as_slice().get(at)?))
    }

    /// The same piece, in which the blocks of `lost` fail their checksums whoever reads them.
    pub(crate) fn with_lost(self, env: &mut dyn Env, lost: u32) -> Option<Self> {
        let mask = self.mask;
        let mut all = Blocks::default();
        let zeroes = all.pack(env, mask & lost)?;
        all.add(self);
        all.add(Self { crcs: blocks(zeroes.mask).map(|_| LOST_BLOCK_CRC).collect(), ..zeroes });
        all.pack(env, mask)
    }

    /// Whether it is as long as its mask says, and has its checksums.
    pub(crate) fn is_sound(&self) -> bool {
        let bytes = self.data.as_ref().map_or(&[][..], IoBuf::as_slice);
        bytes.len() == self.mask.count_ones() as usize * BLOCK_BYTES && self.crcs.matches(bytes)
    }
}

/// Work that clients wait for must not stall when the arena is exhausted. What it takes is bounded by their operations.
pub(crate) fn buffer(env: &mut dyn Env, len: usize) -> Option<IoBuf> {
    env.alloc(len).or_else(|_| IoBuf::heap(len)).ok()
}

/// Blocks under their numbers. Of two pieces with one block, the later counts.
#[derive(Clone, Default)]
pub(crate) struct Blocks {
    mask: u32,
    pieces: Vec<Piece>,
}

impl Blocks {
    pub(crate) fn mask(&self) -> u32 {
        self.mask
    }

    pub(crate) fn add(&mut self, piece: Piece) {
        self.mask |= piece.mask;
        self.pieces.extend((piece.mask != 0).then_some(piece));
    }

    /// A block and its checksum; zeroes unless it is here.
    fn get(&self, block: usize) -> (&[u8], u32) {
        self.pieces.iter().rev().find_map(|piece| piece.get(block)).unwrap_or((&ZEROES, ZERO_BLOCK_CRC))
    }

    /// The block of a data shard in a row, as the code sees it: zeroes unless it is among those with `data`.
    fn in_row(&self, shard: Shard, row: usize, data: u32) -> (&[u8], u32) {
        match 1 << row << shard.first() & shard.run() & data {
            0 => (&ZEROES, ZERO_BLOCK_CRC),
            block => self.get(block.trailing_zeros() as usize),
        }
    }

    /// Some blocks in one buffer; without a copy where they lie side by side. `None`: there is no memory.
    pub(crate) fn pack(&self, env: &mut dyn Env, mask: u32) -> Option<Piece> {
        if mask == 0 {
            return Some(Piece::default());
        }
        let (first, count) = (mask.trailing_zeros() as usize, mask.count_ones() as usize);
        let span = u32::MAX >> mask.leading_zeros() >> first << first;
        let last = self.pieces.iter().rfind(|piece| piece.mask & mask != 0);
        if let Some(piece) = last.filter(|piece| piece.mask & span == mask) {
            let at = piece.place_of(first);
            let data = piece.data.as_ref()?.slice(at * BLOCK_BYTES, count * BLOCK_BYTES);
            return Some(Piece { mask, data: Some(data), crcs: piece.crcs.range(at, count) });
        }
        let mut data = buffer(env, count * BLOCK_BYTES)?;
        let copy = |(place, block): (&mut [u8], usize)| {
            let (bytes, crc) = self.get(block);
            place.copy_from_slice(bytes);
            crc
        };
        let crcs = data.as_mut_slice()?.chunks_exact_mut(BLOCK_BYTES).zip(blocks(mask)).map(copy).collect();
        Some(Piece { mask, data: Some(data), crcs })
    }

    /// What each shard gets when some blocks have changed, by position. `data` are those that the object has data in afterwards.
    /// With `parity`, all of them that share a row with a changed one have to be here.
    pub(crate) fn cut(
        &self,
        env: &mut dyn Env,
        coder: &Coder,
        [changed, data]: [u32; 2],
        parity: bool,
    ) -> Option<Vec<Piece>> {
        let code = coder.code();
        let mut pieces = Vec::with_capacity(code.width().into());
        for shard in code.data_shards() {
            pieces.push(self.pack(env, shard.part_of(changed & data))?);
        }
        let rows = code.rows_of(changed) & code.rows_of(data);
        if rows == 0 || !parity {
            return Some(pieces);
        }
        let (sources, sinks) = (usize::from(code.data()), usize::from(code.parity()));
        for _ in 0..sinks {
            let data = buffer(env, rows.count_ones() as usize * BLOCK_BYTES)?;
            pieces.push(Piece { mask: rows, data: Some(data), crcs: BlockCrcs::default() });
        }
        let parities = pieces.get_mut(sources..)?;
        for (at, row) in blocks(rows).enumerate() {
            let mut from: [&[u8]; WIDTH_MAX] = Default::default();
            // The first parity is XOR, and so is its checksum but for a constant: the member's store thus checks the encoding.
            let mut first_crc = if sources.is_multiple_of(2) { ZERO_BLOCK_CRC } else { 0 };
            for (from, shard) in from.iter_mut().zip(code.data_shards()) {
                let (bytes, crc) = self.in_row(shard, row, data);
                (*from, first_crc) = (bytes, first_crc ^ crc);
            }
            let mut to: [&mut [u8]; WIDTH_MAX] = Default::default();
            for (to, piece) in to.iter_mut().zip(parities.iter_mut()) {
                *to =
                    piece.data.as_mut()?.as_mut_slice()?.get_mut(at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES)?;
            }
            coder.encode(from.get(..sources)?, to.get_mut(..sinks)?).ok()?;
            for (nth, piece) in parities.iter_mut().enumerate() {
                let bytes = piece.data.as_ref()?.as_slice().get(at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES)?;
                piece.crcs.push(if nth == 0 { first_crc } else { block_crc(bytes) });
            }
        }
        Some(pieces)
    }

    /// Those blocks of a data shard in `wanted` that are not here and can be computed from the others and from `parity`.
    pub(crate) fn decode(
        &self,
        env: &mut dyn Env,
        coder: &mut Coder,
        shard: Shard,
        [wanted, data]: [u32; 2],
        parity: &[(Position, Piece)],
    ) -> Option<Piece> {
        let (code, absent) = (coder.code(), data & !self.mask);
        let sources_of = |block: usize| {
            let row = block - shard.first() as usize;
            let is_known = move |other: &Shard| 1 << row << other.first() & other.run() & absent == 0;
            let known = code.data_shards().filter(is_known);
            let parity =
                parity.iter().filter_map(move |(position, piece)| Some((*position, piece.get(row)?.0)));
            known.map(move |other| (other.position(), self.in_row(other, row, data).0)).chain(parity)
        };
        let needed = usize::from(code.data());
        let possible =
            blocks(shard.part_of(wanted & absent)).filter(|block| sources_of(*block).count() >= needed);
        let mask = possible.fold(0u32, |mask, block| mask | 1 << block);
        if mask == 0 {
            return Some(Piece::default());
        }
        let (mut out, mut crcs) =
            (buffer(env, mask.count_ones() as usize * BLOCK_BYTES)?, BlockCrcs::default());
        for (place, block) in out.as_mut_slice()?.chunks_exact_mut(BLOCK_BYTES).zip(blocks(mask)) {
            let mut sources = [(Position(0), &[][..]); WIDTH_MAX];
            sources.iter_mut().zip(sources_of(block)).for_each(|(to, source)| *to = source);
            coder.decode(sources.get(..needed)?, shard.position(), place).ok()?;
            crcs.push(block_crc(place));
        }
        Some(Piece { mask, data: Some(out), crcs })
    }
}

/// One coder for each code that a core has met: there are 28.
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
    /// Its number in the shard.
    pub(crate) fn block(&self) -> usize {
        self.shard.first() as usize + self.row
    }
}

/// What was found of an object.
#[derive(Clone, Default)]
pub(crate) struct Decoded {
    pub(crate) object: ObjectId,
    pub(crate) stripe: Stripe,
    /// The blocks that were asked for.
    pub(crate) wanted: u32,
    /// Those of them that have data, as far as they were found, and perhaps others.
    pub(crate) blocks: Blocks,
    /// Some disk did not read what it was asked for: it may do so a moment later.
    pub(crate) unread: bool,
    /// Some shard had a bad block.
    pub(crate) has_bad_shard: bool,
    /// Those of known checksum that no other holder of the position has supplied.
    pub(crate) bad: Vec<BadBlock>,
}

impl Decoded {
    pub(crate) fn marks(&self) -> Marks {
        self.stripe.marks.unwrap_or_default()
    }

    /// Wanted blocks whose rows have too few good shards.
    pub(crate) fn unfound(&self) -> u32 {
        self.wanted & self.marks().data & !self.blocks.mask()
    }

    /// Itself, if all was found.
    pub(crate) fn complete(self) -> Result<Self, StoreError> {
        if self.unfound() == 0 { Ok(self) } else { Err(StoreError::Corrupt) }
    }

    fn presence(&self) -> Presence {
        engine_store::Held { stripe: self.stripe, shard: None }.presence()
    }

    /// The wanted blocks that are no holes, with `LOST_BLOCK_CRC` for those that are lost or unfound.
    pub(crate) fn to_object(&self, env: &mut dyn Env) -> Result<ObjectData, StoreError> {
        let lost = self.marks().lost | self.unfound();
        let Piece { mask, data, crcs } =
            self.blocks.pack(env, self.wanted & self.marks().present()).ok_or(StoreError::Busy)?;
        let mark = |(block, crc): (usize, &u32)| if lost >> block & 1 == 1 { LOST_BLOCK_CRC } else { *crc };
        let crcs = blocks(mask).zip(crcs.as_slice()).map(mark).collect();
        Ok(ObjectData { presence: self.presence(), mask, data, crcs })
    }

    pub(crate) fn into_read(self, env: &mut dyn Env) -> Result<ReadData, StoreError> {
        if self.wanted & self.marks().lost != 0 {
            return Err(StoreError::Lost);
        }
        let Some(Piece { data: Some(data), crcs, .. }) = self.blocks.pack(env, self.wanted) else {
            return Err(StoreError::Busy);
        };
        Ok(ReadData { data, crcs, presence: self.presence(), resolved: ResolvedAt::Start })
    }
}
