//! Members answer reads, too: those of snapshots, and those of clients on their host.
//!
//! A member cannot tell by itself that it has everything, nor that what it has will stay. So the primary *seals* it, once per tick
//! while there is news. The seal ends with the epoch, and when the member's store is opened again.
//!
//! - **A snapshot** is read up to the settled revision that the seal names. The member needs its node's lease: only then is nothing
//!   compacted away that it takes for a snapshot.
//! - **An image as it is now** has nothing newer anywhere that anybody has seen: a change ends only with this member's confirmation,
//!   and an epoch without the member waits until its node knows (`control::fence`). What remains is that a change here may yet be
//!   undone. So the member notes whose changes it has applied to each image, until a seal says that they have ended. A client knows
//!   that of its own, and sends no read while one of them overlaps it: it is answered if all that are noted are its own.
//! - **A shard** of a coded pool needs no such notes: a change that may be undone is tentative, and no blocks are read that one has
//!   changed. The answer names the state of the stack, so that a client puts together only what belongs together.

use crate::gather::stamp_of;
use crate::hash::Table;
use crate::shared::Shared;
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::layers::Ended;
use wire::{Epoch, FrameKind, Header, ImageId, Layer, Revision, Version};

/// Images of one PG whose changes a member notes one by one. Those of further ones count against all images.
const IMAGES_MAX: usize = 1024;

/// What a primary has vouched for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seal {
    pub(crate) epoch: Epoch,
    /// What the member called its process when it was compared.
    pub(crate) process: u64,
    pub(crate) revision: Revision,
    /// Since the last promise, also for images as they are now.
    pub(crate) covers_images: bool,
}

/// The lowest and the highest origin of some changes. Those of one client lie together, far from all others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OriginSpan {
    lowest: u64,
    highest: u64,
}

impl OriginSpan {
    const EMPTY: Self = Self { lowest: u64::MAX, highest: 0 };

    #[inline]
    fn include(&mut self, origin: u64) {
        self.lowest = self.lowest.min(origin);
        self.highest = self.highest.max(origin);
    }
}

#[derive(Clone, Copy, Debug)]
struct OriginSpans {
    /// The changes since the last seal.
    newer: OriginSpan,
    /// Those between the last two seals.
    older: OriginSpan,
}

impl Default for OriginSpans {
    fn default() -> Self {
        Self { newer: OriginSpan::EMPTY, older: OriginSpan::EMPTY }
    }
}

impl OriginSpans {
    fn on_seal(&mut self, ended: Ended) {
        self.older = if ended == Ended::All { OriginSpan::EMPTY } else { self.newer };
        self.newer = OriginSpan::EMPTY;
    }
}

/// The changes that a member has applied, and that may not have ended.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed {
    images: Table<ImageId, OriginSpans>,
    others: OriginSpans,
}

impl Unconfirmed {
    #[inline]
    pub(crate) fn note(&mut self, change: &Header) {
        let is_clients = change.flags & (FLAG_RECOVERY | FLAG_PART) == 0;
        let origin = match change.kind {
            FrameKind::SubPurge if is_clients => return,
            FrameKind::SubWrite | FrameKind::SubZero | FrameKind::SubDelete if is_clients => change.origin(),
            // No client owns this origin, so all reads of the image go to the primary until it is forgotten.
            _ => 0,
        };

        let image = change.object.image.base();
        let has_room = self.images.len() < IMAGES_MAX || self.images.contains_key(&image);
        let spans = if has_room { self.images.entry(image).or_default() } else { &mut self.others };
        spans.newer.include(origin);
    }

    /// Forgets the changes that a seal declares ended.
    pub(crate) fn forget(&mut self, ended: Ended) {
        self.others.on_seal(ended);
        self.images.retain(|_, spans| {
            spans.on_seal(ended);
            spans.older != OriginSpan::EMPTY
        });
    }

    /// Whether all such changes of a read's image were made by the reader itself.
    pub(crate) fn are_own(&self, read: &Header) -> bool {
        let (above, up_to) = read.own_changes();
        let is_own =
            |span: OriginSpan| span == OriginSpan::EMPTY || above < span.lowest && span.highest <= up_to;
        let are_own = |spans: &OriginSpans| is_own(spans.newer) && is_own(spans.older);
        self.images.get(&read.object.image).is_none_or(are_own) && are_own(&self.others)
    }
}

impl Seal {
    /// Stands for the process in the seal that a primary gives itself.
    pub(crate) const OWN_PROCESS: u64 = 0;

    /// What a primary vouches for to itself, in a coded pool: clients ask it for its shard as they ask the others.
    pub(crate) fn own(epoch: Epoch, revision: Revision) -> Self {
        Self { epoch, process: Self::OWN_PROCESS, revision, covers_images: true }
    }
}

impl Shared {
    /// Equal on two members exactly when they have the same state of what a read asks for, and never zero.
    pub(crate) fn state_of_stack(&self, at: usize, read: &Header) -> Version {
        let stack = read.object;
        let stamp = |store: &engine_store::SliceStore| match self.cluster_settings.layers.of(stack.image) {
            _ if read.snapshot().is_some() => 0,
            None => engine_store::digest_of(stack, store.lookup(stack)),
            Some(_) => {
                stamp_of(store, stack, store.stack(stack.in_layer(Layer::MAX)).map(|level| level.layer))
            }
        };
        Version { epoch: Epoch(1), counter: self.store_ref(at).map_or(0, stamp) }
    }
}
