//! The reasons that nodes publish for disks that do not serve.

use wire::DiskUuid;

/// Why a disk does not serve, as far as programs tell the reasons apart. Its node publishes only a sentence, as every release
/// has done: so the words that mark it are written and read here, and must stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFailure {
    /// The cluster has seen a later state of the disk.
    OldCopy,
    /// A slice's log or index is damaged (`store::DamagedPart`).
    Damaged,
    /// It has been retired, and its node has let go of it.
    Retired,
    /// Its node has started without it.
    Missing,
    /// Any other reason.
    Other,
}

impl DiskFailure {
    const OLD_COPY: &str = "is an older copy of itself";
    const DAMAGED: &str = "is damaged, so it may have lost";
    /// The words for `Retired`.
    pub const RETIRED: &str = "has been retired";
    /// The words for `Missing`.
    pub const MISSING: &str = "is not there, or not in node.disks";

    /// How the sentence for `OldCopy` begins.
    pub fn old_copy_text(disk: DiskUuid) -> String {
        format!("disk {disk} {}", Self::OLD_COPY)
    }

    /// Reads a published reason.
    pub fn parse(reason: &str) -> Self {
        let known = [
            (Self::OLD_COPY, Self::OldCopy),
            (Self::DAMAGED, Self::Damaged),
            (Self::RETIRED, Self::Retired),
            (Self::MISSING, Self::Missing),
        ];
        for (words, failure) in known {
            if reason.contains(words) {
                return failure;
            }
        }
        Self::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_disks_keep_their_words() {
        assert_eq!(DiskFailure::parse(&DiskFailure::old_copy_text(DiskUuid(7))), DiskFailure::OldCopy);
        for (published, failure) in [
            ("disk 07 is an older copy of itself", DiskFailure::OldCopy),
            ("disk 07 has been retired: prepare it again to reuse it", DiskFailure::Retired),
            ("disk 07 (/dev/sdb) is not there, or not in node.disks: it was", DiskFailure::Missing),
            ("read: errno 5", DiskFailure::Other),
        ] {
            assert_eq!(DiskFailure::parse(published), failure);
        }
    }
}
