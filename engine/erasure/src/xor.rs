//! The first parity needs no multiplication. ISA-L's own XOR wants aligned buffers, and writes past the cache what is read next.

/// Bytes that are summed in registers.
const STEP: usize = 128;

/// Overwrites `out` with the XOR of sources of its length.
pub fn xor(sources: &[&[u8]], out: &mut [u8]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[target_feature(enable = "avx2")]
        fn with_avx2(sources: &[&[u8]], out: &mut [u8]) {
            in_steps(sources, out);
        }
        // SAFETY: the processor has AVX2.
        return unsafe { with_avx2(sources, out) };
    }
    in_steps(sources, out);
}

#[inline(always)]
fn in_steps(sources: &[&[u8]], out: &mut [u8]) {
    let (steps, rest) = out.as_chunks_mut::<STEP>();
    for (at, step) in steps.iter_mut().enumerate() {
        let mut sum = [0; STEP];
        for source in sources {
            sum.iter_mut().zip(&source.as_chunks::<STEP>().0[at]).for_each(|(sum, byte)| *sum ^= byte);
        }
        *step = sum;
    }
    for (at, byte) in (steps.len() * STEP..).zip(rest) {
        *byte = sources.iter().fold(0, |sum, source| sum ^ source[at]);
    }
}
