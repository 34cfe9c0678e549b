//! Admission of client operations: each is refused, waits for its image's window or in its PG's queue, or goes to the primary.
//!
//! # Invariants
//!
//! - An operation reaches a primary only under the epoch of the latest record, while that primary serves and the lease holds.
//! - An operation in a PG's queue has no other owner, and is checked again when it leaves the queue.
//! - Clients never get all buffers, so sub-operations always find some. Otherwise two primaries could wait for each other.

use super::DataCore;
use super::pg::Pg;
use crate::config::{
    CLIENT_BUFFER_PARTS, CLIENT_OP_COST_BYTES, CLIENT_OPS_MAX, CONN_OPS_MAX, CONTENDED_BUFFER_PARTS, Fraction,
};
use crate::member_set::MemberSet;
use crate::op::{Charge, Client, Op, OpKind, OpStage, class_of, range_mask};
use crate::planted::Bug;
use crate::primary::PgEvent;
use crate::primary::merge::is_piece;
use crate::session::Conn;
use crate::share::BackgroundTurn;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, IoBuf, Mono};
use wire::frame::FLAG_BACKGROUND;
use wire::{
    BLOCK_BYTES, BlockCrcs, Epoch, FrameKind, Header, Layer, OBJECT_BLOCKS, SliceId, Status, Version,
};

/// What becomes of an operation that arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Admission {
    Start,
    /// A read that this slice answers as a member.
    OnCopy(usize),
    Queue,
    Refuse(Status),
}

/// Whether range and payload fit together and lie in the object.
fn check_shape(
    kind: OpKind,
    header: &Header,
    payload: Option<&IoBuf>,
    crcs: &BlockCrcs,
) -> Result<(), Status> {
    if header.object.layer() != Layer::BASE {
        return Err(Status::Invalid);
    }
    if kind == OpKind::Delete {
        return if payload.is_none() { Ok(()) } else { Err(Status::Invalid) };
    }

    let blocks = usize::from(header.blocks);
    if blocks == 0 && payload.is_none() {
        let is_query = kind == OpKind::Read || (kind == OpKind::Zero && header.is_stripe_query());
        return if is_query { Ok(()) } else { Err(Status::Invalid) };
    }
    if blocks == 0 || blocks > OBJECT_BLOCKS || header.block as usize > OBJECT_BLOCKS - blocks {
        return Err(Status::Invalid);
    }

    match (kind, payload) {
        // The store compares bytes and checksums before it takes them, and before any member gets them:
        // doing it here too would read every block twice.
        (OpKind::Write, Some(data)) if data.len() == blocks * BLOCK_BYTES && crcs.len() == blocks => Ok(()),
        (OpKind::Write, Some(data)) if is_piece(header, data.len()) && crcs.len() == 1 => Ok(()),
        (OpKind::Write, _) | (_, Some(_)) => Err(Status::Invalid),
        (_, None) => Ok(()),
    }
}

impl DataCore {
    pub(crate) fn on_client_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        let header = frame.header;
        let kind = match header.kind {
            FrameKind::Read => OpKind::Read,
            FrameKind::Write => OpKind::Write,
            FrameKind::Zero => OpKind::Zero,
            FrameKind::Delete => OpKind::Delete,
            FrameKind::List => return self.scan_image(env, conn, &header),
            FrameKind::Ping => return self.shared.answer_client_ping(env, conn, &header),
            kind if !kind.is_reply() && !matches!(kind, FrameKind::Control | FrameKind::Hello) => {
                return self.shared.answer_status(env, conn, &header, Status::Invalid);
            }
            _ => return self.shared.drop_inbound(env, conn),
        };

        let now = env.now();
        let is_contended = self.shared.fairness.note(now, &header);
        let must_wait = is_contended
            && !self.shared.read_quota.is_resuming()
            && self.shared.fairness.must_wait(&header, self.shared.ops.len());
        let buffer_parts =
            if is_contended && !must_wait { CONTENDED_BUFFER_PARTS } else { CLIENT_BUFFER_PARTS };

        let admission = self.admission_of(env, conn, kind, &frame, buffer_parts);
        let (pg, admission) = match admission {
            Ok((_, Admission::Refuse(status))) | Err(status) => {
                return self.refuse(env, conn, kind, &header, status);
            }
            Ok(admitted) => admitted,
        };
        if must_wait {
            if let Err(status) = self.throttle(conn, frame) {
                self.refuse(env, conn, kind, &header, status);
            }
            return;
        }
        if !self.shared.charge_connection(env, conn, kind, &header) {
            return;
        }

        // What waits for its PG is in nobody's way.
        let is_charged = is_contended && admission != Admission::Queue;
        let charge = if is_charged { self.charge(now, pg, &header) } else { Charge::default() };
        let mask = if kind == OpKind::Delete { ALL_BLOCKS } else { range_mask(header.block, header.blocks) };
        // Not `..Op::own(…)`: that costs every operation 58 instructions.
        let key = self.shared.ops.insert(Op {
            kind,
            stage: OpStage::Queued,
            pg,
            entry: Key::NONE,
            client: Some(Client { conn }),
            charge,
            header,
            crcs: frame.crcs,
            payload: frame.payload,
            mask,
            version: Version::default(),
            before: Version::default(),
            pending: MemberSet::EMPTY,
            seq: 0,
            arrived: now,
            next: Key::NONE,
            retries: 0,
            at: 0,
            is_duplicate: false,
            as_reader: false,
            on_copy: false,
            coded: None,
        });

        if let Admission::OnCopy(at) = admission {
            self.start_copy_read(env, key, at);
        } else if admission == Admission::Queue {
            if let Some(pg) = self.pgs.get_mut(pg).or_bug() {
                pg.queue.push_back(key);
            }
        } else if let Some((primary, mut cx)) = self.enter(env, pg).or_bug() {
            primary.step(PgEvent::Admitted(key), &mut cx);
        }
    }

    fn refuse(&mut self, env: &mut dyn Env, conn: ConnId, kind: OpKind, request: &Header, status: Status) {
        if let Some(class) = class_of(kind) {
            self.shared.metrics.op(class).done(status, 0, env.now(), env.now());
        }
        self.shared.answer_status(env, conn, request, status);
    }

    fn scan_image(&mut self, env: &mut dyn Env, conn: ConnId, request: &Header) {
        // `pg_by_id` would borrow `shared` too, which the scan changes.
        let pg = self.pg_key(request.pg).and_then(|key| self.pgs.get(key));
        let serving = pg.filter(|pg| self.admission(env, pg, request.epoch) == Admission::Start);
        let page = match serving.and_then(|pg| pg.primary.as_deref()) {
            Some(primary) if primary.may_scan_image(&self.shared, request) => {
                self.shared.image_scan_page(env.now(), primary, request)
            }
            _ => Err(Status::NotActive),
        };

        match page {
            Ok((reply, bytes)) => self.shared.answer_entries(env, conn, reply, &bytes),
            Err(status) => self.shared.answer_status(env, conn, request, status),
        }
    }

    /// Finds a request's PG, and what becomes of the request there.
    fn admission_of(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        kind: OpKind,
        frame: &Frame,
        buffer_parts: Fraction<usize>,
    ) -> Result<(Key, Admission), Status> {
        let header = &frame.header;
        self.check_capacity(env, conn, kind, buffer_parts)?;
        check_shape(kind, header, frame.payload.as_ref(), &frame.crcs)?;
        if header.flags & FLAG_BACKGROUND != 0 {
            self.charge_background(env.now(), header)?;
        }

        let key = self.pg_key(header.pg).ok_or(Status::NotPrimary)?;
        let pg = self.pgs.get(key).or_bug().ok_or(Status::NotPrimary)?;
        // Only a read from a member names a slice.
        let admission = if header.slice == SliceId(0) || header.generation().is_some() {
            self.admission(env, pg, header.epoch)
        } else if let Some(at) = self.sealed_copy(env, pg, header) {
            Admission::OnCopy(at)
        } else {
            self.shared.metrics.copy_reads_refused.add(1);
            return Err(Status::NotPrimary);
        };

        let update = pg.update.as_ref().ok_or(Status::NotPrimary)?;
        if pg_of(header.object, update.pool.pg_count) != pg.id {
            // The pool was split after the client had chosen the PG.
            return Err(Status::StaleEpoch);
        }
        Ok((key, admission))
    }

    /// Fails if the core or the connection is at a bound. Writes may fill `buffer_parts` of the arena.
    #[inline(always)]
    fn check_capacity(
        &self,
        env: &dyn Env,
        conn: ConnId,
        kind: OpKind,
        buffer_parts: Fraction<usize>,
    ) -> Result<(), Status> {
        if !self.shared.is_running() {
            return Err(Status::ShuttingDown);
        }

        let Some(Conn::Inbound(inbound)) = self.shared.conns.get(&conn) else { return Err(Status::Busy) };
        let connection_ops = inbound.ops as usize + inbound.reads.waiting();
        if connection_ops >= CONN_OPS_MAX as usize || self.shared.ops.len() >= CLIENT_OPS_MAX {
            return Err(Status::Busy);
        }

        // A write that was throttled has passed this check when it arrived.
        if kind == OpKind::Write && !self.shared.fairness.resuming {
            let (used_bytes, arena_bytes) = env.arena().usage();
            if used_bytes * buffer_parts.whole > arena_bytes * buffer_parts.part {
                return Err(Status::Busy);
            }
        }
        Ok(())
    }

    /// Takes a client's background request out of the background's share. Fails if that is used up.
    fn charge_background(&mut self, now: Mono, request: &Header) -> Result<(), Status> {
        if matches!(self.shared.share.turn(now), BackgroundTurn::Wait(_)) {
            return Err(Status::Busy);
        }
        self.shared.share.spend(now, CLIENT_OP_COST_BYTES + u64::from(request.payload_len));
        Ok(())
    }

    /// Whether an operation sent under `epoch` may start now.
    fn admission(&self, env: &dyn Env, pg: &Pg, epoch: Epoch) -> Admission {
        let Some(update) = &pg.update else { return Admission::Refuse(Status::NotPrimary) };
        let mut known = update.record.epoch;
        if self.shared.bug(Bug::SkipEpochCheck) {
            known = epoch;
        }

        if epoch < known {
            return Admission::Refuse(Status::StaleEpoch);
        }
        if epoch > known {
            // The client has the record before this core does.
            return Admission::Queue;
        }

        let Some(primary) = pg.primary.as_deref() else {
            let is_own_slice = update.record.primary.is_some_and(|slice| pg.local(slice).is_some());
            let will_lead = is_own_slice && update.record.primary_session == self.process;
            return Admission::Refuse(if will_lead { Status::NotActive } else { Status::NotPrimary });
        };
        let copies = primary.members.len() + 1;
        if !self.shared.lease_holds(env) || copies < usize::from(update.pool.min_copies) {
            return Admission::Refuse(Status::NotActive);
        }
        if primary.serves() { Admission::Start } else { Admission::Queue }
    }

    /// Admits each operation in a PG's queue again.
    pub(crate) fn recheck_queue(&mut self, env: &mut dyn Env, key: Key) {
        let count = self.pgs.get(key).map_or(0, |pg| pg.queue.len());
        for _ in 0..count {
            let Some(queued) = self.pgs.get_mut(key).and_then(|pg| pg.queue.pop_front()) else { return };
            let Some(op) = self.shared.ops.get(queued).or_bug() else { continue };
            if op.client.is_none() {
                self.shared.ops.remove(queued);
                continue;
            }

            let epoch = op.header.epoch;
            let Some(pg) = self.pgs.get(key).or_bug() else { return };
            match self.admission(env, pg, epoch) {
                Admission::Start => {
                    self.step(env, key, PgEvent::Admitted(queued));
                }
                Admission::OnCopy(_) | Admission::Queue => {
                    if let Some(pg) = self.pgs.get_mut(key) {
                        pg.queue.push_back(queued);
                    }
                }
                Admission::Refuse(status) => {
                    self.shared.answer(env, queued, status, None);
                    self.shared.ops.remove(queued);
                }
            }
        }
    }

    /// The same for all PGs: queues must not keep what nobody waits for any more.
    pub(crate) fn recheck_queues(&mut self, env: &mut dyn Env) {
        for key in self.pgs.select(|pg| !pg.queue.is_empty()) {
            self.recheck_queue(env, key);
        }
    }

    /// Refuses everything in a PG's queue.
    pub(crate) fn refuse_queue(&mut self, env: &mut dyn Env, key: Key, status: Status) {
        while let Some(queued) = self.pgs.get_mut(key).and_then(|pg| pg.queue.pop_front()) {
            self.shared.answer(env, queued, status, None);
            self.shared.ops.remove(queued);
        }
    }

    /// Refuses everything that has not started, in all PGs: the node is stopping.
    pub(crate) fn refuse_queued(&mut self, env: &mut dyn Env) {
        for key in self.pgs.keys() {
            self.refuse_queue(env, key, Status::ShuttingDown);
        }
    }
}
