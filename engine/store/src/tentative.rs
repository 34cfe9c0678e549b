//! Shards of coded objects, and their two versions.

use reactor::{Env, IoBuf};
use wire::shard::{Shard, ShardNote, Stripe};
use wire::{ObjectId, Version};

use crate::store::SliceStore;
use crate::types::StoreError;

/// A change of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardChange<'a> {
    /// The object.
    pub object: ObjectId,
    /// The version that it brings.
    pub version: Version,
    /// What it is made of, and what the whole object is afterwards.
    pub note: ShardNote,
    /// The shard's own blocks that it brings. Of the others it keeps those that the marks still call for.
    pub mask: u32,
    /// These, one behind the other.
    pub data: &'a [IoBuf],
    /// Their checksums.
    pub crcs: &'a [u32],
}

/// What a slice holds of a coded object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardStates {
    /// The state that pages hold, or will.
    pub stable: Held,
    /// A later one that may yet be undone.
    pub tentative: Option<Held>,
}

/// One state of a coded object on a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Held {
    /// The whole object.
    pub stripe: Stripe,
    /// Which shard of it is here; `None` unless it is live.
    pub shard: Option<Shard>,
}

impl ShardStates {
    /// What `lookup` shows.
    pub fn newest(self) -> Held {
        self.tentative.unwrap_or(self.stable)
    }
}

#[allow(unused_variables)]
impl SliceStore {
    /// Changes a shard. `Done { ticket }` tells when that is durable. On `Err` nothing has happened.
    ///
    /// The base becomes the stable state, and the object's other state goes. The change itself is tentative, unless its note
    /// says that it is stable: then it is all that is left. `StoreError::OtherVersion`: `Base::Changes` names a version that is
    /// not here, or is here as another shard.
    pub fn change_shard(
        &mut self,
        env: &mut dyn Env,
        ticket: u64,
        change: ShardChange<'_>,
    ) -> Result<(), StoreError> {
        Err(StoreError::Invalid)
    }

    /// Makes the tentative state of an object stable, if it has this version. It never fails or waits, and starts no commit:
    /// its record goes with the next one.
    pub fn make_stable(&mut self, env: &mut dyn Env, object: ObjectId, version: Version) {}

    /// What is here of a coded object, mutations not yet durable included.
    pub fn shard_states(&self, object: ObjectId) -> ShardStates {
        ShardStates::default()
    }

    /// All objects that have a tentative state, with its version, in an order that is the same in every run.
    pub fn tentative(&self) -> impl Iterator<Item = (ObjectId, Version)> + '_ {
        std::iter::empty()
    }

    /// The blocks that tentative states of any layer of this object's stack have changed. All, where that is not known.
    pub fn tentative_blocks(&self, object: ObjectId) -> u32 {
        0
    }

    /// Reads those of a shard's own blocks in `mask` that it stores, at exactly this version, tentative or stable. Ends with
    /// `StoreEvent::Object`. `StoreError::OtherVersion`, now or in the event: that shard of that version is not here.
    pub fn read_shard(
        &mut self,
        ticket: u64,
        object: ObjectId,
        shard: Shard,
        version: Version,
        mask: u32,
    ) -> Result<(), StoreError> {
        Err(StoreError::Invalid)
    }
}
