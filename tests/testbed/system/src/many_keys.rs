//! Many tenants' keys, each with a quota. Their records are written directly: commands would take minutes.

use crate::many_images::commit;
use admin_cluster::cluster::Cluster;
use meta::txn::put;
use placement::access::{KeyRecord, KeySecret, key_of};
use placement::quotas::{Account, Quota, QuotaRecord};
use std::ops::Range;
use wire::access::{Rights, Secret};

pub const QUOTA_BYTES: u64 = 1 << 40;

/// A name as long as those that platforms give. The key owns the images whose names begin with it.
pub fn name(number: usize) -> String {
    format!("tenant-{number:05}-0123456789abcdef0123456789abcdef")
}

pub fn add(admin: &mut Cluster, numbers: Range<usize>) {
    let records = numbers.flat_map(|number| {
        let name = name(number);
        let mut secret = [0; 32];
        secret[..8].copy_from_slice(&(number as u64).to_le_bytes());
        let secrets = vec![KeySecret { verifier: Secret::new(secret).verifier(), created_ms: 1 }];

        let rights = Rights { images: vec![format!("{name}*"), format!("fs/{name}*")], ..Rights::default() };
        let quota = Quota { bytes: Some(QUOTA_BYTES), ..Quota::default() };
        let limits = put(Account::Key(name.clone()).key(), &QuotaRecord { quota, ..QuotaRecord::default() });
        [limits.unwrap(), put(key_of(&name), &KeyRecord { name, rights, secrets }).unwrap()]
    });
    commit(admin, records);
}
