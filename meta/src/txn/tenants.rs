//! Tenants' keys, as `key create --tenant` makes them: see `placement::tenants`.
//!
//! The key has the tenant's names as ordinary patterns. NFS clients, S3 clients and hypervisors do not use that key, so the
//! transaction that suspends or removes it also writes the record that closes those names. No image is changed.

use super::access::AccessRefusal;
use super::{AdminError, Keys, TxnBuilder};
use placement::Feature;
use placement::access::{KEYS_MAX, KeyRecord};
use placement::files::Kind;
use placement::tenants::{SEPARATOR, SUSPENDED, mark_of, suspension_of};
use wire::control::MetaRequest;

/// With this many suspended and removed tenants no further one is created. A suspension is never refused.
pub const SUSPENDED_MAX: usize = KEYS_MAX;

/// How the names of a tenant's disks, file systems and stores begin.
pub fn prefixes(name: &str) -> [String; 3] {
    let own = format!("{name}{SEPARATOR}");
    [own.clone(), Kind::FileSystem.image_name(&own), Kind::Store.image_name(&own)]
}

/// The patterns of a tenant's key.
pub fn patterns(name: &str) -> Vec<String> {
    prefixes(name).map(|prefix| prefix + "*").to_vec()
}

/// Whether a key is a tenant's. One whose patterns an older command has changed is not.
pub fn is_tenant(keys: &Keys, record: &KeyRecord) -> bool {
    keys.contains(&mark_of(&record.name)) && record.rights.images == patterns(&record.name)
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
    keys.require(Feature::Suspensions)?;

    let mut txn = TxnBuilder::new(keys);
    txn.put(mark_of(name), &true)?;
    txn.include(resume(keys, name));
    Ok(txn.finish())
}

/// The addition to a key's removal, and to the creation of one that is no tenant's: an older `key rm` leaves the mark behind.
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
