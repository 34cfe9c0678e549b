//! Why a stream cannot be made, or is refused.

use super::Kind;
use crate::words::dated_name;
use meta::txn::quoted;
use thiserror::Error;

/// A target that is written or open may be the live image, which no hint should lead anybody to close or roll back.
const FAILOVER_ADVICE: &str = "if this image has taken over after a failover, leave it as it is: stop sending to it, \
                               and send it in the other direction, with `image send --restore` if the other side has been written too";

#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StreamError {
    #[error("the source is not a stream")]
    NotAStream,

    #[error("the stream has format {0}, which this program does not know: update it")]
    Version(u64),

    #[error("the stream is truncated after {0} bytes")]
    Truncated(u64),

    #[error("the stream was altered: a checksum does not match before byte {0}")]
    Altered(u64),

    #[error("the stream has an invalid record before byte {0}")]
    Invalid(u64),

    #[error("the source has more after the stream's end at byte {0}: import one stream at a time")]
    Trailing(u64),

    #[error(
        "the stream builds on snapshot {0:?}, which the target does not have: import the streams in order"
    )]
    NoBase(String),

    #[error("the stream belongs to another chain: the target's snapshot {0:?} only has the name of its base")]
    Foreign(String),

    #[error(transparent)]
    Rbd(admin_rbd::DiffError),

    /// A difference of Ceph skips one, or belongs to another disk.
    #[error("the rbd diff builds on snapshot {base:?}, but the one that was imported last is {last:?}")]
    NotNext { base: String, last: String },

    #[error("the stream was imported already, as snapshot {0:?}")]
    Repeated(String),

    /// The target was written or resized.
    #[error("image {image} has changed since snapshot {snapshot:?}")]
    Diverged {
        image: String,
        /// The snapshot that the image should be equal to.
        snapshot: String,
    },

    /// Source and target were both written since the snapshot that they have in common.
    #[error("on the target: image {image} has changed since snapshot {snapshot:?}, and so has the source")]
    Split { image: String, snapshot: String },

    /// A snapshot was sent to an image that has it already, and has changed since.
    #[error(
        "the target has snapshot {snapshot:?} already, but its image {image} has changed since, and stays as it is"
    )]
    NotRestored { image: String, snapshot: String },

    #[error("a full stream makes a new image, and {0:?} exists")]
    Exists(String),

    #[error("a full stream makes a new image: say with --pool where")]
    NoPool,

    #[error(
        "the stream resumes at byte {from}, but the target has it only up to byte {reached}: export it again, as `drystone image export … --resume {reached}`"
    )]
    Gap { from: u64, reached: u64 },

    #[error("no import of a stream into {0:?} was cut off")]
    NotReceiving(String),

    #[error("snapshot {0} was removed while it was read")]
    SnapshotRemoved(String),

    /// This image was read without a snapshot, and somebody began to write it.
    #[error("image {0} was open for writing during the export, which is therefore not of one instant")]
    Disturbed(String),

    /// The target's image of this name may hold somebody else's data.
    #[error(
        "the target's image {0:?} shares no snapshot with the source, and is not known to be an unused copy of it"
    )]
    Unrelated(String),

    /// The named process is sending the same image to the same target.
    #[error("the image is being sent there already, by {0}")]
    Running(String),

    /// This backup has lost blocks, and was not repaired.
    #[error("backup {0:?} has lost blocks on the target, which this run could not repair")]
    Damaged(String),

    /// The move of this image cannot trust its staging image.
    #[error("the cluster has lost data since the move of image {0} began, so its copy may be wrong")]
    StagingDamaged(String),

    /// The peer is gone, or does not speak the protocol.
    #[error("the line to the other end {0}")]
    Channel(String),

    /// The sender has waited this many seconds for the receiver.
    #[error("gave up after {0} s waiting for the target")]
    TargetTimedOut(u64),

    /// The receiver has failed.
    #[error("on the target: {message}")]
    Target { kind: Kind, message: String, hint: Option<String> },
}

impl StreamError {
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NotAStream => "`drystone image export … --stream` makes one; \
             a raw disk is imported under a name that no image has yet"
                .into(),
            Self::Truncated(_) | Self::Altered(_) => "repeat the transfer".into(),
            Self::Rbd(admin_rbd::DiffError::Trailing(_)) => return None,
            Self::Rbd(_) => "export it from Ceph again".into(),
            Self::NotNext { last, .. } => {
                format!(
                    "if this is the right disk, export the difference with `--from-snap {}`",
                    quoted(last)
                )
            }
            Self::NoBase(_) | Self::Foreign(_) => {
                "`drystone snap ls` shows which snapshots the target has".into()
            }
            Self::Diverged { image, snapshot } => {
                let new_name = dated_name("changed", support_os::deadline::wall_ms(), []);
                let kept = meta::txn::last_word(&format!("{image}@{new_name}"));
                let base = meta::txn::last_word(&format!("{image}@{snapshot}"));
                format!(
                    "{FAILOVER_ADVICE}. Only if it is to remain a backup: `drystone snap create {kept}` keeps the changes, \
                     `drystone snap rollback {base}` undoes them, and the command can be repeated"
                )
            }
            Self::Split { image, snapshot } => {
                let new_name = dated_name("changed", support_os::deadline::wall_ms(), []);
                let kept = meta::txn::last_word(&format!("{image}@{new_name}"));
                let base = meta::txn::last_word(&format!("{image}@{snapshot}"));
                format!(
                    "each side has writes that the other lacks. Decide which one is to continue, and send from there with \
                     --restore, which keeps the other's contents in a snapshot. If the target is only a backup, \
                     `drystone snap create {kept}` and `drystone snap rollback {base}` there do the same"
                )
            }
            Self::NotRestored { .. } => {
                "--restore makes the image equal to the snapshot, and keeps its present \
                 contents in another one. With --as it is restored under a new name"
                    .into()
            }
            Self::Exists(_) => "choose another name for the new image".into(),
            Self::NoPool => "`drystone pool ls` shows what there is".into(),
            Self::SnapshotRemoved(_) => "`drystone snap ls` shows what there is".into(),
            Self::Disturbed(_) => {
                "close the image, or remove what keeps it from getting a snapshot, and repeat the export"
                    .into()
            }
            Self::Unrelated(name) => {
                format!(
                    "leave it alone, and give the copy another name: add --as={}",
                    quoted(&format!("{name}-copy"))
                )
            }
            Self::Damaged(_) => {
                "see `drystone status` on the target. Sending a new snapshot makes a whole backup".into()
            }
            Self::StagingDamaged(name) => format!(
                "see `drystone status`. If the image is whole, run `drystone image move --cancel {}`, and move it again",
                meta::txn::last_word(name)
            ),
            Self::Running(_) => "wait for that run to end".into(),
            Self::Channel(_) => "repeat the command, which continues where it stopped. \
                 --via must reach drystone 0.14.0 or later"
                .into(),
            Self::Target { kind: Kind::Denied, .. } => {
                "with --to, the target's key is given by --to-key-file; \
                 with --via it is looked for on that host"
                    .into()
            }
            Self::TargetTimedOut(_) => {
                "check the connection to the target, and run `drystone status` on the target. \
                 The next run continues where this one stopped"
                    .into()
            }
            Self::Target { kind: Kind::InUse, hint: Some(hint), .. } => {
                format!("on the target: {FAILOVER_ADVICE}. Otherwise {hint}")
            }
            Self::Target { hint, .. } => format!("on the target: {}", hint.as_ref()?),
            _ => return None,
        };
        Some(hint)
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::Exists(_) | Self::Repeated(_) | Self::Unrelated(_) => Kind::Exists,
            Self::SnapshotRemoved(_) => Kind::NotFound,
            Self::Disturbed(_) => Kind::InUse,
            Self::Running(_) => Kind::Busy,
            Self::Damaged(_) | Self::StagingDamaged(_) => Kind::Failed,
            Self::Channel(_) | Self::TargetTimedOut(_) => Kind::Unreachable,
            Self::Target { kind, .. } => *kind,
            _ => Kind::Invalid,
        }
    }
}
