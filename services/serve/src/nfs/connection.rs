//! One NFS connection: its input, its replies, and the bounds on what it has in flight.

use super::host::NfsHost;
use files_gateway::TaskId;
use files_nfs::xdr::Writer;
use files_nfs::{Peer, RECORD_BYTES_MAX, RecordDecoder, Request, Server};
use reactor::{ConnId, Env, IoBuf, Mono};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The most requests in flight on one connection.
const REQUESTS_MAX: usize = 128;
/// The most memory for one connection's requests in flight, and for the replies that its client has not read.
const CONNECTION_BYTES_MAX: usize = 16 << 20;
/// The most such memory for all connections. Beyond it, each continues with one request at a time.
const TOTAL_BYTES_MAX: usize = 256 << 20;
/// How much is kept of a request from a host that no export names. It is enough to refuse the request.
const UNAUTHORIZED_BYTES_MAX: usize = 4096;
/// A connection is closed after this long without a byte in the middle of a request.
const STALL_TIMEOUT_MS: u64 = 30_000;
/// A connection is closed after this long without a request. Clients connect again when they need to.
const IDLE_TIMEOUT_MS: u64 = 360_000;

pub(super) struct RequestTask {
    pub task: TaskId,
    /// What an NFSv3 request has in common with its retransmissions.
    pub identity: Option<[u32; 3]>,
    /// The memory that is charged for the request.
    pub bytes: usize,
}

pub(super) struct Connection {
    pub peer: Rc<Peer>,
    records: RecordDecoder,
    /// The input that is not parsed yet. Holding it applies backpressure to the client.
    pub unread: Vec<IoBuf>,
    /// A request that waits for room.
    pub blocked: Option<Request>,
    pub in_flight: BTreeMap<u64, RequestTask>,
    pub in_flight_bytes: usize,
    /// The bytes of replies that were still queued at the last flush, or were added since.
    pub unsent_bytes: usize,
    pub last_active: Mono,
}

impl Connection {
    pub(super) fn new(peer: Rc<Peer>, now: Mono) -> Self {
        Self {
            peer,
            records: RecordDecoder::default(),
            unread: Vec::new(),
            blocked: None,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            unsent_bytes: 0,
            last_active: now,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.in_flight_bytes + self.unsent_bytes
    }

    /// `total_bytes` is the memory that all connections use now.
    pub(super) fn has_room_for(&self, request_bytes: usize, total_bytes: usize) -> bool {
        let own_bytes = self.memory_bytes();
        self.in_flight.len() < REQUESTS_MAX
            && own_bytes + request_bytes <= CONNECTION_BYTES_MAX
            && (own_bytes == 0 || total_bytes + request_bytes <= TOTAL_BYTES_MAX)
    }

    pub(super) fn has_timed_out(&self, now: Mono) -> bool {
        if !self.in_flight.is_empty() || self.blocked.is_some() {
            return false;
        }

        let timeout_ms = if self.records.has_partial_record() { STALL_TIMEOUT_MS } else { IDLE_TIMEOUT_MS };
        now >= self.last_active.plus_ms(timeout_ms)
    }

    /// Takes the blocked request, or parses the next one. Returns `None` when the input is used up.
    pub(super) fn next_request(
        &mut self,
        server: &Server<NfsHost>,
        now: Mono,
    ) -> Result<Option<Request>, String> {
        if let Some(request) = self.blocked.take() {
            return Ok(Some(request));
        }

        while let Some(buffer) = self.unread.first_mut() {
            // The exports are searched only for a record that may be long.
            let may_be_long = buffer.len() > UNAUTHORIZED_BYTES_MAX || self.records.has_partial_record();
            let should_truncate = may_be_long && server.is_unauthorized(&self.peer);
            let limit = if should_truncate { UNAUTHORIZED_BYTES_MAX } else { RECORD_BYTES_MAX };

            let mut input = buffer.as_slice();
            let record = self.records.take(&mut input, limit).map_err(|error| error.to_string())?;

            let remaining = input.len();
            if remaining == 0 {
                self.unread.remove(0);
            } else {
                *buffer = buffer.slice(buffer.len() - remaining, remaining);
            }
            self.last_active = now;

            if let Some(record) = record
                && !server.accept_reply(&self.peer, &record)
            {
                let request = Request::parse(record).ok_or("a message is not an RPC call")?;
                return Ok(Some(request));
            }
        }
        Ok(None)
    }
}

pub(super) enum SendError {
    OutOfMemory,
    /// The client does not read its replies.
    QueueFull,
}

pub(super) fn send_reply(env: &mut dyn Env, conn: ConnId, reply: &Writer) -> Result<(), SendError> {
    // All file systems need the arena, so slow clients must not hold much of it.
    let (used, capacity) = env.arena().usage();
    let is_arena_low = used > capacity / 2;

    for (encoded, data) in reply.pieces() {
        if !encoded.is_empty() {
            let buf = if is_arena_low { copy_to_heap(encoded)? } else { copy_to_arena(env, encoded)? };
            env.send_bytes(conn, buf).map_err(|_| SendError::QueueFull)?;
        }

        if let Some(data) = data {
            let buf =
                if is_arena_low && data.is_arena() { copy_to_heap(data.as_slice())? } else { data.clone() };
            env.send_bytes(conn, buf).map_err(|_| SendError::QueueFull)?;
        }
    }
    Ok(())
}

fn copy_to_heap(bytes: &[u8]) -> Result<IoBuf, SendError> {
    IoBuf::copy_of(bytes).map_err(|_| SendError::OutOfMemory)
}

/// Falls back to the heap if the arena has no room.
fn copy_to_arena(env: &mut dyn Env, bytes: &[u8]) -> Result<IoBuf, SendError> {
    let Ok(mut buf) = env.alloc(bytes.len()) else { return copy_to_heap(bytes) };
    buf.as_mut_slice().ok_or(SendError::OutOfMemory)?.copy_from_slice(bytes);
    Ok(buf)
}
