//! How many slices a new disk gets.

use super::{DEFAULT_SLICES, class};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Smaller slices lose too much to their reserve, and fill too unevenly.
const SLICE_BYTES_MIN: u64 = 256 << 20;
/// From this many SSDs on, a host's writes are spread over so many slices that a commit holds only a few.
const MANY_SSDS: usize = 6;
/// The slices of each of those.
const FEW_SLICES: usize = 2;

/// What the default depends on, of the host that a disk is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slicing {
    /// Its SSDs, with the new ones.
    ssds: usize,
    /// The data cores that its configuration names. A node never takes more than one for each drive by itself.
    named_cores: Option<usize>,
}

impl Slicing {
    /// For a host that has the disks `known`, and gets those in `new`. No drive is read, as one of them may hang.
    pub fn of(known: &[PathBuf], new: &[PathBuf], named_cores: Option<usize>) -> Self {
        // A drive that is gone may have been a hard disk. A new file may be yet to be made.
        let present = known.iter().filter(|path| path.exists()).chain(new);
        let flash = present.filter(|path| class::suggest(path) != "hdd");

        // A drive has several names.
        let ssds =
            BTreeSet::from_iter(flash.map(|path| path.canonicalize().unwrap_or_else(|_| path.clone())));
        Self { ssds: ssds.len(), named_cores }
    }

    /// The slices of a disk: those asked for, one for a hard disk, or as many of the host's usual number as fit.
    pub fn slices(self, asked: Option<u32>, disk_bytes: u64, is_hard_disk: bool) -> usize {
        let most = if is_hard_disk { 1 } else { self.usual() as u64 };
        let fit = 1 << (disk_bytes / SLICE_BYTES_MIN).clamp(1, most).ilog2();
        asked.map_or(fit, |asked| asked as usize)
    }

    fn usual(self) -> usize {
        if self.ssds < MANY_SSDS {
            return DEFAULT_SLICES;
        }

        // A core without a slice would have nothing to do.
        let cores_per_ssd = self.named_cores.unwrap_or(0).div_ceil(self.ssds);
        cores_per_ssd.next_power_of_two().clamp(FEW_SLICES, DEFAULT_SLICES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u64 = 1 << 40;

    #[test]
    fn six_ssds_get_two_slices_each_unless_the_named_cores_need_more() {
        let slices = |ssds, named_cores| Slicing { ssds, named_cores }.slices(None, LARGE, false);
        assert_eq!([0, 1, 5, 6, 24].map(|ssds| slices(ssds, None)), [8, 8, 8, 2, 2]);
        assert_eq!([1, 12, 13, 24, 25, 100].map(|cores| slices(6, Some(cores))), [2, 2, 4, 4, 8, 8]);
    }

    #[test]
    fn a_given_number_a_hard_disk_and_a_small_disk_come_before_the_host() {
        let host = Slicing { ssds: MANY_SSDS, named_cores: None };
        assert_eq!(host.slices(Some(16), LARGE, false), 16);
        assert_eq!(host.slices(None, LARGE, true), 1);
        assert_eq!(host.slices(None, SLICE_BYTES_MIN, false), 1);
    }

    #[test]
    fn a_disk_counts_once_under_all_its_names_and_not_when_it_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let disk = tempfile::NamedTempFile::new_in(&dir).unwrap();
        let [link, gone, unmade] = ["link", "gone", "unmade"].map(|name| dir.path().join(name));
        std::os::unix::fs::symlink(disk.path(), &link).unwrap();

        let host = Slicing::of(&[disk.path().into(), gone], &[link, unmade], None);
        assert_eq!(host.ssds, 2);
    }
}
