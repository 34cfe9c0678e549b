//! Finds the keys and the removed tenants that own an image, without trying every key.

use placement::quotas::Ownership;
use placement::tenants::{SUSPENDED, TENANTS, TenantSet, tenant_in};
use std::collections::{BTreeMap, BTreeSet};
use wire::access::Rights;

/// Stands for all pools. No pool has this name.
const ANY_POOL: &str = "";

/// The owners of images. A tenant is found by an image's name. Other keys are indexed by their pools and by what their patterns begin
/// with, so only those whose patterns begin with a wildcard are tried for every image of their pools.
///
/// Invariant: `owners` and `candidates` follow from the other fields, in whichever order those have changed.
#[derive(Debug, Default)]
pub struct OwnerIndex {
    /// The keys of users and clients.
    keys: BTreeMap<String, Rights>,
    marks: TenantSet,
    suspensions: TenantSet,
    /// What each of those keys owns, and each removed tenant whose name no such key has.
    owners: BTreeMap<String, Ownership>,
    /// By pool and by the text before a pattern's first wildcard. No set is empty.
    candidates: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

/// The pools and the beginnings of names under which a key is indexed.
fn places(ownership: &Ownership) -> Vec<(&str, &str)> {
    let Ownership::Patterns(own) = ownership else { return Vec::new() };

    let mut beginnings = Vec::from_iter(own.images.iter().filter_map(|it| it.split(['*', '?']).next()));
    if beginnings.is_empty() {
        beginnings.push("");
    }

    let pools = own.pools.iter().map(String::as_str).chain(own.pools.is_empty().then_some(ANY_POOL));
    pools.flat_map(|pool| beginnings.iter().map(move |beginning| (pool, *beginning))).collect()
}

impl OwnerIndex {
    /// Follows a change of a key, and returns whether it owns other images now. `None` is its removal.
    pub fn set(&mut self, name: &str, rights: Option<&Rights>) -> bool {
        match rights.filter(|rights| rights.role.is_tenant()) {
            Some(rights) => self.keys.insert(name.to_owned(), rights.clone()),
            None => self.keys.remove(name),
        };
        self.reindex(name)
    }

    /// Follows the change of a tenant's mark or suspension, and returns whether that tenant owns other images now. Any other key of the
    /// metadata is ignored.
    pub fn apply_tenant_record(&mut self, key: &str, exists: bool) -> bool {
        let Some(name) = key.strip_prefix(TENANTS).or_else(|| key.strip_prefix(SUSPENDED)) else {
            return false;
        };

        self.marks.apply(TENANTS, key, exists);
        self.suspensions.apply(SUSPENDED, key, exists);
        self.reindex(name)
    }

    fn reindex(&mut self, name: &str) -> bool {
        let new = match self.keys.get(name) {
            Some(rights) => Ownership::of_key(name, rights, self.marks.contains(name)),
            None => self.suspensions.contains(name).then(|| Ownership::Tenant(name.to_owned())),
        };
        if self.owners.get(name) == new.as_ref() {
            return false;
        }

        let old = self.owners.remove(name);
        for (pool, beginning) in old.iter().flat_map(places) {
            self.unlink(pool, beginning, name);
        }
        for (pool, beginning) in new.iter().flat_map(places) {
            let of_pool = self.candidates.entry(pool.to_owned()).or_default();
            of_pool.entry(beginning.to_owned()).or_default().insert(name.to_owned());
        }
        self.owners.extend(new.map(|new| (name.to_owned(), new)));
        true
    }

    fn unlink(&mut self, pool: &str, beginning: &str, name: &str) {
        let Some(of_pool) = self.candidates.get_mut(pool) else { return };
        let Some(keys) = of_pool.get_mut(beginning) else { return };

        keys.remove(name);
        if keys.is_empty() {
            of_pool.remove(beginning);
        }
        if of_pool.is_empty() {
            self.candidates.remove(pool);
        }
    }

    /// The names of the keys and the removed tenants, sorted.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &String> {
        self.owners.keys()
    }

    /// The number of users' and clients' keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Whether a user's or a client's key has this name.
    pub fn contains(&self, name: &str) -> bool {
        self.keys.contains_key(name)
    }

    /// Whether this is a tenant whose key was removed, and whose names are still closed.
    pub fn is_removed_tenant(&self, name: &str) -> bool {
        self.owners.contains_key(name) && !self.contains(name)
    }

    /// The owners that have to be tried for an image.
    pub(crate) fn candidates(&self, pool: &str, image: &str) -> BTreeSet<&String> {
        let beginnings = (0..=image.len()).filter_map(|len| image.get(..len));
        let pools = [ANY_POOL, pool].into_iter().filter_map(|pool| self.candidates.get(pool));
        let by_patterns = pools.flat_map(|of_pool| beginnings.clone().filter_map(|it| of_pool.get(it)));

        let tenant = tenant_in(image).and_then(|tenant| self.owners.get_key_value(tenant));
        by_patterns.flatten().chain(tenant.map(|(name, _)| name)).collect()
    }

    /// The keys and the removed tenant that own an image, sorted.
    pub fn owners(&self, pool: &str, image: &str) -> impl Iterator<Item = &String> {
        let owns = move |name: &&String| self.owners.get(*name).is_some_and(|own| own.includes(pool, image));
        self.candidates(pool, image).into_iter().filter(owns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::quotas::owns;

    #[test]
    fn the_index_finds_what_trying_every_key_does() {
        let pools: [&[&str]; 3] = [&[], &["p"], &["p", "q"]];
        let patterns: [&[&str]; 8] =
            [&[], &["*"], &["vm*", "vm1*"], &["v?1"], &["vm1"], &["*1"], &["fs/*"], &["vü*", "s3/a"]];
        let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
        let all = Vec::from_iter(pools.iter().flat_map(|pools| {
            patterns.map(|images| Rights { pools: texts(pools), images: texts(images), ..Rights::default() })
        }));

        let mut index = OwnerIndex::default();
        for shift in 0..3 {
            let names = (0..all.len()).map(|number| format!("k{number:02}"));
            let keys = Vec::from_iter(names.zip(all.iter().cycle().skip(shift)));
            assert!(keys.iter().all(|(name, rights)| index.set(name, Some(rights))));

            for pool in ["p", "q", "r"] {
                for image in ["vm1", "vm12", "vü1", "v", "fs/vm1", "s3/a", "x"] {
                    let expected = keys.iter().filter(|(_, it)| owns(it, pool, image)).map(|(name, _)| name);
                    assert!(index.owners(pool, image).eq(expected), "{pool} {image}");
                }
            }
        }

        assert!(index.candidates("r", "x").len() < patterns.len());
        for number in 0..all.len() {
            index.set(&format!("k{number:02}"), None);
        }
        assert!(index.candidates.is_empty());
    }
}
