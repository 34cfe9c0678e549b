//! What was done to the tree, and what was seen of it. It outlives every process.
//!
//! A *view* is a snapshot or the head of an image. A *cell* is a block or a sector, named by a `BlockAddress` of image 0.

use super::client::PlannedOp;
use super::operator::Command;
use crate::check::history::{BlockAddress, Stamp, Value};
use crate::world::Faults;
use client::Space;
use placement::Image;
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer, Revision};

/// An image and one of its snapshots.
pub(super) type SnapId = (ImageId, Layer);

/// When a command took effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub start: Stamp,
    /// When it returned, or would have.
    pub end: Option<Stamp>,
    pub revision: Revision,
    /// Virtual time, for reports.
    pub at: u64,
}

pub(super) struct Snap {
    pub name: String,
    pub bytes: u64,
    /// The same for all of a group.
    pub span: Span,
    /// What has been read of it.
    pub cells: BTreeMap<BlockAddress, Value>,
    /// It has its name still.
    pub listed: bool,
    /// Somebody has asked for its removal, or the schedule may.
    pub doomed: bool,
    /// A clone or a rollback began from it, so it has to be read before it goes.
    pub is_source: bool,
}

impl Snap {
    pub(super) fn value(&self, cell: BlockAddress) -> Option<Value> {
        if cell.offset() >= self.bytes { Some(0) } else { self.cells.get(&cell).copied() }
    }
}

/// What a command did to the head.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reset {
    /// It became a copy of this snapshot.
    To(SnapId),
    /// It lost these bytes.
    Cut(u64, u64),
}

pub(super) struct Volume {
    /// Its latest record, and the revision of that.
    pub record: (Image, Revision),
    pub listed: bool,
    /// Somebody has asked for its removal, or set a date for it.
    pub doomed: bool,
    /// Operations beyond this may be refused: it was that small, or in the trash.
    pub safe_bytes: u64,
    /// Until it is flattened.
    pub parent: Option<SnapId>,
    /// Bytes that are flattened, once somebody has asked for that.
    pub flattened: Option<u64>,
    /// The revision for which everything past its end was erased.
    pub wiped: Revision,
    pub resets: Vec<(Span, Reset)>,
    /// The layers that rollbacks began, and the one that each lies on.
    pub forks: BTreeMap<Layer, Layer>,
    /// What was read of the head last.
    pub cells: BTreeMap<BlockAddress, Value>,
}

impl Volume {
    /// Whether a view consists of this layer, among others.
    pub(super) fn sees(&self, view: Option<Layer>, layer: Layer) -> bool {
        let mut top = view.unwrap_or(Layer::MAX);
        while let Some((_, below)) = self.forks.range(..=top).next_back().filter(|fork| *fork.0 > layer) {
            top = *below;
        }
        layer <= top
    }
}

/// What a bitmap or an image scan said of a view.
pub(super) struct Claim {
    pub image: ImageId,
    pub view: Option<Layer>,
    /// What it was compared with; `None`: zeroes.
    pub other: Option<SnapId>,
    pub span: Span,
    /// Blocks, and whether they differ.
    pub blocks: Vec<(u64, bool)>,
}

/// What the operator works towards after the faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Goal {
    /// No schedule, nothing in the trash, and nothing half done.
    Tidy,
    /// No image.
    Empty,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(super) images: BTreeMap<ImageId, Volume>,
    pub(super) snaps: BTreeMap<SnapId, Snap>,
    pub(super) claims: Vec<Claim>,
    /// The metadata that it reflects, and a moment before any later revision.
    pub(super) known: (Revision, Stamp),
    /// The command whose outcome is open.
    pub(super) command: Option<Command>,
    /// This many writes to these images are still to follow each other closely, to straddle a snapshot.
    pub(super) rush: (u32, Vec<ImageId>),
    /// Replaced processes, by client and process, and whether each still has something in flight.
    pub(super) replaced: BTreeMap<(usize, usize), bool>,
    pub(super) goal: Option<Goal>,
    /// The read-back, for any client to take.
    pub(super) errands: Vec<PlannedOp>,
    /// What image scans have to find, once everything is at rest.
    pub(super) spaces: BTreeMap<ImageId, Space>,
    pub(super) counts: Faults,
}

impl Model {
    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(super) fn listed(&self) -> impl Iterator<Item = (ImageId, &Volume)> {
        self.images.iter().filter(|(_, volume)| volume.listed).map(|(id, volume)| (*id, volume))
    }

    /// An image's snapshots that have a name.
    pub(super) fn snaps_of(&self, image: ImageId) -> impl Iterator<Item = (Layer, &Snap)> {
        let all = self.snaps.range((image, Layer::BASE)..=(image, Layer::MAX));
        all.filter(|(_, snap)| snap.listed).map(|((_, layer), snap)| (*layer, snap))
    }

    pub(super) fn bytes(&self, image: ImageId, view: Option<Layer>) -> u64 {
        view.map_or(self.images[&image].record.0.size_bytes, |layer| self.snaps[&(image, layer)].bytes)
    }

    /// The views whose data has to be kept: those with a name, and their ancestors.
    pub(super) fn needed(&self) -> BTreeSet<(ImageId, Option<Layer>)> {
        let mut views = BTreeSet::new();
        for (id, volume) in self.listed() {
            let ancestors = std::iter::successors(volume.parent, |(image, _)| self.images[image].parent);
            let own = self.snaps_of(id).map(|(layer, _)| (id, layer));
            views.extend(own.chain(ancestors).map(|(image, layer)| (image, Some(layer))).chain([(id, None)]));
        }
        views
    }

    /// A snapshot or rollback that is not settled yet.
    pub(super) fn unsettled(&self) -> Option<Span> {
        let resets = self.images.values().flat_map(|volume| &volume.resets);
        let rollbacks = resets.filter(|(_, reset)| matches!(reset, Reset::To(_))).map(|(span, _)| *span);
        self.snaps.values().map(|snap| snap.span).chain(rollbacks).find(|span| span.end.is_none())
    }

    /// Something that is half done.
    pub(super) fn unfinished(&self) -> Option<String> {
        let image = self.listed().find_map(|(id, volume)| match volume.parent.and(volume.flattened) {
            Some(bytes) => Some(format!("image {id} is flattened up to {bytes}")),
            None => volume.record.0.shrinking_from.map(|_| format!("image {id} is shrinking")),
        });
        let late =
            self.replaced.iter().find(|(_, busy)| **busy).map(|(who, _)| format!("process {who:?} is busy"));
        image
            .or(late)
            .or_else(|| self.unsettled().map(|span| format!("revision {} is not settled", span.revision)))
    }
}
