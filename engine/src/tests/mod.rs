//! The phases of the protocol, tested with three cores in a small world in memory and a scripted director.

mod bad_copies;
mod cluster;
mod data;
mod dedup;
mod differing;
mod disks;
mod failover;
mod full;
mod holds;
mod images;
mod late;
mod merge;
mod newest;
mod orphans;
mod peering;
mod priority;
mod random;
mod reach;
mod refusals;
mod returning;
mod scrub;
mod slices;
mod slow_readers;
mod stalls;
mod stock;
mod world;
