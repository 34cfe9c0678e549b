//! What the node knows. These modules gather it and decide nothing.
//!
//! | of | modules |
//! |---|---|
//! | the metadata | `incoming` waits to be applied to the `mirror`, whose `history` serves those who reconnect |
//! | its slices and primaries | `slices`, `stats`, `recovery` |
//! | its links to other nodes | `probes` |
//! | the speed of its disks and of other hosts | `slowness` |
//! | the cluster | `health`, and the snapshots that have `readers` |

pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod incoming;
pub(crate) mod mirror;
pub(crate) mod probes;
pub(crate) mod readers;
pub(crate) mod recovery;
pub(crate) mod slices;
pub(crate) mod slowness;
pub(crate) mod stats;
