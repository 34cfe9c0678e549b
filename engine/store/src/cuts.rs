//! Where a slice's log ended at its last openings. This reveals a rollback that is too short to change the `generation`.
//!
//! The log's present end would not do: a slice that may not serve still commits, for instance its write-backs, and so could catch up
//! with a commit that it has lost.

use wire::layout::Field;

/// The openings before the last one whose cuts are kept.
const EARLIER_CUTS: usize = 15;
/// Their place in a slice's superblock.
const FIRST_CUT: Field<u64> = Field::at(3584);

/// The cuts before the superblock's own, the newest first. Each is stored plus 1, since earlier releases write zeroes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EarlierCuts([u64; EARLIER_CUTS]);

impl EarlierCuts {
    pub(crate) fn decode(superblock: &[u8]) -> Self {
        Self(std::array::from_fn(|nth| FIRST_CUT.element(nth).get(superblock)))
    }

    pub(crate) fn encode_into(&self, superblock: &mut [u8]) {
        for (nth, stored) in self.0.into_iter().enumerate() {
            FIRST_CUT.element(nth).put(superblock, stored);
        }
    }

    pub(crate) fn with_newest(mut self, cut: u64) -> Self {
        self.0.rotate_right(1);
        self.0[0] = cut.saturating_add(1);
        self
    }
}

/// What an open slice knows of its log's past.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cuts {
    /// The present incarnation.
    pub incarnation: u64,
    /// The last commit that its opening found.
    pub cut: u64,
    /// The same for the incarnations before it.
    pub earlier: EarlierCuts,
}

impl Cuts {
    /// Whether an opening has missed a commit that an earlier incarnation had made durable.
    pub fn lacks(&self, incarnation: u64, commit: u64) -> bool {
        let between = self.incarnation.saturating_sub(incarnation).saturating_sub(1);
        let earlier = self.earlier.0.iter().take(between as usize).filter_map(|stored| stored.checked_sub(1));
        earlier.chain([self.cut]).any(|cut| cut < commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened_at(ends: &[u64]) -> Cuts {
        ends.iter().fold(Cuts::default(), |before, &cut| {
            let mut superblock = [0; wire::BLOCK_BYTES];
            before.earlier.with_newest(before.cut).encode_into(&mut superblock);
            Cuts { incarnation: before.incarnation + 1, cut, earlier: EarlierCuts::decode(&superblock) }
        })
    }

    #[test]
    fn later_commits_do_not_hide_a_lost_one() {
        for ends in [&[0, 9][..], &[0, 9, 12, 30], &[0, 0, 12], &[4]] {
            assert!(opened_at(ends).lacks(1, 10), "{ends:?}");
        }
    }

    #[test]
    fn earlier_and_unknown_cuts_prove_no_loss() {
        assert!(!opened_at(&[0, 3, 10, 10]).lacks(2, 10));
        assert!(!Cuts { incarnation: 40, cut: 10, ..Cuts::default() }.lacks(2, 10));
    }
}
