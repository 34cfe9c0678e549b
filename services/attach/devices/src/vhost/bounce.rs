//! Bounce buffers, for requests whose memory is scattered and not in whole blocks. They are reused, as fresh memory costs a fault for each page.

use drystone::{BLOCK_BYTES, IoBuf, MAX_IO_BYTES};

/// Sizes are powers of two, up to the longest request.
const CLASSES: usize = MAX_IO_BYTES.ilog2() as usize + 1;
/// Bytes of free buffers that one disk keeps.
const FREE_BYTES_MAX: usize = 128 << 20;
/// They are freed when none was needed for so long, in nanoseconds.
const IDLE_NS: u64 = 10_000_000_000;

/// The free buffers of one disk.
#[derive(Default)]
pub struct BouncePool {
    /// For each size. The last one is taken first, while the processor's cache has it.
    free: [Vec<IoBuf>; CLASSES],
    free_bytes: usize,
    was_used: bool,
    next_trim_ns: u64,
}

impl BouncePool {
    /// A buffer of at least `len` bytes. It may hold data of this disk's earlier requests.
    pub fn take(&mut self, len: usize) -> Option<IoBuf> {
        let size = len.max(BLOCK_BYTES).next_power_of_two();
        self.was_used = true;

        let Some(buf) = self.free.get_mut(size.ilog2() as usize)?.pop() else {
            return IoBuf::heap(size).ok();
        };
        self.free_bytes -= size;
        Some(buf)
    }

    /// Takes a buffer back.
    pub fn give(&mut self, buf: IoBuf) {
        if self.free_bytes + buf.len() > FREE_BYTES_MAX {
            // Sizes that are no longer asked for must not keep this one out.
            self.clear();
        }
        if let Some(free) = self.free.get_mut(buf.len().ilog2() as usize) {
            self.free_bytes += buf.len();
            free.push(buf);
        }
    }

    /// Frees the memory of a disk that has gone quiet.
    pub fn trim(&mut self, now_ns: u64) {
        if now_ns >= self.next_trim_ns {
            self.next_trim_ns = now_ns + IDLE_NS;
            if !std::mem::take(&mut self.was_used) {
                self.clear();
            }
        }
    }

    fn clear(&mut self) {
        self.free.iter_mut().for_each(Vec::clear);
        self.free_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_until_the_disk_goes_quiet() {
        let mut pool = BouncePool::default();
        let mut first = pool.take(384 << 10).unwrap();
        first.as_mut_slice().unwrap()[0] = 7;
        pool.give(first);

        pool.trim(0);
        let second = pool.take(300 << 10).unwrap();
        assert_eq!(second.as_slice()[0], 7);
        pool.give(second);

        pool.trim(IDLE_NS);
        assert_eq!(pool.free_bytes, 512 << 10);
        pool.trim(2 * IDLE_NS);
        assert_eq!(pool.free_bytes, 0);
    }
}
