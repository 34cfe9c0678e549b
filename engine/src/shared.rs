//! What all placement groups of a core share: connections, peers, slices, the tables of what is in flight, and the
//! background's rounds. None of it needs a primary, so a client can be answered without one.
//!
//! # Invariants
//!
//! - `slices` and `peers` only grow, so an index into either stays valid.
//! - The control core gets messages in the order in which they were sent. Those beyond `OUTBOX_MAX` are dropped.
//! - `ShutdownStage` only advances.

use crate::compaction::Compactor;
use crate::config::{CLIENT_OPS_MAX, DataCoreConfig, OUTBOX_MAX, PURGE_PARALLEL, SLICES_MAX};
use crate::fairness::Fairness;
use crate::fullness::{FullSlices, JustFull};
use crate::gather::Gather;
use crate::hash::Table;
use crate::holds::Holds;
use crate::images::Images;
use crate::layers::LayerTable;
use crate::load::LoadMeter;
use crate::loop_lag::LoopLag;
use crate::metrics::CoreMetrics;
use crate::msg::{MeshMessage, ToControl};
use crate::op::{ObjectEntry, Op};
use crate::peer::Peer;
use crate::planted::Bug;
use crate::reach::NetworkState;
use crate::read_quota::ReadQuota;
use crate::rights::ImageNames;
use crate::rounds::Rounds;
use crate::scan_cursors::ScanCursors;
use crate::session::{Conn, Sessions};
use crate::share::{BackgroundShare, BackgroundTurn};
use crate::slab::{Key, Slab};
use crate::slices::SliceState;
use crate::stripe::Coders;
use placement::{Preference, Settings};
use reactor::invariant::impossible;
use reactor::session::Gate;
use reactor::{ConnId, Env, Mono, Token};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use wire::frame::FLAG_BACKGROUND;
use wire::{CONTROL_CORE, Header, ObjectId, PgId, SessionId, SliceId, Status};

/// The part of a data core that its primaries borrow (`primary::PgContext`).
pub(crate) struct Shared {
    pub(crate) config: DataCoreConfig,
    pub(crate) metrics: Arc<CoreMetrics>,
    /// Counts the load by image, once somebody has asked for the rates.
    pub(crate) meter: Option<Box<LoadMeter>>,
    /// This core's own session towards peers, drawn at start.
    pub(crate) session: SessionId,
    pub(crate) lease_until: Mono,
    pub(crate) life: ShutdownStage,
    pub(crate) cluster_settings: ClusterSettings,
    pub(crate) just_full: JustFull,
    pub(crate) slices: Vec<SliceState>,
    pub(crate) gate: Gate,
    pub(crate) conns: Table<ConnId, Conn>,
    pub(crate) sessions: Sessions,
    pub(crate) read_quota: ReadQuota,
    pub(crate) fairness: Fairness,
    pub(crate) peers: Vec<Peer>,
    pub(crate) peer_index: BTreeMap<SocketAddr, usize>,
    pub(crate) network: NetworkState,
    // Memory for all primaries, bounded per core. Each adds and removes its entries through `slab::Owned`.
    pub(crate) ops: Slab<Op>,
    pub(crate) entries: Slab<ObjectEntry>,
    pub(crate) entry_index: Table<ObjectId, Key>,
    pub(crate) gathers: Slab<Gather>,
    pub(crate) coders: Coders,
    pub(crate) compactor: Compactor,
    pub(crate) scan_cursors: ScanCursors,
    pub(crate) share: BackgroundShare,
    /// Some slice lies on a hard disk.
    pub(crate) has_spindles: bool,
    pub(crate) rounds: Rounds,
    outbox: VecDeque<ToControl>,
    pub(crate) loop_lag: LoopLag,
    /// When the timer was set, which may be after it was due.
    armed_at: Mono,
    /// When the earliest timer in force fires; `None` when there is none.
    armed: Option<Mono>,
    /// A buffer for the steps of listings, kept so that they do not allocate.
    pub(crate) list_scratch: Vec<engine_store::ListEntry>,
}

/// What the control core says of the cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterSettings {
    pub(crate) settings: Settings,
    /// Slices of any node that are to get no new data from clients.
    pub(crate) full: FullSlices,
    pub(crate) holds: Holds,
    pub(crate) images: Images,
    pub(crate) layers: LayerTable,
    pub(crate) names: ImageNames,
    /// See `ToData::Records`.
    pub(crate) is_awaited: bool,
}

impl ClusterSettings {
    /// Whether recovery runs as if there were no clients.
    pub(crate) fn prefers_recovery(&self) -> bool {
        self.settings.prefer == Preference::Recovery
    }

    /// Whether a client's request has nothing to do with layers. An image that is news to this core may be a clone.
    #[inline]
    pub(crate) fn is_plain(&self, header: &Header) -> bool {
        let image = header.object.image;
        !header.names_snapshots()
            && header.flags & FLAG_BACKGROUND == 0
            && self.layers.of(image).is_none()
            && !self.images.is_news(image)
    }
}

/// Top byte of this core's timer tokens.
const TOKEN_TIMER: u8 = 0x01;
/// The pause before a full mesh is tried again.
const MESH_RETRY_MS: u64 = 1;

/// Where a stop stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShutdownStage {
    Running,
    /// Waiting for operations in flight, until then at the latest.
    Draining(Mono),
    /// Stores are closing, until then at the latest.
    Closing(Mono),
    Stopped,
}

impl Shared {
    pub(crate) fn new(config: DataCoreConfig) -> Self {
        let slices = config.slices.iter().take(SLICES_MAX).enumerate();
        Self {
            metrics: config.metrics.clone(),
            meter: None,
            session: SessionId(0),
            lease_until: Mono(0),
            life: ShutdownStage::Running,
            cluster_settings: ClusterSettings::default(),
            just_full: JustFull::default(),
            slices: slices.map(|(at, slice)| SliceState::new(at, slice, &config)).collect(),
            gate: Gate::new(config.keyring.clone()),
            conns: Table::default(),
            sessions: Sessions::default(),
            read_quota: ReadQuota::default(),
            fairness: Fairness::new(CLIENT_OPS_MAX),
            peers: Vec::new(),
            peer_index: BTreeMap::new(),
            network: NetworkState::default(),
            ops: Slab::with_capacity(CLIENT_OPS_MAX + PURGE_PARALLEL),
            entries: Slab::with_capacity(CLIENT_OPS_MAX),
            entry_index: Table::with_capacity_and_hasher(CLIENT_OPS_MAX * 2, Default::default()),
            gathers: Slab::with_capacity(0),
            coders: Coders::default(),
            compactor: Compactor::new(),
            scan_cursors: ScanCursors::default(),
            share: BackgroundShare::default(),
            has_spindles: false,
            rounds: Rounds::default(),
            outbox: VecDeque::new(),
            loop_lag: LoopLag::default(),
            armed_at: Mono(0),
            armed: None,
            list_scratch: Vec::new(),
            config,
        }
    }

    pub(crate) fn bug(&self, bug: Bug) -> bool {
        self.config.planted.has(bug)
    }

    /// Whether primaries of this node may serve now.
    pub(crate) fn lease_holds(&self, env: &dyn Env) -> bool {
        if self.bug(Bug::ReadFromStalePrimary) {
            return true;
        }
        env.now() < self.lease_until
    }

    /// Whether no stop has begun.
    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.life, ShutdownStage::Running)
    }

    /// Whether a stop has come as far as closing the stores. Until then, members continue working for their primaries.
    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        matches!(self.life, ShutdownStage::Closing(_) | ShutdownStage::Stopped)
    }

    /// Why a client's change must not be made, if so.
    #[inline]
    pub(crate) fn refusal(&self, op: &Op) -> Option<Status> {
        // Flattening changes nothing that a holder could see.
        if op.header.flags & FLAG_BACKGROUND != 0 {
            return None;
        }

        let ClusterSettings { holds, images, .. } = &self.cluster_settings;
        let mut by_hold = holds.refusal(op.kind, &op.header);
        if self.bug(Bug::IgnoreHolds) {
            by_hold = None;
        }
        by_hold.or_else(|| images.refusal(op.kind, &op.header))
    }

    pub(crate) fn slice_at(&self, slice: SliceId) -> Option<usize> {
        self.slices.iter().position(|state| state.id == slice)
    }

    /// Puts a page of a PG's objects into `list_scratch`, in order. Returns the key of the next page.
    pub(crate) fn list_page(&mut self, at: usize, pg: PgId, from: ObjectId) -> Option<ObjectId> {
        self.list_scratch.clear();
        let store = self.slices.get(at)?.store.as_deref()?;
        store.list_group(pg.pool, pg.index, from, self.config.window_objects, &mut self.list_scratch)
    }

    /// Puts the objects of a PG that changed last into `list_scratch`.
    pub(crate) fn list_history(&mut self, at: usize, pg: PgId) {
        self.list_scratch.clear();
        let Some(store) = self.slices.get(at).and_then(|slice| slice.store.as_deref()) else { return };

        for object in store.history(pg.pool, pg.index) {
            let presence = store.lookup(object);
            if let Some(version) = presence.version() {
                let tombstone = matches!(presence, engine_store::Presence::Tombstone(_));
                self.list_scratch.push(engine_store::ListEntry { object, version, tombstone });
            }
        }
    }

    /// Whether a piece of background work may begin now; if not, the loop comes back to it.
    pub(crate) fn background_turn(&mut self, env: &mut dyn Env) -> BackgroundTurn {
        let turn = self.share.turn(env.now());
        if let BackgroundTurn::Wait(until) = turn {
            self.wake_at(env, until);
        }
        turn
    }

    /// Objects that the background may still begin on a slice in this batch, if it lies on a hard disk.
    pub(crate) fn piece_left(&self, at: usize) -> Option<usize> {
        self.slices.get(at)?.head.as_ref().map(|head| head.piece_left)
    }

    /// The background begins work on an object of a slice, which costs a core this many bytes. A hard disk's time is counted
    /// when it has been spent.
    pub(crate) fn spend(&mut self, at: usize, now: Mono, bytes: u64) {
        match self.slices.get_mut(at).and_then(|slice| slice.head.as_mut()) {
            Some(head) => head.piece_left = head.piece_left.saturating_sub(1),
            None => self.share.spend(now, bytes),
        }
    }

    /// Queues a message for the control core. It leaves at the end of the batch, or when the mesh has room.
    pub(crate) fn send_control(&mut self, msg: ToControl) {
        if self.outbox.len() < OUTBOX_MAX {
            self.outbox.push_back(msg);
        } else {
            tracing::warn!("messages for the control core are dropped: it does not take them");
        }
    }

    /// Whether `send_control` would drop a message now.
    pub(crate) fn is_outbox_full(&self) -> bool {
        self.outbox.len() >= OUTBOX_MAX
    }

    pub(crate) fn is_outbox_empty(&self) -> bool {
        self.outbox.is_empty()
    }

    pub(crate) fn drain_outbox(&mut self, env: &mut dyn Env) {
        while let Some(msg) = self.outbox.pop_front() {
            if let Err((_, returned)) = env.post(CONTROL_CORE, msg.into_mesh()) {
                match ToControl::from_mesh(returned) {
                    Ok(msg) => self.outbox.push_front(msg),
                    Err(_) => impossible(),
                }
                return self.wake_in(env, MESH_RETRY_MS);
            }
        }
    }

    /// Disarms the timer if it is due, and returns whether it was.
    ///
    /// Timers cannot be cancelled, so one that an earlier one has replaced still fires. If each of those armed the next,
    /// they would multiply until the core did nothing else.
    pub(crate) fn take_due_timer(&mut self, now: Mono) -> bool {
        let Some(due) = self.armed.take_if(|due| *due <= now) else { return false };
        self.loop_lag.record(now.since(due.max(self.armed_at)));
        true
    }

    /// Makes sure that a timer fires at `at` or before.
    pub(crate) fn wake_at(&mut self, env: &mut dyn Env, at: Mono) {
        if self.armed.is_none_or(|armed| at < armed) {
            self.armed = Some(at);
            self.armed_at = env.now();
            env.set_timer(at, Token(Key::NONE.tagged(TOKEN_TIMER)));
        }
    }

    /// Makes sure that a timer fires in `ms` or before.
    pub(crate) fn wake_in(&mut self, env: &mut dyn Env, ms: u64) {
        let at = env.now().plus_ms(ms);
        self.wake_at(env, at);
    }
}
