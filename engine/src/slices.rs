//! The core's slices: their stores, their life cycle, and what is reported of them.
//!
//! # Invariants
//!
//! - Only an `Open` slice is given operations. A failed one keeps its store, which takes the device's late completions.
//! - Whoever gives a store an operation sets `has_unflushed`, so that it is submitted at the end of the batch.
//! - The top byte of a disk token names its slice.

use crate::config::{DataCoreConfig, SLICES_MAX, SliceConfig};
use crate::disk_health::{DiskWatch, Fault, NO_CHECKPOINTS, SliceFault};
use crate::metrics::SliceMetrics;
use crate::msg::ToControl;
use crate::reopen::ReopenBackoff;
use crate::share::SpindleAccount;
use crate::shared::Shared;
use crate::slab::KEY_BITS;
use crate::stalls::StallLog;
use engine_store::{Group, SliceStore, StoreError, StoreOptions, StoreStats, TokenRange};
use placement::{FailureReason, LogMark, Memory, SliceCondition, SliceStat};
use reactor::invariant::OrBug;
use reactor::{ConnId, DiskIndex, Env, Frame, Token};
use std::collections::VecDeque;
use std::sync::Arc;
use wire::{InFlightBound, PgId, SliceId};

/// Disk operations one store may have in flight: twice its reads, so that reads of several parts and the
/// commits beside them find tokens.
const TOKENS_PER_SLICE: u32 = 4096;

/// The top byte of the first slice's disk tokens. The others follow.
const TOKEN_SLICES: u8 = 0x80;

/// The index of the slice whose store has submitted a disk operation.
#[inline]
pub(crate) fn slice_of_token(token: Token) -> Option<usize> {
    let class = (token.0 >> KEY_BITS) as u8;
    class.checked_sub(TOKEN_SLICES).map(usize::from)
}

/// What the control core was last sent of a slice.
#[derive(Clone, PartialEq)]
struct SliceReport {
    stat: SliceStat,
    generation: u64,
}

/// Where a slice stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SliceLife {
    Opening,
    Open,
    /// It cannot serve, and why.
    Failed(FailureReason),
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
    /// Its hard disk, if it lies on one.
    pub(crate) head: Option<SpindleAccount>,
    /// Other primaries' background work that waits for its turn; `SUB_OPS_MAX` at most.
    pub(crate) deferred: VecDeque<(ConnId, Frame)>,
    /// Such work that is in its store.
    pub(crate) background_subs: usize,
    /// Something was submitted since the last flush.
    pub(crate) has_unflushed: bool,
    /// The last flush has left operations waiting for room in the core's disk queue.
    pub(crate) has_backlog: bool,
    /// Its copies are to be made elsewhere.
    pub(crate) failing: bool,
    /// The latest pass over it has met orphans.
    pub(crate) erasing: bool,
    /// For how many ticks it has been able to read its object pages.
    pub(crate) readable_ticks: u32,
    /// What its device has shown.
    pub(crate) watch: DiskWatch,
    pub(crate) stalls: StallLog,
    /// What is wrong with a slice that stays because nobody else has what it holds.
    pub(crate) kept_despite: Option<SliceFault>,
    /// The bound for PGs whose primaries have stated none (`core::in_flight`).
    pub(crate) inherited_in_flight: InFlightBound,
    pub(crate) reopen: ReopenBackoff,
    pub(crate) metrics: Arc<SliceMetrics>,
    /// What it has added to the needs of the node, and its share.
    memory: Memory,
    reported: Option<SliceReport>,
    reported_log: Option<LogMark>,
    /// What a former store had committed, until the slice is open again. A drive that was reset may have lost its cache.
    pub(crate) required_commit: u64,
}

impl SliceState {
    pub(crate) fn new(at: usize, config: &SliceConfig, core: &DataCoreConfig) -> Self {
        if let Some(budget) = &core.memory {
            budget.add_slice(config.geometry.len);
        }

        let first = u64::from(TOKEN_SLICES + at as u8) << KEY_BITS;
        Self {
            id: config.geometry.slice,
            config: *config,
            tokens: TokenRange { first, count: TOKENS_PER_SLICE },
            store: None,
            life: SliceLife::Opening,
            inherited_in_flight: InFlightBound::UNKNOWN,
            parked: VecDeque::new(),
            head: None,
            deferred: VecDeque::new(),
            background_subs: 0,
            has_unflushed: false,
            has_backlog: false,
            failing: false,
            erasing: false,
            readable_ticks: 0,
            watch: DiskWatch::default(),
            stalls: StallLog::new(),
            kept_despite: None,
            reopen: ReopenBackoff::default(),
            metrics: core.metrics.slice(config.geometry.slice),
            memory: Memory::default(),
            reported: None,
            reported_log: None,
            required_commit: 0,
        }
    }

    pub(crate) fn open(&mut self, env: &mut dyn Env, core: &DataCoreConfig) {
        let memory_bytes = self.update_memory(core, &StoreStats::default());
        let hard_disk = core.store.hard_disk || self.head.is_some();
        let options = StoreOptions { cluster: Some(core.cluster), memory_bytes, hard_disk, ..core.store };

        if let Some(log) = self.committed() {
            self.required_commit = log.commit;
        }

        let mut store = SliceStore::open(env, self.config.disk, self.config.geometry, options, self.tokens);
        store.require_commit(self.required_commit);
        self.store = Some(Box::new(store));
        self.has_unflushed = true;
    }

    /// Something was submitted since the last flush, or waits for room in the core's disk queue.
    pub(crate) fn wants_flush(&self) -> bool {
        self.has_unflushed || self.has_backlog
    }

    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.life, SliceLife::Open)
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.life, SliceLife::Failed(_))
    }

    /// Counts the slice's needs against the node's budget. Returns the bytes that its store may take.
    fn update_memory(&mut self, core: &DataCoreConfig, stats: &StoreStats) -> usize {
        match &core.memory {
            Some(budget) => budget.share_out(&mut self.memory, self.config.geometry.len, stats),
            None => core.store.memory_bytes,
        }
    }

    fn update_metrics(&self, stat: &SliceStat, store: &StoreStats) {
        let metrics = &self.metrics;
        metrics.open.set(u64::from(self.is_open()));
        metrics.size_bytes.set(stat.size_bytes);
        metrics.used_bytes.set(stat.used_bytes);
        metrics.objects.set(stat.objects);
        metrics.tentative.set(self.store.as_deref().map_or(0, |store| store.tentative().count() as u64));

        metrics.memory_bytes.set(store.index_bytes + store.overlay_bytes + store.map_bytes);
        metrics.memory_needed_bytes.set(self.memory.needed_bytes());
        metrics.memory_budget_bytes.set(self.memory.budget_bytes);
        metrics.map_misses.set(store.page_misses);

        metrics.ordered_bytes.set(store.ordered_blocks * wire::BLOCK_BYTES as u64);
        metrics.ordered_pieces.set(store.ordered_pieces);
        metrics.scattered_objects.set(store.scattered_objects);
        metrics.front_bytes.set(store.front_bytes);
        metrics.front_used_bytes.set(store.front_used_bytes);
        metrics.front_objects.set(store.front_objects);
        metrics.moved_bytes.set(store.moved_bytes);
        metrics.visited_slots.set(store.visited_slots);

        metrics.discarded_bytes.set(store.discarded_bytes);
        metrics.device_read_bytes.set(store.read_bytes);
        metrics.device_written_bytes.set(store.written_bytes);
        metrics.device_ops.set(store.device_ops);
        metrics.device_wait_ns.set(store.device_wait_ns);
        metrics.device_busy_ns.set(store.device_busy_ns);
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
            // It has failed, or is closed already.
            _ => {}
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.life, SliceLife::Closed | SliceLife::Failed(_)) || self.store.is_none()
    }

    /// See `Opened::generation`.
    pub(crate) fn generation(&self) -> u64 {
        self.store.as_deref().map_or(0, |store| store.superblock().generation)
    }

    fn committed(&self) -> Option<LogMark> {
        let store = self.store.as_deref()?;
        Some(LogMark { incarnation: store.superblock().incarnation, commit: store.committed()? })
    }

    pub(crate) fn stats(&self) -> StoreStats {
        self.store.as_deref().map(SliceStore::stats).unwrap_or_default()
    }

    pub(crate) fn stat(&self, stats: &StoreStats) -> SliceStat {
        let failure = self.failure();
        let condition = match (&self.life, &failure) {
            (SliceLife::Opening, _) => SliceCondition::Opening,
            (SliceLife::Open, Some(why)) => SliceCondition::Failing(&why.text),
            (SliceLife::Open, None) => SliceCondition::Open,
            (SliceLife::Failed(why), _) => SliceCondition::Failed(&why.text),
            (SliceLife::Closed, _) => SliceCondition::Closed,
        };

        SliceStat {
            size_bytes: self.store.as_deref().map_or(0, SliceStore::usable_bytes),
            used_bytes: stats.used_bytes.saturating_sub(stats.superseded_bytes),
            objects: stats.objects - stats.tombstones.min(stats.objects),
            service_us: self.watch.service_us(),
            read_errors: self.watch.errors(),
            // The control core knows this of the whole disk.
            stalled_percent: None,
            erasing: self.erasing,
            opening_percent: self.store.as_deref().and_then(SliceStore::opening_percent),
            ssd_share_full: self.store.as_deref().is_some_and(SliceStore::ssd_share_is_full),
            lacks_space: self.is_open() && self.store.as_deref().is_some_and(SliceStore::lacks_space),
            memory: Some(self.memory).filter(|memory| memory.budget_bytes > 0),
            state: condition.to_string(),
            code: failure.as_ref().map(|why| why.code),
        }
    }

    /// Why it has failed, or is failing.
    fn failure(&self) -> Option<FailureReason> {
        match (&self.life, &self.kept_despite) {
            (SliceLife::Open, _) if self.failing => Some(NO_CHECKPOINTS.into()),
            (SliceLife::Open, Some(SliceFault { fault: Fault::Hang, why })) => {
                Some(why.code.with_text(format!("{why}, and nobody else has all that it holds")))
            }
            (SliceLife::Failed(why), _) => Some(why.clone()),
            _ => None,
        }
    }
}

impl Shared {
    /// Makes a store's bound cover the change that it gets next.
    #[inline]
    pub(crate) fn raise_in_flight(&mut self, at: usize, bound: InFlightBound) {
        if let Some(store) = self.slices.get_mut(at).and_then(|slice| slice.store.as_deref_mut()) {
            store.set_in_flight(store.in_flight().max(bound));
        }
    }

    pub(crate) fn open_slices(&mut self, env: &mut dyn Env) {
        for slice in &mut self.slices {
            slice.open(env, &self.config);
        }
    }

    /// Opens the slices of a disk that was added while the core runs.
    pub(crate) fn add_slices(&mut self, env: &mut dyn Env, slices: Vec<SliceConfig>) {
        for config in slices {
            if let Err(why) = self.add_slice(env, &config) {
                let slice = config.geometry.slice;
                tracing::error!(%slice, why, "a slice is not taken");
                self.send_control(ToControl::SliceOpened { slice, result: Err(why) });
            }
        }
    }

    fn add_slice(&mut self, env: &mut dyn Env, config: &SliceConfig) -> Result<(), String> {
        if !self.is_running() {
            return Err("the node is stopping".to_owned());
        }
        if self.slice_at(config.geometry.slice).is_some() {
            return Err("this process had the slice before: restart the node to take it again".to_owned());
        }
        if self.slices.len() >= SLICES_MAX {
            return Err(format!("the core has {SLICES_MAX} slices, and that is the most"));
        }

        let mut slice = SliceState::new(self.slices.len(), config, &self.config);
        slice.open(env, &self.config);
        self.slices.push(slice);
        Ok(())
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
            if slice.is_open()
                && let Some(store) = slice.store.as_deref_mut()
            {
                store.tick();
                store.discard(env);
                slice.has_unflushed = true;
            }
        }
    }

    /// Gives every slice its share of memory, and reports those whose numbers changed.
    pub(crate) fn publish_slice_stats(&mut self) {
        for at in 0..self.slices.len() {
            let can_send = !self.is_outbox_full();
            let Some(slice) = self.slices.get_mut(at).or_bug() else { continue };
            let stats = slice.stats();
            let memory_bytes = slice.update_memory(&self.config, &stats);
            if let Some(store) = slice.store.as_deref_mut() {
                store.set_memory(memory_bytes);
            }

            let report = SliceReport { stat: slice.stat(&stats), generation: slice.generation() };
            slice.update_metrics(&report.stat, &stats);

            // A report that would be dropped must not count as sent.
            if can_send && slice.reported.as_ref() != Some(&report) {
                slice.reported = Some(report.clone());
                let slice = slice.id;
                self.send_control(ToControl::SliceStat {
                    slice,
                    stat: report.stat,
                    generation: report.generation,
                });
            }
            self.publish_committed(at);
        }
    }

    fn publish_committed(&mut self, at: usize) {
        if !self.is_outbox_full()
            && let Some(slice) = self.slices.get_mut(at).or_bug()
            && let Some(log) = slice.committed()
            && slice.reported_log != Some(log)
        {
            slice.reported_log = Some(log);
            let slice = slice.id;
            self.send_control(ToControl::Committed { slice, log });
        }
    }

    /// What scrubs on this core may read per second.
    pub(crate) fn scrub_bytes_per_second(&self) -> u64 {
        let reports = self.slices.iter().filter_map(|slice| slice.reported.as_ref());
        self.config.scrub_rate.bytes_per_second(reports.map(|report| report.stat.used_bytes).sum())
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
            slice.deferred.retain(|(from, _)| *from != conn);
        }
    }
}
