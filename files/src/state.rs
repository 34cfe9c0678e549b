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
use volume::{Database, Io, Space};
use wire::{HoldNumber, ImageId, Layer};

/// Rows that one step of longer work touches.
pub(crate) const STEP_ROWS: u64 = 1000;

/// What a leader leads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Place {
    /// The volume.
    pub image: ImageId,
    /// Or this snapshot of it, which needs no hold and cannot be changed.
    pub snapshot: Option<Layer>,
    /// The image's generation.
    pub generation: u64,
    /// Differs between clusters.
    pub cluster: u64,
    /// The number under which it is held.
    pub hold: HoldNumber,
    /// Of the generations of new files.
    pub seed: u64,
    /// See there.
    pub bug: Option<Bug>,
}

/// Notes who has a volume now. A clone, a copy or a rollback has no use for the replies that it finds, nor for whoever had
/// anything open: returns whether this is one.
pub fn claim_volume(db: &Database, place: &Place) -> Result<bool, volume::Error> {
    let mut is_new = false;
    for (name, value) in
        [("cluster", place.cluster >> 1), ("image", place.image.0), ("generation", place.generation)]
    {
        if db.setting(name)? != Some(value) {
            db.set(name, value)?;
            db.run("DELETE FROM replies", [])?;
            is_new = true;
        }
    }
    // So that this commit differs from any torn one whose remains lie after it in the log.
    db.set("hold", place.hold.0).map(|()| is_new)
}

/// Both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// For leases and delays.
    pub mono: Mono,
    /// For the times of files.
    pub wall: Time,
}

impl Now {
    pub(crate) fn ms(self) -> u64 {
        self.mono.0 / 1_000_000
    }
}

/// What the cluster says of a file system's space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    /// Its quota.
    pub bytes: Option<u64>,
    /// The same in files.
    pub files: Option<u64>,
    /// What its pool can still take, if that is known.
    pub pool_free_bytes: Option<u64>,
    /// The pool is full: only the database may still be written, so that files can be removed.
    pub is_pool_full: bool,
}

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
    pub place: Place,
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
        reactor::invariant::holds(is_true || self.place.bug.is_some());
    }

    pub(crate) fn is_being_written(&self, inode: Inode) -> bool {
        self.writes.values().any(|write| write.inode == inode)
    }
}
