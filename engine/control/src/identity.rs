//! Who this node is.

use consensus::Group;
use placement::Feature;
use reactor::session::Identity;
use std::rc::Rc;
use wire::access::Key;
use wire::control::Role;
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
    /// The identity of that group, or while the node has no metadata of the group that its disks belong to.
    pub group_id: Option<GroupId>,
    /// The key that it authenticates with.
    pub key: Option<Key>,
    /// It has had no metadata for a while, or its map is stale: clients are better served by others.
    pub lacks_metadata: bool,
    /// The features in use, which other nodes must have.
    pub required_hello_bits: u8,
}

impl NodeIdentity {
    /// Whether the cluster uses a feature that has a hello bit.
    pub fn requires(&self, feature: Feature) -> bool {
        self.required_hello_bits & feature.hello_bit() != 0
    }

    /// What it says in hellos, and requires of peers. A node that lacks a feature in use stays out: it would serve the
    /// base layer as if it were the image, or a shard as if it were a copy, or move data back.
    pub fn identity(&self) -> Identity<'_> {
        Identity {
            group: self.group_id,
            predecessors: self.group.as_ref().map(|group| group.succeeds.as_slice()),
            features: Feature::hello_bits(Feature::ALL.iter().copied()),
            required: self.required_hello_bits,
            key: self.key,
            encrypts: true,
            ..Identity::new(Some(self.cluster), Role::Node(self.node), self.session)
        }
    }
}
