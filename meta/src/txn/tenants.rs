//! Tenants' keys, as `key create --tenant` makes them: see `placement::tenants`.
//!
//! The key has the tenant's names as ordinary patterns. NFS clients, S3 clients and hypervisors do not use that key, so the
//! transaction that suspends or removes it also writes the record that closes those names. No image is changed.

#[cfg(test)]
mod tests;

pub use placement::tenants::patterns;

use super::access::{AccessRefusal, find_key, reads_key};
use super::edit::Purpose;
use super::{AdminError, Keys, TxnBuilder, images};
use crate::selection::{ImageSet, of_tenant};
use placement::access::{KEYS_MAX, KeyRecord};
use placement::layers::{self, Trashed, key_of};
use placement::quotas::Ownership;
use placement::tenants::{SEPARATOR, SUSPENDED, mark_of, suspension_of};
use placement::{Image, key};
use wire::ImageId;
use wire::control::MetaRequest;

/// With this many suspended and removed tenants no further one is created. A suspension is never refused.
pub const SUSPENDED_MAX: usize = KEYS_MAX;

/// What a key owns. It reads the key's mark.
pub fn ownership(keys: &Keys, record: &KeyRecord) -> Option<Ownership> {
    Ownership::of_key(&record.name, &record.rights, keys.contains(&mark_of(&record.name)))
}

/// Whether a key owns the image of this name in this pool.
pub fn owns(keys: &Keys, record: &KeyRecord, pool: &str, image: &str) -> bool {
    ownership(keys, record).is_some_and(|own| own.includes(pool, image))
}

/// Whether a key is a tenant's.
pub fn is_tenant(keys: &Keys, record: &KeyRecord) -> bool {
    matches!(ownership(keys, record), Some(Ownership::Tenant(_)))
}

/// Whether a tenant's names are closed.
pub fn is_suspended(keys: &Keys, name: &str) -> bool {
    keys.contains(&suspension_of(name))
}

/// The addition to the creation of a tenant's key. It opens the names of a removed tenant again, and also reads [`SUSPENDED`].
pub fn create(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    if name.contains(SEPARATOR) {
        return Err(AccessRefusal::TenantName.into());
    }
    if keys.names(SUSPENDED).count() >= SUSPENDED_MAX {
        return Err(AccessRefusal::TooManySuspended.into());
    }

    let mut txn = TxnBuilder::new(keys);
    txn.put(mark_of(name), &true)?;
    txn.include(resume(keys, name));
    Ok(txn.finish())
}

/// The addition to a key's removal, and to the creation of one that is not a tenant's: the metadata may still hold the mark of a removed key.
pub fn unmark(keys: &Keys, name: &str) -> MetaRequest {
    let mut txn = TxnBuilder::new(keys);
    if keys.contains(&mark_of(name)) {
        txn.delete(mark_of(name));
    }
    txn.finish()
}

/// Closes a tenant's names.
pub(super) fn suspend(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    txn.put(suspension_of(name), &true)?;
    Ok(txn.finish())
}

/// Opens a tenant's names, if they are closed.
pub fn resume(keys: &Keys, name: &str) -> MetaRequest {
    let mut txn = TxnBuilder::new(keys);
    if is_suspended(keys, name) {
        txn.require_unchanged(suspension_of(name));
        txn.delete(suspension_of(name));
    }
    txn.finish()
}

/// The prefixes from which `View::images_owned_by` finds the file systems and stores of any key.
pub fn reads_volumes() -> Vec<String> {
    let tables = [key::IMAGES, layers::OPTIONS].map(|table| ImageSet::Volumes.in_table(table));
    tables.into_iter().chain([key::POOLS.to_owned()]).collect()
}

/// The prefixes that [`images_of`] reads.
pub fn reads_images(name: &str) -> Vec<String> {
    vec![of_tenant(name), key::POOLS.to_owned()]
}

/// A tenant's disks, file systems and stores, in all pools and in the trash.
pub fn images_of(keys: &Keys, name: &str) -> Result<Vec<Image>, AdminError> {
    Ok(keys.view()?.images_owned_by(&Ownership::Tenant(name.to_owned())).cloned().collect())
}

/// Refuses unless this is a tenant whose key was removed, and whose names are still closed. It reads `access::reads_key`.
pub fn require_removed(keys: &Keys, name: &str) -> Result<(), AdminError> {
    if find_key(keys, name).is_ok_and(|record| is_tenant(keys, &record)) {
        return Err(AccessRefusal::TenantHasKey(name.to_owned()).into());
    }
    if !is_suspended(keys, name) {
        return Err(AdminError::not_found("removed tenant", name));
    }
    Ok(())
}

/// The prefixes that [`trash`] reads.
pub fn reads_trash(name: &str, image: ImageId) -> Vec<String> {
    [images::reads_remove(image), reads_key(name), vec![key::POOLS.to_owned()]].concat()
}

/// Moves an image of a removed tenant to the trash. One that is there already gets the expiry, if it has none.
///
/// Returns false and changes nothing if the image is gone, or has been renamed to somebody else's since it was listed.
pub fn trash(
    keys: &Keys,
    name: &str,
    image: ImageId,
    since_ms: u64,
    expires_ms: Option<u64>,
) -> Result<(bool, MetaRequest), AdminError> {
    require_removed(keys, name)?;
    let mut txn = TxnBuilder::new(keys);
    if !images_of(keys, name)?.iter().any(|own| own.id == image) {
        return Ok((false, txn.finish()));
    }

    // Whatever gives the tenant its names back deletes this record.
    txn.require_unchanged(suspension_of(name));

    let mut options = images::options_of(keys, image)?;
    match options.trashed.take() {
        None => txn.include(images::trash(keys, image, since_ms, expires_ms)?),
        Some(entry) if entry.expires_ms.is_none() && expires_ms.is_some() => {
            options.trashed = Some(Trashed { since_ms, expires_ms, ..entry });
            txn.put(key_of(layers::OPTIONS, image), &options)?;
        }
        Some(_) => {}
    }

    let mut request = txn.finish();
    Purpose::Upkeep.claim_reserve(&mut request);
    Ok((true, request))
}
