//! The seam: what a state machine may ask of the world, and what the world tells it.
//!
//! The contract, the same in production and in simulation:
//!
//! - A core is one thread of control. It owns one `Service`. The loop reaps a batch of events, gives
//!   each to `Service::event`, then calls `Service::flush` once: the place to close a group commit.
//!   Then everything submitted meanwhile goes out.
//! - No call of the environment blocks, and none re-enters the service: results come as later events.
//! - Submission may be refused when a bound is reached; nothing has happened then.
//! - Every accepted disk operation brings exactly one `DiskDone`, in any order. Operations in flight
//!   together may be performed in any order.
//! - Frames of one connection arrive in order, once, or the connection ends with `Closed`. After that
//!   it is unknown which of the frames last sent have arrived.
//! - `now` never goes backwards within a core and differs between nodes in origin and (slightly) in rate.

use crate::buf::{Arena, IoBuf, NoBuffers};
use crate::limits::{CORE_CONNECTIONS_MAX, ClientPriority, Shortage};
use crate::session::Ciphers;
use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use thiserror::Error;
use wire::access::SECRET_BYTES;
use wire::{BlockCrcs, CoreId, Header};

pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// Monotonic time in nanoseconds since an arbitrary origin of this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct Mono(pub u64);

impl Mono {
    /// This time plus nanoseconds, saturating.
    pub fn plus_ns(self, ns: u64) -> Self {
        Self(self.0.saturating_add(ns))
    }

    /// This time plus milliseconds, saturating.
    pub fn plus_ms(self, ms: u64) -> Self {
        self.plus_ns(ms.saturating_mul(NS_PER_MS))
    }

    /// Nanoseconds from `earlier` to this, zero when it is not earlier.
    pub fn since(self, earlier: Mono) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Wall clock, milliseconds since 1970: for people and logs, never for ordering.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct WallMs(pub u64);

/// What a submitter attaches to an operation to recognise its completion. By convention the top byte
/// says which part of the service it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct Token(pub u64);

/// A disk of this core's environment, an index given by whoever assembled it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct DiskIndex(pub u16);

/// A connection. Never reused within a core's life.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct ConnId(pub u64);

/// Time.
pub trait Clock {
    /// Monotonic time. Cheap: the loop reads the clock once per batch.
    fn now(&self) -> Mono;
    /// Wall clock, for people.
    fn wall(&self) -> WallMs;

    /// For how long the core has worked, or waited for a CPU to work on, in all. It may take system calls. The default is for tests
    /// in which work takes no time.
    fn busy_ns(&mut self) -> u64 {
        0
    }
}

/// Randomness: one seeded stream per core.
pub trait Rng {
    /// 64 uniformly distributed bits.
    fn random(&mut self) -> u64;

    /// Bytes for a key; `None` if there are none. Production asks the kernel. The default is for tests and the simulator, whose
    /// runs must be repeatable.
    fn secret_bytes(&mut self) -> Option<[u8; SECRET_BYTES]> {
        let words: [_; SECRET_BYTES / 8] = std::array::from_fn(|_| self.random().to_le_bytes());
        words.as_flattened().try_into().ok()
    }

    /// A pause with jitter: between half of it and all of it, in nanoseconds. Peers that fail together then do not retry together.
    fn shortened_ns(&mut self, pause_ms: u64) -> u64 {
        let half = pause_ms.saturating_mul(NS_PER_MS / 2);
        half + self.random() % (half + 1)
    }
}

/// Timers without cancellation: owners ignore a token that no longer means anything.
pub trait Timers {
    /// Delivers `Event::Timer { token }` once, at or soon after `at`.
    fn set_timer(&mut self, at: Mono, token: Token);
}

/// What a device promises.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskInfo {
    /// Usable bytes, a multiple of 4096.
    pub size_bytes: u64,
    /// Completed writes survive a power cut without a flush (power-loss protection, or written through), by what the
    /// device said when it was opened. For people: a cache may come on later, so nothing is left out on the ground of this.
    pub write_through: bool,
    /// The granularity and alignment of discards, in bytes. Zero if the device supports none.
    pub discard_bytes: u32,
}

/// A disk operation. Offsets and lengths are multiples of 4096, buffers are block-aligned in memory.
pub enum DiskOp {
    /// Fills `buf` from `offset`.
    Read {
        /// Bytes from the start of the disk.
        offset: u64,
        /// Destination; its length is the length to read. Must be the only handle to its memory.
        buf: IoBuf,
    },
    /// Fills `bufs`, one behind the other, from `offset`.
    ReadParts {
        /// Bytes from the start of the disk.
        offset: u64,
        /// Destinations, at most `IOV_MAX`. They may be parts of larger buffers, whose other handles must leave these bytes alone
        /// until the completion. The vector comes back with it.
        bufs: Vec<IoBuf>,
    },
    /// Writes `bufs`, one behind the other, to `offset`.
    Write {
        /// Bytes from the start of the disk.
        offset: u64,
        /// Sources, at most `IOV_MAX` of them. The vector comes back with the completion for reuse.
        bufs: Vec<IoBuf>,
        /// The completion means durable (FUA, or O_DSYNC), whatever `DiskInfo::write_through` says.
        durable: bool,
    },
    /// Makes every write completed before its submission durable.
    Flush,
    /// Says that a range's contents are no longer needed; reads of it return anything until it is written again, also
    /// when this fails, which it does for good where the device cannot.
    Discard {
        /// Bytes from the start of the disk.
        offset: u64,
        /// Bytes.
        len: u64,
    },
}

impl DiskOp {
    /// For a device that is only memory: carries a read out by calling `read(offset, bytes)` for each destination. Does nothing
    /// for other operations.
    pub fn fill<E>(&mut self, mut read: impl FnMut(u64, &mut [u8]) -> Result<(), E>) -> Result<(), E> {
        let (mut at, bufs) = match self {
            Self::Read { offset, buf } => {
                assert!(buf.is_unique(), "a read's buffer must be the only handle");
                (*offset, std::slice::from_mut(buf))
            }
            Self::ReadParts { offset, bufs } => (*offset, bufs.as_mut_slice()),
            Self::Write { .. } | Self::Flush | Self::Discard { .. } => return Ok(()),
        };
        for buf in bufs {
            // SAFETY: the handle keeps these bytes alive, and whoever submits a read leaves them alone until it has ended.
            read(at, unsafe { std::slice::from_raw_parts_mut(buf.as_ptr(), buf.len()) })?;
            at += buf.len() as u64;
        }
        Ok(())
    }
}

impl fmt::Debug for DiskOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { offset, buf } => write!(f, "Read({offset}, {})", buf.len()),
            Self::ReadParts { offset, bufs } => {
                write!(f, "ReadParts({offset}, {})", bufs.iter().map(IoBuf::len).sum::<usize>())
            }
            Self::Write { offset, bufs, durable } => {
                write!(
                    f,
                    "Write({offset}, {}, durable={durable})",
                    bufs.iter().map(IoBuf::len).sum::<usize>()
                )
            }
            Self::Flush => write!(f, "Flush"),
            Self::Discard { offset, len } => write!(f, "Discard({offset}, {len})"),
        }
    }
}

/// Most buffers in one `DiskOp::Write`: a quarter of the kernel's `UIO_MAXIOV`, which bounds the work of one submission.
pub const IOV_MAX: usize = 256;

/// Why a disk operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum DiskError {
    /// The device reported an error; the errno, 0 when there is none.
    #[error("device error (errno {0})")]
    Io(i32),
    /// The backing file system is full (thin file).
    #[error("no space left on the device")]
    NoSpace,
    /// The range lies outside the disk.
    #[error("range outside the disk")]
    OutOfRange,
    /// The device is gone.
    #[error("device is gone")]
    Gone,
    /// The disk has become smaller since it was opened: what lay past its end is lost.
    #[error("disk has been cut short")]
    Truncated,
}

/// A bound was reached and nothing was submitted; try after the next completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("queue is full")]
pub struct Full;

/// Disks of this core.
pub trait Disk {
    /// What the device promises; `None` for an index that does not exist.
    fn disk_info(&self, disk: DiskIndex) -> Option<DiskInfo>;
    /// Whether the file system beneath a sparse disk is full. Writes to new places then succeed for a few megabytes more, while those to
    /// places that were written before continue. It is cheap enough for every batch.
    fn lacks_space(&self, _: DiskIndex) -> bool {
        false
    }
    /// Starts an operation. On refusal the operation comes back untouched.
    fn submit(&mut self, disk: DiskIndex, op: DiskOp, token: Token) -> Result<(), (Full, DiskOp)>;
}

/// A frame to send or as received.
#[derive(Debug, Clone)]
pub struct Frame {
    /// The header; `payload_len` must equal the payload's length.
    pub header: Header,
    /// Checksums of the payload (see `wire::frame`).
    pub crcs: BlockCrcs,
    /// The payload; `None` when empty. Received data payloads lie block-aligned in the arena.
    /// Receivers verify payload checksums themselves: the transport verifies the header only.
    pub payload: Option<IoBuf>,
}

/// How the bytes of a connection are cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framing {
    /// `wire::frame` frames.
    Frames,
    /// Plain bytes (HTTP, NBD). Whoever keeps a buffer of `Event::Bytes` may thereby have the peer wait: more need not come
    /// before it is given up.
    Raw,
}

/// Why a connection ended or never came to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum CloseReason {
    /// We called `close`.
    #[error("closed by this side")]
    Local,
    /// The peer closed in an orderly way.
    #[error("closed by the peer")]
    Peer,
    /// Reset or any other transport error (errno).
    #[error("connection broke (errno {0}){hint}", hint = errno_hint(*.0))]
    Broken(i32),
    /// The host is there and nothing listens.
    #[error("connection refused")]
    Refused,
    /// No answer in time.
    #[error("connection timed out")]
    TimedOut,
    /// The peer sent something that is not a frame.
    #[error("protocol violation: {0}")]
    Protocol(wire::HeaderError),
}

/// Explains the errnos whose cause lies neither in the network nor in the peer.
fn errno_hint(errno: i32) -> &'static str {
    match errno {
        libc::EMFILE => ": this process has reached its limit on open files (`ulimit -n`, or LimitNOFILE=)",
        libc::ENFILE => ": this host has reached its limit on open files (`sysctl fs.file-max`)",
        _ => "",
    }
}

/// What the session layer says of a connection.
#[derive(Debug)]
pub enum Protection {
    /// The peer has yet to prove a secret. Only small frames are taken, RDMA is neither offered nor accepted, and nothing is
    /// delivered after a frame of the step `PROOF_HELLO` until one of the other two is said.
    Pending,
    /// It is ready, and continues unencrypted.
    Clear,
    /// It is ready. All that is sent or delivered from now on is encrypted on its way, also over RDMA.
    Encrypted(Box<Ciphers>),
}

/// What has become of the bytes sent on a TCP connection, as the kernel knows it.
#[derive(Clone, Copy, Default, Debug)]
pub struct Delivery {
    /// Bytes that the peer's kernel has acknowledged.
    pub acked: u64,
    /// Bytes given to the kernel and not acknowledged.
    pub in_flight: u64,
    /// Retransmission timeouts since the last progress.
    pub timeouts: u8,
    /// The MTU that the path is believed to have.
    pub mtu: u32,
    /// Segments of data sent, with retransmissions. It wraps around.
    pub segments: u32,
    /// Retransmissions, without those that the peer has reported as duplicates.
    pub retransmitted: u32,
    /// The lowest round-trip time of the last minutes, that of the handshake included, in microseconds. Zero if unknown.
    pub min_round_trip_us: u32,
}

/// Connections.
pub trait Net {
    /// Starts listening. Port 0 lets the kernel choose; the bound address is returned.
    fn listen(&mut self, at: SocketAddr, framing: Framing, token: Token) -> Result<SocketAddr, NetError>;
    /// Starts connecting: `Connected` or `Closed` follows. Times out after `CONNECT_TIMEOUT_MS`.
    fn connect(&mut self, to: SocketAddr, framing: Framing) -> ConnId;
    /// Queues a frame. `Err(Full)` means that the connection's bounded queue has no room: back-pressure.
    /// Frames sent to a connection that is closed or unknown vanish: `Closed` was or will be delivered.
    fn send(&mut self, conn: ConnId, frame: Frame) -> Result<(), Full>;
    /// Queues raw bytes on a `Framing::Raw` connection.
    fn send_bytes(&mut self, conn: ConnId, bytes: IoBuf) -> Result<(), Full>;
    /// Closes at once, dropping what is queued, or after what is queued has been sent. `Closed(Local)`
    /// follows.
    fn close(&mut self, conn: ConnId, after_flush: bool);
    /// See `Protection`. An environment whose frames never become bytes has nothing to do.
    fn protect(&mut self, _conn: ConnId, _protection: Protection) {}
    /// The data payload of the reply frame with this `request` on this connection may be received
    /// straight into `into`. Optional: a transport may ignore it and deliver an arena buffer.
    fn expect(&mut self, _conn: ConnId, _request: u64, _into: IoBuf) {}
    /// Bytes of payload that were sent on a connection and are still held for it: how far its peer is behind. Optional:
    /// an environment whose connections hold nothing back says 0.
    fn unsent(&self, _conn: ConnId) -> usize {
        0
    }
    /// The kernel's account of a connection; `None` unless its frames go over TCP. It takes a system call.
    fn delivery(&self, _conn: ConnId) -> Option<Delivery> {
        None
    }
    /// The address at which a peer has reached this host.
    fn own_address(&self, _conn: ConnId) -> Option<SocketAddr> {
        None
    }
    /// The process that has connected, if this is a unix socket and the process is in sight.
    fn peer_process(&self, _conn: ConnId) -> Option<u32> {
        None
    }
    /// Whether a client that has just said hello may keep its connection, which is one of `core_connections`. A refusal counts as
    /// a shortage.
    fn admit_client(&mut self, priority: ClientPriority, core_connections: usize) -> bool {
        core_connections <= priority.ceiling(CORE_CONNECTIONS_MAX)
    }
    /// The limit that any core of this process has met in the last seconds. It takes a lock, so it is not for the data path.
    fn shortage(&self) -> Option<Shortage> {
        None
    }
    /// Whether this process has lately had no descriptor left at all, so that even its peers' connections could not be made or taken.
    fn lacks_descriptors(&self) -> bool {
        false
    }
}

/// How long a transport waits for a connection to be established: the kernel repeats a lost SYN after one second.
pub const CONNECT_TIMEOUT_MS: u64 = 1500;
/// How long the next byte of a frame that has begun to arrive may take, in milliseconds: as long as a
/// sender's kernel waits for acknowledgements. Then the connection ends with `CloseReason::TimedOut`; until
/// then the sender holds memory of ours. Time in which we do not read, for want of buffers, does not count.
pub const FRAME_STALL_MS: u64 = 5000;
/// Frames that may wait in one connection's send queue: a client's full depth plus recovery.
pub const SEND_QUEUE_FRAMES: usize = 4096;

/// Why listening failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum NetError {
    /// The address is taken.
    #[error("address in use")]
    InUse,
    /// Any other failure (errno).
    #[error("socket error (errno {0}){hint}", hint = errno_hint(*.0))]
    Os(i32),
}

/// A message between cores of one node: control only. The receiver downcasts.
pub type MeshMsg = Box<dyn Any + Send>;

/// Rings between the cores of this node.
pub trait Mesh {
    /// Which core this is.
    fn core(&self) -> CoreId;
    /// Queues a message for another core. On refusal the message comes back.
    fn post(&mut self, to: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)>;
}

/// Messages in one mesh ring.
pub const MESH_RING_MESSAGES: usize = 1024;

/// Buffers.
pub trait Buffers {
    /// The core's arena.
    fn arena(&self) -> &Arena;
    /// A buffer of `len` bytes with unspecified contents.
    fn alloc(&self, len: usize) -> Result<IoBuf, NoBuffers> {
        self.arena().alloc(len)
    }
}

/// Everything a service may ask for.
pub trait Env: Clock + Rng + Timers + Disk + Net + Mesh + Buffers {}
impl<T: Clock + Rng + Timers + Disk + Net + Mesh + Buffers> Env for T {}

/// What the world tells a service.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "frames are the common case, and a box would be an allocation each"
)]
pub enum Event {
    /// A timer's time has come.
    Timer {
        /// The submitter's token.
        token: Token,
    },
    /// A disk operation ended. The operation comes back with its buffers.
    DiskDone {
        /// The disk.
        disk: DiskIndex,
        /// The submitter's token.
        token: Token,
        /// What became of it.
        result: Result<(), DiskError>,
        /// The operation; a successful read's buffer is filled.
        op: DiskOp,
    },
    /// A listener has a new connection.
    Accepted {
        /// The new connection.
        conn: ConnId,
        /// The listener's token.
        token: Token,
        /// Where it comes from.
        from: SocketAddr,
    },
    /// Our connection is established.
    Connected {
        /// The connection.
        conn: ConnId,
    },
    /// A frame arrived.
    Frame {
        /// The connection.
        conn: ConnId,
        /// The frame.
        frame: Frame,
    },
    /// Bytes arrived on a raw connection.
    Bytes {
        /// The connection.
        conn: ConnId,
        /// The bytes.
        bytes: IoBuf,
    },
    /// The connection has ended. This is its last event.
    Closed {
        /// The connection.
        conn: ConnId,
        /// Why it ended.
        reason: CloseReason,
    },
    /// A message from another core.
    Mesh {
        /// The sender.
        from: CoreId,
        /// The message.
        msg: MeshMsg,
    },
}

/// The state machine a core runs.
pub trait Service {
    /// Called once, before any event.
    fn start(&mut self, env: &mut dyn Env);
    /// Called before a batch of several events, which come one by one right after: a service may prefetch what
    /// they will need. It must not matter whether this is called.
    fn coming(&self, _events: &VecDeque<Event>) {}
    /// Called for every event. Bounded work.
    fn event(&mut self, env: &mut dyn Env, event: Event);
    /// Called once after every batch of events, and never without one.
    fn flush(&mut self, env: &mut dyn Env);
    /// Whether a peer owes an answer, which is worth polling for. It must not matter whether this is called.
    fn awaits_reply(&self) -> bool {
        false
    }
    /// Whether the core may end (after a stop was asked for through the mesh).
    fn finished(&self) -> bool {
        false
    }
}
