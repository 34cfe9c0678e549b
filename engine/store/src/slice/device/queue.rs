//! The device operations of a store: their tokens, their timing, and those that wait for room.
//!
//! # Invariants
//!
//! - A token is either in the free list and `OpKind::Idle`, or belongs to one operation that the environment has.
//! - Operations reach a device in the order of their submission.

use std::collections::VecDeque;

use reactor::invariant::OrBug;
use reactor::{DiskIndex, DiskOp, Env, IoBuf, Mono, Token};

use crate::types::TokenRange;

/// What a device operation is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpKind {
    /// The token is not in use.
    Idle,
    /// A piece of a commit. The first piece begins with the commit block.
    Commit {
        number: u64,
        is_first: bool,
    },
    /// The flush that makes the pieces of a commit durable together.
    CommitFlush {
        number: u64,
    },
    /// All of a read.
    Read {
        read: u32,
    },
    /// Parts of reads (`fetch`).
    Parts {
        joined: u32,
    },
    /// A page whose map is wanted.
    Page {
        page: u32,
    },
    /// A structure that is scrubbed.
    Structure,
    /// Blocks of a move, at their new place.
    Move {
        id: u8,
    },
    /// A write or the flush of a batch of moves (`write_back`).
    Batch,
    /// A write of a checkpoint's pages or nodes, or the read that stands in for it when a batch has none.
    Checkpoint,
    /// The flush before a checkpoint's superblock.
    CheckpointFlush,
    /// A copy of a new superblock.
    Super,
    /// A superblock copy with nothing new but the anchor.
    Anchor,
    /// A read by which the device shows that it is still there.
    Probe,
    /// A copy of the count of write-backs (`pair`).
    Count,
    /// A read of a catalogue, or a write of its copy (`spare_catalog`).
    Catalog,
    /// A write of segments or of a map (`journal`).
    Journal,
    Discard,
    Open(OpenOp),
}

/// The device operations of an opening, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenOp {
    /// Both copies of the superblock.
    Superblocks,
    /// One copy, where they cannot be read together.
    SuperblockCopy,
    /// A block that may have the spare superblock.
    SparePlace,
    LogWindow,
    /// Data of a commit that is not known to be durable.
    TailData,
    ParityMap {
        copy: u8,
    },
    /// Nodes or pages, by the number of the first.
    Index {
        first: u32,
    },
    Parity,
    JournalMap,
    /// The write of a commit that was restored from its successor.
    RestoredCommit,
    Flush,
    /// A read that is there for its completion only.
    Yield(OpenTask),
}

/// Work of an opening that is done in bounded steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenTask {
    GrowIndex,
    WalkLog,
    EmptyPages,
    MarkLog,
}

/// An operation that the environment does not have.
pub(crate) struct Request {
    pub(crate) kind: OpKind,
    pub(crate) op: DiskOp,
}

/// `StoreStats` explains these.
#[derive(Default)]
pub(crate) struct DeviceCounters {
    pub(crate) writes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) reads: u64,
    pub(crate) read_bytes: u64,
    pub(crate) completed: u64,
    pub(crate) wait_ns: u64,
    pub(crate) busy_ns: u64,
}

#[derive(Clone, Copy)]
struct TokenUse {
    kind: OpKind,
    started: Mono,
}

pub(crate) struct DeviceQueue {
    tokens: TokenRange,
    /// By *id*, which is a token's place in the range.
    uses: Vec<TokenUse>,
    free: Vec<u32>,
    /// Operations that found no token, or that the environment has refused.
    backlog: VecDeque<Request>,
    /// Since when there has always been an operation in flight.
    busy_since: Mono,
    is_discarding: bool,
    counters: DeviceCounters,
}

impl DeviceQueue {
    pub(crate) fn new(tokens: TokenRange) -> Self {
        Self {
            tokens,
            uses: Vec::new(),
            free: Vec::new(),
            backlog: VecDeque::new(),
            busy_since: Mono(0),
            is_discarding: false,
            counters: DeviceCounters::default(),
        }
    }

    pub(crate) fn counters(&self) -> &DeviceCounters {
        &self.counters
    }

    /// Operations that the device has, but for a discard: how long that takes says nothing of the others.
    #[inline]
    pub(crate) fn in_flight(&self) -> usize {
        self.uses.len() - self.free.len() - usize::from(self.is_discarding)
    }

    /// The id and the start of each operation that `in_flight` counts.
    pub(crate) fn start_times(&self) -> impl Iterator<Item = (usize, Mono)> {
        let uses = self.uses.iter().enumerate();
        uses.filter(|(_, used)| !matches!(used.kind, OpKind::Idle | OpKind::Discard))
            .map(|(id, used)| (id, used.started))
    }

    /// Whether the device has completed everything, discards included.
    pub(crate) fn is_quiet(&self) -> bool {
        self.uses.len() == self.free.len()
    }

    /// The time in which an operation was in flight, until now.
    pub(crate) fn busy_ns(&self, env: &dyn Env) -> u64 {
        let running = if self.in_flight() > 0 { env.now().since(self.busy_since) } else { 0 };
        self.counters.busy_ns + running
    }

    #[inline]
    pub(crate) fn backlog_len(&self) -> usize {
        self.backlog.len()
    }

    #[inline]
    pub(crate) fn id_of(&self, token: Token) -> usize {
        token.0.wrapping_sub(self.tokens.first) as usize
    }

    #[inline]
    pub(crate) fn kind_of(&self, token: Token) -> Option<OpKind> {
        self.uses.get(self.id_of(token)).map(|used| used.kind)
    }

    /// Counts an operation that is about to be submitted.
    #[inline]
    pub(crate) fn count(&mut self, op: &DiskOp) {
        let bytes_in = |bufs: &[IoBuf]| bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();
        match op {
            DiskOp::Write { bufs, .. } => {
                self.counters.writes += 1;
                self.counters.written_bytes += bytes_in(bufs);
            }
            DiskOp::Read { buf, .. } => {
                self.counters.reads += 1;
                self.counters.read_bytes += buf.len() as u64;
            }
            DiskOp::ReadParts { bufs, .. } => {
                self.counters.reads += 1;
                self.counters.read_bytes += bytes_in(bufs);
            }
            DiskOp::Flush | DiskOp::Discard { .. } => {}
        }
    }

    /// Sends an operation out, or puts it into the backlog.
    #[inline]
    pub(crate) fn submit(&mut self, env: &mut dyn Env, disk: DiskIndex, kind: OpKind, op: DiskOp) {
        if !self.backlog.is_empty() {
            self.backlog.push_back(Request { kind, op });
        } else if let Err(refused) = self.try_submit(env, disk, kind, op) {
            self.backlog.push_back(refused);
        }
    }

    /// Gives an operation to the environment and returns its id. If there is no room, the operation comes back.
    pub(crate) fn try_submit(
        &mut self,
        env: &mut dyn Env,
        disk: DiskIndex,
        kind: OpKind,
        op: DiskOp,
    ) -> Result<u32, Request> {
        let Some(id) = self.take_id() else { return Err(Request { kind, op }) };
        if let Err((_, op)) = env.submit(disk, op, Token(self.tokens.first + u64::from(id))) {
            self.free.push(id);
            return Err(Request { kind, op });
        }

        let started = env.now();
        if let Some(used) = self.uses.get_mut(id as usize).or_bug() {
            *used = TokenUse { kind, started };
        }

        if kind == OpKind::Discard {
            self.is_discarding = true;
        } else if self.in_flight() == 1 {
            self.busy_since = started;
        }
        Ok(id)
    }

    #[inline]
    fn take_id(&mut self) -> Option<u32> {
        if let Some(id) = self.free.pop() {
            return Some(id);
        }

        let id = self.uses.len() as u32;
        if id >= self.tokens.count {
            return None;
        }
        self.uses.push(TokenUse { kind: OpKind::Idle, started: Mono(0) });
        Some(id)
    }

    #[inline]
    pub(crate) fn started_at(&self, token: Token) -> Option<Mono> {
        let used = self.uses.get(self.id_of(token))?;
        (!matches!(used.kind, OpKind::Idle)).then_some(used.started)
    }

    /// Frees the token of a completion, and returns what it was for. `None` if this queue has not given it out.
    #[inline]
    pub(crate) fn complete(&mut self, token: Token, now: Mono) -> Option<OpKind> {
        let id = self.id_of(token);
        let used = self.uses.get_mut(id)?;
        let kind = std::mem::replace(&mut used.kind, OpKind::Idle);
        if kind == OpKind::Idle {
            return None;
        }
        self.free.push(id as u32);

        if kind == OpKind::Discard {
            self.is_discarding = false;
            return Some(kind);
        }

        self.counters.completed += 1;
        self.counters.wait_ns += now.since(used.started);
        if self.in_flight() == 0 {
            self.counters.busy_ns += now.since(self.busy_since);
        }
        Some(kind)
    }

    /// Submits as much of the backlog as there is room for.
    #[inline]
    pub(crate) fn drain_backlog(&mut self, env: &mut dyn Env, disk: DiskIndex) {
        while let Some(Request { kind, op }) = self.backlog.pop_front() {
            if let Err(refused) = self.try_submit(env, disk, kind, op) {
                self.backlog.push_front(refused);
                return;
            }
        }
    }

    pub(crate) fn clear_backlog(&mut self) {
        self.backlog.clear();
    }
}
