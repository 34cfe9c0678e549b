//! What reads may hold of a core's buffers: what clients have asked for and not taken yet.
//!
//! A read costs its client a hundred bytes, and this core up to 128 KiB until the answer has left. A client that takes
//! answers more slowly than disks bring them would have all buffers in the end, and with them everybody's writes. So
//! reads beyond a connection's share wait as what they are, a header. The share is a multiple of what is left: a
//! connection that is alone may have nearly all, and many leave something to those that come.
//!
//! # Invariants
//!
//! - `ReadQuota::held_bytes` and `ReadQuota::waiting_reads` are the sums over all connections.
//! - The reads of one connection begin in the order of their arrival.
//! - A connection whose reads wait is among the `waiters`, except during its own turn.

use crate::config::CLIENT_OPS_MAX;
use crate::metrics::OpClass;
use crate::op::OpKind;
use crate::session::Conn;
use crate::shared::Shared;
use reactor::invariant::holds;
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
const POLL_MS: u64 = 1;

/// The reads of one connection.
#[derive(Default)]
pub(crate) struct ConnectionReads {
    in_flight_bytes: usize,
    /// `in_flight_bytes` and the answers that have not left, as of the last count.
    held_bytes: usize,
    waiting: VecDeque<Header>,
}

impl ConnectionReads {
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Stops counting a read whose answer has gone to the transport, which counts it from now on.
    pub(crate) fn on_answer(&mut self, read: &Header) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(memory_of(read));
    }
}

/// The reads of all connections of a core.
#[derive(Default)]
pub(crate) struct ReadQuota {
    held_bytes: usize,
    /// When all connections were last counted.
    polled_at: Mono,
    /// Connections with reads that wait, in turn.
    waiters: VecDeque<ConnId>,
    waiting_reads: usize,
    /// When the waiters have their next turn.
    retry_at: Mono,
    is_resuming: bool,
}

/// What the arena gives for a read's data.
fn memory_of(read: &Header) -> usize {
    usize::from(read.blocks).next_power_of_two() * BLOCK_BYTES
}

impl ReadQuota {
    /// When the reads that wait are tried again, if there are any.
    #[inline]
    pub(crate) fn due(&self) -> Option<Mono> {
        (!self.waiters.is_empty()).then_some(self.retry_at)
    }

    /// Whether the reads that are admitted now have waited already.
    #[inline]
    pub(crate) fn is_resuming(&self) -> bool {
        self.is_resuming
    }

    /// Begins a round in which each waiter has a turn. Returns their number.
    pub(crate) fn begin_round(&mut self, now: Mono) -> usize {
        self.retry_at = now.plus_ms(POLL_MS);
        self.is_resuming = true;
        self.waiters.len()
    }

    pub(crate) fn begin_turn(&mut self) -> Option<ConnId> {
        self.waiters.pop_front()
    }

    pub(crate) fn end_turn(&mut self, conn: ConnId, reads: &mut ConnectionReads) {
        if reads.waiting.is_empty() {
            // Most connections never need the queue's memory again.
            reads.waiting = VecDeque::new();
        } else {
            self.waiters.push_back(conn);
        }
    }

    pub(crate) fn end_round(&mut self) {
        self.is_resuming = false;
    }

    /// Forgets the reads of a closed connection.
    pub(crate) fn forget(&mut self, reads: &ConnectionReads) {
        holds(reads.held_bytes <= self.held_bytes && reads.waiting.len() <= self.waiting_reads);
        self.held_bytes -= reads.held_bytes;
        self.waiting_reads -= reads.waiting.len();
    }

    fn recount(&mut self, reads: &mut ConnectionReads, unsent_bytes: usize) {
        let held_bytes = reads.in_flight_bytes + unsent_bytes;
        self.held_bytes = self.held_bytes + held_bytes - reads.held_bytes;
        reads.held_bytes = held_bytes;
    }

    /// Whether a connection may hold this many bytes more.
    #[inline]
    fn fits(&self, env: &dyn Env, reads: &ConnectionReads, bytes: usize) -> bool {
        if self.held_bytes == 0 {
            return true;
        }

        let (_, arena_bytes) = env.arena().usage();
        let left_of = |parts: usize| (arena_bytes / PARTS * parts).checked_sub(self.held_bytes + bytes);
        let is_within_share =
            left_of(SHARED_PARTS).is_some_and(|left| reads.held_bytes + bytes <= SHARE_OF_REST * left);
        is_within_share
            || reads.held_bytes == 0
                && left_of(SHARED_PARTS + RESERVED_PARTS).is_some_and(|left| bytes <= left)
    }
}

impl Shared {
    /// Counts an operation to its connection, and returns whether it may begin. A read that may not has been queued or refused.
    pub(crate) fn charge_connection(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        kind: OpKind,
        header: &Header,
    ) -> bool {
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return true };
        if kind == OpKind::Read {
            let reads = &mut inbound.reads;
            let quota = &mut self.read_quota;
            quota.recount(reads, env.unsent(conn));

            let bytes = memory_of(header);
            let is_next = quota.is_resuming || reads.waiting.is_empty();
            if !is_next || !quota.fits(env, reads, bytes) {
                return self.retry_or_queue_read(env, conn, header);
            }

            reads.in_flight_bytes += bytes;
            reads.held_bytes += bytes;
            quota.held_bytes += bytes;
        }

        inbound.ops += 1;
        true
    }

    /// Returns whether the read may begin after all.
    fn retry_or_queue_read(&mut self, env: &mut dyn Env, conn: ConnId, read: &Header) -> bool {
        if self.poll_read_quota(env) {
            // Others may hold less by now.
            return self.charge_connection(env, conn, OpKind::Read, read);
        }

        if self.read_quota.waiting_reads >= WAITING_MAX {
            let now = env.now();
            self.metrics.op(OpClass::Read).done(Status::Busy, 0, now, now);
            self.answer_status(env, conn, read, Status::Busy);
        } else if let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) {
            if inbound.reads.waiting.is_empty() && !self.read_quota.is_resuming {
                self.read_quota.waiters.push_back(conn);
            }
            inbound.reads.waiting.push_back(*read);
            self.read_quota.waiting_reads += 1;
        }
        false
    }

    /// Counts again what each connection holds, at most once in `POLL_MS`. Returns whether it has.
    pub(crate) fn poll_read_quota(&mut self, env: &dyn Env) -> bool {
        let now = env.now();
        if now < self.read_quota.polled_at.plus_ms(POLL_MS) {
            return false;
        }

        self.read_quota.polled_at = now;
        for (id, conn) in &mut self.conns {
            if let Conn::Inbound(inbound) = conn {
                self.read_quota.recount(&mut inbound.reads, env.unsent(*id));
            }
        }
        true
    }

    /// Takes a connection's next read, if it may begin. A core that stops lets all go, so that admission refuses them.
    pub(crate) fn take_waiting_read(&mut self, env: &dyn Env, conn: ConnId) -> Option<Header> {
        let is_running = self.is_running();
        let Some(Conn::Inbound(inbound)) = self.conns.get_mut(&conn) else { return None };
        let reads = &mut inbound.reads;
        let bytes = memory_of(reads.waiting.front()?);

        self.read_quota.recount(reads, env.unsent(conn));
        let fits = self.ops.len() < CLIENT_OPS_MAX && self.read_quota.fits(env, reads, bytes);
        if !fits && is_running {
            return None;
        }

        self.read_quota.waiting_reads -= 1;
        reads.waiting.pop_front()
    }
}
