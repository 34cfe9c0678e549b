//! Compares the rights of keys, to tell what a change of them opens.

use placement::files::is_volume;
use wire::access::{KeyRole, Right, Rights};

/// The pattern that matches disks, file systems and stores alike.
const EVERY_NAME: &str = "*";

/// Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Read,
    Write,
    Manage,
}

/// One pattern of a tenant's key in one pool, or with `None` in all pools.
struct Grant<'a> {
    level: Level,
    pool: Option<&'a str>,
    pattern: &'a str,
}

impl Grant<'_> {
    fn includes(&self, other: &Self) -> bool {
        self.level >= other.level
            && (self.pool.is_none() || self.pool == other.pool)
            && pattern_includes(self.pattern, other.pattern)
    }

    fn describe(&self) -> String {
        let verb = match self.level {
            Level::Read => "read",
            Level::Write => "read and write",
            Level::Manage => "read, change and remove",
        };
        let images = if self.pattern == EVERY_NAME { "all images" } else { self.pattern };
        match self.pool {
            Some(pool) => format!("{verb} {images} in pool {pool}"),
            None => format!("{verb} {images} in all pools"),
        }
    }
}

/// Whether `outer` matches every name that `inner` does. In doubt it does not, which costs only a needless warning.
fn pattern_includes(outer: &str, inner: &str) -> bool {
    if outer == inner {
        return true;
    }
    // `inner` is matched as a name below, where a `?` would take a `*` for a single character.
    if inner == EVERY_NAME || (outer.contains('?') && inner.contains('*')) {
        return false;
    }

    let probe = Rights { images: vec![outer.to_owned()], ..Rights::default() };
    probe.to_image("", inner) > Right::None
}

fn grants(rights: &Rights) -> Vec<Grant<'_>> {
    let level = match rights.role {
        KeyRole::Monitor => return Vec::new(),
        KeyRole::Backup => Level::Read,
        _ if rights.read_only => Level::Read,
        KeyRole::Client => Level::Write,
        KeyRole::User | KeyRole::Admin => Level::Manage,
    };

    let mut pools = Vec::from_iter(rights.pools.iter().map(|pool| Some(pool.as_str())));
    if pools.is_empty() {
        pools.push(None);
    }
    let mut patterns = Vec::from_iter(rights.images.iter().map(String::as_str));
    if patterns.is_empty() {
        patterns.push(EVERY_NAME);
    }

    let mut grants = Vec::new();
    for pool in pools {
        grants.extend(patterns.iter().map(|pattern| Grant { level, pool, pattern }));
    }
    for text in &rights.also_read {
        grants.push(match text.split_once('/') {
            Some((pool, pattern)) if !is_volume(text) => {
                Grant { level: Level::Read, pool: Some(pool), pattern }
            }
            _ => Grant { level: Level::Read, pool: None, pattern: text },
        });
    }
    grants
}

/// What `new` allows and `old` does not, each as the words after "it can". Suspension is not considered.
pub fn gains(old: &Rights, new: &Rights) -> Vec<String> {
    match (old.role, new.role) {
        (KeyRole::Admin, _)
        | (KeyRole::Monitor | KeyRole::Backup, KeyRole::Monitor)
        | (KeyRole::Backup, KeyRole::Backup) => Vec::new(),
        (_, KeyRole::Backup) => vec!["read all images, and see the cluster's state".to_owned()],
        (_, KeyRole::Admin) => vec!["do everything".to_owned()],
        (_, KeyRole::Monitor) => vec!["see the cluster's state and the names of all images".to_owned()],
        (_, KeyRole::User | KeyRole::Client) => {
            let had = grants(old);
            let is_new = |grant: &&Grant<'_>| !had.iter().any(|old| old.includes(grant));
            grants(new).iter().filter(is_new).map(Grant::describe).collect()
        }
    }
}

/// Whether one tenant's key owns all that another does, and more.
pub fn owns_more(one: &Rights, other: &Rights) -> bool {
    let owned = |rights: &Rights| Rights {
        pools: rights.pools.clone(),
        images: rights.images.clone(),
        ..Rights::default()
    };
    gains(&owned(one), &owned(other)).is_empty() && !gains(&owned(other), &owned(one)).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_access_is_gained_unreported() {
        let mut all = Vec::new();
        for pattern in ["*", "**", "a*", "a?", "a?*", "ab", "*b", "fs/*", "fs/a"] {
            for pools in [vec![], vec!["p".to_owned()]] {
                let own = Rights { pools, images: vec![pattern.into()], ..Rights::default() };
                all.push(Rights { read_only: true, ..own.clone() });
                all.push(Rights { also_read: vec!["q/a*".into(), "fs/b".into()], ..own.clone() });
                all.push(own);
            }
        }

        let names = ["a", "ab", "ac", "abc", "b", "fs/a", "fs/b", "s3/a"];
        for old in &all {
            assert!(gains(old, &Rights { read_only: true, ..old.clone() }).is_empty(), "{old}");
            for new in all.iter().filter(|new| gains(old, new).is_empty()) {
                for (pool, name) in names.iter().flat_map(|name| [("p", name), ("q", name)]) {
                    assert!(new.to_image(pool, name) <= old.to_image(pool, name), "{old} -> {new}");
                }
            }
        }
    }
}
