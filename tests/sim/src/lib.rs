//! `sim`: whole clusters in one thread, in virtual time, from one seed.
//!
//! `sim_env` is the simulated environment. Here are what runs on it (`cluster`, `workload`, `admin`, and
//! `solo` for a slice store alone), the faults (`nemesis`), what every seed draws (`options`), and the
//! checkers that judge a run (`check`). `planted` proves that the checkers see deliberate bugs.
//!
//! This room may know every other one but the transports. Start reading at `run`.

pub mod admin;
pub mod ambush;
pub mod apps;
pub mod beyond;
pub mod check;
mod clocks;
pub mod cluster;
pub mod coded;
pub mod corners;
mod disks;
pub mod fairness;
pub mod faults;
pub mod healing;
mod judge;
mod keeper;
mod keys;
pub mod layers;
pub mod meta;
pub mod moves;
pub mod nemesis;
pub mod networks;
pub mod options;
mod pairs;
pub mod planted;
#[cfg(test)]
mod power_cut;
pub mod racks;
pub mod run;
pub mod solo;
mod spindles;
mod splits;
mod stalls;
mod survivors;
pub mod suspects;
pub mod sweep;
mod threads;
mod thresholds;
mod trips;
mod ways_back;
pub mod workload;
pub mod world;
mod year;
