//! How an object of an erasure-coded pool is cut into shards. `docs/operate/erasure.md` tells the same to people.
//!
//! Each data *position* holds one run of the object's blocks, under their own numbers. *Row* j is block j of every run; a block
//! without data counts as zeroes. Each parity position holds one block for each row that has data, under the row's number.
//!
//! A mask is of the object's blocks, of rows, or of a shard's own blocks; each function says which.

use crate::{BlockCrcs, Epoch, OBJECT_BLOCKS, Version};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use thiserror::Error;

/// How many data shards a code may have. More would save no space: an object has 32 blocks.
pub const DATA_SHARDS: RangeInclusive<u8> = 2..=8;
/// How many parity shards it may have.
pub const PARITY_SHARDS: RangeInclusive<u8> = 1..=4;
/// Shards of the widest code.
pub const WIDTH_MAX: usize = 12;

/// Why two numbers are not a code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum CodeError {
    /// N is out of range.
    #[error("a code has 2 to 8 data shards, not {0}")]
    Data(u8),
    /// K is out of range.
    #[error("a code has 1 to 4 parity shards, not {0}")]
    Parity(u8),
}

/// N data shards and K parity shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "Unchecked")]
pub struct Code {
    data: u8,
    parity: u8,
}

#[derive(Deserialize, JsonSchema)]
struct Unchecked {
    data: u8,
    parity: u8,
}

impl TryFrom<Unchecked> for Code {
    type Error = CodeError;

    fn try_from(code: Unchecked) -> Result<Self, CodeError> {
        Self::new(code.data, code.parity)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// Which shard of each object a member holds: the data shards first.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(transparent)]
pub struct Position(pub u8);

impl Code {
    /// The code N+K, if both numbers are in range.
    pub fn new(data: u8, parity: u8) -> Result<Self, CodeError> {
        if !DATA_SHARDS.contains(&data) {
            return Err(CodeError::Data(data));
        }
        if !PARITY_SHARDS.contains(&parity) {
            return Err(CodeError::Parity(parity));
        }
        Ok(Self { data, parity })
    }

    /// N: this many shards give the object back.
    pub fn data(self) -> u8 {
        self.data
    }

    /// K: this many shards may be lost.
    pub fn parity(self) -> u8 {
        self.parity
    }

    /// N + K: the number of all shards.
    pub fn width(self) -> u8 {
        self.data + self.parity
    }

    /// Blocks in the longest run, and so in a parity shard of a full object.
    pub fn rows(self) -> u32 {
        (OBJECT_BLOCKS as u32).div_ceil(self.data.into())
    }

    /// The shard at a position, if the code has it.
    pub fn shard(self, position: Position) -> Option<Shard> {
        (position.0 < self.width()).then_some(Shard { code: self, position })
    }

    /// All shards, the data shards first.
    pub fn shards(self) -> impl Iterator<Item = Shard> + Clone {
        (0..self.width()).map(move |position| Shard { code: self, position: Position(position) })
    }

    /// The data shards.
    pub fn data_shards(self) -> impl Iterator<Item = Shard> + Clone {
        self.shards().take(self.data.into())
    }

    /// The rows that some of the object's blocks lie in.
    pub fn rows_of(self, blocks: u32) -> u32 {
        self.data_shards().fold(0, |rows, shard| rows | (blocks & shard.run()) >> shard.first())
    }

    /// The object's blocks that lie in some rows.
    pub fn blocks_in(self, rows: u32) -> u32 {
        self.data_shards().fold(0, |blocks, shard| blocks | rows << shard.first() & shard.run())
    }

    /// The first block of a data position; the longer runs come first.
    fn start(self, position: u8) -> u32 {
        let position = u32::from(position);
        let short_run_blocks = OBJECT_BLOCKS as u32 / u32::from(self.data);
        let long_runs = OBJECT_BLOCKS as u32 % u32::from(self.data);
        position * short_run_blocks + position.min(long_runs)
    }
}

/// One position of a code.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Shard {
    code: Code,
    position: Position,
}

impl Shard {
    const DATA_SHIFT: u32 = 8;
    const PARITY_SHIFT: u32 = 4;
    const POSITION_MASK: u8 = (1 << Self::PARITY_SHIFT) - 1;

    /// Its code.
    pub fn code(self) -> Code {
        self.code
    }

    /// Its position.
    pub fn position(self) -> Position {
        self.position
    }

    /// Whether it holds parity.
    pub fn is_parity(self) -> bool {
        self.position.0 >= self.code.data
    }

    /// The number under which it holds its block of row 0.
    pub fn first(self) -> u32 {
        if self.is_parity() { 0 } else { self.code.start(self.position.0) }
    }

    /// The object's blocks that are its own: none for parity.
    pub fn run(self) -> u32 {
        if self.is_parity() {
            return 0;
        }
        ((1u64 << self.code.start(self.position.0 + 1)) - (1u64 << self.first())) as u32
    }

    /// Its own blocks that depend on some of the object's. Given all that have data, these are what it stores.
    pub fn part_of(self, blocks: u32) -> u32 {
        if self.is_parity() { self.code.rows_of(blocks) } else { blocks & self.run() }
    }

    /// N, K and position in 12 bits, never 0: on disk and on the wire.
    pub fn to_bits(self) -> u16 {
        u16::from(self.code.data) << Self::DATA_SHIFT
            | u16::from(self.code.parity) << Self::PARITY_SHIFT
            | u16::from(self.position.0)
    }

    /// The inverse of `to_bits`; `None` if no code has such a shard.
    pub fn from_bits(bits: u16) -> Option<Self> {
        let data = (bits >> Self::DATA_SHIFT) as u8;
        let parity = bits as u8 >> Self::PARITY_SHIFT;
        let position = Position(bits as u8 & Self::POSITION_MASK);
        Code::new(data, parity).ok()?.shard(position)
    }
}

/// What each block of the **whole** object is. Every shard knows that. The masks are disjoint; the other blocks are holes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Marks {
    /// Blocks that their data shard stores. Only these enter the parity.
    pub data: u32,
    /// Blocks that read as zeroes and hide lower layers.
    pub whiteouts: u32,
    /// Blocks whose content is lost: reading them fails.
    pub lost: u32,
}

impl Marks {
    /// Blocks that are not holes.
    pub fn present(self) -> u32 {
        self.data | self.whiteouts | self.lost
    }

    /// The marks after `blocks` have become holes.
    pub fn without(self, blocks: u32) -> Self {
        Self { data: self.data & !blocks, whiteouts: self.whiteouts & !blocks, lost: self.lost & !blocks }
    }

    /// The marks after those of `new` have been laid over them.
    pub fn under(self, new: Self) -> Self {
        let Self { data, whiteouts, lost } = self.without(new.present());
        Self { data: data | new.data, whiteouts: whiteouts | new.whiteouts, lost: lost | new.lost }
    }

    /// Two bits for each block, in two words: data is (1, 0), a whiteout (0, 1), a lost block (1, 1).
    pub fn to_words(self) -> [u32; 2] {
        [self.data | self.lost, self.whiteouts | self.lost]
    }

    /// The inverse of `to_words`.
    pub fn from_words([first, second]: [u32; 2]) -> Self {
        Self { data: first & !second, whiteouts: second & !first, lost: first & second }
    }
}

/// One state of a coded object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stripe {
    /// Zero where nothing is known of the object.
    pub version: Version,
    /// `None` for a tombstone, or nothing.
    pub marks: Option<Marks>,
}

impl Stripe {
    /// Words that it takes on the wire.
    pub const WORDS: usize = 7;

    /// The version, then 1 and the marks, or three zeroes.
    pub fn to_words(self) -> [u32; Self::WORDS] {
        let [epoch_low, epoch_high, counter_low, counter_high] = words_of(self.version);
        let [first, second] = self.marks.unwrap_or_default().to_words();
        [epoch_low, epoch_high, counter_low, counter_high, self.marks.is_some().into(), first, second]
    }

    /// The inverse of `to_words`.
    pub fn from_words([version @ .., is_live, first, second]: [u32; Self::WORDS]) -> Self {
        Self {
            version: version_of(version),
            marks: (is_live != 0).then(|| Marks::from_words([first, second])),
        }
    }
}

fn words_of(Version { epoch, counter }: Version) -> [u32; 4] {
    [epoch.0 as u32, (epoch.0 >> 32) as u32, counter as u32, (counter >> 32) as u32]
}

fn version_of([epoch_low, epoch_high, counter_low, counter_high]: [u32; 4]) -> Version {
    let join = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
    Version { epoch: Epoch(join(epoch_low, epoch_high)), counter: join(counter_low, counter_high) }
}

/// How a change of a shard stands to the state that it is made of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Base {
    /// It changes this version (zero: an object of which nothing is known), which the member must have.
    Changes(Version),
    /// It brings the whole shard. The member keeps this version beside it, or else its stable one.
    Keeps(Version),
}

/// What a member needs to know of a change beside its blocks. It follows their checksums in a `SubShard` frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardNote {
    /// Which shard the member is to hold.
    pub shard: Shard,
    /// What the change is made of.
    pub base: Base,
    /// The whole object afterwards; `None`: a tombstone.
    pub marks: Option<Marks>,
    /// The object's blocks that differ from the base.
    pub changed: u32,
    /// All members in sync have this version: the member keeps no other.
    pub is_stable: bool,
}

impl ShardNote {
    /// Words that it takes on the wire.
    pub const WORDS: usize = 8;
    const KEEPS: u32 = 1 << 16;
    const LIVE: u32 = 1 << 17;
    const STABLE: u32 = 1 << 18;

    /// A frame's checksum area: the blocks' checksums, then this note.
    pub fn after(self, crcs: impl Iterator<Item = u32>) -> BlockCrcs {
        let (Base::Changes(base) | Base::Keeps(base)) = self.base;
        let flag = |flag: u32, is_set: bool| if is_set { flag } else { 0 };
        let head = u32::from(self.shard.to_bits())
            | flag(Self::KEEPS, self.base == Base::Keeps(base))
            | flag(Self::LIVE, self.marks.is_some())
            | flag(Self::STABLE, self.is_stable);
        let marks = self.marks.unwrap_or_default().to_words();
        crcs.chain([head, self.changed]).chain(marks).chain(words_of(base)).collect()
    }

    /// Splits a frame's checksum area into the blocks' checksums and the note.
    pub fn split(area: &[u32]) -> Option<(&[u32], Self)> {
        let (crcs, &[head, changed, first, second, base @ ..]) =
            area.split_last_chunk::<{ Self::WORDS }>()?;
        let base = version_of(base);
        let note = Self {
            shard: Shard::from_bits(head as u16)?,
            base: if head & Self::KEEPS == 0 { Base::Changes(base) } else { Base::Keeps(base) },
            marks: (head & Self::LIVE != 0).then(|| Marks::from_words([first, second])),
            changed,
            is_stable: head & Self::STABLE != 0,
        };
        Some((crcs, note))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes() -> impl Iterator<Item = Code> {
        DATA_SHARDS.flat_map(|data| PARITY_SHARDS.map(move |parity| Code::new(data, parity).unwrap()))
    }

    #[test]
    fn runs_cover_an_object_once_and_rows_lead_back_to_blocks() {
        for code in codes() {
            assert_eq!(code.shards().map(|shard| u64::from(shard.run())).sum::<u64>(), u64::from(u32::MAX));
            assert_eq!(code.rows_of(u32::MAX).count_ones(), code.rows());
            for block in 0..32 {
                let row = code.rows_of(1 << block);
                assert_eq!((row.count_ones(), code.blocks_in(row) >> block & 1), (1, 1));
                assert_eq!(code.rows_of(code.blocks_in(row)), row);
            }
        }
        let runs = |data| {
            Code::new(data, 1).unwrap().data_shards().map(|s| s.run().count_ones()).collect::<Vec<_>>()
        };
        assert_eq!((runs(3), runs(6)), (vec![11, 11, 10], vec![6, 6, 5, 5, 5, 5]));
    }

    #[test]
    fn what_is_encoded_comes_back() {
        let version = Version { epoch: Epoch(7 << 32 | 1), counter: 9 << 32 | 2 };
        let marks = Some(Marks { data: 0b0011, whiteouts: 0b0100, lost: 0b1000 });
        for shard in codes().flat_map(Code::shards) {
            for (base, marks, is_stable) in
                [(Base::Changes(version), marks, false), (Base::Keeps(version), None, true)]
            {
                let note = ShardNote { shard, base, marks, changed: 5, is_stable };
                assert_eq!(
                    ShardNote::split(note.after([3, 4].into_iter()).as_slice()),
                    Some((&[3, 4][..], note))
                );
                assert_eq!(
                    Stripe::from_words(Stripe { version, marks }.to_words()),
                    Stripe { version, marks }
                );
            }
        }
        assert_eq!([0, 0x213, 0x110, 0x950].map(Shard::from_bits), [None; 4]);
    }
}
