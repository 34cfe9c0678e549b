//! The records of what is wrong with images. They have keys of their own.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/lost/POOL/INDEX` | [`LostBlocks`], while the PG has any | the node of its primary |
//! | `/stalled/IMAGE/JOB` | [`Stall`], while that [`Job`] cannot continue | the node that leads the metadata |

use super::layers::{Lineage, Snapshot, key_of};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::{ImageId, Layer, PgId, PoolId};

/// Prefix of [`LostBlocks`] keys.
pub const LOST: &str = "/lost/";
/// Prefix of [`Stall`] keys.
pub const STALLED: &str = "/stalled/";
/// Objects that one PG's record lists.
pub const LOST_LISTED_MAX: usize = 32;
/// Layers in [`LostObject::covers`]. Without rollbacks the lowest says it all.
pub const COVERS_MAX: usize = 4;

/// Prefix of a pool's [`LostBlocks`] keys.
pub fn lost_of(pool: PoolId) -> String {
    format!("{LOST}{:010}/", pool.0)
}

/// Key of a PG's lost blocks.
pub fn lost_key(pg: PgId) -> String {
    format!("{}{:08}", lost_of(pg.pool), pg.index)
}

/// The PG that such a key names.
pub fn parse_lost_key(key: &str) -> Option<PgId> {
    super::map::key::parse_pg_below(LOST, key)
}

/// The blocks of a PG of which no copy is good.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LostBlocks {
    /// The objects that have them, in order.
    pub objects: Vec<LostObject>,
    /// Further objects have some. A deep scrub finds those again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// In a coded pool, some of the objects have no version with enough shards: they wait for a disk, or for a person's consent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undecided: bool,
}

/// An object with lost blocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostObject {
    /// Its image.
    pub image: ImageId,
    /// Its layer.
    pub layer: Layer,
    /// Its position in the image.
    pub index: u64,
    /// The lost blocks, as a mask.
    pub blocks: u32,
    /// The lowest layers above it in which some of them were written again, and which.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub covers: Vec<(Layer, u32)>,
}

impl LostObject {
    /// The lost blocks that a snapshot or the head reads.
    pub fn read_by(&self, view: &Lineage) -> u32 {
        let covers = self.covers.iter().filter(|(layer, _)| view.has(*layer));
        let blocks = if view.has(self.layer) { self.blocks } else { 0 };
        covers.fold(blocks, |blocks, (_, covered)| blocks & !covered)
    }

    /// Whether it belongs to a snapshot's own image, and the snapshot reads some of its lost blocks.
    pub fn spoils(&self, snapshot: &Snapshot) -> bool {
        self.image == snapshot.image && self.read_by(&snapshot.lineage) != 0
    }
}

/// What the leader does for an image in the background.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Job {
    /// It copies what a clone inherits.
    Flatten,
    /// It erases what lies past the end of an image that was made smaller.
    Shrink,
    /// It checks that the command which imports the image still runs.
    Import,
}

impl Job {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Flatten, Self::Shrink, Self::Import];

    /// Its name in keys, logs and `drystone tasks`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Flatten => "flatten",
            Self::Shrink => "shrink",
            Self::Import => "import",
        }
    }

    /// Key of its [`Stall`].
    pub fn stall_key(self, image: ImageId) -> String {
        format!("{}/{}", key_of(STALLED, image), self.name())
    }

    /// What such a key names.
    pub fn parse_stall_key(key: &str) -> Option<(ImageId, Self)> {
        let (image, name) = key.strip_prefix(STALLED)?.split_once('/')?;
        Some((image.parse().ok()?, Self::ALL.into_iter().find(|job| job.name() == name)?))
    }
}

/// Why a job cannot continue. The leader keeps trying.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum Stall {
    /// A slice that it has to write to has reached `backfillfull`.
    Full,
    /// All is copied but for objects with inherited blocks that are lost.
    Lost {
        /// Where the first of them begins.
        offset: u64,
        /// How many there are.
        objects: u64,
    },
    /// The command that did the work has ended without finishing it.
    CutOff,
    /// Anything else.
    Failed {
        /// The error, for people.
        error: String,
    },
}
