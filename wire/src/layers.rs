//! What clients and nodes say about snapshots and clones, in fields of the header that clients' frames had left at zero.

use crate::{Header, ImageId, Layer, ObjectId, PoolId, SliceId};

/// The answer `Status::Inherited`. The other blocks of a read are in its payload; without one they are zeroes. With `FLAG_PART`
/// they lie back to back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Referral {
    /// The inherited blocks.
    pub blocks: u32,
    /// Where to ask for them; its layer is the snapshot.
    pub parent: ObjectId,
}

/// What a client asks about all objects of an image in a PG. The answer is pairs of numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// Pairs of a `SpaceKey` and a number of blocks.
    Space,
    /// Pairs of an object's index and two masks: in the upper half the blocks that the image itself has written or zeroed, in the
    /// lower half those of them that hold data.
    Blocks {
        /// As of this snapshot; `None`: now.
        snapshot: Option<Layer>,
        /// Only those that differ from this snapshot.
        since: Option<Layer>,
    },
}

/// What blocks are counted as. Each stored block has exactly one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceKey {
    /// Only this snapshot reads them.
    Snapshot(Layer),
    /// Only the image as it is now reads them.
    Head,
    /// Several snapshots read them, or a snapshot and the image.
    Shared,
    /// Nobody reads them: they are being freed.
    Garbage,
}

impl SpaceKey {
    const HEAD: u64 = 0;
    const SHARED: u64 = 1;
    const GARBAGE: u64 = 2;
    const FIRST_SNAPSHOT: u64 = 3;

    /// The key's number on the wire.
    pub fn encode(self) -> u64 {
        match self {
            Self::Head => Self::HEAD,
            Self::Shared => Self::SHARED,
            Self::Garbage => Self::GARBAGE,
            Self::Snapshot(layer) => Self::FIRST_SNAPSHOT + u64::from(layer.0),
        }
    }

    /// The inverse of `encode`.
    pub fn decode(key: u64) -> Self {
        match key {
            Self::HEAD => Self::Head,
            Self::SHARED => Self::Shared,
            Self::GARBAGE => Self::Garbage,
            _ => Self::Snapshot(Layer((key - Self::FIRST_SNAPSHOT) as u32)),
        }
    }
}

/// Which of the changes that a member was sent have ended, as a `SubSeal` says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// Those before the last seal that said either, or before the member's promise.
    Earlier = 1,
    /// All changes so far.
    All = 2,
}

impl Header {
    /// A seal that lets a member answer reads of images as they are now.
    pub fn with_ended(self, ended: Option<Ended>) -> Self {
        Self { block: ended.map_or(0, |ended| ended as u32), ..self }
    }

    /// Which changes have ended, by a `SubSeal`. A seal without this is for snapshots only.
    pub fn ended(&self) -> Option<Ended> {
        [Ended::Earlier, Ended::All].into_iter().find(|ended| *ended as u32 == self.block)
    }

    /// A read of an image for a member. Changes with origins `above` one and `up_to` another are the client's own: each has been
    /// answered as done, or does not overlap the read.
    pub fn with_own_changes(mut self, above: u64, up_to: u64) -> Self {
        self.argument = above;
        self.version.counter = up_to;
        self
    }

    /// The bounds `above` and `up_to` of `with_own_changes`.
    pub fn own_changes(&self) -> (u64, u64) {
        (self.argument, self.version.counter)
    }

    /// A request for a snapshot, and one for what differs from another. Each travels in a half of `primary`, plus one.
    pub fn with_snapshots(mut self, snapshot: Option<Layer>, since: Option<Layer>) -> Self {
        let half = |layer: Option<Layer>| layer.map_or(0, |layer| u64::from(layer.0.saturating_add(1)));
        self.primary = SliceId(half(snapshot) | half(since) << 32);
        self
    }

    /// Whether a client's request has a `snapshot` or a `since`.
    #[inline]
    pub fn names_snapshots(&self) -> bool {
        self.primary != SliceId(0)
    }

    /// The snapshot that a client's request is for.
    pub fn snapshot(&self) -> Option<Layer> {
        (self.primary.0 as u32).checked_sub(1).map(Layer)
    }

    /// The snapshot that a client's request compares with.
    pub fn since(&self) -> Option<Layer> {
        ((self.primary.0 >> 32) as u32).checked_sub(1).map(Layer)
    }

    /// Sets the `question` of a client's `List`.
    pub fn with_question(self, question: Question) -> Self {
        match question {
            Question::Space => Self { blocks: 0, ..self },
            Question::Blocks { snapshot, since } => {
                Self { blocks: 1, ..self.with_snapshots(snapshot, since) }
            }
        }
    }

    /// What a client's `List` asks.
    pub fn question(&self) -> Question {
        match self.blocks {
            0 => Question::Space,
            _ => Question::Blocks { snapshot: self.snapshot(), since: self.since() },
        }
    }

    /// An answer to a `List` about a volume whose names have a pool of their own. The client asks that pool, too.
    pub fn with_names_pool(self, pool: Option<PoolId>) -> Self {
        Self { slice: SliceId(pool.unwrap_or_default().0.into()), ..self }
    }

    /// The pool of `with_names_pool`.
    pub fn names_pool(&self) -> Option<PoolId> {
        (self.slice != SliceId(0)).then_some(PoolId(self.slice.0 as u32))
    }

    /// An answer that refers to the parent. It keeps its `written_blocks`.
    pub fn with_referral(mut self, Referral { blocks, parent }: Referral) -> Self {
        self.argument = u64::from(blocks) << 32 | u64::from(self.argument as u32);
        self.slice = SliceId(parent.image.0);
        self.primary = SliceId(parent.pool.0.into());
        self
    }

    /// The referral in an answer with `Status::Inherited`.
    pub fn referral(&self) -> Referral {
        let parent =
            ObjectId { pool: PoolId(self.primary.0 as u32), image: ImageId(self.slice.0), ..self.object };
        Referral { blocks: (self.argument >> 32) as u32, parent }
    }
}

/// The runs of neighbouring blocks in a mask: the first block of each, and its mask.
pub fn runs(mut mask: u32) -> impl Iterator<Item = (u32, u32)> {
    std::iter::from_fn(move || {
        // Adding the lowest bit carries through the lowest run, and so clears exactly that run.
        let lowest_bit = mask.isolate_lowest_one();
        let run = mask & !mask.wrapping_add(lowest_bit);
        mask &= !run;
        (run != 0).then(|| (run.trailing_zeros(), run))
    })
}

/// The blocks of a mask.
pub fn blocks(mask: u32) -> impl Iterator<Item = usize> {
    runs(mask).flat_map(|(first, run)| first as usize..(first + run.count_ones()) as usize)
}

/// One object of a stack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Level {
    /// Its layer.
    pub layer: Layer,
    /// Blocks that hide those of lower layers.
    pub present: u32,
    /// Those of them that take space. The others are *whiteouts*, which read as zeroes.
    pub data: u32,
}
