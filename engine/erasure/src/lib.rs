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

use isal::{Tables, gf_inv, gf_mul};
use thiserror::Error;
use wire::shard::{Code, DATA_SHARDS, PARITY_SHARDS, Position};

const DATA_MAX: usize = *DATA_SHARDS.end() as usize;
const PARITY_MAX: usize = *PARITY_SHARDS.end() as usize;
/// Decoding tables that a coder keeps: enough for all lost shards of two objects in turn.
const DECODINGS_MAX: usize = 2 * PARITY_MAX;

/// Bytes of a block's sum.
pub const SUM_BYTES: usize = 64;
/// Pieces of that size in a block.
const PIECES: usize = wire::BLOCK_BYTES / SUM_BYTES;

/// A call that does not fit the code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Error {
    /// The number of buffers or their lengths are wrong.
    #[error("too few or too many shards for the code, or shards of different lengths")]
    Shape,
    /// A position is wrong.
    #[error("a position is given twice, or is not in the code")]
    Position,
}

/// What the sums of one row say.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// They obey the code, or are too few to disagree.
    Agree,
    /// All others agree without this one.
    Wrong(Position),
    /// They disagree, and no single shard can be blamed.
    Unclear,
}

/// Encodes and decodes for one code.
#[derive(Debug)]
pub struct Coder {
    code: Code,
    encoding: Tables<DATA_MAX, PARITY_MAX>,
    /// By the wanted position and those of the sources, four bits each; the oldest first.
    decodings: Vec<(u64, Tables<DATA_MAX, 1>)>,
}

/// How much of data position `data` is in the shard at `position`.
fn coefficient(code: Code, Position(position): Position, data: usize) -> u8 {
    if position < code.data() {
        return u8::from(usize::from(position) == data);
    }
    gf_mul(code.data() ^ data as u8, gf_inv(position ^ data as u8))
}

impl Coder {
    /// A coder.
    pub fn new(code: Code) -> Self {
        let columns = usize::from(code.data());
        let matrix: Vec<u8> = (code.data()..code.width())
            .flat_map(|position| (0..columns).map(move |data| coefficient(code, Position(position), data)))
            .collect();
        Self { code, encoding: Tables::new(columns, &matrix), decodings: Vec::with_capacity(DECODINGS_MAX) }
    }

    /// Its code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Overwrites K parity buffers from N data buffers, all of one length.
    #[inline]
    pub fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<(), Error> {
        self.encoding.apply(data.iter().copied(), parity).then_some(()).ok_or(Error::Shape)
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
        let mut positions = [wanted].into_iter().chain(sources.iter().map(|source| source.0));
        let key = positions
            .try_fold(0, |key, position| self.code.shard(position).map(|_| key << 4 | u64::from(position.0)))
            .ok_or(Error::Position)?;
        let at = match self.decodings.iter().position(|known| known.0 == key) {
            Some(at) => at,
            None => {
                let tables = self.decoding(sources, wanted).ok_or(Error::Position)?;
                if self.decodings.len() == DECODINGS_MAX {
                    self.decodings.remove(0);
                }
                self.decodings.push((key, tables));
                self.decodings.len() - 1
            }
        };
        self.decodings[at]
            .1
            .apply(sources.iter().map(|source| source.1), &mut [out])
            .then_some(())
            .ok_or(Error::Shape)
    }

    /// The wanted shard's row of the matrix, times the inverse of the sources' rows. There is none if a position is there twice.
    fn decoding(&self, sources: &[(Position, &[u8])], wanted: Position) -> Option<Tables<DATA_MAX, 1>> {
        let size = sources.len();
        let mut rows = [0; DATA_MAX * DATA_MAX];
        for (at, cell) in rows[..size * size].iter_mut().enumerate() {
            *cell = coefficient(self.code, sources[at / size].0, at % size);
        }
        let inverse = isal::invert(rows, size)?;
        let mut row = [0; DATA_MAX];
        for (at, &cell) in inverse[..size * size].iter().enumerate() {
            row[at % size] ^= gf_mul(coefficient(self.code, wanted, at / size), cell);
        }
        Some(Tables::new(size, &row[..size]))
    }

    /// Judges the sums of one row, by distinct positions. It takes N + 1 to see a wrong shard, and N + 2 to name it.
    pub fn check(&mut self, sums: &[(Position, [u8; SUM_BYTES])]) -> Verdict {
        if self.agree(sums, None) {
            return Verdict::Agree;
        }
        // Among N + 1, leaving out any one will do.
        let mut suspects = sums.iter().map(|sum| sum.0).filter(|&suspect| self.agree(sums, Some(suspect)));
        match (suspects.next(), suspects.next()) {
            (Some(wrong), None) => Verdict::Wrong(wrong),
            _ => Verdict::Unclear,
        }
    }

    /// Whether the first N sums decode to all the others.
    fn agree(&mut self, sums: &[(Position, [u8; SUM_BYTES])], without: Option<Position>) -> bool {
        let mut sums = sums.iter().filter(|sum| Some(sum.0) != without);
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
    /// The same for the same seed on every node and in every version. They are distinct and not zero, so that one wrong piece or
    /// two swapped ones always show; nor is their sum zero, so that a wrong pattern that fills the block does.
    pub fn new(seed: u64) -> Self {
        let mut weights: [u8; 255] = std::array::from_fn(|at| at as u8 + 1);
        let mut state = seed;
        for at in 0..PIECES {
            // Knuth's 64-bit linear congruential generator; its high bits are the good ones.
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            weights.swap(at, at + (state >> 32) as usize % (255 - at));
        }
        if weights[..PIECES].iter().fold(0, |sum, weight| sum ^ weight) == 0 {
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
        let fits = self.0.apply(block.chunks_exact(SUM_BYTES), &mut [&mut sum]);
        debug_assert!(fits);
        sum
    }
}
