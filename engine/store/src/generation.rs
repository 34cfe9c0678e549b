//! How far a slice has come, as a number by which an older copy of it is known for one.
//!
//! It lies in the superblock and is remembered by the cluster. The upper half counts: one more with every checkpoint
//! of new changes, and with every opening that finds some. A copy that is opened again and again gets no further by
//! that: it may not serve, so nothing changes in it. But it can get as far as its original was when somebody began to use
//! that again. So openings leave random digits in the lower half, the first one where the count rises, the others
//! after it: the original still has all digits that the cluster remembers, and a copy has others.

/// Bits before each digit and bits in it. Where all are taken the last one stays: this many openings in a row without any
/// change between them are rare, and a copy made after them is told by the next change.
const DIGITS: [(u32, u32); 3] = [(16, 16), (8, 8), (0, 8)];

fn mask((shift, bits): (u32, u32)) -> u64 {
    ((1 << bits) - 1) << shift
}

/// A digit that is not zero: zero is a place still free.
fn digit(place: (u32, u32), random: u64) -> u64 {
    (random % ((1 << place.1) - 1) + 1) << place.0
}

/// Of a slice that is opened; `has_changed` says whether its last incarnation, or one before, has changed anything
/// since the opening before.
pub(crate) fn opened(generation: u64, has_changed: bool, random: u64) -> u64 {
    let [first, others @ ..] = DIGITS;
    // Zero is a disk that was prepared and never opened.
    if has_changed || generation == 0 {
        return advanced(generation) & !mask(first) | digit(first, random);
    }
    let free = others.into_iter().find(|place| generation & mask(*place) == 0);
    free.map_or(generation, |place| generation | digit(place, random))
}

/// Of a slice whose changes since its opening are in a checkpoint.
pub(crate) fn advanced(generation: u64) -> u64 {
    let [first, ..] = DIGITS;
    ((generation >> 32) + 1) << 32 | generation & mask(first)
}

/// Whether the slice has ever held anything. Its first opening counts as one.
pub fn has_held(generation: u64) -> bool {
    generation >> 32 > 1
}

/// Whether a slice that comes with generation `found` is an older copy of the one that was `known` to the cluster.
pub fn is_older(found: u64, known: u64) -> bool {
    let digits = DIGITS.into_iter().filter(|place| known & mask(*place) != 0).map(mask).sum::<u64>();
    let goes_on = (found ^ known) & digits == 0;
    found >> 32 < known >> 32 || found >> 32 == known >> 32 && !goes_on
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
