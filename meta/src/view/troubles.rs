//! Lost blocks, background work, backups and stalled requests: a part of the `View`.

use super::{id_after, parse, set, track_presence};
use crate::backup::sends::Destination;
use crate::client_misses::missed_nodes;
use crate::key::{LEFT_OUT, SEND_HISTORY, SENDING};
use placement::absentee::Absence;
use placement::late::{LateCopies, LateCopy, parse_late_key};
use placement::layers::FLATTENING;
use placement::stalls::{CLIENT_STALLS, ClientMiss, NodeStalls};
use placement::trouble::{self, Job, LostBlocks, Stall};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, NodeId, PgId, SliceId};

/// The records of `placement::trouble`, the clones that are being flattened and the runs of `image send`, parsed: a part of the `View`.
#[derive(Debug, Default)]
pub struct Troubles {
    pub(crate) lost: BTreeMap<PgId, LostBlocks>,
    late: BTreeMap<PgId, LateCopies>,
    /// What restored metadata lacks, by key.
    pub(crate) omitted: BTreeMap<String, OmittedRecords>,
    pub(crate) stalls: BTreeMap<(ImageId, Job), Stall>,
    pub(crate) flattening: BTreeSet<ImageId>,
    pub(crate) sends: BTreeMap<ImageId, Vec<Destination>>,
    /// The keys of the runs that have their turn.
    pub(crate) turns: BTreeSet<String>,
    client_stalls: BTreeMap<NodeId, NodeStalls>,
    missed_nodes: BTreeMap<NodeId, u32>,
}

impl Troubles {
    /// Applies the change of a key, if it belongs here. Returns the PG if its lost blocks or late copies have changed.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<PgId> {
        if let Some(pg) = trouble::parse_lost_key(name) {
            set(&mut self.lost, pg, item.and_then(parse));
            return Some(pg);
        }

        if let Some(pg) = parse_late_key(name) {
            set(&mut self.late, pg, item.and_then(parse));
            return Some(pg);
        }

        if let Some(job) = Job::parse_stall_key(name) {
            set(&mut self.stalls, job, item.and_then(parse));
        } else if name.starts_with(LEFT_OUT) {
            set(&mut self.omitted, name.to_owned(), item.and_then(parse));
        } else if let Some(image) = id_after(name, FLATTENING) {
            track_presence(&mut self.flattening, image, item);
        } else if let Some(image) = id_after(name, SEND_HISTORY) {
            set(&mut self.sends, image, item.and_then(parse));
        } else if let Some(node) = id_after(name, CLIENT_STALLS) {
            set(&mut self.client_stalls, node, item.and_then(parse));
            self.missed_nodes = missed_nodes(self.client_misses());
        } else if name.starts_with(SENDING) {
            track_presence(&mut self.turns, name.to_owned(), item);
        }
        None
    }

    /// A PG's lost blocks, if it has any.
    pub fn lost(&self, pg: PgId) -> Option<&LostBlocks> {
        self.lost.get(&pg)
    }

    /// The PGs that have late copies.
    pub fn late(&self) -> &BTreeMap<PgId, LateCopies> {
        &self.late
    }

    /// The late copies of one PG.
    pub fn late_copies(&self, pg: PgId) -> impl Iterator<Item = &LateCopy> {
        self.late.get(&pg).into_iter().flat_map(LateCopies::values)
    }

    /// The copies of a PG that have yet to be compared, although its record may not say so.
    pub fn absences(&self, pg: PgId) -> impl Iterator<Item = (SliceId, &Absence)> {
        let copies = self.late.get(&pg).into_iter().flatten();
        copies.filter_map(|(slice, copy)| Some((*slice, copy.absence.as_ref()?)))
    }

    /// Whether a slice keeps writes of a PG until a person decides.
    pub fn keeps_writes(&self, pg: PgId, slice: SliceId) -> bool {
        self.late.get(&pg).and_then(|copies| copies.get(&slice)).is_some_and(|copy| !copy.kept.is_empty())
    }

    /// The PGs that have lost blocks.
    pub fn with_lost_blocks(&self) -> impl Iterator<Item = PgId> {
        self.lost.keys().copied()
    }

    /// The stalled requests that the clients of each node report.
    pub fn client_stalls(&self) -> &BTreeMap<NodeId, NodeStalls> {
        &self.client_stalls
    }

    /// The faulty links that the clients of all nodes report.
    pub fn client_misses(&self) -> impl Iterator<Item = &ClientMiss> {
        self.client_stalls.values().flat_map(|node| &node.misses)
    }

    /// The nodes that should not be primaries, each with the number of hosts and keys that miss it.
    pub fn missed_nodes(&self) -> &BTreeMap<NodeId, u32> {
        &self.missed_nodes
    }

    /// The clones that are being flattened.
    pub fn flattening(&self) -> &BTreeSet<ImageId> {
        &self.flattening
    }
}

/// Records of an image that found no room on the disks.
#[derive(Clone, Default, Debug, serde::Serialize, serde::Deserialize)]
pub struct OmittedRecords {
    pub image: ImageId,
    /// The layers of snapshots, each as its distance from the one before: that compresses to almost nothing.
    pub snapshots: Vec<u32>,
    /// Whether its labels and schedule are among them.
    pub options: bool,
}
