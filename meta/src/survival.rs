//! How many disks, hosts and racks a pool can lose, as its complete members lie now.

use crate::txn::spread::Domain;
use crate::view::View;
use placement::{PgRecord, Pool, Topology};
use std::collections::BTreeMap;

/// How many domains of one kind may fail, whichever they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Survival {
    /// This many may fail while reads and writes continue.
    pub served: usize,
    /// This many may fail without loss of data.
    pub survived: usize,
}

impl Survival {
    /// The figures of a pool's worst PG. Hosts without a label count as being in one domain.
    pub fn of(view: &View, topology: &Topology, pool: &Pool, domain: Domain) -> Self {
        let pgs = view
            .pgs_of_pool(pool.id)
            .map(|(_, entry)| Self::of_pg(view, topology, pool, domain, &entry.record));
        pgs.reduce(Self::worst).unwrap_or(Self { served: 0, survived: 0 })
    }

    fn worst(self, other: Self) -> Self {
        Self { served: self.served.min(other.served), survived: self.survived.min(other.survived) }
    }

    fn of_pg(view: &View, topology: &Topology, pool: &Pool, domain: Domain, record: &PgRecord) -> Self {
        let scheme = pool.scheme();
        let complete = record.in_sync.iter().copied().filter(|slice| view.serves(*slice));

        let mut by_domain: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for spot in complete.clone().filter_map(|slice| topology.spot(slice)) {
            by_domain.entry(domain.id_of(topology, spot)).or_default().push(spot.slice);
        }

        // In the worst case the domains with the most members fail first.
        let mut sizes: Vec<usize> =
            by_domain.into_values().map(|slices| scheme.count(record, slices)).collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));

        let members = scheme.count(record, complete);
        Self {
            served: tolerated_failures(&sizes, members, pool.min_copies.into()),
            survived: tolerated_failures(&sizes, members, scheme.needed()),
        }
    }
}

/// How many domains of these sizes may fail, in order, while `needed` of all `members` are left.
fn tolerated_failures(sizes: &[usize], members: usize, needed: usize) -> usize {
    let mut lost = 0;
    for (failures, size) in sizes.iter().enumerate() {
        lost += size;
        if lost + needed > members {
            return failures;
        }
    }
    sizes.len()
}
