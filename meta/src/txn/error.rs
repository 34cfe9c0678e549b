//! Why a transaction is refused.

use super::{
    COPIES_MAX, NAME_BYTES_MAX, access, codes, counted, edit, files, join, layout, listed, plural, snapshots,
    some_of, split,
};
use crate::backup::txn::BackupRefusal;
use placement::{PlacementError, Unsupported};
use serde::{Deserialize, Deserializer, Serialize};
use thiserror::Error;
use wire::{NodeId, PgId, SECTOR_BYTES, Status};

/// Most existing names that [`AdminError::NotFound`] suggests.
pub(super) const KNOWN_LISTED_MAX: usize = 10;

/// The kind of thing that an error is about, such as `pool` or `image`.
type Noun = &'static str;

/// Deserialises one of the nouns that the refusal of an edit can have.
fn noun<'de, D: Deserializer<'de>>(from: D) -> Result<Noun, D::Error> {
    let text = String::deserialize(from)?;
    let nouns = ["image", "pool", "snapshot", files::NOUN, files::STORE_NOUN, edit::claim::NOUN];
    Ok(nouns.into_iter().find(|noun| *noun == text).unwrap_or("record"))
}

/// Why an administrator's request cannot be fulfilled. The variants that an edit can cause cross the wire.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum AdminError {
    #[error(
        "{0:?} is not a valid name: 1 to {NAME_BYTES_MAX} bytes, no '/', '@' or control characters, no spaces at its ends"
    )]
    Name(String),
    #[error("{kind} {name:?} exists already")]
    Exists {
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        name: String,
    },
    #[error("there is no {kind} {name:?}{}", hint(.known))]
    NotFound {
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        name: String,
        /// Some names of that kind that exist.
        known: Vec<String>,
    },
    #[error("{kind} {name:?} is being removed")]
    Removing {
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        name: String,
    },
    #[error("image {name:?} is being imported, or its import was cut off")]
    Importing { name: String },
    /// The pool cannot be placed on the nodes that are registered.
    #[error("{0}")]
    #[serde(skip)]
    Placement(#[from] PlacementError),
    #[error("cannot keep {0} copies: a pool has at most {COPIES_MAX}")]
    TooManyCopies(u8),
    #[error("min copies must be from 1 to the number of copies ({copies}), not {min_copies}")]
    MinCopies { copies: u8, min_copies: u8 },
    #[error("pool {name:?} still holds {} {first:?}: remove {} first", counted(*.count, "image,", "images, including"), plural(*.count, "it", "them"))]
    NotEmpty { name: String, count: usize, first: String },
    /// A node may be forgotten only when it is down.
    #[error("node {0} is up: stop it first (`drystone node drain` moves its copies while it works)")]
    StillUp(NodeId),
    /// The other nodes lack the failure domains for a drain.
    #[error("cannot drain node {node}: pool {pool} keeps its copies there: {why}")]
    #[serde(skip)]
    NoRoom { node: NodeId, pool: String, why: PlacementError },
    /// The other nodes lack the space for a drain.
    #[error(
        "cannot drain node {node}: a slice of node {other} would be about {percent} % full, past backfillfull"
    )]
    TooFull {
        node: NodeId,
        /// The node that would be fullest.
        other: NodeId,
        percent: u64,
    },
    /// Data would be lost.
    #[error(
        "{} {} no other complete copy that is up, or too few other shards. Images with parts there: {}. --accept-data-loss gives that up", listed(.pgs, "placement group", "placement groups"), plural(.pgs.len(), "has", "have"), some_of(.images))]
    #[serde(skip)]
    LastCopy { pgs: Vec<PgId>, images: Vec<String> },
    /// Restored metadata does not know yet where the copies are.
    #[error(
        "the metadata was restored, and not every disk has said what it holds, so this may be the last copy of something. Start \
         the missing nodes, or see `drystone meta confirm --without-missing --dry-run`"
    )]
    Unheard,
    #[error("image {name:?} cannot grow before the data past its end is erased: repeat the command")]
    Shrinking { name: String },
    #[error(
        "the thresholds must be 0 % < nearfull <= backfillfull <= full <= 100 %, not {nearfull_percent} %, \
         {backfillfull_percent} %, {full_percent} %"
    )]
    Thresholds { nearfull_percent: u8, backfillfull_percent: u8, full_percent: u8 },
    #[error(
        "an image's size must be a multiple of {SECTOR_BYTES} from {SECTOR_BYTES} to 2^62 bytes, not {0}"
    )]
    Size(u64),
    #[error("image {name:?} has {now} bytes; making it {wanted} bytes long cuts data off: say so explicitly")]
    Shrinks { name: String, now: u64, wanted: u64 },
    /// The caller's key lacks a right. The text begins with a verb.
    #[error("this key may not {0}")]
    Denied(String),
    /// A key or a pool has reached a quota, or a key its share of something.
    #[error("{0}")]
    OverQuota(String),
    /// A node lacks a feature.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// A node and a client do not understand each other.
    #[error("the request or its answer cannot be read: {0}")]
    Unreadable(String),
    /// A value in the store is not what it should be.
    #[error("the metadata under {0} cannot be read; see `drystone meta get`")]
    Damaged(String),
    /// The store did not answer.
    #[error("metadata store: {0}")]
    #[serde(skip)]
    Store(Status),
    /// A snapshot or clone stands in the way, or cannot be made.
    #[error(transparent)]
    Layers(#[from] snapshots::LayerError),
    /// A backup job or a standby does not allow it.
    #[error(transparent)]
    #[serde(skip)]
    Backup(#[from] BackupRefusal),
    /// A file system does not allow it.
    #[error(transparent)]
    Files(#[from] files::FilesRefusal),
    /// An erasure code cannot be had, or stands in the way.
    #[error(transparent)]
    #[serde(skip)]
    Code(#[from] codes::CodeRefusal),
    /// A pool cannot have that number of placement groups.
    #[error(transparent)]
    #[serde(skip)]
    Split(#[from] split::SplitRefusal),
    /// A host is not admitted.
    #[error(transparent)]
    #[serde(skip)]
    Join(#[from] join::JoinError),
    /// Keys, or who is let in, cannot be changed so.
    #[error(transparent)]
    #[serde(skip)]
    Access(#[from] access::AccessRefusal),
    /// Racks, classes or weights cannot be so.
    #[error(transparent)]
    #[serde(skip)]
    Layout(#[from] layout::LayoutRefusal),
}

impl AdminError {
    /// An [`AdminError::NotFound`] that suggests no other names.
    pub fn not_found(kind: &'static str, name: impl ToString) -> Self {
        Self::NotFound { kind, name: name.to_string(), known: Vec::new() }
    }
}

fn hint(known: &[String]) -> String {
    if known.is_empty() { String::new() } else { format!("; there is {}", known.join(", ")) }
}
