//! What is done with images: how much, and how long it takes.

use crate::part::IoKind;
use serde::{Deserialize, Serialize};
use wire::ImageId;

/// Classes of durations. The last one has all that take longer than the one before.
pub const CLASSES: usize = 20;
/// The longest duration of the first class, in nanoseconds; each class ends at twice the one before.
const FIRST_CLASS_NS: u64 = 32_000;

/// Operations of one kind that have ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Work {
    /// How many, failed ones included.
    pub operations: u64,
    /// How many have failed.
    pub failed: u64,
    /// Their bytes.
    pub bytes: u64,
    /// How long they took together, from being accepted to their end.
    pub total_ns: u64,
    /// How many of them took how long: see `class_end_ns`.
    pub classes: [u64; CLASSES],
}

/// The longest duration of a class; none for the last.
pub fn class_end_ns(class: usize) -> Option<u64> {
    (class + 1 < CLASSES).then(|| FIRST_CLASS_NS << class)
}

impl Work {
    fn count(&mut self, bytes: u64, took_ns: u64, is_ok: bool) {
        self.operations += 1;
        self.failed += u64::from(!is_ok);
        self.bytes += bytes;
        self.total_ns = self.total_ns.saturating_add(took_ns);
        let class = (took_ns.saturating_sub(1) / FIRST_CLASS_NS).checked_ilog2().map_or(0, |log| log + 1);
        if let Some(count) = self.classes.get_mut((class as usize).min(CLASSES - 1)) {
            *count += 1;
        }
    }

    /// Replaces each number by a function of it and its counterpart in `other`.
    fn combine(&mut self, other: &Self, with: impl Fn(u64, u64) -> u64) {
        let Self { operations, failed, bytes, total_ns, classes } = self;
        let theirs = [other.operations, other.failed, other.bytes, other.total_ns];
        let pairs = [operations, failed, bytes, total_ns].into_iter().zip(theirs);
        for (own, other) in pairs.chain(classes.iter_mut().zip(other.classes)) {
            *own = with(*own, other);
        }
    }

    /// Adds the numbers of `other`.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// What has come since an earlier sample.
    pub fn since(mut self, earlier: &Self) -> Self {
        self.combine(earlier, u64::saturating_sub);
        self
    }

    /// The duration within which such a share of the operations ended, to the next end of a class. `None` without operations,
    /// or when it is in the last class.
    pub fn within_ns(&self, share: f64) -> Option<u64> {
        let wanted = (self.operations as f64 * share).ceil().max(1.0) as u64;
        let mut so_far = 0;
        let class = self.classes.iter().position(|count| {
            so_far += count;
            so_far >= wanted
        });
        class.and_then(class_end_ns)
    }
}

/// What was done with an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Reads.
    pub reads: Work,
    /// Writes.
    pub writes: Work,
    /// Discards and write-zeroes.
    pub zeroes: Work,
}

impl Usage {
    pub(crate) fn count(&mut self, kind: IoKind, bytes: u64, took_ns: u64, is_ok: bool) {
        let work = match kind {
            IoKind::Read => &mut self.reads,
            IoKind::Write => &mut self.writes,
            IoKind::Zero => &mut self.zeroes,
            IoKind::Delete
            | IoKind::Written
            | IoKind::Announce
            | IoKind::Flatten
            | IoKind::Scan
            | IoKind::ProbeZero
            | IoKind::ProbeWritten
            | IoKind::Flush => return,
        };
        work.count(bytes, took_ns, is_ok);
    }

    /// Adds the numbers of `other`.
    pub fn add(&mut self, other: &Self) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
        self.zeroes.add(&other.zeroes);
    }
}

/// An image that is open, and what was done with it since it was opened first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImageUsage {
    /// Its number.
    pub id: ImageId,
    /// Its name.
    pub name: String,
    /// How often it is open.
    pub handles: u32,
    /// What was done.
    pub usage: Usage,
    /// Operations in flight.
    pub under_way: u32,
    /// For how long the oldest of them has been, in nanoseconds.
    pub oldest_ns: u64,
    /// When this was so, by the client's clock, in nanoseconds: for rates.
    #[serde(default)]
    pub at_ns: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_in_the_class_that_ends_behind_them() {
        let mut work = Work::default();
        for took_ns in [0, 32_000, 32_001, 64_000, 64_001, u64::MAX] {
            work.count(512, took_ns, took_ns < u64::MAX);
        }
        assert_eq!(work.classes[..4], [2, 2, 1, 0]);
        assert_eq!((work.classes[CLASSES - 1], work.failed, work.bytes), (1, 1, 6 * 512));
        assert_eq!(work.within_ns(0.5), Some(64_000));
        assert_eq!(work.within_ns(1.0), None);
        let mut later = work;
        later.count(512, 1, true);
        assert_eq!(later.since(&work).within_ns(0.99), Some(32_000));
        assert_eq!(Work::default().within_ns(0.99), None);
    }
}
