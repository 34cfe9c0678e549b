//! What a client's key allows.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What a key is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeyRole {
    /// Everything.
    Admin,
    /// Some images.
    #[default]
    User,
    /// Sees the cluster's state, and no image's contents. Changes nothing.
    Monitor,
    /// Uses some images, but cannot create, remove or configure any.
    Client,
    /// Lets another cluster's backup job read all images. It changes nothing but that job's own snapshots.
    Backup,
}

impl KeyRole {
    /// Whether the key is confined to its pools and patterns.
    pub fn is_tenant(self) -> bool {
        matches!(self, Self::User | Self::Client)
    }

    /// Whether the key may use the images of a suspended tenant, which still need their backups.
    pub fn ignores_suspensions(self) -> bool {
        matches!(self, Self::Admin | Self::Backup)
    }

    /// Whether a backup job copies such a key. Any other would give the source power over the cluster that keeps its backups.
    pub fn is_copied(self) -> bool {
        matches!(self, Self::User | Self::Client | Self::Monitor)
    }
}

/// What may be done with an image. Each includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Right {
    /// Nothing: it is not even seen.
    #[default]
    None,
    /// See its records, and how much space it takes.
    See,
    /// Read it and its snapshots.
    Read,
    /// Write it. All roles but `KeyRole::Client` may then also configure and remove it.
    Write,
}

/// What a key allows. Only users and clients have pools and patterns. A field that this version does not know might restrict
/// the key, so such a record opens nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rights {
    /// The role.
    pub role: KeyRole,
    /// The names of the pools that its images are in; none: any pool.
    #[serde(default)]
    pub pools: Vec<String>,
    /// Patterns of their names, with `*` and `?`; none: any name.
    #[serde(default)]
    pub images: Vec<String>,
    /// It only reads them.
    #[serde(default)]
    pub read_only: bool,
    /// Further images that it may read, such as the parents of its clones: `PATTERN` in any pool, or `POOL/PATTERN`.
    #[serde(default)]
    pub also_read: Vec<String>,
    /// The key is refused until it is resumed. The field is absent unless it is true.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.suspended {
            f.write_str("suspended; otherwise ")?;
        }

        let verb = match self.role {
            KeyRole::Admin => return f.write_str("everything"),
            KeyRole::Monitor => return f.write_str("sees the cluster's state"),
            KeyRole::Backup => return f.write_str("reads all images for a backup job"),
            KeyRole::User if self.read_only => "reads",
            KeyRole::User => "reads and changes",
            KeyRole::Client if self.read_only => "as a client, reads",
            KeyRole::Client => "as a client, reads and writes",
        };
        match self.images.as_slice() {
            [] => write!(f, "{verb} all images")?,
            patterns => write!(f, "{verb} {}", patterns.join(", "))?,
        }
        match self.pools.as_slice() {
            [] => f.write_str(" in all pools")?,
            pools => write!(f, " in pool {}", pools.join(", "))?,
        }

        if !self.also_read.is_empty() {
            write!(f, "; reads {}", self.also_read.join(", "))?;
        }
        Ok(())
    }
}

/// Whether a name fits a pattern, in time that is at most the product of their lengths.
fn fits(pattern: &str, name: &str) -> bool {
    let mut pattern = pattern.chars();
    let mut name = name.chars();
    // The rest of the pattern after the last star, and the rest of the name after what that star has matched.
    let mut backtrack = None;

    loop {
        let unmatched = name.clone();
        match (pattern.next(), name.next()) {
            (Some('*'), _) => {
                name = unmatched;
                backtrack = Some((pattern.clone(), name.clone()));
            }
            (None, None) => return true,
            (Some(wanted), Some(found)) if wanted == '?' || wanted == found => {}
            _ => {
                // The last star takes one more character.
                let Some((pattern_rest, name_rest)) = &mut backtrack else { return false };
                if name_rest.next().is_none() {
                    return false;
                }
                pattern = pattern_rest.clone();
                name = name_rest.clone();
            }
        }
    }
}

impl Rights {
    /// The rights of a role, with no further limit.
    pub fn of(role: KeyRole) -> Self {
        Self { role, ..Self::default() }
    }

    fn has_pool(&self, pool: &str) -> bool {
        self.pools.is_empty() || self.pools.iter().any(|own| own == pool)
    }

    /// The patterns of `also_read` that hold in a pool.
    fn also_read_in<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = &'a str> {
        self.also_read.iter().filter_map(move |text| match text.split_once('/') {
            Some((kind @ ("fs" | "s3"), _)) if pool != kind => Some(text.as_str()),
            Some((own, pattern)) => (own == pool).then_some(pattern),
            None => Some(text.as_str()),
        })
    }

    /// What it may do with the image of this name in this pool.
    pub fn to_image(&self, pool: &str, image: &str) -> Right {
        // No pattern of disks fits a file system or a store by chance.
        let kind = |name: &str| ["fs/", "s3/"].into_iter().find(|prefix| name.starts_with(prefix));
        let fit = |pattern: &str| fits(pattern, image) && (pattern == "*" || kind(pattern) == kind(image));
        let is_own =
            self.has_pool(pool) && (self.images.is_empty() || self.images.iter().any(|pattern| fit(pattern)));
        match self.role {
            KeyRole::Admin => Right::Write,
            KeyRole::Monitor => Right::See,
            KeyRole::Backup => Right::Read,
            KeyRole::User | KeyRole::Client if is_own && !self.read_only => Right::Write,
            KeyRole::User | KeyRole::Client if is_own || self.also_read_in(pool).any(fit) => Right::Read,
            KeyRole::User | KeyRole::Client => Right::None,
        }
    }

    /// Whether the image is a store that it may not write, and whose access keys would let it. A backup job has to carry those.
    pub fn hides_secrets_of(&self, pool: &str, image: &str) -> bool {
        image.starts_with("s3/") && self.role != KeyRole::Backup && self.to_image(pool, image) < Right::Write
    }

    /// Whether it sees every image of a pool.
    pub fn sees_all_of(&self, pool: &str) -> bool {
        !self.role.is_tenant() || self.images.is_empty() && self.has_pool(pool)
    }

    /// Whether an image that it may use can be in this pool.
    pub fn sees_pool(&self, pool: &str) -> bool {
        !self.role.is_tenant() || self.has_pool(pool) || self.also_read_in(pool).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_fit_whole_names() {
        for (pattern, name) in [("vm*", "vm"), ("vm*", "vm-1"), ("*", ""), ("v?-*-d", "vü-a-d-d"), ("a", "a")]
        {
            assert!(fits(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("vm*", "xvm"), ("vm", "vm1"), ("vm?", "vm"), ("*-d", "a-d-e"), ("", "a")] {
            assert!(!fits(pattern, name), "{pattern} {name}");
        }
        assert!(!fits(&"*a".repeat(60), &"a".repeat(59)));
    }

    #[test]
    fn a_user_has_its_own_images_and_reads_what_was_added() {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect();
        let rights = Rights {
            pools: list("ssd"),
            images: list("vm*"),
            also_read: list("hdd/base*"),
            ..Rights::default()
        };
        assert_eq!(rights.to_image("ssd", "vm1"), Right::Write);
        assert_eq!(rights.to_image("hdd", "base1"), Right::Read);
        for (pool, image) in [("hdd", "vm1"), ("ssd", "db"), ("ssd", "base1")] {
            assert_eq!(rights.to_image(pool, image), Right::None);
        }
        let files = Rights { images: list("f* fs/home"), also_read: list("fs/b*"), ..Rights::default() };
        let found = ["fs/home", "fs/base", "fs/other"].map(|image| files.to_image("ssd", image));
        assert_eq!(found, [Right::Write, Right::Read, Right::None]);
        let stores = Rights { images: list("s* s3/main"), also_read: list("s3/b*"), ..Rights::default() };
        let found = ["s3/main", "s3/base", "s3/other"].map(|image| stores.to_image("ssd", image));
        assert_eq!(found, [Right::Write, Right::Read, Right::None]);
        assert!(rights.sees_pool("hdd") && !rights.sees_pool("cold") && !rights.sees_all_of("ssd"));
        assert_eq!(Rights { read_only: true, ..rights }.to_image("ssd", "vm1"), Right::Read);
        assert_eq!(Rights::of(KeyRole::Monitor).to_image("ssd", "vm1"), Right::See);
    }
}
