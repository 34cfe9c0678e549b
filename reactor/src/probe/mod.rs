//! Measures the path to a data core: whether frames of full size pass it, and how lossy or late it is.

pub(crate) mod black_holes;
mod prober;
mod quality;

pub use prober::{PathFault, PathProber, ProbeOptions};
pub use quality::{DelayMeter, LossMeter};
