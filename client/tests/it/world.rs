//! A client, its environment and a cluster in one thread. Nothing happens by itself: `step` makes one thing
//! happen, drawn from the seed; time moves only when nothing else can.

use crate::cluster::{FakeCluster, Packet};
use client::{
    AdminDone, AdminTicket, ClientCore, ImageHandle, IoDone, Op, OpenMode, Options, SubmitError, Ticket,
};
use reactor::*;
use sim_env::scripted::{Backlog, Call, ScriptedEnv};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// More calls than the client makes between two steps, so that recording them allocates nothing.
const CALLS_MAX: usize = 1024;

pub fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// One connection, both ends.
pub struct Pipe {
    pub to: SocketAddr,
    /// Sent by the client and not handled by the cluster.
    inbox: Vec<Vec<u8>>,
    /// Answers on their way to the client.
    outbox: VecDeque<Vec<u8>>,
    /// The client still has it.
    open: bool,
    /// The connection's first event is still to come.
    fresh: bool,
    /// To be told to the client.
    closing: Option<CloseReason>,
    expected: BTreeMap<u64, IoBuf>,
}

pub struct World {
    pub client: ClientCore,
    /// Its calls take effect in `take_calls`, with which every change of the world begins.
    pub env: ScriptedEnv,
    timers: Vec<(Mono, Token)>,
    pipes: BTreeMap<u64, Pipe>,
    /// The transport uses what `expect` offers.
    pub deliver_in_place: bool,
    /// Payloads that were sent from the caller's own memory.
    pub sent_in_place: u32,
    /// Every attempt to connect.
    pub dialled: Vec<(Mono, SocketAddr)>,
    pub cluster: FakeCluster,
    /// The cluster answers data requests; when false they stay unanswered.
    pub answering: bool,
    /// Nothing is answered at these addresses.
    pub silent: Vec<SocketAddr>,
    /// The cluster answers control frames.
    pub control_answering: bool,
    /// So much later than wanted does the client run when nothing but time passes.
    pub behind_ms: u64,
    /// Attempts to connect to these addresses get no answer.
    pub unreachable: Vec<SocketAddr>,
    /// Every node answers its first frame in this version, and closes.
    pub other_version: Option<u8>,
}

pub const NODES: usize = 3;

impl World {
    pub fn new(seed: u64, options: Options, size_bytes: u64) -> Self {
        let addrs: Vec<_> = (0..NODES as u16).map(|i| (addr(100 + i), addr(200 + i))).collect();
        let cluster = FakeCluster::new(&addrs, size_bytes);
        let control = addrs.iter().map(|(control, _)| *control).collect();
        let mut world = Self {
            client: ClientCore::new(control, options),
            env: ScriptedEnv::new(seed, Arena::new(64 << 20).unwrap()),
            timers: Vec::new(),
            pipes: BTreeMap::new(),
            deliver_in_place: true,
            sent_in_place: 0,
            dialled: Vec::new(),
            cluster,
            answering: true,
            silent: Vec::new(),
            control_answering: true,
            behind_ms: 0,
            unreachable: Vec::new(),
            other_version: None,
        };
        world.env.now = Mono(1_000_000);
        world.env.calls.reserve(CALLS_MAX);
        world.client.start(&mut world.env);
        world.take_calls();
        world
    }

    /// A world with the image `disk` open.
    pub fn opened(seed: u64, options: Options, size_bytes: u64) -> (Self, ImageHandle) {
        let mut world = Self::new(seed, options, size_bytes);
        let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);
        let image = world.wait_open(ticket).expect("the image opens");
        (world, image)
    }

    pub fn wait_open(&mut self, ticket: AdminTicket) -> Result<ImageHandle, client::AdminError> {
        match self.wait_admin() {
            AdminDone::Opened { ticket: of, result } if of == ticket => result,
            other => panic!("{other:?} instead of the opening"),
        }
    }

    pub fn wait_admin(&mut self) -> AdminDone {
        for _ in 0..100_000 {
            if let Some(done) = self.client.poll_admin() {
                return done;
            }
            self.step();
        }
        panic!("no answer to an administrative request");
    }

    pub fn wait_io(&mut self) -> IoDone {
        for _ in 0..100_000 {
            if let Some(done) = self.client.poll() {
                return done;
            }
            self.step();
        }
        panic!("no operation completes");
    }

    pub fn submit(&mut self, image: ImageHandle, op: Op, user: u64) -> Result<Ticket, SubmitError> {
        let submitted = self.client.submit(&mut self.env, image, op, user);
        self.take_calls();
        submitted.map_err(|(error, _)| error)
    }

    /// Connects the client to every primary.
    pub fn warm_up(&mut self, image: ImageHandle) {
        for stripe in 0..16 {
            let offset = stripe * placement::PG_STRIPE_OBJECTS * wire::OBJECT_BYTES as u64;
            assert_eq!(self.perform(image, Op::Read { offset, buf: empty(1) }).result, Ok(()));
        }
        assert_eq!(self.conns_to(|to| to.port() >= 200).len(), NODES);
    }

    /// Performs one operation.
    pub fn perform(&mut self, image: ImageHandle, op: Op) -> IoDone {
        let ticket = self.submit(image, op, 0).expect("accepted");
        let done = self.wait_io();
        assert_eq!(done.ticket, ticket);
        done
    }

    pub fn now_ms(&self) -> u64 {
        self.env.now.0 / 1_000_000
    }

    fn event(&mut self, event: Event) {
        self.client.event(&mut self.env, event);
        self.client.flush(&mut self.env);
        self.take_calls();
    }

    /// Carries out what the client has asked of its environment.
    fn take_calls(&mut self) {
        while let Some(call) = self.env.calls.pop_front() {
            match call {
                Call::SetTimer { at, token } => self.timers.push((at, token)),
                Call::Connect { conn, to, framing: Framing::Frames } => self.dial(conn, to),
                Call::Send { conn, frame } => self.send(conn, frame),
                Call::Close { conn, .. } => self.end(conn.0, CloseReason::Local),
                Call::Expect { conn, request, into } => {
                    if let Some(pipe) = self.pipes.get_mut(&conn.0).filter(|_| self.deliver_in_place) {
                        pipe.expected.insert(request, into);
                    }
                }
                other => panic!("a client has no use for {other:?}"),
            }
        }

        // A frame counts against its connection's queue until the cluster has handled it.
        let open = self.pipes.iter().filter(|(_, pipe)| pipe.open);
        let backlog = |pipe: &Pipe| Backlog { frames: pipe.inbox.len(), payload_bytes: 0 };
        self.env.backlogs = open.map(|(conn, pipe)| (ConnId(*conn), backlog(pipe))).collect();
    }

    fn dial(&mut self, conn: ConnId, to: SocketAddr) {
        self.dialled.push((self.env.now, to));
        let pipe = Pipe {
            to,
            inbox: Vec::new(),
            outbox: VecDeque::new(),
            open: true,
            fresh: true,
            closing: None,
            expected: BTreeMap::new(),
        };
        self.pipes.insert(conn.0, pipe);
    }

    fn send(&mut self, conn: ConnId, frame: Frame) {
        let Some(pipe) = self.pipes.get_mut(&conn.0).filter(|pipe| pipe.open) else { return };
        self.sent_in_place += u32::from(frame.payload.as_ref().is_some_and(IoBuf::is_foreign));

        let payload = frame.payload.as_ref().map_or(Vec::new(), |payload| payload.as_slice().to_vec());
        pipe.inbox.push(Packet { header: frame.header, crcs: frame.crcs, payload }.encode());
    }

    fn end(&mut self, conn: u64, reason: CloseReason) {
        if let Some(pipe) = self.pipes.get_mut(&conn).filter(|pipe| pipe.open) {
            pipe.closing.get_or_insert(reason);
        }
    }

    /// The headers of the frames that the client has just sent, which the cluster then never sees. Other calls are dropped.
    pub fn intercept(&mut self) -> Vec<(u64, wire::Header)> {
        self.env.backlogs.clear();
        let sent = self.env.calls.drain(..).filter_map(|call| match call {
            Call::Send { conn, frame } => Some((conn.0, frame.header)),
            _ => None,
        });
        sent.collect()
    }

    /// Breaks a connection: the client hears of it, and what the cluster has of it may still be performed.
    pub fn cut(&mut self, conn: u64) {
        self.take_calls();
        self.end(conn, CloseReason::Broken(104));
    }

    /// A node's process dies, with all its connections and whatever it had received.
    pub fn kill(&mut self, node: usize) {
        self.take_calls();
        let (control, core) = (self.cluster.nodes[node].control, self.cluster.nodes[node].core);
        for pipe in self.pipes.values_mut().filter(|pipe| pipe.to == control || pipe.to == core) {
            pipe.inbox.clear();
            if pipe.open {
                pipe.closing.get_or_insert(CloseReason::Broken(104));
            }
        }
        self.cluster.kill(node);
    }

    fn current_pipes(&self) -> &BTreeMap<u64, Pipe> {
        assert!(self.env.calls.is_empty(), "these calls have not taken effect: {:?}", self.env.calls);
        &self.pipes
    }

    /// Open connections to an address.
    pub fn conns_to(&self, to: impl Fn(SocketAddr) -> bool) -> Vec<u64> {
        let open = self.current_pipes().iter().filter(|(_, pipe)| pipe.open && to(pipe.to));
        open.map(|(conn, _)| *conn).collect()
    }

    /// Data frames that the cluster has and has not answered.
    pub fn pending_data(&self) -> usize {
        let data = |pipe: &&Pipe| (200..300).contains(&pipe.to.port());
        self.current_pipes().values().filter(data).map(|pipe| pipe.inbox.len()).sum()
    }

    /// Makes one thing happen.
    pub fn step(&mut self) {
        if !self.step_network() {
            self.pass_time();
        }
    }

    /// Lets the cluster answer all that it has been sent, and the client read the answers.
    pub fn settle(&mut self) {
        while self.step_network() {}
    }

    /// Has the cluster refuse the probes that it has been sent, and answer no other request for data. The parts behind them are sent.
    pub fn refuse_probes(&mut self) {
        let was_answering = std::mem::replace(&mut self.answering, false);
        self.cluster.refuses_probes = true;
        self.settle();
        self.cluster.refuses_probes = false;
        self.answering = was_answering;
    }

    /// Makes one thing happen on a connection; false if nothing can.
    fn step_network(&mut self) -> bool {
        self.take_calls();
        for (conn, packet) in std::mem::take(&mut self.cluster.pushed) {
            if let Some(pipe) = self.pipes.get_mut(&conn) {
                pipe.outbox.push_back(packet.encode());
            }
        }
        #[derive(Clone, Copy)]
        enum Act {
            Close(u64),
            Connected(u64),
            Serve(u64),
            Deliver(u64),
        }
        let mut acts = Vec::new();
        for (conn, pipe) in &self.pipes {
            let control = (100..200).contains(&pipe.to.port());
            let is_refused_probe = self.cluster.refuses_probes
                && !control
                && !pipe.inbox.is_empty()
                && Packet::decode(&pipe.inbox[0]).header.is_stripe_query();
            let answers = if control { self.control_answering } else { self.answering || is_refused_probe };
            if pipe.closing.is_some() {
                acts.push(Act::Close(*conn));
            } else if pipe.open && pipe.fresh && !self.unreachable.contains(&pipe.to) {
                acts.push(Act::Connected(*conn));
            }
            // What has reached the cluster may be performed although the connection has ended.
            if !pipe.inbox.is_empty() && answers && !self.silent.contains(&pipe.to) {
                acts.push(Act::Serve(*conn));
            }
            if pipe.open && pipe.closing.is_none() && !pipe.fresh && !pipe.outbox.is_empty() {
                acts.push(Act::Deliver(*conn));
            }
        }
        if acts.is_empty() {
            return false;
        }
        let choice = self.env.rng.below(acts.len() as u64) as usize;
        match acts[choice] {
            Act::Close(conn) => self.close(conn),
            Act::Connected(conn) => self.connect(conn),
            Act::Serve(conn) => self.serve(conn),
            Act::Deliver(conn) => self.deliver(conn),
        }
        self.take_calls();

        if self.env.rng.below(8) == 0 {
            self.env.now = self.env.now.plus_ns(self.env.rng.below(300_000));
            self.fire_timers();
        }
        true
    }

    /// Lets the next timer fire.
    fn pass_time(&mut self) {
        let next = self.timers.iter().map(|(at, _)| *at).min().expect("the client keeps a timer");
        self.env.now = self.env.now.max(next.plus_ms(self.behind_ms));
        self.fire_timers();
    }

    /// Nobody polls the client for a while.
    pub fn sleep_ms(&mut self, ms: u64) {
        self.take_calls();
        self.env.now = self.env.now.plus_ms(ms);
        self.fire_timers();
    }

    fn fire_timers(&mut self) {
        let now = self.env.now;
        while let Some(place) = self.timers.iter().position(|(at, _)| *at <= now) {
            let (_, token) = self.timers.swap_remove(place);
            self.event(Event::Timer { token });
        }
    }

    fn close(&mut self, conn: u64) {
        let pipe = self.pipes.get_mut(&conn).unwrap();
        let reason = pipe.closing.take().unwrap();
        pipe.outbox.clear();
        pipe.expected.clear();
        let told = std::mem::replace(&mut pipe.open, false);
        self.cluster.forget(conn);
        if told {
            self.event(Event::Closed { conn: ConnId(conn), reason });
        }
    }

    fn connect(&mut self, conn: u64) {
        let pipe = self.pipes.get_mut(&conn).unwrap();
        pipe.fresh = false;
        if self.cluster.listens(pipe.to) {
            self.event(Event::Connected { conn: ConnId(conn) });
        } else {
            pipe.closing = Some(CloseReason::Refused);
        }
    }

    /// The cluster handles a frame: greetings and control in order, data in any.
    fn serve(&mut self, conn: u64) {
        let pipe = self.pipes.get_mut(&conn).unwrap();
        let control = (100..200).contains(&pipe.to.port());
        let greeting = Packet::decode(&pipe.inbox[0]).header.kind == wire::FrameKind::Hello;
        if let Some(theirs) = self.other_version {
            pipe.inbox.clear();
            pipe.closing = Some(CloseReason::Protocol(wire::HeaderError::Protocol(theirs)));
            return;
        }
        let to = pipe.to;
        // While only probes are answered, it is one of them that has led here.
        let is_in_order = control || greeting || !self.answering;
        let choice = if is_in_order { 0 } else { self.env.rng.below(u64::MAX >> 33) as usize };
        let pipe = self.pipes.get_mut(&conn).unwrap();
        let bytes = pipe.inbox.remove(choice % pipe.inbox.len());
        if !self.cluster.listens(to) {
            return;
        }
        for reply in self.cluster.answer(to, conn, &Packet::decode(&bytes)) {
            self.pipes.get_mut(&conn).unwrap().outbox.push_back(reply.encode());
        }
    }

    fn deliver(&mut self, conn: u64) {
        // A node closes behind its refusal, and a client that is slow to wake finds both at once.
        if self.cluster.refuse_hello.is_some() {
            self.pipes.get_mut(&conn).unwrap().closing = self.cluster.close_after_refusal;
        }

        let pipe = self.pipes.get_mut(&conn).unwrap();
        let packet = Packet::decode(&pipe.outbox.pop_front().unwrap());
        let into = pipe.expected.remove(&packet.header.request);
        let frame = self.frame_of(packet, into);
        self.event(Event::Frame { conn: ConnId(conn), frame });
    }

    fn frame_of(&mut self, packet: Packet, into: Option<IoBuf>) -> Frame {
        let payload = (!packet.payload.is_empty()).then(|| {
            let len = packet.payload.len();
            let mut buf = match into.filter(|buf| buf.len() == len) {
                Some(buf) => buf,
                None => self.env.arena.alloc(len).unwrap(),
            };
            buf.as_mut_slice().unwrap().copy_from_slice(&packet.payload);
            buf
        });
        Frame { header: packet.header, crcs: packet.crcs, payload }
    }

    /// Gives the client a reply as it is. What the client then calls is left for `intercept`, or the next step.
    pub fn hand_over(&mut self, conn: u64, frame: Frame) {
        self.client.event(&mut self.env, Event::Frame { conn: ConnId(conn), frame });
        self.client.flush(&mut self.env);
    }
}

/// A heap buffer of blocks that all say `tag`.
pub fn filled(blocks: usize, tag: u64) -> IoBuf {
    let mut buf = IoBuf::heap(blocks * wire::BLOCK_BYTES).unwrap();
    for word in buf.as_mut_slice().unwrap().chunks_mut(8) {
        word.copy_from_slice(&tag.to_le_bytes());
    }
    buf
}

pub fn empty(blocks: usize) -> IoBuf {
    filled(blocks, u64::MAX)
}

/// What each block of a buffer says; `None` when a block says different things.
pub fn sound_tags(bytes: &[u8]) -> Option<Vec<u64>> {
    let one = |block: &[u8]| {
        let tag = u64::from_le_bytes(block[..8].try_into().unwrap());
        block.chunks(8).all(|word| word == tag.to_le_bytes()).then_some(tag)
    };
    bytes.chunks(wire::BLOCK_BYTES).map(one).collect()
}

/// The same for buffers that must be sound.
pub fn tags(bytes: &[u8]) -> Vec<u64> {
    sound_tags(bytes).expect("whole blocks")
}
