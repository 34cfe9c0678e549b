//! Reads and writes that are larger than one command of their drive.
//!
//! The kernel would split them itself, but only on a worker thread, and Linux 6.1 never ends a polled one. So the loop submits them as
//! pieces that fit, side by side. Each piece of a durable write is durable, and the operation ends when all have. The drive gets such
//! commands in either case, so a power cut can tear nothing that it could not tear otherwise.

use wire::BLOCK_BYTES;

/// The most pages in one request of the kernel's direct I/O (`BIO_MAX_VECS`).
const REQUEST_PAGES_MAX: usize = 256;
/// Pieces of one operation in flight: the largest commit, on a drive that takes 64 KiB. Further ones follow when these have ended.
pub(super) const PIECES_MAX: usize = 16;

/// What one command of a drive can move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferLimits {
    /// The largest transfer, however its buffers lie in memory. It is a multiple of the block size.
    pub max_bytes: usize,
    /// No command may cross a multiple of this, counted from the start of the drive; 0 if there is no such rule.
    pub boundary_bytes: u64,
    /// Where the partition begins on its drive.
    pub start_bytes: u64,
}

impl TransferLimits {
    /// From the queue's `max_sectors_kb` and `max_segments`, without a boundary.
    pub fn new(max_kib: usize, max_segments: usize) -> Self {
        // Each page may be a segment, and a piece that begins within a page takes one more.
        let pages = max_segments.min(REQUEST_PAGES_MAX).saturating_sub(1);
        let blocks = (max_kib.saturating_mul(1024) / BLOCK_BYTES).min(pages).max(1);
        Self { max_bytes: blocks * BLOCK_BYTES, boundary_bytes: 0, start_bytes: 0 }
    }

    /// The most bytes that one command can move from this offset on.
    #[inline]
    pub(super) fn room_at(&self, offset: u64) -> usize {
        match (self.start_bytes + offset).checked_rem(self.boundary_bytes) {
            Some(past) => self.max_bytes.min((self.boundary_bytes - past) as usize),
            None => self.max_bytes,
        }
    }
}

/// The pieces of one operation that are in flight together.
#[derive(Default)]
pub(super) struct Pieces {
    submitted: u16,
    pending: u16,
    asked_bytes: u32,
    moved_bytes: u32,
    /// The negated errno that the operation ends with or is repeated for; 0 if there is none.
    error: i32,
}

/// The state of an operation after one of its pieces has completed.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Joined {
    /// The kernel still has other pieces, and with them the buffers.
    Pending,
    /// The result of all, as one submission would have had it.
    Result(i32),
    /// One of several was short, so what has been moved is not a prefix.
    Short,
}

impl Pieces {
    #[inline]
    pub(super) fn are_pending(&self) -> bool {
        self.pending > 0
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.submitted += 1;
        self.pending += 1;
        self.asked_bytes += bytes as u32;
    }

    /// Takes the result of one piece. After the last one it is empty again.
    pub(super) fn complete(&mut self, result: i32) -> Joined {
        self.pending -= 1;
        match u32::try_from(result) {
            Ok(bytes) => self.moved_bytes += bytes,
            // A failure must not hide behind another piece's request to try again.
            Err(_) if matches!(-self.error, 0 | libc::EAGAIN | libc::EINTR) => self.error = result,
            // The first failure stands.
            Err(_) => {}
        }
        if self.are_pending() {
            return Joined::Pending;
        }

        let all = std::mem::take(self);
        if all.error != 0 {
            Joined::Result(all.error)
        } else if all.submitted > 1 && all.moved_bytes < all.asked_bytes {
            Joined::Short
        } else {
            Joined::Result(all.moved_bytes as i32)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_of_a_drives_limits_counts() {
        for (max_kib, segments, kib) in [(128, 33, 128), (1280, 127, 504), (4096, 65_535, 1020), (0, 0, 4)] {
            assert_eq!(TransferLimits::new(max_kib, segments).room_at(1 << 40), kib << 10);
        }

        let striped =
            TransferLimits { boundary_bytes: 128 << 10, start_bytes: 4096, ..TransferLimits::new(64, 33) };
        assert_eq!(
            [0, 120 << 10, 124 << 10].map(|offset| striped.room_at(offset)),
            [64 << 10, 4096, 64 << 10]
        );
    }

    #[test]
    fn an_operation_ends_with_its_last_piece_and_its_worst_result() {
        let mut pieces = Pieces::default();
        for (results, joined) in [
            (&[4096, 4096][..], Joined::Result(8192)),
            (&[-libc::EAGAIN, -libc::EIO, -libc::EAGAIN, 4096], Joined::Result(-libc::EIO)),
            (&[512, 4096], Joined::Short),
            (&[512], Joined::Result(512)),
        ] {
            results.iter().for_each(|_| pieces.add(4096));
            let (last, earlier) = results.split_last().unwrap();
            assert!(earlier.iter().all(|result| pieces.complete(*result) == Joined::Pending));
            assert_eq!(pieces.complete(*last), joined);
        }
    }
}
