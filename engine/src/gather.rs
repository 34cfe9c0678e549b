//! Reads of an image with layers, on its primary or on a sealed copy: each run of blocks comes from the highest layer that has it.
//!
//! The store reads all runs of a copy at once, into one buffer. Those of shards are read one by one, and so are those of a copy after
//! an error, to find the object that it concerns.
//!
//! The store may look a run up late, when a write or compaction has moved its blocks; so a read with a late run counts only if all its
//! objects still have their versions.

use crate::layers::Layered;
use crate::op::{OpStage, range_mask, verifier_of};
use crate::planted::Bug;
use crate::shared::Shared;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::ticket;
use engine_store::{ReadData, ResolvedAt, SliceStore, StoreError, Verifier, digest_of};
use placement::layers::Lineage;
use placement::tree::{difference, flattened, sources};
use reactor::invariant::OrBug;
use reactor::{Env, IoBuf};
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::FLAG_PART;
use wire::layers::{Level, Referral, blocks, runs};
use wire::{BLOCK_BYTES, BlockCrcs, Header, Layer, OBJECT_BLOCKS, ObjectId, Status};

/// What a stack is read from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GatherFrom {
    OwnCopy,
    OwnShard,
    /// The shards of the PG, which its primary reads.
    Shards,
}

/// A read whose runs are at the store. It outlives its operation until they are back.
pub(crate) struct Gather {
    op: Key,
    pub(crate) pg: Key,
    stack: ObjectId,
    /// The blocks that the answer's payload has, back to back.
    sent: u32,
    plan: ReadPlan,
    /// The first block of each run that is not back.
    outstanding: u32,
    /// The runs' `stamp_of` when the read began.
    stamp: u64,
    /// The store has looked some run up later than that.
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
    /// It has to start over.
    Moved,
    /// This object cannot be read.
    Failed(ObjectId, StoreError),
}

/// A digest that changes with every change of these layers of a stack.
pub(crate) fn stamp_of(store: &SliceStore, stack: ObjectId, layers: impl Iterator<Item = Layer>) -> u64 {
    layers
        .map(|layer| stack.in_layer(layer))
        .map(|object| digest_of(object, store.lookup(object)))
        .fold(0, u64::wrapping_add)
}

impl Gather {
    /// The object of the run that a ticket's class names.
    pub(crate) fn object(&self, class: u8) -> ObjectId {
        self.stack.in_layer(self.plan.layers[usize::from(class - ticket::GATHER)])
    }

    /// Each run's ticket, object, first block and length.
    pub(crate) fn runs(&self, id: Key) -> impl Iterator<Item = (u64, ObjectId, u32, u16)> + use<> {
        let stack = self.stack;
        let ReadPlan { runs, layers, lengths, .. } = self.plan;
        blocks(runs).map(move |block| {
            (
                id.tagged(ticket::GATHER + block as u8),
                stack.in_layer(layers[block]),
                block as u32,
                lengths[block].into(),
            )
        })
    }

    fn stamp(&self, store: &SliceStore) -> u64 {
        stamp_of(store, self.stack, blocks(self.plan.firsts).map(|first| self.plan.layers[first]))
    }

    /// Asks the store for each run by itself.
    fn read_runs(&mut self, id: Key, store: &mut SliceStore, verifier: Verifier) {
        for (ticket, object, block, length) in self.runs(id) {
            match store.read_for(verifier, ticket, object, block, length.into()) {
                Ok(()) => self.outstanding |= 1 << block,
                Err(error) => self.failed = Some((object, error)),
            }
        }
    }

    fn keep_all(&mut self, read: ReadData) {
        self.late |= read.resolved == ResolvedAt::Later;
        for (block, crc) in blocks(self.sent).zip(read.crcs.as_slice()) {
            self.crcs[block] = *crc;
        }
        self.data = Some(read.data);
    }

    fn keep(&mut self, block: usize, read: ReadData) {
        self.late |= read.resolved == ResolvedAt::Later;
        for (target, crc) in self.crcs.iter_mut().skip(block).zip(read.crcs.as_slice()) {
            *target = *crc;
        }

        let sent_before = self.sent & ((1 << block) - 1);
        let offset = sent_before.count_ones() as usize * BLOCK_BYTES;
        match self
            .data
            .as_mut()
            .and_then(|data| data.as_mut_slice()?.get_mut(offset..offset + read.data.len()))
        {
            Some(place) => place.copy_from_slice(read.data.as_slice()),
            None => self.data = Some(read.data),
        }
    }
}

/// Where the blocks of a read lie. The masks have a bit for each block of the object.
struct ReadPlan {
    /// The first block of each run, and of each layer's first one.
    runs: u32,
    firsts: u32,
    /// Each run's layer and length, by its first block.
    layers: [Layer; OBJECT_BLOCKS],
    lengths: [u8; OBJECT_BLOCKS],
    /// The wanted blocks that no layer has. The parent may have them.
    absent: u32,
    /// The blocks of the range that no run covers.
    holes: u32,
}

impl ReadPlan {
    #[inline]
    fn new(sources: impl Iterator<Item = Level>, range: u32, wanted: u32) -> Self {
        let mut plan = Self {
            runs: 0,
            firsts: 0,
            layers: [Layer::BASE; OBJECT_BLOCKS],
            lengths: [0; OBJECT_BLOCKS],
            absent: wanted,
            holes: range,
        };
        for level in sources {
            plan.absent &= !level.present;
            plan.holes &= !level.data;
            plan.firsts |= level.data & level.data.wrapping_neg();
            for (first, run) in runs(level.data) {
                plan.runs |= 1 << first;
                plan.layers[first as usize] = level.layer;
                plan.lengths[first as usize] = run.count_ones() as u8;
            }
        }
        plan
    }

    /// Each run's layer and blocks.
    fn parts(&self) -> impl Iterator<Item = (Layer, u32)> {
        blocks(self.runs)
            .map(|first| (self.layers[first], range_mask(first as u32, self.lengths[first].into())))
    }

    /// Whether the answer is put together from several runs, or has holes.
    #[inline]
    fn is_composite(&self, sent: u32) -> bool {
        let is_one_run = self.holes & sent == 0 && self.runs.count_ones() <= 1;
        // A client takes a bare referral for a range without data.
        let is_bare_referral = self.runs == 0;
        !is_one_run && !is_bare_referral
    }

    /// The buffer that the runs are copied into, with its holes zeroed.
    fn alloc_answer(&self, env: &mut dyn Env, sent: u32) -> Result<IoBuf, Status> {
        let mut buf = env.alloc(sent.count_ones() as usize * BLOCK_BYTES).map_err(|_| Status::Busy)?;
        let bytes = buf.as_mut_slice().or_bug().ok_or(Status::Busy)?;
        for (place, block) in bytes.chunks_mut(BLOCK_BYTES).zip(blocks(sent)) {
            if (self.holes >> block) & 1 == 1 {
                place.fill(0);
            }
        }
        Ok(buf)
    }
}

/// The blocks of a range that a read asks for. A read of a snapshot may leave some out.
#[inline]
fn wanted_of(read: &Header, range: u32) -> u32 {
    if read.snapshot().is_some() { range & read.wanted_blocks() } else { range }
}

/// Answers from the index which blocks a view has, or which differ from an earlier view. Their mask goes into `query`.
fn answer_block_query(
    store: &SliceStore,
    layered: &Layered,
    view: &Lineage,
    query: &mut Header,
) -> Result<Gathered, Status> {
    let stack = query.object;
    let mut referral = Referral::default();
    let mask = if let Some(since) = query.since() {
        let levels: Vec<Level> = store.stack(stack.in_layer(Layer::MAX)).collect();
        difference(view, layered.view(Some(since))?, &levels, layered.parent_at(stack).is_some())
    } else {
        let wanted = wanted_of(query, ALL_BLOCKS);
        let own = flattened(view, store.stack(stack.in_layer(view.layer)), wanted);
        referral = layered.referral(stack, wanted & !own.present);
        own.data
    };

    *query = query.with_written_blocks(mask);
    let status = if referral.blocks == 0 { Status::Ok } else { Status::Inherited };
    Ok(Gathered::Answer(status, None, Some(referral)))
}

impl Shared {
    /// Starts a read whose stack may be read. Returns how it ends, or `None` while its runs are at the store.
    pub(crate) fn gather(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        from: GatherFrom,
    ) -> Result<Option<Gathered>, Status> {
        let op = self.ops.get_mut(key).ok_or(Status::NotActive)?;
        op.stage = OpStage::Started;
        op.entry = Key::NONE;
        let header = op.header;
        let stack = header.object;

        let layered = self.cluster_settings.layers.of(stack.image).ok_or(Status::NotActive)?;
        let view = layered.view(header.snapshot())?;
        let slice = self.slices.get_mut(op.at).or_bug().ok_or(Status::NotActive)?;
        slice.metrics.reads.add(u64::from(!header.is_block_query()));
        let store = slice.open_store().map_err(|_| Status::NotActive)?;
        if header.is_block_query() {
            return answer_block_query(store, layered, view, &mut op.header).map(Some);
        }

        let wanted = wanted_of(&header, op.mask);
        let levels = store.stack(stack.in_layer(view.layer));
        let plan = ReadPlan::new(sources(view, levels, wanted), op.mask, wanted);
        let referral = layered.referral(stack, plan.absent);

        let mut sent = if header.flags & FLAG_PART != 0 { wanted & !referral.blocks } else { op.mask };
        if self.config.planted.has(Bug::PartialReferralDropped) {
            sent = op.mask;
        }

        let is_composite = plan.is_composite(sent);
        let is_read_at_once = is_composite && plan.runs != 0 && from == GatherFrom::OwnCopy;
        let data = if is_composite && !is_read_at_once { Some(plan.alloc_answer(env, sent)?) } else { None };
        let id = self.gathers.insert(Gather {
            op: key,
            pg: op.pg,
            stack,
            sent,
            plan,
            outstanding: 0,
            stamp: 0,
            late: false,
            failed: None,
            data,
            crcs: [ZERO_BLOCK_CRC; OBJECT_BLOCKS],
            referral,
        });
        let gather = self.gathers.get_mut(id).or_bug().ok_or(Status::Busy)?;
        gather.stamp = gather.stamp(store);

        if from == GatherFrom::Shards && gather.plan.runs != 0 {
            gather.outstanding = gather.plan.runs;
            return Ok(Some(Gathered::Coded(id)));
        }

        let verifier = verifier_of(&header);
        if is_read_at_once {
            match store.read_layers(verifier, id.tagged(ticket::STACK), stack, sent, gather.plan.parts()) {
                Ok(()) => return Ok(None),
                Err(error) => gather.failed = Some((stack, error)),
            }
        } else {
            gather.read_runs(id, store, verifier);
        }
        Ok(if gather.outstanding == 0 { self.end_gather(id) } else { None })
    }

    /// Takes all runs of a copy, or reads them again one by one. Returns the operation and how it ends, if it does.
    pub(crate) fn stack_read(
        &mut self,
        env: &mut dyn Env,
        id: Key,
        result: Result<ReadData, StoreError>,
    ) -> Option<(Key, Gathered)> {
        let gather = self.gathers.get_mut(id)?;
        let key = gather.op;
        match result {
            Ok(read) => gather.keep_all(read),
            Err(_) => {
                if let Err(error) = self.read_runs_again(env, id) {
                    let gather = self.gathers.get_mut(id)?;
                    gather.failed = Some((gather.stack, error));
                }
            }
        }

        if self.gathers.get(id)?.outstanding != 0 {
            return None;
        }
        Some((key, self.end_gather(id)?))
    }

    fn read_runs_again(&mut self, env: &mut dyn Env, id: Key) -> Result<(), StoreError> {
        let gather = self.gathers.get_mut(id).ok_or(StoreError::NotOpen)?;
        let op = self.ops.get(gather.op).ok_or(StoreError::NotOpen)?;
        let slice = self.slices.get_mut(op.at).ok_or(StoreError::NotOpen)?;
        let store = slice.open_store().map_err(|_| StoreError::NotOpen)?;

        gather.data = Some(gather.plan.alloc_answer(env, gather.sent).map_err(|_| StoreError::Busy)?);
        gather.late = true;
        gather.read_runs(id, store, Verifier::Store);
        Ok(())
    }

    /// Takes a run that was read. After the last one, returns the operation and how it ends.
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
        if gather.outstanding != 0 {
            return None;
        }
        let key = gather.op;
        Some((key, self.end_gather(id)?))
    }

    /// Removes a gather whose runs are all back. Returns `None` if its operation has gone meanwhile.
    fn end_gather(&mut self, id: Key) -> Option<Gathered> {
        let gather = self.gathers.remove(id).or_bug()?;
        let op = self.ops.get(gather.op)?;
        if let Some((object, error)) = gather.failed {
            return Some(Gathered::Failed(object, error));
        }
        if gather.late && self.store_ref(op.at).is_none_or(|store| gather.stamp(store) != gather.stamp) {
            return Some(Gathered::Moved);
        }

        let crcs: BlockCrcs = blocks(gather.sent).map(|block| gather.crcs[block]).collect();

        let mut refers = gather.referral.blocks != 0;
        if self.bug(Bug::PartialReferralDropped) {
            refers = false;
        }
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
