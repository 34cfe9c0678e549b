//! What a voter is given and what it gives back, in every phase.

use crate::bounds::VOTERS_MAX;
use crate::codec::{Body, Packet};
use crate::error::{MetaError, WaitReason};
use crate::journal::{RegionConfig, RegionLocation};
use crate::kv::Kv;
use crate::machine::Publication;
use crate::planted::Planted;
use crate::requests::Requests;
use crate::status::MetaCounters;
use reactor::{DiskIndex, Env};
use std::collections::{BTreeSet, VecDeque};
use wire::control::{Change, KeyValue, MetaReply, VoterAddress};
use wire::{ClusterId, GroupId, NodeId, Revision};

/// What a voter must know.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// This node; not 0.
    pub node: NodeId,
    /// The voters that found the group, the same on each of them. They count when the regions of all of them are blank;
    /// who belongs to the group later is in the region.
    pub voters: Vec<NodeId>,
    /// Voters that this node's disks know of: a blank node tells them that it waits.
    pub remembered: Vec<NodeId>,
    /// The group that this node's disks belong to, and a revision that its metadata had at that time: a region that ends
    /// before it went back to an older state.
    pub seen: Option<(GroupId, Revision)>,
    /// A revision that this node's disks know to be committed, or 0. Its region need not have it, but every leader must.
    pub committed: Revision,
    /// Where nodes are reached, as far as configured: published when the members change.
    pub addresses: Vec<VoterAddress>,
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk that holds the region.
    pub disk: DiskIndex,
    /// Start of the region in bytes, a multiple of 4096.
    pub region_offset: u64,
    /// Length of the region in bytes, at least `REGION_BYTES_MIN`, fixed for the life of the region. The
    /// smallest bounds the keys of all voters: see `MetaNode::set_member_regions`.
    pub region_len: u64,
    /// Tokens of disk operations: the upper 32 bits are these, the lower 32 bits are the node's own.
    pub tokens: u64,
    /// Deliberate bugs, for tests.
    pub planted: Planted,
}

impl MetaConfig {
    pub(crate) fn is_founder(&self) -> bool {
        self.voters.contains(&self.node)
    }

    pub(crate) fn validate(&self) -> Result<(), MetaError> {
        if self.node == NodeId(0) || self.voters.contains(&NodeId(0)) {
            return Err(MetaError::Config("node 0 cannot vote"));
        }

        let count = self.voters.len();
        let has_duplicates = BTreeSet::from_iter(&self.voters).len() != count;
        if self.is_founder() && (has_duplicates || count > VOTERS_MAX || count.is_multiple_of(2)) {
            return Err(MetaError::Config("voters must be 1, 3, 5 or 7 different nodes"));
        }
        Ok(())
    }

    pub(crate) fn region(&self) -> RegionConfig {
        let location = RegionLocation {
            disk: self.disk,
            offset: self.region_offset,
            len: self.region_len,
            tokens: self.tokens,
        };
        RegionConfig { location, cluster: self.cluster, node: self.node, planted: self.planted }
    }

    /// A node's configured address. It is empty if there is none, as in messages.
    pub(crate) fn address_of(&self, node: NodeId) -> &str {
        self.addresses.iter().find(|known| known.node == node).map_or("", |known| &known.address)
    }
}

/// What a voter gives to its owner.
#[derive(Clone, PartialEq, Debug)]
pub enum MetaOutput {
    /// Carry these bytes to this voter's `on_message`. May be lost, doubled, delayed or reordered.
    Send {
        /// The voter.
        to: NodeId,
        /// At most `MESSAGE_BYTES_MAX`.
        bytes: Vec<u8>,
    },
    /// A submitted request is answered.
    Reply {
        /// From `submit`.
        ticket: u64,
        /// The answer.
        reply: MetaReply,
    },
    /// All keys of the local replica: at the start of a run, when it says that the replica is ready, and after each gap, such as
    /// a snapshot from the leader. Its revision is at least that of the output before.
    State(Box<Kv>),
    /// The local replica has changed. Revisions rise, and a consumer that applies all `changes` to the last `State` has exactly `kv()`.
    Changes {
        /// The store's revision after them.
        revision: Revision,
        /// In write order.
        changes: Vec<Change>,
    },
    /// Leader or term have changed.
    Leader {
        /// The leader, as far as this voter knows.
        leader: Option<NodeId>,
        /// Raft's term.
        term: u64,
        /// This voter leads.
        is_me: bool,
    },
    /// This node has no state to continue from. It waits until a leader fills it, or until all configured voters found a group
    /// (`MetaNode::set_free`). Its replica stays as it is meanwhile.
    Waits(WaitReason),
    /// The group has lost committed changes that this voter has. It keeps its region, and takes no part, until the owner has
    /// saved these keys and called `MetaNode::release_region`.
    Diverged {
        /// Their revision, in the history that was lost.
        revision: Revision,
        /// All keys.
        items: Vec<KeyValue>,
    },
    /// This voter has stopped for good. The last output but for replies.
    Failed(MetaError),
}

/// What the node lends to its current phase for one call.
pub(crate) struct Ctx<'a> {
    pub env: &'a mut dyn Env,
    pub out: &'a mut VecDeque<MetaOutput>,
    pub requests: &'a mut Requests,
    pub config: &'a MetaConfig,
    pub counters: &'a mut MetaCounters,
}

impl Ctx<'_> {
    pub fn send(&mut self, to: NodeId, body: Body) {
        let bytes = Packet { cluster: self.config.cluster, from: self.config.node, body }.encode();
        self.out.push_back(MetaOutput::Send { to, bytes });
    }

    /// Passes changes on to the watchers.
    pub fn publish(&mut self, publication: Option<Publication>) {
        self.out.extend(publication.map(|publication| match publication {
            Publication::Changes { revision, changes } => MetaOutput::Changes { revision, changes },
            Publication::State(kv) => MetaOutput::State(kv),
        }));
    }
}
