//! The records of tenants, and the names that are theirs.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/tenants/NAME` | `true`, for a tenant's key | `key create --tenant` / `rm` |
//! | `/suspended-tenants/NAME` | `true`, while the tenant's names are closed. It outlasts the key | `key edit --suspend` / `--resume`, `key rm` |
//!
//! A tenant's names are its own name, a dot, and anything. No tenant's name has a dot, so an image's name alone tells whose it is:
//! [`tenant_in`] decides that for quotas, usage, suspension, revocation and erasure. The pools of a tenant's key limit only what that key
//! can use.

use super::files::Kind;
use std::collections::BTreeSet;

/// Prefix of the marks of tenants' keys.
pub const TENANTS: &str = "/tenants/";
/// Prefix of the records of suspended and removed tenants.
pub const SUSPENDED: &str = "/suspended-tenants/";
/// What follows the tenant's name in the names of its images.
pub const SEPARATOR: char = '.';

/// Key of the mark that a key is a tenant's.
pub fn mark_of(name: &str) -> String {
    format!("{TENANTS}{name}")
}

/// Key of a tenant's suspension.
pub fn suspension_of(name: &str) -> String {
    format!("{SUSPENDED}{name}")
}

/// The patterns of a tenant's key.
pub fn patterns(name: &str) -> Vec<String> {
    let own = format!("{name}{SEPARATOR}*");
    vec![own.clone(), Kind::FileSystem.image_name(&own), Kind::Store.image_name(&own)]
}

/// The only tenant that an image's name, or a pattern, can belong to. It need not exist. An image that is in the trash, or that is
/// removed and still has clones, goes by its former name.
pub fn tenant_in(image_name: &str) -> Option<&str> {
    let kind_prefix = Kind::of(image_name).map_or("", Kind::prefix);
    let (tenant, _) = image_name.strip_prefix(kind_prefix)?.split_once(SEPARATOR)?;
    Some(tenant)
}

/// The tenants that have a record below one prefix.
#[derive(Clone, Debug, Default)]
pub struct TenantSet(BTreeSet<String>);

impl TenantSet {
    /// Follows the change of a key, and returns whether it lies below the prefix. A record counts whatever its value is.
    pub fn apply(&mut self, prefix: &str, key: &str, exists: bool) -> bool {
        let Some(tenant) = key.strip_prefix(prefix) else { return false };
        if exists {
            self.0.insert(tenant.to_owned());
        } else {
            self.0.remove(tenant);
        }
        true
    }

    /// Whether this tenant is one of them.
    pub fn contains(&self, tenant: &str) -> bool {
        self.0.contains(tenant)
    }

    /// Whether an image of this name belongs to one of them.
    pub fn owns(&self, image_name: &str) -> bool {
        !self.0.is_empty() && tenant_in(image_name).is_some_and(|tenant| self.0.contains(tenant))
    }
}
