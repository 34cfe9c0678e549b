//! Who this node is.

use consensus::Group;
use reactor::session::Identity;
use std::rc::Rc;
use wire::access::Key;
use wire::control::Role;
use wire::frame::{FLAG_CODES, FLAG_LAYERS, FLAG_LAYOUT, FLAG_NAMES_POOLS, FLAG_SPLITS};
use wire::{ClusterId, GroupId, NodeId, SessionId};

/// Who this node is, in its hellos.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The running session.
    pub session: SessionId,
    /// Its metadata group, as the metadata says: peers of other groups are refused.
    pub group: Option<Rc<Group>>,
    /// The same, or while it has no metadata the group that its disks belong to.
    pub belongs: Option<GroupId>,
    /// What it calls with.
    pub key: Option<Key>,
    /// It has had no metadata for a while: clients are better served by others.
    pub waits: bool,
    /// A pool is being split.
    pub has_splits: bool,
    /// The cluster has snapshots or clones.
    pub has_layers: bool,
    /// It has an erasure-coded pool.
    pub has_codes: bool,
    /// Racks, classes or weights decide where data lies.
    pub has_layout: bool,
    /// A volume has its names in a pool of their own.
    pub has_names_pools: bool,
}

impl NodeIdentity {
    /// What it says in hellos, and requires of peers. A node that lacks a feature in use stays out: it would serve the
    /// base layer as if it were the image, or a shard as if it were a copy, or move data back.
    pub fn identity(&self) -> Identity<'_> {
        let flag = |in_use, flag| if in_use { flag } else { 0 };
        Identity {
            group: self.belongs,
            predecessors: self.group.as_ref().map(|group| group.succeeds.as_slice()),
            features: FLAG_LAYERS | FLAG_CODES | FLAG_LAYOUT | FLAG_SPLITS | FLAG_NAMES_POOLS,
            required: flag(self.has_layers, FLAG_LAYERS)
                | flag(self.has_codes, FLAG_CODES)
                | flag(self.has_layout, FLAG_LAYOUT)
                | flag(self.has_splits, FLAG_SPLITS)
                | flag(self.has_names_pools, FLAG_NAMES_POOLS),
            key: self.key,
            encrypts: true,
            ..Identity::new(Some(self.cluster), Role::Node(self.node), self.session)
        }
    }
}
