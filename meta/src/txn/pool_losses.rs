//! Which pools each loss of data has hit, so that the backups of other pools stay incremental.
//!
//! Losses are numbered by the count at [`LOSSES`]. Invariant: a loss that the record does not describe has hit every pool. A
//! restore raises the count alone, and so errs on that side.

use super::{AdminError, Keys, put};
use crate::key::LOSSES;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::PoolId;
use wire::control::Write;

pub use crate::key::POOL_LOSSES;

/// The pools that the record names. Beyond this, a loss counts for all.
const POOLS_MAX: usize = 256;

/// The value of [`POOL_LOSSES`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PoolLosses {
    /// How often the cluster has given data up.
    pub count: u64,
    /// The last loss that may have hit any pool.
    everywhere: u64,
    /// The last loss of each pool that was hit since.
    pools: BTreeMap<PoolId, u64>,
}

impl PoolLosses {
    /// Needs the prefix [`LOSSES`]. A damaged record describes nothing.
    pub fn read(keys: &Keys) -> Result<Self, AdminError> {
        let count = keys.get(LOSSES)?.unwrap_or(0);
        let record = keys.get::<Self>(POOL_LOSSES).ok().flatten();
        Ok(record.filter(|record| record.count == count).unwrap_or(Self::undescribed(count)))
    }

    fn undescribed(count: u64) -> Self {
        Self { count, everywhere: count, pools: BTreeMap::new() }
    }

    /// The number of the last loss that may have hit one of these pools, or 0.
    pub fn last_in(&self, pools: &[PoolId]) -> u64 {
        pools.iter().filter_map(|pool| self.pools.get(pool).copied()).fold(self.everywhere, u64::max)
    }
}

/// The writes that count a loss in these pools. Reads the prefix [`LOSSES`].
pub(super) fn count_loss_in(keys: &Keys, pools: &BTreeSet<PoolId>) -> Result<[Write; 2], AdminError> {
    let mut record = PoolLosses::read(keys)?;
    let number = record.count + 1;

    record.count = number;
    record.pools.extend(pools.iter().map(|pool| (*pool, number)));
    if record.pools.len() > POOLS_MAX {
        record = PoolLosses::undescribed(number);
    }
    Ok([put(LOSSES.to_owned(), &number)?, put(POOL_LOSSES.to_owned(), &record)?])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::disks::count_loss;
    use crate::txn::unconditional;

    #[test]
    fn a_loss_counts_for_its_pools_and_an_undescribed_one_for_all() {
        let lose = |keys: &Keys, pool| {
            keys.after(&unconditional(count_loss_in(keys, &[PoolId(pool)].into()).unwrap().to_vec()))
        };
        let last =
            |keys: &Keys| [1, 2, 3].map(|pool| PoolLosses::read(keys).unwrap().last_in(&[PoolId(pool)]));

        let keys = lose(&lose(&Keys::default(), 1), 2);
        assert_eq!(last(&keys), [1, 2, 0]);

        let keys = keys.after(&unconditional(vec![count_loss(&keys).unwrap()]));
        assert_eq!(last(&keys), [3, 3, 3]);
        assert_eq!(last(&lose(&keys, 2)), [3, 4, 3]);
    }
}
