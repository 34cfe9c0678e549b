//! The state that all operations work on.

use crate::Bug;
use crate::clients::ClientLease;
use crate::data::InFlightWrite;
use crate::inode::InodeRow;
use crate::lapses::Lapses;
use crate::lock_queue::LockQueue;
use crate::opens::DeferredOpens;
use crate::retention::Retention;
use crate::space_grants::{Entitlement, SpaceGrants};
use files_protocol::{ClientId, Error, Handle, IdempotencyKey, Inode, Receipt, Reply, Time};
use placement::files::KEEP_EXPIRED_S;
use placement::losses::Ledger;
use reactor::{Mono, Planted};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use volume::lost::Losses;
use volume::{Database, Io, Limits, Now, OpError, Result, Settlement, Space, Steps, UndoMap, VolumeIdentity};

/// The most rows that one step of longer work touches.
pub(crate) const STEP_ROWS: u64 = 1000;
/// The setting with a bound above all inode numbers that were given out.
pub(crate) const NEXT_INODE: &str = "next inode";

const NS_PER_US: i64 = 1_000;
const US_PER_MS: u64 = 1_000;
/// If the clock is behind the last timestamp by less than this, timestamps keep rising. Beyond that they follow the clock back.
const CLOCK_SETBACK_NS_MAX: i64 = 1_000_000_000;

/// The settings of a file system's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileSystemConfig {
    pub limits: Limits,
    /// Raising this number asks for all buffers, ahead of a snapshot: see [`flushed`](crate::FileSystemVolume::flushed).
    pub flush_request: u64,
    /// How long a silent client keeps what nobody wants, in seconds. `None` is [`KEEP_EXPIRED_S`].
    pub keep_expired_s: Option<u64>,
    /// The volume's tenant is suspended, so that its clients may have no way to renew their leases.
    pub is_closed: bool,
    /// The simulator lowers the bound on cache leases, so that it is reached.
    pub holder_leases_max: Option<usize>,
    /// Only the simulator plants a bug.
    pub planted: Planted<Bug>,
}

impl FileSystemConfig {
    pub(crate) fn keep_expired_ms(&self) -> u64 {
        self.keep_expired_s.unwrap_or(KEEP_EXPIRED_S).saturating_mul(1000)
    }
}

/// The result of something that can refuse the operation.
pub(crate) type Outcome<T = ()> = Result<T, OpError<Error>>;

/// Clamps a number to SQLite's integers, which are signed.
pub(crate) fn clamp_to_sql(number: u64) -> u64 {
    number.min(i64::MAX as u64)
}

/// How far an operation has come.
#[allow(clippy::large_enum_variant, reason = "most are done at once")]
pub(crate) enum Progress {
    Done(Reply),
    /// The change was made earlier, and its reply is stored already.
    Replayed(Reply),
    /// The operation waits for writes in flight.
    Blocked,
    /// The operation waits for cache leases to end.
    AwaitsLeases,
    /// The table of leases or the queue of a lock has taken the request over.
    Parked,
    /// The operation has done a part, and continues in the next turn.
    Partial,
    /// The operation's data is to be written, each piece at its address.
    Writing {
        write: InFlightWrite,
        pieces: Vec<Io>,
    },
}

/// What a change takes over from the first time that it was made.
#[derive(Clone, Copy)]
pub(crate) struct ReplayedChange {
    pub time: Time,
    pub created: Option<Handle>,
}

impl From<&Receipt> for ReplayedChange {
    fn from(receipt: &Receipt) -> Self {
        Self { time: receipt.time, created: receipt.created }
    }
}

pub(crate) struct State {
    pub db: Database,
    pub space: Space,
    /// The addresses that are marked as lost.
    pub losses: Losses,
    pub ledger: Ledger,
    pub identity: VolumeIdentity,
    pub limits: Limits,
    pub planted: Planted<Bug>,
    pub now: Now,
    pub last_timestamp: Time,
    /// This is set while a change is replayed.
    pub replayed: Option<ReplayedChange>,
    /// The rows of `inodes` that the current request has changed, in the order of their numbers.
    pub changed: RefCell<Vec<InodeRow>>,
    pub next_inode: u64,
    /// The row of `inodes` that was found last, as it is stored now. Most requests begin at the same file as the one before.
    pub cached_inode: Cell<Option<InodeRow>>,
    pub leases: UndoMap<ClientId, ClientLease>,
    /// The longest silence of a client that is not evicted.
    pub keep_expired_ms: u64,
    /// At the last tick some client had expired.
    pub has_expired_clients: bool,
    /// A client has been heard whose silence is stored.
    pub has_outdated_silences: bool,
    /// A request has been refused for lack of space since the last tick.
    pub has_lacked_space: bool,
    /// A lost page has kept the takeover from counting all open files and locks.
    pub are_counts_partial: bool,
    pub retention: Retention,
    pub lapses: Lapses,
    pub space_grants: SpaceGrants,
    /// The space that the current request may take.
    pub entitlement: Entitlement,
    pub deferred_opens: DeferredOpens,
    pub lock_queue: LockQueue,
    /// The writes in flight by their tags, and so in the order of their start.
    pub writes: BTreeMap<u64, InFlightWrite>,
    /// The rows of the table `hot`, each with the time of the file's last write.
    pub hot: UndoMap<Inode, Mono>,
    /// The next leader may take a file for hot that no longer is.
    pub has_uncommitted_unmark: bool,
    /// No answer may leave before the next commit.
    pub must_commit: bool,
    /// No data may be written before the next commit.
    pub has_uncommitted_reservation: bool,
    /// One of the tables `doomed`, `leaving` and `retagging` may have rows.
    pub has_background_work: bool,
    /// The last row of `doomed` whose work has met a lost page in this round of background work, or 0.
    pub stuck_deletion: u64,
    /// The same for `leaving`.
    pub stuck_client: u64,
    /// The last step of retagging has met a lost page.
    pub is_retagging_stuck: bool,
}

impl Steps for State {
    fn storage(&mut self) -> (&mut Database, &mut Space) {
        (&mut self.db, &mut self.space)
    }

    fn settle(&mut self, settlement: Settlement) {
        self.leases.settle(settlement);
        self.retention.settle(settlement);
        self.hot.settle(settlement);
        self.deferred_opens.settle(settlement);
        if settlement == Settlement::Undo {
            self.cached_inode.set(None);
        }
    }
}

impl State {
    pub(crate) fn new(
        db: Database,
        identity: VolumeIdentity,
        config: FileSystemConfig,
        now: Now,
    ) -> Result<Self> {
        let next_inode = db.setting(NEXT_INODE)?.unwrap_or(Inode::SNAPSHOTS.0 + 1);
        Ok(Self {
            losses: Losses::load(&db)?,
            ledger: Ledger::default(),
            db,
            space: Space::default(),
            identity,
            limits: config.limits,
            planted: config.planted,
            now,
            last_timestamp: Time::default(),
            replayed: None,
            changed: RefCell::default(),
            next_inode,
            cached_inode: Cell::new(None),
            leases: UndoMap::default(),
            keep_expired_ms: config.keep_expired_ms(),
            has_expired_clients: false,
            has_outdated_silences: false,
            has_lacked_space: false,
            are_counts_partial: false,
            retention: Retention::default(),
            lapses: Lapses::default(),
            space_grants: SpaceGrants::default(),
            entitlement: Entitlement::Free,
            deferred_opens: DeferredOpens::default(),
            lock_queue: LockQueue::default(),
            writes: BTreeMap::new(),
            hot: UndoMap::default(),
            has_uncommitted_unmark: false,
            must_commit: false,
            has_uncommitted_reservation: false,
            has_background_work: identity.snapshot.is_none(),
            stuck_deletion: 0,
            stuck_client: 0,
            is_retagging_stuck: false,
        })
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.identity.snapshot.is_some()
    }

    /// The time of a change. It differs from the last one, however coarse the clock. The clock counts milliseconds, and the
    /// microseconds are the hold's: so a leader whose clock is behind repeats no time that the last one gave and never committed.
    pub(crate) fn next_timestamp(&mut self) -> Time {
        if let Some(replayed) = self.replayed {
            return replayed.time;
        }

        let hold_ns = (self.identity.hold.0 % US_PER_MS) as i64 * NS_PER_US;
        let wall_ns = self.now.wall.0.saturating_sub(hold_ns);
        let last_ns = self.last_timestamp.0;

        let is_behind = (0..CLOCK_SETBACK_NS_MAX).contains(&last_ns.saturating_sub(wall_ns));
        self.last_timestamp = Time(if is_behind { last_ns.saturating_add(1) } else { wall_ns });
        self.last_timestamp
    }

    /// States an invariant. A planted bug may break it: the simulator has to see those by their effects.
    #[track_caller]
    pub(crate) fn holds(&self, is_true: bool) {
        if self.planted.any() {
            return;
        }
        reactor::invariant::holds(is_true);
    }

    pub(crate) fn note_changed(&self, file: &InodeRow) {
        let mut changed = self.changed.borrow_mut();
        changed.retain(|other| other.id != file.id);
        let place = changed.partition_point(|other| other.id < file.id);
        changed.insert(place, *file);
    }

    pub(crate) fn changed_inodes(&self) -> Vec<Inode> {
        self.changed.borrow().iter().map(|file| file.id).collect()
    }

    pub(crate) fn is_being_written(&self, inode: Inode) -> bool {
        self.writes.values().any(|write| write.file.id == inode)
    }

    /// The keys of the writes that have begun and have no stored reply yet.
    pub(crate) fn keys_in_flight(&self) -> impl Iterator<Item = IdempotencyKey> {
        self.writes.values().filter_map(|write| write.key)
    }
}
