//! Checks that the cluster has the capacity for more placement groups. A placement group never serves if the metadata has no
//! space for its record, or if its core does not accept it.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, decode};
use admin_cluster::units::ByteSize;
use meta::pg_count::{PGS_PER_CORE_MAX, record_bytes};
use meta::txn::{Keys, counted};
use placement::{Node, Pool, key};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::query::Query;

/// How long a voter may take to answer.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the connected node for the free space of the metadata. A failure counts as no answer, so that another node is tried.
fn query_free_bytes(cluster: &mut Cluster) -> Option<u64> {
    let page = cluster.first_page(Query::Room.key()).ok()?;
    decode::<Option<u64>>(page.items.first()?).ok()?
}

/// The free space of the metadata. Only voters know it, and they may be out of reach, so errors make it unknown.
fn free_metadata_bytes(cluster: &mut Cluster) -> Option<u64> {
    if let Some(free_bytes) = query_free_bytes(cluster) {
        return Some(free_bytes);
    }

    let voters = cluster.voters().ok()?.members;
    let nodes: Vec<Node> = cluster.list(key::NODES).ok()?;
    for node in nodes {
        let is_voter = voters.iter().any(|voter| voter.node == node.id);
        if !is_voter {
            continue;
        }

        let Ok(mut voter) = cluster.contact.connect_to_node(node.control, VOTER_TIMEOUT) else { continue };
        if let Some(free_bytes) = query_free_bytes(&mut voter) {
            return Some(free_bytes);
        }
    }
    None
}

/// Refuses to take a pool from `existing` to `wanted` placement groups if their records do not fit. A new pool starts from 0.
pub(crate) fn check_metadata(
    cluster: &mut Cluster,
    pool: &Pool,
    existing: u32,
    wanted: u32,
) -> Result<(), Error> {
    let bytes_per_pg = record_bytes(pool.copies);
    let needed_bytes = u64::from(wanted.saturating_sub(existing)) * bytes_per_pg;
    let Some(free_bytes) = free_metadata_bytes(cluster) else { return Ok(()) };
    if needed_bytes <= free_bytes {
        return Ok(());
    }

    // A split can only multiply the number of placement groups.
    let existing = u64::from(existing);
    let step = existing.max(1);
    let limit = (existing + free_bytes / bytes_per_pg) / step * step;
    let advice = if limit > existing {
        format!("Give --pgs {limit} or less")
    } else {
        "Remove pools or snapshots that are not needed".to_owned()
    };

    let reason = format!(
        "their records need up to {} of the metadata, which has {} left for them and for all new images and \
         snapshots. {advice}, or give the voters larger regions: see docs/operate/growing.md",
        ByteSize(needed_bytes),
        ByteSize(free_bytes)
    );
    Err(refusal(pool, wanted, reason))
}

/// Refuses a new pool that has too many placement groups for the cores of its disks. `keys` must already contain the pool.
pub(crate) fn check_cores(keys: &Keys, pool: &Pool) -> Result<(), Error> {
    let usable = keys.view()?.room();
    let eligible = usable.for_pool(&usable.spread(pool.id));
    let cores = BTreeSet::from_iter(eligible.spots().iter().map(|spot| (spot.node, spot.core))).len();

    let copies = usize::from(pool.copies.max(1));
    let limit = (cores * PGS_PER_CORE_MAX / copies).max(PGS_PER_CORE_MAX);
    if pool.pg_count as usize <= limit {
        return Ok(());
    }

    let reason = format!(
        "a core takes at most {PGS_PER_CORE_MAX}, and its disks have {}. \
         Give --pgs {limit} or less",
        counted(cores, "core", "cores")
    );
    Err(refusal(pool, pool.pg_count, reason))
}

fn refusal(pool: &Pool, wanted: u32, reason: String) -> Error {
    Error::refused(format!("give pool {} {wanted} placement groups", pool.name), reason)
}
