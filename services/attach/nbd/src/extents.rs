//! What is known of an image's ranges without reading them.

use wire::BLOCK_BYTES;

/// A hole that reads as zeroes, as `base:allocation` has it. Data, or what may be, is 0.
const HOLE: u32 = 1 | 2;
/// The flags of blocks that are not written, and of those that are.
pub const ALLOCATION: [u32; 2] = [HOLE, 0];
/// The flags of blocks that are as in a snapshot, and of those that may differ.
pub const DIRTY: [u32; 2] = [0, 1];

/// A range of which one thing is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// Bytes.
    pub len: u32,
    /// As its context has it.
    pub flags: u32,
}

/// Appends the range from `offset` to `end` to the extents that end at `offset`. `marks` has a byte for each block that the
/// range touches, which chooses its flags; without it all count as marked.
pub fn extend(
    found: &mut Vec<Extent>,
    offset: u64,
    end: u64,
    marks: Option<&[u8]>,
    [clear, marked]: [u32; 2],
) {
    let mut append = |len: u64, flags| match found.last_mut() {
        Some(last) if last.flags == flags => last.len += len as u32,
        _ => found.push(Extent { len: len as u32, flags }),
    };
    let Some(marks) = marks else { return append(end - offset, marked) };
    let mut at = offset;
    for byte in marks {
        let next = (at + 1).next_multiple_of(BLOCK_BYTES as u64).min(end);
        append(next - at, if *byte == 0 { clear } else { marked });
        at = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_of_a_kind_are_one_and_ends_are_cut() {
        let of = |offset, end, written: &[u8]| {
            let mut all = Vec::new();
            extend(&mut all, offset, end, Some(written), ALLOCATION);
            all.iter().map(|extent| (extent.len, extent.flags)).collect::<Vec<_>>()
        };
        assert_eq!(of(4096, 5 * 4096, &[0, 0, 1, 1]), [(8192, HOLE), (8192, 0)]);
        assert_eq!(of(512, 3 * 4096 + 1024, &[1, 0, 0, 1]), [(3584, 0), (8192, HOLE), (1024, 0)]);
        let mut all = vec![Extent { len: 512, flags: 0 }];
        extend(&mut all, 512, 1024, None, ALLOCATION);
        assert_eq!(all, [Extent { len: 1024, flags: 0 }]);
    }
}
