//! What the service adds to each kind of [`volume::Leader`]: its protocol, the rights that its calls need, and its statistics.

use files::{FileSystemConfig, FileSystemVolume};
use files_gateway::FilesProtocol;
use files_protocol::{BufferedChange, ClientId, Op};
use s3::{StoreConfig, StoreStats, StoreVolume};
use s3_gateway::StoreProtocol;
use volume::{ReplyTo, VolumeKind};
use volume_client::{AnswerOf, Protocol};
use wire::ImageId;

/// This bit marks the clients of keys that only read, so that those cannot pose as anybody else.
const READER_BIT: u64 = 1 << 63;

pub(crate) type CallOf<L> = <<L as Lead>::Protocol as Protocol>::Call;

/// What a leader reports for metrics and status.
#[derive(Clone, Copy, Default)]
pub(crate) struct LeaderStats {
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The number of files, or of a store's objects.
    pub files: u64,
    pub requests: u64,
    pub commits: u64,
    pub backlog: u64,
    pub clients: u64,
    pub locks: u64,
    pub leases: u64,
    /// The number of removed files that are still to be deleted.
    pub retained: u64,
    pub has_damaged_names: bool,
    /// The last request for a flush that is served, if the leader takes those.
    pub flushed: Option<u64>,
    /// The last one that a mount has not answered.
    pub partly_flushed: Option<u64>,
    /// The date of a store's next work of its own, or 0 while it has some.
    pub work_due_ms: Option<u64>,
    /// These are all zero for a file system.
    pub store: StoreStats,
}

/// Where a call comes from.
pub(crate) struct CallOrigin {
    pub reply_to: ReplyTo,
    /// The session of the gateway that brings the call.
    pub gateway: u64,
    /// The gateway's key may only read.
    pub is_reader: bool,
}

/// A leader that the service can run.
pub(crate) trait Lead: 'static {
    type Protocol: Protocol;
    type Kind: VolumeKind<Answer = AnswerOf<Self::Protocol>>;

    /// The answer to every call while the volume cannot be read.
    const IO_ERROR: <Self::Protocol as Protocol>::Error;

    /// The volume that a call is for, and whether the call needs the right to write.
    fn needs(call: &CallOf<Self>) -> (ImageId, bool);

    /// Whether the call administers the volume, which a key with the role `client` may not.
    fn is_administrative(call: &CallOf<Self>) -> bool;

    /// Whether the call shows that somebody uses the volume.
    fn is_use(call: &CallOf<Self>) -> bool;

    /// The supervisor describes every volume both ways. This takes what applies to the kind, and the limits of the store.
    fn config(store: StoreConfig, file_system: FileSystemConfig) -> <Self::Kind as VolumeKind>::Config;

    fn request(origin: CallOrigin, call: CallOf<Self>) -> <Self::Kind as VolumeKind>::Request;

    /// The statistics that only the kind knows. The others are left at zero.
    fn stats(kind: &Self::Kind) -> volume::Result<LeaderStats>;
}

fn mark_client(client: &mut ClientId, origin: &CallOrigin) {
    if origin.is_reader {
        client.0 |= READER_BIT;
    } else {
        client.0 &= !READER_BIT;
    }
}

impl Lead for files::Leader {
    type Protocol = FilesProtocol;
    type Kind = FileSystemVolume;

    const IO_ERROR: files_protocol::Error = files_protocol::Error::Io;

    fn needs(call: &CallOf<Self>) -> (ImageId, bool) {
        (call.handle.image, call.op.is_write())
    }

    fn is_administrative(call: &CallOf<Self>) -> bool {
        matches!(call.op, Op::SetQuota { .. } | Op::Evict(_) | Op::Free { .. })
    }

    fn is_use(_: &CallOf<Self>) -> bool {
        true
    }

    fn config(store: StoreConfig, file_system: FileSystemConfig) -> FileSystemConfig {
        FileSystemConfig { limits: store.limits, ..file_system }
    }

    fn request(origin: CallOrigin, mut call: CallOf<Self>) -> files::Request {
        if let Some(client) = &mut call.credentials.client {
            mark_client(client, &origin);
        }
        if let Op::Adopt { owner, .. } | Op::Flush(BufferedChange::Adopt { owner, .. }) | Op::Rejoin(owner) =
            &mut call.op
        {
            mark_client(owner, &origin);
        }
        files::Request { reply_to: origin.reply_to, gateway: origin.gateway, call }
    }

    fn stats(file_system: &FileSystemVolume) -> volume::Result<LeaderStats> {
        let space = file_system.space()?;
        Ok(LeaderStats {
            used_bytes: space.used_bytes,
            free_bytes: space.free_bytes,
            files: space.files,
            clients: file_system.client_count(),
            locks: file_system.lock_count(),
            leases: file_system.lease_count(),
            retained: file_system.retained_count(),
            flushed: Some(file_system.flushed()),
            partly_flushed: file_system.partly_flushed(),
            ..LeaderStats::default()
        })
    }
}

impl Lead for s3::Leader {
    type Protocol = StoreProtocol;
    type Kind = StoreVolume;

    const IO_ERROR: s3_protocol::Error = s3_protocol::Error::Io;

    fn needs(call: &CallOf<Self>) -> (ImageId, bool) {
        // The reply has the access key's secret, with which a reader could write.
        let wants_secret = matches!(&call.op, s3_protocol::Op::Begin(begin) if begin.access_key.is_some());
        (call.store, call.op.is_write() || wants_secret)
    }

    fn is_administrative(call: &CallOf<Self>) -> bool {
        use s3_protocol::{BucketSetting, Op};

        match &call.op {
            Op::Free { .. }
            | Op::SetBucket { setting: BucketSetting::Quota(_) | BucketSetting::Owner(_), .. } => true,
            // Any gateway may create a store's first key.
            Op::SetStoreKeys(keys) => keys.len() > 1,
            _ => false,
        }
    }

    /// Every service keeps asking for the newest key: see `master_key`.
    fn is_use(call: &CallOf<Self>) -> bool {
        !matches!(call.op, s3_protocol::Op::StoreKeys(s3_protocol::KeySelection::Newest))
    }

    fn config(store: StoreConfig, _: FileSystemConfig) -> StoreConfig {
        store
    }

    fn request(origin: CallOrigin, call: CallOf<Self>) -> s3::Request {
        s3::Request { reply_to: origin.reply_to, call }
    }

    fn stats(store: &StoreVolume) -> volume::Result<LeaderStats> {
        let stats = store.stats();
        Ok(LeaderStats {
            used_bytes: stats.usage.bytes,
            free_bytes: stats.free_bytes.unwrap_or(0),
            files: stats.usage.objects,
            store: stats,
            work_due_ms: Some(store.work_due_ms()?),
            ..LeaderStats::default()
        })
    }
}
