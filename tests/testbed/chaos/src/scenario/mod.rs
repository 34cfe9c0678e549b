//! The scenarios: what is done to the cluster while clients and fio work. Each is bounded in count and time.
//! `stage` makes the cluster and the clients, and demands what must hold afterwards.

mod capacity;
mod cpu;
mod disks;
pub mod half_dead;
mod membership;
mod moves;
mod network;
mod planted;
mod processes;

use crate::error::ChaosError;
use crate::stage::{Form, Setting, Stage};

/// A disturbance with a name.
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// What it does, in a line.
    pub about: &'static str,
    /// Whether nodes need links, or disks with file systems, of their own.
    pub needs_links: bool,
    /// What it starts with.
    pub setting: fn(&Form) -> Setting,
    /// What it does.
    pub run: fn(&mut Stage) -> Result<(), ChaosError>,
}

fn usual(_: &Form) -> Setting {
    Setting::default()
}

pub use planted::ROLLED_BACK;

/// Those that mean nothing in a coded pool.
pub const ABOUT_COPIES: [&str; 3] =
    [processes::MINSIZE_1.name, membership::COPIES.name, half_dead::ROOMS.name];

/// All of them, those first that find most.
pub const ALL: [Scenario; 39] = [
    processes::HEAL,
    processes::SPLITBRAIN,
    network::PARTITION,
    network::SLOW_NETWORK,
    network::MISSED_NODE,
    processes::POWER,
    processes::POWER_SHARED,
    processes::ROLLING_RESTART,
    processes::CONTROL_PLANE,
    processes::DEGRADED_HOST,
    processes::MINSIZE_1,
    capacity::ENOSPC,
    capacity::FULL_DISK,
    disks::EIO_ALL,
    disks::EIO_WRITES,
    disks::EIO_READS,
    disks::BIT_ROT,
    disks::SLOW_DISK,
    disks::HANG,
    membership::NEW_DISK,
    membership::ADD_OSD,
    membership::INTERRUPTED_REBALANCE,
    moves::REBALANCE_VERIFY,
    moves::MOVE_REAPPEAR,
    membership::SWAP_NODE,
    membership::COPIES,
    membership::RM_DEGRADED,
    membership::DRAIN,
    half_dead::ONE_WAY,
    half_dead::NARROW,
    half_dead::LOSSY,
    half_dead::LATE,
    half_dead::FLAPPING,
    half_dead::PAUSED,
    half_dead::LINK,
    half_dead::ROOT_DISK,
    half_dead::ROOMS,
    half_dead::OWN_NETWORK,
    cpu::OVERSUBSCRIBED,
];
