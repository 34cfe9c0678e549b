//! Whether the cluster has room for more placement groups. One that gets no record, or that its core does not take, never serves.

use crate::Error;
use crate::cluster::{Cluster, decode};
use crate::units::ByteSize;
use meta::pg_count::{ASK_ROOM, PGS_PER_CORE_MAX, record_bytes};
use meta::txn::Keys;
use placement::{Node, Pool, key};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a voter may take to answer.
const VOTER_LIMIT: Duration = Duration::from_secs(3);

fn ask(cluster: &mut Cluster) -> Option<u64> {
    decode(cluster.range_part(ASK_ROOM).ok()?.0.first()?).ok()?
}

/// The bytes that the metadata has for further records. Voters before 0.7.0 do not say.
fn room_bytes(cluster: &mut Cluster) -> Option<u64> {
    ask(cluster).or_else(|| {
        let (voters, nodes) = (cluster.voters().ok()?.members, cluster.list::<Node>(key::NODES).ok()?);
        let says = |node: &&Node| node.is_at_least(0, 7) && voters.iter().any(|voter| voter.node == node.id);
        let contact = &cluster.contact;
        nodes
            .iter()
            .filter(says)
            .find_map(|node| ask(&mut contact.of_node(node.control, VOTER_LIMIT).ok()?))
    })
}

/// Refuses unless a pool that `has` some PGs, or none yet, can have `wanted`.
pub(crate) fn check_metadata(cluster: &mut Cluster, pool: &Pool, has: u32, wanted: u32) -> Result<(), Error> {
    let (each, more) = (record_bytes(pool.copies), u64::from(wanted.saturating_sub(has)));
    let Some(room) = room_bytes(cluster).filter(|room| *room < more * each) else { return Ok(()) };
    let (step, has) = (u64::from(has.max(1)), u64::from(has));
    let way = match (has + room / each) / step * step {
        most if most > has => format!("Give --pgs {most} or less"),
        _ => "Remove pools or snapshots that are not needed".to_owned(),
    };
    let why = format!(
        "their records need up to {} of the metadata, which has {} left for them and for all new images and snapshots. {way}, or \
         give the voters larger regions: see docs/growing.md",
        ByteSize(more * each),
        ByteSize(room)
    );
    Err(refusal(pool, wanted, why))
}

/// Refuses a new pool whose PGs are too many for the cores of its disks. `keys` have the pool.
pub(crate) fn check_cores(keys: &Keys, pool: &Pool) -> Result<(), Error> {
    let room = keys.view()?.room();
    let room = room.for_pool(&room.spread(pool.id));
    let cores = BTreeSet::from_iter(room.spots().iter().map(|spot| (spot.node, spot.core))).len();
    let most = (cores * PGS_PER_CORE_MAX / usize::from(pool.copies.max(1))).max(PGS_PER_CORE_MAX);
    if pool.pg_count as usize <= most {
        return Ok(());
    }
    let why = format!(
        "a core takes at most {PGS_PER_CORE_MAX}, and its disks have {cores} core(s). Give --pgs {most} or less"
    );
    Err(refusal(pool, pool.pg_count, why))
}

fn refusal(pool: &Pool, wanted: u32, why: String) -> Error {
    Error::refused(format!("give pool {} {wanted} placement groups", pool.name), why)
}
