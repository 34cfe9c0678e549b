//! The core's random stream: xoshiro256++, seeded from the kernel.

/// A fast generator; not for secrets.
pub(crate) struct RandomStream([u64; 4]);

impl RandomStream {
    /// A stream with a fresh seed from the kernel.
    #[allow(clippy::disallowed_methods, reason = "what `Rng` gives begins here")]
    pub(crate) fn seeded() -> Result<Self, getrandom::Error> {
        let mut seed = [0u8; 32];
        getrandom::fill(&mut seed)?;
        let mut state = [0u64; 4];
        for (word, bytes) in state.iter_mut().zip(seed.as_chunks().0) {
            *word = u64::from_be_bytes(*bytes);
        }
        // The all-zero state is the generator's only fixed point.
        state[0] |= 1;
        Ok(Self(state))
    }

    /// 64 uniformly distributed bits.
    pub(crate) fn next(&mut self) -> u64 {
        let [a, b, c, d] = self.0;
        let out = a.wrapping_add(d).rotate_left(23).wrapping_add(a);
        let c = c ^ a;
        let d = d ^ b;
        self.0 = [a ^ d, b ^ c, c ^ (b << 17), d.rotate_left(45)];
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_state_gives_the_published_sequence() {
        // Reference values of xoshiro256++ for the state 1, 2, 3, 4.
        let mut stream = RandomStream([1, 2, 3, 4]);
        let out: Vec<u64> = (0..4).map(|_| stream.next()).collect();
        assert_eq!(out, [41943041, 58720359, 3588806011781223, 3591011842654386]);
    }

    #[test]
    fn two_streams_differ() {
        let mut a = RandomStream::seeded().unwrap();
        let mut b = RandomStream::seeded().unwrap();
        assert_ne!(a.next(), b.next());
    }
}
