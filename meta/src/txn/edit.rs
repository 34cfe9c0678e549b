//! Every change of images, as a value. A caller that may do everything plans an edit by itself and commits the transaction. One with
//! a restricted key sends the edit to a node, which plans it in the same way and checks it against the key's rights: see [`answer`].

mod check;
pub mod claim;
mod plan;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

pub use serve::{EditPlan, EditRequest, EditResponse, PlanSeal, answer};

use super::clones::NewClone;
use super::files::FsChange;
use super::{AdminError, send_history};
use claim::{ImportStep, IncomingSnapshot};
use placement::layers::{Stage, key_of};
use placement::{Image, Successor};
use serde::{Deserialize, Serialize};
use wire::{ImageId, Layer, Revision};

pub use crate::key::SENDING;

/// The key that names the process which is sending an image to a target.
pub fn sending_key(image: ImageId, target: &str) -> String {
    turn_key(image, target_checksum(target))
}

/// Like [`sending_key`], by the target's checksum.
pub(crate) fn turn_key(image: ImageId, checksum: u32) -> String {
    format!("{}/{checksum:08x}", key_of(SENDING, image))
}

/// What stands for a target in keys and records.
pub fn target_checksum(target: &str) -> u32 {
    wire::block_crc(target.as_bytes())
}

/// The names and values of an image's labels.
pub type Labels = Vec<(String, String)>;

/// What a command takes a snapshot for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SnapshotPurpose {
    /// The command removes the snapshot when it is done: see `Snapshot::temporary`.
    Temporary,
    /// For `image send`.
    Send {
        /// See `Snapshot::sent_to`.
        target: String,
        /// See `Snapshot::undated`.
        undated: bool,
    },
}

/// One transaction about images. Each names its result, if it has one. Where it has an image's name beside its number, that is the
/// name which the caller knows it by.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Edit {
    /// Changes nothing, and needs the right to change the image.
    Nothing { image: ImageId },
    /// Creates a disk of zeroes. Returns the `Image`.
    Create { pool: String, name: String, size_bytes: u64, labels: Labels },
    /// Creates an image that is to be filled. Returns the `Image`.
    BeginImport { pool: String, name: String, size_bytes: u64 },
    /// Enlarges an image that is being filled. Returns the `Image`.
    GrowImport { image: Image, size_bytes: u64 },
    /// Makes a filled image ready. Returns the `Image`.
    FinishImport { image: Image, size_bytes: u64 },
    /// Changes the size. Without `force`, shrinking fences the image's users. Returns the `Image`.
    Resize { image: ImageId, name: String, size_bytes: u64, shrink: bool, force: bool },
    /// Records that nothing lies past the image's end, if its record still has this revision.
    FinishShrink { image: ImageId, revision: Revision },
    /// Sets the given limits, and keeps the others. Returns the `Image`.
    Limit {
        image: ImageId,
        name: String,
        iops: Option<u64>,
        bytes_per_second: Option<u64>,
        burst_s: Option<u32>,
    },
    /// Renames the image to `name`.
    Rename { image: ImageId, name: String },
    /// Sets and removes labels. Returns the `ImageOptions`.
    Label { image: ImageId, set: Labels, remove: Vec<String> },
    /// Adds periods to the schedule, or with `off` removes all. Returns the `ImageOptions`.
    Schedule { image: ImageId, periods: Vec<(u64, u32)>, at_s: Option<u32>, off: bool },
    /// Lets a host attach the image beside its holder.
    Admit { image: ImageId, successor: Successor },
    /// Moves the image to the trash.
    Trash { image: ImageId, since_ms: u64, expires_ms: Option<u64> },
    /// Takes the image out of the trash, under this name.
    Restore { image: ImageId, name: String },
    /// Removes the image; with `from_trash` only while it is in the trash.
    Remove { image: ImageId, from_trash: bool },
    /// Takes snapshots with these names at one instant. Returns a `Vec<Snapshot>`.
    Snapshots { group: Vec<(ImageId, String)> },
    /// Takes a snapshot for a command's own use. Returns the `Snapshot`.
    SnapshotFor { image: ImageId, name: String, created_ms: u64, purpose: SnapshotPurpose },
    /// Hides a snapshot, which the cluster frees once no clone needs it.
    RemoveSnapshot { image: ImageId, layer: Layer },
    /// Renames a snapshot to `name`. Returns the `Snapshot`.
    RenameSnapshot { image: ImageId, layer: Layer, name: String },
    /// Sets whether a snapshot is protected from removal.
    Protect { image: ImageId, layer: Layer, protected: bool },
    /// Rolls the image back to a snapshot. With `force` a live holder is fenced.
    RollBack { image: ImageId, layer: Layer, force: bool },
    /// Removes a backup if it came from this source. Returns whether it did.
    Prune { image: ImageId, layer: Layer, source: String },
    /// Creates a clone. A copy is flattened, and may use up the snapshot that was taken for it. Returns the `Image`.
    Clone { new: NewClone, labels: Labels, flatten: bool, remove_snapshot: bool },
    /// Starts flattening, or records its progress. Returns whether the image is flat.
    Flatten { image: ImageId, done_bytes: u64 },
    /// Stops flattening. Returns whether that had been asked for.
    CancelFlatten { image: ImageId },
    /// Tries to make the process with this lease the one that sends the image to this target. Returns whether it is.
    TakeTurn { image: ImageId, target: String, process: String, lease: u64 },
    /// Records an event of a run of `image send`.
    RecordSend { image: ImageId, route: u32, description: String, event: send_history::SendEvent },
    /// Forgets all runs of `image send`.
    ForgetSends { image: ImageId },
    /// Changes nothing: see `backups::damaged_objects`. A restricted key may not see those records, which name other images, too.
    FindDamage { image: ImageId },
    /// Creates the staging image of a move, with this name. Returns the `Image`.
    BeginMove { image: ImageId, pool: String, name: String },
    /// Takes the next step of `moves::finish`, and returns whether it is the last. The owners are those of the two claims.
    FinishMove { image: ImageId, name: String, owner: u64, staging: ImageId, staging_owner: u64 },
    /// Creates and claims the image of a full stream. Returns `Claimed`.
    CreateClaimed { pool: String, name: String, owner: u64, arrival: IncomingSnapshot },
    /// Claims an image that exists. Returns `Claimed`.
    Claim { image: ImageId, name: String, owner: u64 },
    /// Takes one step of an import from this stage. Returns `Claimed`.
    Receive { image: ImageId, name: String, owner: u64, stage: Stage, step: ImportStep },
    /// Removes the image of a full stream, for the owner of its claim.
    RemoveClaimed { image: ImageId, name: String, owner: u64 },
    /// Creates a file system. The name is the image's. Returns the `Image`.
    CreateFileSystem { pool: String, name: String, labels: Labels, bytes: Option<u64>, files: Option<u64> },
    /// Changes the options of a file system or a store. Returns the `FsOptions`.
    FileSystem { image: ImageId, change: FsChange },
    /// Creates a store with its quota and its port. The name is the image's. Returns the `Image`.
    CreateStore { pool: String, name: String, labels: Labels, changes: Box<[FsChange; 2]> },
}

fn unreadable(error: impl ToString) -> AdminError {
    AdminError::Unreadable(error.to_string())
}
