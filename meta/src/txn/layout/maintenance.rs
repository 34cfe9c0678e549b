//! Maintenance of a whole rack, room or site.

use super::{LayoutRefusal, check_count};
use crate::txn::{AdminError, KNOWN_LISTED_MAX, Keys, TxnBuilder, put};
use crate::view::View;
use crate::what_if::{Fate, fate_without, is_cut_off};
use placement::layout::Level;
use placement::{Drain, DrainScope, PgRecord, Pool, key};
use std::collections::BTreeSet;
use wire::control::MetaRequest;
use wire::{NodeId, SliceId};

/// The nodes of a rack, a room or a site.
pub fn nodes_in(view: &View, level: Level, label: &str) -> Result<BTreeSet<NodeId>, AdminError> {
    let label_of = |node: &NodeId| view.layout.nodes.get(node)?.get(&level);
    let mut nodes: BTreeSet<NodeId> = view.nodes().keys().copied().collect();
    nodes.retain(|node| label_of(node).is_some_and(|node_label| node_label == label));

    if nodes.is_empty() {
        let known: BTreeSet<&String> = view.nodes().keys().filter_map(label_of).collect();
        let known = known.into_iter().take(KNOWN_LISTED_MAX).cloned().collect();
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
    let nodes = nodes_in(&view, level, label)?;
    check_count(nodes.len())?;

    let mut writes = Vec::new();
    for node in &nodes {
        let before = view.drains().get(node);
        let drain = match before {
            Some(old) => Drain { downtime_s: downtime_s.or(old.downtime_s), ..old.clone() },
            None => Drain { scope: DrainScope::Primaries, since_ms: now_ms, downtime_s },
        };
        if before != Some(&drain) {
            writes.push(put(key::drain(*node), &drain)?);
        }
    }
    if writes.is_empty() {
        return Ok(None);
    }

    for pool in view.pools().values().filter(|pool| !pool.removing) {
        let pgs = view
            .pgs_of_pool(pool.id)
            .filter(|(_, entry)| would_stop(&view, pool, &entry.record, &nodes))
            .count();
        if pgs > 0 {
            let domain = format!("{level} {label}");
            return Err(LayoutRefusal::WouldStop { pool: pool.name.clone(), domain, pgs }.into());
        }
    }

    let compares = nodes.iter().map(|node| keys.unchanged(key::drain(*node))).collect();
    Ok(Some(keys.guarded(compares, writes)))
}

/// Whether a PG that uses these nodes would stop without them, and without those that are down or drained.
fn would_stop(view: &View, pool: &Pool, record: &PgRecord, nodes: &BTreeSet<NodeId>) -> bool {
    let is_affected =
        record.slices().iter().filter_map(|slice| view.home(*slice)).any(|home| nodes.contains(&home.node));
    if !is_affected {
        return false;
    }

    let goes = |slice: SliceId| {
        let is_drained = |node| nodes.contains(&node) || view.drains().contains_key(&node);
        view.home(slice).is_none_or(|home| is_drained(home.node)) || is_cut_off(view, record, slice)
    };

    // Members that are being moved count where they are, and where they will be.
    let targets_left = record.target.iter().filter(|slice| view.serves(**slice) && !goes(**slice)).count();
    targets_left < usize::from(pool.min_copies) || fate_without(view, pool, record, &goes) >= Fate::Stopped
}

/// Ends a domain's maintenance. Nodes that are drained of their copies stay so. `None` if none is in maintenance.
pub fn undrain_domain(keys: &Keys, (level, label): (Level, &str)) -> Result<Option<MetaRequest>, AdminError> {
    let view = keys.view()?;
    let mut nodes = nodes_in(&view, level, label)?;
    nodes.retain(|node| view.drains().get(node).is_some_and(|drain| drain.scope == DrainScope::Primaries));
    check_count(nodes.len())?;
    if nodes.is_empty() {
        return Ok(None);
    }

    let mut txn = TxnBuilder::new(keys);
    for node in nodes {
        txn.require_unchanged(key::drain(node));
        txn.delete(key::drain(node));
    }
    Ok(Some(txn.finish()))
}
