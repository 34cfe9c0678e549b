//! The data core itself: its tables, and where each event goes.

mod admission;
mod compaction;
mod config_change;
mod dedup;
mod disk_health;
mod fairness;
mod gather;
mod images;
mod inventory;
mod layers;
mod member;
mod moves;
mod orphans;
mod peer;
mod pg;
mod prefetch;
mod reach;
mod read_quota;
mod reopen;
mod report;
mod rounds;
mod route;
mod sealed;
mod session;
mod slices;
mod spindles;
mod split;
mod stable;
mod unknown_epochs;

use crate::config::*;
use crate::hash::Table;
use crate::load::Meter;
use crate::msg::{MeshMessage, ToControl, ToData};
use crate::primary::{PgEvent, Primary, Work};
use crate::shared::{Shared, ShutdownStage};
use crate::slab::{Key, Slab};
use crate::slices::SliceState;
use inventory::Inventories;
use orphans::OrphanSweep;
use pg::Pg;
use reactor::{Env, Event, Framing, Mono, Service, Token};
use std::collections::VecDeque;
use wire::{PgId, SessionId};

/// Top byte of the listener's token.
const TOKEN_LISTEN: u8 = 0x02;
/// Rounds of store flushes at the end of one batch; what is left then goes on in the next batch.
const FLUSH_ROUNDS: usize = 4;

/// One data core: owns slices and the PGs whose members they are.
pub struct DataCore {
    pub(crate) shared: Shared,
    pub(crate) work: Work,
    /// The process, from the control core.
    pub(crate) process: Option<SessionId>,
    /// Ticks since `process` was set; the list of PGs is complete shortly after.
    pub(crate) ticks_known: u32,
    pub(crate) pgs: Slab<Pg>,
    pub(crate) pg_index: Table<PgId, Key>,
    pub(crate) subs: Slab<crate::core::member::SubOp>,
    pub(crate) orphans: OrphanSweep,
    pub(crate) splits: split::Splits,
    pub(crate) inventories: Inventories,
    /// Slices with a pass over what they hold to be made (`track_groups`), in turn.
    pub(crate) tracking: VecDeque<usize>,
    housekeeping_at: Mono,
    reach_at: Mono,
    /// When a frame of an epoch that no record knows was spoken of last.
    pub(crate) unknown_epochs_told: Mono,
}

impl DataCore {
    /// A core that starts its work when the environment calls `start`.
    pub fn new(config: DataCoreConfig) -> Self {
        Self {
            shared: Shared::new(config),
            work: Work::new(),
            process: None,
            ticks_known: 0,
            pgs: Slab::with_capacity(64),
            pg_index: Table::default(),
            subs: Slab::with_capacity(1024),
            orphans: OrphanSweep::new(),
            splits: split::Splits::default(),
            inventories: Inventories::default(),
            tracking: VecDeque::new(),
            housekeeping_at: Mono(0),
            reach_at: Mono(0),
            unknown_epochs_told: Mono(0),
        }
    }

    pub(crate) fn pg_key(&self, id: PgId) -> Option<Key> {
        self.pg_index.get(&id).copied()
    }

    pub(crate) fn primary(&self, pg: Key) -> Option<&Primary> {
        self.pgs.get(pg)?.primary.as_deref()
    }

    fn timer(&mut self, env: &mut dyn Env) {
        let now = env.now();
        // Timers cannot be cancelled: one that was armed before an earlier one still comes. Were each of them to arm
        // the next one, there would be more and more, until the core did nothing else.
        if self.shared.armed.is_none_or(|due| now < due) {
            return;
        }
        self.shared.armed = None;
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
                self.watch_peers(env);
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
        self.shared.tell_denials();
        self.forget_peers(env);
        self.shared.rest_stores(env);
        self.shared.just_full.expire(env.now());
        self.shared.fairness.tick(env.now());
        self.watch_disks(env);
        self.shared.slice_stats();
        self.repeat_reports(env);
        self.end_superseded(env);
        self.look_for_unknown_epochs(env);
        self.step_all(env, |_| true, || PgEvent::Tick);
        self.recheck_queues(env);
        self.turn_away_unknown_peers(env);
        self.forget_pgs();
        self.report_layers(env);
        self.gauge(env);
    }

    fn mesh(&mut self, env: &mut dyn Env, msg: ToData) {
        match msg {
            ToData::Pg(update) => self.pg_update(env, update),
            ToData::PgGone { pg } => self.pg_gone(env, pg),
            ToData::Lease { until } => self.shared.lease_until = until,
            ToData::Identity { session } => {
                (self.process, self.shared.cluster_settings.is_awaited) = (Some(session), false);
                self.reconsider_all(env);
                self.look_for_orphans(env);
            }
            ToData::Keyring(keyring) => self.shared.told_keyring(env, keyring),
            ToData::Names(names) => self.shared.told_names(&names),
            ToData::Settings(settings) => self.shared.cluster_settings.settings = settings,
            ToData::Losses { volumes } => self.shared.cluster_settings.images.with_losses = volumes,
            ToData::OverQuota(images) => self.shared.cluster_settings.images.over_quota = images,
            ToData::Full { slices } => self.shared.cluster_settings.full = slices,
            ToData::Hold { image, hold } => self.shared.told_hold(image, hold),
            ToData::Image { image, end } => self.told_image(env, image, end),
            ToData::AllImages { below } => self.told_all_images(env, below),
            ToData::Layers { revision, changes } => self.told_layers(env, revision, &changes),
            ToData::Settled(revision) => self.told_settled(env, revision),
            ToData::Records { revision, is_awaited } => {
                self.shared.cluster_settings.is_awaited = is_awaited;
                self.shared.tell(ToControl::RecordsSeen(revision));
            }
            ToData::Scrub { pg, depth } => {
                if let Some(key) = self.pg_key(pg) {
                    self.step(env, key, PgEvent::Scrub(depth));
                }
            }
            ToData::OrphanScope { slice, pool, scope } => self.orphan_scope(slice, pool, scope),
            ToData::TakeInventory { slice, pools } => self.take_inventory(env, slice, pools),
            ToData::OpenSlices { slices } => self.shared.take_slices(env, slices),
            ToData::SlowFrom { slice, us } => self.told_slow_from(slice, us),
            ToData::Spindle { slice, spindle } => self.told_spindle(env, slice, spindle),
            ToData::GiveUp { slice, why, fault } => self.told_to_give_up(env, slice, why, fault),
            ToData::Salvage { slice } => self.told_to_salvage(env, slice),
            ToData::Forget { slice } => self.shared.metrics.forget(slice),
            ToData::TakeLoad => {
                let load = self.shared.meter.get_or_insert_with(|| Box::new(Meter::new())).take();
                self.shared.tell(ToControl::Load(Box::new(load)));
            }
            ToData::Stop => self.stop(env),
        }
    }

    fn stop(&mut self, env: &mut dyn Env) {
        if self.shared.life == ShutdownStage::Running {
            let until = env.now().plus_ms(STOP_LIMIT_MS);
            self.shared.life = ShutdownStage::Draining(until);
            self.refuse_queued(env);
            self.shared.wake_at(env, until);
        }
    }

    /// Moves a stop forward: drained, then stores closed, then told.
    fn step_stop(&mut self, env: &mut dyn Env) {
        if let ShutdownStage::Draining(until) = self.shared.life
            && (env.now() >= until || (self.shared.ops.len() == 0 && self.subs.len() == 0))
        {
            let until = env.now().plus_ms(CLOSE_LIMIT_MS);
            self.shared.life = ShutdownStage::Closing(until);
            self.shared.wake_at(env, until);
            for slice in &mut self.shared.slices {
                slice.close(env);
            }
        }
        if let ShutdownStage::Closing(until) = self.shared.life
            && env.now() >= until
        {
            self.give_up_unclosed(env);
        }
        if matches!(self.shared.life, ShutdownStage::Closing(_))
            && self.shared.slices.iter().all(SliceState::is_closed)
        {
            self.shared.life = ShutdownStage::Stopped;
            self.shared.slice_stats();
            self.shared.tell(ToControl::Stopped);
            self.shared.drain_outbox(env);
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
            (Ok(addr), Ok(cluster_addr)) => self.shared.tell(ToControl::Listening { addr, cluster_addr }),
            (Err((addr, error)), _) | (_, Err((addr, error))) => {
                tracing::error!(listen = %addr, %error, "data core cannot listen");
                self.shared.tell(ToControl::ListenFailed { addr, error: error.to_string() });
            }
        }
    }
}

impl Service for DataCore {
    fn start(&mut self, env: &mut dyn Env) {
        self.shared.session = SessionId(env.random());
        self.listen(env);
        self.shared.open_slices(env);
        self.housekeeping_at = env.now().plus_ms(TICK_MS);
        self.shared.wake_at(env, self.housekeeping_at);
        self.flush(env);
    }

    fn coming(&self, events: &VecDeque<Event>) {
        self.look_ahead(events);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::DiskDone { disk: _, token, result, op } => self.disk_done(env, token, result, op),
            Event::Frame { conn, frame } => self.frame(env, conn, frame),
            Event::Timer { .. } => self.timer(env),
            Event::Accepted { conn, from, .. } => self.shared.accepted(env, conn, from),
            Event::Connected { conn } => self.shared.connected(env, conn),
            Event::Closed { conn, reason } => self.closed(env, conn, reason),
            Event::Mesh { msg, .. } => match ToData::from_mesh(msg) {
                Ok(msg) => self.mesh(env, msg),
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
        if self.shared.has_spindles {
            self.open_pieces(env);
        }
        self.pump_scans(env);
        self.pump_divergences(env);
        self.pump_recovery(env);
        self.pump_purges(env);
        self.pump_scrubs(env);
        self.pump_orphans(env);
        self.pump_compaction(env);
        self.pump_inventories(env);
        self.pump_moves(env);
        self.bound_losses(env);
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
        if !self.splits.draining.is_empty() {
            self.recount_drained(env);
        }
        // Whatever the last round left in the stores must not wait for the next packet.
        if self.shared.slices.iter().any(|slice| slice.has_unflushed)
            || !self.shared.rounds.decoded.is_empty()
            || self.shared.fairness.is_due()
        {
            self.shared.wake_in(env, 0);
        }
        if self.shared.life != ShutdownStage::Running {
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
        self.shared.life == ShutdownStage::Stopped && self.shared.outbox.is_empty()
    }
}
