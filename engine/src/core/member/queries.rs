//! A member says what it holds: digests, lists and states for peering, blocks for repairs, and checks for scrubs.

use super::SubOp;
use crate::config::LOOKUP_OBJECTS;
use crate::core::DataCore;
use crate::metrics::OpClass;
use crate::payload::bytes_of;
use crate::primary::peering::{encode, is_in};
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use crate::{shards, ticket};
use engine_store::{ObjectData, Presence, StoreError};
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, IoBuf, frames};
use wire::shard::Shard;
use wire::{FrameKind, Header, ListEntry, ListOrder, LookupEntry, ObjectId, Status, VerifyEntry, Version};

impl DataCore {
    /// The shard that the addressee of a frame holds, in a coded pool.
    fn shard_for(&self, header: &Header) -> Option<Shard> {
        self.pg_by_id(header.pg)?.local(header.slice)?.shard
    }

    pub(super) fn answer_digests(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, request: &Header) {
        let Some(group) = self.shared.group(at, request.pg) else {
            return self.shared.answer_status(env, conn, request, Status::NotActive);
        };

        let bytes = encode(&group.digests);
        let reply = request
            .reply(FrameKind::SubDigestsReply, Status::Ok)
            .with_answered_cursor(request.cursor())
            .with_in_flight(self.in_flight_bound_for(at, request))
            .with_stamped_epoch(group.stamped)
            .with_strays(self.shared.has_strays(group, self.shard_for(request)));
        self.shared.answer_entries(env, conn, reply, &bytes);
    }

    /// Answers with the versions of the objects that a frame lists.
    pub(super) fn answer_lookup(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, frame: &Frame) {
        let request = &frame.header;
        let Some(asked) = bytes_of(frame).filter(|bytes| !bytes.is_empty()).and_then(LookupEntry::decode_all)
        else {
            tracing::warn!("connection of a peer closed: damaged list of objects");
            return self.shared.drop_inbound(env, conn);
        };

        let shard = self.shard_for(request);
        let mut bytes = Vec::new();
        for entry in asked.take(LOOKUP_OBJECTS) {
            let object = ObjectId { pool: request.pg.pool, image: entry.image, index: entry.index };
            let presence = self.shared.comparable(at, shard, object);
            if let Some(version) = presence.version() {
                let tombstone = matches!(presence, Presence::Tombstone(_));
                ListEntry { object, version, tombstone }.encode(&mut bytes);
            }
        }

        let reply =
            request.reply(FrameKind::SubLookupReply, Status::Ok).with_answered_cursor(request.cursor());
        self.shared.answer_entries(env, conn, reply, &bytes);
    }

    /// Answers with one page of the PG's objects, or with its history.
    pub(super) fn answer_list(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, request: &Header) {
        let started = env.now();
        let shard = self.shard_for(request);
        let Some(group) = self.shared.group(at, request.pg) else {
            return self.shared.answer_status(env, conn, request, Status::NotActive);
        };
        let has_strays = self.shared.has_strays(group, shard);

        let mut reply =
            request.reply(FrameKind::ListReply, Status::Ok).with_answered_cursor(request.cursor());
        let next_cursor = match request.list_order() {
            Some(ListOrder::Keys) => {
                let next = self.shared.list_page(at, request.pg, request.object);
                reply.object = next.unwrap_or_default();
                next.map(|_| request.cursor().wrapping_add(1))
            }
            Some(ListOrder::History) => {
                self.shared.list_history(at, request.pg);
                None
            }
            None => return self.shared.answer_status(env, conn, request, Status::Invalid),
        };

        let listed = self.shared.list_scratch.iter().filter(|entry| is_in(entry.object, request.buckets()));
        let mut bytes = Vec::with_capacity(self.shared.list_scratch.len() * ListEntry::BYTES);
        for &engine_store::ListEntry { object, mut version, tombstone } in listed {
            if has_strays {
                version = self.shared.comparable(at, shard, object).version().unwrap_or(version);
            }
            ListEntry { object, version, tombstone }.encode(&mut bytes);
        }

        self.shared.metrics.op(OpClass::List).done(Status::Ok, bytes.len() as u64, started, env.now());
        self.shared.answer_entries(env, conn, reply.with_next_cursor(next_cursor), &bytes);
    }

    /// Answers with both states of a shard and their origins, so that the primary can resolve a divergence.
    pub(super) fn answer_states(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        request: &Header,
    ) {
        if let Some(local) = self.pgs.get(pg).and_then(|pg| pg.local(request.slice))
            && let Some(shard) = local.shard
            && let Some(store) = self.shared.store_ref(at)
        {
            let states = shards::states_of(store, request.object, shard);
            let bytes = shards::encode_states(states, local.dedup.of(request.object));
            self.shared.answer_entries(
                env,
                conn,
                request.reply(FrameKind::SubStatesReply, Status::Ok),
                &bytes,
            );
        } else {
            self.shared.answer_status(env, conn, request, Status::NotActive);
        }
    }

    pub(super) fn start_sub_read(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        request: &Header,
    ) {
        let key = self.begin_sub(SubOp::new(conn, *request, pg, at, env.now()));
        if let Err(error) = self.submit_sub_read(at, key.tagged(ticket::SUB), request) {
            self.end_sub(env.now(), key);
            self.shared.answer_status(env, conn, request, error.status());
        }
    }

    fn submit_sub_read(&mut self, at: usize, ticket: u64, request: &Header) -> Result<(), StoreError> {
        let blocks = request.selected_blocks().unwrap_or(ALL_BLOCKS);
        let shard = self.shard_for(request);
        let store = self.shared.store(at)?;
        let Some(shard) = shard else { return store.read_blocks(ticket, request.object, blocks) };

        // The version zero asks for the newest state.
        let mut version = request.version;
        if version == Version::default() {
            version = store.lookup(request.object).version().unwrap_or_default();
        }
        store.read_shard(ticket, request.object, shard, version, blocks)
    }

    /// Answers a scrub from the index, or reads the object first if the scrub is deep.
    pub(super) fn start_verify(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        request: &Header,
    ) {
        let store = self.shared.store_ref(at);
        let is_live = store.is_some_and(|store| matches!(store.lookup(request.object), Presence::Live(_)));
        if !request.is_deep_scrub() || !is_live {
            return self.answer_verify(env, conn, at, request, None);
        }

        let key = self.begin_sub(SubOp::new(conn, *request, pg, at, env.now()));
        let ticket = key.tagged(ticket::SUB);
        let store = self.shared.store(at);
        if let Err(error) =
            store.and_then(|store| store.scrub(env, ticket, request.object, request.scrub_blocks()))
        {
            self.end_sub(env.now(), key);
            self.shared.answer_status(env, conn, request, error.status());
        }
    }

    /// The store has read for a `SubRead` or a `SubVerify`.
    pub(crate) fn on_sub_read_done(
        &mut self,
        env: &mut dyn Env,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let Some(sub) = self.end_sub(env.now(), key).or_bug() else { return };
        if sub.header.kind == FrameKind::SubVerify {
            self.finish_verify(env, &sub, result);
        } else {
            self.finish_sub_read(env, &sub, result);
        }
    }

    fn finish_sub_read(&mut self, env: &mut dyn Env, sub: &SubOp, result: Result<ObjectData, StoreError>) {
        let reply = |status| sub.header.reply(FrameKind::SubReadReply, status);
        let frame = match result.map_err(StoreError::status) {
            Ok(ObjectData { presence: Presence::Live(version), mask, data, crcs }) => {
                let payload_len = data.as_ref().map_or(0, IoBuf::len) as u32;
                let header = Header { version, payload_len, ..reply(Status::Ok) }.with_returned_blocks(mask);
                Frame { header, crcs, payload: data }
            }
            Ok(_) => frames::bare(reply(Status::NotFound)),
            Err(status @ (Status::Corrupt | Status::Io)) => {
                let header = reply(status);
                let asked = sub.header.selected_blocks().unwrap_or(ALL_BLOCKS);
                let crc = self.shared.noted_crc(sub.at, header.object, header.version, asked);
                frames::bare(header.with_noted_crc(crc))
            }
            Err(status) => frames::bare(reply(status)),
        };

        let bytes = u64::from(frame.header.payload_len);
        self.shared.metrics.op(OpClass::SubRead).done(frame.header.status, bytes, sub.arrived, env.now());
        self.shared.send(env, sub.conn, frame);
    }

    fn finish_verify(&mut self, env: &mut dyn Env, sub: &SubOp, result: Result<ObjectData, StoreError>) {
        // Sums depend on the slice's position, which a later record may have changed.
        if sub.header.scrub_seed() != 0
            && let Err(refusal) = self.check_sender(&sub.header)
        {
            return self.refuse_sender(env, sub.conn, &sub.header, refusal);
        }

        let status = result.as_ref().map_or_else(|error| error.status(), |_| Status::Ok);
        self.shared.metrics.op(OpClass::SubRead).done(status, 0, sub.arrived, env.now());
        match result {
            Ok(data) => self.answer_verify(env, sub.conn, sub.at, &sub.header, Some(data)),
            Err(_) => self.shared.answer_status(env, sub.conn, &sub.header, status),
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
        let shard = self.shard_for(request);
        let summary = self.shared.summarise_copy(at, shard, request.object, read, request.scrub_seed());

        let mut bytes = Vec::with_capacity(VerifyEntry::BYTES);
        summary.entry.encode(&mut bytes);
        bytes.extend(summary.sums);
        self.shared.answer_entries(env, conn, request.reply(FrameKind::SubVerifyReply, Status::Ok), &bytes);
    }
}
