//! Deliberate bugs, one per instance, so that a simulator can prove that it would notice them.
//!
//! `StoreOptions::planted` is the switch.

/// A bug of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Bug {
    /// Replay applies the first record of a commit once more after the next commit.
    ApplyRecordTwice,
    /// Completions are given when the commit is submitted.
    AckBeforeDurable,
    /// Reads do not compare checksums.
    SkipReadChecksum,
    /// A superseded block is reused at once.
    ReuseTooEarly,
    /// A superseded block is reused once the superseding commit is durable, before anything durable says so.
    ReuseWhenDurable,
    /// Replay drops the last record of every commit block.
    LoseLastRecord,
    /// A deletion removes the object without a trace.
    ForgetTombstone,
    /// Replay takes a commit whose data may be torn.
    AcceptTornCommit,
    /// The superblock may name a checkpoint whose commits are not durable yet.
    CheckpointTooEarly,
    /// A checkpoint does not give back what was overwritten while the object's page was not in memory.
    LeakSuperseded,
    /// The drive is told that a superseded block is free before anything durable says so.
    DiscardTooEarly,
    /// A move is logged while its data may still be in the drive's cache.
    MoveLoggedTooEarly,
    /// A move is logged for blocks that were overwritten meanwhile, too.
    MoveIgnoresChanges,
    /// A move does not check what it has read, and computes new checksums.
    MoveTrustsBytes,
    /// Write-back takes a hole for free before anything durable names the commit that made it.
    HoleFilledTooEarly,
    /// Data takes all of the front, and leaves none for the records of write-back.
    FrontKeepsNoReserve,
    /// A checkpoint does not log the tentative records again.
    CheckpointForgetsTentative,
    /// Opening takes the blocks of tentative states for free.
    OpeningFreesTentative,
    /// The blocks of the former state are reused once the next one is stable in memory.
    FreeWhenStableInMemory,
    /// Blocks that only the fate of a tentative state frees count as soon free.
    TentativeIsSoonFree,
    /// A pair opens although one of its devices has gone back to an older copy.
    PairTrustsDevices,
    /// What lies on the hard disk of a pair is logged before the hard disk has counted it.
    CountComesLate,
    /// A new row above the base layer is not put into the order of its group.
    RowLeftOutOfOrder,
    /// A commit of many pieces counts as durable when they are in the drive's cache.
    CommitFlushOmitted,
}

impl Bug {
    /// Those that only shards show.
    pub fn of_shards() -> &'static [Bug] {
        &[
            Self::CheckpointForgetsTentative,
            Self::OpeningFreesTentative,
            Self::FreeWhenStableInMemory,
            Self::TentativeIsSoonFree,
        ]
    }

    /// Those that only the listings of groups show.
    pub fn of_groups() -> &'static [Bug] {
        &[Self::RowLeftOutOfOrder]
    }

    /// Those that every slice shows.
    pub fn all() -> &'static [Bug] {
        &[
            Self::ApplyRecordTwice,
            Self::AckBeforeDurable,
            Self::SkipReadChecksum,
            Self::ReuseTooEarly,
            Self::ReuseWhenDurable,
            Self::LoseLastRecord,
            Self::ForgetTombstone,
            Self::AcceptTornCommit,
            Self::CheckpointTooEarly,
            Self::LeakSuperseded,
            Self::DiscardTooEarly,
            Self::MoveLoggedTooEarly,
            Self::MoveIgnoresChanges,
            Self::MoveTrustsBytes,
        ]
    }

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::ApplyRecordTwice => "store-apply-record-twice",
            Self::AckBeforeDurable => "store-ack-before-durable",
            Self::SkipReadChecksum => "store-skip-read-checksum",
            Self::ReuseTooEarly => "store-reuse-too-early",
            Self::ReuseWhenDurable => "store-reuse-when-durable",
            Self::LoseLastRecord => "store-lose-last-record",
            Self::ForgetTombstone => "store-forget-tombstone",
            Self::AcceptTornCommit => "store-accept-torn-commit",
            Self::CheckpointTooEarly => "store-checkpoint-too-early",
            Self::LeakSuperseded => "store-leak-superseded",
            Self::DiscardTooEarly => "store-discard-too-early",
            Self::MoveLoggedTooEarly => "store-move-logged-too-early",
            Self::MoveIgnoresChanges => "store-move-ignores-changes",
            Self::MoveTrustsBytes => "store-move-trusts-bytes",
            Self::HoleFilledTooEarly => "store-hole-filled-too-early",
            Self::FrontKeepsNoReserve => "store-front-keeps-no-reserve",
            Self::CheckpointForgetsTentative => "coded-checkpoint-forgets-tentative",
            Self::OpeningFreesTentative => "coded-opening-frees-tentative",
            Self::FreeWhenStableInMemory => "coded-free-when-stable-in-memory",
            Self::TentativeIsSoonFree => "coded-tentative-is-soon-free",
            Self::PairTrustsDevices => "pair-trusts-devices",
            Self::CountComesLate => "pair-count-comes-late",
            Self::CommitFlushOmitted => "store-commit-flush-omitted",
            Self::RowLeftOutOfOrder => "layers-row-left-out-of-order",
        }
    }
}
