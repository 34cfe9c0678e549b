//! The *journal*: the cluster's metadata where it has outgrown the disk's `catalog`, kept in free blocks of the first slice.
//!
//! To the store it is a sequence of opaque segments, which its owner either extends or replaces. New segments go to free blocks, then
//! the maps that list them (`journal_map`), and then a superblock names those. Only programs that read the disk from outside use it.
//!
//! # Invariants
//!
//! - The superblock names only durable blocks, and those that it has named are freed only when it no longer does. So a power cut leaves
//!   the journal of one request or of the next.
//! - The journal takes nothing of the reserve, and damage to it never keeps a slice from opening.
//! - At most one of its device operations is in flight.

use std::sync::{Arc, OnceLock};

use reactor::invariant::{OrBug, holds};
use reactor::{DiskError, DiskOp, Env, IoBuf};
use wire::BLOCK_BYTES;

use crate::alloc::Extent;
use crate::journal_map::{JOURNAL_BLOCKS_MAX, JournalMaps, MAP_ENTRIES};
use crate::slice::device::queue::{OpKind, OpenOp};
use crate::slice::open::Opening;
use crate::slice::room::SpaceEffect;
use crate::slice::store::SliceStore;
use crate::superblock::SliceSuper;
use crate::types::{OpenError, StoreError};

/// Blocks of one write.
const WRITE_BLOCKS_MAX: usize = 32;

/// What has become of a `JournalRequest`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JournalOutcome {
    /// The journal is durable.
    Stored,
    /// The slice keeps the journal that it had.
    NoRoom,
}

/// The journal that a slice is to have. A store that stops, or gets a later request first, drops it without an outcome.
#[derive(Default)]
pub struct JournalRequest {
    /// Each consists of whole blocks. A segment that the store has already written is recognised by its address in memory, and
    /// stands for all before it.
    segments: Vec<Arc<[u8]>>,
    outcome: OnceLock<JournalOutcome>,
}

impl JournalRequest {
    /// Without segments, it removes the journal.
    pub fn new(segments: Vec<Arc<[u8]>>) -> Arc<Self> {
        holds(
            segments.iter().all(|segment| !segment.is_empty() && segment.len().is_multiple_of(BLOCK_BYTES)),
        );
        Arc::new(Self { segments, outcome: OnceLock::new() })
    }

    /// `None` until the store is done with it.
    pub fn outcome(&self) -> Option<JournalOutcome> {
        self.outcome.get().copied()
    }

    fn end(&self, outcome: JournalOutcome) {
        self.outcome.get_or_init(|| outcome);
    }
}

impl std::fmt::Debug for JournalRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "JournalRequest({} segments)", self.segments.len())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UpdatePhase {
    Ready,
    InFlight,
    /// The superblock that names the new maps is being written.
    Naming,
}

/// A request that is being carried out.
struct Update {
    request: Arc<JournalRequest>,
    phase: UpdatePhase,
    /// How many blocks of the former journal stay, and how many the new one has.
    kept: usize,
    total: usize,
    /// The blocks that follow the kept ones, as far as they are submitted.
    added: Vec<u64>,
    /// The segment to continue with, and how many of its bytes are submitted.
    segment: usize,
    offset: usize,
    /// The maps that stay, and the new ones that are submitted.
    maps: JournalMaps,
}

impl Update {
    fn kept_maps(&self) -> usize {
        self.kept / MAP_ENTRIES
    }

    fn missing_blocks(&self) -> usize {
        let maps = self.total.div_ceil(MAP_ENTRIES) - self.maps.addresses().len();
        self.total - self.kept - self.added.len() + maps
    }
}

#[derive(Default)]
pub(crate) struct JournalWriter {
    /// The blocks that the superblock's maps list.
    blocks: Vec<u64>,
    /// The request that they hold, unless they are from before the opening.
    stored: Option<Arc<JournalRequest>>,
    waiting: Option<Arc<JournalRequest>>,
    update: Option<Box<Update>>,
    has_work: bool,
}

impl JournalWriter {
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.has_work
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        self.update.as_ref().is_some_and(|update| update.phase == UpdatePhase::InFlight)
    }

    /// Plans a request. It keeps either all of the stored journal or nothing.
    fn plan(&self, request: Arc<JournalRequest>, maps: &JournalMaps) -> Box<Update> {
        let stored = self.stored.as_ref().map_or(&[][..], |stored| &stored.segments);
        let successor = stored.len().checked_sub(1).and_then(|last| request.segments.get(last));
        let is_append = stored.last().zip(successor).is_some_and(|(old, new)| Arc::ptr_eq(old, new));
        let (segment, kept) = if is_append { (stored.len(), self.blocks.len()) } else { (0, 0) };

        let new: usize = request.segments[segment..].iter().map(|bytes| bytes.len() / BLOCK_BYTES).sum();
        Box::new(Update {
            request,
            phase: UpdatePhase::Ready,
            kept,
            total: kept + new,
            added: Vec::new(),
            segment,
            offset: 0,
            maps: maps.first(kept / MAP_ENTRIES),
        })
    }
}

/// Writing.
impl SliceStore {
    /// Has the slice keep this journal, when it has opened and is done with the request before.
    pub fn keep_journal(&mut self, env: &mut dyn Env, request: Arc<JournalRequest>) {
        self.background.journal.waiting = Some(request);
        self.background.journal.has_work = true;
        self.step_journal(env);
    }

    #[cold]
    pub(crate) fn step_journal(&mut self, env: &mut dyn Env) {
        if !self.lifecycle.is_serving() {
            return;
        }

        if let Some(update) = self.background.journal.update.take() {
            self.background.journal.update = self.advance(env, update);
        }
        if self.background.journal.update.is_none()
            && let Some(request) = self.background.journal.waiting.take()
        {
            let update = self.background.journal.plan(request, &self.superblock.current().journal);
            self.background.journal.update = self.advance(env, update);
        }
        self.background.journal.has_work = self.background.journal.update.is_some();
    }

    /// Does the next step of an update, and returns it unless it has ended.
    fn advance(&mut self, env: &mut dyn Env, mut update: Box<Update>) -> Option<Box<Update>> {
        let is_unchanged =
            update.kept == update.total && update.total == self.superblock.current().journal.blocks();
        match update.phase {
            UpdatePhase::Ready if is_unchanged => {}
            UpdatePhase::Naming if self.superblock.current().journal == update.maps => {}
            UpdatePhase::Ready if update.missing_blocks() > 0 => {
                if self.write_journal(env, &mut update).is_none() {
                    self.give_up_journal(&update);
                    return None;
                }
                return Some(update);
            }
            UpdatePhase::Ready if self.pages.checkpoint().is_idle() => {
                self.name_journal(env, &mut update);
                return Some(update);
            }
            _ => return Some(update),
        }

        self.background.journal.blocks.truncate(update.kept);
        self.background.journal.blocks.append(&mut update.added);
        update.request.end(JournalOutcome::Stored);
        self.background.journal.stored = Some(update.request);
        None
    }

    /// Submits the next blocks of a segment, or else the next map. `None` if there is no room for all that is missing.
    fn write_journal(&mut self, env: &mut dyn Env, update: &mut Update) -> Option<()> {
        let needed = self.kept_from(SpaceEffect::Grow) + update.missing_blocks() as u64;
        if update.total > JOURNAL_BLOCKS_MAX || self.available() < needed {
            return None;
        }

        let segment = update.request.segments.get(update.segment);
        let wanted = segment.map_or(1, |bytes| (bytes.len() - update.offset) / BLOCK_BYTES);
        let run = self.take_journal_blocks(wanted.min(WRITE_BLOCKS_MAX) as u64)?;
        let Ok(mut buf) = Self::buffer(env, run.bytes()) else {
            self.space.release_run(run);
            return None;
        };

        if let Some(bytes) = segment {
            let end = update.offset + run.bytes();
            Self::bytes_of(&mut buf).copy_from_slice(&bytes[update.offset..end]);
            update.added.extend(run.blocks());
            update.segment += end / bytes.len();
            update.offset = end % bytes.len();
        } else {
            let all = self.background.journal.blocks[..update.kept].iter().chain(&update.added);
            let unlisted = all.skip(update.maps.blocks()).copied();
            update.maps.push(run.start, unlisted, Self::bytes_of(&mut buf));
        }

        update.phase = UpdatePhase::InFlight;
        let bufs = self.scratch.take_vec_with(buf);
        self.submit(
            env,
            OpKind::Journal,
            DiskOp::Write { offset: self.device.offset_of(run.start), bufs, durable: true },
        );
        Some(())
    }

    /// The front of a hard disk is left to what clients wait for.
    fn take_journal_blocks(&mut self, wanted: u64) -> Option<Extent> {
        let back = if self.is_on_hard_disk() { self.space.take_back(wanted) } else { None };
        back.or_else(|| self.space.take(wanted))
    }

    fn give_up_journal(&mut self, update: &Update) {
        for block in update.added.iter().chain(&update.maps.addresses()[update.kept_maps()..]) {
            self.space.release(*block);
        }
        update.request.end(JournalOutcome::NoRoom);
    }

    fn name_journal(&mut self, env: &mut dyn Env, update: &mut Update) {
        let former_maps = &self.superblock.current().journal.addresses()[update.kept_maps()..];
        for block in self.background.journal.blocks[update.kept..].iter().chain(former_maps) {
            self.pages.retire(*block);
        }

        update.phase = UpdatePhase::Naming;
        self.update_superblock(env, SliceSuper { journal: update.maps, ..*self.superblock.current() });
    }

    /// The next `flush` continues.
    #[cold]
    pub(crate) fn journal_written(&mut self, result: Result<(), DiskError>) {
        if let Some(update) = self.background.journal.update.as_mut().or_bug() {
            update.phase = UpdatePhase::Ready;
        }
        if let Err(error) = result {
            self.fail(StoreError::Failed(error));
        }
    }
}

/// Opening.
impl SliceStore {
    /// Reads the next map. After the last, it marks the journal's blocks as used, and the opening continues.
    pub(crate) fn open_journal(&mut self, env: &mut dyn Env, opening: &mut Opening) -> Result<(), OpenError> {
        let nth = self.background.journal.blocks.len().div_ceil(MAP_ENTRIES);
        match self.superblock.current().journal.addresses().get(nth) {
            Some(&map) if map < self.device.blocks() => {
                return self.open_read(env, OpenOp::JournalMap, Extent::block(map));
            }
            Some(_) => self.drop_journal(),
            None => self.mark_journal(),
        }
        self.finish_marking(env, opening)
    }

    pub(crate) fn journal_map_read(
        &mut self,
        env: &mut dyn Env,
        opening: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        let nth = self.background.journal.blocks.len() / MAP_ENTRIES;
        match read.ok().and_then(|map| self.superblock.current().journal.entries(nth, map.as_slice())) {
            Some(entries) => self.background.journal.blocks.extend(entries),
            None => self.drop_journal(),
        }
        self.open_journal(env, opening)
    }

    fn mark_journal(&mut self) {
        let all = [&self.background.journal.blocks, self.superblock.current().journal.addresses()].concat();
        let marked = all.iter().take_while(|block| self.space.mark(Extent::block(**block))).count();
        if marked < all.len() {
            for block in &all[..marked] {
                self.space.release(*block);
            }
            self.drop_journal();
        }
    }

    /// The superblock of the new incarnation will name none. The owner sends a new journal after each start.
    fn drop_journal(&mut self) {
        tracing::warn!(slice = self.device.slice().0, "a damaged journal of the metadata is dropped");
        self.background.journal.blocks.clear();
        self.superblock.forget_journal();
    }
}
