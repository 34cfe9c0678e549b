//! How many disks, hosts and racks a pool can lose, as its complete members lie now.

use crate::txn::spread::Domain;
use crate::view::View;
use placement::{FailureDomain, Pool, Spot, Topology};
use std::collections::BTreeMap;

/// How many domains of one kind may fail, whichever they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Survival {
    /// With reads and writes going on.
    pub served: usize,
    /// Without loss of data.
    pub survived: usize,
}

impl Survival {
    /// Of a pool's worst PG. Hosts without a label count as standing together.
    pub fn of(view: &View, all: &Topology, pool: &Pool, domain: Domain) -> Self {
        let name = |spot: &Spot| match domain {
            Domain::Disk => (None, spot.domain(FailureDomain::Disk)),
            Domain::Host => (None, spot.domain(FailureDomain::Host)),
            Domain::Above(level) => (all.label(spot, level), 0),
        };
        let each = view.pgs_of_pool(pool.id).map(|(_, entry)| {
            let (record, mut members) = (&entry.record, BTreeMap::<_, Vec<_>>::new());
            let up = || record.in_sync.iter().copied().filter(|slice| view.serves(*slice));
            for spot in up().filter_map(|slice| all.spot(slice)) {
                members.entry(name(spot)).or_default().push(spot.slice);
            }
            let mut sizes: Vec<usize> =
                members.into_values().map(|slices| pool.scheme().count(record, slices)).collect();
            sizes.sort_unstable_by(|a, b| b.cmp(a));
            let have = pool.scheme().count(record, up());
            let may_fail = |needed: usize| {
                (1..=sizes.len())
                    .take_while(|count| sizes[..*count].iter().sum::<usize>() + needed <= have)
                    .count()
            };
            (may_fail(pool.min_copies.into()), may_fail(pool.scheme().needed()))
        });
        let (served, survived) = each.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1))).unwrap_or_default();
        Self { served, survived }
    }
}
