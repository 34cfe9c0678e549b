//! Deliberate bugs, to prove that tests and the simulator detect them: see `reactor::Planted`.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// The director replaces a primary as soon as a peer reports its node unreachable, although its
    /// lease still runs.
    DemoteBeforeLeaseExpiry,
    /// The director takes any live member as the new primary, in sync or not.
    PickStalePrimary,
    /// Authority is counted from the arrival of the renewal's answer, without a margin for drift.
    LeaseWithoutMargin,
    /// A node whose lease was lost registers again under its old session.
    KeepSessionAfterLostLease,
    /// A disk that has gone back in time joins, and the records keep calling it in sync.
    OldCopyStaysInSync,
    /// An older copy of a disk that a person has accepted wins over newer copies that are out of sync.
    AcceptedCopyWins,
    /// An administrator's command checks, and then acts whatever has happened in between.
    CheckThenAct,
    /// The leader takes its own wall clock for the cluster's date.
    LeaderClockTrusted,
    /// A jump of the date counts as time that has passed.
    ClockJumpCounts,
    /// The children of a split are placed like the PGs of a new pool.
    ChildPlacedAfresh,
    /// The children of a split get the members that their parents had while those still served.
    ChildrenCopiedEarly,
    /// The children of a split move before the disks' catalogues have the new count.
    MovesBeforeCatalogues,
    /// A voter that is gone keeps its vote.
    VoteForgotten,
    /// Restored metadata stays as one host knew it, although the catalogues of other hosts are newer.
    OlderStateBelieved,
    /// A removed snapshot goes although clones need it.
    ParentCollected,
    /// A rollback forgets the rollbacks that its snapshot was taken after.
    RollbackForgetsGaps,
    /// Members are counted, not positions: the old and the new holder of one shard pass for two.
    MembersCounted,
    /// Disks behind one SSD pass for different failure domains.
    SsdIgnored,
    /// Placement looks at hosts only.
    RacksIgnored,
    /// A change of the cluster's secret does not wait for nodes that are down.
    SecretNotAwaited,
    /// Data cores are not told that a key was removed.
    RemovedKeyStays,
    /// A member that works badly is left out as soon as its PG can serve without it, also with no redundancy.
    SpeedBeforeRedundancy,
    /// Missing copies are made wherever placement wants them, however full that makes a slice.
    HealingIgnoresSpace,
    /// A slice keeps the copies that healing has brought it, although clients need the room.
    HealedCopiesStay,
}

/// The bug that is planted, if any.
pub type Planted = reactor::Planted<Bug>;
