//! Where file systems and stores may have lost data without an error to show for it.
//!
//! What a given-up PG held reads as zeroes, and so does what a stream had to skip. Written zeroes often take no space either, so an
//! unstored block is lost only where the volume's [`Ledger`] *suspects* it. Addresses are never used twice, and nothing more is
//! written to suspect ones, so later data is never taken for lost.
//!
//! The transaction that accepts a loss enters it in [`VolumeLosses`]. Each leader copies it into the ledger in its image, where it
//! follows clones and streams, and outlasts the metadata. Readers go by both. Only the ledger knows what a stream has brought, so
//! where it may be lost itself, all earlier addresses are suspect. So they are after a loss that only the [`LossIndex`] still lists.

mod known;

pub use known::{KnownLosses, LOSS_INDEX, LossIndex};

use super::files::{DATA_AT, VOLUME_BYTES};
use super::map::{PG_STRIPE_OBJECTS, pg_of};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use wire::{BLOCK_BYTES, ImageId, OBJECT_BYTES, ObjectId, PoolId};

/// Key of the [`VolumeLosses`].
pub const VOLUME_LOSSES: &str = "/losses/volumes";
/// The ledger is one object, so that it is written whole or not at all.
pub const LEDGER_BYTES: usize = OBJECT_BYTES;
/// It is a volume's last object, since a stream knows only at its end what it has skipped.
pub const LEDGER_AT: u64 = VOLUME_BYTES - LEDGER_BYTES as u64;

/// Beyond this many skipped ranges, the nearest ones are joined.
const SKIPPED_MAX: usize = 1024;
/// `Ledger::unknown_below` until a leader has settled it.
const UNSETTLED: u64 = VOLUME_BYTES;
const STRIPE_BYTES: u64 = PG_STRIPE_OBJECTS * OBJECT_BYTES as u64;

/// Placement groups of one pool that were given up together.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loss {
    pub pool: PoolId,
    /// The pool's count at the time, so that a later split changes nothing.
    pub pg_count: u32,
    pub pgs: BTreeSet<u32>,
    /// Tells two losses of the same PGs apart: the sum of their epochs, and of the revision of a pending restore.
    pub epochs: u64,
    /// The images that had only their names in this pool.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub names_of: BTreeSet<ImageId>,
    /// The images that had only their data in this pool.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub data_of: BTreeSet<ImageId>,
}

/// A checksum that tells losses apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LossId(pub u32);

impl Loss {
    /// The result is stored, so the function must not change.
    pub fn id(&self) -> LossId {
        let mut bytes = self.epochs.to_le_bytes().to_vec();
        bytes.extend(self.pool.0.to_le_bytes());
        bytes.extend(self.pgs.iter().flat_map(|pg| pg.to_le_bytes()));
        LossId(wire::block_crc(&bytes))
    }

    /// Whether any of these addresses of an image lay in these PGs.
    fn hits(&self, image: ImageId, addresses: &Range<u64>) -> bool {
        let start = addresses.start.max(if self.data_of.contains(&image) { DATA_AT } else { 0 });
        let end = addresses.end.min(if self.names_of.contains(&image) { DATA_AT } else { VOLUME_BYTES });

        let is_given_up = |stripe: u64| {
            let object = ObjectId { pool: self.pool, image, index: stripe * PG_STRIPE_OBJECTS };
            self.pgs.contains(&pg_of(object, self.pg_count).index)
        };
        start < end && (start / STRIPE_BYTES..end.div_ceil(STRIPE_BYTES)).any(is_given_up)
    }
}

/// A loss, and the volumes that it may have hit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcceptedLoss {
    pub loss: Loss,
    /// For each volume, the images in that pool whose data it reads: its own, and its ancestors'.
    pub volumes: BTreeMap<ImageId, Vec<ImageId>>,
}

/// What is known of the damage in a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeVerdict {
    /// It has not passed a check since a loss.
    Unchecked,
    /// Its last check has found this many damaged files or objects.
    Damaged(u64),
    /// All damage is in versions that were replaced and are locked. Nobody can do more, so `status` does not warn of it.
    Retained {
        /// The digest of the blocks without a good copy that the check has accounted for.
        bad_blocks: Option<u32>,
    },
}

/// What the metadata knows about the losses of all volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeLosses {
    /// The oldest comes first. They stay for the sake of earlier snapshots, whose ledgers lack them.
    pub accepted: Vec<AcceptedLoss>,
    pub verdicts: BTreeMap<ImageId, VolumeVerdict>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct LedgerEntry {
    loss: Loss,
    /// The image whose number placed the data.
    image: ImageId,
    /// The first address that was given out after the loss. Until a leader has settled that, all are suspect.
    below: Option<u64>,
    /// The ledger lay in these PGs too, and nobody knows what it said.
    #[serde(default)]
    took_ledger: bool,
}

impl LedgerEntry {
    fn end(&self) -> u64 {
        self.below.unwrap_or(LEDGER_AT)
    }

    fn hits(&self, addresses: &Range<u64>) -> bool {
        self.loss.hits(self.image, &(addresses.start..addresses.end.min(self.end())))
    }

    fn suspects(&self, addresses: &Range<u64>) -> bool {
        if self.took_ledger { addresses.start < self.end() } else { self.hits(addresses) }
    }
}

/// The suspect addresses of one volume. It is stored as JSON, followed by zeroes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    entries: Vec<LedgerEntry>,
    /// What the streams that made this copy could not read, in order and without overlap.
    skipped: Vec<Range<u64>>,
    /// What was recorded of lower addresses is gone, so all of them are suspect.
    unknown_below: u64,
    /// The losses without a description that `unknown_below` stands for, each with the volume that it has hit.
    undescribed: BTreeSet<(ImageId, LossId)>,
}

impl Ledger {
    /// Stands in for a ledger that cannot be read.
    pub fn unknown() -> Self {
        Self { unknown_below: UNSETTLED, ..Self::default() }
    }

    /// Reads the object at [`LEDGER_AT`]. In an undamaged volume it was never written.
    pub fn decode(bytes: &[u8]) -> Self {
        if bytes.chunks(BLOCK_BYTES).all(|block| [0; BLOCK_BYTES].starts_with(block)) {
            return Self::default();
        }

        let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        serde_json::from_slice(text).unwrap_or_else(|_| Self::unknown())
    }

    /// Returns whole blocks. A ledger that does not fit becomes one that suspects all addresses up to its last.
    pub fn encode(&self) -> Vec<u8> {
        match serde_json::to_vec(self) {
            Ok(mut bytes) if bytes.len() < LEDGER_BYTES => {
                bytes.resize((bytes.len() + 1).next_multiple_of(BLOCK_BYTES), 0);
                bytes
            }
            _ => {
                let ends = self.entries.iter().map(|entry| entry.below.unwrap_or(UNSETTLED));
                let ends = ends.chain(self.skipped.last().map(|range| range.end));
                Self { unknown_below: ends.fold(self.unknown_below, u64::max), ..Self::default() }.encode()
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the losses of a volume that so far only the metadata has.
    #[must_use]
    pub fn with_losses(self, losses: &KnownLosses, volume: ImageId) -> Self {
        let known = self.entries.len();
        let mut ledger = self.with_later_losses(losses, volume);
        for entry in ledger.entries.iter_mut().skip(known) {
            entry.took_ledger = entry.loss.hits(entry.image, &(LEDGER_AT..VOLUME_BYTES));
        }
        ledger
    }

    /// The same for a ledger that was read before those losses, and so cannot have suffered from them.
    #[must_use]
    pub fn with_later_losses(mut self, losses: &KnownLosses, volume: ImageId) -> Self {
        for AcceptedLoss { loss, volumes } in losses.accepted() {
            for &image in volumes.get(&volume).into_iter().flatten() {
                self.add_entry(LedgerEntry { loss: loss.clone(), image, below: None, took_ledger: false });
            }
        }

        for id in losses.undescribed(volume) {
            let has_entry = self.entries.iter().any(|entry| entry.image == volume && entry.loss.id() == id);
            if !has_entry && self.undescribed.insert((volume, id)) {
                self.unknown_below = UNSETTLED;
            }
        }
        self
    }

    /// Adds what only another ledger of the same volume has.
    pub fn absorb(&mut self, other: Self) {
        other.entries.into_iter().for_each(|entry| self.add_entry(entry));
        self.add_skipped(other.skipped.into_iter());
        self.undescribed.extend(other.undescribed);
        self.unknown_below = self.unknown_below.max(other.unknown_below);
    }

    fn add_entry(&mut self, new: LedgerEntry) {
        if !self.entries.iter().any(|entry| entry.image == new.image && entry.loss == new.loss) {
            self.entries.push(new);
        }
    }

    /// Whether a leader has taken note of every loss.
    pub fn is_settled(&self) -> bool {
        self.unknown_below != UNSETTLED && self.entries.iter().all(|entry| entry.below.is_some())
    }

    /// Records that all data from now on goes to this address or later ones.
    pub fn settle(&mut self, next_address: u64) {
        for entry in &mut self.entries {
            entry.below.get_or_insert(next_address);
        }
        if self.unknown_below == UNSETTLED {
            self.unknown_below = next_address;
        }
    }

    /// Whether any of these addresses is lost unless it is stored.
    pub fn suspects(&self, addresses: &Range<u64>) -> bool {
        let next = self.skipped.partition_point(|range| range.end <= addresses.start);
        let was_skipped = self.skipped.get(next).is_some_and(|range| range.start < addresses.end);
        was_skipped
            || addresses.start < self.unknown_below
            || self.entries.iter().any(|entry| entry.suspects(addresses))
    }

    /// Whether any of these addresses lay in a given-up PG, so that what is stored there may come from an older copy.
    pub fn may_be_stale(&self, addresses: &Range<u64>) -> bool {
        self.entries.iter().any(|entry| entry.hits(addresses))
    }

    pub fn skipped(&self) -> impl Iterator<Item = Range<u64>> {
        self.skipped.iter().cloned()
    }

    pub fn add_skipped(&mut self, ranges: impl Iterator<Item = Range<u64>>) {
        self.skipped.extend(ranges);
        self.skipped.sort_unstable_by_key(|range| range.start);
        self.join_skipped(0);

        let mut gap = BLOCK_BYTES as u64;
        while self.skipped.len() > SKIPPED_MAX {
            self.join_skipped(gap);
            gap = gap.saturating_mul(2);
        }
    }

    /// Forgets that these addresses were skipped, because a stream has brought them. Returns whether any was.
    pub fn remove_skipped(&mut self, addresses: &Range<u64>) -> bool {
        let first = self.skipped.partition_point(|range| range.end <= addresses.start);
        let end = self.skipped.partition_point(|range| range.start < addresses.end);
        if first >= end {
            return false;
        }

        let touched = self.skipped.drain(first..end);
        let rests = touched.flat_map(|range| [range.start..addresses.start, addresses.end..range.end]);
        let rests: Vec<Range<u64>> = rests.filter(|rest| !rest.is_empty()).collect();
        self.add_skipped(rests.into_iter());
        true
    }

    fn join_skipped(&mut self, gap_max: u64) {
        self.skipped.dedup_by(|next, previous| {
            let joins = next.start <= previous.end.saturating_add(gap_max);
            if joins {
                previous.end = previous.end.max(next.end);
            }
            joins
        });
    }
}
