//! Reads of an image with layers, on its primary or on a sealed copy: each run of blocks comes from the highest layer that has it.
//!
//! The runs are read side by side. The store may look one up late, when a write or compaction has moved its blocks; so a read with
//! a late run counts only if all its objects still have their versions.

use crate::op::Stage;
use crate::planted::Bug;
use crate::shared::Shared;
use crate::slab::Key;
use crate::ticket;
use engine_store::{ReadData, ResolvedAt, SliceStore, StoreError, digest_of};
use placement::tree::{difference, flattened, sources};
use reactor::{Env, IoBuf};
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::FLAG_LAYERS;
use wire::layers::{Level, Referral, blocks, runs};
use wire::{BLOCK_BYTES, BlockCrcs, Layer, OBJECT_BLOCKS, ObjectId, Status};

/// A read whose runs are at the store. It outlives its operation until they are back.
pub(crate) struct Gather {
    op: Key,
    pub(crate) pg: Key,
    stack: ObjectId,
    /// The operation's first block.
    first: usize,
    /// The first block of each run, and of those that are not back.
    runs: u32,
    outstanding: u32,
    /// Each run's layer and length, by its first block.
    layers: [Layer; OBJECT_BLOCKS],
    lengths: [u8; OBJECT_BLOCKS],
    stamp: u64,
    late: bool,
    failed: Option<(ObjectId, StoreError)>,
    /// `None` while a single run is all of the read.
    data: Option<IoBuf>,
    crcs: [u32; OBJECT_BLOCKS],
    referral: Referral,
}

/// How a read ends.
pub(crate) enum Gathered {
    /// With this answer, which may refer to the parent.
    Answer(Status, Option<(IoBuf, BlockCrcs)>, Option<Referral>),
    /// It has yet to be read from the shards: the runs of this `Gather`.
    Coded(Key),
    /// It has to begin again.
    Moved,
    /// This object cannot be read.
    Failed(ObjectId, StoreError),
}

/// Changes with every change of these layers of a stack.
pub(crate) fn stamp_of(store: &SliceStore, stack: ObjectId, layers: impl Iterator<Item = Layer>) -> u64 {
    layers
        .map(|layer| stack.in_layer(layer))
        .map(|object| digest_of(object, store.lookup(object)))
        .fold(0, u64::wrapping_add)
}

impl Gather {
    /// The object of the run that a ticket's class names.
    pub(crate) fn object(&self, class: u8) -> ObjectId {
        self.stack.in_layer(self.layers[usize::from(class - ticket::GATHER)])
    }

    /// Each run's ticket, object, first block and length.
    pub(crate) fn runs(&self, id: Key) -> impl Iterator<Item = (u64, ObjectId, u32, u16)> + use<> {
        let (stack, layers, lengths) = (self.stack, self.layers, self.lengths);
        blocks(self.runs).map(move |block| {
            (
                id.tagged(ticket::GATHER + block as u8),
                stack.in_layer(layers[block]),
                block as u32,
                lengths[block].into(),
            )
        })
    }

    fn stamp(&self, store: &SliceStore) -> u64 {
        stamp_of(store, self.stack, blocks(self.runs).map(|first| self.layers[first]))
    }

    fn keep(&mut self, block: usize, read: ReadData) {
        self.late |= read.resolved == ResolvedAt::Later;
        self.crcs.iter_mut().skip(block).zip(read.crcs.as_slice()).for_each(|(to, crc)| *to = *crc);
        let at = (block - self.first) * BLOCK_BYTES;
        match self.data.as_mut().and_then(|data| data.as_mut_slice()?.get_mut(at..at + read.data.len())) {
            Some(place) => place.copy_from_slice(read.data.as_slice()),
            None => self.data = Some(read.data),
        }
    }
}

impl Shared {
    /// Starts a read whose stack may be read. `Ok(None)`: the store has it.
    pub(crate) fn gather(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        from_shards: bool,
    ) -> Result<Option<Gathered>, Status> {
        let op = self.ops.get_mut(key).ok_or(Status::NotActive)?;
        (op.stage, op.obj) = (Stage::Started, Key::NONE);
        let (header, stack) = (op.header, op.object());
        let layered = self.cluster_settings.layers.of(stack.image).ok_or(Status::NotActive)?;
        let view = layered.view(header.snapshot())?;
        let slice = self.slices.get_mut(op.at).ok_or(Status::NotActive)?;
        slice.metrics.reads.add(u64::from(!header.is_block_query()));
        let store = slice.open_store().map_err(|_| Status::NotActive)?;
        let levels = store.stack(stack.in_layer(view.layer));
        let range = if header.is_block_query() { u32::MAX } else { op.mask };
        let wanted = if header.snapshot().is_some() { range & header.wanted_blocks() } else { range };
        if header.is_block_query() {
            let (mask, referral) = if let since @ Some(_) = header.since() {
                let levels: Vec<Level> = store.stack(stack.in_layer(Layer::MAX)).collect();
                (
                    difference(view, layered.view(since)?, &levels, layered.parent_at(stack).is_some()),
                    Referral::default(),
                )
            } else {
                let own = flattened(view, levels, wanted);
                (own.data, layered.referral(stack, wanted & !own.present))
            };
            op.header = op.header.with_written_blocks(mask);
            return Ok(Some(Gathered::Answer(
                if referral.blocks == 0 { Status::Ok } else { Status::Inherited },
                None,
                Some(referral),
            )));
        }
        let (mut layers, mut lengths) = ([Layer::BASE; OBJECT_BLOCKS], [0u8; OBJECT_BLOCKS]);
        let (mut absent, mut holes, mut firsts) = (wanted, range, 0u32);
        for level in sources(view, levels, wanted) {
            (absent, holes) = (absent & !level.present, holes & !level.data);
            for (first, run) in runs(level.data) {
                (layers[first as usize], lengths[first as usize]) = (level.layer, run.count_ones() as u8);
                firsts |= 1 << first;
            }
        }
        let first = header.block as usize;
        let mut data = None;
        if (holes != 0 || firsts.count_ones() > 1) && (firsts != 0 || header.flags & FLAG_LAYERS == 0) {
            let buf =
                data.insert(env.alloc(usize::from(header.blocks) * BLOCK_BYTES).map_err(|_| Status::Busy)?);
            let places = buf.as_mut_slice().ok_or(Status::Busy)?.chunks_mut(BLOCK_BYTES).zip(first..);
            places.filter(|(_, block)| holes >> block & 1 == 1).for_each(|(place, _)| place.fill(0));
        }
        let id = self.gathers.insert(Gather {
            op: key,
            pg: op.pg,
            stack,
            first,
            runs: firsts,
            outstanding: 0,
            layers,
            lengths,
            stamp: 0,
            late: false,
            failed: None,
            data,
            crcs: [ZERO_BLOCK_CRC; OBJECT_BLOCKS],
            referral: layered.referral(stack, absent),
        });
        let gather = self.gathers.get_mut(id).ok_or(Status::Busy)?;
        gather.stamp = gather.stamp(store);
        if from_shards && firsts != 0 {
            gather.outstanding = firsts;
            return Ok(Some(Gathered::Coded(id)));
        }
        for (ticket, object, block, length) in gather.runs(id) {
            match store.read(ticket, object, block, length.into()) {
                Ok(()) => gather.outstanding |= 1 << block,
                Err(error) => gather.failed = Some((object, error)),
            }
        }
        Ok(if gather.outstanding == 0 { self.end_gather(id) } else { None })
    }

    /// A run is back. With the last one: the operation, and how it ends.
    pub(crate) fn run_read(
        &mut self,
        class: u8,
        id: Key,
        result: Result<ReadData, StoreError>,
    ) -> Option<(Key, Gathered)> {
        let gather = self.gathers.get_mut(id)?;
        let block = usize::from(class - ticket::GATHER);
        match result {
            Ok(read) => gather.keep(block, read),
            Err(error) => gather.failed = Some((gather.object(class), error)),
        }
        gather.outstanding &= !(1 << block);
        let key = Some(gather.op).filter(|_| gather.outstanding == 0)?;
        Some((key, self.end_gather(id)?))
    }

    /// `None` when the operation has gone.
    fn end_gather(&mut self, id: Key) -> Option<Gathered> {
        let gather = self.gathers.remove(id)?;
        let store = self.store_ref(self.ops.get(gather.op)?.at);
        if let Some((object, error)) = gather.failed {
            return Some(Gathered::Failed(object, error));
        }
        if gather.late && store.is_none_or(|store| gather.stamp(store) != gather.stamp) {
            return Some(Gathered::Moved);
        }
        let header = &self.ops.get(gather.op)?.header;
        let mut crcs = BlockCrcs::default();
        gather.crcs.iter().skip(gather.first).take(header.blocks.into()).for_each(|crc| crcs.push(*crc));
        let refers = gather.referral.blocks != 0 && !self.bug(Bug::PartialReferralDropped);
        let status = if refers || gather.data.is_none() { Status::Inherited } else { Status::Ok };
        Some(Gathered::Answer(status, gather.data.map(|data| (data, crcs)), Some(gather.referral)))
    }

    /// Puts a referral into the header of an answer, in place of what was asked.
    pub(crate) fn refer(&mut self, key: Key, referral: Option<Referral>) {
        if let Some((op, referral)) = self.ops.get_mut(key).zip(referral) {
            op.header = op.header.with_referral(referral);
        }
    }
}
