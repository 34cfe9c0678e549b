//! Changes of the quotas and limits of keys and pools.

use super::{AdminError, Keys, TxnBuilder};
use placement::quotas::{Account, QUOTAS, QuotaRecord};
use placement::{Live, Node, key};
use wire::control::MetaRequest;

/// The prefixes that this module reads.
pub const READS: [&str; 3] = [QUOTAS, key::NODES, key::LIVE];

/// Refuses while a node that is up would ignore what restricts a tenant.
pub fn check_nodes(keys: &Keys) -> Result<(), AdminError> {
    for node in keys.all::<Node>(key::NODES)? {
        if keys.get::<Live>(&key::live(node.id))?.is_some_and(|live| !live.knows_tenants) {
            return Err(AdminError::KnowsNoTenants(node.id));
        }
    }
    Ok(())
}

/// Replaces an account's record. One that sets nothing is deleted.
pub fn set(keys: &Keys, account: &Account, record: &QuotaRecord) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    if record.quota != Default::default() || !record.limits.is_none() {
        check_nodes(keys)?;
        txn.put(account.key(), record)?;
    } else if keys.contains(&account.key()) {
        txn.require_unchanged(account.key());
        txn.delete(account.key());
    }
    Ok(txn.finish())
}

/// Makes one transaction of two.
pub fn join(first: MetaRequest, second: MetaRequest) -> MetaRequest {
    let keys = Keys::default();
    let mut txn = TxnBuilder::new(&keys);
    txn.include(first);
    txn.include(second);
    txn.finish()
}
