//! How a data core is set up, and its bounds.

use crate::memory::MemoryBudget;
use crate::metrics::CoreMetrics;
use crate::planted::Planted;
use engine_store::{SliceGeometry, StoreOptions};
use reactor::{Backoff, DiskIndex};
use std::net::SocketAddr;
use std::sync::Arc;
use wire::{ClusterId, NodeId};

/// A slice that the core owns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceConfig {
    /// The disk it lies on.
    pub disk: DiskIndex,
    /// Where on the disk.
    pub geometry: SliceGeometry,
}

/// How fast scrubs read, in bytes per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubRate {
    /// As configured.
    Fixed(u64),
    /// Fast enough to read all that is stored within `SCRUB_PASS_S`, and no slower than this.
    AtLeast(u64),
}

impl Default for ScrubRate {
    fn default() -> Self {
        Self::AtLeast(SCRUB_BYTES_PER_SECOND)
    }
}

impl ScrubRate {
    /// One core's part of a node's rate.
    pub fn per_core(self, cores: u64) -> Self {
        match self {
            Self::Fixed(rate) => Self::Fixed(rate / cores.max(1)),
            Self::AtLeast(rate) => Self::AtLeast(rate / cores.max(1)),
        }
    }

    /// The rate where this much is stored. It is never 0.
    pub fn bytes_per_second(self, stored_bytes: u64) -> u64 {
        let rate = match self {
            Self::Fixed(rate) => rate,
            Self::AtLeast(rate) => rate.max(stored_bytes / SCRUB_PASS_S),
        };
        rate.max(1)
    }
}

/// Everything a data core needs to know at start.
#[derive(Clone)]
pub struct DataCoreConfig {
    /// The cluster; peers and clients of others are refused.
    pub cluster: ClusterId,
    /// The node this core is part of.
    pub node: NodeId,
    /// Where to listen; port 0 lets the kernel choose.
    pub listen: SocketAddr,
    /// Where it also listens, in the cluster network.
    pub cluster_listen: Option<SocketAddr>,
    /// The core's slices, at most `SLICES_MAX`.
    pub slices: Vec<SliceConfig>,
    /// Where to count; made with `CoreMetrics::new` for the same slices.
    pub metrics: Arc<CoreMetrics>,
    /// How the slice stores run.
    pub store: StoreOptions,
    /// The node's memory. Without it each store has what `store` says.
    pub memory: Option<Arc<MemoryBudget>>,
    /// Bytes that scrubs on this core may read from its own slices per second; members read as much beside.
    pub scrub_rate: ScrubRate,
    /// A disk that ends no operation for this long, in seconds, is given up.
    pub disk_timeout_s: u32,
    /// A disk that had nothing to do for this long, in seconds, is asked whether it is there; 0: never.
    pub disk_probe_s: u32,
    /// Tombstones stay for this long, in seconds, after every copy has them.
    pub tombstones_s: u32,
    /// Objects in a page of a PG's list, at least 1. Tests make it small, so that small PGs take many windows.
    pub window_objects: usize,
    /// Whom it lets in until the control core says otherwise.
    pub keyring: Arc<wire::access::Keyring>,
    /// A deliberate bug, for the simulator's proof that it sees.
    pub planted: Planted,
}

/// A part of a whole, for arithmetic without floating point.
#[derive(Clone, Copy)]
pub struct Fraction<T> {
    pub part: T,
    pub whole: T,
}

pub const NS_PER_MS: u64 = 1_000_000;
pub const NS_PER_S: u64 = 1_000 * NS_PER_MS;

// The sizes of a core's tables and queues.

/// Slices one core may own: their store tokens are numbered by a byte.
pub const SLICES_MAX: usize = 128;
/// Client operations of one connection that may be in flight: several times any sensible depth, and few
/// enough that all answers fit the connection's send queue (`reactor::SEND_QUEUE_FRAMES`).
pub const CONN_OPS_MAX: u32 = 1024;
/// Client operations of one core in flight. Their sub-operations, one per member, must fit one peer
/// connection's send queue beside recovery and peering.
pub const CLIENT_OPS_MAX: usize = 2048;
/// Share of the core's buffer memory up to which client writes are accepted: half. The rest is for what
/// members are sent.
pub const CLIENT_BUFFER_PARTS: Fraction<usize> = Fraction { part: 1, whole: 2 };
/// The same for images within their windows on a contended core: writes that others have queued must not keep them out.
pub const CONTENDED_BUFFER_PARTS: Fraction<usize> = Fraction { part: 5, whole: 8 };
/// Sub-operations in flight on one core as a member: what several peers with full queues can send. A
/// peer that exceeds it is disconnected and sends again later.
pub const SUB_OPS_MAX: usize = 16_384;
/// Repetitions of one change that a member remembers to confirm. Its primary repeats it once per connection, and recovery
/// may; a peer that exceeds it is disconnected and sends again later.
pub const ECHOES_MAX: usize = 64;
/// Connections a core accepts: bounds the memory of unknown peers.
pub const CONNS_MAX: usize = 16_384;
/// The connections of which a key gets its share: as many as clients may have.
pub const SHARED_CONNS_MAX: usize = reactor::ClientPriority::Data.ceiling(reactor::CORE_CONNECTIONS_MAX);
/// Sessions whose last incarnation is remembered after their connection is gone: a delayed frame of an
/// older connection must find it.
pub const SESSIONS_MAX: usize = 32_768;
/// PGs one core takes part in: thousands are normal, more is a broken map.
pub const PGS_MAX: usize = 65_536;

// Connections to peers.

/// First pause before a peer is connected again, in milliseconds.
pub const RECONNECT_MIN_MS: u64 = 10;
/// Longest pause before a peer is connected again: a returning node is found within a quarter of the
/// time that failover may take.
pub const RECONNECT_MAX_MS: u64 = 250;
/// The *reach tick*, at which connections to peers are checked, in milliseconds.
pub const REACH_TICK_MS: u64 = 100;
/// Reach ticks without a frame from a peer after which it is pinged: idle connections cost two small frames a second.
pub const PING_TICKS: u32 = 5;
/// Those after which its connection is replaced, if the kernel is retransmitting.
pub const STUCK_TICKS: u32 = 10;
/// Those after which it is replaced in any case. RDMA has fallen back to TCP by then.
pub const UNANSWERED_TICKS: u32 = 15;
/// Those after which the peer is reported: several new connections have failed, and I/O can still continue within five seconds.
pub const SILENT_TICKS: u32 = 25;
/// Reach ticks after which a connection that does not come about is tried again from another port.
pub const CONNECT_TICKS: u32 = 2;
/// The same for a silent peer, and for one attempt in `PATIENT_ATTEMPT_EVERY`, so that a very late path connects too. The kernel's
/// own attempts would come later and later.
pub const OPENING_TICKS: u32 = 10;
pub const PATIENT_ATTEMPT_EVERY: u32 = 6;
/// Reach ticks between two looks at a sound connection's retransmissions, each of which is a system call.
pub const LOSS_SAMPLE_TICKS: u32 = 30;

// Listing, recovery, and the background's share.

/// Slots of a slice looked at in one step of a listing: some 10 to 20 ns each.
pub const SCAN_SLOTS_PER_STEP: usize = 4096;
/// Objects in a page of a PG's list: 40 KiB on the wire, and about 0.1 ms on either side.
pub const WINDOW_OBJECTS: usize = 1024;
/// What a window of a backfill is charged to the background's share.
pub const WINDOW_COST_BYTES: u64 = 128 << 10;
/// A PG waits for a member out of sync to count a slice of up to this many windows, which takes some 5 ms.
pub const AWAITED_COUNT_WINDOWS: u64 = 64;
/// What an object that is examined or counted in the index costs the background's share.
pub const LISTED_OBJECT_COST_BYTES: u64 = CLIENT_OP_COST_BYTES / 64;
/// Objects a member is asked for at once while it is compared by history: 8 KiB of question, 20 KiB of answer, and
/// their look-up stays far below a millisecond.
pub const LOOKUP_OBJECTS: usize = 512;
/// Scanning steps after one event: bounds an event to about a millisecond.
pub const SCAN_STEPS_PER_EVENT: usize = 4;
/// How much longer a core has to be idle before blocks are moved at full speed, in milliseconds: a scan leaves each core alone while
/// it reads from the others.
pub const MOVE_IDLE_MS: u64 = 300;
/// Steps of moving blocks after one event: each begins a move, or looks at slots for some 20 microseconds.
pub const MOVE_STEPS_PER_EVENT: usize = 8;
/// Moves in flight on one core up to which scans have what they read written back in order. Each holds a buffer of 128 KiB at most.
pub const REWRITES_PER_CORE_MAX: usize = 64;
/// Objects recovered at once in the background on one core while no client is waiting.
pub const RECOVERY_PARALLEL: usize = 16;
/// How far recovery may run ahead of its rate limit, in milliseconds: it makes up for timers that are late.
pub const RECOVERY_BURST_MS: u64 = 20;
/// Fewest copies that a change may be made on while others lack its object, whatever the pool's minimum: a block that
/// decays would be the last of its kind, although there are members that could have it.
pub const COPIES_BESIDE_RECOVERY_MIN: u32 = 2;
/// Part of a busy core's work that recovery, scrub and moving blocks may take together, counted as `CLIENT_OP_COST_BYTES` says.
pub const BACKGROUND_SHARE: Fraction<u64> = Fraction { part: 1, whole: 5 };
/// What a client operation costs a core beside its bytes, in bytes: it takes about as long as reading and
/// checking this many.
pub const CLIENT_OP_COST_BYTES: u64 = 32 << 10;
/// Credit that the background may save up, in bytes: one piece of scrub. More would come out in a burst.
pub const BACKGROUND_CREDIT_MAX_BYTES: i64 = 32 << 10;
/// A core that has answered no client for this long is idle, in milliseconds: longer than a slow disk's write.
pub const CLIENT_IDLE_MS: u64 = 20;
/// Objects in one piece of background work on a hard disk: 1 MiB, which passes the head in half the time of a seek.
pub const PIECE_OBJECTS: usize = 8;
/// A hard disk that has served no client for this long is idle, in milliseconds: longer than a client waits behind a piece.
pub const SPINDLE_IDLE_MS: u64 = 200;
/// Longest pause between two pieces on a hard disk, in milliseconds: the floor, however long a piece has seemed to take.
pub const SPINDLE_PAUSE_MAX_MS: u64 = 1_000;
/// Time in which the background may make up for turns that it could not use, in milliseconds: a piece waits for the
/// clients' operations, and for other disks.
pub const SPINDLE_CATCH_UP_MS: u64 = 250;
/// What recovering an object costs beside its bytes, in bytes.
pub const RECOVERY_COST_BYTES: u64 = 32 << 10;
/// Each of its bytes counts this many times: it is read, sent, received and written, and displaces the clients' data from the caches.
pub const RECOVERY_PASSES: u64 = 5;
/// Pause before an object that could not be recovered is tried again, in milliseconds.
pub const RECOVERY_RETRY_MS: u64 = 1_000;
/// Blocks that are good on no copy are given up after this long, in milliseconds: longer than a controller is away that
/// resets itself, and short beside the time in which the last good copy of everything else may be lost, too.
pub const LOST_AFTER_MS: u64 = 60_000;
/// Reads of lost blocks have them looked for no more often than this, in milliseconds.
pub const LOST_LOOK_MS: u64 = 10_000;

// Scrubs, and the supervision of disks.

/// What scrubs on a node read per second at least by default: a full 4 TB disk in a day, and a small part of what
/// any SSD reads.
pub const SCRUB_BYTES_PER_SECOND: u64 = 48 << 20;
/// Time in which the default rate reads all that a core stores, in seconds: half of the default week between deep scrubs, which
/// leaves the other half to light scrubs and busy hours.
pub const SCRUB_PASS_S: u64 = 84 * 3600;
/// How long a disk may end nothing before it is given up by default, in seconds. Longer than any pause
/// of a healthy drive; shorter than the half minute after which the kernel gives up, because until then the
/// writes of its PGs wait.
pub const DISK_TIMEOUT_S: u32 = 10;
/// How long a disk may have nothing to do before it is asked whether it is there, by default, in seconds. Short
/// beside the time in which a second disk fails, and beside what somebody who has pulled the wrong drive waits for; one
/// read of 4 KiB in it costs nothing. It keeps drives with moving parts from sleeping, so whoever lets them sleep sets
/// another.
pub const DISK_PROBE_S: u32 = 60;
/// Objects checked by scrubs at once on one core while no client is waiting.
pub const SCRUB_PARALLEL: usize = 4;
/// The same while clients are being served.
pub const SCRUB_PARALLEL_BUSY: usize = 1;
/// Blocks of an object that a deep scrub reads and checks at once: some 20 microseconds of a core. An object whole
/// would hold clients up for four times as long.
pub const SCRUB_PIECE_BLOCKS: u32 = 8;
/// PGs whose scrub may wait on one core: the control core asks for one after the other.
pub const SCRUBS_QUEUED_MAX: usize = 64;

// Divergent copies, tombstones and orphans.

/// How long tombstones stay after every copy has them by default, in seconds. A disk that goes back by more than
/// that is known for an older copy of itself: how far it has come is recorded once a minute.
pub const TOMBSTONES_S: u32 = 150;
/// Objects decided at once that a member has in a newer state than its primary: as many as are recovered at once.
pub const DECISIONS_PARALLEL: usize = RECOVERY_PARALLEL;
/// Pause before a decision that the own store had no room for is tried again, in milliseconds.
pub const DECISION_RETRY_MS: u64 = 20;
/// Objects in which a copy in sync may be older than others without having gone back in time: those with a change in flight
/// when a primary dies, of which a busy PG has some dozen.
pub const BEHIND_OBJECTS_MAX: usize = 64;
/// Epochs left out behind the highest one on any disk when the metadata has gone back: disks that are away may know some
/// more.
pub const EPOCHS_SKIPPED: u64 = 1_000;
/// Tombstones purged at once.
pub const PURGE_PARALLEL: usize = 8;
/// Objects that have been left behind and are being erased at once: each is two records of the log.
pub const ERASE_PARALLEL: usize = 16;
/// What erasing one costs, in bytes: no data is read or written, only the log grows.
pub const ERASE_COST_BYTES: u64 = 8 << 10;
/// How long erasing leaves a store alone that takes nothing before a checkpoint has ended, in milliseconds: a fraction
/// of what a checkpoint takes.
pub const ERASE_BUSY_MS: u64 = 10;
/// How long after a start, or after PGs have left, what they left behind is looked for, in milliseconds: they leave
/// by the dozen.
pub const ORPHANS_FIRST_MS: u64 = 1_000;
/// How long after a pass that had to leave something there the next one is made. A pass takes a core some 15 ns a slot, so with
/// ten million slots the longest pause costs a quarter of a percent of a core.
pub const ORPHANS_RETRY: Backoff = Backoff { min_ms: 10_000, max_ms: 60_000 };

// Reports, housekeeping and shutdown.

/// Shortest time between two reports of a PG whose counts change, in milliseconds.
pub const REPORT_INTERVAL_MS: u64 = 200;
/// The same while the cluster has a quota of bytes. A writer passes its quota by what it writes until it is counted.
pub const QUOTA_REPORT_INTERVAL_MS: u64 = 50;
/// Housekeeping: statistics, forgotten peers, repeated reports, in milliseconds.
pub const TICK_MS: u64 = 1_000;
/// Ticks that a primary waits for the record of a newer epoch that a member has shown: records come within
/// milliseconds, after an election of the metadata group within a second.
pub const SUPERSEDED_TICKS_MAX: u32 = 3;
/// Shortest time between two warnings about frames of epochs that no record knows, in milliseconds: they are counted, and
/// whoever sends them must not fill the log.
pub const UNKNOWN_EPOCH_QUIET_MS: u64 = 10_000;
/// How long `Stop` waits for operations in flight, in milliseconds.
pub const STOP_LIMIT_MS: u64 = 500;
/// How long closing a slice may take, in milliseconds, before the stop continues without it: its disk hangs. The
/// process gives up after eight seconds in all. What is acknowledged is durable anyway.
pub const CLOSE_LIMIT_MS: u64 = 5_000;
/// Messages for the control core that may wait for room in the mesh before reports are dropped (they are
/// repeated): several per PG.
pub const OUTBOX_MAX: usize = 8_192;
