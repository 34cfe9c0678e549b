//! Changes of the quotas and limits of keys and pools.

use super::{AdminError, Keys, TxnBuilder};
use placement::quotas::{Account, QUOTAS, QuotaRecord};
use wire::control::MetaRequest;

/// The prefixes that this module reads.
pub const READS: [&str; 1] = [QUOTAS];

/// The part of [`READS`] that concerns one account.
pub fn reads_of(account: &Account) -> Vec<String> {
    vec![account.key()]
}

/// Replaces an account's record. One that sets nothing is deleted.
pub fn set(keys: &Keys, account: &Account, record: &QuotaRecord) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    if record.quota != Default::default() || !record.limits.is_none() {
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
