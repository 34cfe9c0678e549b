//! A slice on two devices: each operation goes to the one that has its blocks, and write-backs are counted.
//!
//! The rest of the store sees one device. A flush reaches the SSD, then the hard disk if that has anything to flush.
//!
//! Whenever something has become durable on the hard disk, its count is raised there, and only then does the store hear of it.
//! Commits and superblocks repeat the count. So a hard disk that lacks a block which the SSD points to has a lower count than
//! the SSD knows of, and the slice does not open. `ssd` has the bytes.

use std::collections::VecDeque;

use reactor::{DiskError, DiskOp, Env, Token};
use wire::BLOCK_BYTES;

use crate::alloc::Run;
use crate::open::Opening;
use crate::planted::Bug;
use crate::ssd::{COUNT_BLOCKS, Count};
use crate::store::{OpKind, SliceStore, StoreState};
use crate::types::{Front, OpenError, StoreError};

pub(crate) struct Pair {
    front: Front,
    /// Operations that wait for room at the hard disk. Those of the SSD never wait behind them.
    pub(crate) backlog: VecDeque<(OpKind, DiskOp)>,
    /// By token: the operation is the hard disk's.
    is_back: Vec<bool>,
    /// The hard disk has ended writes for which no flush was asked yet, and the flushes of it that the store still waits for.
    is_dirty: bool,
    flushes: u32,
    /// The count that is durable, and which copy gets the next one.
    count: Count,
    next_copy: u64,
    pub(crate) is_counting: bool,
    /// Counts to be written although nothing waits for them.
    rewrites: u8,
    /// Ended operations that the count in flight covers, and those that wait for the next one.
    covered: Vec<(OpKind, DiskOp)>,
    waiting: Vec<(OpKind, DiskOp)>,
    /// The copies as the opening has read them, and the write-backs that the log knows of.
    copies: Vec<Result<Option<Count>, DiskError>>,
    logged: u64,
    probes_back: bool,
    /// The last operation that failed was the SSD's.
    blames_ssd: bool,
}

impl Pair {
    pub(crate) fn new(front: Front) -> Box<Self> {
        Box::new(Self {
            front,
            backlog: VecDeque::new(),
            is_back: Vec::new(),
            // What the last process wrote may be in the drive's cache.
            is_dirty: true,
            flushes: 0,
            count: Count::default(),
            next_copy: 0,
            is_counting: false,
            rewrites: 0,
            covered: Vec::new(),
            waiting: Vec::new(),
            copies: Vec::new(),
            logged: 0,
            probes_back: false,
            blames_ssd: false,
        })
    }

    fn blocks(&self) -> u64 {
        self.front.len / BLOCK_BYTES as u64
    }

    /// The opening has met a commit that knows of this many write-backs.
    pub(crate) fn note_logged(&mut self, write_backs: u64) {
        self.logged = self.logged.max(write_backs);
    }

    /// The first block of the device that the next probe reads: each in turn, and one that has failed again.
    pub(crate) fn probed_block(&mut self, has_failed: bool) -> u64 {
        self.probes_back ^= !has_failed;
        if self.probes_back { self.blocks() } else { 0 }
    }
}

impl SliceStore {
    /// Of a slice on two devices: the blocks below this one lie on the SSD.
    #[inline]
    pub fn pair_front(&self) -> Option<u64> {
        self.pair.as_ref().map(|pair| pair.blocks())
    }

    /// An operation has failed, of which the store will not hear.
    pub fn blame(&mut self, token: Token) {
        let id = token.0.wrapping_sub(self.tokens.first) as usize;
        self.pair.iter_mut().for_each(|pair| pair.blames_ssd = pair.is_back.get(id) == Some(&false));
    }

    /// Whether the SSD in front has the oldest operation, if the slice `hangs`, and else the last one that failed.
    pub fn blames_ssd(&self, hangs: bool) -> bool {
        let Some(pair) = self.pair.as_deref() else { return false };
        let ops = self.ops.kinds.iter().zip(self.ops.started.iter().zip(&pair.is_back));
        let oldest =
            ops.filter(|(kind, _)| !matches!(kind, OpKind::Idle | OpKind::Discard)).map(|op| op.1).min();
        if hangs { oldest.is_some_and(|(_, is_back)| !is_back) } else { pair.blames_ssd }
    }

    /// What commits and superblocks say of the hard disk.
    #[inline]
    pub(crate) fn write_backs(&self) -> u64 {
        self.pair.as_ref().map_or(0, |pair| pair.count.write_backs)
    }

    /// Queues an operation for its device, and sends out what that has room for.
    #[inline(never)]
    pub(crate) fn submit_to_pair(&mut self, env: &mut dyn Env, kind: OpKind, mut op: DiskOp) {
        let Some(pair) = self.pair.as_deref_mut() else { return };
        let (first, front) = (self.geometry.offset, pair.front);
        let mut queue = &mut self.ops.backlog;
        match &mut op {
            DiskOp::Flush => {}
            DiskOp::Read { offset, .. }
            | DiskOp::ReadParts { offset, .. }
            | DiskOp::Write { offset, .. }
            | DiskOp::Discard { offset, .. } => {
                if *offset - first < front.len {
                    *offset = *offset - first + front.offset;
                } else {
                    *offset -= front.len;
                    queue = &mut pair.backlog;
                }
            }
        }
        queue.push_back((kind, op));
        self.drain_pair(env);
    }

    #[inline(never)]
    pub(crate) fn drain_pair(&mut self, env: &mut dyn Env) {
        let Some(mut pair) = self.pair.take() else { return };
        let mut of_front = std::mem::take(&mut self.ops.backlog);
        let queues = [(pair.front.ssd, &mut of_front, false), (self.disk, &mut pair.backlog, true)];
        for (disk, queue, is_back) in queues {
            while let Some((kind, op)) = queue.pop_front() {
                // The token that it gets.
                let id = self.ops.free.last().map_or(self.ops.kinds.len(), |id| *id as usize);
                if let Some(refused) = self.try_submit(env, disk, kind, op) {
                    queue.push_front(refused);
                    break;
                }
                pair.is_back.resize(pair.is_back.len().max(id + 1), false);
                pair.is_back.get_mut(id).into_iter().for_each(|to| *to = is_back);
            }
        }
        (self.ops.backlog, self.pair) = (of_front, Some(pair));
    }

    /// One of the devices has ended an operation.
    #[inline(never)]
    pub(crate) fn pair_completed(
        &mut self,
        env: &mut dyn Env,
        token: Token,
        kind: OpKind,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let (id, is_hasty) =
            ((token.0 - self.tokens.first) as usize, self.options.planted.has(Bug::CountComesLate));
        let Some(pair) = self.pair.as_deref_mut() else { return };
        let is_back = pair.is_back.get(id) == Some(&true);
        if result.is_err() && kind != OpKind::Discard {
            pair.blames_ssd = !is_back;
        }
        match (kind, op) {
            (OpKind::Count, DiskOp::Read { buf, .. }) => {
                pair.copies.push(result.map(|()| Count::decode(buf.as_slice(), self.geometry.slice)));
                self.read_count(env);
            }
            (OpKind::Count, DiskOp::Write { bufs, .. }) => {
                let written = bufs.first().and_then(|buf| Count::decode(buf.as_slice(), self.geometry.slice));
                if let (Some(count), Ok(())) = (written, result) {
                    (pair.count, pair.next_copy) = (count, pair.next_copy ^ 1);
                }
                self.recycle(bufs);
                self.counted(env, result);
            }
            (_, op) if result.is_err() => self.completed(env, kind, result, op),
            (_, DiskOp::Flush) if !is_back && (pair.is_dirty || pair.flushes > 0) => {
                (pair.is_dirty, pair.flushes) = (false, pair.flushes + 1);
                pair.backlog.push_back((kind, DiskOp::Flush));
            }
            (_, op @ (DiskOp::Flush | DiskOp::Write { durable: true, .. })) if is_back => {
                if is_hasty && self.life != StoreState::Opening {
                    return self.completed(env, kind, result, op);
                }
                pair.waiting.push((kind, op));
                self.write_count(env);
            }
            (_, op) => {
                pair.is_dirty |= is_back && matches!(op, DiskOp::Write { .. });
                self.completed(env, kind, result, op);
            }
        }
    }

    /// Writes both copies of the count again.
    pub(crate) fn rewrite_counts(&mut self, env: &mut dyn Env) {
        self.pair.iter_mut().for_each(|pair| pair.rewrites = 2);
        self.write_count(env);
    }

    /// Raises the count for all that waits, unless one is in flight.
    fn write_count(&mut self, env: &mut dyn Env) {
        let Some(pair) = self.pair.as_deref_mut() else { return };
        if pair.is_counting || pair.waiting.is_empty() && pair.rewrites == 0 {
            return;
        }
        pair.is_counting = true;
        pair.rewrites = pair.rewrites.saturating_sub(1);
        std::mem::swap(&mut pair.covered, &mut pair.waiting);
        // The log may lose an empty commit at its end, and be none the older.
        let named = self.log.named.min(self.log.anchor.commit.max(self.superblock.checkpoint));
        // What an opening has found is named only by the superblock that it ends with.
        let commit = if self.life == StoreState::Opening { pair.count.commit } else { named };
        let (next, block) =
            (Count { write_backs: pair.count.write_backs + 1, commit }, pair.blocks() + pair.next_copy);
        let Some(mut buf) = Self::buffer(env, BLOCK_BYTES) else {
            return self.counted(env, Err(DiskError::Io(0)));
        };
        buf.as_mut_slice().into_iter().for_each(|bytes| next.encode_into(self.geometry.slice, bytes));
        let mut bufs = self.take_vec();
        bufs.push(buf);
        self.submit(env, OpKind::Count, DiskOp::Write { offset: self.byte_of(block), bufs, durable: true });
    }

    /// The store hears of the operations that a count has covered.
    fn counted(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let Some(pair) = self.pair.as_deref_mut() else { return };
        let covered = std::mem::take(&mut pair.covered);
        pair.is_counting = false;
        pair.flushes -= covered.iter().filter(|(_, op)| matches!(op, DiskOp::Flush)).count() as u32;
        if let Some(error) = result.err().filter(|_| self.life != StoreState::Opening) {
            self.fail(StoreError::Failed(error));
        }
        covered.into_iter().for_each(|(kind, op)| self.completed(env, kind, result, op));
        self.write_count(env);
    }

    /// An opening begins with the copies of the count, one by one, as either may be unreadable.
    pub(crate) fn read_count(&mut self, env: &mut dyn Env) {
        let Some(pair) = self.pair.as_deref_mut().filter(|_| self.life == StoreState::Opening) else {
            return;
        };
        let copies = match *pair.copies.as_slice() {
            [Err(error), Err(_)] => return self.open_failed(OpenError::Disk(error)),
            [first, second] => [first, second].map(Result::unwrap_or_default),
            _ => {
                let block = pair.blocks() + pair.copies.len() as u64;
                let Some(buf) = Self::buffer(env, BLOCK_BYTES) else {
                    return self.open_failed(OpenError::Disk(DiskError::Io(0)));
                };
                return self.submit(env, OpKind::Count, DiskOp::Read { offset: self.byte_of(block), buf });
            }
        };
        let [first, second] = copies.map(|copy| copy.map(|count| count.write_backs));
        pair.next_copy = u64::from(first > second);
        match Count::choose(copies) {
            Ok(count) => {
                pair.count = count;
                let start = pair.blocks();
                self.space.mark(Run { start, len: COUNT_BLOCKS });
                self.read_supers(env);
            }
            Err(error) => self.open_failed(error.into()),
        }
    }

    /// The log is known: whether both devices have come equally far.
    pub(crate) fn check_pair(&mut self, o: &Opening) -> Result<(), OpenError> {
        if let Some(pair) = self.pair.as_deref_mut().filter(|_| o.has_lost_commits) {
            pair.count.commit = pair.count.commit.min(o.last);
        }

        let Some(pair) = self.pair.as_deref().filter(|_| !self.options.planted.has(Bug::PairTrustsDevices))
        else {
            return Ok(());
        };
        Ok(pair.count.goes_with(pair.logged.max(self.superblock.write_backs), o.last)?)
    }
}
