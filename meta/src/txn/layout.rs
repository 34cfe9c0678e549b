//! Transactions on racks, classes and weights. None leaves a pool without room. What a pool asks of them is in `spread`.

use super::forecast::{Forecast, Reports};
use super::join::Identity;
use super::{AdminError, Draft, Keys, put, some_of};
use crate::pg::may_serve;
use crate::placing::fits;
use crate::view::View;
use placement::layout::{self, DiskTraits, Level, Location, Weight};
use placement::{Drain, DrainScope, PlacementError, key};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, NodeId, SliceId};

/// Longest label or class, in bytes: that of a label in Kubernetes.
pub const WORD_BYTES_MAX: usize = 63;
/// Highest weight.
pub const WEIGHT_MAX: u32 = 100;
/// Nodes or disks that one transaction changes: it compares and writes a key for each.
pub const AT_ONCE_MAX: usize = 400;
/// The class of disks with moving parts.
pub const HARD_DISKS: &str = "hdd";
/// Stands for all classes.
pub const ANY_CLASS: &str = "any";

/// Why the layout cannot be so.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum LayoutRefusal {
    #[error(
        "{text:?} is no valid {what}: 1 to {WORD_BYTES_MAX} bytes of letters, digits, '-', '_' and '.', with a letter or digit first"
    )]
    Word { what: &'static str, text: String },
    #[error(
        "{0:?} cannot be the class of a disk: write nvme, ssd or hdd in small letters, or a word of your own"
    )]
    Reserved(String),
    #[error(
        "{0:?} is no weight: write a number from 0.001 to {WEIGHT_MAX}, such as 0.5. To move everything off a disk, use `drystone disk drain`"
    )]
    Weight(String),
    #[error(
        "node {0} runs version {1}, which knows no racks, classes and weights: upgrade and restart it first"
    )]
    OldNode(NodeId, String),
    #[error("one command changes at most {AT_ONCE_MAX} nodes or disks, not {0}")]
    TooMany(usize),
    #[error(
        "{inner} {label} would stand in two {outer}s, {one} and {other}. Give each {inner} a label of its own, or move all of its nodes in \
         one command"
    )]
    TwoPlaces { inner: Level, label: String, outer: Level, one: String, other: String },
    #[error("no disk has the class {class:?}; the classes are: {}. `drystone disk set DISK --class WORD` gives a disk one", some_of(.known))]
    NoSuchClass { class: String, known: Vec<String> },
    #[error(
        "the primaries cannot be on {0} disks, as the pool does not take them: add {0} to --class, or give --primary-class any"
    )]
    PrimaryClass(String),
    #[error(
        "neither the hard disks nor the others are enough for this pool. `--class any` mixes them, and then every write waits for a hard disk"
    )]
    WouldMix,
    #[error("--per-domain must be from 1 to {most} for {kept} with the failure domain {domain}, not {asked}")]
    PerDomain { asked: u8, most: u8, kept: String, domain: &'static str },
    #[error("pool {pool} would be left without room: {why}. {advice}")]
    NoRoom { pool: String, why: PlacementError, advice: &'static str },
    #[error(
        "a slice of node {node} would be about {percent} % full, past backfillfull: add disks, or remove data first"
    )]
    TooFull { node: NodeId, percent: u64 },
    #[error(
        "pool {pool} would stop: without {domain}, and the nodes that are down or in maintenance, {pgs} of its PG(s) are below their \
         minimum. `drystone explain pool` says what it survives"
    )]
    WouldStop { pool: String, domain: String, pgs: usize },
}

/// Refuses what is no label and no class.
pub fn check_word(what: &'static str, text: &str) -> Result<(), LayoutRefusal> {
    let is_fine = text.len() <= WORD_BYTES_MAX
        && text.starts_with(char::is_alphanumeric)
        && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_fine { Ok(()) } else { Err(LayoutRefusal::Word { what, text: text.to_owned() }) }
}

/// Reads a weight as people type it.
pub fn parse_weight(text: &str) -> Result<Weight, LayoutRefusal> {
    let number = text.parse::<f64>().ok().filter(|number| (0.001..=f64::from(WEIGHT_MAX)).contains(number));
    let weight = number.map(|number| Weight((number * f64::from(Weight::FULL.0)).round() as u32));
    weight.ok_or_else(|| LayoutRefusal::Weight(text.to_owned()))
}

/// A weight as people read it.
pub fn factor(weight: Weight) -> f64 {
    f64::from(weight.0) / f64::from(Weight::FULL.0)
}

/// Refuses while a node would not follow the layout.
pub(super) fn check_nodes(view: &View) -> Result<(), LayoutRefusal> {
    let old = view.nodes().values().find(|node| !node.is_at_least(layout::RELEASE.0, layout::RELEASE.1));
    old.map_or(Ok(()), |node| Err(LayoutRefusal::OldNode(node.id, node.version.clone())))
}

fn check_count(count: usize) -> Result<(), LayoutRefusal> {
    if count > AT_ONCE_MAX { Err(LayoutRefusal::TooMany(count)) } else { Ok(()) }
}

/// Refuses a change after which a slice would fill past `backfillfull`, unless one does so anyway.
pub(super) fn check_space(keys: &Keys, before: &View, after: &View) -> Result<(), AdminError> {
    let reports = Reports::of(keys)?;
    match Forecast::now(after, &reports).too_full {
        Some((node, percent))
            if Forecast::now(before, &reports).too_full.is_none_or(|(_, was)| was < percent) =>
        {
            Err(LayoutRefusal::TooFull { node, percent }.into())
        }
        _ => Ok(()),
    }
}

/// The guarded transaction, if there is something to write. Refused if it takes failure domains from a pool that then lacks some.
fn checked(draft: Draft<'_>, before: &View, advice: &'static str) -> Result<Option<MetaRequest>, AdminError> {
    let Draft { keys, compares, writes } = draft;
    if writes.is_empty() {
        return Ok(None);
    }
    check_nodes(before)?;
    let request = keys.guarded(compares, writes);
    let after = keys.after(&request).view()?;
    check_nesting(&after)?;
    let (had, has) = (before.room(), after.room());
    for pool in after.pools().values().filter(|pool| !pool.removing) {
        let places = |room: &placement::Topology| room.places(pool.failure_domain, &room.spread(pool.id));
        if let Err(why) = fits(&has, pool)
            && places(&has) < places(&had)
        {
            return Err(LayoutRefusal::NoRoom { pool: pool.name.clone(), why, advice }.into());
        }
    }
    check_space(keys, before, &after)?;
    Ok(Some(request))
}

/// A rack stands in one room, and a room in one site.
fn check_nesting(view: &View) -> Result<(), LayoutRefusal> {
    let mut seen = BTreeMap::new();
    for location in view.layout.nodes.values() {
        for (inner, label) in location {
            for (outer, other) in location.iter().filter(|(outer, _)| *outer > inner) {
                let one = *seen.entry((inner, label, outer)).or_insert(other);
                if one != other {
                    let (label, one, other) = (label.clone(), one.clone(), other.clone());
                    return Err(LayoutRefusal::TwoPlaces { inner: *inner, label, outer: *outer, one, other });
                }
            }
        }
    }
    Ok(())
}

/// All nodes on the hosts that these numbers or names mean, also those that have joined and not started yet.
pub fn nodes_named(keys: &Keys, view: &View, names: &[String]) -> Result<BTreeSet<NodeId>, AdminError> {
    let mut hosts: BTreeMap<NodeId, String> = BTreeMap::new();
    for name in keys.names(key::JOINED) {
        hosts.extend(key::parse_node(name).zip(keys.get::<Identity>(name)?.map(|joined| joined.host)));
    }
    hosts.extend(view.nodes().values().map(|node| (node.id, node.host.clone())));
    let mut found = BTreeSet::new();
    for name in names {
        let by_number = hosts.iter().find(|(node, _)| node.to_string() == *name).map(|(_, host)| host);
        let host = by_number.or_else(|| hosts.values().find(|host| *host == name));
        let host = host.ok_or_else(|| AdminError::not_found("node", name))?;
        found.extend(hosts.iter().filter(|(_, own)| *own == host).map(|(node, _)| *node));
    }
    Ok(found)
}

/// Gives hosts labels; an empty one removes that of its level. Reads `reads_map`. `None` if they have them already.
pub fn set_nodes(
    keys: &Keys,
    names: &[String],
    labels: &Location,
) -> Result<Option<MetaRequest>, AdminError> {
    labels.values().filter(|label| !label.is_empty()).try_for_each(|label| check_word("label", label))?;
    let view = keys.view()?;
    let (nodes, mut draft) = (nodes_named(keys, &view, names)?, Draft::new(keys));
    check_count(nodes.len())?;
    for node in nodes {
        let before = view.layout.nodes.get(&node).cloned().unwrap_or_default();
        let mut location = before.clone();
        location.extend(labels.clone());
        location.retain(|_, label| !label.is_empty());
        match location {
            _ if location == before => {}
            _ if location.is_empty() => draft.delete(layout::node_key(node)),
            _ => draft.put(layout::node_key(node), &location)?,
        }
    }
    checked(draft, &view, "Change the pool's failure domain first, with `drystone pool set`")
}

/// What is to be different about disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskChange {
    /// `None` leaves a thing as it is.
    Set {
        /// Their class.
        class: Option<String>,
        /// Their weight.
        weight: Option<Weight>,
    },
    /// They are to hold nothing.
    Drain,
    /// Those that are drained get the weight 1.
    Undrain,
}

impl DiskChange {
    fn check(&self) -> Result<(), LayoutRefusal> {
        let Self::Set { class, weight } = self else { return Ok(()) };
        if let Some(class) = class {
            check_word("class", class)?;
            let is_mistyped = |usual: &&str| class.eq_ignore_ascii_case(usual) && class != usual;
            if class == ANY_CLASS || ["nvme", "ssd", HARD_DISKS].iter().any(is_mistyped) {
                return Err(LayoutRefusal::Reserved(class.clone()));
            }
        }
        weight.map_or(Ok(()), |weight| parse_weight(&factor(weight).to_string()).map(drop))
    }

    fn made_of(&self, mut traits: DiskTraits) -> DiskTraits {
        match self {
            Self::Set { class, weight } => {
                traits.class = class.clone().or(traits.class);
                traits.weight = weight.unwrap_or(traits.weight);
            }
            Self::Drain => traits.weight = Weight::NONE,
            Self::Undrain if traits.weight == Weight::NONE => traits.weight = Weight::FULL,
            Self::Undrain => {}
        }
        traits
    }
}

/// Changes disks. Reads `reads_map`. `None` if they are so already.
///
/// Where all disks of a class get one that no disk has, the class is only renamed: its pools follow, and nothing moves.
pub fn set_disks(
    keys: &Keys,
    disks: &BTreeSet<DiskUuid>,
    change: &DiskChange,
) -> Result<Option<MetaRequest>, AdminError> {
    change.check()?;
    check_count(disks.len())?;
    let (view, mut draft) = (keys.view()?, Draft::new(keys));
    let topology = view.topology();
    for disk in disks {
        if !view.nodes().values().flat_map(|node| &node.disks).any(|listed| listed.uuid == *disk) {
            return Err(AdminError::not_found("disk", disk));
        }
        let before = view.layout.disks.get(disk).cloned().unwrap_or_default();
        let traits = change.made_of(before.clone());
        if traits != before {
            draft.put(layout::disk_key(*disk), &traits)?;
        }
    }
    let DiskChange::Set { class: Some(new), .. } = change else {
        return checked(draft, &view, "Add or undrain a disk first");
    };
    let (own, others) =
        (topology.only(|spot| disks.contains(&spot.disk)), topology.only(|spot| !disks.contains(&spot.disk)));
    if let [old] = Vec::from_iter(own.classes())[..]
        && old != new
        && !others.classes().iter().any(|class| *class == old || class == new)
    {
        for (pool, before) in &view.layout.pools {
            let mut spread = before.clone();
            let named = spread.classes.iter_mut().chain(&mut spread.primary_class);
            named.filter(|class| *class == old).for_each(|class| class.clone_from(new));
            spread.classes.sort();
            spread.classes.dedup();
            if spread != *before {
                draft.put(layout::pool_key(*pool), &spread)?;
            }
        }
    }
    let advice = "Give the pool further classes with `drystone pool set`, or rename a class by naming all of its disks in one command";
    checked(draft, &view, advice)
}

/// The nodes of a rack, a room or a site.
pub fn nodes_in(view: &View, level: Level, label: &str) -> Result<BTreeSet<NodeId>, AdminError> {
    let label_of = |node: &NodeId| view.layout.nodes.get(node)?.get(&level);
    let all = || view.nodes().keys().copied();
    let nodes: BTreeSet<NodeId> =
        all().filter(|node| label_of(node).is_some_and(|own| own == label)).collect();
    if nodes.is_empty() {
        let known: BTreeSet<&String> = all().filter_map(|node| label_of(&node)).collect();
        let known = known.into_iter().take(10).cloned().collect();
        return Err(AdminError::NotFound { kind: level.word(), name: label.to_owned(), known });
    }
    Ok(nodes)
}

/// Puts a domain into maintenance: its nodes give their primaries away. Refused if a pool would stop without them and the others
/// that are drained. Reads `reads_map`. `None` if it is in maintenance already.
pub fn drain_domain(
    keys: &Keys,
    (level, label): (Level, &str),
    downtime_s: Option<u64>,
    now_ms: u64,
) -> Result<Option<MetaRequest>, AdminError> {
    let view = keys.view()?;
    let (nodes, mut writes) = (nodes_in(&view, level, label)?, Vec::new());
    check_count(nodes.len())?;
    for node in &nodes {
        let before = view.drains().get(node);
        let new = Drain { scope: DrainScope::Primaries, since_ms: now_ms, downtime_s };
        let drain =
            before.map_or(new, |old| Drain { downtime_s: downtime_s.or(old.downtime_s), ..old.clone() });
        if before != Some(&drain) {
            writes.push(put(key::drain(*node), &drain)?);
        }
    }
    if writes.is_empty() {
        return Ok(None);
    }
    let is_away = |node: NodeId| nodes.contains(&node) || view.drains().contains_key(&node);
    let stays =
        |slice: &SliceId| view.serves(*slice) && view.home(*slice).is_some_and(|home| !is_away(home.node));
    for pool in view.pools().values().filter(|pool| !pool.removing) {
        let stops = view.pgs_of_pool(pool.id).map(|(_, entry)| &entry.record).filter(|record| {
            let left = |members: &[SliceId]| Vec::from_iter(members.iter().copied().filter(stays));
            let is_here = |slice: &SliceId| view.home(*slice).is_some_and(|home| nodes.contains(&home.node));
            // Members that are being moved count where they are, and where they will be.
            let too_few_later = left(&record.target).len() < pool.min_copies.into();
            record.slices().iter().any(is_here)
                && (too_few_later || !may_serve(&left(&record.acting), record, pool))
        });
        if let pgs @ 1.. = stops.count() {
            let (pool, domain) = (pool.name.clone(), format!("{level} {label}"));
            return Err(LayoutRefusal::WouldStop { pool, domain, pgs }.into());
        }
    }
    let compares = nodes.iter().map(|node| keys.unchanged(key::drain(*node))).collect();
    Ok(Some(keys.guarded(compares, writes)))
}

/// Ends a domain's maintenance. Nodes that are drained of their copies stay so. `None` if none is in maintenance.
pub fn undrain_domain(keys: &Keys, (level, label): (Level, &str)) -> Result<Option<MetaRequest>, AdminError> {
    let view = keys.view()?;
    let mut nodes = nodes_in(&view, level, label)?;
    nodes.retain(|node| view.drains().get(node).is_some_and(|drain| drain.scope == DrainScope::Primaries));
    check_count(nodes.len())?;
    let each = nodes.iter().map(|node| key::drain(*node));
    let (compares, writes) = each.map(|key| (keys.unchanged(key.clone()), Write::Delete { key })).unzip();
    Ok((!nodes.is_empty()).then_some(MetaRequest::Txn { compares, writes }))
}
