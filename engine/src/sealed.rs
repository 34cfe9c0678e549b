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

use crate::core::{DataCore, ticket};
use crate::gather::{Gathered, stamp_of};
use crate::hash::Table;
use crate::invariant::OrBug;
use crate::op::{Stage, range_mask};
use crate::pg::{LocalMember, Pg};
use crate::planted::Bug;
use crate::shared::Shared;
use crate::slab::Key;
use reactor::Env;
use store::{ReadData, StoreError};
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::layers::Ended;
use wire::{Epoch, FrameKind, Header, ImageId, Layer, Revision, Status, Version};

/// Images of one PG whose changes a member notes one by one. Those of further ones count against all images.
const IMAGES_MAX: usize = 1024;

/// What a primary has vouched for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seal {
    epoch: Epoch,
    /// What the member called its process when it was compared.
    process: u64,
    revision: Revision,
    /// Since the last promise, also for images as they are now.
    pub(crate) covers_images: bool,
}

/// The lowest and the highest origin of some changes. Those of one client lie together, far from all others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Span(u64, u64);

impl Default for Span {
    fn default() -> Self {
        Self(u64::MAX, 0)
    }
}

/// The changes since the last seal, and those since the one before.
type Spans = [Span; 2];

/// The changes that a member has applied, and that may not have ended.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed {
    images: Table<ImageId, Spans>,
    others: Spans,
}

impl Unconfirmed {
    #[inline]
    pub(crate) fn note(&mut self, change: &Header) {
        let is_clients = change.flags & (FLAG_RECOVERY | FLAG_PART) == 0;
        let origin = match change.kind {
            FrameKind::SubPurge if is_clients => return,
            FrameKind::SubWrite | FrameKind::SubZero | FrameKind::SubDelete if is_clients => change.origin,
            _ => 0,
        };
        let image = change.object.image.base();
        let has_room = self.images.len() < IMAGES_MAX || self.images.contains_key(&image);
        let [span, _] = if has_room { self.images.entry(image).or_default() } else { &mut self.others };
        *span = Span(span.0.min(origin), span.1.max(origin));
    }

    fn forget(&mut self, ended: Ended) {
        let age = |spans: &mut Spans| {
            *spans = [Span::default(), if ended == Ended::All { Span::default() } else { spans[0] }];
            *spans != Spans::default()
        };
        age(&mut self.others);
        self.images.retain(|_, spans| age(spans));
    }

    /// Whether the client of a read answers for all that are of its image.
    fn are_own(&self, read: &Header) -> bool {
        let (above, up_to) = read.own_changes();
        let mut spans = self.images.get(&read.object.image).into_iter().flatten().chain(&self.others);
        spans.all(|span| *span == Span::default() || above < span.0 && span.1 <= up_to)
    }
}

impl Seal {
    /// What a primary vouches for to itself, in a coded pool: clients ask it for its shard as they ask the others.
    pub(crate) fn own(epoch: Epoch, revision: Revision) -> Self {
        Self { epoch, process: 0, revision, covers_images: true }
    }
}

impl Shared {
    /// Equal on two members exactly when they have the same state of what a read asks for, and never zero.
    fn state_of_stack(&self, at: usize, read: &Header) -> Version {
        let stack = read.object;
        let stamp = |store: &store::SliceStore| match self.cluster_settings.layers.of(stack.image) {
            _ if read.snapshot().is_some() => 0,
            None => store::digest_of(stack, store.lookup(stack)),
            Some(_) => {
                stamp_of(store, stack, store.stack(stack.in_layer(Layer::MAX)).map(|level| level.layer))
            }
        };
        Version { epoch: Epoch(1), counter: self.store_ref(at).map_or(0, stamp) }
    }
}

impl DataCore {
    pub(crate) fn sub_seal(&mut self, env: &mut dyn Env, pg: Key, header: &Header) {
        let Some(local) = self.pgs.get_mut(pg).and_then(|pg| pg.local_mut(header.slice)) else { return };
        local.seal = Seal {
            epoch: header.epoch,
            process: header.version.counter,
            revision: Revision(header.origin),
            ..local.seal
        };
        if let Some(ended) = header.ended() {
            local.seal.covers_images = true;
            local.unconfirmed.forget(ended);
            for (object, version) in std::mem::take(&mut local.tentative) {
                self.shared
                    .store(local.at)
                    .into_iter()
                    .for_each(|store| store.make_stable(env, object, version));
            }
        }
    }

    /// The slice that a client's read names, if it may answer.
    pub(crate) fn sealed_copy(&self, env: &dyn Env, pg: &Pg, header: &Header) -> Option<usize> {
        let local = pg.local(header.slice).filter(|_| header.kind == FrameKind::Read)?;
        let slice = self.shared.slices.get(local.at).filter(|slice| !slice.watch.is_slow())?;
        let process = slice.reopen.process(self.process?.0);
        let leads =
            || pg.primary.as_ref().is_some_and(|primary| primary.slice == local.slice && primary.serves());
        let is_valid = local.seal.epoch == pg.promised
            && (local.seal.process == process || local.seal.process == 0 && leads());
        if local.shard.is_some_and(|shard| range_mask(header.block, header.blocks) & !shard.run() != 0) {
            return None;
        }
        let has_lease = self.shared.lease_holds(env);
        let may_answer = if header.snapshot().is_some() {
            let table = &self.shared.cluster_settings.layers;
            let is_sealed = table.of(header.object.image)?.changed <= local.seal.revision.min(table.settled);
            is_valid && has_lease && is_sealed || self.shared.bug(Bug::ReadUnsealedCopy)
        } else {
            (is_valid && local.seal.covers_images || self.shared.bug(Bug::NearReadUnsealed))
                && (has_lease || self.shared.bug(Bug::NearReadWithoutLease))
                && header.epoch == pg.promised
                && self.is_current(local, header)
        };
        may_answer.then_some(local.at)
    }

    /// Whether a sealed member has the image of a read as its primary would show it.
    fn is_current(&self, local: &LocalMember, read: &Header) -> bool {
        let (settings, image) = (&self.shared.cluster_settings, read.object.image);
        // A change that has not come here yet may be in a snapshot, and then the image must show it, too.
        let sealed_up_to = local.seal.revision.min(settings.layers.settled);
        settings.is_awaited
            && read.blocks != 0
            && !settings.images.was_removed(image)
            && settings.layers.of(image).is_none_or(|layered| layered.changed <= sealed_up_to)
            && match local.shard {
                None => local.unconfirmed.are_own(read) || self.shared.bug(Bug::NearReadUnconfirmed),
                Some(_) => {
                    let tentative = self
                        .shared
                        .store_ref(local.at)
                        .map_or(u32::MAX, |store| store.tentative_blocks(read.object));
                    tentative & range_mask(read.block, read.blocks) == 0
                        || self.shared.bug(Bug::ShardReadsTentative)
                }
            }
    }

    pub(crate) fn start_copy_read(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(op) = self.shared.ops.get_mut(key).or_bug() else { return };
        (op.at, op.on_copy, op.stage) = (at, true, Stage::Started);
        let header = op.header;
        let is_shard = self
            .pgs
            .get(op.pg)
            .and_then(|pg| pg.local(header.slice))
            .is_some_and(|local| local.shard.is_some());
        if is_shard {
            let state = self.shared.state_of_stack(at, &header);
            self.shared.ops.get_mut(key).into_iter().for_each(|op| op.version = state);
        }
        if !self.shared.cluster_settings.is_plain(&header) {
            if let Some(ended) = self.shared.gather(env, key, false).transpose() {
                self.end_copy_read(env, key, ended.ok());
            }
            return;
        }
        let begun = self.shared.slices.get_mut(at).ok_or(StoreError::NotOpen).and_then(|slice| {
            slice.metrics.reads.add(1);
            slice.open_store()?.read(
                key.tagged(ticket::OP),
                header.object,
                header.block,
                header.blocks.into(),
            )
        });
        if begun.is_err() {
            self.end_copy_read(env, key, None);
        }
    }

    /// The store has read from an image without layers.
    pub(crate) fn copy_read(&mut self, env: &mut dyn Env, key: Key, result: Result<ReadData, StoreError>) {
        let answer = result.ok().map(|read| Gathered::Answer(Status::Ok, Some((read.data, read.crcs)), None));
        self.end_copy_read(env, key, answer);
    }

    /// The slice has failed.
    pub(crate) fn end_copy_reads(&mut self, env: &mut dyn Env, at: usize) {
        let reads = self.shared.ops.iter().filter(|(_, op)| op.on_copy && op.at == at);
        for key in reads.map(|(key, _)| key).collect::<Vec<Key>>() {
            self.end_copy_read(env, key, None);
        }
    }

    /// Whatever has gone wrong, the client asks the primary. The store may have looked late, and seen a later change: so all
    /// that let the read of an image begin has to hold still.
    pub(crate) fn end_copy_read(&mut self, env: &mut dyn Env, key: Key, gathered: Option<Gathered>) {
        let Some(op) = self.shared.ops.get(key).or_bug() else { return };
        let (is_snapshot, asked) = (op.header.snapshot().is_some(), &op.header);
        let holds =
            is_snapshot || self.pgs.get(op.pg).and_then(|pg| self.sealed_copy(env, pg, asked)).is_some();
        // A shard says which state it has read, so that must not have changed.
        let is_shard = op.version != Version::default();
        let holds = holds && (!is_shard || op.version == self.shared.state_of_stack(op.at, asked));
        if let Some(Gathered::Answer(status, data, referral)) = gathered.filter(|_| holds) {
            self.shared.refer(key, referral);
            let metrics = &self.shared.metrics;
            match (is_snapshot, is_shard) {
                (true, _) => metrics.snapshot_copy_reads.add(1),
                (false, true) => metrics.shard_reads.add(1),
                (false, false) => metrics.near_reads.add(1),
            }
            self.shared.answer(env, key, status, data);
        } else {
            self.shared.metrics.copy_reads_refused.add(1);
            self.shared.answer(env, key, Status::NotPrimary, None);
        }
        self.shared.ops.remove(key);
    }
}
