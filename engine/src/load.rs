//! What clients have asked of a core since the control core last took the counts: in all, and by image.
//!
//! Nothing is counted until somebody asks. Each take empties the table, which then holds the first `IMAGES_COUNTED_MAX` images
//! that are used. A busy image is among those, as it is used so often; the others count only in the total.

use crate::hash::Table;
use crate::metrics::OpClass;
use wire::{BLOCK_BYTES, ImageId};

/// Images that one core counts apart between two takes. Each costs about 400 bytes.
pub const IMAGES_COUNTED_MAX: usize = 2048;
/// Classes of durations: those of `client::Work`, which is what readers make of them.
const CLASSES: usize = 20;
/// The longest duration of the first class, in nanoseconds; each class ends at twice the one before.
const FIRST_CLASS_NS: u64 = 32_000;

/// Operations of one kind that have succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Their bytes.
    pub bytes: u64,
    /// How long they took together, from arrival to answer.
    pub total_ns: u64,
    /// How many of them took how long.
    pub classes: [u64; CLASSES],
}

impl Counts {
    #[inline]
    fn count(&mut self, bytes: u64, took_ns: u64, class: usize) {
        self.bytes = self.bytes.wrapping_add(bytes);
        self.total_ns = self.total_ns.wrapping_add(took_ns);
        if let Some(count) = self.classes.get_mut(class) {
            *count = count.wrapping_add(1);
        }
    }

    fn add(&mut self, other: &Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.total_ns = self.total_ns.saturating_add(other.total_ns);
        for (own, other) in self.classes.iter_mut().zip(other.classes) {
            *own = own.saturating_add(other);
        }
    }
}

/// Reads and writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// Reads.
    pub reads: Counts,
    /// Writes; and discards, which have no bytes.
    pub writes: Counts,
}

impl Load {
    /// Adds another one.
    pub fn add(&mut self, other: &Self) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
    }

    /// Operations of both kinds.
    pub fn operations(&self) -> u64 {
        self.reads.classes.iter().chain(&self.writes.classes).sum()
    }

    /// Bytes of both kinds.
    pub fn bytes(&self) -> u64 {
        self.reads.bytes.saturating_add(self.writes.bytes)
    }

    #[inline]
    fn of(&mut self, op: OpClass) -> &mut Counts {
        if op == OpClass::Read { &mut self.reads } else { &mut self.writes }
    }
}

/// One take of a core.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CoreLoad {
    /// The load of all images.
    pub total: Load,
    /// The load of each of at most `IMAGES_COUNTED_MAX` images.
    pub images: Vec<(ImageId, Load)>,
}

pub(crate) struct LoadMeter {
    load: CoreLoad,
    /// Places in `load.images`.
    places: Table<ImageId, usize>,
}

impl LoadMeter {
    pub(crate) fn new() -> Self {
        Self {
            load: CoreLoad { total: Load::default(), images: Vec::with_capacity(IMAGES_COUNTED_MAX) },
            places: Table::with_capacity_and_hasher(IMAGES_COUNTED_MAX, Default::default()),
        }
    }

    /// Counts an operation. The blocks of a read that are `referred` to the parent come again, and count in the total then.
    #[inline]
    pub(crate) fn count(&mut self, image: ImageId, op: OpClass, bytes: u64, took_ns: u64, referred: u32) {
        let class = (u64::BITS - (took_ns.saturating_sub(1) / FIRST_CLASS_NS).leading_zeros()) as usize;
        let class = class.min(CLASSES - 1);
        let bytes = if matches!(op, OpClass::Read | OpClass::Write) { bytes } else { 0 };

        if referred == 0 {
            self.load.total.of(op).count(bytes, took_ns, class);
        } else {
            let referred_bytes = u64::from(referred.count_ones()) * BLOCK_BYTES as u64;
            if bytes > referred_bytes {
                self.load.total.of(op).count(bytes - referred_bytes, took_ns, class);
            }
        }

        let images = &mut self.load.images;
        let place = self.places.get(&image).copied().unwrap_or(images.len());
        if place == images.len() && place < IMAGES_COUNTED_MAX {
            self.places.insert(image, place);
            images.push((image, Load::default()));
        }
        if let Some((_, load)) = images.get_mut(place) {
            load.of(op).count(bytes, took_ns, class);
        }
    }

    /// Returns the load since the last take, and starts again. The tables keep their memory.
    pub(crate) fn take(&mut self) -> CoreLoad {
        let taken = self.load.clone();
        self.load.total = Load::default();
        self.load.images.clear();
        self.places.clear();
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn among_ten_thousand_images_a_busy_one_is_counted_exactly_in_bounded_memory() {
        let mut meter = LoadMeter::new();
        let busy = ImageId(20_000);
        let room = (meter.load.images.capacity(), meter.places.capacity());
        for _ in 0..2 {
            for image in 0..10_000 {
                meter.count(ImageId(image), OpClass::Read, 4096, 1, 0);
                if image % 100 == 99 {
                    meter.count(busy, OpClass::Write, 8192, 1, 0);
                }
            }
            let CoreLoad { total, images } = meter.take();
            assert_eq!((total.operations(), images.len()), (10_100, IMAGES_COUNTED_MAX));
            let (_, load) = images.iter().find(|(image, _)| *image == busy).unwrap();
            assert_eq!((load.operations(), load.writes.bytes), (100, 819_200));
        }
        assert_eq!((meter.load.images.capacity(), meter.places.capacity()), room);
    }

    #[test]
    fn discards_have_no_bytes_and_referred_reads_count_once() {
        let mut meter = LoadMeter::new();
        meter.count(ImageId(1), OpClass::Zero, 4096, 32_000, 0);
        meter.count(ImageId(1), OpClass::Delete, 4096, 32_001, 0);
        meter.count(ImageId(1), OpClass::Read, 4096, 5, 0b1);
        meter.count(ImageId(2), OpClass::Read, 4096, u64::MAX, 0);
        let CoreLoad { total, images } = meter.take();
        assert_eq!((total.writes.bytes, &total.writes.classes[..3]), (0, &[1, 1, 0][..]));
        assert_eq!((total.reads.bytes, total.reads.classes[CLASSES - 1]), (4096, 1));
        assert_eq!(images[0].1.reads.bytes, 4096);
    }
}
