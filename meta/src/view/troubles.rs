//! Lost blocks, background work and backups: a part of the `View`.

use super::{parse, set};
use crate::key::{SEND_HISTORY, SENDING};
use crate::sends::Destination;
use placement::layers::FLATTENING;
use placement::trouble::{self, Job, LostBlocks, Stall};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, PgId};

/// The records of `placement::trouble`, the clones that are being flattened and the runs of `image send`, parsed: a part of the `View`.
#[derive(Debug, Default)]
pub struct Troubles {
    pub(crate) lost: BTreeMap<PgId, LostBlocks>,
    pub(crate) stalls: BTreeMap<(ImageId, Job), Stall>,
    pub(crate) flattening: BTreeSet<ImageId>,
    pub(crate) sends: BTreeMap<ImageId, Vec<Destination>>,
    /// The keys of the runs that have their turn.
    pub(crate) turns: BTreeSet<String>,
}

impl Troubles {
    /// Takes over the change of a key, if it is one of these. Returns the PG if its lost blocks have changed.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<PgId> {
        if let Some(pg) = trouble::parse_lost_key(name) {
            self.lost.remove(&pg);
            self.lost.extend(item.and_then(parse).map(|lost| (pg, lost)));
            return Some(pg);
        }
        if let Some(job) = Job::parse_stall_key(name) {
            self.stalls.remove(&job);
            self.stalls.extend(item.and_then(parse).map(|stall| (job, stall)));
        } else if let Some(image) = name.strip_prefix(FLATTENING).and_then(|number| number.parse().ok()) {
            self.flattening.remove(&image);
            self.flattening.extend(item.map(|_| image));
        } else if let Some(image) = name.strip_prefix(SEND_HISTORY).and_then(|number| number.parse().ok()) {
            set(&mut self.sends, image, item.and_then(parse));
        } else if name.starts_with(SENDING) {
            self.turns.remove(name);
            self.turns.extend(item.map(|_| name.to_owned()));
        }
        None
    }

    /// A PG's lost blocks, if it has any.
    pub fn lost(&self, pg: PgId) -> Option<&LostBlocks> {
        self.lost.get(&pg)
    }

    /// The PGs that have some.
    pub fn with_lost_blocks(&self) -> impl Iterator<Item = PgId> {
        self.lost.keys().copied()
    }

    /// The clones that are being flattened.
    pub fn flattening(&self) -> &BTreeSet<ImageId> {
        &self.flattening
    }
}
