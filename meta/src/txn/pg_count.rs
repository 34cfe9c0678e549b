//! How many PGs a pool should have.
//!
//! A slice holds whole PGs, and a pool is full when its first slice is. With few PGs for each slice, one more or less is a large part of it.

use crate::txn::spread::Domain;
use crate::view::View;
use placement::{PG_COUNT_MAX, Pool, Topology};
use std::collections::BTreeMap;
use wire::{Revision, SliceId};

/// Members of PGs that a new pool has on each slice, at least: with ten times the disks, six are left.
const ROOMY_PER_SLICE: u64 = 64;
/// Most PGs that a pool gets for the sake of growth. Their records take a tenth of the default metadata region.
const ROOMY_MAX: u64 = 4096;
/// PGs of all pools beyond which a new one gets no room to grow, so that many pools fit into that region.
const ROOMY_TOTAL_MAX: u64 = 16_384;
/// Members on each slice that are enough for an even spread.
const EVEN_PER_SLICE: u64 = 16;
/// Members on each slice of a cluster so large that `ROOMY_MAX` would give it fewer.
const LARGE_PER_SLICE: u64 = 8;
/// The part of a large cluster's slices that may fail before any other has to take a member more than planned, in percent.
const LARGE_SLACK_PERCENT: u64 = 3;
/// Fewest PGs of a new pool.
const USUAL_MIN: u64 = 16;
/// A loss of capacity above this is a fault, in percent.
const SEVERE_PERCENT: u64 = 25;
/// A loss of capacity above this is worth a note, in percent.
const NOTABLE_PERCENT: u64 = 15;
/// From this many slices on, fewer than two members for each are a fault: whatever moves, moves a slice's whole load.
const MANY_SLICES: usize = 16;
/// The most that one split multiplies the number by.
const FACTOR_MAX: u64 = 64;

/// Most PGs of a pool on one data core: half of what a core takes.
pub const PGS_PER_CORE_MAX: usize = 32_768;
/// Bytes of metadata allowed for a PG and its scrubs, which is more than they take.
const PG_BYTES: u64 = 400;
/// Bytes of metadata allowed for each member of a PG.
const MEMBER_BYTES: u64 = 100;
/// The part of `PG_BYTES` that is written with a PG's first scrub.
const SCRUB_BYTES: u64 = 200;

/// Bytes of metadata to allow for each PG of a pool.
pub fn record_bytes(copies: u8) -> u64 {
    PG_BYTES + u64::from(copies) * MEMBER_BYTES
}

/// What is left of a region's `free_bytes` when all PGs that were asked for have their records, and have been scrubbed.
pub fn room_bytes(view: &View, free_bytes: u64) -> u64 {
    let mut owed_bytes = 0;
    for pool in view.pools().values().filter(|pool| !pool.removing) {
        let mut placed = 0;
        for (pg, _) in view.pgs_of_pool(pool.id) {
            placed += 1;
            let (_, scrub_revision) = view.scrub(*pg);
            if scrub_revision == Revision(0) {
                owed_bytes += SCRUB_BYTES;
            }
        }

        let wanted = view.splits.of(pool.id).map_or(pool.pg_count, |split| split.to);
        owed_bytes += u64::from(wanted).saturating_sub(placed) * record_bytes(pool.copies);
    }
    free_bytes.saturating_sub(owed_bytes)
}

/// The number of PGs that puts `members` on each slice, rounded up to a power of two.
fn pgs_for_members(members: u64, slices: usize, copies: u8) -> u64 {
    (slices as u64 * members / u64::from(copies.max(1))).next_power_of_two()
}

/// With few members for each slice, a power of two wastes space: at 5.1 on average, the slices with 6 are full when 15 % of the pool is
/// still free. So this aims just below a whole number, the highest for which the metadata has room.
fn pgs_for_large_cluster(slices: usize, copies: u8, others: u64) -> Option<u64> {
    let places = slices as u64 * (100 - LARGE_SLACK_PERCENT) / 100;
    let mut counts = (1..=LARGE_PER_SLICE)
        .map(|members| places * members / u64::from(copies.max(1)))
        .map(|count| count - count % u64::from(placement::rails::RAILS_DEFAULT))
        .filter(|count| *count > ROOMY_MAX);

    let least = counts.next()?.min(ROOMY_TOTAL_MAX);
    Some(counts.rfind(|count| others + count <= ROOMY_TOTAL_MAX).unwrap_or(least))
}

/// The default number of PGs for a new pool on this many slices, beside pools that have `others` PGs.
pub fn usual(slices: usize, copies: u8, others: u64) -> u32 {
    if let Some(count) = pgs_for_large_cluster(slices, copies, others) {
        return count as u32;
    }

    let roomy = pgs_for_members(ROOMY_PER_SLICE, slices, copies).min(ROOMY_MAX);
    let even = pgs_for_members(EVEN_PER_SLICE, slices, copies).min(ROOMY_MAX);
    let count = if others + roomy <= ROOMY_TOTAL_MAX { roomy } else { even };
    count.max(USUAL_MIN) as u32
}

/// A pool has too few PGs for its disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PgShortage {
    /// The slices that it may use.
    pub slices: usize,
    /// The part of its capacity that this costs, in percent.
    pub lost_percent: u64,
    /// Whether somebody should act.
    pub is_severe: bool,
    /// A whole multiple of its number that would do.
    pub wanted: u32,
}

impl PgShortage {
    /// Judges a pool whose PGs have all been placed in `room`, which is `View::room`.
    pub fn of(view: &View, room: &Topology, pool: &Pool) -> Option<Self> {
        let room = room.for_pool(&room.spread(pool.id));
        let slices = room.spots().len();
        let count = u64::from(pool.pg_count);

        let mut loads: BTreeMap<SliceId, u64> = BTreeMap::new();
        for slice in view.pgs_of_pool(pool.id).flat_map(|(_, entry)| &entry.record.target) {
            *loads.entry(*slice).or_default() += 1;
        }
        let members = count * u64::from(pool.copies);
        if pool.removing || loads.values().sum::<u64>() != members {
            return None;
        }

        let bottleneck = Bottleneck::find(&room, &loads, count)?;
        let ideal = ideal_bytes(&room, pool).max(1);
        let lost_percent = (ideal.saturating_sub(bottleneck.pool_bytes) * 100 / ideal) as u64;

        // A slice that has many PGs too many is not short of PGs: it waits for placement.
        let explained_percent = lost_percent.min(100 / bottleneck.members);
        let is_sparse = slices >= MANY_SLICES && members < 2 * slices as u64;
        let is_severe = explained_percent > SEVERE_PERCENT || is_sparse;
        if !is_severe && explained_percent <= NOTABLE_PERCENT {
            return None;
        }

        let aim =
            pgs_for_members(EVEN_PER_SLICE, slices, pool.copies).max(usual(slices, pool.copies, 0).into());
        let factor = aim.div_ceil(count).clamp(2, FACTOR_MAX).min(u64::from(PG_COUNT_MAX) / count);
        if factor <= 1 {
            return None;
        }
        Some(Self { slices, lost_percent, is_severe, wanted: (count * factor) as u32 })
    }
}

/// The slice of a pool that fills first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bottleneck {
    /// What the pool holds when the slice is full, counting one member of each PG.
    pool_bytes: u128,
    /// The members of PGs on the slice.
    members: u64,
}

impl Bottleneck {
    /// `loads` has the members on each slice. `None` if one of those slices is not in `room`.
    fn find(room: &Topology, loads: &BTreeMap<SliceId, u64>, pg_count: u64) -> Option<Self> {
        let mut candidates = Vec::new();
        for (&slice, &members) in loads {
            let slice_bytes = u128::from(room.spot(slice)?.weighted_bytes());
            let pool_bytes = slice_bytes * u128::from(pg_count) / u128::from(members);
            candidates.push(Self { pool_bytes, members });
        }
        candidates.into_iter().min()
    }
}

/// What a pool could hold with any number of PGs, counting one member of each. A host or disk takes one member of a PG, and a
/// larger domain up to its limit.
fn ideal_bytes(room: &Topology, pool: &Pool) -> u128 {
    let (domain, per_domain) = Domain::of(pool, &room.spread(pool.id));

    // For each domain, the sizes of its hosts or disks.
    let mut domains: BTreeMap<_, BTreeMap<u32, u128>> = BTreeMap::new();
    for spot in room.spots() {
        let sizes = domains.entry(domain.id_of(room, spot)).or_default();
        *sizes.entry(spot.domain(pool.failure_domain)).or_default() += u128::from(spot.weighted_bytes());
    }

    let fits = |bytes: u128| {
        let mut usable = 0;
        for sizes in domains.values() {
            let in_domain: u128 = sizes.values().map(|size| bytes.min(*size)).sum();
            usable += in_domain.min(bytes * u128::from(per_domain));
        }
        usable >= bytes * u128::from(pool.copies)
    };

    // A binary search for the most that fits, from the highest bit down.
    let mut bytes = 0;
    for bit in (0..u64::BITS).rev() {
        let larger = bytes | (1 << bit);
        if fits(larger) {
            bytes = larger;
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placing::assigner_of;
    use placement::key;
    use serde_json::{Value, json};
    use wire::control::{Change, KeyValue};
    use wire::{DiskUuid, NodeId, PgId, PoolId};

    fn put(view: &mut View, key: String, value: Value) {
        view.apply(&Change::Put(KeyValue {
            key,
            value: value.to_string(),
            mod_revision: Revision(1),
            lease: None,
        }));
    }

    /// A pool of three copies on hosts that have this many slices of this many MiB.
    fn placed(hosts: &[(u64, u64)], pgs: u32) -> (View, Pool) {
        let mut view = View::default();
        for (id, (count, mib)) in (1u64..).zip(hosts) {
            let slice = |at| json!({"id": SliceId(id * 1000 + at), "core": 0, "size_bytes": mib << 20});
            let disk = |first: u64| {
                let slices = Vec::from_iter((first..*count).take(8).map(slice));
                json!({"uuid": DiskUuid((id + first * 1000).into()), "slices": slices})
            };
            let disks = Vec::from_iter((0..*count).step_by(8).map(disk));
            let node = json!({"id": id, "host": format!("h{id}"), "control": "127.0.0.1:1", "cores": [], "disks": disks});
            put(&mut view, key::node(NodeId(id)), node);
        }

        let id = PoolId(1);
        put(
            &mut view,
            key::pool(id),
            json!({"id": 1, "name": "p", "copies": 3, "min_copies": 2, "pg_count": pgs}),
        );

        let pool = view.pools()[&id].clone();
        let targets = assigner_of(&view, &pool, view.room().into()).unwrap().finish();
        for (index, target) in (0..).zip(targets) {
            let record = json!({"epoch": 1, "target": target, "acting": [], "in_sync": []});
            put(&mut view, key::pg(PgId { pool: id, index }), record);
        }
        (view, pool)
    }

    fn shortage(hosts: &[(u64, u64)], pgs: u32) -> Option<PgShortage> {
        let (view, pool) = placed(hosts, pgs);
        PgShortage::of(&view, &view.room(), &pool)
    }

    #[test]
    fn too_few_pgs_are_a_fault_that_the_wanted_number_ends() {
        let doubled = [(1, 2048), (1, 2048), (1, 2048), (8, 256), (8, 256), (8, 256)];
        // 97 TiB, three times, fill these hosts to 40 %.
        let large = [(32, 2 << 20); 11];
        for (hosts, pgs) in [(&doubled[..], 16), (&large[..], 145)] {
            let found = shortage(hosts, pgs).unwrap();
            assert!(found.is_severe && found.wanted.is_multiple_of(pgs), "{found:?}");
            assert_eq!(shortage(hosts, found.wanted), None);
        }
        assert!(shortage(&large, 145).unwrap().lost_percent > 30);
    }

    #[test]
    fn the_default_is_enough_for_ten_times_the_disks() {
        for hosts in [vec![(1, 2048); 3], vec![(8, 256); 3], vec![(8, 256); 5], vec![(16, 256); 3]] {
            let pgs = usual(hosts.iter().map(|host| host.0 as usize).sum(), 3, 0);
            assert_eq!((shortage(&hosts, pgs), shortage(&hosts.repeat(10), pgs)), (None, None), "{hosts:?}");
        }
        assert_eq!(
            [usual(3, 3, 0), usual(24, 3, 0), usual(24, 3, 16_000), usual(1500, 3, 0)],
            [64, 512, 128, 4096]
        );
    }

    #[test]
    fn the_default_fills_fifty_hosts_of_twelve_drives_evenly() {
        let hosts = [(96, 1_920_000); 50];
        let first = usual(4800, 3, 0);
        let second = usual(4800, 3, first.into());
        assert_eq!([first, second], [12_416, 4656]);

        for pgs in [first, second] {
            let (view, pool) = placed(&hosts, pgs);
            let mut loads: BTreeMap<SliceId, u32> = BTreeMap::new();
            for slice in view.pgs_of_pool(pool.id).flat_map(|(_, entry)| &entry.record.target) {
                *loads.entry(*slice).or_default() += 1;
            }
            let usable_percent = 100 * 3 * pgs / (4800 * loads.values().max().unwrap());
            assert!(usable_percent >= 97, "{pgs} PGs: {usable_percent} %");
        }
    }

    #[test]
    fn a_small_host_is_no_shortage_of_pgs() {
        assert_eq!(shortage(&[(2, 100), (2, 4000), (2, 4000)], 8), None);
    }
}
