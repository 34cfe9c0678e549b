//! What all operations work on.

use crate::Bug;
use crate::clients::Member;
use crate::data::Writing;
use crate::node::Node;
use crate::retention::Retention;
use files_protocol::{ClientId, Error, Inode, Reply, Time};
use reactor::Mono;
use std::cell::Cell;
use std::collections::BTreeMap;
use volume::{Database, Io, Limits, Now, Space, VolumeIdentity};

/// Rows that one step of longer work touches.
pub(crate) const STEP_ROWS: u64 = 1000;

pub(crate) type Fail = volume::Fail<Error>;
pub(crate) type Outcome<T> = Result<T, Fail>;
/// Of what refuses nothing.
pub(crate) type Stored<T = ()> = Result<T, volume::Error>;

/// Refuses unless something holds.
pub(crate) fn require(holds: bool, otherwise: Error) -> Outcome<()> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

/// How far an operation has come.
#[allow(clippy::large_enum_variant, reason = "most are done at once")]
pub(crate) enum Step {
    Done(Reply),
    /// It waits for the writes of its file.
    Later,
    /// It has done a part, and goes on in the next turn.
    More,
    /// Its data is to be written, each piece at its address.
    Writing(Writing, Vec<Io>),
}

pub(crate) struct State {
    pub db: Database,
    pub space: Space,
    pub place: VolumeIdentity,
    pub bug: Option<Bug>,
    pub limits: Limits,
    pub now: Now,
    /// The last time that was given to a file.
    pub last_time: Time,
    pub next_inode: u64,
    /// The row of `inodes` that was found last, as it is stored now. Most requests begin at the same file as the one before.
    pub last_found: Cell<Option<Node>>,
    pub members: BTreeMap<ClientId, Member>,
    pub retention: Retention,
    /// Writes in flight, in the order of their start.
    pub writes: BTreeMap<u64, Writing>,
    /// The rows of the table `hot`, each with its last write.
    pub hot: BTreeMap<Inode, Mono>,
    /// No answer leaves before the next commit.
    pub must_commit: bool,
    /// No data is written before the next commit.
    pub has_reserved: bool,
    /// A table of work in steps may have rows.
    pub has_chores: bool,
}

impl State {
    /// The time of a change. It differs from the last one, however coarse the clock. The clock counts milliseconds, and the
    /// microseconds are the hold's: so a leader whose clock is behind repeats no time that the last one gave and never committed.
    pub(crate) fn time(&mut self) -> Time {
        let wall = self.now.wall.0.saturating_sub((self.place.hold.0 % 1_000) as i64 * 1_000);
        let is_behind = (0..1_000_000_000).contains(&self.last_time.0.saturating_sub(wall));
        self.last_time = Time(if is_behind { self.last_time.0.saturating_add(1) } else { wall });
        self.last_time
    }

    /// States an invariant. A planted bug may break it: the simulator has to see those by their effects.
    #[track_caller]
    pub(crate) fn holds(&self, is_true: bool) {
        reactor::invariant::holds(is_true || self.bug.is_some());
    }

    pub(crate) fn is_being_written(&self, inode: Inode) -> bool {
        self.writes.values().any(|write| write.inode == inode)
    }
}
