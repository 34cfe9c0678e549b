//! What becomes of a pool with a single copy when hosts join.
//!
//! Spread over more disks, such a pool would lose a part of every image with any of them. So it stays on its nodes until a person lets
//! it spread, or until it has more copies. A pool can also be set to gain those by itself.

use super::change::{PoolChange, change_pool};
use super::forecast::Forecast;
use super::layout::ANY_CLASS;
use super::spread::SpreadChange;
use super::{AdminError, Keys, put};
use crate::view::View;
use placement::layout::{self, Spread};
use placement::{Node, Pool};
use std::collections::BTreeSet;
use wire::NodeId;
use wire::control::{MetaRequest, Write};

/// A pool that gains copies stops at this many.
const COPIES_GAINED_MAX: usize = 3;

fn spread_of(view: &View, pool: &Pool) -> Spread {
    view.layout.pools.get(&pool.id).cloned().unwrap_or_default()
}

fn storage_nodes(view: &View) -> impl Iterator<Item = &Node> {
    view.nodes().values().filter(|node| !node.disks.is_empty())
}

/// The writes that keep the pools with a single copy off a node that is about to join.
pub(super) fn confine(view: &View, newcomer: NodeId) -> Result<Vec<Write>, AdminError> {
    let present = Vec::from_iter(storage_nodes(view).map(|node| node.id));
    if present.is_empty() || present.contains(&newcomer) {
        return Ok(Vec::new());
    }

    let mut writes = Vec::new();
    for pool in view.pools().values().filter(|pool| pool.copies == 1 && !pool.removing) {
        let spread = spread_of(view, pool);
        if spread.nodes.is_empty() && !spread.spreads_single_copy {
            writes.push(put(layout::pool_key(pool.id), &Spread { nodes: present.clone(), ..spread })?);
        }
    }
    Ok(writes)
}

/// The copies that a pool is due to get, if it gains them and more hosts are up than it has copies.
pub fn copies_due(view: &View, pool: &Pool) -> Option<u8> {
    if pool.removing || !view.layout.pools.get(&pool.id)?.gains_copies {
        return None;
    }

    let running = storage_nodes(view).filter(|node| view.live().contains_key(&node.id));
    let hosts = BTreeSet::from_iter(running.map(|node| &node.host)).len();
    let copies = hosts.min(COPIES_GAINED_MAX) as u8;
    (copies > pool.copies).then_some(copies)
}

/// The transaction that gives them. There is none while they would not fit.
pub fn gain_copies(keys: &Keys, pool: &Pool, copies: u8) -> Result<Option<MetaRequest>, AdminError> {
    // The first disk is often a file, and those of further hosts are of another class.
    let has_classes = !spread_of(&keys.view()?, pool).classes.is_empty();
    let spread =
        SpreadChange { classes: has_classes.then(|| vec![ANY_CLASS.to_owned()]), ..SpreadChange::default() };
    let gains_copies = Some(usize::from(copies) < COPIES_GAINED_MAX);
    let change = PoolChange { copies: Some(copies), gains_copies, spread, ..PoolChange::default() };

    let (_, request) = change_pool(keys, &pool.name, &change)?;
    Ok(Forecast::of(keys, &request)?.too_full.is_none().then_some(request))
}
