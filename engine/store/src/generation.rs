//! How far a slice has come, as a number by which an older copy of it is known for one.
//!
//! It lies in the superblock and is remembered by the cluster. The upper half counts: one more with every checkpoint
//! of new changes, soon after `removals`, and with every opening that finds some. A copy that is opened again and again gets no further by
//! that: it may not serve, so nothing changes in it. But it can get as far as its original was when somebody began to use
//! that again. So openings leave random digits in the lower half, the first one where the count rises, the others
//! after it: the original still has all digits that the cluster remembers, and a copy has others.

/// The count lies above the digits.
const COUNT_SHIFT: u32 = 32;

/// The place of a digit.
#[derive(Clone, Copy)]
struct Digit {
    shift: u32,
    bits: u32,
}

/// Where all digits are taken the last one stays: this many openings in a row without any change between them are rare, and a copy
/// made after them is revealed by the next change.
const DIGITS: [Digit; 3] =
    [Digit { shift: 16, bits: 16 }, Digit { shift: 8, bits: 8 }, Digit { shift: 0, bits: 8 }];

impl Digit {
    fn mask(self) -> u64 {
        ((1 << self.bits) - 1) << self.shift
    }

    /// A value that is not zero: zero marks a place that is still free.
    fn draw(self, random: u64) -> u64 {
        (random % ((1 << self.bits) - 1) + 1) << self.shift
    }
}

/// The generation of a slice that is opened; `has_changed` says whether its last incarnation, or one before, has changed anything
/// since the opening before.
pub(crate) fn opened(generation: u64, has_changed: bool, random: u64) -> u64 {
    let [first, others @ ..] = DIGITS;
    // Zero is a disk that was prepared and never opened.
    if has_changed || generation == 0 {
        return advanced(generation) & !first.mask() | first.draw(random);
    }
    let free = others.into_iter().find(|place| generation & place.mask() == 0);
    free.map_or(generation, |place| generation | place.draw(random))
}

/// The generation of a slice whose changes since its opening are in a checkpoint, or that has removed objects since.
pub(crate) fn advanced(generation: u64) -> u64 {
    let [first, ..] = DIGITS;
    ((generation >> COUNT_SHIFT) + 1) << COUNT_SHIFT | generation & first.mask()
}

/// Whether the slice has ever held anything. Its first opening counts as one.
pub fn has_held(generation: u64) -> bool {
    generation >> COUNT_SHIFT > 1
}

/// Whether a slice that comes with generation `found` is an older copy of the one that was `known` to the cluster.
pub fn is_older(found: u64, known: u64) -> bool {
    let digits = DIGITS.into_iter().filter(|place| known & place.mask() != 0).map(Digit::mask).sum::<u64>();
    let goes_on = (found ^ known) & digits == 0;
    found >> COUNT_SHIFT < known >> COUNT_SHIFT || found >> COUNT_SHIFT == known >> COUNT_SHIFT && !goes_on
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_itself_always_goes_on_from_what_is_remembered() {
        let mut generation = 0;
        let mut known = 0;
        for round in 0..1000u64 {
            // Now and then it changes, is checkpointed, or is opened without being heard of.
            generation = opened(generation, round % 7 == 0, round * 7919);
            assert!(!is_older(generation, known), "{generation:x} after {known:x}");
            if round % 3 != 0 {
                known = generation;
            }
            if round % 11 == 0 {
                generation = advanced(generation);
                assert!(is_older(known, generation) || known == 0);
            }
        }
    }

    #[test]
    fn a_copy_stays_an_older_one_however_often_it_is_opened() {
        for (has_changed, idle) in [(true, 0), (false, 0), (false, 1)] {
            let mut copied = opened(0, true, 5);
            for _ in 0..idle {
                copied = opened(copied, false, 77);
            }
            let known = opened(copied, has_changed, 1000);
            let mut copy = opened(copied, has_changed, 2000);
            for random in 0..100 {
                assert!(is_older(copy, known), "{copy:x} beside {known:x}");
                copy = opened(copy, false, random);
            }
        }
    }
}
