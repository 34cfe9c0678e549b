//! The steps that compact one stack (`placement::tree::Compaction`), as changes of the primary's own.
//!
//! No view can tell any of them, and each begins when all members have the one before, so a failover at any point is harmless.
//! Nothing is locked: a client's change in between makes the stack be planned again.

use super::fetch::State;
use super::{Context, Primary};
use crate::compaction::{CompactionStage, PAUSE_MAX_MS};
use crate::config::RECOVERY_COST_BYTES;
use crate::gather::stamp_of;
use crate::op::{Encoding, Exclusive, OpKind};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::Decoded;
use crate::ticket;
use placement::tree::{Compaction, needless_whiteouts};
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::layers::Level;
use wire::{BLOCK_BYTES, FrameKind, Header, Layer, ObjectId};

/// How long a job waits for a stack that clients keep busy, in milliseconds.
const TIMEOUT_MS: u64 = 200;

impl Primary {
    /// Takes a job as far as it goes now, and asks for another turn unless it is over.
    pub(super) fn compact(&mut self, cx: &mut Context, key: Key) {
        let Some(job) = cx.shared.compactor.jobs.get(key) else { return };
        let (object, until) = (job.object, job.since.plus_ms(TIMEOUT_MS));
        if !self.serves() || !cx.lease_holds() || self.unequal_in_stack(object).next().is_some() {
            return;
        }
        let table = &cx.shared.cluster_settings.layers;
        let is_own = self.entries_in_stack(cx, object).any(|obj| obj.exclusive == Exclusive::Own);
        if is_own || matches!(job.progress, CompactionStage::Reading(_)) {
            cx.outcome.again = true;
            return;
        }
        if self.entries_in_stack(cx, object).next().is_some()
            || table.of(object.image).is_some_and(|layered| layered.changed > table.settled)
        {
            cx.outcome.again = cx.now() < until;
            return cx.wake_at(until);
        }
        let progress = self.next_compaction(cx, key, object).unwrap_or(CompactionStage::Left);
        cx.outcome.again = !matches!(progress, CompactionStage::Done | CompactionStage::Left);
        if let Some(job) = cx.shared.compactor.jobs.get_mut(key) {
            (job.progress, job.since) = (progress, cx.env.now());
        }
    }

    /// Asks for a pass if an object of the head has no data and hides nothing. Unlike in the base layer, the discard cannot
    /// delete it: what it hides depends on other objects, which may be changing.
    pub(super) fn compact_if_empty(cx: &mut Context, object: ObjectId) {
        let is_empty = || {
            let layered = cx.shared.cluster_settings.layers.of(object.image)?;
            let mut stack = cx.store_ref()?.stack(object);
            let level = stack.next().filter(|level| level.data == 0)?;
            let inherits = layered.parent_at(object).is_some();
            Some(needless_whiteouts(layered.view(None).ok()?, level, stack, inherits) == level.present)
        };
        if is_empty() == Some(true) && !cx.bug(Bug::EmptyObjectsStay) {
            cx.shared.compactor.want(object.image.base(), cx.env.now().plus_ms(PAUSE_MAX_MS));
        }
    }

    fn next_compaction(&mut self, cx: &mut Context, key: Key, object: ObjectId) -> Option<CompactionStage> {
        let progress = std::mem::take(&mut cx.shared.compactor.jobs.get_mut(key)?.progress);
        let layered = cx
            .shared
            .cluster_settings
            .layers
            .of(object.image)
            .filter(|layered| layered.record().is_some())?;
        let levels: Vec<Level> = cx.store_ref()?.stack(object.in_layer(Layer::MAX)).collect();
        let stamp =
            |cx: &Context| Some(stamp_of(cx.store_ref()?, object, levels.iter().map(|level| level.layer)));
        if let CompactionStage::Read(before, _) | CompactionStage::Copied(before) = progress
            && Some(before) != stamp(cx)
            && !cx.bug(Bug::MoveIgnoresWrites)
        {
            return None;
        }
        let step = match progress {
            CompactionStage::Copied(_) => Some(Compaction::Delete(object.layer())),
            _ => layered.tree.compaction(
                &levels,
                layered.parent_at(object).is_some() && !cx.bug(Bug::WhiteoutsOfCloneDropped),
            ),
        };
        if let Some(Compaction::Move { from, to }) = step
            && self.is_full_for(
                cx,
                OpKind::Write,
                object.in_layer(to),
                cx.store_ref()?.data_mask(object.in_layer(from)),
            )
        {
            return None;
        }
        let change = match step {
            Some(Compaction::Trim(layer, blocks)) => {
                Some((layer, blocks & cx.store_ref()?.data_mask(object.in_layer(layer))))
            }
            Some(Compaction::Move { from, to }) => {
                Some((to, cx.store_ref()?.written_mask(object.in_layer(from))))
            }
            _ => None,
        };
        // The new version would be on N shards only: one more failure would lose old data that the absent member still protects.
        let in_sync = || self.count(cx, self.in_sync_of(u32::MAX)) as usize;
        if change.is_some() && self.is_coded() && in_sync() <= cx.update.pool.scheme().needed() {
            return None;
        }
        // In a coded pool the blocks for the new parity come first: the change itself must start at once, or not at all.
        let mut coded = None;
        if let Some((target, changed)) = change.map(|(layer, changed)| (object.in_layer(layer), changed))
            && let needed @ 1.. = self.untouched_blocks(cx, target, changed)
            && !matches!(progress, CompactionStage::Read(_, Err(_)))
        {
            let stripe = Self::stripe_of(cx, target);
            let job = cx.shared.compactor.jobs.get_mut(key)?;
            let is_fit = |untouched: &Decoded| {
                (untouched.object, untouched.stripe, untouched.wanted) == (target, stripe, needed)
            };
            let Some(untouched) = job.untouched.clone().filter(is_fit) else {
                job.object = target;
                self.read_newest(cx, key.tagged(ticket::COMPACT_UNTOUCHED), target, needed);
                return stamp(cx).map(CompactionStage::Reading);
            };
            coded = Some(Encoding::with_untouched(Some(untouched)));
        }
        match (step, progress) {
            (None, _) => return Some(CompactionStage::Done),
            (Some(Compaction::Delete(layer)), _) => self.own_change(
                cx,
                object.in_layer(layer),
                FrameKind::SubDelete,
                State { sound: u32::MAX, ..State::default() },
            )?,
            (Some(Compaction::Trim(layer, blocks)), _) => self.own_change(
                cx,
                object.in_layer(layer),
                FrameKind::SubZero,
                State { blocks, sound: blocks, coded, ..State::default() },
            )?,
            (_, CompactionStage::Read(_, Err(error))) => {
                let obj = self.make(cx, object)?;
                if error.is_bad_block() {
                    self.repair(cx, obj);
                }
                self.drop_idle(cx, obj);
                return None;
            }
            (Some(Compaction::Move { from, to }), CompactionStage::Read(_, Ok(read)))
                if from == object.layer() =>
            {
                let state = State {
                    blocks: read.mask,
                    sound: read.mask,
                    crcs: read.crcs,
                    payload: read.data,
                    back_to: None,
                    coded,
                };
                self.own_change(cx, object.in_layer(to), FrameKind::SubPush, state)?;
                cx.shared.metrics.compacted_bytes.add(u64::from(read.mask.count_ones()) * BLOCK_BYTES as u64);
                return stamp(cx).map(CompactionStage::Copied);
            }
            (Some(Compaction::Move { from, .. }), _) => {
                let source = object.in_layer(from);
                let data = cx.store_ref()?.data_mask(source);
                if self.damage.lost_since(source).is_some() {
                    return None;
                }
                match self.is_coded() {
                    true => self.read_newest(cx, key.tagged(ticket::COMPACT), source, u32::MAX),
                    false => cx.store().ok()?.read_object(key.tagged(ticket::COMPACT), source).ok()?,
                }
                cx.shared.compactor.jobs.get_mut(key)?.object = source;
                cx.shared.spend(
                    self.at,
                    cx.env.now(),
                    RECOVERY_COST_BYTES + 2 * u64::from(data.count_ones()) * BLOCK_BYTES as u64,
                );
                return stamp(cx).map(CompactionStage::Reading);
            }
        }
        Some(CompactionStage::Planning)
    }

    fn own_change(
        &mut self,
        cx: &mut Context,
        object: ObjectId,
        kind: FrameKind,
        state: State,
    ) -> Option<()> {
        let flags = if kind == FrameKind::SubDelete { FLAG_RECOVERY } else { FLAG_RECOVERY | FLAG_PART };
        let obj = self.make(cx, object)?;
        let started = self.carry_out(cx, obj, Header { flags, ..Header::new(kind, 0) }, state);
        self.drop_idle(cx, obj);
        cx.shared.spend(self.at, cx.env.now(), RECOVERY_COST_BYTES);
        started.then_some(())
    }
}
