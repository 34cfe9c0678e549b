//! The client as a whole: one state machine that serves several images of one cluster.

use crate::control::{Control, ControlEvent};
use crate::error::{AdminError, SubmitError};
use crate::hold::{FencingToken, Taking};
use crate::io::{Counters, Io};
use crate::map::ClusterMap;
use crate::me::ClientIdentity;
use crate::near::Host;
use crate::op::{AdminDone, AdminTicket, ImageHandle, ImageInfo, IoDone, Op, Ticket};
use crate::open::Opening;
use crate::options::{OpenMode, Options};
use crate::scan::{ImageScan, ScanResult, ScanWindow};
use crate::stalls::Stalls;
use crate::usage::ImageUsage;
use crate::watch::Watch;
use placement::Program;
use reactor::{CloseReason, ConnId, Env, Event, Frame, Mono, Service, Token, frames};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use wire::access::{Key, SessionClaim};
use wire::control::{MetaReply, MetaRequest};
use wire::{ClusterId, FrameKind, Header, HoldNumber, ImageId, Layer, SessionId, Status};

/// The only timer: the client shares its core with nobody.
const TICK: Token = Token(0xc1 << 56);
/// Housekeeping with operations in flight: half of the shortest patience (`control`).
const TICK_BUSY_MS: u64 = 125;
/// Housekeeping without: an idle client wakes twice a second.
const TICK_IDLE_MS: u64 = 500;
/// A timer so much behind its time means that nobody polled this client meanwhile.
const LATE_MS: u64 = 200;

/// How long the cluster may refuse the key before operations fail, in milliseconds: time to put a new one in place.
const DENIED_IO_MS: u64 = 10_000;

/// Who asked for a metadata request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Requester {
    /// The caller.
    Caller(AdminTicket),
    /// An image being opened.
    Opening(AdminTicket),
    /// The labels of an image that was opened.
    Labels(ImageHandle),
    /// An image being taken.
    Taking(AdminTicket),
    /// The lease of whoever holds images, asked for at this time.
    Lease(Mono),
    /// Whether a volume is still held, after a renewal that was asked for at this time.
    Holding(ImageId, Mono),
    /// An image that is being given back.
    Returning(ImageId),
    /// Who holds an image that this client may have left held.
    StrayHold(ImageId),
    /// The answer changes nothing.
    Nobody,
}

/// See `ClientCore::set_former`.
type IsFormer = Box<dyn Fn(&str, u32) -> bool>;

/// Images of one cluster, served from within one core.
///
/// Drive it as a `reactor::Service`. Between events call `open`, `submit` and so on with the same
/// environment, and take results with `poll` and `poll_admin`. Nothing blocks. Results come in any order.
pub struct ClientCore {
    pub(crate) options: Options,
    me: ClientIdentity,
    pub(crate) control: Control,
    pub(crate) map: ClusterMap,
    pub(crate) io: Io,
    pub(crate) openings: Vec<Opening>,
    pub(crate) takings: Vec<Taking>,
    /// See `tenants`.
    pub(crate) stray_holds: BTreeSet<ImageId>,
    pub(crate) is_former: IsFormer,
    /// See `zeroes`.
    pub(crate) may_detect_zeroes: bool,
    /// When the lease of whoever holds images is renewed.
    pub(crate) lease_due: Mono,
    /// Subscriptions of open images, each with the image that this client counts as a user of.
    pub(crate) open_keys: BTreeMap<ImageHandle, (Option<placement::Handle>, Vec<String>)>,
    pub(crate) watch: Option<Watch>,
    pub(crate) requesters: BTreeMap<u64, Requester>,
    pub(crate) admin_done: VecDeque<AdminDone>,
    pub(crate) next_admin: u64,
    pub(crate) stalls: Stalls,
    armed: Option<Mono>,
    /// It held a volume at the last tick.
    leads: bool,
}

impl ClientCore {
    /// A client of the cluster that any of these control addresses belongs to.
    pub fn new(addrs: Vec<SocketAddr>, options: Options) -> Self {
        Self {
            options,
            me: ClientIdentity::new(),
            control: Control::new(addrs),
            map: ClusterMap::default(),
            io: Io::new(options),
            openings: Vec::new(),
            takings: Vec::new(),
            stray_holds: BTreeSet::new(),
            is_former: Box::new(|_, _| false),
            may_detect_zeroes: false,
            lease_due: Mono(0),
            open_keys: BTreeMap::new(),
            watch: None,
            requesters: BTreeMap::new(),
            admin_done: VecDeque::new(),
            next_admin: 1,
            stalls: Stalls::default(),
            armed: None,
            leads: false,
        }
    }

    /// Has nodes told which program this is, for people who ask who has an image open. To be called before the start.
    pub fn set_program(&mut self, program: Program) {
        self.control.set_program(program);
    }

    /// Has the audit trail record on whose behalf the following changes are made. It needs `set_program`.
    pub fn set_caller(&mut self, env: &mut dyn Env, caller: Option<std::net::IpAddr>) {
        self.control.set_caller(env, caller);
    }

    /// Has the client prove the key that this gives, for a cluster that may not have named itself yet. It is asked for each new
    /// connection and twice a second; when the key has changed, the connections are replaced.
    pub fn set_key(&mut self, key_of: impl Fn(Option<ClusterId>) -> Option<Key> + 'static) {
        self.me.key_of = Box::new(key_of);
    }

    /// Has the client replace the addresses that it was created with by those that this gives, each time that it has tried all in
    /// vain. The source must not block.
    pub fn set_address_source(&mut self, source: impl Fn() -> Vec<SocketAddr> + 'static) {
        self.control.address_source = Some(Box::new(source));
    }

    /// Whether the key is less than an administrator's, once a node has answered.
    pub fn is_restricted(&self) -> bool {
        self.control.is_restricted
    }

    /// Reads go to copies on this host; without it, to primaries. To be called before the start.
    pub fn set_host(&mut self, host: Host) {
        self.map.host = Some(host);
    }

    /// Images that are held by a process of which this is true, given its host and number, are taken over from it: it was this
    /// program, and has ended.
    pub fn set_former(&mut self, is_former: impl Fn(&str, u32) -> bool + 'static) {
        self.is_former = Box::new(is_former);
    }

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
        token: Option<FencingToken>,
    ) -> AdminTicket {
        let ticket = self.start_opening(env, name, mode, token);
        self.settle(env);
        ticket
    }

    /// Takes no more operations for an image. Those in flight complete and are reported.
    pub fn close(&mut self, env: &mut dyn Env, image: ImageHandle) {
        self.forget_image(env, image);
        self.settle(env);
    }

    pub(crate) fn forget_image(&mut self, env: &mut dyn Env, image: ImageHandle) {
        self.io.close(image);
        self.drop_keys(env);
    }

    /// Images that are closed are followed until their last operation has ended.
    fn drop_keys(&mut self, env: &mut dyn Env) {
        if std::mem::take(&mut self.io.keys_changed) {
            self.open_keys.retain(|image, _| self.io.is_there(*image));
            self.want_keys(env);
        }
    }

    /// Its session, whose number is also that of its lease.
    #[doc(hidden)]
    pub fn session(&self) -> SessionId {
        self.me.identity.session
    }

    /// Size and state of an open image, following the cluster's changes.
    pub fn info(&self, image: ImageHandle) -> Option<ImageInfo> {
        self.io.info(image)
    }

    /// Accepts an operation and sends what can be sent; an `IoDone` with this ticket follows. `user` comes
    /// back in it. On refusal nothing has happened and the operation comes back.
    pub fn submit(
        &mut self,
        env: &mut dyn Env,
        image: ImageHandle,
        op: Op,
        user: u64,
    ) -> Result<Ticket, (SubmitError, Op)> {
        let ticket = self.io.submit(env.now(), image, op, user)?;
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
        let ticket = self.io.scan(env.now(), image, scan, None, user)?;
        self.settle(env);
        Ok(ticket)
    }

    /// As `survey`, for one window of a list of blocks. It never fails with `IoError::TOO_MANY_FINDINGS`.
    pub fn survey_window(
        &mut self,
        env: &mut dyn Env,
        image: ImageHandle,
        scan: ImageScan,
        window: ScanWindow,
        user: u64,
    ) -> Result<Ticket, SubmitError> {
        let ticket = self.io.scan(env.now(), image, scan, Some(window), user)?;
        self.settle(env);
        Ok(ticket)
    }

    /// Takes the answer of a scan that has ended.
    pub fn findings(&mut self, done: &IoDone) -> Result<ScanResult, crate::IoError> {
        let scan = self.io.scans.remove(&done.ticket);
        done.result.and(scan.map(|scan| scan.result).ok_or(crate::IoError::Invalid))
    }

    /// Which snapshot of its image a handle is for, if any.
    pub fn snapshot_of(&self, image: ImageHandle) -> Option<Layer> {
        self.io.images.get(self.io.images.index_of(image.0)?)?.snapshot
    }

    /// The next completed operation.
    pub fn poll(&mut self) -> Option<IoDone> {
        self.io.poll()
    }

    /// Whether `poll` has something.
    pub fn has_done(&self) -> bool {
        self.io.has_done()
    }

    /// Starts a metadata request; `AdminDone::Meta` follows. Reads are repeated across failures; a
    /// transaction is sent again only while it is certain that it was not applied.
    pub fn meta(&mut self, env: &mut dyn Env, request: MetaRequest) -> AdminTicket {
        let ticket = self.admin_ticket();
        match self.control.call(env, request, self.options.admin_timeout_ms) {
            Ok(call) => {
                self.requesters.insert(call, Requester::Caller(ticket));
            }
            Err(error) => self.admin_done.push_back(AdminDone::Meta { ticket, result: Err(error) }),
        }
        self.settle(env);
        ticket
    }

    /// Watches all keys with these prefixes, in place of those watched before; `AdminDone::Watch` follows
    /// again and again.
    pub fn watch(&mut self, env: &mut dyn Env, prefixes: Vec<String>) -> AdminTicket {
        let ticket = self.admin_ticket();
        self.watch = (!prefixes.is_empty()).then(|| Watch::new(ticket, prefixes));
        self.control.renew(env);
        self.want_keys(env);
        self.settle(env);
        ticket
    }

    /// The next result of `open` or `meta`, or news of the watch.
    pub fn poll_admin(&mut self) -> Option<AdminDone> {
        self.admin_done.pop_front()
    }

    /// Whether any operation is in flight.
    pub fn is_busy(&self) -> bool {
        self.io.is_busy()
    }

    /// Under which number this client holds an image, as far as it knows; 0: not at all.
    pub fn hold_of(&self, image: ImageHandle) -> HoldNumber {
        self.io.hold_of(image)
    }

    /// Whether images that this client held are being given back.
    pub fn gives_back(&self) -> bool {
        self.requesters.values().any(|requester| matches!(requester, Requester::Returning(_)))
    }

    /// The cluster, once a node has answered.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.me.identity.cluster
    }

    /// The node that serves the map and metadata requests at present.
    pub fn connected_to(&self) -> Option<SocketAddr> {
        self.control.connected_to()
    }

    /// What is done with the images that are open.
    pub fn usages(&self) -> Vec<ImageUsage> {
        self.io.usages(&self.map)
    }

    /// Numbers since the start.
    pub fn counters(&self) -> Counters {
        self.io.counters
    }

    pub(crate) fn admin_ticket(&mut self) -> AdminTicket {
        let ticket = AdminTicket(self.next_admin);
        self.next_admin += 1;
        ticket
    }

    /// Sends what may be sent, and sees to it that time is looked after.
    pub(crate) fn settle(&mut self, env: &mut dyn Env) {
        self.told(env);
        self.give_back(env);
        self.io.pump(env, &self.map);
        self.drop_keys(env);
        self.start_successions(env);
        let busy = self.io.is_busy() || !self.openings.is_empty() || self.leads;
        let by = env.now().plus_ms(if busy { TICK_BUSY_MS } else { TICK_IDLE_MS });
        let by = [self.io.wake_at, self.control.wake_at()].into_iter().flatten().fold(by, Mono::min);
        self.arm(env, by);
    }

    fn arm(&mut self, env: &mut dyn Env, at: Mono) {
        if self.armed.is_none_or(|armed| at < armed) {
            self.armed = Some(at);
            env.set_timer(at, TICK);
        }
    }

    fn timer(&mut self, env: &mut dyn Env) {
        let now = env.now();
        // Timers cannot be cancelled: one that was armed before an earlier one still comes.
        let Some(due) = self.armed.filter(|due| *due <= now) else { return };
        self.armed = None;
        let late = now.since(due) > LATE_MS * 1_000_000;
        self.follow_key(env);
        // Before the tick, which takes parts from where they wait.
        self.report_stalls(env);
        self.io.tick(env, late);
        self.leads = self.io.holds_volume();
        let busy =
            self.io.is_busy() || !self.openings.is_empty() || !self.requesters.is_empty() || self.leads;
        let waiting = self.io.waits_long(now) || !self.openings.is_empty() || self.io.doubts_a_hold(now);
        let news = self.control.tick(env, busy, waiting, late);
        for item in news {
            self.news(env, item);
        }
        self.expire_openings(env, now);
        self.keep_holds(env, now);
    }

    fn follow_key(&mut self, env: &mut dyn Env) {
        self.me.look_at_key(env.now());
        let key = self.me.identity.key;
        self.control.call_with(env, key);
        let mut is_let_in = false;
        for (_, peer) in self.io.peers.iter_mut() {
            if peer.link.outdated(key).is_some() {
                peer.link.close(env);
            }
            is_let_in |= peer.link.ready().is_some();
        }
        if !is_let_in && self.io.is_busy() && self.control.is_denied_for(env.now(), DENIED_IO_MS) {
            let all: Vec<u32> = self.io.ops.iter().map(|(index, _)| index).collect();
            self.io.cancel_ops(env, &all, crate::IoError::DENIED, true);
        }
    }

    fn news(&mut self, env: &mut dyn Env, news: ControlEvent) {
        match news {
            ControlEvent::Snapshot { revision, prefixes, items } => {
                let touched = self.map.replace(&items);
                self.after_map(env, touched);
                let watch = self.watch.as_mut().filter(|watch| watch.is_within(&prefixes));
                let changes = watch.and_then(|watch| watch.snapshot(revision, &items));
                self.report_watch(revision, changes);
                self.finish_openings(env);
            }
            ControlEvent::Changes { revision, changes } => {
                let touched = self.map.apply(&changes);
                self.after_map(env, touched);
                let changes = self.watch.as_mut().and_then(|watch| watch.changes(revision, &changes));
                self.report_watch(revision, changes);
                self.finish_openings(env);
            }
            ControlEvent::Meta { ticket, result } => match self.requesters.remove(&ticket) {
                Some(Requester::Caller(ticket)) => {
                    self.admin_done.push_back(AdminDone::Meta { ticket, result })
                }
                Some(Requester::Opening(opening)) => self.opening_answered(env, opening, result),
                Some(Requester::Taking(opening)) => self.taking_answered(env, opening, result),
                Some(Requester::Labels(handle)) => {
                    if let Ok(reply) = result {
                        self.labels_answered(handle, &reply);
                    }
                }
                Some(Requester::Returning(image)) => {
                    if result.is_err() {
                        self.suspect_stray_hold(image);
                    }
                    self.returned(env, image);
                }
                Some(Requester::StrayHold(image)) => {
                    if let Ok(reply) = result {
                        self.give_back_stray_hold(env, image, &reply);
                    }
                }
                Some(Requester::Lease(asked)) if result.is_ok() => {
                    self.lease_kept(env);
                    self.ask_for_stray_holds(env);
                    self.prolong_volumes(env, asked);
                }
                Some(Requester::Holding(image, asked)) if matches!(result, Ok(MetaReply::Applied { .. })) => {
                    self.io.holds_since(image, asked);
                }
                Some(Requester::Lease(_) | Requester::Holding(..) | Requester::Nobody) | None => {}
            },
        }
    }

    fn report_watch(&mut self, revision: wire::Revision, changes: Option<Vec<wire::control::Change>>) {
        if let (Some(changes), Some(watch)) = (changes, &self.watch) {
            self.admin_done.push_back(AdminDone::Watch { ticket: watch.ticket, revision, changes });
        }
    }

    fn after_map(&mut self, env: &mut dyn Env, touched: crate::map::Touched) {
        self.map.resolve(touched, &mut self.io.peers);
        if touched.nodes {
            self.control.learn(self.map.control_addrs());
        }
        if touched.images {
            self.io.images_changed(env, &self.map);
        }
        self.io.map_changed(env, &self.map, touched.nodes);
        self.look_at_takings(env);
    }

    fn frame(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        match frame.header.kind {
            FrameKind::ReadReply
            | FrameKind::WriteReply
            | FrameKind::ZeroReply
            | FrameKind::DeleteReply
            | FrameKind::ListReply => {
                self.io.reply(env, &self.map, conn, frame);
            }
            FrameKind::Control if self.control.link.conn() == Some(conn) => {
                if let Some(news) = self.control.message(env, frame) {
                    self.news(env, news);
                }
            }
            FrameKind::Hello | FrameKind::ProofReply if self.control.link.conn() == Some(conn) => {
                self.control.hello(env, frame, &mut self.me);
            }
            FrameKind::Hello | FrameKind::ProofReply => {
                self.io.peer_hello(env, conn, &self.me.identity, frame)
            }
            FrameKind::Ping => {
                // Refused when the queue is full: then the frames in it are sign of life enough.
                let _ = env.send(conn, frames::bare(Header::new(FrameKind::Pong, frame.header.request)));
            }
            FrameKind::Pong if self.control.link.conn() == Some(conn) => self.control.link.heard(env.now()),
            FrameKind::Pong => {
                if let Some((_, peer)) = self.io.peers.by_conn(conn) {
                    peer.link.heard(env.now());
                }
            }
            _ => {}
        }
    }

    fn closed(&mut self, env: &mut dyn Env, conn: ConnId, reason: CloseReason) {
        if self.control.link.conn() == Some(conn) {
            for news in self.control.closed(env, reason) {
                self.news(env, news);
            }
        } else {
            self.io.peer_closed(env, &self.map, conn, reason);
        }
    }

    /// Why the cluster cannot be reached, for the caller of `open` and the like.
    pub(crate) fn no_answer(&self) -> AdminError {
        if self.control.is_up() {
            AdminError::NoAnswer { last: Status::Unknown }
        } else {
            self.control.unreachable()
        }
    }
}

impl Service for ClientCore {
    fn start(&mut self, env: &mut dyn Env) {
        self.me.identity.claim = SessionClaim(env.random());
        let session = self.me.identity.claim.session();
        (self.me.identity.session, self.io.session) = (session, session);
        (self.io.last_origin, self.io.last_failed) = (session.0, session.0);
        self.control.start(env);
        self.settle(env);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        self.io.now = env.now();
        if self.control.id_check_event(env, &event, &mut self.me) {
            return;
        }
        match event {
            Event::Frame { conn, frame } => self.frame(env, conn, &frame),
            Event::Timer { token: TICK } => self.timer(env),
            Event::Connected { conn } if self.control.link.conn() == Some(conn) => {
                self.me.greet(env, &mut self.control.link, true);
            }
            Event::Connected { conn } => {
                if let Some((_, peer)) = self.io.peers.by_conn(conn) {
                    self.me.greet(env, &mut peer.link, false);
                }
            }
            Event::Closed { conn, reason } => self.closed(env, conn, reason),
            Event::Mesh { .. } => self.receive_from_threads(env),
            Event::Timer { .. } | Event::DiskDone { .. } | Event::Accepted { .. } | Event::Bytes { .. } => {}
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.settle(env);
        self.notify_threads();
    }

    fn awaits_reply(&self) -> bool {
        self.io.is_busy()
    }
}
