//! The I/O limits that pools and keys give to new disks.

use super::{AdminError, Keys, tenants};
use placement::access::{KeyRecord, key_of};
use placement::files::is_volume;
use placement::quotas::{Account, QUOTAS, QuotaRecord};
use placement::{Limits, Pool};

/// The limits that allow only what both do.
pub(super) fn strictest(one: Limits, other: Limits) -> Limits {
    if other.is_none() {
        return one;
    }
    if one.is_none() {
        return other;
    }

    let lower = |one: u64, other: u64| [one, other].into_iter().filter(|limit| *limit > 0).min().unwrap_or(0);
    Limits {
        iops: lower(one.iops, other.iops),
        bytes_per_second: lower(one.bytes_per_second, other.bytes_per_second),
        burst_s: one.burst_s.min(other.burst_s),
    }
}

/// The strictest limits of the pool and of all keys that own the name, whoever creates the image. Reads `selection::owners_of`.
pub(super) fn of_new_image(keys: &Keys, pool: &Pool, name: &str) -> Result<Limits, AdminError> {
    let mut limits = Limits::default();
    // A volume's I/O passes through gateways that serve other tenants too, so they must not hold it back.
    if is_volume(name) {
        return Ok(limits);
    }

    for record_key in keys.names(QUOTAS) {
        let applies = match Account::parse(record_key) {
            Some(Account::Pool(id)) => id == pool.id,
            Some(Account::Key(owner)) => {
                // A key whose record is damaged owns nothing.
                let owner = keys.get::<KeyRecord>(&key_of(&owner)).ok().flatten();
                owner.is_some_and(|owner| tenants::owns(keys, &owner, &pool.name, name))
            }
            None => false,
        };
        if applies && let Some(record) = keys.get::<QuotaRecord>(record_key)? {
            limits = strictest(limits, record.limits);
        }
    }
    Ok(limits)
}
