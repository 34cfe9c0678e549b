//! The core answers reads as a sealed member. `crate::sealed` has the rules.

use super::DataCore;
use super::pg::Pg;
use crate::gather::{GatherFrom, Gathered};
use crate::local_member::LocalMember;
use crate::op::{OpStage, range_mask, verifier_of};
use crate::planted::Bug;
use crate::sealed::Seal;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::ticket;
use engine_store::{ReadData, StoreError};
use reactor::Env;
use reactor::invariant::OrBug;
use wire::layers::Ended;
use wire::{FrameKind, Header, InFlightBound, Status, Version};

/// Whether a member's seal is of the present epoch, and of the store that is open now, which peers know as `process`.
#[inline]
fn has_valid_seal(pg: &Pg, local: &LocalMember, process: u64) -> bool {
    let leads =
        || pg.primary.as_ref().is_some_and(|primary| primary.slice == local.slice && primary.serves());
    local.seal.epoch == pg.promised
        && (local.seal.process == process || local.seal.process == Seal::OWN_PROCESS && leads())
}

impl DataCore {
    /// Takes a primary's seal.
    pub(crate) fn on_seal(&mut self, env: &mut dyn Env, pg: Key, header: &Header) {
        let Some(local) = self.pgs.get_mut(pg).and_then(|pg| pg.local_mut(header.slice)) else { return };
        local.seal = Seal {
            epoch: header.epoch,
            process: header.sealed_process().0,
            revision: header.sealed_revision(),
            ..local.seal
        };

        if let Some(ended) = header.ended() {
            local.seal.covers_images = true;
            local.unconfirmed.forget(ended);
            if ended == Ended::All {
                local.in_flight_bound = Some(InFlightBound::ZERO);
            }

            for (object, version) in std::mem::take(&mut local.tentative) {
                if let Ok(store) = self.shared.store(local.at) {
                    store.make_stable(env, object, version);
                }
            }
        }
    }

    /// The slice that a client's read names, if it may answer.
    pub(crate) fn sealed_copy(&self, env: &dyn Env, pg: &Pg, read: &Header) -> Option<usize> {
        let local = pg.local(read.slice).filter(|_| read.kind == FrameKind::Read)?;
        let slice = self.shared.slices.get(local.at).filter(|slice| !slice.watch.is_slow())?;
        if local.shard.is_some_and(|shard| range_mask(read.block, read.blocks) & !shard.run() != 0) {
            return None;
        }

        let process = slice.reopen.process(self.process?.0);
        let may_answer = if read.snapshot().is_some() {
            self.may_read_snapshot(env, pg, local, process, read)
        } else {
            self.may_read_head(env, pg, local, process, read)
        };
        may_answer.then_some(local.at)
    }

    fn may_read_snapshot(
        &self,
        env: &dyn Env,
        pg: &Pg,
        local: &LocalMember,
        process: u64,
        read: &Header,
    ) -> bool {
        let layers = &self.shared.cluster_settings.layers;
        let Some(layered) = layers.of(read.object.image) else { return false };
        if self.shared.bug(Bug::ReadUnsealedCopy) {
            return true;
        }

        has_valid_seal(pg, local, process)
            && self.shared.lease_holds(env)
            && layered.changed <= local.seal.revision.min(layers.settled)
    }

    /// Whether a member may answer for an image as it is now.
    #[inline]
    fn may_read_head(
        &self,
        env: &dyn Env,
        pg: &Pg,
        local: &LocalMember,
        process: u64,
        read: &Header,
    ) -> bool {
        let mut is_sealed = has_valid_seal(pg, local, process) && local.seal.covers_images;
        let mut has_lease = self.shared.lease_holds(env);
        if self.shared.bug(Bug::NearReadUnsealed) {
            is_sealed = true;
        }
        if self.shared.bug(Bug::NearReadWithoutLease) {
            has_lease = true;
        }

        is_sealed
            && has_lease
            && read.epoch == pg.promised
            && self.is_current(local, read)
            && self.is_final(local, read)
    }

    /// Whether a sealed member has all that its primary would show of a read's image.
    fn is_current(&self, local: &LocalMember, read: &Header) -> bool {
        let settings = &self.shared.cluster_settings;
        let image = read.object.image;
        // A change that has not come here yet may be in a snapshot, and then the image must show it, too.
        let sealed_up_to = local.seal.revision.min(settings.layers.settled);

        settings.is_awaited
            && !read.is_block_query()
            && !settings.images.was_removed(image)
            && settings.layers.of(image).is_none_or(|layered| layered.changed <= sealed_up_to)
    }

    /// Whether nothing that a read would see can still be undone.
    fn is_final(&self, local: &LocalMember, read: &Header) -> bool {
        if local.shard.is_none() {
            if self.shared.bug(Bug::NearReadUnconfirmed) {
                return true;
            }
            return local.unconfirmed.are_own(read);
        }

        if self.shared.bug(Bug::ShardReadsTentative) {
            return true;
        }
        let store = self.shared.store_ref(local.at);
        let tentative = store.map_or(ALL_BLOCKS, |store| store.tentative_blocks(read.object));
        tentative & range_mask(read.block, read.blocks) == 0
    }

    pub(crate) fn start_copy_read(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(op) = self.shared.ops.get_mut(key).or_bug() else { return };
        op.at = at;
        op.on_copy = true;
        op.stage = OpStage::Started;
        let header = op.header;

        let local = self.pgs.get(op.pg).and_then(|pg| pg.local(header.slice));
        let is_shard = local.is_some_and(|local| local.shard.is_some());
        if is_shard {
            let state = self.shared.state_of_stack(at, &header);
            if let Some(op) = self.shared.ops.get_mut(key).or_bug() {
                op.version = state;
            }
        }

        if !self.shared.cluster_settings.is_plain(&header) {
            let from = if is_shard { GatherFrom::OwnShard } else { GatherFrom::OwnCopy };
            if let Some(ended) = self.shared.gather(env, key, from).transpose() {
                self.end_copy_read(env, key, ended.ok());
            }
            return;
        }

        let begun = self.shared.slices.get_mut(at).ok_or(StoreError::NotOpen).and_then(|slice| {
            slice.metrics.reads.add(1);
            slice.open_store()?.read_for(
                verifier_of(&header),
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
    pub(crate) fn on_copy_read(&mut self, env: &mut dyn Env, key: Key, result: Result<ReadData, StoreError>) {
        let answer = result.ok().map(|read| Gathered::Answer(Status::Ok, Some((read.data, read.crcs)), None));
        self.end_copy_read(env, key, answer);
    }

    /// Sends the readers of a failed slice to their primaries.
    pub(crate) fn end_copy_reads(&mut self, env: &mut dyn Env, at: usize) {
        for key in self.shared.ops.select(|op| op.on_copy && op.at == at) {
            self.end_copy_read(env, key, None);
        }
    }

    /// Whatever has gone wrong, the client asks the primary. The store may have looked late, and seen a later change: so all
    /// that let the read of an image begin has to hold still.
    pub(crate) fn end_copy_read(&mut self, env: &mut dyn Env, key: Key, gathered: Option<Gathered>) {
        let Some(op) = self.shared.ops.get(key).or_bug() else { return };
        let asked = &op.header;
        let is_snapshot = asked.snapshot().is_some();
        let is_sealed =
            is_snapshot || self.pgs.get(op.pg).and_then(|pg| self.sealed_copy(env, pg, asked)).is_some();
        // A shard says which state it has read, so that must not have changed.
        let is_shard = op.version != Version::default();
        let is_valid = is_sealed && (!is_shard || op.version == self.shared.state_of_stack(op.at, asked));

        if is_valid && let Some(Gathered::Answer(status, data, referral)) = gathered {
            self.shared.refer(key, referral);
            let metrics = &self.shared.metrics;
            if is_snapshot {
                metrics.snapshot_copy_reads.add(1);
            } else if is_shard {
                metrics.shard_reads.add(1);
            } else {
                metrics.near_reads.add(1);
            }
            self.shared.answer(env, key, status, data);
        } else {
            self.shared.metrics.copy_reads_refused.add(1);
            self.shared.answer(env, key, Status::NotPrimary, None);
        }
        self.shared.ops.remove(key);
    }
}
