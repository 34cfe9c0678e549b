//! The bytes of a disk, in a form that is small enough to keep for every moment of a year.

use wire::BLOCK_BYTES;

pub const BLOCK: usize = BLOCK_BYTES;

/// What a block is filled with. Each written block gets a new one, and a hole has 0.
pub type Stamp = u64;

/// The stamp of a disk's first block. Nothing overwrites it, so any copy tells whose it is, whatever it is called.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Serial(pub Stamp);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contents {
    pub blocks: Vec<Stamp>,
}

impl Contents {
    /// Demands that each block is one that some write has made. `what` names the bytes for the message.
    pub fn of(bytes: &[u8], what: &str) -> Self {
        let mut blocks = Vec::new();
        for (index, block) in bytes.chunks(BLOCK).enumerate() {
            let stamp = Stamp::from_le_bytes(*block.first_chunk().unwrap());
            assert!(block == bytes_of(&[stamp]), "block {index} of {what} has bytes that nobody has written");
            blocks.push(stamp);
        }
        Self { blocks }
    }

    pub fn serial(&self) -> Serial {
        Serial(self.blocks[0])
    }

    #[track_caller]
    pub fn assert_is(&self, wanted: &Self, what: &str) {
        assert_eq!(self.blocks.len(), wanted.blocks.len(), "{what} has another number of blocks");
        for (index, (found, wanted)) in self.blocks.iter().zip(&wanted.blocks).enumerate() {
            assert_eq!(found, wanted, "block {index} of {what} is that of another write");
        }
    }
}

pub fn bytes_of(blocks: &[Stamp]) -> Vec<u8> {
    let filled = blocks.iter().map(|stamp| stamp.to_le_bytes().repeat(BLOCK / size_of::<Stamp>()));
    Vec::from_iter(filled).concat()
}
