//! The kinds of problem, each with its name and severity.

use schemars::JsonSchema;
use serde::{Serialize, Serializer};

/// How serious a problem is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ProblemSeverity")]
pub enum Severity {
    /// The owner may have chosen it. It does not affect the health.
    Note,
    /// Something needs attention.
    Warning,
    /// Some data cannot be read or written.
    Error,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal, $severity:ident;)*) => {
        /// What is wrong. Problems of one severity are listed in this order.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum ProblemKind {
            $($(#[$doc])* $kind,)*
        }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Its name in JSON and metrics, which never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$severity,)*
                }
            }
        }
    };
}

kinds! {
    /// A node reaches no majority of the metadata's voters. Only its metrics can say so.
    NoQuorum = "no_quorum", Error;
    /// Links between nodes are cut, and no part has enough members for some PGs.
    NetworkPartitioned = "network_partitioned", Error;
    /// A record of an image's layers is missing or damaged, or a restore could not bring it back.
    Unreadable = "unreadable", Error;
    /// An image or one of its snapshots has blocks of which no copy is good.
    LostBlocks = "lost_blocks", Error;
    /// The leader of a file system or store cannot read a part of its database.
    DamagedNames = "damaged_names", Error;
    /// Files or objects have lost data, or may have since a loss was accepted.
    LostData = "lost_data", Error;
    /// A late copy keeps acknowledged writes that a drive has forgotten, until a person decides.
    WritesInConflict = "writes_in_conflict", Error;
    /// Such writes have come back, after older data was served.
    WritesRestored = "writes_restored", Warning;
    /// The metadata was restored, and nobody has confirmed it.
    RestoreUnconfirmed = "restore_unconfirmed", Warning;
    /// All nodes of a rack, room or site are down.
    DomainDown = "domain_down", Warning;
    /// A node is down.
    NodeDown = "node_down", Warning;
    /// The cluster continues without a rack, room or site, whose links to the rest are faulty.
    DomainExcluded = "domain_excluded", Warning;
    /// The cluster continues without a node whose links are faulty, or which keeps losing its lease.
    NodeExcluded = "node_excluded", Warning;
    /// Links are lossy or late between too many hosts to exclude any.
    NetworkDegraded = "network_degraded", Warning;
    /// Clients on several hosts have faulty links to a node that the other nodes reach.
    NodeUnreachable = "node_unreachable", Warning;
    /// A node has registered a fault of its own, such as a disk that it cannot open.
    NodeFault = "node_fault", Warning;
    /// A node is drained, or is being drained.
    NodeDrained = "node_drained", Warning;
    /// A node's index alone exceeds its memory budget.
    MemoryExceeded = "memory_exceeded", Warning;
    /// A node refuses clients, because it is near its limit on open files or connections.
    ConnectionLimit = "connection_limit", Warning;
    /// A node's wall clock is far from those of the others.
    ClockWrong = "clock_wrong", Warning;
    /// Slices of a disk have failed.
    DiskFailed = "disk_failed", Warning;
    /// The file system or thin device beneath a sound disk is full.
    HostFull = "host_full", Warning;
    /// A disk still serves, and will soon accept no more writes.
    DiskFailing = "disk_failing", Warning;
    /// A disk is being opened.
    DiskOpening = "disk_opening", Warning;
    /// A disk is much slower than the others of its class, or stutters.
    DiskSlow = "disk_slow", Warning;
    /// Reads of a disk have failed lately.
    DiskReadErrors = "disk_read_errors", Warning;
    /// An NVMe drive reports a critical warning.
    DriveWarning = "drive_warning", Warning;
    /// A disk has gone back in time, and is being recovered.
    DiskRolledBack = "disk_rolled_back", Warning;
    /// A disk is drained, or is being drained.
    DiskDrained = "disk_drained", Warning;
    /// PGs without a complete copy wait for a disk that may have newer data.
    MergeBlocked = "merge_blocked", Warning;
    /// A flag such as `noout` is set.
    FlagSet = "flag_set", Warning;
    /// Slices have reached the threshold `full`.
    SlicesFull = "slices_full", Error;
    /// Slices have reached the threshold `backfillfull`.
    SlicesBackfillFull = "slices_backfill_full", Warning;
    /// Slices have reached the threshold `nearfull`.
    SlicesNearlyFull = "slices_nearly_full", Warning;
    /// A pool has used up its quota of space.
    PoolAtQuota = "pool_at_quota", Error;
    /// A pool has used 90 % of its quota of space.
    PoolNearQuota = "pool_near_quota", Warning;
    /// A key has used up its quota of space.
    KeyAtQuota = "key_at_quota", Warning;
    /// PGs of a pool do not serve.
    PgsNotServing = "pgs_not_serving", Error;
    /// PGs have lost blocks that are not listed by image.
    PgsUnfound = "pgs_unfound", Error;
    /// Recovery waits for space.
    RecoveryTooFull = "recovery_too_full", Warning;
    /// PGs have bad copies that are not repaired yet.
    PgsInconsistent = "pgs_inconsistent", Warning;
    /// PGs lack copies or shards.
    PgsDegraded = "pgs_degraded", Warning;
    /// PGs have all their copies, and are being moved or compared.
    PgsMoving = "pgs_moving", Warning;
    /// A pool is getting more PGs.
    PoolSplitting = "pool_splitting", Warning;
    /// A pool has too few failure domains for its copies or shards.
    PoolUnplaceable = "pool_unplaceable", Warning;
    /// A pool has so few PGs that it loses much capacity, or cannot be balanced.
    TooFewPgs = "too_few_pgs", Warning;
    /// A metadata voter is down.
    VoterDown = "voter_down", Warning;
    /// The metadata has lost committed changes, which a node keeps in a file.
    MetadataRolledBack = "metadata_rolled_back", Warning;
    /// A voter cannot write its metadata region.
    CannotVote = "cannot_vote", Warning;
    /// A node that was emptied still votes.
    VoterLeaving = "voter_leaving", Warning;
    /// A new voter has not received the metadata yet.
    VoterJoining = "voter_joining", Warning;
    /// The metadata store takes no new keys, or soon will not.
    MetadataFull = "metadata_full", Warning;
    /// Fewer nodes vote than are meant to, although the cluster has enough.
    VotersMissing = "voters_missing", Warning;
    /// PGs have missed two deep scrubs.
    ScrubOverdue = "scrub_overdue", Warning;
    /// The index of a hard disk has outgrown its share of an SSD.
    SsdShareFull = "ssd_share_full", Warning;
    /// A part of a service, such as NFS or S3, does not run or would not start again.
    ServicePartFailed = "service_part_failed", Warning;
    /// The holder of the service address does not answer a protocol there.
    ServiceAddressUncovered = "service_address_uncovered", Warning;
    /// Services differ in their NFS port or in TLS, so a failover would break clients.
    ServicesDiffer = "services_differ", Warning;
    /// A bucket's policy tests the client's address, and a gateway was not told whether it is behind a proxy.
    S3ProxyUndeclared = "s3_proxy_undeclared", Warning;
    /// A bucket's stored policy repeats a key of its JSON, so that a part of it is ignored.
    S3PolicyAmbiguous = "s3_policy_ambiguous", Warning;
    /// Nothing expires in a store, because clocks disagree.
    LifecycleWaiting = "lifecycle_waiting", Warning;
    /// A clone inherits from an image in another pool, of which a part does not serve.
    ParentUnavailable = "parent_unavailable", Warning;
    /// An image's schedule takes no snapshots.
    ScheduleOverdue = "schedule_overdue", Warning;
    /// The last runs of `image send` to some target have failed.
    BackupFailing = "backup_failing", Warning;
    /// A backup job has not copied some image for two of its periods.
    BackupLate = "backup_late", Warning;
    /// An image is writable at both sites of a backup job.
    BackupSplit = "backup_split", Error;
    /// A snapshot keeps writes that never reached the other site.
    BackupUnsent = "backup_unsent", Warning;
    /// The services lack a master key of a backup job's source.
    BackupLacksKey = "backup_lacks_key", Warning;
    /// The flattening of a clone waits.
    FlattenStalled = "flatten_stalled", Warning;
    /// What lies past an image's end is not being erased.
    ShrinkStalled = "shrink_stalled", Warning;
    /// An import or a move was cut off.
    ImportStalled = "import_stalled", Warning;
    /// The removal of an image was cut off.
    RemovalStalled = "removal_stalled", Warning;
    /// A file system is exported or mounted, and no service can lead it.
    FsUnserved = "fs_unserved", Error;
    /// A file system is exported or mounted, and is stopped.
    FsStopped = "fs_stopped", Warning;
    /// A file system is exported, and no service can take the service address.
    FsAddressUnheld = "fs_address_unheld", Error;
    /// A file system has used 90 % or more of a quota.
    FsNearQuota = "fs_near_quota", Warning;
    /// A store has a port, and no service can lead it.
    S3Unserved = "s3_unserved", Error;
    /// A store has a port, and is stopped.
    S3Stopped = "s3_stopped", Warning;
    /// Services do not answer at a store's port, or none can take the service address.
    S3Unanswered = "s3_unanswered", Warning;
    /// A store has used 90 % or more of a quota.
    S3NearQuota = "s3_near_quota", Warning;
    /// A client's links to most nodes are faulty.
    ClientIsolated = "client_isolated", Warning;
    /// A client's link to one node, or to a volume's leader, is faulty.
    ClientLinkFaulty = "client_link_faulty", Warning;
    /// A client's requests have waited for 10 s.
    RequestsStalled = "requests_stalled", Error;
    /// A client's requests have waited for 10 s for space, or for a volume to get a leader.
    RequestsPaused = "requests_paused", Warning;
    /// A client with a restricted key reports requests that have waited for 10 s.
    KeyRequestsStalled = "key_requests_stalled", Warning;
    /// Clients report more stalled requests than the list has room for.
    StallsOmitted = "stalls_omitted", Warning;
    /// An upgrade is half done.
    MixedVersions = "mixed_versions", Note;
    /// Nodes run on epoll, because io_uring is forbidden or turned off.
    WithoutIoUring = "without_io_uring", Note;
    /// A client's links to most nodes are late.
    ClientDistant = "client_distant", Note;
    /// A pool's images may grow beyond its capacity.
    Overcommitted = "overcommitted", Note;
    /// A pool holds so much that the loss of a disk or host may not be healed.
    PoolBeyondSafeLevel = "pool_beyond_safe_level", Note;
    /// A key has used 90 % of its quota of space.
    KeyNearQuota = "key_near_quota", Note;
    /// A pool or key has used 90 % or more of its quota of images, snapshots, volumes or metadata.
    CountNearQuota = "count_near_quota", Note;
    /// The copy of the metadata on the disks lacks snapshots or images, for which they have no room.
    DiskCopyIncomplete = "disk_copy_incomplete", Note;
    /// One of several nodes keeps the metadata.
    SingleVoter = "single_voter", Note;
    /// A pool loses data with one disk or host, although the cluster has several.
    NoRedundancy = "no_redundancy", Note;
    /// A pool has no deep scrubs.
    ScrubDisabled = "scrub_disabled", Note;
    /// Not all block maps of a node fit into its memory budget.
    MemoryShort = "memory_short", Note;
    /// A device has grown since it was prepared.
    DiskGrown = "disk_grown", Note;
    /// A disk is much fuller than its class.
    DiskImbalanced = "disk_imbalanced", Note;
    /// A retired disk waits for its replacement.
    ReplacementPending = "replacement_pending", Note;
    /// Nodes lack the label of a rack, room or site.
    LabelMissing = "label_missing", Note;
    /// No pool uses the disks of a class.
    ClassUnused = "class_unused", Note;
    /// A pool mixes hard disks with faster ones.
    ClassesMixed = "classes_mixed", Note;
    /// More PGs would give a pool more capacity.
    FewPgs = "few_pgs", Note;
    /// A part of a service that nobody has asked for does not run.
    OptionalPartFailed = "optional_part_failed", Note;
    /// A service cannot take the service address.
    ServiceAddressRefused = "service_address_refused", Note;
    /// A volume is stopped, and has an unfinished repair.
    RepairUnfinished = "repair_unfinished", Note;
    /// A volume that has clients was stopped with a user's key, or its tenant is suspended or removed.
    TenantVolumeStopped = "tenant_volume_stopped", Note;
    /// A volume has used 90 % or more of a quota, and is a tenant's or got that quota from a user.
    TenantVolumeNearQuota = "tenant_volume_near_quota", Note;
    /// Clients need no key.
    AccessOpen = "access_open", Note;
    /// A cluster with keys does not encrypt its data connections.
    DataUnencrypted = "data_unencrypted", Note;
    /// A change of the cluster's secret is in progress.
    SecretChanging = "secret_changing", Note;
    /// Nodes were left out of the cluster's new secret.
    SecretMissed = "secret_missed", Note;
}

impl ProblemKind {
    /// Whether an image's data is damaged.
    pub fn is_damage(self) -> bool {
        matches!(self, Self::Unreadable | Self::LostBlocks | Self::DamagedNames | Self::LostData)
    }
}

impl ProblemKind {
    /// Whether a node that has lost the quorum still reports it. These are damage, stalled work and lasting conditions, which a stale
    /// copy of the metadata is unlikely to get wrong.
    pub fn outlasts_quorum(self) -> bool {
        matches!(
            self,
            Self::Unreadable
                | Self::LostBlocks
                | Self::DamagedNames
                | Self::LostData
                | Self::WritesInConflict
                | Self::WritesRestored
                | Self::ParentUnavailable
                | Self::ScheduleOverdue
                | Self::BackupFailing
                | Self::FlattenStalled
                | Self::ShrinkStalled
                | Self::ImportStalled
                | Self::RemovalStalled
                | Self::FsUnserved
                | Self::FsStopped
                | Self::FsAddressUnheld
                | Self::FsNearQuota
                | Self::S3Unserved
                | Self::S3Stopped
                | Self::S3Unanswered
                | Self::S3NearQuota
                | Self::MetadataFull
                | Self::VotersMissing
                | Self::ScrubOverdue
                | Self::SsdShareFull
                | Self::SingleVoter
                | Self::NoRedundancy
                | Self::ScrubDisabled
        )
    }
}

impl Serialize for ProblemKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
