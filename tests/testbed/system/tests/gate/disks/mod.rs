//! Disks that age, break and are replaced; hard disks.

mod aged;
mod broken;
mod discard;
mod foreign;
mod hard_disks;
mod loss;
mod pairs;
mod replace;
mod scrub;
mod slices;
