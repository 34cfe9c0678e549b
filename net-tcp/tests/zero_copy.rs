//! Zero-copy sends against the real kernel. On loopback it copies the bytes when it delivers them, but until then its socket refers to
//! our memory, as it does on any route. So a peer that does not read yet gets wrong bytes if a buffer is reused too early.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the peer is a plain socket")]

use net_tcp::{TcpTransport, ZeroCopy};
use reactor::backend::{CoreOptions, CoreStats, ForeignCore};
use reactor::{CloseReason, ConnId, Env, Event, Frame, Framing, IoBuf, Service, Token};
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;
use wire::{BLOCK_BYTES, FrameKind, Header, OBJECT_BYTES};

const ARENA_BYTES: usize = 4 << 20;
const AUTO: ZeroCopy = ZeroCopy { pinned_bytes_max: 1 << 20, is_forced: false };
const FORCED: ZeroCopy = ZeroCopy { is_forced: true, ..AUTO };
/// So many objects fit a socket's send buffer, but not the receive buffer of a peer that has never read.
const STUCK_FRAMES: usize = 5;
const WAIT_MS: u64 = 60_000;

#[derive(Default)]
struct Server {
    conn: Option<ConnId>,
    closed: Option<CloseReason>,
    has_timer_fired: bool,
}

impl Service for Server {
    fn start(&mut self, _: &mut dyn Env) {}

    fn event(&mut self, _: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, .. } => self.conn = Some(conn),
            Event::Closed { reason, .. } => self.closed = Some(reason),
            Event::Timer { .. } => self.has_timer_fired = true,
            other => panic!("{other:?}"),
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

struct Rig {
    core: ForeignCore<Server>,
    stats: Arc<CoreStats>,
    /// All that has been sent, as the peer has to get it.
    sent: Vec<u8>,
    received: Vec<u8>,
}

impl Rig {
    fn new(zero_copy: ZeroCopy) -> Self {
        let options = CoreOptions { arena_bytes: ARENA_BYTES, ..CoreOptions::default() };
        let stats = options.stats.clone();
        let core = ForeignCore::new(options, TcpTransport::boxed_with(zero_copy), Server::default()).unwrap();
        Self { core, stats, sent: Vec::new(), received: Vec::new() }
    }

    fn connected(zero_copy: ZeroCopy) -> (Self, TcpStream) {
        let mut rig = Self::new(zero_copy);
        let any_port = (Ipv4Addr::LOCALHOST, 0).into();
        let address = rig.core.with(|_, env| env.listen(any_port, Framing::Frames, Token(1))).unwrap();

        let peer = TcpStream::connect(address).unwrap();
        peer.set_nonblocking(true).unwrap();
        rig.wait_until("it accepts", |rig| rig.core.service().conn.is_some());
        (rig, peer)
    }

    /// Overwrites all free buffers after each turn.
    #[track_caller]
    fn wait_until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        let deadline = self.core.now().plus_ms(WAIT_MS);
        while !holds(self) {
            assert!(self.core.now() < deadline, "timed out until {what}");
            self.core.poll(Some(Duration::from_millis(1))).unwrap();

            let free =
                self.core.with(|_, env| Vec::from_iter(std::iter::from_fn(|| env.alloc(OBJECT_BYTES).ok())));
            for mut buf in free {
                buf.as_mut_slice().unwrap().fill(0xee);
            }
        }
    }

    /// Sends a frame with this buffer, and waits until the kernel has taken it.
    fn send(&mut self, mut payload: IoBuf) {
        let request = self.sent.len() as u64;
        payload.as_mut_slice().unwrap().fill((request % 199) as u8);
        let header =
            Header { payload_len: payload.len() as u32, ..Header::new(FrameKind::ReadReply, request) };
        let crcs = payload.block_crcs();
        header.append_to(&crcs, &mut self.sent);
        self.sent.extend_from_slice(payload.as_slice());

        let conn = self.core.service().conn.unwrap();
        self.core.with(|_, env| env.send(conn, Frame { header, crcs, payload: Some(payload) })).unwrap();
        self.wait_until("the kernel has the frame", |rig| rig.core.with(|_, env| env.unsent(conn)) == 0);
    }

    fn send_from_arena(&mut self, frames: usize, bytes: usize) {
        for _ in 0..frames {
            let payload = self.core.with(|_, env| env.alloc(bytes)).unwrap();
            self.send(payload);
        }
    }

    /// Returns how the peer's stream has ended, if it has.
    fn read_some(&mut self, peer: &mut impl Read) -> Option<Result<(), ErrorKind>> {
        let outcome = peer.read_to_end(&mut self.received).map(drop).map_err(|error| error.kind());
        assert!(self.sent.starts_with(&self.received), "the peer has got other bytes than were sent");
        (outcome != Err(ErrorKind::WouldBlock)).then_some(outcome)
    }

    fn read_all(&mut self, peer: &mut impl Read) {
        self.wait_until("the peer has all", |rig| {
            rig.read_some(peer);
            rig.received.len() == rig.sent.len()
        });
        self.wait_until_released();
    }

    fn wait_until_released(&mut self) {
        self.wait_until("all buffers are free", |rig| {
            rig.pinned_bytes() == 0 && rig.core.with(|_, env| env.arena().usage().0) == 0
        });
    }

    fn pinned_bytes(&self) -> usize {
        self.stats.zero_copy_pinned_bytes.get() as usize
    }

    fn close(&mut self, after_flush: bool) {
        self.core.with(|server, env| env.close(server.conn.unwrap(), after_flush));
    }
}

/// The kernel has taken zero-copy sends that it cannot deliver yet.
fn stuck() -> (Rig, TcpStream) {
    let (mut rig, peer) = Rig::connected(FORCED);
    rig.send_from_arena(STUCK_FRAMES, OBJECT_BYTES);
    assert_eq!(rig.stats.zero_copy_sends.get(), STUCK_FRAMES as u64);
    assert!(rig.pinned_bytes() > OBJECT_BYTES);
    (rig, peer)
}

#[test]
fn heads_and_payloads_stay_untouched_until_the_peer_has_them() {
    let (mut rig, mut peer) = stuck();
    rig.send_from_arena(3, BLOCK_BYTES);
    rig.read_all(&mut peer);
    assert_eq!(rig.stats.zero_copy_sends.get(), STUCK_FRAMES as u64, "small frames are copied");
}

#[test]
fn closing_releases_the_buffers_although_the_peer_does_not_read() {
    let (mut rig, mut peer) = stuck();
    rig.close(false);
    rig.wait_until("it is closed", |rig| rig.core.service().closed.is_some());
    rig.wait_until_released();
    assert_eq!(rig.read_some(&mut peer), Some(Err(ErrorKind::ConnectionReset)));
}

#[test]
fn a_peer_that_goes_away_releases_the_buffers() {
    let (mut rig, peer) = stuck();
    drop(peer);
    rig.wait_until("it is closed", |rig| rig.core.service().closed.is_some());
    rig.wait_until_released();
}

#[test]
fn closing_after_a_flush_delivers_all_to_a_peer_that_reads_late() {
    const BEYOND_LINGER_MS: u64 = 1_200;
    let (mut rig, mut peer) = stuck();
    rig.close(true);
    rig.core.with(|_, env| env.set_timer(env.now().plus_ms(BEYOND_LINGER_MS), Token(2)));
    rig.wait_until("the timer fires", |rig| rig.core.service().has_timer_fired);

    rig.read_all(&mut peer);
    rig.wait_until("the stream ends", |rig| rig.read_some(&mut peer) == Some(Ok(())));
}

#[test]
fn a_core_stops_without_waiting_for_its_peer_who_still_gets_the_right_bytes() {
    let (Rig { core, sent, .. }, mut peer) = stuck();
    drop(core);
    // These would take the place of heads that have been freed.
    let _garbage = Vec::from_iter((1..2000).map(|nth| vec![0xee_u8; nth % 400]));

    peer.set_nonblocking(false).unwrap();
    peer.set_read_timeout(Some(Duration::from_millis(WAIT_MS))).unwrap();
    let mut received = Vec::new();
    peer.read_to_end(&mut received).unwrap();
    assert!(received == sent);
}

#[test]
fn sends_beyond_the_bound_are_copied() {
    let pinned_bytes_max = 2 * OBJECT_BYTES + BLOCK_BYTES;
    let (mut rig, mut peer) = Rig::connected(ZeroCopy { pinned_bytes_max, ..FORCED });
    rig.send_from_arena(STUCK_FRAMES, OBJECT_BYTES);
    assert!((1..=pinned_bytes_max).contains(&rig.pinned_bytes()));
    assert!(rig.stats.zero_copy_sends.get() < STUCK_FRAMES as u64);
    rig.read_all(&mut peer);
}

#[test]
fn a_connection_copies_once_the_kernel_reports_that_it_has_copied() {
    let (mut rig, mut peer) = Rig::connected(AUTO);
    for _ in 0..3 {
        rig.send_from_arena(1, OBJECT_BYTES);
        rig.read_all(&mut peer);
    }
    assert_eq!([rig.stats.zero_copy_sends.get(), rig.stats.zero_copy_copied.get()], [1, 1]);
}

#[test]
fn foreign_memory_is_copied_so_that_its_owner_may_change_it() {
    let (mut rig, mut peer) = Rig::connected(FORCED);
    let mut memory = vec![0; OBJECT_BYTES];
    for _ in 0..STUCK_FRAMES {
        // SAFETY: `memory` outlives the send, which has ended when `send` returns.
        rig.send(unsafe { IoBuf::foreign(NonNull::new(memory.as_mut_ptr()).unwrap(), memory.len()) });
    }
    rig.read_all(&mut peer);
    assert_eq!(rig.stats.zero_copy_sends.get(), 0);
}

/// Sends three frames, of which only the first is tried without a copy.
fn assert_falls_back(mut rig: Rig, mut peer: impl Read) {
    for _ in 0..3 {
        rig.send_from_arena(1, OBJECT_BYTES / 2);
        rig.read_all(&mut peer);
    }
    assert_eq!([rig.stats.zero_copy_sends.get(), rig.stats.zero_copy_refusals.get()], [0, 1]);
}

#[test]
fn a_socket_without_zero_copy_sends_gets_ordinary_ones() {
    let mut rig = Rig::new(FORCED);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    rig.core.adopt_listener(UnixListener::bind(&path).unwrap().into(), Framing::Frames, Token(1)).unwrap();

    let peer = UnixStream::connect(&path).unwrap();
    peer.set_nonblocking(true).unwrap();
    rig.wait_until("it accepts", |rig| rig.core.service().conn.is_some());
    assert_falls_back(rig, peer);
}

/// The limit is the whole process's, so the test runs again in a process of its own.
#[test]
fn a_send_beyond_the_limit_on_locked_memory_is_copied() {
    const INSIDE: &str = "DRYSTONE_TEST_ISOLATED";
    if std::env::var_os(INSIDE).is_some() {
        let (rig, peer) = Rig::connected(FORCED);
        let nothing = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: sets the limit from a live value.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &nothing) }, 0);
        return assert_falls_back(rig, peer);
    }

    // SAFETY: a system call without arguments.
    let is_root = unsafe { libc::geteuid() } == 0;
    let output = Command::new("setpriv")
        .args(is_root.then_some("--bounding-set=-ipc_lock"))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "{printed}{}", String::from_utf8_lossy(&output.stderr));
}
