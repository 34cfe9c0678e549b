//! What reads may hold of a core's buffers: what clients have asked for and not taken yet.
//!
//! A read costs its client a hundred bytes, and this core up to 128 KiB until the answer has left. A client that takes
//! answers more slowly than disks bring them would have all buffers in the end, and with them everybody's writes. So
//! reads beyond a connection's share wait as what they are, a header. The share is a multiple of what is left: a
//! connection that is alone may have nearly all, and many leave something to those that come.

use crate::config::*;
use crate::metrics::OpClass;
use crate::op::OpKind;
use crate::session::Conn;
use crate::shared::{Shared, ShutdownStage};
use reactor::{ConnId, Env, Mono};
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, Header, Status};

/// The fraction of a core's buffers that reads may hold. Well below what keeps writes out (`CLIENT_BUFFER_PARTS`),
/// and enough for a client with sixteen operations of 1 MiB in flight on one core with 64 MiB.
const PARTS: usize = 16;
const SHARED_PARTS: usize = 5;
/// This many more are for connections that hold nothing yet: one read each.
const RESERVED_PARTS: usize = 1;
/// A connection may hold this many times what it leaves to the others.
const SHARE_OF_REST: usize = 8;
/// Reads of one core that may wait, 2 MiB of headers: sixteen clients with all they can send. Further ones are refused.
const WAITING_MAX: usize = 16_384;
/// Interval for checking sent replies, in milliseconds. In this time no network takes what one
/// connection may hold, so it never waits for us.
pub(crate) const LOOK_MS: u64 = 1;

/// A connection's reads.
#[derive(Default)]
pub(crate) struct Reads {
    /// Memory of those in flight.
    in_flight: usize,
    /// The same with that of answers that have not left: as of the last look.
    held: usize,
    pub(crate) waiting: VecDeque<Header>,
}

impl Reads {
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// A read has its answer, which is the transport's to count now.
    pub(crate) fn answered(&mut self, header: &Header) {
        self.in_flight = self.in_flight.saturating_sub(memory_of(header));
    }
}

/// The same for all connections of a core.
#[derive(Default)]
pub(crate) struct ReadQuota {
    /// The sum of what each holds.
    held: usize,
    /// When all of them were looked at.
    looked: Mono,
    /// Connections with reads that wait, in turn.
    pub(crate) waiting: VecDeque<ConnId>,
    /// Reads that wait.
    count: usize,
    /// When they are tried again.
    pub(crate) retry_at: Mono,
    /// What comes now has waited.
    pub(crate) resuming: bool,
}

/// What the arena gives for a read's data.
fn memory_of(header: &Header) -> usize {
    usize::from(header.blocks).next_power_of_two() * BLOCK_BYTES
}

impl ReadQuota {
    fn look(&mut self, reads: &mut Reads, unsent: usize) {
        let held = reads.in_flight + unsent;
        self.held = self.held + held - reads.held;
        reads.held = held;
    }

    /// Whether a connection that holds this much may have more.
    fn fits(&self, held: usize, bytes: usize, all: usize) -> bool {
        let left_of = |parts: usize| (all / PARTS * parts).checked_sub(self.held + bytes);
        self.held == 0
            || left_of(SHARED_PARTS).is_some_and(|left| held + bytes <= SHARE_OF_REST * left)
            || held == 0 && left_of(SHARED_PARTS + RESERVED_PARTS).is_some_and(|left| bytes <= left)
    }

    /// A connection is no more.
    pub(crate) fn forget(&mut self, reads: &Reads) {
        self.held -= reads.held;
        self.count -= reads.waiting.len();
    }
}

impl Shared {
    /// Counts an operation to its connection. False for a read that is not to begin now: it waits, or is refused.
    pub(crate) fn take_on(&mut self, env: &mut dyn Env, conn: ConnId, kind: OpKind, header: &Header) -> bool {
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return true };
        if kind == OpKind::Read {
            let (reads, read_quota) = (&mut inbound.reads, &mut self.read_quota);
            let bytes = memory_of(header);
            read_quota.look(reads, env.unsent(conn));
            let first = read_quota.resuming || reads.waiting.is_empty();
            if !first || !read_quota.fits(reads.held, bytes, env.arena().usage().1) {
                return self.read_later(env, conn, header);
            }
            reads.in_flight += bytes;
            reads.held += bytes;
            read_quota.held += bytes;
        }
        inbound.ops += 1;
        true
    }

    fn read_later(&mut self, env: &mut dyn Env, conn: ConnId, header: &Header) -> bool {
        if self.check_read_quota(env) {
            // Others may hold less by now.
            return self.take_on(env, conn, OpKind::Read, header);
        }
        if self.read_quota.count >= WAITING_MAX {
            let now = env.now();
            self.metrics.op(OpClass::Read).done(Status::Busy, 0, now, now);
            self.answer_status(env, conn, header, Status::Busy);
            return false;
        }
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return false };
        if inbound.reads.waiting.is_empty() && !self.read_quota.resuming {
            self.read_quota.waiting.push_back(conn);
        }
        inbound.reads.waiting.push_back(*header);
        self.read_quota.count += 1;
        false
    }

    /// Sees what answers have left meanwhile. False when that was done just now.
    pub(crate) fn check_read_quota(&mut self, env: &dyn Env) -> bool {
        let now = env.now();
        if now < self.read_quota.looked.plus_ms(LOOK_MS) {
            return false;
        }
        self.read_quota.looked = now;
        for (id, conn) in &mut self.conns {
            if let Conn::Inbound(inbound) = conn {
                self.read_quota.look(&mut inbound.reads, env.unsent(*id));
            }
        }
        true
    }

    /// A connection's next read, if it may begin. All may when the core stops: they get to know it.
    pub(crate) fn next_read(&mut self, env: &dyn Env, conn: ConnId) -> Option<Header> {
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return None };
        let (reads, read_quota) = (&mut inbound.reads, &mut self.read_quota);
        let bytes = memory_of(reads.waiting.front()?);
        read_quota.look(reads, env.unsent(conn));
        let fits =
            self.ops.len() < CLIENT_OPS_MAX && read_quota.fits(reads.held, bytes, env.arena().usage().1);
        if !fits && self.life == ShutdownStage::Running {
            return None;
        }
        read_quota.count -= 1;
        reads.waiting.pop_front()
    }
}
