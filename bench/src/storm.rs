//! A counted model of many clones that boot at once, placed by the real functions: the requests that reach the busiest slice.
//!
//! Clones have their own placement groups, and snapshots are read from any copy. The yardstick is the other design: clones lie on
//! their parent's groups, and primaries serve all reads.

use crate::report::Report;
use crate::rows::Reach;
use admin_cluster::Error;
use engine_control::txn::AdminError;
use placement::{Disk, FailureDomain, Node, PG_STRIPE_OBJECTS, Rule, Slice, Topology, assign, pg_of};
use std::collections::BTreeMap;
use wire::{DiskUuid, ImageId, NodeId, ObjectId, PoolId, SliceId};

const CLONES: u64 = 500;
const COPIES: u8 = 3;
/// Disks of a host, and slices of a disk.
const DISKS: u64 = 4;
const SLICES: u64 = 4;
/// Each machine touches every object of the same stripes once: 400 MiB read and 40 MiB written in a boot, 4 MiB at an instant.
const LOADS: [(&str, bool, u64); 4] =
    [("read", false, 100), ("write", true, 10), ("read-instant", false, 1), ("write-instant", true, 1)];

fn host(id: u64) -> Node {
    let slice = |id: u64| Slice { id: SliceId(id), core: (id % SLICES) as u16, size_bytes: 1 << 40 };
    let disk = |id: u64| Disk {
        uuid: DiskUuid(id.into()),
        path: String::new(),
        slices: (id * SLICES..(id + 1) * SLICES).map(slice).collect(),
    };
    Node {
        id: NodeId(id),
        host: id.to_string(),
        disks: (id * DISKS..(id + 1) * DISKS).map(disk).collect(),
        control: ([0; 4], 0).into(),
        cores: Vec::new(),
        cluster_network: None,
        meta_bytes: None,
        http: None,
        version: String::new(),
        problems: Vec::new(),
    }
}

fn busiest(lists: &[Vec<SliceId>], writes: bool, stripes: u64, own_groups: bool) -> f64 {
    let mut load: BTreeMap<SliceId, u64> = BTreeMap::new();
    for (clone, stripe) in (0..CLONES).flat_map(|clone| (0..stripes).map(move |stripe| (clone, stripe))) {
        let [parent, own] = [1, 2 + clone].map(|image| {
            let object =
                ObjectId { pool: PoolId(1), image: ImageId(image), index: stripe * PG_STRIPE_OBJECTS };
            &lists[pg_of(object, lists.len() as u32).index as usize]
        });
        let asked: &[SliceId] = match (own_groups, writes) {
            (false, false) => &parent[..1],
            (false, true) => parent,
            // The referral reads no disk, yet counts in full. Each machine is taken for a client of its own.
            (true, false) => &[own[0], parent[clone as usize % parent.len()]],
            (true, true) => own,
        };
        asked.iter().for_each(|slice| *load.entry(*slice).or_default() += PG_STRIPE_OBJECTS);
    }
    load.into_values().max().unwrap_or(0) as f64
}

/// Adds the rows that are wanted.
pub fn count(report: &mut Report, wanted: &dyn Fn(&str) -> bool) -> Result<(), Error> {
    for (hosts, (load, writes, stripes)) in
        [10, 100].into_iter().flat_map(|hosts| LOADS.map(|load| (hosts, load)))
    {
        let name = format!("layers-storm-{hosts}-hosts-{load}");
        if wanted(&name) {
            let pgs = (hosts * DISKS * SLICES * 16 / u64::from(COPIES)).next_power_of_two();
            let rule = Rule {
                copies: COPIES,
                pg_count: pgs.min(1024) as u32,
                failure_domain: FailureDomain::Host,
                seed: 1,
                spread: Default::default(),
            };
            let nodes: Vec<Node> = (1..=hosts).map(host).collect();
            let lists = assign(&Topology::new(&nodes), &rule, &[]).map_err(AdminError::from)?;
            let pair = [true, false].map(|own_groups| busiest(&lists, writes, stripes, own_groups));
            report.add_pairs(&name, "requests", &[pair], Reach::TimesPlain(1.0));
        }
    }
    Ok(())
}
