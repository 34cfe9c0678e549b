//! Memory that is kept for reuse, so that a write allocates nothing.
//!
//! # Invariants
//!
//! - What it gives out is empty, and it holds no buffer of the environment.

use reactor::IoBuf;

use crate::commit::Runs;

/// Buffers that a new vector has room for: a usual batch, so that vectors stop growing early.
const VEC_CAPACITY: usize = 64;
/// Vectors that are there from the start: for a step of a checkpoint whose blocks all lie apart.
const VECS_INITIAL: usize = 32;

pub(crate) struct Scratch {
    /// For the buffers of device writes.
    vecs: Vec<Vec<IoBuf>>,
    /// For the places of a mutation's data. It is boxed, so that one block costs no copy of half a kilobyte.
    runs: Option<Box<Runs>>,
}

impl Scratch {
    pub(crate) fn new() -> Self {
        Self { vecs: (0..VECS_INITIAL).map(|_| Vec::with_capacity(VEC_CAPACITY)).collect(), runs: None }
    }

    #[inline]
    pub(crate) fn take_vec(&mut self) -> Vec<IoBuf> {
        self.vecs.pop().unwrap_or_else(|| Vec::with_capacity(VEC_CAPACITY))
    }

    /// A vector with just this buffer.
    #[inline]
    pub(crate) fn take_vec_with(&mut self, buf: IoBuf) -> Vec<IoBuf> {
        let mut bufs = self.take_vec();
        bufs.push(buf);
        bufs
    }

    #[inline]
    pub(crate) fn recycle_vec(&mut self, mut bufs: Vec<IoBuf>) {
        bufs.clear();
        self.vecs.push(bufs);
    }

    #[inline(always)]
    pub(crate) fn take_runs(&mut self) -> Box<Runs> {
        let mut runs = self.runs.take().unwrap_or_default();
        runs.clear();
        runs
    }

    #[inline(always)]
    pub(crate) fn recycle_runs(&mut self, runs: Box<Runs>) {
        self.runs = Some(runs);
    }
}
