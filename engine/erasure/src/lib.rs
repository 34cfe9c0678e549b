//! Reed-Solomon codes on ISA-L: encoding, decoding, and the sums by which a scrub compares shards. Nothing here allocates but
//! [`Coder::new`].
//!
//! The matrix is part of the disk format, so it is built here and not by the library: parity p has the coefficient
//! `(N ^ j) / ((N + p) ^ j)` for data position j, in GF(2^8) modulo 0x11d, where `^` is XOR. That is a Cauchy matrix, so any N
//! shards decode; its columns are scaled so that the first parity is the XOR of the data.

mod isal;
#[cfg(test)]
mod tests;
mod xor;

use isal::{ShapeMismatch, Tables, gf_inv, gf_mul};
use thiserror::Error;
use wire::shard::{Code, DATA_SHARDS, PARITY_SHARDS, Position};

const DATA_MAX: usize = *DATA_SHARDS.end() as usize;
const PARITY_MAX: usize = *PARITY_SHARDS.end() as usize;
/// Decoding tables that a coder keeps: enough for all lost shards of two objects in turn.
const DECODINGS_MAX: usize = 2 * PARITY_MAX;
/// The bits that a position takes in the key of a cached decoding.
const POSITION_BITS: u32 = 4;

/// Bytes of a block's sum.
pub const SUM_BYTES: usize = 64;
/// Pieces of that size in a block.
const PIECES: usize = wire::BLOCK_BYTES / SUM_BYTES;

/// A call that does not fit the code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Error {
    #[error("too few or too many shards for the code, or shards of different lengths")]
    Shape,
    #[error("a position is given twice, or is not in the code")]
    Position,
}

/// What the sums of one row say.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The sums obey the code, or are too few to disagree.
    Agree,
    /// The sums agree once this position is left out.
    Wrong(Position),
    /// The sums disagree, and no single shard can be blamed.
    Unclear,
}

/// Encodes and decodes for one code.
#[derive(Debug)]
pub struct Coder {
    code: Code,
    encoding: Tables<DATA_MAX, PARITY_MAX>,
    /// The most recently computed decodings, oldest first.
    decodings: Vec<CachedDecoding>,
}

#[derive(Debug)]
struct CachedDecoding {
    key: u64,
    tables: Tables<DATA_MAX, 1>,
}

/// How much of data position `data` is in the shard at `position`.
fn coefficient(code: Code, Position(position): Position, data: usize) -> u8 {
    if position < code.data() {
        return u8::from(usize::from(position) == data);
    }
    gf_mul(code.data() ^ data as u8, gf_inv(position ^ data as u8))
}

impl Coder {
    pub fn new(code: Code) -> Self {
        let columns = usize::from(code.data());
        let mut matrix = Vec::new();
        for position in code.data()..code.width() {
            for column in 0..columns {
                matrix.push(coefficient(code, Position(position), column));
            }
        }

        Self { code, encoding: Tables::new(columns, &matrix), decodings: Vec::with_capacity(DECODINGS_MAX) }
    }

    pub fn code(&self) -> Code {
        self.code
    }

    /// Overwrites K parity buffers from N data buffers, all of one length.
    #[inline]
    pub fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<(), Error> {
        self.encoding.apply(data.iter().copied(), parity).map_err(|ShapeMismatch| Error::Shape)
    }

    /// Overwrites `out` with the shard at `wanted`, data or parity, from N distinct others. Of more than N sources the first N
    /// are used.
    pub fn decode(
        &mut self,
        sources: &[(Position, &[u8])],
        wanted: Position,
        out: &mut [u8],
    ) -> Result<(), Error> {
        let sources = sources.get(..self.code.data().into()).ok_or(Error::Shape)?;
        let key = self.decoding_key(sources, wanted).ok_or(Error::Position)?;

        let index = match self.decodings.iter().position(|cached| cached.key == key) {
            Some(index) => index,
            None => {
                let tables = self.decoding_tables(sources, wanted).ok_or(Error::Position)?;
                if self.decodings.len() == DECODINGS_MAX {
                    self.decodings.remove(0);
                }
                self.decodings.push(CachedDecoding { key, tables });
                self.decodings.len() - 1
            }
        };

        let buffers = sources.iter().map(|(_, bytes)| *bytes);
        self.decodings[index].tables.apply(buffers, &mut [out]).map_err(|ShapeMismatch| Error::Shape)
    }

    /// Packs the wanted position and those of the sources into one number. Returns `None` if one of them is not in the code.
    fn decoding_key(&self, sources: &[(Position, &[u8])], wanted: Position) -> Option<u64> {
        self.code.shard(wanted)?;

        let mut key = u64::from(wanted.0);
        for (position, _) in sources {
            self.code.shard(*position)?;
            key = (key << POSITION_BITS) | u64::from(position.0);
        }
        Some(key)
    }

    /// The wanted shard's row of the matrix, times the inverse of the sources' rows. Returns `None` if a position occurs twice.
    fn decoding_tables(
        &self,
        sources: &[(Position, &[u8])],
        wanted: Position,
    ) -> Option<Tables<DATA_MAX, 1>> {
        let size = sources.len();
        let mut matrix = [0; DATA_MAX * DATA_MAX];
        for (row, (position, _)) in sources.iter().enumerate() {
            for column in 0..size {
                matrix[row * size + column] = coefficient(self.code, *position, column);
            }
        }
        let inverse = isal::invert(matrix, size)?;

        let mut product = [0; DATA_MAX];
        for (row, cells) in inverse.chunks_exact(size).take(size).enumerate() {
            let factor = coefficient(self.code, wanted, row);
            for (sum, cell) in product.iter_mut().zip(cells) {
                *sum ^= gf_mul(factor, *cell);
            }
        }
        Some(Tables::new(size, &product[..size]))
    }

    /// Judges the sums of one row, by distinct positions. It takes N + 1 to see a wrong shard, and N + 2 to name it.
    pub fn check(&mut self, sums: &[(Position, [u8; SUM_BYTES])]) -> Verdict {
        if self.agree(sums, None) {
            return Verdict::Agree;
        }

        // Among only N + 1 sums, the rest agree whichever is left out, so all are suspects.
        let mut suspects =
            sums.iter().map(|(position, _)| *position).filter(|&suspect| self.agree(sums, Some(suspect)));
        match (suspects.next(), suspects.next()) {
            (Some(wrong), None) => Verdict::Wrong(wrong),
            _ => Verdict::Unclear,
        }
    }

    /// `check` for the blocks of a row themselves.
    pub fn check_blocks<'a>(&mut self, row: impl Iterator<Item = (Position, &'a [u8])>) -> Verdict {
        let weights = Weights::new(0);
        let sums: Vec<_> = row.map(|(position, block)| (position, weights.sum(block))).collect();
        self.check(&sums)
    }

    /// Whether the first N sums decode to all the others.
    fn agree(&mut self, sums: &[(Position, [u8; SUM_BYTES])], without: Option<Position>) -> bool {
        let mut sums = sums.iter().filter(|(position, _)| Some(*position) != without);
        let mut sources = [(Position(0), &[][..]); DATA_MAX];
        for (source, (position, sum)) in sources.iter_mut().zip(sums.by_ref().take(self.code.data().into())) {
            *source = (*position, sum);
        }

        let mut expected = [0; SUM_BYTES];
        sums.all(|(position, sum)| {
            self.decode(&sources, *position, &mut expected).is_ok() && expected == *sum
        })
    }
}

/// The weights of one scrub. The sums of a row's blocks obey the code as the blocks do, so wrong parity shows without moving data.
#[derive(Clone, Debug)]
pub struct Weights(Tables<PIECES, 1>);

impl Weights {
    /// A seed gives the same weights on every node and in every version. They are distinct and not zero, so that one wrong piece or
    /// two swapped ones always show; nor is their sum zero, so that a wrong pattern that fills the block does.
    pub fn new(seed: u64) -> Self {
        // Knuth's 64-bit linear congruential generator, whose high bits are the good ones.
        const LCG_MULTIPLIER: u64 = 6364136223846793005;
        const LCG_INCREMENT: u64 = 1442695040888963407;

        // A partial Fisher-Yates shuffle of the field's non-zero elements.
        let mut weights: [u8; 255] = std::array::from_fn(|index| index as u8 + 1);
        let mut state = seed;
        for index in 0..PIECES {
            state = state.wrapping_mul(LCG_MULTIPLIER).wrapping_add(LCG_INCREMENT);
            let offset = (state >> 32) as usize % (weights.len() - index);
            weights.swap(index, index + offset);
        }

        let total = weights[..PIECES].iter().fold(0, |sum, weight| sum ^ weight);
        if total == 0 {
            weights.swap(0, PIECES);
        }
        Self(Tables::new(PIECES, &weights[..PIECES]))
    }

    /// The weighted sum of a block's 64 pieces. A shorter block counts as filled up with zeroes; of a longer one only the first
    /// 4096 bytes count.
    pub fn sum(&self, block: &[u8]) -> [u8; SUM_BYTES] {
        let Some(block) = block.first_chunk::<{ wire::BLOCK_BYTES }>() else {
            let mut whole = [0; wire::BLOCK_BYTES];
            whole[..block.len()].copy_from_slice(block);
            return self.sum(&whole);
        };

        let mut sum = [0; SUM_BYTES];
        let (pieces, _) = block.as_chunks::<SUM_BYTES>();
        let result = self.0.apply(pieces.iter().map(|piece| &piece[..]), &mut [&mut sum]);
        debug_assert!(result.is_ok(), "a block has as many pieces as there are weights");
        sum
    }
}
