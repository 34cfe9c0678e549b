//! The states of a PG that people see: `starting` (a primary is named and has said nothing yet), `peering`, `active`, `incomplete`
//! (fewer copies than the pool's minimum), `down` (the node's lease is over), `stopping` (its primary has given it away). An
//! active one is `clean` or `degraded`, and may be `recovering`, `toofull`, `misplaced` (all copies are there, some move),
//! `inconsistent` (a scrub's finding is not repaired yet) or `unfound` (no copy of some block is good).

use placement::PgWord;

/// A PG's condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgState {
    /// Every copy that the pool asks for is there, in sync and complete.
    Clean,
    /// Serving with fewer copies, or with some not yet known to be in sync.
    Degraded,
    /// Serving while copies are being made equal.
    Recovering,
    /// Serving with fewer copies, and making some of them equal.
    DegradedRecovering,
    /// As `Recovering`, and a slice is too full for it.
    TooFull,
    /// As `DegradedRecovering`, and a slice is too full for it.
    DegradedTooFull,
    /// Members are being asked and compared; not serving.
    Peering,
    /// Fewer copies than the pool's minimum; not serving.
    Incomplete,
    /// The node's lease is over; not serving.
    Down,
    /// Its primary has given it away, and there is no other yet.
    Stopping,
}

/// All states and their words, in the order of the enumeration.
pub const PG_STATES: [(PgState, &[PgWord]); 10] = [
    (PgState::Clean, &[PgWord::Active, PgWord::Clean]),
    (PgState::Degraded, &[PgWord::Active, PgWord::Degraded]),
    (PgState::Recovering, &[PgWord::Active, PgWord::Recovering]),
    (PgState::DegradedRecovering, &[PgWord::Active, PgWord::Degraded, PgWord::Recovering]),
    (PgState::TooFull, &[PgWord::Active, PgWord::Recovering, PgWord::TooFull]),
    (PgState::DegradedTooFull, &[PgWord::Active, PgWord::Degraded, PgWord::Recovering, PgWord::TooFull]),
    (PgState::Peering, &[PgWord::Peering]),
    (PgState::Incomplete, &[PgWord::Incomplete]),
    (PgState::Down, &[PgWord::Down]),
    (PgState::Stopping, &[PgWord::Stopping]),
];

impl PgState {
    /// Its words in reports, `status` and metrics.
    pub fn words(self) -> impl Iterator<Item = PgWord> {
        PG_STATES.iter().filter(move |(state, _)| *state == self).flat_map(|(_, words)| *words).copied()
    }

    /// Those words as one name.
    pub fn name(self) -> String {
        PgWord::join(self.words())
    }
}

/// What a PG's state says beside how many copies it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PgFlags {
    /// All copies that the pool asks for are there, and some are being moved to where they belong.
    pub misplaced: bool,
    /// Some objects have a bad or different copy that is not repaired yet.
    pub inconsistent: bool,
    /// Some objects have blocks of which no copy is good. Reading them fails; writing them repairs them.
    pub unfound: bool,
}

/// The flags' names, in the order in which a state shows them.
pub const PG_FLAGS: [PgWord; 3] = [PgWord::Misplaced, PgWord::Inconsistent, PgWord::Unfound];

impl PgFlags {
    /// Which are set, in the order of `PG_FLAGS`.
    pub fn set(self) -> [bool; PG_FLAGS.len()] {
        [self.misplaced, self.inconsistent, self.unfound]
    }
}
