//! The data core itself: its tables, and where each event goes.
//!
//! The environment delivers a batch of events, and then calls `flush`. That gives the background its turns, and submits what the
//! batch has left in the stores, so that all changes of a batch share one commit.
//!
//! # Invariants
//!
//! - `pg_index` names every entry of `pgs`, and nothing else. Each of them keeps the invariants of `pg`.
//! - No work waits for an unrelated event: whoever leaves some undone sets a timer.
//! - Each step is bounded. Long work continues in the next batch.

mod admission;
mod compaction;
mod config_change;
mod disk_health;
mod fairness;
mod forgotten;
mod gather;
mod give_away;
mod host_space;
mod images;
mod in_flight;
mod inventory;
mod layers;
mod member;
mod moves;
mod orphan_listing;
mod orphans;
mod peer;
mod pg;
mod prefetch;
mod read_quota;
mod reopen;
mod report;
mod rounds;
mod route;
mod sealed;
mod session;
mod shutdown;
mod slices;
mod spindles;
mod split;
mod unknown_epochs;

use crate::config::{DataCoreConfig, REACH_TICK_MS, TICK_MS};
use crate::hash::Table;
use crate::load::LoadMeter;
use crate::msg::{ForgottenObjects, MeshMessage, PgUpdate, ToControl, ToData};
use crate::primary::{BackgroundWork, PgEvent, Primary};
use crate::scan_cursors::ScanCursors;
use crate::shared::{Shared, ShutdownStage};
use crate::slab::{Key, Slab};
use inventory::Inventories;
use member::SubOp;
use orphans::OrphanSweep;
use pg::Pg;
use reactor::invariant::holds;
use reactor::{Env, Event, Framing, Mono, Service, Token};
use std::collections::VecDeque;
use wire::{PgId, SessionId};

/// Top byte of the listener's token.
const TOKEN_LISTEN: u8 = 0x02;
/// Rounds of store flushes at the end of one batch; what is left then continues in the next batch.
const FLUSH_ROUNDS: usize = 4;
/// The first capacities of two tables, which grow up to their bounds.
const INITIAL_PGS: usize = 64;
const INITIAL_SUB_OPS: usize = 1024;

/// One data core: owns slices and the PGs whose members they are.
pub struct DataCore {
    pub(crate) shared: Shared,
    pub(crate) work: BackgroundWork,
    /// The process, from the control core.
    process: Option<SessionId>,
    /// Ticks since `process` was set; the list of PGs is complete shortly after.
    ticks_known: u32,
    pub(crate) pgs: Slab<Pg>,
    pg_index: Table<PgId, Key>,
    pub(crate) subs: Slab<SubOp>,
    /// Some slice may have deferred sub-operations.
    has_deferred: bool,
    orphans: OrphanSweep,
    forgotten: ForgottenObjects,
    splits: split::Splits,
    inventories: Inventories,
    /// Slices with a pass over what they hold to be made (`track_groups`), in turn.
    tracking: VecDeque<usize>,
    housekeeping_at: Mono,
    reach_at: Mono,
    /// When a frame of an epoch that no record knows was last logged.
    unknown_epoch_logged_at: Mono,
}

impl DataCore {
    /// A core that starts its work when the environment calls `start`.
    pub fn new(config: DataCoreConfig) -> Self {
        Self {
            shared: Shared::new(config),
            work: BackgroundWork::new(),
            process: None,
            ticks_known: 0,
            pgs: Slab::with_capacity(INITIAL_PGS),
            pg_index: Table::default(),
            subs: Slab::with_capacity(INITIAL_SUB_OPS),
            has_deferred: false,
            orphans: OrphanSweep::new(),
            forgotten: ForgottenObjects::default(),
            splits: split::Splits::default(),
            inventories: Inventories::default(),
            tracking: VecDeque::new(),
            housekeeping_at: Mono(0),
            reach_at: Mono(0),
            unknown_epoch_logged_at: Mono(0),
        }
    }

    pub(crate) fn pg_key(&self, id: PgId) -> Option<Key> {
        self.pg_index.get(&id).copied()
    }

    #[inline]
    fn pg_by_id(&self, id: PgId) -> Option<&Pg> {
        self.pgs.get(self.pg_key(id)?)
    }

    /// The latest records of this core's PGs.
    fn updates(&self) -> impl Iterator<Item = &PgUpdate> {
        self.pgs.iter().filter_map(|(_, pg)| pg.update.as_ref())
    }

    pub(crate) fn primary(&self, pg: Key) -> Option<&Primary> {
        self.pgs.get(pg)?.primary.as_deref()
    }

    fn on_timer(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if !self.shared.take_due_timer(now) {
            return;
        }

        let mut next = self.shared.retry_peers(env);
        self.step_all(env, Primary::has_link_down, || PgEvent::RetryLinks);

        if now >= self.housekeeping_at {
            self.housekeeping_at = now.plus_ms(TICK_MS);
            self.housekeeping(env);
        }
        next = next.min(self.housekeeping_at);

        if self.shared.watches_peers() {
            if now >= self.reach_at {
                self.reach_at = now.plus_ms(REACH_TICK_MS);
                self.shared.poll_peers(env);
            }
            next = next.min(self.reach_at);
        }

        if let Some(at) = self.send_reports(env) {
            next = next.min(at);
        }
        if let ShutdownStage::Draining(until) | ShutdownStage::Closing(until) = self.shared.life {
            next = next.min(until);
        }
        self.shared.wake_at(env, next);
    }

    fn housekeeping(&mut self, env: &mut dyn Env) {
        self.shared.expire_hellos(env);
        self.shared.publish_denials();
        self.forget_peers(env);
        self.shared.publish_traffic();

        self.lower_in_flight_bounds();
        self.shared.rest_stores(env);
        self.shared.just_full.expire(&self.shared.cluster_settings.full, env.now());
        self.shared.fairness.tick(env.now());
        self.poll_disks(env);
        self.shared.publish_slice_stats();

        self.repeat_reports(env);
        self.end_superseded(env);
        self.poll_unknown_epochs(env);
        self.step_all(env, |_| true, || PgEvent::Tick);
        self.recheck_queues(env);
        self.fail_unrecorded_activations(env);
        self.forget_pgs();
        self.prepare_splits();

        self.report_layers(env);
        self.update_gauges(env);
        if reactor::invariant::IS_TESTED {
            self.check_invariants();
        }
    }

    fn on_control_message(&mut self, env: &mut dyn Env, msg: ToData) {
        match msg {
            ToData::Pg(update) => self.pg_update(env, update),
            ToData::PgGone { pg } => self.remove_pg(env, pg),
            ToData::Lease { until } => self.shared.lease_until = until,
            ToData::Identity { session } => {
                self.process = Some(session);
                for peer in &mut self.shared.peers {
                    peer.forget_silence();
                }
                self.shared.cluster_settings.is_awaited = false;
                self.reconsider_all(env);
                self.schedule_orphan_sweep(env);
            }
            ToData::Keyring(keyring) => self.shared.update_keyring(env, keyring),
            ToData::Names(names) => self.shared.update_names(&names),
            ToData::Settings(settings) => self.shared.cluster_settings.settings = settings,
            ToData::RecoveryRate(rate) => self.shared.rounds.recovery_rate.set(rate),
            ToData::OverQuota(images) => self.shared.cluster_settings.images.over_quota = images,
            ToData::Full(full) => self.shared.cluster_settings.full = full,
            ToData::Hold { image, hold } => self.shared.cluster_settings.holds.update(image, hold),
            ToData::Generation { image, generation } => {
                self.shared.cluster_settings.holds.set_generation(image, generation);
            }
            ToData::Image { image, end } => self.update_image(env, image, end),
            ToData::Skips(skips) => self.update_skips(env, skips),
            ToData::AllImages { below } => self.complete_images(env, below),
            ToData::Layers { revision, changes } => self.update_layers(env, revision, &changes),
            ToData::Settled(revision) => self.settle_layers(env, revision),
            ToData::Records { revision, is_awaited } => {
                self.shared.cluster_settings.is_awaited = is_awaited;
                self.shared.send_control(ToControl::RecordsSeen(revision));
            }
            ToData::Scrub { pg, depth } => {
                if let Some(key) = self.pg_key(pg) {
                    self.step(env, key, PgEvent::Scrub(depth));
                }
            }
            ToData::OrphanScope { slice, pool, scope } => self.orphan_scope(slice, pool, scope),
            ToData::TakeInventory { slice, pools } => self.take_inventory(env, slice, pools),
            ToData::KeepJournal { slice, request } => {
                let slice = self.shared.slice_at(slice).and_then(|at| self.shared.slices.get_mut(at));
                if let Some(store) = slice.and_then(|slice| slice.store.as_deref_mut()) {
                    store.keep_journal(env, request);
                }
            }
            ToData::OpenSlices { slices } => self.shared.add_slices(env, slices),
            ToData::Spindle { slice, spindle } => self.set_spindle(env, slice, spindle),
            ToData::GiveUp { slice, why, fault } => self.on_give_up(env, slice, why, fault),
            ToData::Salvage { slice } => self.salvage_slice(env, slice),
            ToData::Forget { slice } => self.shared.metrics.forget(slice),
            ToData::Splits(counts) => self.expect_splits(counts),
            ToData::Traffic(traffic) => self.shared.network.traffic = traffic,
            ToData::PeerSession { node, session } => self.shared.on_peer_session(node, session),
            ToData::TakeLoad => {
                let load = self.shared.meter.get_or_insert_with(|| Box::new(LoadMeter::new())).take();
                self.shared.send_control(ToControl::Load(Box::new(load)));
            }
            ToData::Stop => self.stop(env),
        }
    }

    /// Gives each kind of background work a turn, the most urgent first.
    #[inline]
    fn pump_background(&mut self, env: &mut dyn Env) {
        let now = env.now();
        self.shared.share.set_operations(self.shared.ops.len());
        if self.shared.share.is_window_over(now) {
            self.shared.share.close_window(now, || env.busy_ns());
        }
        if self.has_deferred {
            self.pump_deferred(env);
        }
        if self.shared.has_spindles {
            self.open_pieces(env);
        }

        self.pump_scans(env);
        self.pump_backfills(env);
        self.pump_divergences(env);
        self.pump_splits(env);
        self.pump_recovery(env);
        self.pump_counts(env);
        self.pump_purges(env);
        self.pump_scrubs(env);
        self.pump_orphans(env);
        self.pump_compaction(env);
        self.pump_inventories(env);
        self.pump_moves(env);
        self.bound_losses(env);
    }

    fn check_invariants(&self) {
        holds(self.pg_index.len() == self.pgs.len());
        for (key, pg) in self.pgs.iter() {
            holds(self.pg_key(pg.id) == Some(key));
            pg.check_invariants();
        }
    }

    /// Opens the core's ports, and tells the control core where they are or which one has failed.
    fn listen(&mut self, env: &mut dyn Env) {
        let token = Token(Key::NONE.tagged(TOKEN_LISTEN));
        let config = &self.shared.config;
        let mut bind = |addr| env.listen(addr, Framing::Frames, token).map_err(|error| (addr, error));
        let public = bind(config.listen);
        let cluster = config.cluster_listen.map(bind).transpose();

        match (public, cluster) {
            (Ok(addr), Ok(cluster_addr)) => {
                self.shared.send_control(ToControl::Listening { addr, cluster_addr })
            }
            (Err((addr, error)), _) | (_, Err((addr, error))) => {
                tracing::error!(listen = %addr, %error, "data core cannot listen");
                self.shared.send_control(ToControl::ListenFailed { addr, error: error.to_string() });
            }
        }
    }
}

impl Service for DataCore {
    fn start(&mut self, env: &mut dyn Env) {
        self.shared.session = SessionId(env.random());
        self.shared.scan_cursors = ScanCursors::starting_at(self.shared.session.0 as u32);
        self.listen(env);
        self.shared.open_slices(env);
        self.housekeeping_at = env.now().plus_ms(TICK_MS);
        self.shared.wake_at(env, self.housekeeping_at);
        self.flush(env);
    }

    fn coming(&self, events: &VecDeque<Event>) {
        self.prefetch_batch(events);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::DiskDone { disk: _, token, result, op } => self.on_disk_done(env, token, result, op),
            Event::Frame { conn, frame } => self.on_frame(env, conn, frame),
            Event::Timer { .. } => self.on_timer(env),
            Event::Accepted { conn, from, .. } => self.shared.on_accepted(env, conn, from),
            Event::Connected { conn } => self.shared.on_connected(env, conn),
            Event::Closed { conn, reason } => self.on_closed(env, conn, reason),
            Event::Mesh { msg, .. } => match ToData::from_mesh(msg) {
                Ok(msg) => self.on_control_message(env, msg),
                Err(_) => tracing::warn!("a mesh message is of no known type"),
            },
            Event::Bytes { conn, .. } => env.close(conn, false),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.resume_reads(env);
        if self.shared.fairness.held() > 0 {
            self.resume_throttled(env);
        }
        self.pump_background(env);

        for _ in 0..FLUSH_ROUNDS {
            self.retry_parked(env);
            self.hand_over_rows(env);
            if !self.flush_stores(env) && self.shared.rounds.decoded.is_empty() {
                break;
            }
        }

        if !self.shared.rounds.stable_pending.is_empty() {
            self.shared.pump_stable(env);
        }
        if self.splits.is_draining() {
            self.recount_drained(env);
        }

        // Whatever the last round left in the stores must not wait for the next packet.
        if self.shared.slices.iter().any(|slice| slice.has_unflushed)
            || !self.shared.rounds.decoded.is_empty()
            || self.shared.fairness.is_due()
        {
            self.shared.wake_in(env, 0);
        }

        if !self.shared.is_running() {
            self.step_stop(env);
        }
        if self.shared.rounds.reports_due {
            self.shared.rounds.reports_due = false;

            if let Some(at) = self.send_reports(env) {
                self.shared.wake_at(env, at);
            }
        }
        self.shared.drain_outbox(env);
    }

    fn awaits_reply(&self) -> bool {
        self.shared.ops.len() > 0
    }

    fn finished(&self) -> bool {
        self.shared.life == ShutdownStage::Stopped && self.shared.is_outbox_empty()
    }
}
