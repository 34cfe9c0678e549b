//! The clusters of the sweep.

use crate::options::Options;
use sim_env::clock::{MS, US};
use sim_env::disk::DiskProfile;
use sim_env::net::NetOptions;
use std::fmt;
use wire::shard::Code;

/// The size of a disk of size 1. A slice keeps a few MiB for itself.
const UNIT_BYTES: u64 = 20 << 20;
const FILL_PERCENTS: [u64; 4] = [40, 57, 70, 85];
/// At `nearfull`, above `backfillfull`, where slices begin to give copies up, and above `full`.
const MIXED_FILL_PERCENTS: [u64; 4] = [85, 91, 94, 97];
/// Enough for a small disk to have a dozen, so that one of them is a small part of it.
const MEMBERS_PER_UNIT: u64 = 16;
/// Far more than fits, so that each PG has as many objects to write as it needs.
pub(super) const IMAGE_OBJECTS: u64 = 1 << 14;

/// The sizes of each host's disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hardware {
    name: &'static str,
    pub(super) hosts: &'static [&'static [u64]],
}

const HARDWARE: [Hardware; 9] = [
    Hardware { name: "3x1", hosts: &[&[1], &[1], &[1]] },
    Hardware { name: "3x2", hosts: &[&[1, 1], &[1, 1], &[1, 1]] },
    Hardware { name: "3x4", hosts: &[&[1; 4], &[1; 4], &[1; 4]] },
    Hardware { name: "3-unequal", hosts: &[&[2, 1], &[2, 2], &[1, 1, 1]] },
    Hardware { name: "4x1", hosts: &[&[1], &[1], &[1], &[1]] },
    Hardware { name: "4x2", hosts: &[&[1, 1], &[1, 1], &[1, 1], &[1, 1]] },
    Hardware { name: "4-unequal", hosts: &[&[2], &[1, 1], &[2, 1], &[1]] },
    Hardware { name: "5x1", hosts: &[&[1], &[1], &[1], &[1], &[1]] },
    Hardware { name: "5x2", hosts: &[&[1, 1], &[1, 1], &[1, 1], &[1, 1], &[1, 1]] },
];

/// How the pool keeps its objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protection {
    Copies,
    /// 2+1.
    Narrow,
    /// 4+2, with two shards on a host.
    Wide,
}

/// What fills the pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Contents {
    /// One image.
    Plain,
    /// Two images, an S3 store and snapshots: see `full`.
    Mixed,
}

/// A cluster with data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scene {
    pub(super) hardware: Hardware,
    pub(super) protection: Protection,
    pub(super) contents: Contents,
    /// That of the fullest disk.
    pub(super) fill_percent: u64,
}

pub(super) fn all() -> Vec<Scene> {
    let mut scenes = with_contents(Contents::Plain, FILL_PERCENTS);
    scenes.extend(with_contents(Contents::Mixed, MIXED_FILL_PERCENTS));
    scenes
}

fn with_contents(contents: Contents, fill_percents: [u64; 4]) -> Vec<Scene> {
    let mut scenes = Vec::new();
    for hardware in HARDWARE {
        let has_pairs = hardware.hosts.iter().filter(|disks| disks.len() >= 2).count() >= 3;
        for protection in [Protection::Copies, Protection::Narrow, Protection::Wide] {
            if protection != Protection::Wide || has_pairs {
                scenes.extend(fill_percents.map(|fill_percent| Scene {
                    hardware,
                    protection,
                    contents,
                    fill_percent,
                }));
            }
        }
    }
    scenes
}

impl Scene {
    pub(super) fn options(self) -> Options {
        let (copies, min_copies, code, shards_per_host) = match self.protection {
            Protection::Copies => (3, 2, None, None),
            Protection::Narrow => (3, 2, Code::new(2, 1).ok(), None),
            Protection::Wide => (6, 4, Code::new(4, 2).ok(), Some(2)),
        };
        let hosts = self.hardware.hosts;
        let units: u64 = hosts.iter().copied().flatten().sum();
        let quiet = Options::draw_trips(1);

        Options {
            trips: false,
            nodes: hosts.len(),
            voters: 3,
            disks: hosts.iter().map(|disks| disks.len()).max().unwrap_or(0),
            disk_sizes: Some(hosts),
            slice_bytes: UNIT_BYTES,
            tight_node: None,
            copies,
            min_copies,
            code,
            shards_per_host,
            pg_count: (units * MEMBERS_PER_UNIT / u64::from(copies)) as u32,
            image_bytes: IMAGE_OBJECTS * wire::OBJECT_BYTES as u64,
            images: if self.contents == Contents::Mixed { 2 } else { 1 },
            near: false,
            // A process that continues finds its sockets' data at once.
            net: NetOptions { retransmit_ns: MS, ..NetOptions::default() },
            disk: DiskProfile { read_ns: 70 * US, write_ns: 20 * US, ..quiet.disk },
            discard_bytes: 0,
            drift_ppm: 200,
            ..quiet
        }
    }
}

impl fmt::Display for Scene {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protection = match self.protection {
            Protection::Copies => "copies",
            Protection::Narrow => "2+1",
            Protection::Wide => "4+2",
        };
        let contents = if self.contents == Contents::Mixed { "full-" } else { "" };
        write!(f, "{}/{protection}/{contents}{}", self.hardware.name, self.fill_percent)
    }
}
