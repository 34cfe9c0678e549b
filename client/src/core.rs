//! The client as a whole: its interface, and the routing of events to its parts.

use crate::context::ClientContext;
use crate::control::{Activity, CallId, CallResult, ControlEvent, REJECTED_MS};
use crate::error::{AdminError, IoError, SubmitError};
use crate::hold::{Holds, is_volume_at_risk};
use crate::identity::Plane;
use crate::image::OpenImage;
use crate::io::Counters;
use crate::map::{Endpoint, Host, MapChange};
use crate::offload::{Channels, Message};
use crate::op::{AdminDone, AdminTicket, ImageHandle, ImageInfo, IoDone, Op, Ticket};
use crate::open::{OpenRequest, Openings};
use crate::options::{OpenMode, Options};
use crate::pin::{FencingToken, UserHistory};
use crate::reach::{LeaderNote, PROBE_TICK_MS, Reach};
use crate::scan::{ImageScan, ScanResult, ScanWindow};
use crate::stalls::{StallNote, Stalls};
use crate::subscriptions::{Subscriber, Subscription};
use crate::usage::ImageUsage;
use crate::watch::Watch;
use placement::Program;
use placement::connectivity::LinkFault;
use placement::stalls::Blocker;
use reactor::{CloseReason, ConnId, Env, Event, Frame, Mono, Service, Token, frames};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::access::Key;
use wire::control::{Change, MetaRequest};
use wire::{ClusterId, FrameKind, Header, HoldNumber, Layer, Revision, SessionId};

/// The client's only timer.
const TICK: Token = Token(0xc1 << 56);
/// The tick with operations in flight: half of the shortest timeout of `control`.
const TICK_BUSY_MS: u64 = 125;
/// The tick of an idle client.
const TICK_IDLE_MS: u64 = 500;

/// How long the cluster may refuse the key before operations fail, in milliseconds: time to put a new one in place.
const DENIED_IO_MS: u64 = 10_000;
/// The same for a rejection. A service ends before that, so that its users send their requests to the next one and see no error.
const REJECTED_IO_MS: u64 = 4_000;

/// Images of one cluster, served from within one core.
///
/// Drive it as a `reactor::Service`. Between events call `open`, `submit` and so on with the same
/// environment, and take results with `poll` and `poll_admin`. Nothing blocks. Results come in any order.
pub struct ClientCore {
    cx: ClientContext,
    openings: Openings,
    holds: Holds,
    stalls: Stalls,
    reach: Reach,
    watch: Option<Watch>,
    /// The caller's own metadata requests.
    meta_calls: BTreeMap<CallId, AdminTicket>,
    /// When the earliest timer is due.
    armed: Option<Mono>,
    /// The client held a volume at the last tick. Its lease is then too short for idle ticks.
    holds_volume: bool,
}

/// Setting up.
impl ClientCore {
    /// A client of the cluster that any of these control addresses belongs to.
    pub fn new(addrs: Vec<SocketAddr>, options: Options) -> Self {
        Self {
            cx: ClientContext::new(addrs, options),
            openings: Openings::default(),
            holds: Holds::new(),
            stalls: Stalls::default(),
            reach: Reach::default(),
            watch: None,
            meta_calls: BTreeMap::new(),
            armed: None,
            holds_volume: false,
        }
    }

    /// Has nodes told which program this is, for people who ask who has an image open. To be called before the start.
    pub fn set_program(&mut self, program: Program) {
        self.cx.control.set_program(program);
    }

    /// Tells this machine from others of its name. Fencing tokens then do not outlast a reboot.
    pub fn set_boot_id(&mut self, boot_id: Option<String>) {
        self.cx.boot_id = boot_id;
    }

    /// Has the audit trail record on whose behalf the following changes are made. It needs `set_program`.
    pub fn set_caller(&mut self, env: &mut dyn Env, caller: Option<std::net::IpAddr>) {
        self.cx.control.set_caller(env, caller);
    }

    /// Has the client prove the key that this gives, for a cluster that may not have named itself yet. It is asked for each new
    /// connection and twice a second; when the key has changed, the connections are replaced.
    pub fn set_key(&mut self, key_of: impl Fn(Option<ClusterId>) -> Option<Key> + 'static) {
        self.cx.identity.set_key_source(Box::new(key_of));
    }

    /// Has the client replace the addresses that it was created with by those that this gives, each time that it has tried all in
    /// vain. The source must not block.
    pub fn set_address_source(&mut self, source: impl Fn() -> Vec<SocketAddr> + 'static) {
        self.cx.control.set_address_source(Box::new(source));
    }

    /// Reads go to copies on this host; without it, to primaries. To be called before the start.
    pub fn set_host(&mut self, host: Host) {
        self.cx.map.set_host(host);
    }

    /// Images that are held by a process of which this is true, given its host and number, are taken over from it: it was this
    /// program, and has ended.
    pub fn set_former(&mut self, is_former: impl Fn(&str, u32) -> bool + 'static) {
        self.holds.set_former(Box::new(is_former));
    }

    /// Has this function take the log's lines about stalled requests, if the program has no `tracing` subscriber.
    pub fn set_fallback_log(&mut self, write_line: fn(&str)) {
        self.stalls.set_fallback_log(write_line);
    }

    /// Lets this client offload to others of the same cluster and key, and work for them. To be called once.
    #[doc(hidden)]
    pub fn set_channels(&mut self, channels: Box<dyn Channels>) {
        self.cx.io.set_channels(channels);
    }

    /// Gives each image a share of this client. `SubmitError::Busy` then concerns one handle only, and more than `OPS_MAX`
    /// operations may be accepted. To be called before an image is opened.
    pub fn enable_fair_sharing(&mut self) {
        self.cx.io.enable_fair_sharing();
    }

    /// Promises that nobody looks at a foreign buffer while a read into it is in flight, as a guest could. Large reads into such
    /// buffers from a node on this host are then verified once instead of twice.
    pub fn declare_private_buffers(&mut self) {
        self.cx.io.declare_private_buffers();
    }

    /// On images that are opened with `ReadWrite` from now on, a retry never undoes another client's write. A change that cannot
    /// safely be repeated, as after a power cut of the whole cluster, fails with `IoError::OutcomeUnknown`.
    pub fn enable_at_most_once(&mut self) {
        self.openings.enable_at_most_once();
    }

    /// For a service that passes images on to others, with whichever key: from now on it opens none of a suspended tenant, and a
    /// suspension fences the handles. Nodes refuse only restricted keys, since administrators have to make backups.
    pub fn obey_suspensions(&mut self) {
        self.openings.obey_suspensions();
    }

    /// Has the client read the label `detect-zeroes` of each image that it opens for writing from now on.
    pub fn enable_zero_detection(&mut self) {
        self.openings.enable_zero_detection();
    }
}

/// Images and their holds.
impl ClientCore {
    /// Starts opening an image by name, or a snapshot as `image@snapshot`; `AdminDone::Opened` follows.
    pub fn open(&mut self, env: &mut dyn Env, name: &str, mode: OpenMode) -> AdminTicket {
        self.reopen(env, name, mode, None)
    }

    /// The same for a user who may have had the image before. If it has passed to another host since, or its contents were
    /// replaced, what the user has cached is stale, and the result is `AdminError::Fenced`. If the name has gone to another image
    /// or snapshot, it is `AdminError::NotFound`.
    pub fn reopen(
        &mut self,
        env: &mut dyn Env,
        name: &str,
        mode: OpenMode,
        history: impl Into<UserHistory>,
    ) -> AdminTicket {
        self.start_opening(env, &OpenRequest { name, mode, history: history.into(), is_private: false })
    }

    /// As `reopen`, for a user that shares its hold with no other handle of this client.
    pub fn reopen_private(
        &mut self,
        env: &mut dyn Env,
        name: &str,
        mode: OpenMode,
        history: impl Into<UserHistory>,
    ) -> AdminTicket {
        self.start_opening(env, &OpenRequest { name, mode, history: history.into(), is_private: true })
    }

    fn start_opening(&mut self, env: &mut dyn Env, request: &OpenRequest) -> AdminTicket {
        let ticket = self.openings.start(env, &mut self.cx, request);
        self.settle(env);
        ticket
    }

    /// Takes no more operations for an image. Those in flight complete and are reported.
    pub fn close(&mut self, env: &mut dyn Env, image: ImageHandle) {
        self.cx.close_image(env, image);
        self.holds.follow_successors(env, &mut self.cx);
        self.settle(env);
    }

    /// Says that a handle's user may come back with its caches. Closing the handle then suspends the hold instead of freeing it, so
    /// that `reopen` also learns of writers that hold nothing. A successor's admission stays for it.
    pub fn expect_reopening(&mut self, handle: ImageHandle) {
        if let Some(image) = self.cx.io.images.by_handle_mut(handle) {
            self.holds.expect_reopening(image);
        }
    }

    /// Says that nobody has used a handle that is about to be closed. A migration's admission then stays as the handle has found it.
    #[doc(hidden)]
    pub fn spare_admission(&mut self, handle: ImageHandle) {
        if let Some(image) = self.cx.io.images.by_handle(handle) {
            self.holds.spare_admission(image.id);
        }
    }

    /// The user of a handle has gone. Its operations that wait end with an error. Those that a node has end with its answer.
    pub fn abandon(&mut self, env: &mut dyn Env, image: ImageHandle) {
        self.cx.io.abandon(image);
        self.settle(env);
    }

    fn image(&self, handle: ImageHandle) -> Option<&OpenImage> {
        self.cx.io.images.by_handle(handle)
    }

    /// Whether a handle has been closed, and its last operation has ended.
    pub fn is_closed(&self, image: ImageHandle) -> bool {
        self.image(image).is_none()
    }

    /// Size and state of an open image, following the cluster's changes.
    pub fn info(&self, image: ImageHandle) -> Option<ImageInfo> {
        self.image(image).filter(|image| !image.is_closing).map(OpenImage::info)
    }

    /// Which snapshot of its image a handle is for, if any.
    pub fn snapshot_of(&self, image: ImageHandle) -> Option<Layer> {
        self.image(image)?.snapshot
    }

    /// The generation in which an image was opened.
    #[doc(hidden)]
    pub fn generation_of(&self, handle: ImageHandle) -> Option<u64> {
        Some(self.image(handle)?.generation)
    }

    /// The fencing token of an image that has just been opened exclusively. The destination of a migration has yet to get its number.
    pub fn tenure_of(&self, handle: ImageHandle) -> Option<FencingToken> {
        self.fencing_token(handle).filter(|token| token.first_hold().is_some())
    }

    /// The same of an image or snapshot that has just been opened in any mode.
    pub fn fencing_token(&self, handle: ImageHandle) -> Option<FencingToken> {
        let image = self.image(handle)?;
        let first = image.fence.first_number();
        Some(FencingToken::new(self.cx.pin(image.id, image.snapshot, image.generation), first))
    }

    /// Under which number this client holds an image, as far as it knows; 0: not at all.
    pub fn hold_of(&self, image: ImageHandle) -> HoldNumber {
        self.image(image).map_or(HoldNumber(0), |image| image.fence.number())
    }

    /// Whether this client still holds an image, as far as it knows, and the image has been neither removed nor replaced.
    pub fn is_holder(&self, handle: ImageHandle) -> bool {
        self.image(handle).is_some_and(|image| image.fence.is_held() && !image.is_stale())
    }

    /// Until when this client surely holds a volume; `None` when it has lost it, or never held it.
    #[doc(hidden)]
    pub fn held_until(&self, handle: ImageHandle) -> Option<Mono> {
        let image = self.image(handle)?;
        (image.is_held_volume() && !image.is_stale()).then_some(image.held_until)
    }

    /// Exempts a handle from its image's I/O limits, for the provider's backups.
    #[doc(hidden)]
    pub fn ignore_limits(&mut self, handle: ImageHandle) {
        if let Some(image) = self.cx.io.images.by_handle_mut(handle) {
            image.throttle.lift();
        }
    }

    /// Lets a volume that is open for reading be written under its holder's number, until it has another holder. An import borrows the
    /// number of its claim in the same way.
    #[doc(hidden)]
    pub fn borrow_hold(&mut self, handle: ImageHandle, number: HoldNumber) {
        if let Some(image) = self.cx.io.images.by_handle_mut(handle)
            && (image.is_volume || image.mode == OpenMode::Import)
            && image.snapshot.is_none()
            && !image.fence.is_held()
            && number > image.fence.number()
        {
            if image.mode != OpenMode::Import {
                image.mode = OpenMode::ReadWrite;
            }
            image.fence.borrow_number(number);
            image.fence.update(self.cx.map.hold(image.id).map(|(hold, _)| hold), image.mode);
        }
    }

    /// Whether images that this client held are being given back.
    pub fn gives_back(&self) -> bool {
        self.holds.is_releasing()
    }
}

/// Operations.
impl ClientCore {
    /// Accepts an operation and sends what can be sent; an `IoDone` with this ticket follows. `user` comes
    /// back in it. On refusal nothing has happened and the operation comes back.
    pub fn submit(
        &mut self,
        env: &mut dyn Env,
        image: ImageHandle,
        op: Op,
        user: u64,
    ) -> Result<Ticket, (SubmitError, Op)> {
        let ticket = self.cx.io.submit(env.now(), image, op, user)?;
        self.settle(env);
        Ok(ticket)
    }

    /// Starts a scan, by way of any open image. An `IoDone` follows; whatever it says, `findings` is to be called then.
    pub fn survey(
        &mut self,
        env: &mut dyn Env,
        image: ImageHandle,
        scan: ImageScan,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        let ticket = self.cx.io.submit_scan(env.now(), image, scan, None, user)?;
        self.settle(env);
        Ok(ticket)
    }

    /// As `survey`, for one window of a list of blocks. It never fails with `IoError::TooManyFindings`.
    pub fn survey_window(
        &mut self,
        env: &mut dyn Env,
        image: ImageHandle,
        scan: ImageScan,
        window: ScanWindow,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        let ticket = self.cx.io.submit_scan(env.now(), image, scan, Some(window), user)?;
        self.settle(env);
        Ok(ticket)
    }

    /// Takes the answer of a scan that has ended.
    pub fn findings(&mut self, done: &IoDone) -> Result<ScanResult, IoError> {
        let found = self.cx.io.take_scan_result(done.ticket);
        done.result.and(found.ok_or(IoError::Invalid))
    }

    /// The next completed operation.
    pub fn poll(&mut self) -> Option<IoDone> {
        self.cx.io.poll()
    }

    /// Whether `poll` has something.
    pub fn has_done(&self) -> bool {
        self.cx.io.has_done()
    }

    /// Whether any operation is in flight.
    pub fn is_busy(&self) -> bool {
        self.cx.io.is_busy()
    }

    /// Wakes the threads for which this client has something. To be called after a batch of submissions.
    #[doc(hidden)]
    pub fn notify_threads(&mut self) {
        self.cx.io.notify_threads();
    }

    /// What is done with the images that are open.
    pub fn usages(&self) -> Vec<ImageUsage> {
        self.cx.io.usages(&self.cx.map)
    }

    /// Numbers since the start.
    pub fn counters(&self) -> Counters {
        self.cx.io.counters()
    }

    /// Adds requests to the reports, if they have waited for long enough. The caller repeats that about once a second while they wait.
    pub fn note_stall(&mut self, now: Mono, note: StallNote) {
        self.stalls.add_note(now, note);
    }

    /// Has a leader probed if calls wait for it, and reported if it is missed. A gateway calls this a few times a second.
    pub fn note_leader(&mut self, env: &mut dyn Env, note: LeaderNote) {
        self.reach.note_leader(note);
        self.arm_timer(env);
    }

    /// Stops logging which node gives this client the map. A process with many clients leaves that to one of them.
    pub fn mute_connection_log(&mut self) {
        self.cx.control.mute_log();
    }

    /// Has a few nodes probed although no request waits. The client must follow the nodes' records.
    pub fn set_checks_isolation(&mut self, is_wanted: bool) {
        self.reach.checks_isolation = is_wanted;
    }

    /// What is wrong with this host's links to most nodes, as far as they are probed.
    pub fn isolation(&self) -> Option<LinkFault> {
        self.reach.isolation()
    }

    /// `note_stall` for changes that have failed for lack of space, and that the caller keeps trying.
    pub fn note_space_wait(&mut self, image: ImageHandle, count: u32, waited_ms: u64) {
        let Some(info) = self.info(image) else { return };
        let blocker = Blocker::Space { pool: info.pool };
        self.note_stall(
            self.cx.io.now(),
            StallNote { image: info.id, name: None, blocker, count, waited_ms },
        );
    }
}

/// The cluster and its metadata.
impl ClientCore {
    /// Starts a metadata request; `AdminDone::Meta` follows. Reads are repeated across failures; a
    /// transaction is sent again only while it is certain that it was not applied.
    pub fn meta(&mut self, env: &mut dyn Env, request: MetaRequest) -> AdminTicket {
        let ticket = self.cx.next_ticket();
        match self.cx.call(env, request) {
            Ok(call) => {
                self.meta_calls.insert(call, ticket);
            }
            Err(error) => self.cx.report(AdminDone::Meta { ticket, result: Err(error) }),
        }
        self.settle(env);
        ticket
    }

    /// Watches all keys with these prefixes, in place of those watched before; `AdminDone::Watch` follows
    /// again and again.
    pub fn watch(&mut self, env: &mut dyn Env, prefixes: Vec<String>) -> AdminTicket {
        let ticket = self.cx.next_ticket();
        self.cx.subscriptions.insert(Subscriber::Watch, Subscription::to_prefixes(prefixes.clone()));
        self.watch = (!prefixes.is_empty()).then(|| Watch::new(ticket, prefixes));

        self.cx.control.renew_subscription();
        self.cx.publish_subscriptions(env);
        self.settle(env);
        ticket
    }

    /// The next result of `open` or `meta`, or news of the watch.
    pub fn poll_admin(&mut self) -> Option<AdminDone> {
        self.cx.poll_admin()
    }

    /// Its session, whose number is also that of its lease.
    #[doc(hidden)]
    pub fn session(&self) -> SessionId {
        self.cx.identity.session()
    }

    /// The cluster, once a node has answered.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cx.identity.cluster()
    }

    /// The node that serves the map and metadata requests at present.
    pub fn connected_to(&self) -> Option<SocketAddr> {
        self.cx.control.connected_to()
    }

    /// The refusal, while the nodes belong to another metadata group or cluster than this client, as after `meta rebuild`. All requests
    /// fail then, and only a new client can use those nodes.
    pub fn rejection(&self) -> Option<&AdminError> {
        self.cx.control.rejection(self.cx.io.now(), REJECTED_MS)
    }

    /// Whether this client has continued with the successor of its first metadata group, because it had read nothing of that.
    pub fn has_joined_successor(&self) -> bool {
        self.cx.identity.is_rebound()
    }

    /// Whether the key is less than an administrator's, once a node has answered.
    pub fn is_restricted(&self) -> bool {
        self.cx.control.is_restricted()
    }
}

/// Events.
impl ClientCore {
    /// Ends every call and every turn: sends what may be sent, passes on what the data path asks for, and arms the timer.
    fn settle(&mut self, env: &mut dyn Env) {
        let cx = &mut self.cx;
        self.holds.follow_data_path(env, cx);
        cx.io.send_ready(env, &cx.map);
        cx.follow_data_path(env);
        while let Some(handle) = cx.io.poll_succession() {
            self.holds.start_succession(env, cx, handle);
        }
        self.arm_timer(env);
    }

    #[inline]
    fn needs_fast_ticks(&self) -> bool {
        self.cx.io.is_busy() || !self.openings.is_empty() || self.holds_volume
    }

    #[inline]
    fn arm_timer(&mut self, env: &mut dyn Env) {
        let usual_ms = if self.needs_fast_ticks() { TICK_BUSY_MS } else { TICK_IDLE_MS };
        let next_tick = env.now().plus_ms(if self.reach.is_probing() { PROBE_TICK_MS } else { usual_ms });
        let at = [self.cx.io.wake_at(), self.cx.control.wake_at()]
            .into_iter()
            .flatten()
            .fold(next_tick, Mono::min);
        if self.armed.is_none_or(|armed| at < armed) {
            self.armed = Some(at);
            env.set_timer(at, TICK);
        }
    }

    fn on_timer(&mut self, env: &mut dyn Env) {
        let now = env.now();
        // Timers cannot be cancelled: one that was armed before an earlier one still comes.
        let Some(due) = self.armed.take_if(|due| *due <= now) else { return };
        let is_late = reactor::was_paused(due, now);

        self.update_key(env);
        if self.cx.control.rejection(now, REJECTED_IO_MS).is_some() {
            self.cx.io.abort_all(env, IoError::REJECTED);
        }

        // Waits are sampled first, since the tick takes parts from where they wait.
        if self.reach.tick(env, &mut self.cx) {
            self.stalls.set_misses(self.reach.report());
        }
        self.stalls.tick(env, &self.cx);
        self.cx.io.tick(env, is_late);
        self.holds_volume = self.cx.io.images.holds_volume();

        let io = &self.cx.io;
        let has_calls = !self.meta_calls.is_empty() || self.openings.has_calls() || self.holds.has_calls();
        let activity = Activity {
            is_busy: self.needs_fast_ticks() || has_calls,
            is_waiting: io.has_slow_op(now)
                || !self.openings.is_empty()
                || is_volume_at_risk(&io.images, now),
            is_late,
        };
        for event in self.cx.control.tick(env, activity) {
            self.on_control_event(env, event);
        }

        self.openings.expire(env, &mut self.cx, now);
        self.holds.tick(env, &mut self.cx, now);
    }

    /// Replaces the connections when the key has changed, and fails all operations when it is refused for good.
    fn update_key(&mut self, env: &mut dyn Env) {
        let ClientContext { identity, control, io, .. } = &mut self.cx;
        identity.reload_key_if_due(env.now());
        control.close_outdated(env, identity.key());
        io.peers.close_outdated(env, identity.key());

        if io.is_busy() && !io.peers.is_any_connected() && control.is_denied_for(env.now(), DENIED_IO_MS) {
            io.abort_all(env, IoError::DENIED);
        }
    }

    fn on_control_event(&mut self, env: &mut dyn Env, event: ControlEvent) {
        let ClientContext { map, io, .. } = &mut self.cx;
        let mut peer_of = |endpoint: Endpoint| io.peers.intern(endpoint.addr, endpoint.node);
        match event {
            ControlEvent::Snapshot { revision, prefixes, items } => {
                let changed = map.replace(&items, &mut peer_of);
                let watch = self.watch.as_mut().filter(|watch| watch.is_within(&prefixes));
                let watched = watch.and_then(|watch| watch.apply_snapshot(&items));
                self.on_map_change(env, revision, changed, watched);
            }
            ControlEvent::Difference { revision, changes } => {
                let changed = map.extend(&changes, &mut peer_of);
                let watched = self.watch.as_mut().and_then(|watch| watch.apply_changes(&changes));
                self.on_map_change(env, revision, changed, watched);
            }
            ControlEvent::Changes { revision, changes } => {
                let changed = map.apply(&changes, &mut peer_of);
                let watched = self.watch.as_mut().and_then(|watch| watch.apply_changes(&changes));
                self.on_map_change(env, revision, changed, watched);
            }
            ControlEvent::Meta { ticket, result } => self.on_call_result(env, ticket, result),
        }
    }

    fn on_map_change(
        &mut self,
        env: &mut dyn Env,
        revision: Revision,
        changed: MapChange,
        watched: Option<Vec<Change>>,
    ) {
        let cx = &mut self.cx;
        if changed.nodes {
            cx.control.learn(cx.map.control_addrs());
        }
        cx.io.on_map_change(env, &cx.map, changed);
        self.holds.follow_map(env, cx);

        if let Some(changes) = watched
            && let Some(watch) = &self.watch
        {
            cx.report(AdminDone::Watch { ticket: watch.ticket, revision, changes });
        }
        self.openings.follow_map(env, cx, &mut self.holds);
        if changed.images {
            self.holds.follow_successors(env, cx);
        }
    }

    fn on_call_result(&mut self, env: &mut dyn Env, call: CallId, result: CallResult) {
        if let Some(ticket) = self.meta_calls.remove(&call) {
            return self.cx.report(AdminDone::Meta { ticket, result });
        }
        self.openings.on_reply(env, &mut self.cx, &mut self.holds, call, &result);
        self.holds.on_reply(env, &mut self.cx, call, &result);
    }

    fn on_frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let ClientContext { identity, control, map, io, .. } = &mut self.cx;
        match frame.header.kind {
            FrameKind::ReadReply
            | FrameKind::WriteReply
            | FrameKind::ZeroReply
            | FrameKind::DeleteReply
            | FrameKind::ListReply => {
                io.on_reply(env, map, conn, frame);
            }
            FrameKind::Control if control.owns(conn) => {
                if let Some(event) = control.on_message(env, frame) {
                    self.on_control_event(env, event);
                }
            }
            FrameKind::Hello | FrameKind::ProofReply if control.owns(conn) => {
                control.on_hello(env, frame, identity)
            }
            FrameKind::Hello | FrameKind::ProofReply => {
                io.on_hello(env, conn, &identity.on(Plane::Data), frame)
            }
            FrameKind::Ping => {
                // The pong is refused when the queue is full: then the frames in it are sign of life enough.
                let _ = env.send(conn, frames::bare(Header::new(FrameKind::Pong, frame.header.request)));
            }
            FrameKind::Pong if control.owns(conn) => control.on_pong(env.now()),
            FrameKind::Pong => {
                if let Some((_, peer)) = io.peers.by_conn(conn) {
                    peer.on_answer(env.now());
                }
            }
            // A peer can send any frame, and the rest is not for clients.
            _ => {}
        }
    }

    fn on_connected(&mut self, env: &mut dyn Env, conn: ConnId) {
        if let Some(endpoint) = self.cx.io.endpoint_of(conn) {
            self.reach.baselines.on_connected(env, conn, endpoint.addr.ip());
        }

        let ClientContext { identity, control, io, .. } = &mut self.cx;
        if control.owns(conn) {
            control.on_connected(env, identity);
        } else if let Some((_, peer)) = io.peers.by_conn(conn) {
            identity.greet(env, &mut peer.link, Plane::Data);
        }
    }

    fn on_closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        if self.cx.control.owns(conn) {
            for event in self.cx.control.on_closed(env, reason) {
                self.on_control_event(env, event);
            }
        } else {
            self.cx.io.on_closed(env, &self.cx.map, conn, reason);
        }
    }

    fn receive_from_threads(&mut self, env: &mut dyn Env) {
        let cx = &mut self.cx;
        while let Some(message) = cx.io.receive_from_threads() {
            match message {
                Message::Job(owner, job, buf) => {
                    let now = env.now();
                    let proxy = cx.ensure_proxy(now, owner, &job);
                    cx.io.on_job(now, owner, proxy, &job, buf);
                }
                Message::Closed(owner) => cx.io.abort_jobs(env, owner),
                Message::Outcome(outcome) => cx.io.on_outcome(env, outcome),
            }
        }
    }
}

impl Service for ClientCore {
    fn start(&mut self, env: &mut dyn Env) {
        self.cx.identity.draw_session(env);
        self.cx.io.start(self.session());
        self.holds.start(self.session());
        self.cx.control.start(env);
        self.settle(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        self.cx.io.set_now(env.now());
        if self.cx.control.intercept(env, &event, &mut self.cx.identity) {
            return;
        }
        if self.reach.is_probing() && self.reach.intercept(env, &event, &self.cx) {
            return;
        }

        match event {
            Event::Frame { conn, frame } => self.on_frame(env, conn, &frame),
            Event::Timer { token: TICK } => self.on_timer(env),
            Event::Connected { conn } => self.on_connected(env, conn),
            Event::Closed { conn, reason } => self.on_closed(env, conn, reason),
            Event::Mesh { .. } => self.receive_from_threads(env),
            // These belong to a service that hosts the client.
            Event::Timer { .. } | Event::DiskDone { .. } | Event::Accepted { .. } | Event::Bytes { .. } => {}
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.settle(env);
        self.notify_threads();
    }

    fn awaits_reply(&self) -> bool {
        self.cx.io.is_busy()
    }
}
