//! What is wrong with images: damage, overdue schedules, and work that stands still. `status`, `explain`, `tasks` and the metrics
//! all show this one list. It follows from the metadata alone, so no restart makes an entry go away.
//!
//! A new kind is a variant of [`ImageProblemKind`] and a function in `backups`, `damage`, `files` or `work` that `list` calls. `cluster` has the same for
//! pools, disks and the metadata.

mod backups;
mod cluster;
mod damage;
mod files;
mod work;

pub use cluster::{ClusterProblem, ClusterProblemKind, METADATA_WARNING_PERCENT, ProblemScope, of_cluster};
pub use damage::{bad_data_digest, may_heal};
pub use files::{why_leaderless, why_unanswered};
pub use work::{JobBlocker, Jobs, jobs, wait_of};

use crate::key::{SEND_HISTORY, SENDING};
use crate::view::View;
use placement::layers::{self, FLATTENING};
use placement::trouble;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use wire::ImageId;

/// What kind of problem an image has. The worst come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ImageProblemKind {
    /// A record of its layers is missing or damaged, or a restore could not bring it back.
    Unreadable,
    /// It or one of its snapshots has blocks of which no copy is good.
    LostBlocks,
    /// The leader of a file system or store cannot read a part of its database.
    DamagedNames,
    /// Files or objects have lost data, or may have since a loss was accepted.
    LostData,
    /// It inherits from an image in another pool, of which a part does not serve.
    ParentUnavailable,
    /// Its schedule takes no snapshots.
    ScheduleOverdue,
    /// Its last runs of `image send` to some target have failed.
    BackupFailing,
    /// Flattening waits.
    FlattenStalled,
    /// What lies past its end is not being erased.
    ShrinkStalled,
    /// Its import was cut off, or the move that fills it.
    ImportStalled,
    /// Its removal was cut off.
    RemovalStalled,
    /// A file system is exported, and no service can lead it.
    FsUnserved,
    /// A file system is exported and stopped.
    FsStopped,
    /// A file system is exported, and no service can take the service address.
    FsAddressUnheld,
    /// A file system has nearly reached its quota.
    FsNearQuota,
    /// A store has a port, and no service can lead it.
    S3Unserved,
    /// A store has a port, and is stopped.
    S3Stopped,
    /// Some or all services do not answer at a store's port, or none can take the service address.
    S3Unanswered,
    /// A store has nearly reached its quota.
    S3NearQuota,
}

impl ImageProblemKind {
    pub const ALL: &[Self] = &[
        Self::Unreadable,
        Self::LostBlocks,
        Self::DamagedNames,
        Self::LostData,
        Self::ParentUnavailable,
        Self::ScheduleOverdue,
        Self::BackupFailing,
        Self::FlattenStalled,
        Self::ShrinkStalled,
        Self::ImportStalled,
        Self::RemovalStalled,
        Self::FsUnserved,
        Self::FsStopped,
        Self::FsAddressUnheld,
        Self::FsNearQuota,
        Self::S3Unserved,
        Self::S3Stopped,
        Self::S3Unanswered,
        Self::S3NearQuota,
    ];

    /// Its name in JSON and metrics. The alerts go by it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreadable => "unreadable",
            Self::LostBlocks => "lost_blocks",
            Self::DamagedNames => "damaged_names",
            Self::LostData => "lost_data",
            Self::ParentUnavailable => "parent_unavailable",
            Self::ScheduleOverdue => "schedule_overdue",
            Self::BackupFailing => "backup_failing",
            Self::FlattenStalled => "flatten_stalled",
            Self::ShrinkStalled => "shrink_stalled",
            Self::ImportStalled => "import_stalled",
            Self::RemovalStalled => "removal_stalled",
            Self::FsUnserved => "fs_unserved",
            Self::FsStopped => "fs_stopped",
            Self::FsAddressUnheld => "fs_address_unheld",
            Self::FsNearQuota => "fs_near_quota",
            Self::S3Unserved => "s3_unserved",
            Self::S3Stopped => "s3_stopped",
            Self::S3Unanswered => "s3_unanswered",
            Self::S3NearQuota => "s3_near_quota",
        }
    }

    /// Whether data is damaged. That is an error; the other kinds are warnings.
    pub fn is_damage(self) -> bool {
        self < Self::ParentUnavailable
    }
}

impl Serialize for ImageProblemKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A problem of an image, a file system or a store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct ImageProblem {
    /// The kind of problem, such as `lost_blocks` or `schedule_overdue`.
    #[schemars(with = "String")]
    pub kind: ImageProblemKind,
    /// The number of the image.
    pub image_id: ImageId,
    /// The name of the image, or the last one that it had.
    pub image: String,
    /// The names of the image's snapshots that are affected.
    pub snapshots: Vec<String>,
    /// The clones that may be affected, by name.
    pub clones: Vec<String>,
    /// The lost blocks that are on record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<LostRange>,
    /// What is wrong. It names the image.
    pub sentence: String,
    /// What to do. No command in it destroys anything.
    pub advice: String,
}

/// Neighbouring blocks of which the cluster could read no copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, serde::Deserialize, JsonSchema)]
pub struct LostRange {
    /// Bytes from the start of the image.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}

impl std::fmt::Display for LostRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.offset)?;
        if self.length > wire::BLOCK_BYTES as u64 {
            write!(f, " to {}", self.offset.saturating_add(self.length - 1))?;
        }
        Ok(())
    }
}

impl ImageProblem {
    /// A problem that affects no snapshots or clones. `what` follows "image NAME".
    pub fn new(view: &View, kind: ImageProblemKind, image_id: ImageId, what: &str, advice: String) -> Self {
        let image = name_of(view, image_id);
        let removed = if view.is_gone(image_id) { "removed " } else { "" };
        let sentence = format!("{removed}image {image} {what}");

        Self {
            kind,
            image_id,
            image,
            snapshots: Vec::new(),
            clones: Vec::new(),
            ranges: Vec::new(),
            sentence,
            advice,
        }
    }

    /// Whether it affects the image of this name.
    pub fn affects(&self, image: ImageId, name: &str) -> bool {
        self.image_id == image || self.clones.iter().any(|clone| clone == name)
    }
}

impl std::fmt::Display for ImageProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.advice)
    }
}

/// The prefixes that `list` reads beside `txn::reads_map`. For file systems it also needs the keys of `placement::files`.
pub fn reads() -> Vec<String> {
    [
        crate::clock::CLOCK,
        trouble::LOST,
        trouble::STALLED,
        FLATTENING,
        layers::OPTIONS,
        layers::SNAPSHOTS,
        SEND_HISTORY,
        SENDING,
    ]
    .map(str::to_owned)
    .to_vec()
}

/// All problems, the worst first. `now_ms` is the cluster's time.
pub fn list(view: &View, now_ms: u64) -> Vec<ImageProblem> {
    let mut all = damage::unreadable(view);
    all.extend(damage::damaged(view));
    all.extend(damage::lost_blocks(view));
    all.extend(damage::unavailable_parents(view));
    all.extend(work::overdue_schedules(view, now_ms));
    all.extend(backups::failing(view));
    all.extend(work::stalled(view));
    all.extend(files::all(view));

    all.sort_by_key(|problem| (problem.kind, problem.image_id));
    all
}

/// An image's name, or the last one that it had.
pub fn name_of(view: &View, image: ImageId) -> String {
    if let Some(record) = view.image_records().get(&image) {
        return record.name.clone();
    }

    let former_name = view.layers().of(image).and_then(|layers| layers.former_name.clone());
    former_name.unwrap_or_else(|| format!("number {image}"))
}

#[cfg(test)]
mod tests;
