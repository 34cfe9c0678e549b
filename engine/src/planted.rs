//! Deliberate bugs of a data core, to prove that tests and the simulator can see: see `reactor::Planted`.

/// A bug of the data core.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Bug {
    /// Members and primaries do not look at the epoch of what they are asked to do.
    SkipEpochCheck,
    /// After a split, a parent continues under the old count.
    ParentKeepsCount,
    /// The children of a split know nothing of the changes that their parents have made.
    DedupStaysWithParent,
    /// A pass for orphans goes by the count from before a split.
    OrphansByOldCount,
    /// A write is acknowledged when the first copy has it.
    AckBeforeAllMembers,
    /// A primary serves without looking at its lease.
    ReadFromStalePrimary,
    /// A read does not wait for in-flight writes that it overlaps.
    ReadOverlappingInflight,
    /// After a reconnection the sub-operations in flight are taken for acknowledged.
    ForgetResend,
    /// A fresh primary believes that its members equal it.
    SkipListOnFreshPrimary,
    /// Writes to an object continue while it is being pushed.
    PushWithoutBlockingWrites,
    /// A member applies a sub-write to whatever it has, and the primary does not recover the object first.
    AcceptOutOfOrderSubwrite,
    /// An older connection of a session stays welcome beside a newer one.
    OldIncarnationAccepted,
    /// A primary does not recognise changes that are sent again.
    ForgetOrigins,
    /// A scrub finds what is bad and leaves it.
    ScrubRepairsNothing,
    /// Blocks that the store has not verified are sent with the checksums of what was read.
    UnverifiedReadResummed,
    /// Changes of an object continue while a scrub compares its copies.
    ScrubWithoutHold,
    /// What the history does not name is taken for equal, whatever the digests say.
    TrustHistory,
    /// A member in sync that the histories do not explain catches up behind a cursor, while the PG serves.
    InSyncCatchesUpLater,
    /// A member is overwritten without a look for forgotten writes.
    BackfillWithoutSurvey,
    /// A write goes to an object of a member that is being surveyed, whatever it has there.
    SuspectOverwritten,
    /// A member counts as complete after its first window.
    JoinBeforeCursorEnds,
    /// A member counts towards the pool's minimum for objects beyond its cursor.
    UncomparedCountsAsCopy,
    /// Tombstones are purged while a member's cursor has not passed them.
    PurgeBehindBackfill,
    /// Forgotten writes come back from a late copy although a snapshot reads their objects.
    RestoredIntoSnapshot,
    /// What a PG once left behind is erased although the PG has come back.
    EraseReturned,
    /// Of the blocks that a member needs of an object, the first is left out.
    PushTooLittle,
    /// A store that stops with nobody waiting for it stays in service.
    StoppedStoreUnnoticed,
    /// A member that restarts under the same record is believed to hold what it had confirmed.
    BelieveRestarted,
    /// Members out of sync take part when the newest state of an object is looked for.
    OutOfSyncCompetes,
    /// What is decided against a newer state keeps its version.
    UndoneWithoutStamp,
    /// Tombstones go as soon as every copy has them.
    PurgeAtOnce,
    /// With a newer state the memory of the changes in it is not taken over.
    LeaveOriginsBehind,
    /// A primary continues under an epoch that its disks know already.
    ReuseEpochs,
    /// A slice that has failed is opened again while the device still works on what the former store gave it.
    ReopenTooSoon,
    /// A primary whose slice has failed serves again under the same epoch when the slice is back.
    ServeAfterFailure,
    /// Changes of an object continue while a block is read that a write is to be merged into.
    MergeWithoutHold,
    /// Whoever has lost an image to another client may continue changing it.
    IgnoreHolds,
    /// Changes go to a new layer before all primaries have heard of the snapshot.
    CutWithoutPause,
    /// After a rollback, writes go to objects that snapshots have.
    WriteIntoSnapshot,
    /// A read waits only for the object in its top layer.
    LowerLayersNotAwaited,
    /// A change that is sent again is recognised only in the layer that it would go to now.
    RepeatedAfterSnapshot,
    /// A block that a client has merged with the parent's overwrites one that the clone has got meanwhile.
    CopyUpOverwrites,
    /// Discarding inherited blocks does nothing.
    DiscardShowsParent,
    /// Compaction takes a clone for an image without a parent.
    WhiteoutsOfCloneDropped,
    /// Compaction continues with a move although the stack has changed.
    MoveIgnoresWrites,
    /// Flattening copies only what the head inherits.
    FlattenForgetsSnapshots,
    /// A member serves snapshots without a seal.
    ReadUnsealedCopy,
    /// A read that has some of its blocks takes the parent's for zeroes.
    PartialReferralDropped,
    /// An image scan of differences leaves out what was discarded.
    DiffMissesDiscards,
    /// Nothing is compacted after a snapshot's removal.
    RemovalFreesNothing,
    /// An image scan of a snapshot shows changes that a failover can still undo.
    ScanShowsUnconfirmed,
    /// A page of an image scan ends in the middle of a stack.
    PageEndsInStack,
    /// An image scan continues from a cursor of an earlier epoch.
    CursorOutlivesEpoch,
    /// An image that nobody holds is taken for unchanged.
    UnheldImageIsUnchanged,
    /// A discard makes a new object of whiteouts although a copy lies on a full slice.
    WhiteoutsIgnoreFull,
    /// A member that returns waits for room like a new copy, and the compaction of a coded pool waits for that member.
    FreeingAwaitsRecovery,
    /// An object stays when its last block is discarded.
    EmptyObjectsStay,
    /// An epoch serves while a member that it has dropped still answers reads.
    NearReadUnfenced,
    /// A member answers reads of images without a seal.
    NearReadUnsealed,
    /// A member answers reads of images when its node's lease is over.
    NearReadWithoutLease,
    /// A member answers with changes of other clients that have not ended.
    NearReadUnconfirmed,
    /// A member keeps no former version of a shard.
    StableAtOnce,
    /// A change is called stable when N members have it.
    StableWithEnough,
    /// A coded object has several changes in flight.
    TwoInFlight,
    /// A member that is given a winner does not keep its base.
    CompletingDropsBase,
    /// A winner is stamped before all members in sync have it.
    StampBeforeCompleting,
    /// A version wins only if every member has it.
    RollBackUnlessAllHaveIt,
    /// Members that lag behind a new primary are simply recovered.
    NoDivergenceWhenNewest,
    /// A new primary makes its own version stable although it is divergent.
    StableWhileDivergent,
    /// A change that was rolled back is still recognised when it is sent again.
    OriginsSurviveUndo,
    /// Other blocks are read for the parity without holding the object, and are used whatever its version.
    RowsOfAnotherVersion,
    /// The blocks of a member that is left out are taken for zeroes.
    AbsentShardIsZeroes,
    /// Shards of another position pass for the right ones.
    StraysCount,
    /// A member answers reads with blocks that may yet be undone.
    ShardReadsTentative,
    /// Recovery takes whiteouts for holes.
    MarksFromBytes,
    /// Blocks are discarded without a change of their parity.
    TrimLeavesParity,
    /// A block that cannot be found is encoded as zeroes, without a mark.
    LostBecomesZeroes,
    /// A payload is encoded without a look at its checksums.
    PayloadUnchecked,
    /// A change goes to the layer that was right before its rows were read.
    NoCheckAfterRows,
    /// A member does not hear what is stable while changes wait for its store.
    StableBehindParked,
}

impl Bug {
    /// All of them, with their names in reports.
    pub const ALL: &[(Self, &str)] = &[
        (Self::SkipEpochCheck, "engine-skip-epoch-check"),
        (Self::ParentKeepsCount, "split-parent-keeps-count"),
        (Self::DedupStaysWithParent, "split-dedup-stays-with-parent"),
        (Self::OrphansByOldCount, "split-orphans-by-old-count"),
        (Self::AckBeforeAllMembers, "engine-ack-before-all-members"),
        (Self::ReadFromStalePrimary, "engine-read-from-stale-primary"),
        (Self::ReadOverlappingInflight, "engine-read-overlapping-inflight"),
        (Self::ForgetResend, "engine-forget-resend"),
        (Self::SkipListOnFreshPrimary, "engine-skip-list-on-fresh-primary"),
        (Self::PushWithoutBlockingWrites, "engine-push-without-blocking-writes"),
        (Self::AcceptOutOfOrderSubwrite, "engine-accept-out-of-order-subwrite"),
        (Self::OldIncarnationAccepted, "engine-old-incarnation-accepted"),
        (Self::ForgetOrigins, "engine-forget-origins"),
        (Self::ScrubRepairsNothing, "engine-scrub-repairs-nothing"),
        (Self::UnverifiedReadResummed, "engine-unverified-read-resummed"),
        (Self::ScrubWithoutHold, "engine-scrub-without-hold"),
        (Self::TrustHistory, "engine-trust-history"),
        (Self::InSyncCatchesUpLater, "backfill-in-sync-catches-up-later"),
        (Self::BackfillWithoutSurvey, "backfill-without-survey"),
        (Self::SuspectOverwritten, "backfill-suspect-overwritten"),
        (Self::JoinBeforeCursorEnds, "backfill-join-before-cursor-ends"),
        (Self::UncomparedCountsAsCopy, "backfill-uncompared-counts-as-copy"),
        (Self::PurgeBehindBackfill, "backfill-purge-behind-cursor"),
        (Self::RestoredIntoSnapshot, "late-restored-into-snapshot"),
        (Self::EraseReturned, "engine-erase-returned"),
        (Self::PushTooLittle, "engine-push-too-little"),
        (Self::StoppedStoreUnnoticed, "engine-stopped-store-unnoticed"),
        (Self::BelieveRestarted, "engine-believe-restarted"),
        (Self::OutOfSyncCompetes, "engine-out-of-sync-competes"),
        (Self::UndoneWithoutStamp, "engine-undone-without-stamp"),
        (Self::PurgeAtOnce, "engine-purge-at-once"),
        (Self::LeaveOriginsBehind, "engine-leave-origins-behind"),
        (Self::ReuseEpochs, "engine-reuse-epochs"),
        (Self::ReopenTooSoon, "engine-reopen-too-soon"),
        (Self::ServeAfterFailure, "engine-serve-after-failure"),
        (Self::MergeWithoutHold, "engine-merge-without-hold"),
        (Self::IgnoreHolds, "engine-ignore-holds"),
        (Self::CutWithoutPause, "layers-cut-without-pause"),
        (Self::WriteIntoSnapshot, "layers-write-into-snapshot"),
        (Self::LowerLayersNotAwaited, "layers-lower-layers-not-awaited"),
        (Self::RepeatedAfterSnapshot, "layers-repeated-after-snapshot"),
        (Self::CopyUpOverwrites, "layers-copy-up-overwrites"),
        (Self::DiscardShowsParent, "layers-discard-shows-parent"),
        (Self::WhiteoutsOfCloneDropped, "layers-whiteouts-of-clone-dropped"),
        (Self::MoveIgnoresWrites, "layers-move-ignores-writes"),
        (Self::FlattenForgetsSnapshots, "layers-flatten-forgets-snapshots"),
        (Self::ReadUnsealedCopy, "layers-read-unsealed-copy"),
        (Self::PartialReferralDropped, "layers-partial-referral-dropped"),
        (Self::DiffMissesDiscards, "layers-diff-misses-discards"),
        (Self::RemovalFreesNothing, "layers-removal-frees-nothing"),
        (Self::ScanShowsUnconfirmed, "layers-scan-shows-unconfirmed"),
        (Self::PageEndsInStack, "layers-page-ends-in-stack"),
        (Self::CursorOutlivesEpoch, "layers-cursor-outlives-epoch"),
        (Self::UnheldImageIsUnchanged, "layers-unheld-image-is-unchanged"),
        (Self::WhiteoutsIgnoreFull, "full-whiteouts-admitted"),
        (Self::EmptyObjectsStay, "full-empty-objects-stay"),
        (Self::NearReadUnfenced, "near-read-unfenced"),
        (Self::NearReadUnsealed, "near-read-unsealed"),
        (Self::NearReadWithoutLease, "near-read-without-lease"),
        (Self::NearReadUnconfirmed, "near-read-unconfirmed"),
        (Self::StableAtOnce, "coded-stable-at-once"),
        (Self::StableWithEnough, "coded-stable-with-enough"),
        (Self::TwoInFlight, "coded-two-in-flight"),
        (Self::CompletingDropsBase, "coded-completing-drops-base"),
        (Self::StampBeforeCompleting, "coded-stamp-before-completing"),
        (Self::RollBackUnlessAllHaveIt, "coded-roll-back-unless-all-have-it"),
        (Self::NoDivergenceWhenNewest, "coded-no-divergence-when-newest"),
        (Self::StableWhileDivergent, "coded-stable-while-divergent"),
        (Self::OriginsSurviveUndo, "coded-origins-survive-undo"),
        (Self::RowsOfAnotherVersion, "coded-rows-of-another-version"),
        (Self::AbsentShardIsZeroes, "coded-absent-shard-is-zeroes"),
        (Self::StraysCount, "coded-strays-count"),
        (Self::ShardReadsTentative, "coded-shard-reads-tentative"),
        (Self::MarksFromBytes, "coded-layers-marks-from-bytes"),
        (Self::TrimLeavesParity, "coded-trim-leaves-parity"),
        (Self::LostBecomesZeroes, "coded-lost-becomes-zeroes"),
        (Self::PayloadUnchecked, "coded-payload-unchecked"),
        (Self::NoCheckAfterRows, "coded-layers-no-check-after-rows"),
        (Self::StableBehindParked, "coded-full-stable-behind-parked"),
    ];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(bug, _)| *bug == self).map_or("engine-unlisted", |(_, name)| name)
    }
}

/// Which one is planted, if any.
pub type Planted = reactor::Planted<Bug>;
