//! Who this node is.

use consensus::Group;
use reactor::session::Identity;
use std::rc::Rc;
use wire::access::Key;
use wire::control::Role;
use wire::frame::HELLO_FLAGS;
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
    /// See `Identity::barred`.
    pub barred: Rc<[NodeId]>,
}

impl NodeIdentity {
    /// What it says in hellos, and requires of peers.
    pub fn identity(&self) -> Identity<'_> {
        Identity {
            group: self.group_id,
            predecessors: self.group.as_ref().map(|group| group.succeeds.as_slice()),
            required: HELLO_FLAGS,
            barred: &self.barred,
            key: self.key,
            encrypts: true,
            ..Identity::new(Some(self.cluster), Role::Node(self.node), self.session)
        }
    }
}
