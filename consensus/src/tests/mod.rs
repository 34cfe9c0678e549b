//! Tests of whole groups.

mod decoders;
mod disk;
mod faults;
mod founding;
mod group;
mod half_faults;
mod leaps;
mod leases;
mod medium;
mod members;
#[cfg(feature = "planted")]
mod planted;
mod runs;
pub(crate) mod world;
