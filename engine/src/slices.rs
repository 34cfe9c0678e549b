//! The core's slices: opening their stores, giving them their completions, hearing their events.

use crate::config::*;
use crate::disk_health::{Fault, NO_CHECKPOINTS, Watch};
use crate::metrics::SliceMetrics;
use crate::msg::ToControl;
use crate::reopen::ReopenBackoff;
use crate::share::Head;
use crate::shared::{Shared, ShutdownStage};
use crate::slab::KEY_BITS;
use engine_store::{Group, SliceStore, StoreError, StoreOptions, StoreStats, TokenRange};
use placement::{FailureReason, Memory, SliceCondition, SliceStat};
use reactor::invariant::OrBug;
use reactor::{ConnId, DiskIndex, Env, Frame};
use std::collections::VecDeque;
use std::sync::Arc;
use wire::{PgId, SliceId};

/// Disk operations one store may have in flight: twice its reads, so that reads of several parts and the
/// commits beside them find tokens.
const TOKENS_PER_SLICE: u32 = 4096;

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
    pub(crate) head: Option<Head>,
    /// Other primaries' background work that waits for that disk's turn; `SUB_OPS_MAX` at most.
    pub(crate) deferred: VecDeque<(ConnId, Frame)>,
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
    pub(crate) watch: Watch,
    /// What is wrong with a slice that stays because nobody else has what it holds.
    pub(crate) kept_despite: Option<(Fault, FailureReason)>,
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
            head: None,
            deferred: VecDeque::new(),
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
        let hard_disk = core.store.hard_disk || self.head.is_some();
        let options = StoreOptions { cluster: Some(core.cluster), memory_bytes, hard_disk, ..core.store };
        let store = SliceStore::open(env, self.config.disk, self.config.geometry, options, self.tokens);
        self.store = Some(Box::new(store));
        self.has_unflushed = true;
    }

    /// Something was submitted since the last flush, or waits for room in the core's disk queue.
    pub(crate) fn wants_flush(&self) -> bool {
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
    pub(crate) fn generation(&self) -> u64 {
        self.store.as_deref().map_or(0, |store| store.superblock().generation)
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
            erasing: self.erasing,
            opening_percent: self.store.as_deref().and_then(SliceStore::opening_percent),
            ssd_share_full: self.store.as_deref().is_some_and(SliceStore::ssd_share_is_full),
            memory: Some(self.memory).filter(|memory| memory.budget_bytes > 0),
            state: condition.to_string(),
            code: failure.as_ref().map(|why| why.code),
        }
    }

    /// Why it has failed, or is failing.
    fn failure(&self) -> Option<FailureReason> {
        match (&self.life, &self.kept_despite) {
            (SliceLife::Open, _) if self.failing => Some(NO_CHECKPOINTS.into()),
            (SliceLife::Open, Some((Fault::Hang, why))) => {
                Some(why.code.with_text(format!("{why}, and nobody else has all that it holds")))
            }
            (SliceLife::Failed(why), _) => Some(why.clone()),
            _ => None,
        }
    }
}
/// Top byte of the first slice's disk tokens; the others follow.
pub(crate) const TOKEN_SLICES: u8 = 0x80;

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
                (_, _, life) if life != ShutdownStage::Running => "the node is stopping".to_owned(),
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
            self.tell(ToControl::SliceOpened { slice, result: Err(why) });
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
            metrics.front_bytes.set(memory.front_bytes);
            metrics.front_used_bytes.set(memory.front_used_bytes);
            metrics.front_objects.set(memory.front_objects);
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
                self.tell(ToControl::SliceStat { slice, stat, generation });
            }
        }
    }

    /// What scrubs on this core may read per second.
    pub(crate) fn scrub_bytes_per_second(&self) -> u64 {
        let reports = self.slices.iter().filter_map(|slice| slice.reported.as_ref());
        self.config.scrub_rate.bytes_per_second(reports.map(|(stat, _)| stat.used_bytes).sum())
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
