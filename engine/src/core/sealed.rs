//! The core answers reads as a sealed member. `crate::sealed` has the rules.

use super::DataCore;
use super::pg::Pg;
use crate::gather::Gathered;
use crate::local_member::LocalMember;
use crate::op::{Stage, range_mask};
use crate::planted::Bug;
use crate::sealed::Seal;
use crate::slab::Key;
use crate::ticket;
use engine_store::{ReadData, StoreError};
use reactor::Env;
use reactor::invariant::OrBug;
use wire::{FrameKind, Header, Status, Version};

impl DataCore {
    pub(crate) fn sub_seal(&mut self, env: &mut dyn Env, pg: Key, header: &Header) {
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
            && !read.is_block_query()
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
        for key in self.shared.ops.select(|op| op.on_copy && op.at == at) {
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
