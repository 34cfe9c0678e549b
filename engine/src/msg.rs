//! What the control core and the data cores of a node tell each other over the mesh.
//!
//! Control only: no client data takes this way. Each direction has a type of its own, so a core handles all that it can receive.

pub use crate::disk_health::{Fault, WORN_READ_ERRORS};
pub use crate::fullness::FullSlices;
pub use crate::images::ImageEnd;
pub use crate::inventory::SliceInventory;
pub use crate::rights::ImageName;
pub use crate::stalls::{DeviceWork, STALL_NS, StallReport};
pub use engine_store::{Cuts, DamagedPart, JournalRequest, generation};

use crate::config::SliceConfig;
use crate::load::CoreLoad;
use placement::absentee::AbsenteeUpdate;
use placement::late::LateCopies;
use placement::layers::{Layers, Lineage, Seen};
use placement::trouble::LostBlocks;
use placement::{Disk, FailureReason, PgRecord, Pool, ScrubDepth, Settings};
use reactor::session::Denials;
use reactor::{MeshMsg, Mono};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use wire::access::Keyring;
use wire::{CoreId, Epoch, HoldNumber, ImageId, Layer, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// Where a member of a PG is reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The slice.
    pub slice: SliceId,
    /// Its node.
    pub node: NodeId,
    /// The node's running process, as far as known; `None` while it is down.
    pub session: Option<SessionId>,
    /// Its core's address.
    pub addr: SocketAddr,
}

/// A PG of which this core owns a member, as the metadata store has it now.
#[derive(Clone, PartialEq, Debug)]
pub struct PgUpdate {
    /// The PG.
    pub pg: PgId,
    /// Its pool.
    pub pool: Pool,
    /// The record.
    pub record: PgRecord,
    /// The record's modification revision, for compare-and-swap.
    pub revision: Revision,
    /// Every slice named in `acting`, `in_sync` and `target`, resolved.
    pub members: Vec<Member>,
    /// The lost blocks that are on record.
    pub lost: LostBlocks,
    /// The late copies that are on record.
    pub late: LateCopies,
    /// A member that was dropped may not know it yet, and answer reads: its primary must not begin to serve.
    pub awaits_dropped: bool,
}

impl PgUpdate {
    /// Whether every acting member holds all that was acknowledged.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.record.acting.iter().all(|slice| self.record.in_sync.contains(slice))
    }
}

/// A PG's condition, as its primary's core reports it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgReport {
    /// The PG.
    pub pg: PgId,
    /// The epoch for which the report holds.
    pub epoch: Epoch,
    /// `active+clean` and so on, see `placement::PgStat`.
    pub state: String,
    /// Objects on the primary.
    pub objects: u64,
    /// Bytes written in them.
    pub bytes: u64,
    /// Object copies still to be recovered.
    pub missing: u64,
    /// The blocks of each image, ordered by image, once the primary has counted them.
    pub images: Option<Vec<(ImageId, u64)>>,
}

/// What a scrub of a PG found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubReport {
    /// The PG.
    pub pg: PgId,
    /// The depth of the scrub.
    pub depth: ScrubDepth,
    /// Objects looked at.
    pub objects: u64,
    /// Of these, the ones with a copy that was bad or different. They are being recovered.
    pub errors: u64,
}

/// A disk that was opened while the node runs.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenedDisk {
    /// As it is to be registered.
    pub disk: Disk,
    /// The slices of each core.
    pub slices: Vec<(CoreId, Vec<SliceConfig>)>,
}

/// A slice that has been opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// Usable bytes.
    pub size_bytes: u64,
    /// How far it has come, durably. By this an older copy of a slice is known for one (`generation::is_older`).
    pub generation: u64,
    /// These reveal a rollback within one generation.
    pub cuts: Cuts,
}

/// What has become of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record<T> {
    /// It says this now.
    Is(T),
    /// It cannot be read. Its image is left alone until somebody repairs it.
    Damaged,
    /// It was deleted.
    Gone,
}

/// A change of an image's layers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LayerChange {
    /// A change of the image's own record, written at this revision.
    Head(Record<(Layers, Revision)>),
    /// A change of a snapshot's record.
    Snapshot(Layer, Record<Lineage>),
    /// Whether the blocks that only this snapshot holds count for no quota. It follows the change of the snapshot's record.
    Exemption(Layer, bool),
}

/// What the control core sends to a data core.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the mesh boxes each message")]
pub enum ToData {
    /// A PG changed. Newer revisions replace older ones.
    Pg(PgUpdate),
    /// The PG no longer exists, or this core owns no member of it any more.
    PgGone {
        /// The PG.
        pg: PgId,
    },
    /// Until then (this node's clock, drift margin already taken off) primaries may serve.
    Lease {
        /// End of authority.
        until: Mono,
    },
    /// The cluster and session this node runs under; sent once before the first `Pg`.
    Identity {
        /// This process.
        session: SessionId,
    },
    /// Whom the node lets in.
    Keyring(Arc<Keyring>),
    /// The names that rights go by; `None` for an image that is gone. Sent only once there is a restricted key.
    Names(Arc<[(ImageId, Option<Arc<ImageName>>)]>),
    /// What an administrator has set for the whole cluster. Defaults hold until this comes.
    Settings(Settings),
    /// This core's part of `Settings::recovery_rate`, in bytes a second.
    RecoveryRate(Option<std::num::NonZeroU64>),
    /// The slices of the cluster that are so full that clients may put nothing more on them.
    Full(FullSlices),
    /// The images that are at a quota, and get no more space. `None` while the cluster has no quota of bytes.
    OverQuota(Option<Arc<BTreeSet<ImageId>>>),
    /// Who may change an image.
    Hold {
        /// The image.
        image: ImageId,
        /// The holder's number, and whether others may, too; `None` when the image is gone.
        hold: Option<(HoldNumber, bool)>,
    },
    /// An image's contents were replaced.
    Generation {
        /// The image.
        image: ImageId,
        /// How often that has happened; `None` when the image is gone.
        generation: Option<u64>,
    },
    /// An image was created, changed or removed.
    Image {
        /// The image.
        image: ImageId,
        /// Where it ends; `None` when it is gone.
        end: Option<ImageEnd>,
    },
    /// The numbers that `AllImages` does not speak for. It follows the images and layers of its revision.
    Skips(Arc<placement::skips::Skips>),
    /// `Image` has been sent for every image with a lower number. Objects of other such numbers are orphans.
    AllImages {
        /// The number.
        below: ImageId,
    },
    /// All changes of layers up to a revision, ahead of that revision's `Image` and `Pg`. Answered with `Seen`.
    Layers {
        /// The revision.
        revision: Revision,
        /// The changes, oldest first.
        changes: Arc<[(ImageId, LayerChange)]>,
    },
    /// Every core of every live node has seen the layers of this revision.
    Settled(Revision),
    /// `Pg` or `PgGone` has been sent for all records up to a revision. Answered with `RecordsSeen`.
    Records {
        /// The revision.
        revision: Revision,
        /// Primaries that drop a member of this process wait for it. Only then may members answer reads of images.
        is_awaited: bool,
    },
    /// Compare the copies of a PG whose primary is here; `Scrubbed` follows unless its record changes.
    Scrub {
        /// The PG.
        pg: PgId,
        /// The depth of the scrub.
        depth: ScrubDepth,
    },
    /// No placement group counts on this damaged slice any more, or a person has accepted the loss: it is to open with what is left.
    Salvage {
        /// The slice.
        slice: SliceId,
    },
    /// This slice must not serve: its disk has failed elsewhere, or is not what the cluster knows.
    GiveUp {
        /// The slice.
        slice: SliceId,
        /// The reason.
        why: FailureReason,
        /// The kind of failure. Only `Fault::Refused` closes a slice that holds the last copy of something.
        fault: Fault,
    },
    /// The disk of this slice, given up before, has been retired: nothing more is to be said of it. The core takes it no
    /// more while the process lives.
    Forget {
        /// The slice.
        slice: SliceId,
    },
    /// Whether a slice lies on a hard disk.
    Spindle {
        /// The slice.
        slice: SliceId,
        /// The account of the disk's time, if it is one.
        spindle: Option<Arc<crate::Spindle>>,
    },
    /// A disk has come while the node runs: open these slices of it. `SliceOpened` follows for each.
    OpenSlices {
        /// The slices that this core is to own.
        slices: Vec<SliceConfig>,
    },
    /// The answer to `AskOrphanScope`.
    OrphanScope {
        /// The slice.
        slice: SliceId,
        /// The pool.
        pool: PoolId,
        /// What may go.
        scope: OrphanScope,
    },
    /// Passes on `ToControl::KeepJournal`.
    KeepJournal {
        /// The slice.
        slice: SliceId,
        /// What its store is to keep.
        request: Arc<JournalRequest>,
    },
    /// Metadata was restored: say what a slice holds. Answered with `SliceInventory`, unless the slice does not serve.
    TakeInventory {
        /// The slice.
        slice: SliceId,
        /// The pools whose placement groups wait for that, and how many groups each has.
        pools: BTreeMap<PoolId, u32>,
    },
    /// The pools that are being split, with their new numbers of PGs. Answered with `SplitsPrepared`, again and again.
    Splits(BTreeMap<PoolId, u32>),
    /// The host's traffic has changed.
    Traffic(HostTraffic),
    /// A peer that the core has reported as silent is down, or has another session.
    PeerSession {
        /// The peer.
        node: NodeId,
        /// Its present session.
        session: Option<SessionId>,
    },
    /// Somebody asks for the rates: hand over what was counted. Answered with `Load`.
    TakeLoad,
    /// Finish what is in flight, close the slices, answer `Stopped`.
    Stop,
}

/// What a core's slices hold that the metadata has forgotten.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ForgottenObjects {
    /// Images whose numbers were skipped.
    pub images: BTreeSet<ImageId>,
    /// Images with objects above their heads, and those heads.
    pub heads: BTreeMap<ImageId, Layer>,
}

/// What passes a host's link. It explains some loss and delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostTraffic {
    /// It may be saturating the link.
    pub is_loaded: bool,
    /// Its rate in the last second.
    pub mib_per_second: u32,
}

/// What a data core knows of the network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CoreLinks {
    /// The nodes of which it cannot reach some core, each with the session that it knows.
    pub silent: BTreeSet<(NodeId, Option<SessionId>)>,
    /// The payload that it has served and pushed in the last second.
    pub traffic_bytes: u64,
}

/// What the control core receives.
#[derive(Debug)]
pub enum ToControl {
    // From data cores.
    /// The slice is open and can serve (or not). One that has failed may come back.
    SliceOpened {
        /// The slice.
        slice: SliceId,
        /// What was opened, or why it failed.
        result: Result<Opened, String>,
    },
    /// A slice does not open, or will not again, unless it is salvaged. It does not serve.
    SliceDamaged {
        /// The slice.
        slice: SliceId,
        /// The damaged part.
        part: DamagedPart,
        /// The damage, in words for a person.
        why: String,
    },
    /// The slice serves no more.
    SliceFailed {
        /// The slice.
        slice: SliceId,
        /// The reason.
        why: FailureReason,
        /// What it has failed for: the other slices of its disk may have to go, too.
        fault: Fault,
    },
    /// Every open slice of this core has counted its objects for these `ToData::Splits`.
    SplitsPrepared(BTreeMap<PoolId, u32>),
    /// Callers that were refused since the last such message.
    Denied(Denials),
    /// Where this core listens; sent once after start.
    Listening {
        /// The bound address.
        addr: SocketAddr,
        /// The one in the cluster network.
        cluster_addr: Option<SocketAddr>,
    },
    /// This core could not listen: it can serve nobody.
    ListenFailed {
        /// The address wanted.
        addr: SocketAddr,
        /// Why, for a person.
        error: String,
    },
    /// A PG's condition changed.
    PgReport(PgReport),
    /// A member now holds every acknowledged write: add it to `in_sync` if the record is still at this
    /// epoch.
    InSync {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The member.
        slice: SliceId,
    },
    /// A member cannot follow (it missed a write, or its store failed): give the PG a new epoch in which
    /// it is not in sync.
    OutOfSync {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The member.
        slice: SliceId,
        /// The member's store cannot serve at all: leave it out of `acting` too.
        failed: bool,
    },
    /// Sent when it changes, and once a second while a peer is silent.
    Links(CoreLinks),
    /// The primary has stopped, and never serves under this epoch again.
    GivesAway {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The primary.
        slice: SliceId,
    },
    /// The primary lacks much of what another member in sync has: its disk has gone back in time. It does not serve.
    Behind {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The primary.
        slice: SliceId,
    },
    /// The primary needs a new epoch, with everything else as it is.
    Renew {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The primary.
        slice: SliceId,
        /// The new one has to be higher than this, too.
        above: Epoch,
    },
    /// A peer's host refused our connection: its process is gone.
    PeerRefused {
        /// The peer.
        node: NodeId,
    },
    /// Space and object counts of a slice, about once a second and when they changed.
    SliceStat {
        /// The slice.
        slice: SliceId,
        /// Its space, objects and condition.
        stat: placement::SliceStat,
        /// As in `Opened`; 0 while it is not known.
        generation: u64,
    },
    /// A slice has made further changes durable. Sent about once a second.
    Committed {
        /// The slice.
        slice: SliceId,
        /// The last of them.
        log: placement::LogMark,
    },
    /// A slice's device has kept operations waiting for long. Sent at most once per tick.
    Stalled {
        /// The slice.
        slice: SliceId,
        /// When, and for how much work.
        report: StallReport,
    },
    /// A scrub has been through all objects of a PG.
    Scrubbed(ScrubReport),
    /// A PG has other lost blocks than `PgUpdate::lost` says. Repeated until they are on record.
    Lost {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// All its lost blocks.
        lost: LostBlocks,
    },
    /// A PG's record is to say something of an absentee. Repeated until it does.
    Absentee {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// The absentee.
        slice: SliceId,
        /// What the record is to say.
        update: AbsenteeUpdate,
    },
    /// A PG has other late copies than `PgUpdate::late` says. Repeated until they are on record.
    Late {
        /// The PG.
        pg: PgId,
        /// The epoch for which the message holds.
        epoch: Epoch,
        /// All its late copies.
        copies: LateCopies,
    },
    /// A slice holds something of this pool: what of it may be erased? Answered with `OrphanScope`, always.
    AskOrphanScope {
        /// The slice.
        slice: SliceId,
        /// The pool.
        pool: PoolId,
    },
    /// The answer to `TakeInventory`.
    SliceInventory {
        /// The slice.
        slice: SliceId,
        /// What it holds.
        inventory: SliceInventory,
    },
    /// How far this core is with layers; repeated now and then.
    Seen(Seen),
    /// Repeated for as long as there are any.
    Forgotten(ForgottenObjects),
    /// The answer to `Records`.
    RecordsSeen(Revision),
    /// The answer to `TakeLoad`.
    Load(Box<CoreLoad>),
    /// Everything is closed.
    Stopped,

    // From whoever assembled the node.
    /// The node shall hand its work over, and stop.
    Stop,
    /// A disk could not be opened again, as when its file has been deleted: it serves until the process ends, and is lost then.
    DiskFailing {
        /// The disk.
        disk: wire::DiskUuid,
        /// The reason.
        why: FailureReason,
    },
    /// The NVMe drives of a disk have been asked for their health.
    DriveHealth {
        /// The disk.
        disk: wire::DiskUuid,
        /// The worst that they report.
        health: placement::NvmeHealth,
    },
    /// What has passed the host's interface for data in the last second, in the busier direction, for any program.
    PortTraffic {
        /// The rate.
        bytes_per_second: u64,
    },
    /// A disk, or the SSD in front of it, has become shorter while the node runs. A drive that is pulled has no bytes left.
    DiskTruncated {
        /// The disk.
        disk: wire::DiskUuid,
        /// Says which of the two it is.
        why: FailureReason,
    },
    /// A disk is larger than when it was prepared.
    DiskGrown {
        /// The disk.
        disk: wire::DiskUuid,
        /// By how much; 0 when it has its size again.
        unused_bytes: u64,
    },
    /// Whoever assembled the node has a journal of the metadata for the first slice of a disk.
    KeepJournal {
        /// The slice.
        slice: SliceId,
        /// What its store is to keep. The outcome is noted in it.
        request: Arc<JournalRequest>,
    },
    /// What became of a disk that `StatusInner::wanted_disks` named.
    DiskOpened {
        /// The number of the request.
        ticket: u64,
        /// The disk and which core owns which of its slices, or why there is none.
        result: Result<OpenedDisk, String>,
    },
}

/// The two ends of the mesh, which carries messages of any type.
pub trait MeshMessage: Sized + Send + 'static {
    /// Boxes the message for the mesh.
    fn into_mesh(self) -> MeshMsg {
        Box::new(self)
    }

    /// Unboxes a message. One of another type comes back as the error.
    fn from_mesh(msg: MeshMsg) -> Result<Self, MeshMsg> {
        msg.downcast().map(|msg| *msg)
    }
}

impl MeshMessage for ToData {}
impl MeshMessage for ToControl {}

/// What may go of a pool on a slice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OrphanScope {
    /// Nothing: it cannot be told yet.
    Unknown,
    /// All of it: there was such a pool, and it has been removed.
    PoolRemoved,
    /// What belongs to these PGs.
    Of {
        /// How many PGs the pool has.
        pg_count: u32,
        /// Those whose copies all lie elsewhere and in sync.
        settled: BTreeSet<u32>,
    },
}
