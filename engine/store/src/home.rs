//! An object's *home*: a stretch of at most its own length that has most of its blocks. The others are *strays*.
//!
//! Nothing stores a home. It follows from the addresses, and serves to pack them (`packed`) and to place overwrites (`placing`).

use std::ops::Range;

use wire::OBJECT_BLOCKS;

use crate::page::WHITEOUT;

/// The most blocks that a home spans.
pub(crate) const HOME_BLOCKS: u64 = OBJECT_BLOCKS as u64;
// `home_of` holds such a stretch in a `u32`.
const _: () = assert!(HOME_BLOCKS == u32::BITS as u64);
/// The fewest of an object's blocks that make a home.
pub(crate) const HOME_BLOCKS_MIN: u32 = 16;

/// The home of blocks at these addresses, from the first that lies there to the last. It may miss one that has only half of them.
#[inline]
pub(crate) fn home_of(addresses: &[u64; OBJECT_BLOCKS]) -> Option<Range<u64>> {
    let first = majority_of(addresses)?.saturating_sub(HOME_BLOCKS - 1);

    // Bit n stands for the address `first + n`. Any home that has the majority's address lies within these.
    let mut taken = 0u64;
    for addr in addresses {
        let offset = addr.wrapping_sub(first);
        taken |=
            u64::from(offset < u64::from(u64::BITS) && *addr > WHITEOUT) << (offset % u64::from(u64::BITS));
    }

    let window_at = |start: u32| (taken >> start) as u32;
    let lowest = taken.trailing_zeros();
    let fits = taken >> lowest >> HOME_BLOCKS == 0;
    let start =
        if fits { lowest } else { (lowest..u32::BITS).max_by_key(|start| window_at(*start).count_ones())? };

    let window = window_at(start);
    let from = first + u64::from(start + window.trailing_zeros());
    let to = first + u64::from(start + u32::BITS - window.leading_zeros());
    (window.count_ones() >= HOME_BLOCKS_MIN).then_some(from..to)
}

/// An address that most others are near to, if there is one, by Boyer and Moore's majority vote. Otherwise it may be any.
#[inline]
fn majority_of(addresses: &[u64; OBJECT_BLOCKS]) -> Option<u64> {
    let mut candidate = 0;
    let mut votes = 0u32;
    let mut agreed = 0u32;

    for &addr in addresses.iter().filter(|addr| **addr > WHITEOUT) {
        if votes == 0 {
            candidate = addr;
        }
        let is_near = addr.abs_diff(candidate) < HOME_BLOCKS;
        votes = if is_near { votes + 1 } else { votes - 1 };
        agreed += u32::from(is_near && addr != candidate);
    }

    // Scattered blocks end here, which spares them the second pass.
    (agreed > 0).then_some(candidate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::mix;

    #[test]
    fn a_home_is_found_in_any_order_and_beside_any_strays() {
        for seed in 0..3000u64 {
            let draw = |what: u64| mix(seed << 16 | what);
            let start = 2 + draw(100) % if seed % 2 == 0 { 40 } else { 1 << 39 };
            let mut places: Vec<u64> = (start..start + HOME_BLOCKS).collect();
            places.sort_by_key(|addr| draw(200 + addr - start));
            places.truncate(17 + draw(101) as usize % 16);
            let expected = *places.iter().min().unwrap()..places.iter().max().unwrap() + 1;

            let stray = |nth: u64| {
                [0, WHITEOUT, start + 1000 + draw(nth) % 40, start + 1000 * (2 + nth)]
                    [draw(300 + nth) as usize % 4]
            };
            places.extend((places.len() as u64..HOME_BLOCKS).map(stray));
            places.sort_by_key(|addr| mix(seed ^ addr));
            assert_eq!(home_of(&places.try_into().unwrap()), Some(expected), "seed {seed}");
        }
    }

    #[test]
    fn a_home_has_the_most_blocks_that_fit_and_too_few_make_none() {
        let mut addresses: [u64; OBJECT_BLOCKS] = std::array::from_fn(|block| 100 + block as u64);
        addresses[7] = 90;
        assert_eq!(home_of(&addresses), Some(100..132));

        addresses[15..].fill(0);
        assert_eq!(home_of(&addresses), None);
        assert_eq!(home_of(&std::array::from_fn(|block| 100 + 3 * block as u64)), None);
        assert_eq!(home_of(&[WHITEOUT; OBJECT_BLOCKS]), None);
    }
}
