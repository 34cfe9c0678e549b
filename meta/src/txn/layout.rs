//! Transactions on racks, classes and weights. None leaves a pool without room. What a pool asks of them is in `spread`.

mod maintenance;

pub use maintenance::{drain_domain, nodes_in, undrain_domain};

use super::forecast::{Forecast, NodeReports};
use super::join::known_nodes;
use super::{AdminError, Keys, TxnBuilder, some_of};
use crate::placing::fits;
use crate::view::View;
use placement::PlacementError;
use placement::layout::{self, DiskTraits, Level, Location, Weight};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::MetaRequest;
use wire::{DiskUuid, NodeId};

/// Longest label or class, in bytes: that of a label in Kubernetes.
pub const WORD_BYTES_MAX: usize = 63;
/// The lowest weight that can be set; only a drain gives less.
const WEIGHT_MIN: f64 = 0.001;
pub const WEIGHT_MAX: u32 = 100;
/// Nodes or disks that one transaction changes: it compares and writes a key for each.
pub const AT_ONCE_MAX: usize = 400;
/// The class of disks with moving parts.
pub const HARD_DISKS: &str = "hdd";
/// Stands for all classes.
pub const ANY_CLASS: &str = "any";

/// Why a change of racks, classes or weights is refused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum LayoutRefusal {
    #[error(
        "{text:?} is not a valid {what}: 1 to {WORD_BYTES_MAX} bytes of letters, digits, '-', '_' and '.', with a letter or digit first"
    )]
    Word { what: &'static str, text: String },
    #[error(
        "{0:?} cannot be the class of a disk: write nvme, ssd or hdd in small letters, or a word of your own"
    )]
    Reserved(String),
    #[error(
        "{0:?} is not a weight: write a number from 0.001 to {WEIGHT_MAX}, such as 0.5. To move everything off a disk, use `drystone disk drain`"
    )]
    Weight(String),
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
    #[error(
        "--per-domain must be from 1 to {limit} for {kept} with the failure domain {domain}, not {asked}"
    )]
    PerDomain { asked: u8, limit: u8, kept: String, domain: &'static str },
    #[error("--rails must be a power of two from 1 to {limit} for {pg_count} placement groups, not {asked}")]
    Rails { asked: u8, limit: u8, pg_count: u32 },
    #[error("pool {pool} would be left without room: {why}. {advice}")]
    NoRoom { pool: String, why: PlacementError, advice: &'static str },
    #[error(
        "a slice of node {node} would be about {percent} % full, past backfillfull: add disks, or remove data first"
    )]
    TooFull { node: NodeId, percent: u64 },
    #[error(
        "pool {pool} would stop: without {domain}, and the nodes that are down or in maintenance, {pgs} of its PGs would be below the \
         minimum. `drystone explain pool` says what it survives"
    )]
    WouldStop { pool: String, domain: String, pgs: usize },
}

/// Refuses what is not a label and no class.
pub fn check_word(what: &'static str, text: &str) -> Result<(), LayoutRefusal> {
    let is_valid = text.len() <= WORD_BYTES_MAX
        && text.starts_with(char::is_alphanumeric)
        && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_valid { Ok(()) } else { Err(LayoutRefusal::Word { what, text: text.to_owned() }) }
}

/// Reads a weight as people type it.
pub fn parse_weight(text: &str) -> Result<Weight, LayoutRefusal> {
    match text.parse::<f64>() {
        Ok(number) if (WEIGHT_MIN..=f64::from(WEIGHT_MAX)).contains(&number) => {
            Ok(Weight((number * f64::from(Weight::FULL.0)).round() as u32))
        }
        _ => Err(LayoutRefusal::Weight(text.to_owned())),
    }
}

/// A weight as people read it.
pub fn factor(weight: Weight) -> f64 {
    f64::from(weight.0) / f64::from(Weight::FULL.0)
}

fn check_count(count: usize) -> Result<(), LayoutRefusal> {
    if count > AT_ONCE_MAX { Err(LayoutRefusal::TooMany(count)) } else { Ok(()) }
}

/// Refuses a change after which a slice would fill past `backfillfull`, unless one of its node does so anyway, and none gets fuller than
/// the fullest would be.
pub(super) fn check_space(keys: &Keys, before: &View, after: &View) -> Result<(), AdminError> {
    let reports = NodeReports::of(keys)?;
    let too_full = Forecast::now(after, &reports).too_full_nodes;
    if too_full.is_empty() {
        return Ok(());
    }

    let anyway = Forecast::now(before, &reports);
    let worst_percent = anyway.too_full.map_or(0, |(_, percent)| percent);
    let is_worse = |(node, percent): &(NodeId, u64)| {
        !anyway.too_full_nodes.contains_key(node) || *percent > worst_percent
    };
    match too_full.into_iter().filter(is_worse).max_by_key(|(_, percent)| *percent) {
        Some((node, percent)) => Err(LayoutRefusal::TooFull { node, percent }.into()),
        None => Ok(()),
    }
}

/// The guarded transaction, if there is something to write. Refused if it takes failure domains from a pool that then lacks some.
fn finish_checked(
    txn: TxnBuilder<'_>,
    before: &View,
    advice: &'static str,
) -> Result<Option<MetaRequest>, AdminError> {
    let TxnBuilder { keys, compares, writes } = txn;
    if writes.is_empty() {
        return Ok(None);
    }

    let request = keys.guarded(compares, writes);
    let after = keys.after(&request).view()?;
    check_nesting(&after)?;

    let old_room = before.room();
    let new_room = after.room();
    for pool in after.pools().values().filter(|pool| !pool.removing) {
        let places = |room: &placement::Topology| room.places(pool.failure_domain, &room.spread(pool.id));
        if let Err(why) = fits(&new_room, pool)
            && places(&new_room) < places(&old_room)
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
                    return Err(LayoutRefusal::TwoPlaces {
                        inner: *inner,
                        label: label.clone(),
                        outer: *outer,
                        one: one.clone(),
                        other: other.clone(),
                    });
                }
            }
        }
    }
    Ok(())
}

/// All nodes on the hosts that these numbers or names mean, also those that have joined and not started yet.
pub fn nodes_named(keys: &Keys, view: &View, names: &[String]) -> Result<BTreeSet<NodeId>, AdminError> {
    let known = known_nodes(keys, view)?;

    let mut found = BTreeSet::new();
    for name in names {
        let by_number = known.iter().find(|(node, _)| node.to_string() == *name);
        let by_host = known.iter().find(|(_, identity)| identity.host == *name);
        let (_, named) = by_number.or(by_host).ok_or_else(|| AdminError::not_found("node", name))?;

        let on_host = known.iter().filter(|(_, identity)| identity.host == named.host);
        found.extend(on_host.map(|(node, _)| *node));
    }
    Ok(found)
}

/// Gives hosts labels; an empty one removes that of its level. Reads `reads_map`. `None` if they have them already.
pub fn set_nodes(
    keys: &Keys,
    names: &[String],
    labels: &Location,
) -> Result<Option<MetaRequest>, AdminError> {
    for label in labels.values().filter(|label| !label.is_empty()) {
        check_word("label", label)?;
    }

    let view = keys.view()?;
    let nodes = nodes_named(keys, &view, names)?;
    check_count(nodes.len())?;

    let mut txn = TxnBuilder::new(keys);
    for node in nodes {
        let before = view.layout.nodes.get(&node).cloned().unwrap_or_default();
        let mut location = before.clone();
        location.extend(labels.clone());
        location.retain(|_, label| !label.is_empty());
        if location == before {
            continue;
        }

        if location.is_empty() {
            txn.delete(layout::node_key(node));
        } else {
            txn.put(layout::node_key(node), &location)?;
        }
    }

    finish_checked(txn, &view, "Change the pool's failure domain first, with `drystone pool set`")
}

/// What is to be different about disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskChange {
    /// `None` leaves a thing as it is.
    Set { class: Option<String>, weight: Option<Weight> },
    /// The disks get the weight 0, so that they come to hold nothing.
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

        if let Some(weight) = weight {
            parse_weight(&factor(*weight).to_string())?;
        }
        Ok(())
    }

    fn apply(&self, mut traits: DiskTraits) -> DiskTraits {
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

    let view = keys.view()?;
    let mut txn = TxnBuilder::new(keys);
    for disk in disks {
        if !view.nodes().values().flat_map(|node| &node.disks).any(|listed| listed.uuid == *disk) {
            return Err(AdminError::not_found("disk", disk));
        }

        let before = view.layout.disks.get(disk).cloned().unwrap_or_default();
        let traits = change.apply(before.clone());
        if traits != before {
            txn.put(layout::disk_key(*disk), &traits)?;
        }
    }

    let DiskChange::Set { class: Some(new), .. } = change else {
        return finish_checked(txn, &view, "Add or undrain a disk first");
    };
    if let Some(old) = renamed_class(&view, disks, new) {
        rename_class_in_pools(&mut txn, &view, &old, new)?;
    }

    let advice = "Give the pool further classes with `drystone pool set`, or rename a class by naming all of its disks in one command";
    finish_checked(txn, &view, advice)
}

/// The class that `new` only renames: it is that of these disks and of no others, and no disk has `new` yet.
fn renamed_class(view: &View, disks: &BTreeSet<DiskUuid>, new: &str) -> Option<String> {
    let topology = view.topology();
    let changed = topology.only(|spot| disks.contains(&spot.disk));
    let others = topology.only(|spot| !disks.contains(&spot.disk));

    let [old] = Vec::from_iter(changed.classes())[..] else { return None };
    if old == new || others.classes().iter().any(|class| *class == old || *class == new) {
        return None;
    }
    Some(old.to_owned())
}

fn rename_class_in_pools(
    txn: &mut TxnBuilder<'_>,
    view: &View,
    old: &str,
    new: &str,
) -> Result<(), AdminError> {
    for (pool, before) in &view.layout.pools {
        let mut spread = before.clone();
        for class in spread.classes.iter_mut().chain(&mut spread.primary_class) {
            if class == old {
                *class = new.to_owned();
            }
        }
        spread.classes.sort();
        spread.classes.dedup();

        if spread != *before {
            txn.put(layout::pool_key(*pool), &spread)?;
        }
    }
    Ok(())
}
