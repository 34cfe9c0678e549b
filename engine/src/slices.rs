//! The core's slices: opening their stores, giving them their completions, hearing their events.

use crate::config::{DataCoreConfig, SLICES_MAX, SliceConfig};
use crate::core::{DataCore, Life, TOKEN_SLICES};
use crate::disk_health::{Fault, NO_CHECKPOINTS, Watch};
use crate::invariant::OrBug;
use crate::metrics::SliceMetrics;
use crate::msg::{CoreMsg, Opened};
use crate::planted::Bug;
use crate::reopen::ReopenBackoff;
use crate::shared::Shared;
use crate::slab::{KEY_BITS, Key};
use placement::{Memory, SliceCondition, SliceStat};
use reactor::{ConnId, DiskError, DiskIndex, DiskOp, Env, Frame, Token};
use std::collections::VecDeque;
use std::sync::Arc;
use store::{Group, SliceStore, StoreError, StoreOptions, StoreStats, TokenRange};
use wire::{ObjectId, PgId, SliceId};

/// Disk operations one store may have in flight: twice its reads, so that reads of several parts and the
/// commits beside them find tokens.
const TOKENS_PER_SLICE: u32 = 4096;

/// Where a slice stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SliceLife {
    Opening,
    Open,
    /// It cannot serve, and why.
    Failed(String),
    Closed,
}

/// A slice of this core.
pub(crate) struct SliceState {
    pub(crate) id: SliceId,
    config: SliceConfig,
    tokens: TokenRange,
    pub(crate) store: Option<Box<SliceStore>>,
    pub(crate) life: SliceLife,
    /// Sub-operations that wait for room in the store, in order; later ones queue behind.
    pub(crate) parked: VecDeque<(ConnId, Frame)>,
    /// Something was submitted since the last flush.
    pub(crate) has_unflushed: bool,
    /// The last flush has left operations waiting for room in the core's disk queue.
    has_backlog: bool,
    /// Its copies are to be made elsewhere.
    pub(crate) failing: bool,
    /// The latest pass over it has met orphans.
    pub(crate) erasing: bool,
    /// For how many ticks it has been able to read its object pages.
    pub(crate) readable_ticks: u32,
    /// What its device has shown.
    pub(crate) watch: Watch,
    /// What is wrong with a slice that stays because nobody else has what it holds.
    pub(crate) kept_despite: Option<(Fault, String)>,
    pub(crate) reopen: ReopenBackoff,
    pub(crate) metrics: Arc<SliceMetrics>,
    /// What it has added to the needs of the node, and its share.
    pub(crate) memory: Memory,
    reported: Option<(SliceStat, u64)>,
}

impl SliceState {
    pub(crate) fn new(at: usize, config: &SliceConfig, core: &DataCoreConfig) -> Self {
        core.memory.iter().for_each(|memory| memory.add_slice(config.geometry.len));
        let first = u64::from(TOKEN_SLICES + at as u8) << KEY_BITS;
        Self {
            id: config.geometry.slice,
            config: *config,
            tokens: TokenRange { first, count: TOKENS_PER_SLICE },
            store: None,
            life: SliceLife::Opening,
            parked: VecDeque::new(),
            has_unflushed: false,
            has_backlog: false,
            failing: false,
            erasing: false,
            readable_ticks: 0,
            watch: Watch::default(),
            kept_despite: None,
            reopen: ReopenBackoff::default(),
            metrics: core.metrics.slice(config.geometry.slice),
            memory: Memory::default(),
            reported: None,
        }
    }

    pub(crate) fn open(&mut self, env: &mut dyn Env, core: &DataCoreConfig) {
        let share = core.memory.as_ref().map(|memory| memory.share_out(self, &StoreStats::default()));
        let memory_bytes = share.unwrap_or(core.store.memory_bytes);
        let options = StoreOptions { cluster: Some(core.cluster), memory_bytes, ..core.store };
        let store = SliceStore::open(env, self.config.disk, self.config.geometry, options, self.tokens);
        self.store = Some(Box::new(store));
        self.has_unflushed = true;
    }

    /// Something was submitted since the last flush, or waits for room in the core's disk queue.
    fn wants_flush(&self) -> bool {
        self.has_unflushed || self.has_backlog
    }

    pub(crate) fn size(&self) -> u64 {
        self.config.geometry.len
    }

    pub(crate) fn disk(&self) -> DiskIndex {
        self.config.disk
    }

    /// The open store, for an operation that the next flush sends out.
    pub(crate) fn open_store(&mut self) -> Result<&mut SliceStore, StoreError> {
        match (&self.life, &mut self.store) {
            (SliceLife::Open, Some(store)) => {
                self.has_unflushed = true;
                Ok(store)
            }
            (SliceLife::Failed(_), _) => Err(StoreError::Io),
            _ => Err(StoreError::NotOpen),
        }
    }

    pub(crate) fn close(&mut self, env: &mut dyn Env) {
        match (&self.life, &mut self.store) {
            (SliceLife::Open, Some(store)) => {
                store.close(env);
                self.has_unflushed = true;
            }
            (SliceLife::Opening, Some(store)) => {
                store.close(env);
                self.life = SliceLife::Closed;
            }
            _ => {}
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.life, SliceLife::Closed | SliceLife::Failed(_)) || self.store.is_none()
    }

    /// See `Opened::generation`.
    fn generation(&self) -> u64 {
        self.store.as_deref().map_or(0, |store| store.superblock().generation)
    }

    fn stats(&self) -> StoreStats {
        self.store.as_deref().map(SliceStore::stats).unwrap_or_default()
    }

    fn stat(&self, stats: &StoreStats) -> SliceStat {
        SliceStat {
            size_bytes: self.store.as_deref().map_or(0, SliceStore::usable_bytes),
            used_bytes: stats.used_bytes.saturating_sub(stats.superseded_bytes),
            objects: stats.objects - stats.tombstones.min(stats.objects),
            service_us: self.watch.service_us(),
            read_errors: self.watch.errors(),
            erasing: self.erasing,
            memory: Some(self.memory).filter(|memory| memory.budget_bytes > 0),
            state: match (&self.life, &self.kept_despite) {
                (SliceLife::Opening, _) => SliceCondition::Opening.to_string(),
                (SliceLife::Open, _) if self.failing => SliceCondition::Failing(NO_CHECKPOINTS).to_string(),
                (SliceLife::Open, Some((Fault::Hang, why))) => {
                    SliceCondition::Failing(&format!("{why}, and nobody else has all that it holds"))
                        .to_string()
                }
                (SliceLife::Open, _) => SliceCondition::Open.to_string(),
                (SliceLife::Failed(why), _) => SliceCondition::Failed(why).to_string(),
                (SliceLife::Closed, _) => SliceCondition::Closed.to_string(),
            },
        }
    }
}

impl Shared {
    pub(crate) fn open_slices(&mut self, env: &mut dyn Env) {
        for slice in &mut self.slices {
            slice.open(env, &self.config);
        }
    }

    /// Slices of a disk that has come while the core runs: opened in steps like those of the start, beside everything.
    pub(crate) fn take_slices(&mut self, env: &mut dyn Env, slices: Vec<SliceConfig>) {
        for config in slices {
            let (slice, at) = (config.geometry.slice, self.slices.len());
            let why = match (at < SLICES_MAX, self.slice_at(slice), self.life) {
                (_, _, life) if life != Life::Running => "the node is stopping".to_owned(),
                (_, Some(_), _) => {
                    "this process had the slice before: restart the node to take it again".to_owned()
                }
                (false, _, _) => format!("the core has {SLICES_MAX} slices, and that is the most"),
                _ => {
                    let mut state = SliceState::new(at, &config, &self.config);
                    state.open(env, &self.config);
                    self.slices.push(state);
                    continue;
                }
            };
            tracing::error!(%slice, why, "a slice is not taken");
            self.tell(CoreMsg::SliceOpened { slice, result: Err(why) });
        }
    }

    /// The store of the slice at `at`, for an operation.
    pub(crate) fn store(&mut self, at: usize) -> Result<&mut SliceStore, StoreError> {
        self.slices.get_mut(at).ok_or(StoreError::NotOpen)?.open_store()
    }

    /// The same for looking things up only.
    pub(crate) fn store_ref(&self, at: usize) -> Option<&SliceStore> {
        self.slices.get(at)?.store.as_deref()
    }

    /// Lets stores with nothing in flight settle what they have written last, and tells drives what is free.
    pub(crate) fn rest_stores(&mut self, env: &mut dyn Env) {
        for slice in &mut self.slices {
            if slice.life == SliceLife::Open
                && let Some(store) = slice.store.as_deref_mut()
            {
                store.rest();
                store.discard(env);
                slice.has_unflushed = true;
            }
        }
    }

    /// Gives every slice its share of memory, and reports those whose numbers changed.
    pub(crate) fn slice_stats(&mut self) {
        for at in 0..self.slices.len() {
            let drops = self.is_told_too_much();
            let Some(slice) = self.slices.get_mut(at).or_bug() else { continue };
            let memory = slice.stats();
            let share = self.config.memory.as_ref().map(|budget| budget.share_out(slice, &memory));
            if let Some(store) = slice.store.as_deref_mut() {
                store.set_memory(share.unwrap_or(self.config.store.memory_bytes));
            }
            let stat = slice.stat(&memory);
            let metrics = &slice.metrics;
            metrics.open.set(u64::from(slice.life == SliceLife::Open));
            metrics.size_bytes.set(stat.size_bytes);
            metrics.used_bytes.set(stat.used_bytes);
            metrics.objects.set(stat.objects);
            metrics.tentative.set(slice.store.as_deref().map_or(0, |store| store.tentative().count() as u64));
            metrics.discarded_bytes.set(memory.discarded_bytes);
            metrics.memory_bytes.set(memory.index_bytes + memory.overlay_bytes + memory.map_bytes);
            metrics.memory_needed_bytes.set(slice.memory.needed_bytes());
            metrics.memory_budget_bytes.set(slice.memory.budget_bytes);
            metrics.map_misses.set(memory.page_misses);
            metrics.ordered_bytes.set(memory.ordered_blocks * wire::BLOCK_BYTES as u64);
            metrics.ordered_pieces.set(memory.ordered_pieces);
            metrics.scattered_objects.set(memory.scattered_objects);
            metrics.moved_bytes.set(memory.moved_bytes);
            metrics.device_read_bytes.set(memory.read_bytes);
            metrics.device_written_bytes.set(memory.written_bytes);
            metrics.device_ops.set(memory.device_ops);
            metrics.device_wait_ns.set(memory.device_wait_ns);
            metrics.device_busy_ns.set(memory.device_busy_ns);
            let generation = slice.generation();
            if !drops && slice.reported.as_ref() != Some(&(stat.clone(), generation)) {
                slice.reported = Some((stat.clone(), generation));
                let slice = slice.id;
                self.tell(CoreMsg::SliceStat { slice, stat, generation });
            }
        }
    }

    /// What a slice of this core holds of a PG; `None` while that is not known.
    pub(crate) fn group(&self, at: usize, id: PgId) -> Option<&Group> {
        self.store_ref(at)?.group(id.pool, id.index)
    }

    /// A peer's connection is gone: what it left waiting for room must not be carried out after what it
    /// repeats on the next one.
    pub(crate) fn forget_parked(&mut self, conn: ConnId) {
        for slice in &mut self.slices {
            slice.parked.retain(|(from, _)| *from != conn);
        }
    }
}

impl DataCore {
    pub(crate) fn disk_done(
        &mut self,
        env: &mut dyn Env,
        token: Token,
        result: Result<(), DiskError>,
        op: DiskOp,
    ) {
        let Some(at) = ((token.0 >> KEY_BITS) as u8).checked_sub(TOKEN_SLICES) else { return };
        let at = usize::from(at);
        // No later operation can succeed, whatever this one was.
        if let Err(error @ (DiskError::Gone | DiskError::Truncated)) = result {
            self.give_up(env, at, error.to_string(), Fault::Disk);
        }
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let Some(store) = slice.store.as_deref_mut() else { return };
        store.on_event(env, token, result, op);
        slice.has_unflushed = true;
        self.drain_store(env, at);
    }

    /// Flushes every store that was given something, or that waits for room in the core's disk queue, which
    /// any other store's completion may have made; true when that brought events.
    pub(crate) fn flush_stores(&mut self, env: &mut dyn Env) -> bool {
        let mut any = false;
        // All of the core's at once: see there.
        for store in self
            .shared
            .slices
            .iter_mut()
            .filter(|slice| slice.has_unflushed)
            .filter_map(|slice| slice.store.as_deref_mut())
        {
            store.locate_fresh();
        }
        for at in 0..self.shared.slices.len() {
            let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { continue };
            if !slice.wants_flush() {
                continue;
            }
            slice.has_unflushed = false;
            if let Some(store) = slice.store.as_deref_mut() {
                store.flush(env);
                slice.has_backlog = store.has_backlog();
            }
            self.shared.measure_slice(at, || env.now());
            any |= self.drain_store(env, at);
        }
        any
    }

    fn drain_store(&mut self, env: &mut dyn Env, at: usize) -> bool {
        let mut any = false;
        while let Some(event) =
            self.shared.slices.get_mut(at).and_then(|s| s.store.as_deref_mut()).and_then(SliceStore::poll)
        {
            any = true;
            self.store_event(env, at, event);
        }
        self.check_store(env, at);
        any
    }

    /// A store may stop with nobody waiting for it: while it writes a checkpoint, say.
    fn check_store(&mut self, env: &mut dyn Env, at: usize) {
        if self.shared.bug(Bug::StoppedStoreUnnoticed) {
            return;
        }
        let Some(slice) = self.shared.slices.get(at).filter(|slice| slice.life == SliceLife::Open) else {
            return;
        };
        let Some(store) = slice.store.as_deref() else { return };
        if let Some(error) = store.failure() {
            // Nobody knows what a failed write has done to the disk. What cannot be read is one bad block.
            let device = matches!(error, StoreError::Failed(_));
            let fault = if device { Fault::Disk } else { Fault::Slice };
            self.give_up(env, at, error.to_string(), fault);
        }
    }

    pub(crate) fn slice_opened(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        result: Result<store::OpenReport, store::OpenError>,
    ) {
        let runs = self.shared.life == Life::Running;
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let is_back = slice.reopen.ends() && runs;
        if slice.life != SliceLife::Opening && !is_back {
            return;
        }
        let id = slice.id;
        let result = match result {
            Ok(report) => {
                tracing::info!(slice = %id, objects = report.objects, commits = report.commits, "slice is open");
                slice.life = SliceLife::Open;
                let generation = slice.generation();
                Ok(Opened { size_bytes: slice.stat(&slice.stats()).size_bytes, generation })
            }
            Err(error) => {
                tracing::error!(slice = %id, disk = slice.disk().0, %error, "slice does not open");
                slice.life = SliceLife::Failed(error.to_string());
                slice.reopen.did_not_open(matches!(error, store::OpenError::Disk(_)));
                Err(error.to_string())
            }
        };
        if is_back && result.is_ok() {
            self.slice_is_back(env, at);
        }
        self.shared.tell(CoreMsg::SliceOpened { slice: id, result });
        self.reconsider_all(env);
    }

    /// Counts a store's error; when the store itself has stopped, the slice has failed.
    pub(crate) fn store_failure(&mut self, env: &mut dyn Env, at: usize, error: StoreError) {
        if let Some(slice) = self.shared.slices.get(at) {
            let metrics = &slice.metrics;
            match error {
                StoreError::Corrupt => metrics.corrupt.add(1),
                StoreError::Busy | StoreError::NotOpen | StoreError::Abandoned | StoreError::Lost => {}
                _ => metrics.failures.add(1),
            }
        }
        self.check_store(env, at);
    }

    /// A read met an unreadable or damaged block. One that is known to be lost does not count against the disk.
    pub(crate) fn read_failure(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        error: StoreError,
        of: Option<(Key, ObjectId)>,
    ) {
        let known = of.is_some_and(|(pg, object)| self.primary(pg).is_some_and(|p| p.damage.is_lost(object)));
        if matches!(error, StoreError::Corrupt | StoreError::Io)
            && !known
            && let Some(slice) = self.shared.slices.get_mut(at)
        {
            slice.watch.read_error(of.map(|(_, object)| object).unwrap_or_default());
        }
        self.store_failure(env, at, error);
    }
}
