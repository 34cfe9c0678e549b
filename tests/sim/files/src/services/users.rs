//! The demand for leaders: gateways that call, mounts that are quiet, and the work that stores have of their own.

use super::metadata::Metadata;
use meta::mounts::{Mounts, NodeMounts};
use placement::files::leader_key;
use reactor::Mono;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, NodeId};

/// The node that all users are connected to.
const NODE: NodeId = NodeId(9);
/// How long that node lists a volume after a gateway has last asked for its leader.
pub const LISTED_MS: u64 = 5_000;
/// The cluster's date at the start of a seed, in milliseconds.
const FIRST_DATE_MS: u64 = 1_800_000_000_000;

pub fn date_ms(at: Mono) -> u64 {
    FIRST_DATE_MS + at.0 / 1_000_000
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// A gateway sends calls without a pause, and asks for a leader if it finds none.
    Calls,
    /// The volume is mounted, and its leader hears nothing of that.
    QuietMount,
}

#[derive(Default)]
pub struct Users {
    pub uses: BTreeMap<ImageId, Use>,
    /// When each store has work to do. Only its leader knows that.
    pub work_due: BTreeMap<ImageId, Mono>,
    /// Until when the node lists each volume as wanted.
    listed_until: BTreeMap<ImageId, Mono>,
    published_wanted: BTreeSet<ImageId>,
    published_mounts: NodeMounts,
}

impl Users {
    /// Whether a volume is in use, or still listed as wanted.
    pub fn keep_awake(&self, volume: ImageId) -> bool {
        self.uses.contains_key(&volume) || self.listed_until.contains_key(&volume)
    }

    /// Updates the node's records.
    pub fn step(&mut self, now: Mono, metadata: &mut Metadata) {
        let mut mounts = NodeMounts::default();
        for (&volume, &kind) in &self.uses {
            if kind == Use::QuietMount {
                mounts.file_systems.insert(volume, Mounts { count: 1, first: None });
            } else if metadata.lease_of(&leader_key(volume)).is_none() {
                self.listed_until.insert(volume, now.plus_ms(LISTED_MS));
            }
        }
        if mounts != self.published_mounts {
            metadata.put(meta::mounts::key_of(NODE), json!(mounts).to_string(), None);
            self.published_mounts = mounts;
        }

        self.listed_until.retain(|_, until| now < *until);
        let wanted = BTreeSet::from_iter(self.listed_until.keys().copied());
        if wanted != self.published_wanted {
            metadata.put(meta::wanted::key_of(NODE), json!(wanted).to_string(), None);
            self.published_wanted = wanted;
        }
    }
}
