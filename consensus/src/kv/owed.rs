//! The room that is owed to images for the keys of their holds, so that each can be opened and taken over in full metadata.
//!
//! An image gets the record of its hold when it is first opened, and the list of its former hosts when it first changes hosts.

use crate::bounds::{FORMER_HOSTS_BYTES, HOLD_BYTES};

const IMAGES: &str = "/images/";
const HOLDS: &str = "/holds/";
const FORMER_HOSTS: &str = "/was";

/// How many durable keys there are of each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct OwedRoom {
    images: u64,
    holds: u64,
    former_hosts: u64,
}

impl OwedRoom {
    fn count_of(&mut self, key: &str) -> Option<&mut u64> {
        match key.strip_prefix(HOLDS) {
            Some(rest) if rest.ends_with(FORMER_HOSTS) => Some(&mut self.former_hosts),
            Some(rest) => (!rest.contains('/')).then_some(&mut self.holds),
            None => key.starts_with(IMAGES).then_some(&mut self.images),
        }
    }

    pub(crate) fn add(&mut self, key: &str) {
        if let Some(count) = self.count_of(key) {
            *count += 1;
        }
    }

    pub(crate) fn remove(&mut self, key: &str) {
        if let Some(count) = self.count_of(key) {
            *count = count.saturating_sub(1);
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.images.saturating_sub(self.holds) * HOLD_BYTES
            + self.images.saturating_sub(self.former_hosts) * FORMER_HOSTS_BYTES
    }
}
