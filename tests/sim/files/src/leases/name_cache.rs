//! A model of the names that Linux uses without asking a FUSE mount.

use files_protocol::{Handle, Inode};
use reactor::Mono;
use std::collections::BTreeMap;

#[derive(Clone, Copy)]
pub struct Dentry {
    /// `None` for a name that is missing.
    pub file: Option<Handle>,
    pub until: Mono,
}

#[derive(Default)]
pub struct NameCache {
    dentries: BTreeMap<(Inode, Vec<u8>), Dentry>,
    /// How many names this host has changed. The kernel's locks keep a lookup from undoing such a change.
    pub version: u64,
}

impl NameCache {
    pub fn get(&self, directory: Handle, name: &str, now: Mono) -> Option<Dentry> {
        self.dentries.get(&(directory.inode, name.into())).copied().filter(|dentry| now < dentry.until)
    }

    /// `version` is from before the lookup.
    pub fn insert(&mut self, version: u64, directory: Handle, name: &str, dentry: Dentry) {
        if version == self.version {
            self.dentries.insert((directory.inode, name.into()), dentry);
        }
    }

    pub fn forget(&mut self, directory: Handle, name: &[u8]) {
        self.version += 1;
        self.dentries.remove(&(directory.inode, name.into()));
    }
}
