//! Finds the keys that can own the same images.

use placement::access::KeyRecord;
use placement::files::Kind;
use std::collections::BTreeSet;
use wire::access::Rights;

/// Whether a key has all names in its pools, as a hypervisor's does.
pub fn has_all_names(rights: &Rights) -> bool {
    rights.images.is_empty() || rights.images.iter().any(|pattern| pattern == "*")
}

/// Whether some name matches both patterns.
fn patterns_overlap(one: &str, other: &str) -> bool {
    if Kind::of(one) != Kind::of(other) {
        return false;
    }

    let one = Vec::from_iter(one.chars());
    let other = Vec::from_iter(other.chars());

    // Each pair holds a position in either pattern that the same beginning of a name can lead to.
    let mut pending = vec![(0, 0)];
    let mut seen = BTreeSet::new();
    while let Some((left, right)) = pending.pop() {
        if !seen.insert((left, right)) {
            continue;
        }

        match (one.get(left), other.get(right)) {
            (None, None) => return true,
            (Some('*'), None) => pending.push((left + 1, right)),
            (None, Some('*')) => pending.push((left, right + 1)),
            // The star ends here, or takes what the other pattern has next.
            (Some('*'), Some(_)) | (Some(_), Some('*')) => {
                pending.extend([(left + 1, right), (left, right + 1)]);
            }
            (Some(a), Some(b)) if a == b || *a == '?' || *b == '?' => pending.push((left + 1, right + 1)),
            _ => {}
        }
    }
    false
}

/// Whether an image could belong to both keys. What they have by `also_read` is shared on purpose, and does not count.
pub fn overlap(one: &Rights, other: &Rights) -> bool {
    let share_pool = one.pools.is_empty()
        || other.pools.is_empty()
        || one.pools.iter().any(|pool| other.pools.contains(pool));
    if !one.role.is_tenant() || !other.role.is_tenant() || !share_pool {
        return false;
    }

    has_all_names(one)
        || has_all_names(other)
        || one.images.iter().any(|own| other.images.iter().any(|pattern| patterns_overlap(own, pattern)))
}

/// The names of the other keys that share images with a key.
#[derive(Default)]
pub struct Overlaps {
    /// Those with patterns, which seem to keep their images apart.
    pub with_patterns: Vec<String>,
    /// Those that have whole pools.
    pub with_all_names: Vec<String>,
}

impl Overlaps {
    /// The overlaps that the key `name` has with the rights `after`, and did not have `before`.
    pub fn new(
        keys: impl Iterator<Item = KeyRecord>,
        name: &str,
        before: Option<&Rights>,
        after: &Rights,
    ) -> Self {
        let mut overlaps = Self::default();
        for other in keys.filter(|other| other.name != name && overlap(after, &other.rights)) {
            if before.is_some_and(|before| overlap(before, &other.rights)) {
                continue;
            }

            if has_all_names(&other.rights) {
                overlaps.with_all_names.push(other.name);
            } else {
                overlaps.with_patterns.push(other.name);
            }
        }
        overlaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::quotas::owns;

    /// All words of these letters, up to a length.
    fn words(letters: &str, length_max: usize) -> Vec<String> {
        let mut all = vec![String::new()];
        for _ in 0..length_max {
            let longer = all.iter().flat_map(|word| letters.chars().map(move |last| format!("{word}{last}")));
            all = std::iter::once(String::new()).chain(longer).collect();
        }
        all.split_off(1)
    }

    #[test]
    fn keys_overlap_exactly_if_some_name_belongs_to_both() {
        let with_volumes = |disks: Vec<String>| {
            Vec::from_iter(disks.into_iter().flat_map(|word| [format!("fs/{word}"), word]))
        };
        let names = with_volumes(words("ab", 6));
        let keys = Vec::from_iter(with_volumes(words("ab*?", 3)).into_iter().map(|pattern| {
            let rights = Rights { images: vec![pattern], ..Rights::default() };
            let owned = BTreeSet::from_iter(names.iter().filter(|name| owns(&rights, "p", name)));
            (rights, owned)
        }));

        for (one, owned) in &keys {
            for (other, also_owned) in &keys {
                assert_eq!(overlap(one, other), !owned.is_disjoint(also_owned), "{one}; {other}");
            }
        }

        let in_pool = |pool: &str| Rights { pools: vec![pool.to_owned()], ..Rights::default() };
        assert!(overlap(&in_pool("p"), &Rights::default()) && !overlap(&in_pool("p"), &in_pool("q")));
    }
}
