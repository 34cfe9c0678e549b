//! Admission of client operations: each is refused, waits for its image's window or in its PG's queue, or goes to the primary.

use super::DataCore;
use super::pg::Pg;
use crate::config::{
    CLIENT_BUFFER_PARTS, CLIENT_OP_COST_BYTES, CLIENT_OPS_MAX, CONN_OPS_MAX, CONTENDED_BUFFER_PARTS,
};
use crate::op::{Charge, Client, Op, OpKind, Stage, class_of, range_mask};
use crate::planted::Bug;
use crate::primary::PgEvent;
use crate::primary::merge::is_piece;
use crate::session::Conn;
use crate::share::Turn;
use crate::shared::ShutdownStage;
use crate::slab::Key;
use placement::{Feature, pg_of};
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame, IoBuf};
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
fn check(kind: OpKind, header: &Header, payload: Option<&IoBuf>, crcs: &BlockCrcs) -> Result<(), Status> {
    if header.object.layer() != Layer::BASE {
        return Err(Status::Invalid);
    }
    if kind == OpKind::Delete {
        return if payload.is_none() { Ok(()) } else { Err(Status::Invalid) };
    }
    let blocks = usize::from(header.blocks);
    if kind == OpKind::Read && header.is_block_query() && payload.is_none() {
        return Ok(());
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
    pub(crate) fn client_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: Frame) {
        let header = frame.header;
        let kind = match header.kind {
            FrameKind::Read => OpKind::Read,
            FrameKind::Write => OpKind::Write,
            FrameKind::Zero => OpKind::Zero,
            FrameKind::Delete => OpKind::Delete,
            FrameKind::List => return self.scan_image(env, conn, &header),
            FrameKind::Ping => return self.shared.answer_status(env, conn, &header, Status::Ok),
            kind if (kind as u8).is_multiple_of(2)
                && kind != FrameKind::Control
                && kind != FrameKind::Hello =>
            {
                return self.shared.answer_status(env, conn, &header, Status::Invalid);
            }
            _ => return self.shared.drop_inbound(env, conn, false),
        };

        let now = env.now();
        let is_contended = self.shared.fairness.note(now, &header);
        let must_wait = is_contended
            && !self.shared.read_quota.resuming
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
            if !self.throttle(conn, frame) {
                self.refuse(env, conn, kind, &header, Status::Busy);
            }
            return;
        }
        if !self.shared.take_on(env, conn, kind, &header) {
            return;
        }

        // What waits for its PG is in nobody's way.
        let is_charged = is_contended && admission != Admission::Queue;
        let charge = if is_charged { self.charge(now, pg, &header) } else { Charge::default() };
        let mask = if kind == OpKind::Delete { u32::MAX } else { range_mask(header.block, header.blocks) };
        // Not `..Op::own(…)`: that costs every operation 58 instructions.
        let key = self.shared.ops.insert(Op {
            kind,
            stage: Stage::Queued,
            pg,
            obj: Key::NONE,
            client: Some(Client { conn }),
            charge,
            header,
            crcs: frame.crcs,
            payload: frame.payload,
            mask,
            version: Version::default(),
            before: Version::default(),
            pending: 0,
            seq: 0,
            arrived: now,
            next: Key::NONE,
            retries: 0,
            at: 0,
            done_before: false,
            as_reader: false,
            on_copy: false,
            coded: None,
        });
        if let Admission::OnCopy(at) = admission {
            self.start_copy_read(env, key, at);
        } else if admission == Admission::Queue {
            if let Some(pg) = self.pgs.get_mut(pg) {
                pg.queue.push_back(key);
            }
        } else if let Some((primary, mut cx)) = self.enter(env, pg) {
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
        let pg = self.pg_key(request.pg).and_then(|key| self.pgs.get(key));
        let serving = pg.filter(|pg| self.admission(env, pg, request.epoch) == Admission::Start);
        let page = match serving.and_then(|pg| pg.primary.as_deref().zip(pg.update.as_ref())) {
            Some((primary, update)) if primary.may_scan_image(&self.shared, request) => {
                self.shared.image_scan_page(primary.at, update.pool.pg_count, request)
            }
            _ => Err(Status::NotActive),
        };
        match page {
            Ok((reply, bytes)) => self.shared.answer_entries(env, conn, reply, &bytes),
            Err(status) => self.shared.answer_status(env, conn, request, status),
        }
    }

    fn admission_of(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        kind: OpKind,
        frame: &Frame,
        (part, whole): (usize, usize),
    ) -> Result<(Key, Admission), Status> {
        if self.shared.life != ShutdownStage::Running {
            return Err(Status::ShuttingDown);
        }
        let busy = match self.shared.conns.get(&conn) {
            Some(Conn::Inbound(inbound)) => {
                inbound.ops as usize + inbound.reads.waiting() >= CONN_OPS_MAX as usize
            }
            _ => true,
        };
        // What members send must always find memory: else two primaries could wait for each other's.
        let (used, all) = env.arena().usage();
        let full = kind == OpKind::Write && used * whole > all * part && !self.shared.fairness.resuming;
        if busy || full || self.shared.ops.len() >= CLIENT_OPS_MAX {
            return Err(Status::Busy);
        }
        check(kind, &frame.header, frame.payload.as_ref(), &frame.crcs)?;
        if frame.header.flags & FLAG_BACKGROUND != 0 {
            if matches!(self.shared.share.turn(env.now()), Turn::Wait(_)) {
                return Err(Status::Busy);
            }
            self.shared.share.spend(env.now(), CLIENT_OP_COST_BYTES + u64::from(frame.header.payload_len));
        }
        let key = self.pg_key(frame.header.pg).ok_or(Status::NotPrimary)?;
        let pg = self.pgs.get(key).ok_or(Status::NotPrimary)?;
        let admission = match frame.header.slice {
            SliceId(0) => self.admission(env, pg, frame.header.epoch),
            _ => {
                let at = self.sealed_copy(env, pg, &frame.header);
                self.shared.metrics.copy_reads_refused.add(at.is_none().into());
                Admission::OnCopy(at.ok_or(Status::NotPrimary)?)
            }
        };
        let pool = pg.update.as_ref().map(|update| &update.pool);
        if pool.is_none_or(|pool| pg_of(frame.header.object, pool.pg_count) != pg.id) {
            return Err(if pool.is_none() { Status::NotPrimary } else { self.misfit(conn, admission) });
        }
        Ok((key, admission))
    }

    /// The answer to a request whose object is not of its PG: the pool was split. A client of an earlier release that has the new
    /// map would ask the same PG for ever.
    #[cold]
    fn misfit(&self, conn: ConnId, admission: Admission) -> Status {
        let follows = matches!(self.shared.conns.get(&conn), Some(Conn::Inbound(own)) if own.accepted.knows(Feature::Splits.hello_bit()));
        if follows || admission != Admission::Start { Status::StaleEpoch } else { Status::Invalid }
    }

    /// Whether an operation sent under `epoch` may start now.
    fn admission(&self, env: &dyn Env, pg: &Pg, epoch: Epoch) -> Admission {
        let Some(update) = &pg.update else { return Admission::Refuse(Status::NotPrimary) };
        let known = update.record.epoch;
        if !self.shared.bug(Bug::SkipEpochCheck) {
            if epoch < known {
                return Admission::Refuse(Status::StaleEpoch);
            }
            if epoch > known {
                // The client knows the record before this core does: it will come.
                return Admission::Queue;
            }
        }
        let Some(primary) = pg.primary.as_deref() else {
            let mine = update.record.primary.is_some_and(|slice| pg.local(slice).is_some());
            let soon = mine && update.record.primary_session == self.process;
            return Admission::Refuse(if soon { Status::NotActive } else { Status::NotPrimary });
        };
        let copies = primary.members.len() + 1;
        if !self.shared.lease_holds(env) || copies < usize::from(update.pool.min_copies) {
            return Admission::Refuse(Status::NotActive);
        }
        if primary.serves() { Admission::Start } else { Admission::Queue }
    }

    /// Looks again at everything in a PG's queue.
    pub(crate) fn recheck_queue(&mut self, env: &mut dyn Env, key: Key) {
        let count = self.pgs.get(key).map_or(0, |pg| pg.queue.len());
        for _ in 0..count {
            let Some(at) = self.pgs.get_mut(key).and_then(|pg| pg.queue.pop_front()) else { return };
            let Some(op) = self.shared.ops.get(at).or_bug() else { continue };
            if op.client.is_none() {
                self.shared.ops.remove(at);
                continue;
            }
            let epoch = op.header.epoch;
            let Some(pg) = self.pgs.get(key) else { return };
            match self.admission(env, pg, epoch) {
                Admission::Start => {
                    self.step(env, key, PgEvent::Admitted(at));
                }
                Admission::OnCopy(_) | Admission::Queue => {
                    if let Some(pg) = self.pgs.get_mut(key) {
                        pg.queue.push_back(at);
                    }
                }
                Admission::Refuse(status) => {
                    self.shared.answer(env, at, status, None);
                    self.shared.ops.remove(at);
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
        while let Some(at) = self.pgs.get_mut(key).and_then(|pg| pg.queue.pop_front()) {
            self.shared.answer(env, at, status, None);
            self.shared.ops.remove(at);
        }
    }

    /// Refuses everything that has not started, in all PGs: the node is stopping.
    pub(crate) fn refuse_queued(&mut self, env: &mut dyn Env) {
        for key in self.pgs.keys() {
            self.refuse_queue(env, key, Status::ShuttingDown);
        }
    }
}
