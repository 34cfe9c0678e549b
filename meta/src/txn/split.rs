//! Splitting a pool's placement groups: who may ask for it, what it waits for, and the records that it makes.
//! `control::director::split` takes the steps.

use crate::pg_count::PGS_PER_CORE_MAX;
use crate::txn::{AdminError, Keys, last_word, put, some_of};
use crate::view::View;
use placement::split::{FACTOR_MAX, OldClient, RELEASE, Report, SPLITS, Split, Stage, split_key};
use placement::trouble::{LostBlocks, LostObject, lost_key};
use placement::{Node, PG_COUNT_MAX, PgRecord, Pool, key, pg_of};
use std::collections::BTreeMap;
use std::fmt;
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{Epoch, NodeId, ObjectId, PgId, PoolId, Revision, SliceId};

/// Why a pool cannot have this number of placement groups.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SplitRefusal {
    #[error(
        "pool {pool:?} has {has} placement groups, and their number can only rise. For fewer, create another pool, and move each \
         image there with `drystone image move IMAGE --pool POOL`"
    )]
    Fewer { pool: String, has: u32 },
    #[error(
        "pool {pool:?} has {has} placement groups, and {asked} is no whole multiple of that: choose {nearest}"
    )]
    NoMultiple { pool: String, has: u32, asked: u32, nearest: String },
    #[error("pool {pool:?} has {has} placement groups, and can get at most {most} now: {why}")]
    TooMany { pool: String, has: u32, most: u32, why: String },
    #[error("pool {pool:?} is being split into {to} placement groups: {way}")]
    Busy { pool: String, to: u32, way: String },
    #[error("node {0} runs version {1}, which cannot split placement groups: upgrade and restart it first")]
    OldNode(NodeId, String),
    #[error("the metadata was restored and is not confirmed yet: see `drystone meta confirm --help`")]
    Restored,
}

/// What a request for a number of placement groups comes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Asked {
    /// A split begins.
    Begins(Split),
    /// That very split is in progress.
    Continues,
    /// The pool has that number, and the split to another is called off.
    CallsOff(Split),
    /// The pool has that number.
    Nothing,
}

/// Has a pool get this many placement groups; the director does the rest. Reads `reads_map`.
pub fn ask(keys: &Keys, name: &str, to: u32) -> Result<((Pool, Asked), MetaRequest), AdminError> {
    let (pool, view) = (crate::txn::find_pool(keys, name)?, keys.view()?);
    if pool.removing {
        return Err(AdminError::Removing { kind: "pool", name: pool.name });
    }
    let (own, from) = (split_key(pool.id), pool.pg_count);
    let (asked, writes) = match view.splits.of(pool.id) {
        Some(split) if split.to == to => (Asked::Continues, Vec::new()),
        Some(split) if to == from => {
            (Asked::CallsOff(split), vec![Write::DeletePrefix { prefix: own.clone() }])
        }
        Some(split) => {
            let way = match split.stage {
                Stage::Dividing => "wait until `drystone tasks` shows it no more".to_owned(),
                _ => format!("wait for that, or call it off with {}", call_off(&pool)),
            };
            return Err(SplitRefusal::Busy { pool: pool.name, to: split.to, way }.into());
        }
        None if to == from => (Asked::Nothing, Vec::new()),
        None => {
            check(&view, &pool, to)?;
            let split = Split { from, to, stage: Stage::Waiting, attempts: 0 };
            (Asked::Begins(split), vec![put(own.clone(), &split)?])
        }
    };
    let compares = vec![keys.unchanged(own), keys.unchanged(key::pool(pool.id))];
    Ok(((pool, asked), MetaRequest::Txn { compares, writes }))
}

/// The command that calls a split off.
pub fn call_off(pool: &Pool) -> String {
    format!("`drystone pool set --pgs {} {}`", pool.pg_count, last_word(&pool.name))
}

fn check(view: &View, pool: &Pool, asked: u32) -> Result<(), SplitRefusal> {
    let (has, name) = (pool.pg_count.max(1), pool.name.clone());
    if asked < has {
        return Err(SplitRefusal::Fewer { pool: name, has });
    }
    let mut on_core: BTreeMap<(NodeId, u16), usize> = BTreeMap::new();
    for slice in view.pgs_of_pool(pool.id).flat_map(|(_, entry)| entry.record.slices()) {
        view.home(slice)
            .into_iter()
            .for_each(|home| *on_core.entry((home.node, home.core)).or_default() += 1);
    }
    let by_cores = (PGS_PER_CORE_MAX / on_core.into_values().max().unwrap_or(1)) as u32;
    let mut bound = (PG_COUNT_MAX / has, format!("a pool has at most {PG_COUNT_MAX}"));
    for (times, why) in [
        (FACTOR_MAX, format!("one split multiplies them by at most {FACTOR_MAX}. Split again afterwards")),
        (by_cores, format!("a core takes at most {PGS_PER_CORE_MAX}. Split again when they have spread")),
    ] {
        if times < bound.0 {
            bound = (times, why);
        }
    }
    let most = has * bound.0.max(1);
    if asked > most {
        return Err(SplitRefusal::TooMany { pool: name, has, most, why: bound.1 });
    }
    if !asked.is_multiple_of(has) {
        let (below, above) = (asked / has * has, asked.next_multiple_of(has));
        let nearest = if below > has { format!("{below} or {above}") } else { above.to_string() };
        return Err(SplitRefusal::NoMultiple { pool: name, has, asked, nearest });
    }
    if view.holdings().are_hints() {
        return Err(SplitRefusal::Restored);
    }
    old_node(view).map_or(Ok(()), |node| Err(SplitRefusal::OldNode(node.id, node.version.clone())))
}

fn old_node(view: &View) -> Option<&Node> {
    view.nodes().values().find(|node| !node.is_at_least(RELEASE.0, RELEASE.1))
}

/// What keeps a split from its next stage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wait {
    /// A node of an earlier release.
    OldNode(NodeId),
    /// Clients of earlier releases, by name.
    OldClients(Vec<String>),
    /// Room in the metadata region of these nodes.
    Room(Vec<NodeId>),
    /// These PGs lack copies.
    Degraded(Vec<PgId>),
    /// These nodes have yet to report.
    Reports(Vec<NodeId>),
    /// The primaries of these PGs may still serve.
    Primaries(Vec<PgId>),
    /// This many children have no record yet.
    Children(u32),
    /// The disks of these nodes have the old count.
    Catalogues(Vec<NodeId>),
}

impl Wait {
    /// Whether it is over in moments, without anybody's help.
    pub fn is_brief(&self) -> bool {
        matches!(self, Self::Reports(_) | Self::Primaries(_) | Self::Children(_) | Self::Catalogues(_))
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OldNode(node) => write!(f, "node {node} to be upgraded and restarted"),
            Self::OldClients(names) => {
                write!(f, "clients of earlier releases to be upgraded or stopped: {}", some_of(names))
            }
            Self::Room(nodes) => write!(f, "room in the metadata region of node(s) {}", some_of(nodes)),
            Self::Degraded(pgs) => write!(f, "PG(s) {} to have all their copies", some_of(pgs)),
            Self::Reports(nodes) => write!(f, "node(s) {} to name their clients", some_of(nodes)),
            Self::Primaries(pgs) => write!(f, "the primaries of PG(s) {} to stop", some_of(pgs)),
            Self::Children(count) => write!(f, "the records of {count} new PG(s)"),
            Self::Catalogues(nodes) => {
                write!(f, "node(s) {} to write the new number on their disks", some_of(nodes))
            }
        }
    }
}

fn name_of(view: &View, client: &OldClient) -> String {
    let who = client.program.as_ref().map_or_else(
        || format!("a program at {}", client.address),
        |own| format!("{} (process {}) on {}", own.program, own.pid, own.host),
    );
    let images = client.images.iter().filter_map(|image| view.image_records().get(image));
    match Vec::from_iter(images.map(|image| image.name.as_str())).join(" and ") {
        names if names.is_empty() => who,
        names => format!("{who} with image {names}"),
    }
}

/// What a pool's split waits for, if anything.
pub fn wait_of(view: &View, pool: &Pool) -> Option<Wait> {
    let (split, revision) = *view.splits.all.get(&pool.id)?;
    let report = |node: NodeId| view.splits.report(pool.id, node);
    let nodes = |holds: &dyn Fn(Option<&Report>) -> bool| {
        let nodes: Vec<NodeId> = view.live().keys().copied().filter(|node| holds(report(*node))).collect();
        (!nodes.is_empty()).then_some(nodes)
    };
    let pgs = |holds: &dyn Fn(&PgRecord) -> bool| {
        let all = (0..split.from).map(|index| PgId { pool: pool.id, index });
        let pgs =
            Vec::from_iter(all.filter(|pg| view.pgs().get(pg).is_none_or(|entry| holds(&entry.record))));
        (!pgs.is_empty()).then_some(pgs)
    };
    if split.stage == Stage::Dividing {
        return match split.to.saturating_sub(view.pgs_of_pool(pool.id).count() as u32) {
            0 => nodes(&|report| report.is_none_or(|report| !report.has_count)).map(Wait::Catalogues),
            missing => Some(Wait::Children(missing)),
        };
    }
    let clients = view.live().keys().filter_map(|node| report(*node)).flat_map(|report| &report.old_clients);
    let clients: Vec<String> = clients.map(|client| name_of(view, client)).collect();
    let is_degraded = |record: &PgRecord| {
        let is_whole = |slice: &SliceId| record.acting.contains(slice) && view.serves(*slice);
        let whole = pool.scheme().count(record, record.in_sync.iter().copied().filter(is_whole));
        whole < usize::from(pool.copies) || !record.merging.is_empty()
    };
    let may_serve = |record: &PgRecord| {
        record.primary.is_some()
            || record.primary_session.is_some_and(|own| view.node_of_session(own).is_some())
    };
    (old_node(view).map(|node| Wait::OldNode(node.id)))
        .or_else(|| (!clients.is_empty()).then_some(Wait::OldClients(clients)))
        .or_else(|| nodes(&|report| report.is_some_and(|report| report.lacks_room)).map(Wait::Room))
        .or_else(|| match split.stage {
            Stage::Waiting => pgs(&is_degraded).map(Wait::Degraded),
            _ => pgs(&may_serve).map(Wait::Primaries),
        })
        .or_else(|| nodes(&|report| report.is_none_or(|report| report.of != revision)).map(Wait::Reports))
}

/// A split in a sentence that follows "pool NAME", and whether a person has to act.
pub fn describe(view: &View, pool: &Pool) -> Option<(String, bool)> {
    let (Split { from, to, stage, attempts }, wait) = (view.splits.of(pool.id)?, wait_of(view, pool));
    let mut text = format!("is being split from {from} into {to} PGs");
    text.extend(wait.as_ref().map(|wait| format!(", and waits for {wait}")));
    if stage != Stage::Dividing {
        text.extend(
            (attempts > 0).then(|| format!("; {attempts} pause(s) were given up, and it tries again")),
        );
        text += &format!("; {} calls it off", call_off(pool));
    }
    Some((text, wait.is_some_and(|wait| !wait.is_brief()) || stage == Stage::Waiting && attempts > 0))
}

/// The record of a PG whose primary has stopped, or has lost its lease: nobody may act under it.
pub fn stopped(record: &PgRecord) -> PgRecord {
    PgRecord { epoch: Epoch(record.epoch.0 + 1), primary: None, primary_session: None, ..record.clone() }
}

/// What goes with the records of a parent's children: they were scrubbed when it was, and each gets its lost blocks.
pub fn inheritance(view: &View, split: Split, parent: PgId) -> Vec<Write> {
    let mut writes = Vec::new();
    if let (scrub, Revision(1..)) = view.scrub(parent) {
        writes.extend(split.children(parent).filter_map(|child| put(key::scrub(child), &scrub).ok()));
    }
    let Some(lost) = view.troubles().lost(parent) else { return writes };
    for pg in split.children(parent).chain([parent]) {
        let is_own = |lost: &&LostObject| {
            pg_of(ObjectId { pool: pg.pool, image: lost.image, index: lost.index }, split.to) == pg
        };
        let objects: Vec<LostObject> = lost.objects.iter().filter(is_own).cloned().collect();
        if lost.more || !objects.is_empty() {
            writes.extend(put(lost_key(pg), &LostBlocks { objects, ..*lost }).ok());
        } else if pg == parent {
            writes.push(Write::Delete { key: lost_key(pg) });
        }
    }
    writes
}

/// The keys right after a split, before anything has moved. Each parent's bytes are shared evenly.
pub fn foreseen(keys: &Keys, pool: &Pool, split: Split) -> Result<Keys, AdminError> {
    let (view, factor) = (keys.view()?, u64::from(split.to / split.from));
    let mut writes = vec![put(key::pool(pool.id), &Pool { pg_count: split.to, ..pool.clone() })?];
    writes.extend([SPLITS, key::STATS].map(|prefix| Write::DeletePrefix { prefix: prefix.to_owned() }));
    let mut reports = crate::txn::forecast::Reports::of(keys)?;
    for (parent, entry) in view.pgs_of_pool(pool.id) {
        for child in split.children(*parent) {
            writes.push(put(key::pg(child), &entry.record)?);
        }
        for stats in reports.0.values_mut() {
            let Some(mut stat) = stats.pgs.remove(&parent.to_string()) else { continue };
            (stat.objects, stat.bytes) = (stat.objects / factor, stat.bytes.map(|bytes| bytes / factor));
            stats
                .pgs
                .extend(split.children(*parent).chain([*parent]).map(|pg| (pg.to_string(), stat.clone())));
        }
    }
    for (node, stats) in &reports.0 {
        writes.push(put(key::stats(*node), stats)?);
    }
    Ok(keys.after(&MetaRequest::Txn { compares: Vec::new(), writes }))
}

/// The bytes of images that a pool can hold once its copies are where placement wants them.
pub fn capacity(keys: &Keys, pool: PoolId) -> Result<Option<u64>, AdminError> {
    let (view, reports) = (keys.view()?, crate::txn::forecast::Reports::of(keys)?);
    let Some(pool) = view.pools().get(&pool) else { return Ok(None) };
    let Ok(mut assigner) = crate::placing::assigner_of(&view, pool, view.room().into()) else {
        return Ok(None);
    };
    let (targets, positions) = (assigner.finish(), assigner.positions());
    // By slice: the pool's bytes that lie there now, and the blocks of one object from each PG that is to lie there.
    let mut shares: BTreeMap<SliceId, (u64, u64)> = BTreeMap::new();
    for (pg, entry) in view.pgs_of_pool(pool.id) {
        let (at, bytes) = (pg.index as usize, reports.latest(*pg).and_then(|stat| stat.bytes).unwrap_or(0));
        for slice in &entry.record.in_sync {
            let blocks = pool.scheme().blocks(entry.record.positions.get(slice).copied());
            shares.entry(*slice).or_default().0 += bytes / wire::OBJECT_BLOCKS as u64 * blocks;
        }
        for slice in targets.get(at).into_iter().flatten() {
            let position = positions.get(at).and_then(|dealt| dealt.get(slice));
            shares.entry(*slice).or_default().1 += pool.scheme().blocks(position.copied());
        }
    }
    let until_full = |(slice, (own, blocks)): (SliceId, (u64, u64))| {
        let stat = reports.slice(view.home(slice)?.node, slice)?;
        let limit = stat.size_bytes / 100 * u64::from(view.settings().full_percent);
        let room = limit.saturating_sub(stat.used_bytes.saturating_sub(own));
        let per_pg = room.saturating_mul(wire::OBJECT_BLOCKS as u64).checked_div(blocks)?;
        Some(per_pg.saturating_mul(pool.pg_count.into()))
    };
    Ok(shares.into_iter().filter_map(until_full).min())
}
