//! The keeper's two computations, which take seconds in a large cluster: from the control core's parts to a journal, and from a
//! journal to a catalogue.

use crate::config::ControlStatus;
use crate::restored::copies::{CopyPart, PartKind};
use crate::restored::packing::{PackedCatalogue, first_images, pack_catalogue};
use crate::restored::{Journal, JournalBuilder};
use placement::{Disk, Node, key};
use std::sync::Arc;
use wire::subscription::key_and_item;
use wire::{NodeId, Revision};

/// The keys whose changes a catalogue gets at once: a split waits for that, and a starting node reads them there.
const URGENT: [&str; 4] =
    [key::POOLS, placement::split::SPLITS, placement::access::ACCESS, placement::restored::RESTORED];

/// The states of one process are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct StateNumber(u64);

/// The metadata as of one revision, ready to be stored.
pub struct JournaledState {
    pub(super) number: StateNumber,
    /// The last state that a catalogue has to have at once.
    pub(super) urgent: StateNumber,
    /// What the disks are to store.
    pub journal: Journal,
}

/// Makes states of the control core's parts.
pub struct StatePacker {
    /// The key of the node's record. It is urgent too, because it names the disks that get copies.
    own_key: String,
    builder: JournalBuilder,
    next: StateNumber,
    urgent: StateNumber,
}

impl StatePacker {
    /// For one process of this node.
    pub fn new(node: NodeId) -> Self {
        let first = StateNumber(1);
        Self { own_key: key::node(node), builder: JournalBuilder::default(), next: first, urgent: first }
    }

    /// Takes the parts that wait, up to the first that completes a state.
    pub fn pack_waiting(&mut self, status: &ControlStatus, wall_ms: u64) -> Option<Arc<JournaledState>> {
        std::iter::from_fn(|| status.take_copy_part()).find_map(|part| self.push(&part, wall_ms))
    }

    /// Takes the next part, and returns the state that it completes.
    pub fn push(&mut self, part: &CopyPart, wall_ms: u64) -> Option<Arc<JournaledState>> {
        if self.is_urgent(part) {
            self.urgent = self.next;
        }

        let journal = self.builder.push(part, wall_ms)?;
        let number = self.next;
        self.next.0 += 1;
        Some(Arc::new(JournaledState { number, urgent: self.urgent, journal }))
    }

    fn is_urgent(&self, part: &CopyPart) -> bool {
        match part.kind {
            PartKind::NewBase | PartKind::Base => false,
            // A base does not tell which of its keys have changed.
            PartKind::BaseComplete(_) => true,
            PartKind::Changes | PartKind::Complete(_) => part.changes.iter().any(|change| {
                let (key, _) = key_and_item(change);
                key == self.own_key || URGENT.iter().any(|prefix| key.starts_with(prefix))
            }),
        }
    }
}

/// A state that is to become a catalogue.
pub struct CatalogueJob {
    pub(super) node: NodeId,
    pub(super) state: Arc<JournaledState>,
    pub(super) bytes_max: usize,
}

impl CatalogueJob {
    /// Packs it. `None` while the cluster or the node has no record.
    pub fn run(self) -> Option<NodeCatalogue> {
        let backup = first_images(&self.state.journal)?;
        let own: Node = backup.get(&key::node(self.node))?;
        Some(NodeCatalogue {
            state: self.state.number,
            revision: backup.revision,
            packed: pack_catalogue(backup, self.bytes_max),
            disks: own.disks,
        })
    }
}

/// A state as a catalogue, with the disks that the node has in that state.
pub struct NodeCatalogue {
    pub(super) state: StateNumber,
    pub(super) revision: Revision,
    pub(super) packed: PackedCatalogue,
    pub(super) disks: Vec<Disk>,
}

impl NodeCatalogue {
    /// Its size on a disk.
    pub fn bytes(&self) -> usize {
        self.packed.bytes.len()
    }
}
