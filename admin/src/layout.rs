//! Messages about failure domains, disk classes and numbers of placement groups, for `status`, `explain` and plans.

use crate::Error;
use crate::cluster::Cluster;
use crate::disk_status::DiskStatus;
use crate::state::ClusterState;
use meta::domains::DownDomain;
use meta::pg_count::PgShortage;
use meta::txn::layout::HARD_DISKS;
use meta::txn::spread::Domain;
use meta::txn::{counted, listed, plural, quoted, some_of};
use placement::layout::{self, Layout, Level, Spread};
use placement::{Pool, Topology, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::{DiskUuid, NodeId};

/// A disk gets a note if it is this many percentage points fuller than its class.
const IMBALANCE_POINTS: u64 = 20;
/// A disk below this fullness gets no such note.
const IMBALANCE_FROM_PERCENT: u64 = 50;
/// The capacity that too few placement groups cost is named from this share on.
const NOTABLE_LOSS_PERCENT: u64 = 5;

/// Describes a pool's failure domain, such as `host`, or `host, 2 in each`.
pub fn describe_domain(pool: &Pool, spread: &Spread) -> String {
    let (domain, per_domain) = Domain::of(pool, spread);
    if per_domain == 1 {
        return domain.word().to_owned();
    }
    format!("{}, {per_domain} in each", domain.word())
}

/// Describes a pool's placement rule: its failure domain and its disk classes.
pub fn describe_spread(pool: &Pool, spread: &Spread) -> String {
    let mut parts = vec![format!("failure domain {}", describe_domain(pool, spread))];
    if !spread.classes.is_empty() {
        parts.push(format!("class {}", spread.classes.join(",")));
    }
    if let Some(class) = &spread.primary_class {
        parts.push(format!("primaries on {class}"));
    }
    parts.join("; ")
}

/// Describes a rack, room or site whose nodes are all down.
pub(crate) fn describe_down_domain(domain: &DownDomain) -> String {
    format!(
        "{} {} is down, with nodes {}. Their data is not re-replicated while all of them are: start them, or \
         `drystone node rm` those that are lost",
        domain.level,
        domain.label,
        some_of(&domain.nodes)
    )
}

pub(crate) fn describe_pg_shortage(pool: &Pool, shortage: &PgShortage) -> String {
    let cost = if shortage.lost_percent < NOTABLE_LOSS_PERCENT {
        "they cannot be balanced".to_owned()
    } else {
        format!("that costs {}% of its capacity", shortage.lost_percent)
    };
    format!(
        "pool {} has only {} for {} slices, and {cost}",
        pool.name,
        counted(pool.pg_count, "PG", "PGs"),
        shortage.slices
    )
}

pub(crate) fn pg_shortage_advice(pool: &Pool, shortage: &PgShortage) -> String {
    let name = quoted(&pool.name);
    let wanted = shortage.wanted;

    if pool.name.starts_with('-') {
        format!("`drystone pool set --pgs {wanted} -- {name}` splits them")
    } else {
        format!("`drystone pool set {name} --pgs {wanted}` splits them")
    }
}

/// Says whether a disk that has begun to serve will get data. The text continues a sentence about the disk.
pub fn describe_backfill(cluster: &mut Cluster, disk: DiskUuid) -> Result<String, Error> {
    let prefixes = [key::POOLS, key::NODES, layout::LAYOUT].map(str::to_owned);
    let view = cluster.keys(&prefixes)?.view()?;

    let pools: Vec<&Pool> = view.pools().values().filter(|pool| !pool.removing).collect();
    if pools.is_empty() {
        return Ok("stays empty until there is a pool".to_owned());
    }

    if let Some(class) = class_of(&view.layout, &disk) {
        let is_used = pools
            .iter()
            .any(|pool| view.layout.pools.get(&pool.id).is_none_or(|spread| spread.takes(Some(class))));
        if !is_used {
            return Ok(format!("stays empty, as {}", unused_class_note(class)));
        }
    }
    Ok("is being filled".to_owned())
}

fn class_of<'a>(layout: &'a Layout, disk: &DiskUuid) -> Option<&'a str> {
    layout.disks.get(disk)?.class.as_deref()
}

fn unused_class_note(class: &str) -> String {
    format!(
        "no pool uses the disks of the class {class}: `drystone pool create NAME --class {class}` makes one"
    )
}

/// Says how I/O changes for the disks that gain or lose the class `hdd`.
pub(crate) fn describe_hdd_changes(before: &Layout, after: &Layout) -> Vec<String> {
    let mut to_hdd = 0;
    let mut to_flash = 0;
    for disk in after.disks.keys() {
        let was_hdd = class_of(before, disk) == Some(HARD_DISKS);
        let is_hdd = class_of(after, disk) == Some(HARD_DISKS);
        if is_hdd && !was_hdd {
            to_hdd += 1;
        } else if was_hdd && !is_hdd {
            to_flash += 1;
        }
    }

    let mut lines = Vec::new();
    if to_hdd > 0 {
        lines.push(format!(
            "from now on {}: small writes are gathered and written \
             back, and scrub and recovery share by the disk's time",
            counted(to_hdd, "disk is driven as a hard disk", "disks are driven as hard disks")
        ));
    }
    if to_flash > 0 {
        lines.push(format!(
            "from now on {} driven as flash: scrub and recovery no longer spare a disk's \
             head, and would slow down the clients of a real hard disk",
            counted(to_flash, "disk is", "disks are")
        ));
    }
    lines
}

/// Notes on the disks and hosts that pools leave unused, and on pools that mix hard disks with faster ones.
pub fn placement_notes(state: &ClusterState) -> Vec<String> {
    let view = &state.view;
    let topology = view.topology();
    let pools: Vec<&Pool> = view.pools().values().filter(|pool| !pool.removing).collect();
    let spreads: Vec<Spread> = pools.iter().map(|pool| topology.spread(pool.id)).collect();

    let mut notes = partial_label_notes(&view.layout, Level::Rack, Level::Room);
    notes.extend(partial_label_notes(&view.layout, Level::Rack, Level::Site));
    notes.extend(partial_label_notes(&view.layout, Level::Room, Level::Site));

    for class in topology.classes() {
        if !spreads.is_empty() && !spreads.iter().any(|spread| spread.takes(Some(class))) {
            notes.push(unused_class_note(class));
        }
    }

    for level in Level::ALL {
        notes.extend(unlabelled_nodes_note(&topology, &spreads, level));
    }

    for (pool, spread) in pools.iter().zip(&spreads) {
        if spread.classes.len() > 1 && spread.takes(Some(HARD_DISKS)) && spread.primary_class.is_none() {
            notes.push(format!(
                "pool {} mixes hard disks with others: its writes wait for the hard disks",
                pool.name
            ));
        }
    }
    notes
}

/// Notes on the domains of the level `inner` in which only some nodes have a label for `outer`. Such a layout is not refused,
/// because hosts are labelled one by one.
fn partial_label_notes(layout: &Layout, inner: Level, outer: Level) -> Vec<String> {
    let mut outer_labels: BTreeMap<&String, &String> = BTreeMap::new();
    let mut unlabelled_nodes: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for (node, location) in &layout.nodes {
        let Some(inner_label) = location.get(&inner) else { continue };
        if let Some(outer_label) = location.get(&outer) {
            outer_labels.entry(inner_label).or_insert(outer_label);
        } else {
            unlabelled_nodes.entry(inner_label).or_default().push(node.to_string());
        }
    }

    let mut notes = Vec::new();
    for (inner_label, nodes) in unlabelled_nodes {
        let Some(outer_label) = outer_labels.get(inner_label) else { continue };
        notes.push(format!(
            "only a part of {inner} {inner_label} stands in {outer} {outer_label}, so maintenance and pools \
             leave the rest out of that {outer}: `drystone node set {} --{outer} {outer_label}` ends that",
            nodes.join(" ")
        ));
    }
    notes
}

/// A note on the nodes that some pool would use if they had a label for `level`.
fn unlabelled_nodes_note(topology: &Topology, spreads: &[Spread], level: Level) -> Option<String> {
    let unlabelled = topology.only(|spot| topology.label(spot, level).is_none());

    let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
    for spot in unlabelled.spots() {
        let class = topology.class(spot);
        if spreads.iter().any(|spread| spread.level == Some(level) && spread.takes(class)) {
            nodes.insert(spot.node);
        }
    }

    let first = nodes.first()?;
    Some(format!(
        "{} {} no {level}, and will get no data of the pools that spread over {level}s: \
         `drystone node set {first} --{level} LABEL`",
        listed(&Vec::from_iter(&nodes), "node", "nodes"),
        plural(nodes.len(), "has", "have")
    ))
}

/// How full the disks of one class are.
pub(crate) struct ClassFullness<'a> {
    pub mean_percent: u64,
    pub fullest: &'a DiskStatus,
    pub fullest_percent: u64,
}

/// The fullness of each class. Disks that are down, failed or drained do not count.
pub(crate) fn fullness_by_class(disks: &[DiskStatus]) -> Vec<ClassFullness<'_>> {
    let mut disks_by_class: BTreeMap<&Option<String>, Vec<&DiskStatus>> = BTreeMap::new();
    for disk in disks {
        if disk.up && disk.reason.is_none() && disk.weight > 0.0 {
            disks_by_class.entry(&disk.class).or_default().push(disk);
        }
    }

    let mut classes = Vec::new();
    for members in disks_by_class.values() {
        let Some(&fullest) = members.iter().max_by_key(|disk| used_percent(&[disk])) else { continue };
        classes.push(ClassFullness {
            mean_percent: used_percent(members),
            fullest,
            fullest_percent: used_percent(&[fullest]),
        });
    }
    classes
}

fn used_percent(disks: &[&DiskStatus]) -> u64 {
    let used_bytes: u128 = disks.iter().map(|disk| u128::from(disk.used_bytes)).sum();
    let size_bytes: u128 = disks.iter().map(|disk| u128::from(disk.size_bytes)).sum();
    (used_bytes * 100 / size_bytes.max(1)) as u64
}

/// Notes on the fullest disk of each class, where it is much fuller than the class as a whole.
pub(crate) fn imbalance_notes(disks: &[DiskStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    for ClassFullness { mean_percent, fullest, fullest_percent } in fullness_by_class(disks) {
        if fullest_percent >= IMBALANCE_FROM_PERCENT && fullest_percent >= mean_percent + IMBALANCE_POINTS {
            notes.push(format!(
                "{} is {fullest_percent}% full, and its class {mean_percent}%: see `drystone explain full`",
                fullest.name()
            ));
        }
    }
    notes
}
