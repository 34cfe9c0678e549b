//! The first parity needs no multiplication. ISA-L's own XOR wants aligned buffers, and its output bypasses the cache,
//! although it is read next.

/// Bytes that are summed in registers.
const CHUNK_BYTES: usize = 128;

/// Overwrites `out` with the XOR of sources of its length.
pub fn xor(sources: &[&[u8]], out: &mut [u8]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[target_feature(enable = "avx2")]
        fn with_avx2(sources: &[&[u8]], out: &mut [u8]) {
            xor_chunks(sources, out);
        }

        // SAFETY: the processor has AVX2.
        return unsafe { with_avx2(sources, out) };
    }
    xor_chunks(sources, out);
}

#[inline(always)]
fn xor_chunks(sources: &[&[u8]], out: &mut [u8]) {
    let (chunks, tail) = out.as_chunks_mut::<CHUNK_BYTES>();
    for (index, chunk) in chunks.iter_mut().enumerate() {
        let mut sum = [0; CHUNK_BYTES];
        for source in sources {
            let (source_chunks, _) = source.as_chunks::<CHUNK_BYTES>();
            for (sum_byte, byte) in sum.iter_mut().zip(&source_chunks[index]) {
                *sum_byte ^= byte;
            }
        }
        *chunk = sum;
    }

    let tail_start = chunks.len() * CHUNK_BYTES;
    for (offset, byte) in (tail_start..).zip(tail) {
        *byte = sources.iter().fold(0, |sum, source| sum ^ source[offset]);
    }
}
