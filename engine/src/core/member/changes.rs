//! A member applies its primary's changes, and confirms them when they are durable.

use super::SubOp;
use crate::config::ECHOES_MAX;
use crate::core::DataCore;
use crate::dedup::entries_of;
use crate::metrics::OpClass;
use crate::payload::bytes_of;
use crate::planted::{Bug, Planted};
use crate::session::reply_kind;
use crate::shards::SubAction;
use crate::slab::Key;
use crate::{shards, ticket};
use engine_store::{Presence, StoreError, digest_of};
use placement::Settings;
use reactor::invariant::{OrBug, impossible};
use reactor::{ConnId, Env, Frame, frames};
use wire::frame::{FLAG_BACKGROUND, FLAG_FULL, FLAG_PART, FLAG_RECOVERY};
use wire::{FrameKind, Header, PgId, StableEntry, Status, Version};

/// Whether a change brings an object's state, as opposed to a client's write.
fn is_push(change: &Header) -> bool {
    change.kind == FrameKind::SubPush
        || change.kind == FrameKind::SubShard && change.flags & FLAG_RECOVERY != 0
}

fn class_of(change: &Header) -> OpClass {
    if is_push(change) || change.kind == FrameKind::SubPurge { OpClass::SubPush } else { OpClass::SubWrite }
}

/// What is to be done with a change other than a `SubShard`, given what the slice has of its object.
#[inline]
fn action_for(change: &Header, presence: Presence, planted: Planted) -> SubAction {
    let version = change.version;
    let is_recovery = change.flags & FLAG_RECOVERY != 0;

    match change.kind {
        FrameKind::SubPush if change.flags & FLAG_PART != 0 => match presence {
            Presence::Live(own) if own == version => SubAction::Repeated,
            // The rest of the object is what the primary takes it for.
            _ if digest_of(change.object, presence) == change.base_digest() => SubAction::Apply,
            _ => SubAction::Refuse(Status::OutOfSync),
        },
        FrameKind::SubPush => SubAction::Apply,
        FrameKind::SubDelete if is_recovery && presence == Presence::Tombstone(version) => {
            SubAction::Repeated
        }
        FrameKind::SubDelete if is_recovery => SubAction::Apply,
        FrameKind::SubPurge => match presence {
            Presence::Absent => SubAction::Repeated,
            _ if is_recovery => SubAction::Apply,
            Presence::Tombstone(own) if own == version => SubAction::Apply,
            // The object was purged before, and has been made again since.
            Presence::Live(own) | Presence::Tombstone(own) if version.epoch <= own.epoch => {
                SubAction::Repeated
            }
            _ => SubAction::Refuse(Status::OutOfSync),
        },
        _ => action_by_order(version, presence.version().unwrap_or_default(), planted),
    }
}

/// A client's change applies only to the version just before it.
#[inline]
fn action_by_order(version: Version, own: Version, planted: Planted) -> SubAction {
    if planted.has(Bug::AcceptOutOfOrderSubwrite) {
        return SubAction::Apply;
    }

    if version.counter <= own.counter && version.epoch <= own.epoch {
        // A primary makes its members equal, and then sends its changes in order. So a member at or past this one has it.
        SubAction::Repeated
    } else if version.counter == own.counter + 1 && version.epoch >= own.epoch {
        SubAction::Apply
    } else {
        SubAction::Refuse(Status::OutOfSync)
    }
}

impl DataCore {
    /// Takes a change from the primary that this member obeys.
    #[inline(always)]
    pub(super) fn on_sub_change(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        frame: Frame,
    ) {
        let header = &frame.header;
        let action = if header.kind == FrameKind::SubShard {
            self.shared.shard_action(at, &frame)
        } else {
            let presence =
                self.shared.store_ref(at).map_or(Presence::Absent, |store| store.lookup(header.object));
            action_for(header, presence, self.shared.config.planted)
        };

        match action {
            SubAction::Refuse(status) => self.shared.answer_status(env, conn, header, status),
            SubAction::Repeated if self.store_has_failed(at) => {
                self.shared.answer_status(env, conn, header, Status::Io)
            }
            SubAction::Repeated => self.confirm_again(env, conn, at, pg, header),
            SubAction::Apply if self.is_backfill_refused(at, pg, &frame) => {
                self.shared.answer_status(env, conn, header, Status::NoSpace)
            }
            SubAction::Apply => {
                if let Err(error) = self.apply(env, conn, at, pg, &frame) {
                    self.on_store_refusal(env, conn, at, frame, error);
                }
            }
        }
    }

    /// Whether this is a push that no client waits for, and that would take more space on a nearly full slice.
    #[inline]
    fn is_backfill_refused(&self, at: usize, pg: Key, frame: &Frame) -> bool {
        let header = &frame.header;
        if header.flags & FLAG_BACKGROUND == 0
            || !matches!(header.kind, FrameKind::SubPush | FrameKind::SubShard)
        {
            return false;
        }
        let Some(store) = self.shared.store_ref(at) else { return false };

        // A part is added to what is there, and a whole object replaces it.
        let written = store.written_mask(header.object);
        let adds_blocks = if header.kind == FrameKind::SubShard {
            shards::grows(store, frame)
        } else if header.flags & FLAG_PART != 0 {
            header.block_mask() & !written != 0
        } else {
            header.block_mask().count_ones() > written.count_ones()
        };
        let grows = adds_blocks || store.lookup(header.object) == Presence::Absent;

        // A member that returns gets what clients have written meanwhile, so it may use the room that is kept for them.
        let update = self.pgs.get(pg).and_then(|pg| pg.update.as_ref());
        let is_catching_up = update.is_some_and(|update| update.record.lapsed.contains(&header.slice))
            && !self.shared.config.planted.has(Bug::FreeingAwaitsRecovery);
        let settings = &self.shared.cluster_settings.settings;
        let percent = if is_catching_up { settings.full_percent } else { settings.backfillfull_percent };

        let (used_bytes, _) = store.space();
        grows && Settings::reaches(used_bytes, store.usable_bytes(), percent)
    }

    /// Starts a change, which ends in `on_sub_change_done`. If the store does not take it, it is forgotten.
    #[inline]
    fn apply(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        pg: Key,
        frame: &Frame,
    ) -> Result<(), StoreError> {
        let header = &frame.header;
        let now = env.now();
        if is_push(header) {
            self.shared.rounds.orphan_returned |= self.shared.is_of_removed_image(header.object);
        } else if matches!(header.kind, FrameKind::SubWrite | FrameKind::SubShard)
            && header.flags & FLAG_RECOVERY == 0
        {
            self.shared.fairness.note(now, header);
        }

        let bound = header.in_flight();
        self.shared.raise_in_flight(at, bound);

        let key = self.begin_sub(SubOp::new(conn, *header, pg, at, now));
        if let Err(error) = self.submit_change(env, at, key.tagged(ticket::SUB), frame) {
            self.end_sub(env.now(), key);
            return Err(error);
        }

        if let Some(slice) = self.shared.slices.get(at).or_bug() {
            slice.metrics.writes.add(1);
        }
        if let Some(local) = self.local_at(pg, at) {
            local.dedup.note(header, now);
            if local.shard.is_none() {
                local.unconfirmed.note(header);
            }
            local.in_flight_bound = Some(bound);
            local.inflight += 1;
        }
        Ok(())
    }

    #[inline]
    fn submit_change(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        ticket: u64,
        frame: &Frame,
    ) -> Result<(), StoreError> {
        let Frame { header, crcs, payload } = frame;
        if header.kind == FrameKind::SubShard {
            return self.shared.store_shard(env, at, ticket, frame);
        }

        let Header { object, version, .. } = *header;
        let is_part = header.flags & FLAG_PART != 0;
        let data = payload.as_slice();
        let store = self.shared.store(at)?;

        match header.kind {
            FrameKind::SubWrite => store.write(env, ticket, object, version, header.block, data, crcs),
            FrameKind::SubZero if is_part => store.trim(env, ticket, object, version, header.block_mask()),
            FrameKind::SubZero => {
                store.zero(env, ticket, object, version, header.block, u32::from(header.blocks))
            }
            FrameKind::SubDelete => store.delete(env, ticket, object, version),
            FrameKind::SubPush if is_part => {
                store.write_blocks(env, ticket, object, version, header.block_mask(), data, crcs)
            }
            FrameKind::SubPush => {
                store.replace(env, ticket, object, version, header.block_mask(), data, crcs)
            }
            FrameKind::SubPurge => {
                let presence = store.lookup(object);
                let own = presence.version().unwrap_or(version);
                if matches!(presence, Presence::Live(_)) {
                    // Recovery removes an object that the primary does not have at all.
                    store.delete(env, Key::NONE.tagged(ticket::NONE), object, own)?;
                }
                store.purge(env, ticket, object, own)
            }
            _ => {
                impossible();
                Err(StoreError::Invalid)
            }
        }
    }

    #[cold]
    fn on_store_refusal(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        at: usize,
        frame: Frame,
        error: StoreError,
    ) {
        match error {
            StoreError::Busy => {
                if let Some(slice) = self.shared.slices.get_mut(at).or_bug() {
                    slice.parked.push_back((conn, frame));
                }
            }
            // The payload was damaged on its way. The primary connects again, and repeats it.
            StoreError::Corrupt => {
                tracing::warn!(kind = ?frame.header.kind, "connection of a peer closed: damaged payload");
                self.shared.drop_inbound(env, conn);
            }
            _ => {
                let now = env.now();
                self.shared.metrics.op(class_of(&frame.header)).done(error.status(), 0, now, now);
                self.shared.answer_status(env, conn, &frame.header, error.status());
            }
        }
    }

    /// Confirms a repetition once the original is durable: with the last change of its object that is in flight, or else now.
    fn confirm_again(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, pg: Key, header: &Header) {
        if header.flags & FLAG_RECOVERY != 0
            && let Some(local) = self.local_at(pg, at)
        {
            local.dedup.note(header, env.now());
        }

        let last = self
            .subs
            .iter_mut()
            .map(|(_, sub)| sub)
            .filter(|sub| sub.at == at && sub.header.object == header.object)
            .filter(|sub| !matches!(sub.header.kind, FrameKind::SubRead | FrameKind::SubVerify))
            .max_by_key(|sub| (sub.arrived, sub.header.version));
        match last {
            Some(sub) if sub.echoes.len() >= ECHOES_MAX => self.shared.drop_inbound(env, conn),
            Some(sub) => sub.echoes.push((conn, *header)),
            None => self.shared.answer_status(env, conn, header, Status::Ok),
        }
    }

    /// Answers a change that the store has finished, and its repetitions.
    pub(crate) fn on_sub_change_done(&mut self, env: &mut dyn Env, key: Key, result: Result<(), StoreError>) {
        let Some(sub) = self.end_sub(env.now(), key).or_bug() else { return };
        let status = result.map_or_else(StoreError::status, |()| Status::Ok);

        let now = env.now();
        self.shared.metrics.op(class_of(&sub.header)).done(
            status,
            sub.header.payload_len.into(),
            sub.arrived,
            now,
        );
        if let Some(slice) = self.shared.slices.get(sub.at).or_bug() {
            slice.metrics.change_latency.record(now.since(sub.arrived));
        }

        if let Some(kind) = reply_kind(sub.header.kind).or_bug() {
            let flags = if self.shared.just_full.has(sub.header.slice) { FLAG_FULL } else { 0 };
            self.shared.send(env, sub.conn, frames::bare(Header { flags, ..sub.header.reply(kind, status) }));
        }
        for (conn, header) in sub.echoes {
            self.shared.answer_status(env, conn, &header, status);
        }
        self.on_change_ended(env, sub.pg, sub.at);
    }

    /// Takes the primary's dedup log, or its entries for one object ahead of a change (`crate::dedup`).
    pub(super) fn on_origins(&mut self, env: &mut dyn Env, conn: ConnId, at: usize, pg: Key, frame: &Frame) {
        let header = &frame.header;
        let Some(entries) = entries_of(frame) else {
            tracing::warn!("connection of a peer closed: damaged list of changes");
            return self.shared.drop_inbound(env, conn);
        };
        let Some(local) = self.local_at(pg, at) else { return };

        if header.flags & (FLAG_RECOVERY | FLAG_PART) != 0 {
            local.dedup.expect(header.object, header.version, entries.into_iter());
        } else {
            local.dedup.replace(entries.into_iter(), env.now());
            self.shared.answer_status(env, conn, header, Status::Ok);
        }
    }

    /// Drops the former versions of shards whose changes are on all members (`crate::stable`).
    pub(super) fn on_stable(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        if self.shared.bug(Bug::StableBehindParked)
            && self.shared.slices.iter().any(|slice| !slice.parked.is_empty())
        {
            return;
        }

        let Some(entries) = bytes_of(frame).and_then(StableEntry::decode_all) else {
            tracing::warn!("connection of a peer closed: damaged list of versions");
            return self.shared.drop_inbound(env, conn);
        };

        for StableEntry { slice, pg, epoch, object, version } in entries {
            // Under a later epoch, another primary may have decided otherwise.
            if let Some(pg) = self.pg_by_id(PgId { pool: object.pool, index: pg })
                && pg.promised == epoch
                && let Some(at) = pg.local(slice).map(|local| local.at)
                && let Ok(store) = self.shared.store(at)
            {
                store.make_stable(env, object, version);
            }
        }
    }
}
