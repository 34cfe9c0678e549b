//! What is said of racks, classes and numbers of PGs: by `status`, by `explain` and in plans.

use crate::Error;
use crate::cluster::Cluster;
use crate::disk_status::DiskStatus;
use crate::state::ClusterState;
use meta::domains::Dark;
use meta::pg_count::Shortage;
use meta::survival::Survival;
use meta::txn::layout::HARD_DISKS;
use meta::txn::spread::Domain;
use meta::txn::{quoted, some_of};
use placement::layout::{self, Layout, Level, Spread};
use placement::{Pool, Topology, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::{DiskUuid, NodeId};

/// A disk that is this much fuller than its class is worth a note, in points of percent.
const UNEVEN_POINTS: u64 = 20;
/// And only from this fullness on, in percent.
const UNEVEN_FROM_PERCENT: u64 = 50;

/// A pool's failure domain: `host`, or `host, 2 in each`.
pub fn domain_words(pool: &Pool, spread: &Spread) -> String {
    match Domain::of(pool, spread) {
        (domain, 1) => domain.word().to_owned(),
        (domain, most) => format!("{}, {most} in each", domain.word()),
    }
}

/// All that a pool asks of the layout.
pub fn spread_words(pool: &Pool, spread: &Spread) -> String {
    let classes = (!spread.classes.is_empty()).then(|| format!("class {}", spread.classes.join(",")));
    let primaries = spread.primary_class.as_ref().map(|class| format!("primaries on {class}"));
    let parts = [Some(format!("failure domain {}", domain_words(pool, spread))), classes, primaries];
    Vec::from_iter(parts.into_iter().flatten()).join("; ")
}

/// A rack that is down.
pub(crate) fn dark_words(dark: &Dark) -> String {
    format!(
        "{} {} is down, with nodes {}. Their data is not re-replicated while all of them are: start them, or `drystone node rm` those \
         that are lost",
        dark.level,
        dark.label,
        some_of(&dark.nodes)
    )
}

/// What too few PGs cost, and the command that ends it.
pub(crate) fn shortage_words(pool: &Pool, shortage: &Shortage) -> (String, String) {
    let cost = match shortage.lost_percent {
        0..5 => "they cannot be balanced".to_owned(),
        lost => format!("that costs {lost}% of its capacity"),
    };
    let (name, wanted) = (quoted(&pool.name), shortage.wanted);
    let command = match pool.name.starts_with('-') {
        true => format!("`drystone pool set --pgs {wanted} -- {name}` splits them"),
        false => format!("`drystone pool set {name} --pgs {wanted}` splits them"),
    };
    (
        format!(
            "pool {} has only {} PG(s) for {} slices, and {cost}",
            pool.name, pool.pg_count, shortage.slices
        ),
        command,
    )
}

/// What becomes of a disk that has begun to serve.
pub fn filling(cluster: &mut Cluster, disk: DiskUuid) -> Result<String, Error> {
    let reads = [key::POOLS, key::NODES, layout::LAYOUT].map(str::to_owned);
    let view = cluster.keys(&reads)?.view()?;
    let class = view.layout.disks.get(&disk).and_then(|traits| traits.class.as_deref());
    let takes = |pool: &Pool| view.layout.pools.get(&pool.id).is_none_or(|spread| spread.takes(class));
    let mut pools = view.pools().values().filter(|pool| !pool.removing).peekable();
    Ok(match class {
        _ if pools.peek().is_none() => "stays empty until there is a pool".to_owned(),
        Some(class) if !pools.any(takes) => format!("stays empty, as {}", no_pool_uses(class)),
        _ => "is being filled".to_owned(),
    })
}

fn no_pool_uses(class: &str) -> String {
    format!(
        "no pool uses the disks of the class {class}: `drystone pool create NAME --class {class}` makes one"
    )
}

/// What it means for disks that they get or lose the class `hdd`.
pub(crate) fn driven(before: &Layout, after: &Layout) -> Vec<String> {
    let is_hard = |layout: &Layout, disk| {
        layout.disks.get(disk).and_then(|traits| traits.class.as_deref()) == Some(HARD_DISKS)
    };
    let count =
        |from, to| after.disks.keys().filter(|disk| !is_hard(from, *disk) && is_hard(to, *disk)).count();
    let changes = [
        (
            count(before, after),
            "as hard disks: small writes are gathered and written back, and scrub and recovery share by the disk's time",
        ),
        (
            count(after, before),
            "as flash: scrub and recovery no longer spare a disk's head, and would slow down the clients of a real hard disk",
        ),
    ];
    let changes = changes.into_iter().filter(|(count, _)| *count > 0);
    changes.map(|(count, how)| format!("from now on {count} disk(s) are driven {how}")).collect()
}

/// Racks and rooms of which only some nodes have the label of a larger domain. That is no refusal: hosts are labelled one by one.
fn partly_labelled(layout: &Layout) -> Vec<String> {
    let mut found = Vec::new();
    for (inner, outer) in [(Level::Rack, Level::Room), (Level::Rack, Level::Site), (Level::Room, Level::Site)]
    {
        let mut domains: BTreeMap<&String, (Option<&String>, Vec<String>)> = BTreeMap::new();
        for (node, location) in &layout.nodes {
            let Some((within, bare)) = location.get(&inner).map(|label| domains.entry(label).or_default())
            else {
                continue;
            };
            *within = within.or(location.get(&outer));
            bare.extend((!location.contains_key(&outer)).then(|| node.to_string()));
        }
        for (label, (within, bare)) in domains {
            found.extend(within.filter(|_| !bare.is_empty()).map(|within| {
                format!(
                    "only a part of {inner} {label} stands in {outer} {within}, so maintenance and pools leave the rest out of that \
                     {outer}: `drystone node set {} --{outer} {within}` ends that",
                    bare.join(" ")
                )
            }));
        }
    }
    found
}

/// Disks and hosts that pools pass over.
pub fn unused(current: &ClusterState) -> Vec<String> {
    let (all, mut found) = (current.view.topology(), partly_labelled(&current.view.layout));
    let pools = || current.view.pools().values().filter(|pool| !pool.removing);
    let spreads: Vec<Spread> = pools().map(|pool| all.spread(pool.id)).collect();
    for class in all.classes() {
        if !spreads.is_empty() && !spreads.iter().any(|spread| spread.takes(Some(class))) {
            found.push(no_pool_uses(class));
        }
    }
    for level in Level::ALL {
        let is_wanted =
            |class| spreads.iter().any(|spread| spread.level == Some(level) && spread.takes(class));
        let bare = all.only(|spot| all.label(spot, level).is_none());
        let nodes: BTreeSet<NodeId> =
            bare.spots().iter().filter(|spot| is_wanted(all.class(spot))).map(|spot| spot.node).collect();
        if let Some(first) = nodes.first() {
            found.push(format!(
                "node(s) {} have no {level}, and get no data of the pools that spread over {level}s: `drystone node set {first} \
                 --{level} LABEL`",
                some_of(&Vec::from_iter(&nodes))
            ));
        }
    }
    for (pool, spread) in pools().zip(&spreads) {
        if spread.classes.len() > 1 && spread.takes(Some(HARD_DISKS)) && spread.primary_class.is_none() {
            found.push(format!(
                "pool {} mixes hard disks with others: its writes wait for the hard disks",
                pool.name
            ));
        }
    }
    found
}

/// How full the disks of each class are together, and the fullest of them; both in percent.
pub(crate) fn fullness(disks: &[DiskStatus]) -> Vec<(u64, u64, &DiskStatus)> {
    let mut classes: BTreeMap<&Option<String>, Vec<&DiskStatus>> = BTreeMap::new();
    for disk in disks.iter().filter(|disk| disk.up && disk.reason.is_none() && disk.weight > 0.0) {
        classes.entry(&disk.class).or_default().push(disk);
    }
    let percent = |disks: &[&DiskStatus]| {
        let sum =
            |part: fn(&DiskStatus) -> u64| disks.iter().map(|disk| u128::from(part(disk))).sum::<u128>();
        (sum(|disk| disk.used_bytes) * 100 / sum(|disk| disk.size_bytes).max(1)) as u64
    };
    let of = |disks: Vec<_>| {
        let fullest = disks.iter().copied().max_by_key(|disk| percent(&[*disk]))?;
        Some((percent(&disks), percent(&[fullest]), fullest))
    };
    classes.into_values().filter_map(of).collect()
}

/// Disks that are much fuller than their class.
pub(crate) fn uneven(disks: &[DiskStatus]) -> impl Iterator<Item = String> {
    let stands_out = |(mean, most, _): &(u64, u64, _)| *most >= UNEVEN_FROM_PERCENT.max(mean + UNEVEN_POINTS);
    fullness(disks).into_iter().filter(stands_out).map(|(mean, most, disk)| {
        format!("{} is {most}% full, and its class {mean}%: see `drystone explain full`", disk.name())
    })
}

/// What a pool survives now, a line for each kind of domain that the cluster has.
pub(crate) fn survival(current: &ClusterState, all: &Topology, pool: &Pool) -> Vec<String> {
    let (view, voters) = (&current.view, &current.roster.voters);
    let levels =
        Level::ALL.into_iter().filter(|level| view.layout.nodes.values().any(|own| own.contains_key(level)));
    let line = |domain: Domain| {
        let (Survival { served, survived, .. }, word) =
            (Survival::of(view, all, pool, domain), domain.word());
        let mut votes: BTreeMap<Option<&String>, usize> = BTreeMap::new();
        for node in voters.iter().filter(|node| current.is_up(**node) && domain != Domain::Disk) {
            let place = match domain {
                Domain::Above(level) => view.layout.nodes.get(node).and_then(|own| own.get(&level)),
                _ => view.nodes().get(node).map(|node| &node.host),
            };
            *votes.entry(place).or_default() += 1;
        }
        let mut votes: Vec<usize> = votes.into_values().collect();
        votes.sort_unstable_by(|a, b| b.cmp(a));
        let keeps_majority =
            |count: &usize| votes.iter().take(*count).sum::<usize>() <= current.spare_voters();
        let with_voters = (1..=served).take_while(keeps_majority).count();
        let why = if with_voters < served {
            format!(" (the metadata voters allow no more; the pool would {served})")
        } else {
            String::new()
        };
        format!(
            "{with_voters} {word}(s) may fail with I/O going on{why}, and {survived} without loss of data"
        )
    };
    [Domain::Disk, Domain::Host].into_iter().chain(levels.map(Domain::Above)).map(line).collect()
}
