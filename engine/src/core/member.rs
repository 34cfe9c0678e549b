//! The member's side: promising epochs, applying the primary's sub-operations, listing.
//!
//! A member obeys one primary: that of the highest epoch it has seen, once that primary has activated it.
//! It applies a change only to exactly the state the change was made for (the counter before it); what it
//! has applied already it confirms again. Every confirmation means durable.
//!
//! Members promise an epoch when their own record says it, not because a frame does. A restarted process has lost what was in
//! flight, so a record names the session that may act, and a new session needs a new epoch.

use super::DataCore;
use crate::config::*;
use crate::dedup::ORIGINS_PER_PG_MAX;
use crate::local_member::LocalMember;
use crate::metrics::OpClass;
use crate::op::range_mask;
use crate::payload::bytes_of;
use crate::planted::Bug;
use crate::primary::peering::{encode, is_in};
use crate::shards::Verdict;
use crate::shared::ShutdownStage;
use crate::slab::Key;
use crate::{shards, ticket};
use engine_store::{ListCursor, ObjectData, Presence, StoreError, digest_of};
use placement::Settings;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, IoBuf, Mono};
use wire::frame::{FLAG_BACKGROUND, FLAG_FULL, FLAG_PART, FLAG_RECOVERY};
use wire::shard::Shard;
use wire::{
    BLOCK_BYTES, BlockCrcs, Epoch, FrameKind, Header, ListEntry, LookupEntry, OBJECT_BLOCKS, ObjectId,
    OriginEntry, Status, VerifyEntry, Version,
};

/// A sub-operation that this core's store is working on.
pub(crate) struct SubOp {
    conn: ConnId,
    pub(crate) header: Header,
    pub(crate) pg: Key,
    /// Index of the slice.
    pub(crate) at: usize,
    arrived: Mono,
    /// Repetitions of the same change, confirmed with it.
    echoes: Vec<(ConnId, Header)>,
}

impl SubOp {
    pub(crate) fn new(conn: ConnId, header: Header, pg: Key, at: usize, arrived: Mono) -> Self {
        Self { conn, header, pg, at, arrived, echoes: Vec::new() }
    }
}

fn class_of(header: &Header) -> OpClass {
    match header.kind {
        FrameKind::SubShard if header.flags & FLAG_RECOVERY != 0 => OpClass::SubPush,
        FrameKind::SubPush | FrameKind::SubPurge => OpClass::SubPush,
        FrameKind::SubRead | FrameKind::SubVerify => OpClass::SubRead,
        _ => OpClass::SubWrite,
    }
}

/// Whether range, mask, payload and number of checksums of a sub-operation fit together.
fn is_sound(frame: &Frame) -> bool {
    let header = &frame.header;
    let length = frame.payload.as_ref().map_or(0, IoBuf::len);
    let blocks = usize::from(header.blocks);
    let in_range = blocks > 0 && blocks <= OBJECT_BLOCKS && header.block as usize <= OBJECT_BLOCKS - blocks;
    if header.kind == FrameKind::SubOrigins {
        return length <= ORIGINS_PER_PG_MAX * OriginEntry::BYTES;
    }
    if header.kind == FrameKind::SubLookup {
        return length <= LOOKUP_OBJECTS * LookupEntry::BYTES;
    }
    let shape = match header.kind {
        FrameKind::SubWrite => in_range && length == blocks * BLOCK_BYTES,
        FrameKind::SubShard => return shards::is_sound(frame),
        FrameKind::SubZero => (in_range || header.flags & FLAG_PART != 0) && length == 0,
        FrameKind::SubPush => {
            let count = header.block_mask().count_ones() as usize;
            count == blocks && length == count * BLOCK_BYTES && frame.crcs.len() == count
        }
        _ => length == 0,
    };
    // Changes are compared with their checksums by the store (`apply`), once.
    shape && frame.crcs.len() * BLOCK_BYTES == length
}

impl DataCore {
    pub(crate) fn sub_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        match frame.header.kind {
            FrameKind::Ping => return self.shared.answer_status(env, conn, &frame.header, Status::Ok),
            FrameKind::SubStable if !self.waits_with_parked() => return self.sub_stable(env, conn, &frame),
            FrameKind::SubStable => return,
            FrameKind::Activate
            | FrameKind::SubShard
            | FrameKind::SubStates
            | FrameKind::List
            | FrameKind::SubWrite
            | FrameKind::SubZero
            | FrameKind::SubDelete
            | FrameKind::SubPush
            | FrameKind::SubRead
            | FrameKind::SubVerify
            | FrameKind::SubPurge
            | FrameKind::SubOrigins
            | FrameKind::SubSeal
            | FrameKind::SubDigests
            | FrameKind::SubLookup => {}
            FrameKind::Read | FrameKind::Write | FrameKind::Zero | FrameKind::Delete => {
                return self.shared.answer_status(env, conn, &frame.header, Status::Invalid);
            }
            _ => return self.shared.drop_inbound(env, conn, false),
        }
        if !matches!(self.shared.life, ShutdownStage::Running | ShutdownStage::Draining(_)) {
            return self.shared.answer_status(env, conn, &frame.header, Status::ShuttingDown);
        }
        if self.subs.len() >= SUB_OPS_MAX || !is_sound(&frame) {
            // Damaged on the way, or a peer beyond its bounds: it connects again and repeats.
            tracing::warn!(kind = ?frame.header.kind, "connection of a peer closed: unsound frame, or too many");
            return self.shared.drop_inbound(env, conn, false);
        }
        let Some(at) = self.shared.slice_at(frame.header.slice) else {
            return self.shared.answer_status(env, conn, &frame.header, Status::NotFound);
        };
        if frame.header.kind == FrameKind::Activate {
            return self.activate(env, conn, at, frame.header);
        }
        if !self.shared.has_spindles {
            self.sub_in_turn(env, conn, at, frame);
        } else if let Some(frame) = self.defer(env, conn, at, frame) {
            self.sub_in_turn(env, conn, at, frame);
        }
    }

    /// Carries out a sub-operation, unless earlier ones wait for room in the store.
    #[inline]
    pub(super) fn sub_in_turn(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: Frame) {
        if let Some(slice) = self.shared.slices.get_mut(at)
            && !slice.parked.is_empty()
        {
            if slice.parked.len() >= SUB_OPS_MAX {
                tracing::warn!("connection of a peer closed: too many changes wait for a store");
                return self.shared.drop_inbound(env, conn, false);
            }
            slice.parked.push_back((conn, frame));
            return;
        }
        self.sub_op(env, conn, at, frame);
    }

    /// For a planted bug: whether some store makes changes wait.
    fn waits_with_parked(&self) -> bool {
        self.shared.bug(Bug::StableBehindParked)
            && self.shared.slices.iter().any(|slice| !slice.parked.is_empty())
    }

    /// Carries out a sub-operation, or puts it aside until the store has room.
    fn sub_op(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: Frame) {
        let header = frame.header;
        let pg = match self.obeys(&header) {
            Ok(pg) => pg,
            Err((status, promised)) => return self.refuse_sub(env, conn, &header, status, promised),
        };
        match header.kind {
            FrameKind::List | FrameKind::SubDigests | FrameKind::SubLookup | FrameKind::SubStates
                if self.has_failed(at) =>
            {
                return self.shared.answer_status(env, conn, &header, Status::NotActive);
            }
            FrameKind::List => return self.list(env, conn, at, &header),
            FrameKind::SubRead => return self.sub_read(env, conn, at, pg, frame),
            FrameKind::SubVerify => return self.sub_verify(env, conn, at, pg, &header),
            FrameKind::SubSeal => return self.sub_seal(env, pg, &header),
            FrameKind::SubOrigins => return self.sub_origins(env, conn, pg, at, &frame),
            FrameKind::SubDigests => return self.tell_digests(env, conn, at, &header),
            FrameKind::SubLookup => return self.tell_objects(env, conn, at, &frame),
            FrameKind::SubStates => return self.tell_states(env, conn, at, pg, &header),
            _ => {}
        }
        let (presence, verdict) = if header.kind == FrameKind::SubShard {
            (Presence::Absent, self.shared.shard_verdict(at, &frame))
        } else {
            let presence =
                self.shared.store_ref(at).map_or(Presence::Absent, |store| store.lookup(header.object));
            (presence, self.verdict(&header, presence))
        };
        match verdict {
            Verdict::Refuse(status) => self.shared.answer_status(env, conn, &header, status),
            Verdict::Repeated if self.has_failed(at) => {
                self.shared.answer_status(env, conn, &header, Status::Io);
            }
            Verdict::Repeated => {
                if header.flags & FLAG_RECOVERY != 0
                    && let Some(dedup) = self.dedup_mut(pg, at)
                {
                    dedup.note(&header);
                }
                self.confirm_again(env, conn, at, &header);
            }
            Verdict::Apply if self.is_backfill_refused(at, &frame) => {
                self.shared.answer_status(env, conn, &header, Status::NoSpace);
            }
            Verdict::Apply => self.apply(env, conn, at, pg, presence, frame),
        }
    }

    /// A store that has failed remembers changes which its disk never made: a primary must not take them for confirmed.
    fn has_failed(&self, at: usize) -> bool {
        self.shared.store_ref(at).is_some_and(|store| store.failure().is_some())
    }

    /// Whether the sender is the primary that this member obeys now.
    fn obeys(&self, header: &Header) -> Result<Key, (Status, Epoch)> {
        let Some((key, pg)) = self.pg_key(header.pg).and_then(|key| Some((key, self.pgs.get(key)?))) else {
            return Err((Status::NotActive, Epoch(0)));
        };
        if self.shared.bug(Bug::SkipEpochCheck) {
            return Ok(key);
        }
        if header.epoch < pg.promised {
            return Err((Status::StaleEpoch, pg.promised));
        }
        if pg.local(header.slice).is_none_or(|local| local.activated != header.epoch)
            || header.epoch != pg.promised
        {
            return Err((Status::NotActive, pg.promised));
        }
        if pg.promised_primary != Some(header.primary) {
            return Err((Status::NotPrimary, pg.promised));
        }
        Ok(key)
    }

    fn refuse_sub(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        header: &Header,
        status: Status,
        promised: Epoch,
    ) {
        if status == Status::StaleEpoch {
            self.shared.metrics.stale_epochs.add(1);
        }
        // A member that knows nothing of the PG yet has no say in which epochs there are.
        if header.epoch > promised && promised != Epoch(0) {
            self.report_unknown_epoch(env, header, promised);
        }
        let request = Header { epoch: promised, ..*header };
        self.shared.answer_status(env, conn, &request, status);
    }

    fn verdict(&self, header: &Header, presence: Presence) -> Verdict {
        let version = header.version;
        let recovery = header.flags & FLAG_RECOVERY != 0;
        match header.kind {
            FrameKind::SubPush if header.flags & FLAG_PART != 0 => match presence {
                Presence::Live(have) if have == version => Verdict::Repeated,
                // The rest of the object is what the primary takes it for.
                _ if digest_of(header.object, presence) == header.base_digest() => Verdict::Apply,
                _ => Verdict::Refuse(Status::OutOfSync),
            },
            FrameKind::SubPush => Verdict::Apply,
            FrameKind::SubDelete if recovery && presence == Presence::Tombstone(version) => Verdict::Repeated,
            FrameKind::SubDelete if recovery => Verdict::Apply,
            FrameKind::SubPurge => match presence {
                Presence::Absent => Verdict::Repeated,
                Presence::Tombstone(have) if recovery || have == version => Verdict::Apply,
                Presence::Live(_) if recovery => Verdict::Apply,
                // Purged before, and made again since.
                Presence::Live(have) | Presence::Tombstone(have) if version.epoch <= have.epoch => {
                    Verdict::Repeated
                }
                _ => Verdict::Refuse(Status::OutOfSync),
            },
            _ => {
                if self.shared.bug(Bug::AcceptOutOfOrderSubwrite) {
                    return Verdict::Apply;
                }
                let have = presence.version().unwrap_or(Version { epoch: Epoch(0), counter: 0 });
                if version.counter <= have.counter && version.epoch <= have.epoch {
                    // One primary's changes come in order, and it made us equal before the first one:
                    // being at or past this one means having it.
                    Verdict::Repeated
                } else if version.counter == have.counter + 1 && version.epoch >= have.epoch {
                    Verdict::Apply
                } else {
                    Verdict::Refuse(Status::OutOfSync)
                }
            }
        }
    }

    fn apply(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        presence: Presence,
        frame: Frame,
    ) {
        let header = frame.header;
        let sub = SubOp::new(conn, header, pg, at, env.now());
        if matches!(header.kind, FrameKind::SubWrite | FrameKind::SubShard)
            && header.flags & FLAG_RECOVERY == 0
        {
            self.shared.fairness.note(sub.arrived, &header);
        }
        let key = self.subs.insert(sub);
        match self.store_sub(env, key, at, presence, &frame) {
            Ok(()) => {
                if let Some(slice) = self.shared.slices.get(at) {
                    slice.metrics.writes.add(1);
                }
                if let Some(local) = self.local_at(pg, at) {
                    local.dedup.note(&header);
                    if local.shard.is_none() {
                        local.unconfirmed.note(&header);
                    }
                    local.inflight += 1;
                }
            }
            Err(error) => {
                self.subs.remove(key);
                if error == StoreError::Busy
                    && let Some(slice) = self.shared.slices.get_mut(at)
                {
                    slice.parked.push_back((conn, frame));
                    return;
                }
                if error == StoreError::Corrupt {
                    // Damaged on the way: the primary connects again and repeats.
                    tracing::warn!(kind = ?header.kind, "connection of a peer closed: damaged payload");
                    return self.shared.drop_inbound(env, conn, false);
                }
                let status = error.status();
                self.shared.metrics.op(class_of(&header)).done(status, 0, env.now(), env.now());
                self.shared.answer_status(env, conn, &header, status);
            }
        }
    }

    fn store_sub(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        at: usize,
        presence: Presence,
        frame: &Frame,
    ) -> Result<(), StoreError> {
        let header = &frame.header;
        let ticket = key.tagged(ticket::SUB);
        let (object, version) = (header.object, header.version);
        let is_shard = header.kind == FrameKind::SubShard;
        let is_push = header.kind == FrameKind::SubPush || is_shard && header.flags & FLAG_RECOVERY != 0;
        if is_push && self.shared.is_of_removed_image(object) {
            self.shared.rounds.orphan_returned = true;
        }
        if is_shard {
            return self.shared.take_shard(env, at, ticket, frame);
        }
        let data = frame.payload.as_slice();
        let store = self.shared.store(at)?;
        match header.kind {
            FrameKind::SubWrite => store.write(env, ticket, object, version, header.block, data, &frame.crcs),
            FrameKind::SubZero if header.flags & FLAG_PART != 0 => {
                store.trim(env, ticket, object, version, header.block_mask())
            }
            FrameKind::SubZero => {
                debug_assert!(range_mask(header.block, header.blocks) != 0);
                store.zero(env, ticket, object, version, header.block, u32::from(header.blocks))
            }
            FrameKind::SubDelete => store.delete(env, ticket, object, version),
            FrameKind::SubPush if header.flags & FLAG_PART != 0 => {
                store.write_blocks(env, ticket, object, version, header.block_mask(), data, &frame.crcs)
            }
            FrameKind::SubPush => {
                store.replace(env, ticket, object, version, header.block_mask(), data, &frame.crcs)
            }
            FrameKind::SubPurge => {
                let have = presence.version().unwrap_or(version);
                if matches!(presence, Presence::Live(_)) {
                    // Recovery of something that the primary does not have at all.
                    store.delete(env, Key::NONE.tagged(ticket::NONE), object, have)?;
                }
                store.purge(env, ticket, object, have)
            }
            _ => Err(StoreError::Invalid),
        }
    }

    /// A repetition is confirmed when what it repeats is durable: with the last change of the object that
    /// the store is still working on, or now.
    fn confirm_again(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, header: &Header) {
        let last = self
            .subs
            .iter_mut()
            .filter(|(_, sub)| sub.at == at && sub.header.object == header.object)
            .filter(|(_, sub)| !matches!(sub.header.kind, FrameKind::SubRead | FrameKind::SubVerify))
            .max_by_key(|(_, sub)| (sub.arrived, sub.header.version));
        match last {
            Some((_, sub)) if sub.echoes.len() >= ECHOES_MAX => self.shared.drop_inbound(env, conn, false),
            Some((_, sub)) => sub.echoes.push((conn, *header)),
            None => self.shared.answer_status(env, conn, header, Status::Ok),
        }
    }

    /// The store has finished a sub-operation.
    pub(crate) fn sub_done(&mut self, env: &mut dyn Env, key: Key, result: Result<(), StoreError>) {
        let Some(sub) = self.subs.remove(key).or_bug() else { return };
        let status = result.map_or_else(StoreError::status, |()| Status::Ok);
        let bytes = u64::from(sub.header.payload_len);
        let now = env.now();
        self.shared.metrics.op(class_of(&sub.header)).done(status, bytes, sub.arrived, now);
        if let Some(slice) = self.shared.slices.get(sub.at) {
            slice.metrics.change_latency.record(now.since(sub.arrived));
        }
        if let Some(kind) = FrameKind::from_u8(sub.header.kind as u8 + 1) {
            let flags = if self.shared.just_full.has(sub.header.slice) { FLAG_FULL } else { 0 };
            let header = Header { flags, ..sub.header.reply(kind, status) };
            self.shared.send(env, sub.conn, Frame { header, crcs: BlockCrcs::default(), payload: None });
        }
        for (conn, header) in sub.echoes {
            self.shared.answer_status(env, conn, &header, status);
        }
        self.change_ended(env, sub.pg, sub.at);
    }

    /// Tries again, in order, what waited for room in a store.
    pub(crate) fn retry_parked(&mut self, env: &mut dyn Env) {
        for at in 0..self.shared.slices.len() {
            let count = self.shared.slices.get(at).map_or(0, |slice| slice.parked.len());
            if count == 0 {
                continue;
            }
            let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { continue };
            let mut waiting = std::mem::take(&mut slice.parked);
            while let Some((conn, frame)) = waiting.pop_front() {
                self.sub_op(env, conn, at, frame);
                let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { break };
                if !slice.parked.is_empty() {
                    // No room yet: this one is in front again, the others stay behind it.
                    slice.parked.append(&mut waiting);
                    break;
                }
            }
        }
    }

    fn sub_read(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, pg: Key, frame: Frame) {
        let header = frame.header;
        let key = self.subs.insert(SubOp::new(conn, header, pg, at, env.now()));
        let (shard, ticket) = (self.shard_for(&header), key.tagged(ticket::SUB));
        let blocks = header.selected_blocks().unwrap_or(u32::MAX);
        let read = self.shared.store(at).and_then(|store| match shard {
            Some(shard) if header.version == Version::default() => {
                let newest = store.lookup(header.object).version().unwrap_or_default();
                store.read_shard(ticket, header.object, shard, newest, blocks)
            }
            Some(shard) => store.read_shard(ticket, header.object, shard, header.version, blocks),
            None => store.read_blocks(ticket, header.object, blocks),
        });
        if let Err(error) = read {
            self.subs.remove(key);
            self.shared.answer_status(env, conn, &header, error.status());
        }
    }

    pub(crate) fn sub_read_done(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(sub) = self.subs.remove(key).or_bug() else { return };
        if sub.header.kind == FrameKind::SubVerify {
            // Sums were asked for, and under a later record the slice may have another position, or none.
            if sub.header.scrub_seed() != 0
                && let Err((status, promised)) = self.obeys(&sub.header)
            {
                return self.refuse_sub(env, sub.conn, &sub.header, status, promised);
            }
            let status = result.as_ref().map_or_else(|error| error.status(), |_| Status::Ok);
            self.shared.metrics.op(OpClass::SubRead).done(status, 0, sub.arrived, env.now());
            return match result {
                Ok(data) => self.answer_verify(env, sub.conn, sub.at, &sub.header, Some(data)),
                Err(_) => self.shared.answer_status(env, sub.conn, &sub.header, status),
            };
        }
        let (status, data) = match result {
            Ok(data) if matches!(data.presence, Presence::Live(_)) => (Status::Ok, Some(data)),
            Ok(_) => (Status::NotFound, None),
            Err(error) => (error.status(), None),
        };
        let mut header = sub.header.reply(FrameKind::SubReadReply, status);
        if matches!(status, Status::Corrupt | Status::Io) {
            let asked = sub.header.selected_blocks().unwrap_or(u32::MAX);
            header =
                header.with_noted_crc(self.shared.noted_crc(sub.at, header.object, header.version, asked));
        }
        let (mut crcs, mut payload) = (BlockCrcs::default(), None);
        if let Some(data) = data {
            header.version = data.presence.version().unwrap_or_default();
            header = header.with_returned_blocks(data.mask);
            crcs = data.crcs;
            payload = data.data;
        }
        header.payload_len = payload.as_ref().map_or(0, IoBuf::len) as u32;
        let bytes = u64::from(header.payload_len);
        self.shared.metrics.op(OpClass::SubRead).done(status, bytes, sub.arrived, env.now());
        self.shared.send(env, sub.conn, Frame { header, crcs, payload });
    }

    /// Answers one page of a listing.
    fn list(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, request: &Header) {
        let started = env.now();
        let mut found = std::mem::take(&mut self.shared.list_scratch);
        found.clear();
        let pg_count = self
            .pg_key(request.pg)
            .and_then(|key| self.pgs.get(key)?.update.as_ref())
            .map(|u| u.pool.pg_count);
        let (Some(pg_count), Some(store)) = (pg_count, self.shared.store_ref(at)) else {
            return self.shared.answer_status(env, conn, request, Status::NotActive);
        };
        let buckets = request.buckets();
        let filter = |object: &wire::ObjectId| {
            object.pool == request.pg.pool
                && is_in(*object, buckets)
                && placement::pg_of(*object, pg_count) == request.pg
        };
        let next = store.list(ListCursor(request.cursor()), SCAN_SLOTS_PER_STEP as u32, filter, &mut found);
        let mut bytes = Vec::with_capacity(found.len() * ListEntry::BYTES);
        let shard = self.shard_for(request);
        for &engine_store::ListEntry { object, version, tombstone } in &found {
            let version =
                shard.and_then(|_| self.shared.comparable(at, shard, object).version()).unwrap_or(version);
            ListEntry { object, version, tombstone }.encode(&mut bytes);
        }
        self.shared.list_scratch = found;
        let header = request
            .reply(FrameKind::ListReply, Status::Ok)
            .with_answered_cursor(request.cursor())
            .with_next_cursor(next.map(|cursor| cursor.0));
        self.shared.metrics.op(OpClass::List).done(Status::Ok, bytes.len() as u64, started, env.now());
        self.shared.answer_entries(env, conn, header, &bytes);
    }

    /// A primary asks for a promise. Only a record can tell that there is such an epoch and who its primary is:
    /// until this node has it, the question waits. Believing the sender would let one bad frame lock the PG
    /// out for as long as its epoch is ahead.
    fn activate(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, header: Header) {
        let Some(key) = self.pg_entry(header.pg) else {
            return self.shared.answer_status(env, conn, &header, Status::Busy);
        };
        let open =
            self.shared.slices.get(at).is_some_and(|slice| slice.life == crate::slices::SliceLife::Open);
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        if header.epoch < pg.promised && !self.shared.config.planted.has(Bug::SkipEpochCheck) {
            let promised = pg.promised;
            return self.refuse_sub(env, conn, &header, Status::StaleEpoch, promised);
        }
        if header.epoch == pg.promised && pg.promised_primary.is_some_and(|primary| primary != header.primary)
        {
            return self.shared.answer_status(env, conn, &header, Status::NotPrimary);
        }
        if !open {
            return self.shared.answer_status(env, conn, &header, Status::NotActive);
        }
        if pg.local(header.slice).is_none() {
            let slice = header.slice;
            pg.locals.push(LocalMember::new(at, slice));
        }
        let mut displaced = None;
        if let Some(local) = pg.local_mut(header.slice) {
            displaced = local.activating.replace((conn, header));
            local.dedup.forget_expected();
        }
        // Whoever asked under another epoch asks again, if it is still primary.
        if let Some((conn, other)) = displaced.filter(|(_, other)| other.epoch != header.epoch) {
            self.shared.answer_status(env, conn, &other, Status::NotActive);
        }
        self.answer_activate(env, key, at);
    }

    /// Confirms a promise once the control core has spoken of its epoch (a process that has just started does
    /// not remember what it promised before, and its control core's first word is younger than that), and
    /// once everything done before is durable and counted.
    pub(crate) fn answer_activate(&mut self, env: &mut dyn Env, key: Key, at: usize) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        let known = pg.update.as_ref().map(|update| update.record.epoch);
        let Some(local) = pg.locals.iter_mut().find(|local| local.at == at) else { return };
        let Some((conn, header)) = local.activating else { return };
        if known.is_none_or(|known| header.epoch > known) {
            return;
        }
        // Whoever was primary here under an older epoch is not any more.
        if self.primary(key).is_some_and(|primary| primary.epoch < header.epoch) {
            self.step_down(env, key, Status::StaleEpoch);
        }
        let Some(pg) = self.pgs.get(key).or_bug() else { return };
        let (promised, primary, id) = (pg.promised, pg.promised_primary, pg.id);
        // The primary will want to know what the slice holds of the PG.
        if self.shared.group(at, id).is_none() {
            return;
        }
        let tentative = pg.update.as_ref().map(|update| self.shared.tentative_in(at, update));
        let local = self.pgs.get_mut(key).and_then(|pg| pg.locals.iter_mut().find(|local| local.at == at));
        let Some(local) = local.filter(|local| local.inflight == 0) else { return };
        local.activating = None;
        if header.epoch < promised && !self.shared.config.planted.has(Bug::SkipEpochCheck) {
            return self.refuse_sub(env, conn, &header, Status::StaleEpoch, promised);
        }
        if header.epoch == promised && primary != Some(header.primary) {
            return self.shared.answer_status(env, conn, &header, Status::NotPrimary);
        }
        (local.activated, local.seal.covers_images) = (header.epoch, false);
        local.dedup.prune(id.pool, self.shared.store_ref(at));
        local.tentative = tentative.unwrap_or_default();
        self.answer_activated(env, conn, key, at, &header);
    }

    pub(crate) fn answer_parked_activates(&mut self, env: &mut dyn Env, key: Key) {
        let slices: Vec<usize> = self
            .pgs
            .get(key)
            .map(|pg| {
                pg.locals.iter().filter(|local| local.activating.is_some()).map(|local| local.at).collect()
            })
            .unwrap_or_default();
        for at in slices {
            self.answer_activate(env, key, at);
        }
    }

    pub(crate) fn local_at(&mut self, pg: Key, at: usize) -> Option<&mut LocalMember> {
        self.pgs.get_mut(pg)?.locals.iter_mut().find(|local| local.at == at)
    }

    /// What the member that a frame is for holds, in a coded pool.
    fn shard_for(&self, header: &Header) -> Option<Shard> {
        self.pgs.get(self.pg_key(header.pg)?)?.local(header.slice)?.shard
    }

    /// The member's side of resolving a divergence in a coded pool.
    fn tell_states(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, pg: Key, request: &Header) {
        let local = self.pgs.get(pg).and_then(|pg| pg.local(request.slice));
        let (Some(store), Some(LocalMember { shard: Some(shard), dedup, .. })) =
            (self.shared.store_ref(at), local)
        else {
            return self.shared.answer_status(env, conn, request, Status::NotActive);
        };
        let bytes =
            shards::encode_states(shards::states_of(store, request.object, *shard), dedup.of(request.object));
        self.shared.answer_entries(env, conn, request.reply(FrameKind::SubStatesReply, Status::Ok), &bytes);
    }

    /// The member's side: its digests of a PG.
    fn tell_digests(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, request: &Header) {
        let Some(group) = self.shared.group(at, request.pg) else {
            return self.shared.answer_status(env, conn, request, Status::NotActive);
        };
        let bytes = encode(&group.digests);
        let reply = request
            .reply(FrameKind::SubDigestsReply, Status::Ok)
            .with_stamped_epoch(group.stamped)
            .with_strays(self.shared.has_strays(group, self.shard_for(request)));
        self.shared.answer_entries(env, conn, reply, &bytes);
    }

    /// The member's side: what it holds of some objects.
    fn tell_objects(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: &Frame) {
        let request = &frame.header;
        let bytes = bytes_of(frame).filter(|bytes| !bytes.is_empty());
        let asked = bytes.and_then(LookupEntry::decode_all);
        let (Some(asked), Some(_)) = (asked, self.shared.store_ref(at)) else {
            tracing::warn!("connection of a peer closed: damaged list of objects");
            return self.shared.drop_inbound(env, conn, false);
        };
        let mut held = Vec::new();
        for entry in asked.take(LOOKUP_OBJECTS) {
            let object = ObjectId { pool: request.pg.pool, image: entry.image, index: entry.index };
            let (version, tombstone) = match self.shared.comparable(at, self.shard_for(request), object) {
                Presence::Absent => continue,
                Presence::Live(version) => (version, false),
                Presence::Tombstone(version) => (version, true),
            };
            ListEntry { object, version, tombstone }.encode(&mut held);
        }
        let reply =
            request.reply(FrameKind::SubLookupReply, Status::Ok).with_answered_cursor(request.cursor());
        self.shared.answer_entries(env, conn, reply, &held);
    }

    /// A member's side: says what it holds, after reading it when asked to.
    fn sub_verify(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, pg: Key, header: &Header) {
        let store = self.shared.store_ref(at);
        let presence = store.map_or(Presence::Absent, |store| store.lookup(header.object));
        if !header.is_deep_scrub() || !matches!(presence, Presence::Live(_)) {
            return self.answer_verify(env, conn, at, header, None);
        }
        let key = self.subs.insert(SubOp::new(conn, *header, pg, at, env.now()));
        let ticket = key.tagged(ticket::SUB);
        let read = self
            .shared
            .store(at)
            .and_then(|store| store.scrub(env, ticket, header.object, header.scrub_blocks()));
        if let Err(error) = read {
            self.subs.remove(key);
            self.shared.answer_status(env, conn, header, error.status());
        }
    }

    fn answer_verify(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        request: &Header,
        read: Option<ObjectData>,
    ) {
        let (entry, sums) =
            self.shared.verified(at, self.shard_for(request), request.object, read, request.scrub_seed());
        let mut bytes = Vec::with_capacity(VerifyEntry::BYTES);
        entry.encode(&mut bytes);
        bytes.extend(sums);
        self.shared.answer_entries(env, conn, request.reply(FrameKind::SubVerifyReply, Status::Ok), &bytes);
    }

    /// As a member: whether this push is one that a nearly full slice leaves out.
    fn is_backfill_refused(&self, at: usize, frame: &Frame) -> bool {
        let header = &frame.header;
        if header.flags & FLAG_BACKGROUND == 0
            || !matches!(header.kind, FrameKind::SubPush | FrameKind::SubShard)
        {
            return false;
        }
        let Some(store) = self.shared.store_ref(at) else { return false };
        let written = store.written_mask(header.object);
        // A whole object takes the place of what is there, a part is added to it.
        let more = match header.flags & FLAG_PART {
            _ if header.kind == FrameKind::SubShard => shards::grows(store, frame),
            0 => header.block_mask().count_ones() > written.count_ones(),
            _ => header.block_mask() & !written != 0,
        };
        let grows = more || store.lookup(header.object) == Presence::Absent;
        let (used_bytes, _) = store.space();
        grows
            && Settings::reaches(
                used_bytes,
                store.usable_bytes(),
                self.shared.cluster_settings.settings.backfillfull_percent,
            )
    }
}
