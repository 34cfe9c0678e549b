//! Injected damage of a disk's contents, kept apart from the pristine contents.

use super::{Cell, Data, IntMap, SimDisk};
use crate::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use wire::BLOCK_BYTES;

/// What a read of a damaged block sees, until the block is written again.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Overlay {
    /// An I/O error: a latent sector error.
    Unreadable,
    /// Other bytes than were written.
    Content(Data),
}

impl Overlay {
    fn of(damage: Damage, data: &[u8], rng: &mut Stream) -> Self {
        match damage {
            Damage::Unreadable => Self::Unreadable,
            Damage::Zeroed => Self::Content(None),
            Damage::BitRot => {
                let mut bytes = data.to_vec();
                for _ in 0..rng.between(1, 5) {
                    let bit = rng.below(BLOCK_BYTES as u64 * 8) as usize;
                    if let Some(byte) = bytes.get_mut(bit / 8) {
                        *byte ^= 1 << (bit % 8);
                    }
                }
                Self::Content(Some(Rc::from(bytes)))
            }
            Damage::ZeroedSector => {
                let mut bytes = data.to_vec();
                let sector = rng.below(BLOCK_BYTES as u64 / 512) as usize;
                if let Some(sector) = bytes.chunks_mut(512).nth(sector) {
                    sector.fill(0);
                }
                Self::Content(Some(Rc::from(bytes)))
            }
        }
    }
}

/// The damaged blocks of a disk, and how each of them reads.
#[derive(Clone, PartialEq, Eq)]
pub struct DamageSet(BTreeMap<u64, Overlay>);

/// Damage to data at rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// Reads of the block fail.
    Unreadable,
    /// A few bits have flipped.
    BitRot,
    /// A 512-byte sector of the block reads as zeroes.
    ZeroedSector,
    /// All of it does.
    Zeroed,
}

/// Damage done by a write. The device reports success.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteFault {
    /// The block never reaches the medium.
    Lost,
    /// The block lands on this one instead.
    Misdirected {
        /// The victim's block number.
        to: u64,
    },
}

/// Tells the blocks that a fault may hit.
pub type Mark = fn(&[u8]) -> bool;

/// What a disk held at some moment, as a copy made with `dd` does.
#[derive(Clone)]
pub struct Contents(IntMap<Cell>);

impl SimDisk {
    /// A copy of everything on the disk now.
    pub fn contents(&self) -> Contents {
        Contents(self.visible.clone())
    }

    /// Everything on the disk becomes what it was, durable and undamaged. Nothing may be in flight: the
    /// host is without power.
    pub fn put_back(&mut self, contents: &Contents) {
        self.visible = contents.0.clone();
        self.durable = contents.0.clone();
        self.pending.clear();
        self.overlays.clear();
    }

    /// An empty disk of the same kind takes this one's place. Nothing may be in flight.
    pub fn exchange_for_empty(&mut self) {
        self.put_back(&Contents(IntMap::default()));
    }

    /// Damages a block at rest. False when nothing was ever written there.
    pub fn damage(&mut self, block: u64, damage: Damage) -> bool {
        let Some(data) = self.visible.get(&block).and_then(|cell| cell.data.clone()) else { return false };
        self.overlays.insert(block, Overlay::of(damage, &data, &mut self.rng));
        true
    }

    /// Damages any block, also one that was never written. It draws nothing from the disk's stream, so the run stays the same until
    /// the block is read.
    pub fn decay(&mut self, block: u64, damage: Damage) {
        let data = self.visible.get(&block).and_then(|cell| cell.data.as_deref());
        let overlay =
            Overlay::of(damage, data.unwrap_or(&[1; BLOCK_BYTES]), &mut Stream::new(block, "decay"));
        self.overlays.insert(block, overlay);
    }

    /// Lifts all damage at rest, and returns it.
    pub fn take_damage(&mut self) -> DamageSet {
        DamageSet(std::mem::take(&mut self.overlays))
    }

    /// Applies damage that was taken.
    pub fn apply_damage(&mut self, damage: &DamageSet) {
        self.overlays.extend(damage.0.clone());
    }

    /// Records from now on which blocks are read or changed.
    pub fn record_accesses(&mut self) {
        self.accessed = Some(BTreeSet::new());
    }

    /// Whether a recorded access would have met this damage.
    pub fn has_accessed(&self, damage: &DamageSet) -> bool {
        self.accessed.as_ref().is_some_and(|accessed| damage.0.keys().any(|block| accessed.contains(block)))
    }

    pub(super) fn note_access(&mut self, block: u64) {
        if let Some(accessed) = &mut self.accessed {
            accessed.insert(block);
        }
    }

    /// The block gets new contents.
    pub(super) fn lift_overlay(&mut self, block: u64) {
        self.note_access(block);
        self.overlays.remove(&block);
    }

    /// The next written block that has the mark suffers this.
    pub fn arm(&mut self, fault: WriteFault, mark: Mark) {
        self.armed = Some((fault, mark));
    }

    /// Whether a write fault waits for its write.
    pub fn is_armed(&self) -> bool {
        self.armed.is_some()
    }

    pub(super) fn misplace(&mut self, fault: WriteFault, block: u64, before: Data, data: Data) {
        self.overlays.insert(block, Overlay::Content(before));
        if let WriteFault::Misdirected { to } = fault
            && to != block
        {
            self.overlays.insert(to, Overlay::Content(data));
        }
    }

    /// Blocks that have the mark and have lain still for the last `age` block writes.
    pub fn resting_blocks(&self, mark: Mark, age: u64) -> Vec<u64> {
        let young = self.next_seq.saturating_sub(age);
        let mut blocks: Vec<u64> = self
            .visible
            .iter()
            .filter(|(_, cell)| cell.seq < young && cell.data.as_deref().is_some_and(mark))
            .map(|(block, _)| *block)
            .collect();
        blocks.sort_unstable();
        blocks
    }

    /// All written blocks that have lain still for the last `age` block writes, data or not.
    pub fn resting_blocks_of_any_kind(&self, age: u64) -> Vec<u64> {
        let young = self.next_seq.saturating_sub(age);
        let resting = self.visible.iter().filter(|(_, cell)| cell.seq < young && cell.data.is_some());
        let mut blocks: Vec<u64> = resting.map(|(block, _)| *block).collect();
        blocks.sort_unstable();
        blocks
    }

    /// Damaged blocks that have not been written since.
    pub fn damaged_blocks(&self) -> Vec<u64> {
        self.overlays.keys().copied().collect()
    }

    /// Unreadable blocks read again as what they are: the drive has been exchanged for a copy of itself.
    pub fn lift_unreadable(&mut self) {
        self.overlays.retain(|_, overlay| !matches!(overlay, Overlay::Unreadable));
    }

    /// The drive works again as it should. What lies on it stays as it is, damage included, and what hangs ends when it
    /// would have ended.
    pub fn repair(&mut self) {
        self.slow = (0, 1);
        (self.transient_error_ppm, self.read_error_ppm) = (0, 0);
        (self.hangs_until, self.gone) = (0, false);
        self.no_space_ppm = 0;
        self.delay_ns = 0;
        self.jitter_ns = 0;
    }

    /// Lifts every injected fault: damage at rest, armed faults, and how the drive works.
    pub fn heal(&mut self) {
        self.overlays.clear();
        self.armed = None;
        self.repair();
    }
}
