//! The thread that leads one file system or store: it holds the volume, publishes its address, and takes turns.

mod clones;
mod degraded;

use crate::front::{Admission, Frontend, FrontendEvent};
use crate::lead::{CallOrigin, Lead, LeaderStats};
use crate::locked;
use crate::losses::LossWatch;
use client::{AdminError, ImageHandle, OpenMode};
use files::FileSystemConfig;
use meta::flushes::LeaderRecord;
use placement::files::{LEADS_MAX, leader_key};
use placement::key;
use reactor::backend::{CoreError, Poster};
use reactor::invariant::OrBug;
use reactor::{Framing, Mono, NetError, Token};
use s3::StoreConfig;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::Stop;
use volume::{Now, ReplyTo, VolumeIdentity, VolumeKind, WallTime};
use volume_client::{AnswerOf, ClientConfig, Error, EventLoop, LedgerFile, Mailbox, Protocol};
use wire::control::{Compare, MetaRequest, Write};
use wire::{ImageId, SessionId};

/// The loop's longest sleep.
const TICK_MS: u64 = 100;
/// The shortest interval at which a change of usage is written to the leader's record.
const PUBLISH_MS: u64 = 5_000;
/// The interval at which a missing record is written again.
const PUBLISH_RETRY_MS: u64 = 5 * TICK_MS;
/// How long the thread tries to commit when it is stopped, and then to release its hold.
const RELEASE_MS: u64 = 1_000;
/// How long a leader continues without being sure of its hold. After a rebuild of the metadata nobody would tell it that the hold is gone.
const UNSURE_MS: u64 = 2_000;
/// The connection of the first gateway in this process.
const FIRST_LOCAL_CONNECTION: u64 = u64::MAX - (1 << 16);

/// What the supervisor and the thread tell each other.
#[derive(Default)]
pub(crate) struct SharedState {
    /// A changed admission, until the thread has taken it.
    pub admission: Option<Admission>,
    pub config: StoreConfig,
    /// What only a file system has. Its `flush_request` is the revision of the newest request.
    pub file_system: FileSystemConfig,
    /// The newest format of the volume's kind that all services can lead.
    pub format: u32,
    /// The volume's share of what the service has for caches.
    pub cache_bytes: u64,
    /// A moment, and the cluster's date then in milliseconds. Stores go by it, and not by this host's clock.
    pub date: Option<(Mono, u64)>,
    /// The metadata has no record of a leader, or one that lacks the last flush.
    pub is_unpublished: bool,
    /// The leader's statistics, from its first turn on.
    pub stats: Option<LeaderStats>,
    /// When the leader last had a request, a client or work of its own.
    pub used_at: Mono,
    /// The requests that have shown a use of the volume.
    pub uses: u64,
}

/// How leaders reach a gateway in their own process.
pub(crate) struct LocalGateway<P: Protocol> {
    /// Tells the gateway that a volume has a leader here, or no longer has one.
    pub leaders: Mailbox<(ImageId, Option<Calls<P>>)>,
    pub answers: Mailbox<(u64, AnswerOf<P>)>,
    session: SessionId,
}

type Calls<P> = Mailbox<(u64, <P as Protocol>::Call)>;

impl<P: Protocol> LocalGateway<P> {
    pub(crate) fn new(poster: Poster, answers: Mailbox<(u64, AnswerOf<P>)>, session: SessionId) -> Self {
        Self { leaders: Mailbox::new(poster), answers, session }
    }
}

impl<P: Protocol> Clone for LocalGateway<P> {
    fn clone(&self) -> Self {
        Self { leaders: self.leaders.clone(), answers: self.answers.clone(), session: self.session }
    }
}

/// What a thread needs to begin.
pub(crate) struct LeaderOptions {
    pub setup: ClientConfig,
    pub image: ImageId,
    pub admission: Admission,
    pub host: String,
    /// The first port to try, and the address that others are told.
    pub listen: (SocketAddr, std::net::IpAddr),
}

/// The supervisor's handle on a leader's thread.
pub(crate) struct LeaderThread {
    pub shared: Arc<Mutex<SharedState>>,
    /// The last admission that the thread was given.
    pub admission: Admission,
    pub stop: Stop,
    pub thread: JoinHandle<Result<(), String>>,
}

impl LeaderThread {
    pub(crate) fn start<L: Lead>(
        plan: LeaderOptions,
        state: SharedState,
        gateways: Vec<LocalGateway<L::Protocol>>,
    ) -> Result<Self, admin_cluster::Error> {
        let board = Arc::new(Mutex::new(state));
        let stop = Stop::never();
        let admission = plan.admission.clone();
        let task = LeaderTask::<L> { plan, gateways, shared: board.clone(), stop: stop.clone() };

        let thread = support_os::process::spawn_thread("leader", move || match task.run() {
            // To be stopped, or to lose the volume to another service, is not a failure.
            Ok(()) | Err(Error::Cancelled | Error::Open(AdminError::Held { .. })) => Ok(()),
            Err(Error::Volume(volume::Error::Device(volume::Fault::Lost))) => Ok(()),
            Err(error) => Err(error.to_string()),
        })?;
        Ok(Self { shared: board, admission, stop, thread })
    }
}

/// All that a leader's thread is given.
struct LeaderTask<L: Lead> {
    plan: LeaderOptions,
    gateways: Vec<LocalGateway<L::Protocol>>,
    shared: Arc<Mutex<SharedState>>,
    stop: Stop,
}

impl<L: Lead> LeaderTask<L> {
    /// Takes the hold on the volume, leads it, and releases the hold.
    fn run(&self) -> Result<(), Error> {
        let event_loop = Rc::new(RefCell::new(EventLoop::start(&self.plan.setup)?));
        event_loop.borrow_mut().with(|client, _| client.mute_connection_log());

        let name = &self.plan.admission.image;
        let handle =
            event_loop.borrow_mut().open(name, OpenMode::Exclusive, &|| !self.stop.is_requested())?;

        // The name may have passed to another image since the supervisor looked it up.
        let opened_image = event_loop.borrow().client().info(handle).map(|info| info.id);
        let result = if opened_image == Some(self.plan.image) {
            LeaderLoop::start(self, &event_loop, handle).and_then(LeaderLoop::lead)
        } else {
            Ok(())
        };

        for gateway in &self.gateways {
            gateway.leaders.put(vec![(self.plan.image, None)]);
        }
        release_hold(&mut event_loop.borrow_mut(), self.plan.image, handle)?;
        result
    }

    /// Reads both clocks. The cluster's date replaces this host's, if the supervisor gives one.
    fn now(&self, event_loop: &mut EventLoop) -> Now {
        let mut now = event_loop.now();
        if let Some((read_at, date_ms)) = locked(&self.shared).date {
            let date_ns = date_ms.saturating_mul(1_000_000).saturating_add(now.mono.since(read_at));
            now.wall = WallTime(date_ns as i64);
        }
        now
    }
}

fn identify(event_loop: &mut EventLoop, image: ImageId, handle: ImageHandle) -> VolumeIdentity {
    let seed = event_loop.with(|_, env| env.random());
    let client = event_loop.client();
    VolumeIdentity {
        image,
        snapshot: None,
        generation: client.generation_of(handle).unwrap_or(0),
        cluster: client.cluster().map_or(0, |id| id.0 as u64),
        hold: client.hold_of(handle),
        seed,
    }
}

fn release_hold(event_loop: &mut EventLoop, image: ImageId, handle: ImageHandle) -> Result<(), Error> {
    write_if_holder(event_loop, image, Write::Delete { key: leader_key(image) });
    event_loop.with(|client, env| client.close(env, handle));

    let deadline = event_loop.mono().plus_ms(RELEASE_MS);
    while (event_loop.client().gives_back() || event_loop.client().is_busy()) && event_loop.mono() < deadline
    {
        event_loop.poll(Duration::from_millis(TICK_MS))?;
    }
    Ok(())
}

/// Sends a write to the metadata that takes effect only if this client still holds the volume.
fn write_if_holder(event_loop: &mut EventLoop, image: ImageId, write: Write) {
    let lease = event_loop.client().session().0;
    let compares = vec![Compare::Bound { key: key::holder_alive(image), lease }];
    event_loop.with(|client, env| client.meta(env, MetaRequest::Txn { compares, writes: vec![write] }));
}

/// Listens on the first free port from that of `first` on, and returns it.
fn listen(event_loop: &mut EventLoop, first: SocketAddr) -> Result<u16, NetError> {
    for offset in 0..LEADS_MAX as u16 {
        let address = SocketAddr::new(first.ip(), first.port().saturating_add(offset));
        match event_loop.with(|_, env| env.listen(address, Framing::Frames, Token(0))) {
            Ok(bound) => return Ok(bound.port()),
            Err(NetError::InUse) => {}
            Err(error) => return Err(error),
        }
    }
    Err(NetError::InUse)
}

/// Serves the gateways' connections and watches the hold: between turns, and also while the database waits for its device.
/// So neither cell may be borrowed across a call of the leader that can reach the database.
struct EventPump<L: Lead> {
    event_loop: Rc<RefCell<EventLoop>>,
    front: RefCell<Frontend<L>>,
    handle: ImageHandle,
    shared: Arc<Mutex<SharedState>>,
    stop: Stop,
    started_at: Mono,
    losses: LossWatch,
    /// After a request to stop, the last commit has until then.
    stop_deadline: Cell<Option<Mono>>,
}

impl<L: Lead> EventPump<L> {
    /// Handles the events that have come, and returns whether the leader may continue.
    fn handle_events(&self) -> bool {
        let mut event_loop = self.event_loop.borrow_mut();
        let admission = locked(&self.shared).admission.take();
        self.front.borrow_mut().handle_events(&mut event_loop, admission);
        // Other answers from the metadata are not needed: the supervisor tells when the leader's record is missing.
        while let Some(done) = event_loop.next_admin() {
            self.losses.hear(&done);
        }

        let now = event_loop.mono();
        if self.stop.is_requested() && self.stop_deadline.get().is_none() {
            self.stop_deadline.set(Some(now.plus_ms(RELEASE_MS)));
        }

        let Some(held_until) = event_loop.client().held_until(self.handle) else { return false };
        let may_be_held = now < held_until.max(self.started_at).plus_ms(UNSURE_MS);
        may_be_held && self.stop_deadline.get().is_none_or(|deadline| now < deadline)
    }
}

/// The link between one leader and a gateway in its process.
struct LocalConnection<P: Protocol> {
    gateway: LocalGateway<P>,
    calls: Calls<P>,
    /// The answers of this turn, each with the number of its request.
    answers: Vec<(u64, AnswerOf<P>)>,
}

/// When the leader's record was last written, and the usage in it.
struct PublishedRecord {
    at: Mono,
    used_bytes: u64,
    files: u64,
    has_damaged_names: bool,
    flushed: Option<u64>,
    work_due_ms: Option<u64>,
}

struct LeaderLoop<'a, L: Lead> {
    task: &'a LeaderTask<L>,
    local_connections: Vec<LocalConnection<L::Protocol>>,
    /// `None` while the volume cannot be read.
    leader: Option<volume::Leader<L::Kind>>,
    degradation: Option<degraded::Degradation>,
    /// The calls of this turn that have found no leader.
    refused: Vec<ReplyTo>,
    pump: Rc<EventPump<L>>,
    /// The address at which other gateways reach the leader.
    address: SocketAddr,
    answered: u64,
    uses: u64,
    tick_at: Mono,
    published: Option<PublishedRecord>,
    /// When to look whether the volume is a clone that lacks its mark. `None` once it is known not to be.
    mark_at: Option<Mono>,
}

impl<'a, L: Lead> LeaderLoop<'a, L> {
    /// Listens for gateways. The volume is not open yet.
    fn start(
        task: &'a LeaderTask<L>,
        event_loop: &Rc<RefCell<EventLoop>>,
        handle: ImageHandle,
    ) -> Result<Self, Error> {
        let plan = &task.plan;
        let (first, advertised_ip) = plan.listen;
        let port = listen(&mut event_loop.borrow_mut(), first)
            .map_err(|error| CoreError::Transport(format!("cannot listen at {first}: {error}").into()))?;
        let address = SocketAddr::new(advertised_ip, port);

        let front = Frontend::<L>::new(plan.image, &event_loop.borrow(), plan.admission.clone());
        let started_at = event_loop.borrow_mut().mono();
        let pump = Rc::new(EventPump {
            event_loop: event_loop.clone(),
            front: RefCell::new(front),
            handle,
            shared: task.shared.clone(),
            stop: task.stop.clone(),
            started_at,
            losses: LossWatch::start(&mut event_loop.borrow_mut()),
            stop_deadline: Cell::new(None),
        });

        Ok(Self {
            task,
            local_connections: Vec::new(),
            leader: None,
            degradation: None,
            refused: Vec::new(),
            pump,
            address,
            answered: 0,
            uses: 0,
            tick_at: Mono(0),
            published: None,
            mark_at: Some(Mono(0)),
        })
    }

    /// Announces a new leader to the gateways of this process.
    fn connect_local_gateways(&mut self) {
        self.local_connections.clear();
        for gateway in &self.task.gateways {
            let calls = Mailbox::new(self.pump.event_loop.borrow().poster());
            gateway.leaders.put(vec![(self.task.plan.image, Some(calls.clone()))]);
            self.local_connections.push(LocalConnection {
                gateway: gateway.clone(),
                calls,
                answers: Vec::new(),
            });
        }
    }

    fn run(&mut self) -> Result<(), Error> {
        if self.leader.is_some() {
            tracing::info!(address = %self.address, "leading {}", self.task.plan.admission.image);
        }
        // The leader's own warnings do not name its volume.
        let _span = tracing::warn_span!("leader", of = %self.task.plan.admission.image).entered();
        self.connect_local_gateways();

        while self.pump.handle_events() && !self.task.stop.is_requested() {
            self.follow_losses()?;
            self.submit_calls();
            let turn_time = self.take_turn()?;
            let stats = if turn_time >= self.tick_at { Some(self.stats()?) } else { None };

            // The turn may have taken long, and the hold has to be checked against the present time.
            let now = self.pump.event_loop.borrow_mut().mono();
            self.send_answers(now);
            if let Some(stats) = stats {
                self.tick(now, stats);
                self.mark_clone(now)?;
            }
            if self.has_recovered(now) {
                break;
            }
            self.wait(now)?;
        }

        tracing::info!("no longer leading {}", self.task.plan.admission.image);
        if self.pump.handle_events()
            && let Some(leader) = &mut self.leader
        {
            leader.commit()?;
        }
        Ok(())
    }

    fn follow_losses(&mut self) -> Result<(), Error> {
        let Some(leader) = self.leader.as_mut().filter(|leader| !leader.is_read_only()) else {
            return Ok(());
        };
        let pump = &self.pump;
        let file = LedgerFile {
            event_loop: &pump.event_loop,
            image: pump.handle,
            while_waiting: &|| pump.handle_events(),
        };
        pump.losses.update(leader, self.task.plan.image, &file)
    }

    fn submit_calls(&mut self) {
        let mut deliver = |event| match (&mut self.leader, event) {
            (Some(leader), FrontendEvent::Call(origin, call)) => {
                self.uses += u64::from(L::is_use(&call));
                leader.submit(L::request(origin, call));
            }
            (Some(leader), FrontendEvent::Disconnected(connection)) => leader.forget(connection),
            (None, FrontendEvent::Call(origin, _)) => self.refused.push(origin.reply_to),
            (None, FrontendEvent::Disconnected(_)) => {}
        };

        let events = std::mem::take(&mut self.pump.front.borrow_mut().events);
        for event in events {
            deliver(event);
        }

        for (connection, local) in (FIRST_LOCAL_CONNECTION..).zip(&self.local_connections) {
            for (request, call) in local.calls.take() {
                let origin = CallOrigin {
                    reply_to: ReplyTo { connection, request },
                    gateway: local.gateway.session.0,
                    is_reader: false,
                };
                deliver(FrontendEvent::Call(origin, call));
            }
        }
    }

    /// Returns the time at which the turn began.
    fn take_turn(&mut self) -> volume::Result<Mono> {
        let Some(leader) = &mut self.leader else { return Ok(self.pump.event_loop.borrow_mut().mono()) };
        let SharedState { format, cache_bytes, .. } = *locked(&self.task.shared);
        leader.limit_cache(cache_bytes)?;
        leader.migrate(format)?;

        let now = self.task.now(&mut self.pump.event_loop.borrow_mut());
        leader.turn(now)?;
        Ok(now.mono)
    }

    fn stats(&self) -> volume::Result<LeaderStats> {
        let Some(leader) = &self.leader else {
            return Ok(LeaderStats { has_damaged_names: true, ..LeaderStats::default() });
        };

        let of_kind = L::stats(leader.kind())?;
        Ok(LeaderStats {
            commits: leader.commits(),
            backlog: leader.backlog() as u64,
            has_damaged_names: leader.has_met_damage(),
            ..of_kind
        })
    }

    fn send_answers(&mut self, now: Mono) {
        let mut event_loop = self.pump.event_loop.borrow_mut();
        let mut front = self.pump.front.borrow_mut();
        // Without a hold no answer leaves.
        let held_until = event_loop.client().held_until(self.pump.handle).unwrap_or(Mono(0));

        let answers = self.leader.iter_mut().flat_map(|leader| leader.answers(now, held_until));
        let refusals = self.refused.drain(..).map(|reply_to| (reply_to, Err(L::IO_ERROR)));
        for (reply_to, answer) in answers.chain(refusals) {
            self.answered += 1;
            if let Some(index) = reply_to.connection.checked_sub(FIRST_LOCAL_CONNECTION)
                && let Some(local) = self.local_connections.get_mut(index as usize)
            {
                local.answers.push((reply_to.request, answer));
            } else {
                event_loop.with(|_, env| front.answer(env, reply_to, &answer));
            }
        }

        for local in &mut self.local_connections {
            local.gateway.answers.put(std::mem::take(&mut local.answers));
        }
    }

    /// Exchanges settings and statistics with the supervisor, and keeps the leader's record up to date.
    fn tick(&mut self, now: Mono, stats: LeaderStats) {
        self.tick_at = now.plus_ms(TICK_MS);
        self.pump.event_loop.borrow_mut().with(|_, env| self.pump.front.borrow_mut().tick(env));

        let mut shared = locked(&self.task.shared);
        if let Some(leader) = &mut self.leader {
            let limits = leader.tighten(shared.config.limits);
            if limits.is_pool_full
                && !shared.config.limits.is_pool_full
                && !leader.kind().limits().is_pool_full
            {
                tracing::warn!(
                    "names grow so fast that they would fill their pool, so new ones are refused for a few seconds"
                );
            }

            let config = StoreConfig { limits, ..shared.config };
            leader.set_config(L::config(config, shared.file_system));
        }

        if self.is_busy(&shared, &stats) {
            shared.used_at = now;
        }
        shared.uses = self.uses;
        shared.stats = Some(LeaderStats { requests: self.answered, ..stats });

        let must_publish = match &self.published {
            None => true,
            Some(last) if last.flushed != stats.flushed => true,
            Some(last) if shared.is_unpublished => last.at.plus_ms(PUBLISH_RETRY_MS) <= now,
            Some(last) => {
                let has_changed = last.used_bytes != stats.used_bytes
                    || last.files != stats.files
                    || last.work_due_ms != stats.work_due_ms
                    || last.has_damaged_names != stats.has_damaged_names;
                has_changed && last.at.plus_ms(PUBLISH_MS) <= now
            }
        };
        if must_publish {
            self.publish(now, &stats);
        }
    }

    /// Whether the leader has been needed since the last tick, whose figures are in `shared`.
    fn is_busy(&self, shared: &SharedState, stats: &LeaderStats) -> bool {
        // The leader of a volume that cannot be read stays, to report the damage.
        let Some((before, leader)) = shared.stats.zip(self.leader.as_ref()) else { return true };

        let has_worked = shared.uses != self.uses || before.commits != stats.commits;
        let has_backlog = before.backlog > 0 && stats.backlog > 0;
        let has_work = stats.retained > 0 || leader.has_garbage() || stats.work_due_ms == Some(0);
        // The services have to know when the store needs its next leader.
        let owes_record = self.published.as_ref().is_none_or(|last| last.work_due_ms != stats.work_due_ms);
        // The clients of a closed volume never expire.
        let has_clients = stats.clients + stats.locks + stats.leases > 0 && !shared.file_system.is_closed;

        has_worked || has_backlog || has_work || owes_record || has_clients
    }

    fn publish(&mut self, now: Mono, stats: &LeaderStats) {
        let plan = &self.task.plan;
        let LeaderStats {
            used_bytes, files, has_damaged_names, flushed, partly_flushed, work_due_ms, ..
        } = *stats;
        let leader = placement::files::Leader {
            host: plan.host.clone(),
            address: self.address,
            used_bytes,
            files,
            has_damaged_names,
        };
        let record = LeaderRecord { leader, flushed, partly_flushed, work_due_ms };
        // A record of strings and numbers always has a JSON form.
        let Some(value) = serde_json::to_string(&record).ok().or_bug() else {
            return;
        };

        let mut event_loop = self.pump.event_loop.borrow_mut();
        let lease = Some(event_loop.client().session().0);
        write_if_holder(
            &mut event_loop,
            plan.image,
            Write::Put { key: leader_key(plan.image), value, lease },
        );
        self.published =
            Some(PublishedRecord { at: now, used_bytes, files, has_damaged_names, flushed, work_due_ms });
    }

    fn wait(&self, now: Mono) -> Result<(), Error> {
        let mut event_loop = self.pump.event_loop.borrow_mut();

        // What has come during the commit has woken nobody.
        let is_idle = self.pump.front.borrow().events.is_empty()
            && self.local_connections.iter().all(|local| local.calls.is_empty())
            && !event_loop.has_events();
        let due = self.leader.as_ref().map_or(self.tick_at, |leader| leader.due().min(self.tick_at));
        let timeout_ns = if is_idle { due.since(now) } else { 0 };
        event_loop.poll(Duration::from_nanos(timeout_ns))?;
        Ok(())
    }
}
