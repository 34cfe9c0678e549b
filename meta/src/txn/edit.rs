//! Every change of images, as a value. A caller that may do everything plans an edit by itself and commits the transaction. One with
//! a restricted key sends the edit to a node, which plans it in the same way and checks it against the key's rights: see [`answer`].

mod check;
pub mod claim;
mod refusal;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

pub use refusal::EditRefusal;
pub use serve::{EditPlan, EditRequest, EditResponse, PlanSeal, Purpose, answer};

use super::clones::NewClone;
use super::files::{self, FsChange};
use super::generations::{self, LiveHolder};
use super::snapshots::{self, LayerError, NewSnapshot};
use super::{
    AdminError, InitialState, Keys, TxnBuilder, clones, create_image, finish_shrink, image_of, images,
    import, limit_image, moves, names_pools, new_image, put, reads_create_image, reads_image_id,
    resize_image, settings, store_addresses, unconditional,
};
use crate::backup::txn::pull::PullEdit;
use crate::backup::txn::standby::{self, Upstream};
use crate::backup::txn::{copies, send_history};
use crate::flushes::{FlushProgress, FlushRequester};
use claim::{ImportStep, IncomingSnapshot, NewImage};
use placement::files::{Kind, VOLUME_BYTES, leader_key};
use placement::layers::{ImageOptions, ImageSettings, Snapshot, Stage, key_of};
use placement::losses::{VOLUME_LOSSES, VolumeVerdict};
use placement::serial::{self, SERIAL_LABEL};
use placement::{Image, ImageState, Limits, Successor, key};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer, Revision};

pub use crate::key::SENDING;

/// What stands for the target in the lease of a repair.
pub const REPAIR_TARGET: &str = "repair";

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
    /// The same for the export of an image at a quota. It counts for no quota, so that the image's user can continue overwriting.
    ExemptExport,
    /// Keeps a store's access while its contents are replaced. It counts for no quota, so that a tenant can roll back at one.
    Access,
    /// See `Snapshot::repair`. The snapshot is protected from the start.
    Repair,
    /// For `image send`.
    Send {
        /// See `Snapshot::sent_to`.
        target: String,
        /// See `Snapshot::undated`.
        undated: bool,
        /// See `Snapshot::exempt`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        exempt: bool,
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
    /// Changes nothing: see `copies::damaged_objects`. A restricted key may not see those records, which name other images, too.
    FindDamage { image: ImageId },
    /// Changes nothing either: see `copies::has_undecided_objects`.
    FindUndecided { image: ImageId },
    /// Notes that a volume records losses of its own, so that nodes refuse the programs which would overlook them.
    MarkLosses { image: ImageId },
    /// Records what is known of the damage in such a volume.
    ReportLosses { image: ImageId, verdict: Option<VolumeVerdict> },
    /// Creates the staging image of a move, with this name. Returns the `Image`.
    BeginMove {
        image: ImageId,
        pool: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        names_pool: Option<String>,
        name: String,
    },
    /// Takes the next step of `moves::finish`, and returns whether it is the last. The owners are those of the two claims.
    FinishMove { image: ImageId, name: String, owner: u64, staging: ImageId, staging_owner: u64 },
    /// Creates and claims the image of a first stream, as a clone of `parent` if that is given. Returns `Claimed`.
    CreateClaimed {
        pool: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        names_pool: Option<String>,
        name: String,
        owner: u64,
        arrival: IncomingSnapshot,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        parent: Option<(ImageId, Layer)>,
    },
    /// Claims an image that exists. Returns `Claimed`.
    Claim { image: ImageId, name: String, owner: u64 },
    /// Like `Claim`, but only while the image is the standby of `upstream`.
    ClaimStandby { image: ImageId, owner: u64, upstream: Upstream },
    /// What a backup job does at its source.
    Pull(PullEdit),
    /// Takes one step of an import from this stage. Returns `Claimed`.
    Receive { image: ImageId, name: String, owner: u64, stage: Stage, step: ImportStep },
    /// Removes the image of a full stream, for the owner of its claim.
    RemoveClaimed { image: ImageId, name: String, owner: u64 },
    /// Creates a file system. The name is the image's. Returns the `Image`.
    CreateFileSystem {
        pool: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        names_pool: Option<String>,
        name: String,
        labels: Labels,
        bytes: Option<u64>,
        files: Option<u64>,
    },
    /// Changes the options of a file system or a store. Returns the `FsOptions`.
    FileSystem { image: ImageId, change: FsChange },
    /// Replaces the dormant settings of a copy.
    StoreSettings { image: ImageId, settings: Box<ImageSettings> },
    /// Puts them into effect. Returns the addresses that were left out, in words.
    ApplySettings { image: ImageId, name: String },
    /// Asks a file system's leader to flush, if it takes such requests. Returns that leader's lease as an `Option`.
    RequestFlush { image: ImageId },
    /// Creates a store with its quota and its port. The name is the image's. Returns the `Image`.
    CreateStore {
        pool: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        names_pool: Option<String>,
        name: String,
        labels: Labels,
        changes: Box<[FsChange; 2]>,
    },
}

fn unreadable(error: impl ToString) -> AdminError {
    AdminError::Unreadable(error.to_string())
}

/// An edit's result as JSON, and its transaction.
type PlanResult = Result<(Value, MetaRequest), AdminError>;

impl Edit {
    /// Names what an edit changes, for error messages.
    pub fn subject(&self) -> &'static str {
        match self {
            Self::Create { .. }
            | Self::BeginImport { .. }
            | Self::Clone { .. }
            | Self::CreateClaimed { .. }
            | Self::CreateFileSystem { .. }
            | Self::CreateStore { .. } => "the list of images",
            Self::RemoveSnapshot { .. }
            | Self::RenameSnapshot { .. }
            | Self::Protect { .. }
            | Self::Prune { .. } => "the snapshot",
            Self::FileSystem { .. } => "its options",
            _ => "the image",
        }
    }

    /// The name of the image that the edit creates and that of its names pool, if it names one.
    fn names_pool(&self) -> Option<(&str, &str)> {
        match self {
            Self::CreateFileSystem { name, names_pool, .. }
            | Self::CreateStore { name, names_pool, .. }
            | Self::CreateClaimed { name, names_pool, .. }
            | Self::BeginMove { name, names_pool, .. }
            | Self::Clone { new: NewClone { name, names_pool, .. }, .. } => {
                Some((name, names_pool.as_deref()?))
            }
            _ => None,
        }
    }

    /// What the I/O limits follow from, if the edit may create a disk.
    fn reads_of_limits(&self) -> Vec<String> {
        match self {
            Self::Create { name, .. }
            | Self::BeginImport { name, .. }
            | Self::CreateClaimed { name, .. }
            | Self::BeginMove { name, .. }
            | Self::Clone { new: NewClone { name, .. }, .. } => {
                vec![crate::selection::owners_of(name)]
            }
            _ => Vec::new(),
        }
    }

    /// The prefixes that `plan` needs to know.
    pub fn reads(&self) -> Vec<String> {
        let mut reads = self.own_reads();
        reads.extend(self.reads_of_limits());
        reads
    }

    fn own_reads(&self) -> Vec<String> {
        match self {
            Self::Nothing { .. } => Vec::new(),
            Self::Create { name, .. }
            | Self::BeginImport { name, .. }
            | Self::CreateFileSystem { name, .. } => reads_create_image(name),
            Self::GrowImport { image, .. } | Self::FinishImport { image, .. } => import::reads_import(image),
            Self::Resize { image, name, .. } | Self::Limit { image, name, .. } => {
                vec![key::image_name(name), key::image(*image), key::generation(*image)]
            }
            Self::FinishShrink { image, .. } | Self::Admit { image, .. } => vec![key::image(*image)],
            Self::CreateStore { name, .. } => [store_addresses::reads(), reads_create_image(name)].concat(),
            Self::Restore { image, name } if Kind::of(name) == Some(Kind::Store) => {
                [store_addresses::reads(), images::reads_rename(*image, name)].concat()
            }
            Self::FileSystem { image, change } if change.changes_address() => {
                [store_addresses::reads(), images::reads_options(*image)].concat()
            }
            Self::Rename { image, name } | Self::Restore { image, name } => {
                images::reads_rename(*image, name)
            }
            Self::Label { image, .. } | Self::Schedule { image, .. } | Self::FileSystem { image, .. } => {
                images::reads_options(*image)
            }
            Self::Remove { image, .. } => store_addresses::reads_remove_image(*image),
            Self::Trash { image, .. } | Self::RemoveClaimed { image, .. } => images::reads_remove(*image),
            Self::Snapshots { group } => snapshots::reads_create(&group_of(group)),
            Self::SnapshotFor { image, name, .. } => snapshots::reads_create(&[new_snapshot(*image, name)]),
            Self::RemoveSnapshot { image, layer }
            | Self::Protect { image, layer, .. }
            | Self::RollBack { image, layer, .. } => snapshots::reads(*image, *layer),
            Self::RenameSnapshot { image, layer, name } => snapshots::reads_rename(*image, *layer, name),
            Self::Prune { image, layer, .. } => copies::reads_prune(*image, *layer),
            Self::Clone { new, .. } => clones::reads_create(new),
            Self::Flatten { image, .. } | Self::CancelFlatten { image } => clones::reads_flatten(*image),
            Self::RequestFlush { image } => vec![leader_key(*image)],
            Self::TakeTurn { image, target, .. } => vec![sending_key(*image, target)],
            Self::RecordSend { image, .. } | Self::ForgetSends { image } => send_history::reads(*image),
            Self::MarkLosses { .. } => super::losses::READS.map(str::to_owned).to_vec(),
            Self::ReportLosses { .. } => vec![VOLUME_LOSSES.to_owned()],
            Self::FindDamage { image } | Self::FindUndecided { image } => copies::reads_damaged(*image),
            Self::BeginMove { image, name, .. } => moves::reads_begin(*image, name),
            Self::FinishMove { image, staging, .. } => moves::reads_finish(*image, *staging),
            Self::CreateClaimed { pool, names_pool, name, parent, .. } => {
                NewImage { pool, names_pool: names_pool.as_deref(), name, parent: *parent }.reads()
            }
            Self::StoreSettings { image, .. } => images::reads_options(*image),
            Self::ApplySettings { image, name } => {
                settings::reads_apply(*image, Kind::of(name) == Some(Kind::Store))
            }
            Self::Claim { image, name, .. } => {
                [images::reads_options(*image), reads_image_id(name), vec![key::hold(*image)]].concat()
            }
            Self::ClaimStandby { image, .. } => standby::reads(&[*image]),
            Self::Pull(edit) => edit.reads(),
            Self::Receive { image, stage, step, .. } => step.reads(*image, *stage),
        }
    }

    /// Returns the edit's result and its transaction. `now_ms` is the wall clock, and is only recorded for people to read.
    pub fn plan(&self, keys: &Keys, now_ms: u64) -> PlanResult {
        match self {
            Self::Nothing { .. } => no_result(empty_txn()),
            Self::Create { pool, name, size_bytes, labels } => {
                let (image, creation) = create_image(keys, pool, name, *size_bytes, now_ms)?;
                let request = add_labels(keys, &image, labels, creation)?;
                with_result((image, request))
            }
            Self::BeginImport { pool, name, size_bytes } => {
                files::check_disk_name(name)?;
                let (image, creation) = import::begin_import(keys, pool, name, *size_bytes, now_ms)?;
                let request = add_labels(keys, &image, &Labels::new(), creation)?;
                with_result((image, request))
            }
            Self::GrowImport { image, size_bytes } => {
                with_result(import::grow_import(keys, image, *size_bytes)?)
            }
            Self::FinishImport { image, size_bytes } => {
                with_result(import::finish_import(keys, image, *size_bytes)?)
            }
            Self::Resize { image, name, size_bytes, shrink, force } => {
                let (resized, mut request) = resize_image(keys, name, *size_bytes, *shrink)?;
                // With `force` its users are meant to continue.
                if resized.size_bytes < image_of(keys, *image)?.size_bytes && !force {
                    request = generations::raise(keys, *image, request)?;
                }
                with_result((resized, request))
            }
            Self::FinishShrink { image, revision } => plan_finish_shrink(keys, *image, *revision),
            Self::Limit { image, name, iops, bytes_per_second, burst_s } => {
                let record = keys.get::<Image>(&key::image(*image))?;
                let old = record.map(|record| record.limits).unwrap_or_default();
                let limits = Limits {
                    iops: iops.unwrap_or(old.iops),
                    bytes_per_second: bytes_per_second.unwrap_or(old.bytes_per_second),
                    burst_s: burst_s.unwrap_or(old.burst_s),
                };
                with_result(limit_image(keys, name, limits)?)
            }
            Self::Rename { image, name } => no_result(images::rename(keys, *image, name)?),
            Self::Label { image, set, remove } => {
                with_result(images::change_options(keys, *image, |options| {
                    options.labels.retain(|name, _| !remove.contains(name));
                    options.labels.extend(set.iter().cloned());
                })?)
            }
            Self::Schedule { image, periods, at_s, off } => {
                with_result(images::change_options(keys, *image, |options| {
                    if *off {
                        options.schedule.clear();
                    } else {
                        options.schedule.extend(periods.iter().copied());
                    }
                    options.at_s = at_s.or(options.at_s);
                })?)
            }
            Self::Admit { image, successor } => {
                let id = image_of(keys, *image)?.id;
                no_result(unconditional(vec![put(key::successor(id), successor)?]))
            }
            Self::Trash { image, since_ms, expires_ms } => {
                no_result(images::trash(keys, *image, *since_ms, *expires_ms)?)
            }
            Self::Restore { image, name } => no_result(images::restore(keys, *image, name)?),
            Self::Remove { image, from_trash } => {
                let record = image_of(keys, *image)?;
                if *from_trash && record.state() != ImageState::Trashed {
                    return Err(LayerError::NotTrashed(record.name).into());
                }

                no_result(store_addresses::remove_image(keys, *image, now_ms)?)
            }
            Self::Snapshots { group } => with_result(snapshots::create(keys, &group_of(group), now_ms)?),
            Self::SnapshotFor { image, name, created_ms, purpose } => {
                let new = new_snapshot(*image, name);
                with_result(snapshots::create_marked(keys, &new, *created_ms, |snapshot| {
                    purpose.mark(snapshot)
                })?)
            }
            Self::RemoveSnapshot { image, layer } => no_result(snapshots::remove(keys, *image, *layer)?),
            Self::RenameSnapshot { image, layer, name } => {
                with_result(snapshots::rename(keys, *image, *layer, name)?)
            }
            Self::Protect { image, layer, protected } => {
                no_result(plan_protect(keys, *image, *layer, *protected)?)
            }
            Self::RollBack { image, layer, force } => {
                let holder = if *force { LiveHolder::Fence } else { LiveHolder::Refuse };
                no_result(generations::roll_back(keys, *image, *layer, holder)?)
            }
            Self::Prune { image, layer, source } => {
                with_result(copies::prune(keys, *image, &[*layer], source)?)
            }
            Self::Clone { new, labels, flatten, remove_snapshot } => {
                let (image, creation) = clones::create(keys, new, now_ms)?;
                let mut request = add_labels(keys, &image, labels, creation)?;
                if *remove_snapshot {
                    let removal = snapshots::remove(&keys.after(&request), new.image, new.layer)?;
                    append_writes(&mut request, removal);
                }
                if *flatten {
                    let (_, start) = clones::flatten(&keys.after(&request), image.id, 0)?;
                    append_writes(&mut request, start);
                }
                with_result((image, request))
            }
            Self::Flatten { image, done_bytes } => with_result(clones::flatten(keys, *image, *done_bytes)?),
            Self::CancelFlatten { image } => with_result(clones::cancel_flatten(keys, *image)),
            Self::RequestFlush { image } => plan_flush_request(keys, *image, now_ms),
            Self::TakeTurn { image, target, process, lease } => {
                plan_take_turn(keys, sending_key(*image, target), process, *lease)
            }
            Self::RecordSend { image, route, description, event } => {
                no_result(send_history::record(keys, *image, *route, description, event, now_ms)?)
            }
            Self::ForgetSends { image } => no_result(send_history::forget(keys, *image)),
            Self::MarkLosses { image } => no_result(super::losses::mark(keys, *image)?),
            Self::ReportLosses { image, verdict } => {
                no_result(super::losses::report(keys, *image, *verdict)?)
            }
            Self::FindUndecided { .. } => with_result((copies::has_undecided_objects(keys)?, empty_txn())),
            Self::FindDamage { image } => with_result((copies::damaged_objects(keys, *image)?, empty_txn())),
            Self::BeginMove { image, pool, names_pool, name } => {
                with_result(moves::begin(keys, *image, pool, names_pool.as_deref(), name)?)
            }
            Self::FinishMove { image, name, owner, staging, staging_owner } => {
                claim::require_owner(keys, *image, name, *owner)?;
                claim::require_owner(keys, *staging, name, *staging_owner)?;
                with_result(moves::finish(keys, *image, *staging)?)
            }
            Self::CreateClaimed { pool, names_pool, name, owner, arrival, parent } => {
                let new = NewImage { pool, names_pool: names_pool.as_deref(), name, parent: *parent };
                with_result(claim::create(keys, &new, *owner, arrival, now_ms)?)
            }
            Self::StoreSettings { image, settings } => no_result(settings::store(keys, *image, settings)?),
            Self::ApplySettings { image, name } => {
                // The name has decided whether the other stores were read.
                files::check_same_kind(files::kind_of(keys, &image_of(keys, *image)?)?, name)?;
                let (left_out, request) = settings::apply(keys, *image)?;
                with_result((left_out.describe(), request))
            }
            Self::Claim { image, owner, .. } => with_result(claim::take(keys, *image, *owner, now_ms)?),
            Self::ClaimStandby { image, owner, upstream } => {
                let (claimed, request) = claim::take(keys, *image, *owner, now_ms)?;
                let mut txn = TxnBuilder::new(keys);
                txn.include(standby::admit_stream(keys, *image, Some(upstream))?);
                txn.include(request);
                with_result((claimed, txn.finish()))
            }
            Self::Pull(edit) => edit.plan(keys, now_ms),
            Self::Receive { image, name, owner, step, .. } => {
                let record = claim::require_owner(keys, *image, name, *owner)?;
                with_result(claim::step(keys, *image, record, step, now_ms)?)
            }
            Self::RemoveClaimed { image, name, owner } => {
                claim::require_owner(keys, *image, name, *owner)?;
                no_result(images::remove(keys, *image)?)
            }
            Self::CreateFileSystem { pool, names_pool, name, labels, bytes, files } => {
                let quota = FsChange::Quota { bytes: *bytes, files: *files };
                plan_create_file_system(keys, pool, names_pool.as_deref(), name, labels, &quota, now_ms)
            }
            Self::CreateStore { pool, names_pool, name, labels, changes } => {
                plan_create_store(keys, pool, names_pool.as_deref(), name, labels, changes.as_slice(), now_ms)
            }
            Self::FileSystem { image, change } => with_result(files::change(keys, *image, change, now_ms)?),
        }
    }
}

impl SnapshotPurpose {
    fn mark(&self, snapshot: &mut Snapshot) {
        match self {
            Self::Temporary => snapshot.temporary = true,
            Self::ExemptExport => {
                snapshot.temporary = true;
                snapshot.exempt = true;
            }
            Self::Access => snapshot.exempt = true,
            Self::Repair => {
                snapshot.repair = true;
                snapshot.protected = true;
            }
            Self::Send { target, undated, exempt } => {
                snapshot.exempt = *exempt;
                snapshot.sent_to = Some(target.clone());
                snapshot.undated = *undated;
            }
        }
    }
}

fn plan_finish_shrink(keys: &Keys, image: ImageId, revision: Revision) -> PlanResult {
    let is_unchanged = keys.items.get(&key::image(image)).is_some_and(|item| item.mod_revision == revision);
    if !is_unchanged {
        return no_result(empty_txn());
    }
    no_result(finish_shrink(&image_of(keys, image)?, revision)?)
}

fn plan_flush_request(keys: &Keys, image: ImageId, now_ms: u64) -> PlanResult {
    let leader = keys.items.get(&leader_key(image)).and_then(FlushProgress::of);
    let request =
        leader.map_or_else(empty_txn, |leader| leader.request(image, FlushRequester::Command, now_ms));
    with_result((leader.map(|leader| leader.lease), request))
}

fn plan_take_turn(keys: &Keys, key: String, process: &str, lease: u64) -> PlanResult {
    if let Some(taken) = keys.items.get(&key) {
        return with_result((taken.lease == Some(lease), empty_txn()));
    }

    let compares = vec![keys.unchanged(key.clone())];
    let writes = vec![Write::Put { key, value: Value::from(process).to_string(), lease: Some(lease) }];
    with_result((true, MetaRequest::Txn { compares, writes }))
}

fn plan_create_file_system(
    keys: &Keys,
    pool: &str,
    names_pool: Option<&str>,
    name: &str,
    labels: &Labels,
    quota: &FsChange,
    now_ms: u64,
) -> PlanResult {
    files::check_volume_name(name)?;
    let created = new_image(keys, pool, name, VOLUME_BYTES, now_ms, InitialState::Ready)?;
    let (image, mut request) = names_pools::assign(keys, created, names_pool, None)?;

    append_options(keys, &mut request, image.id, |options| {
        options.labels.extend(labels.iter().cloned());
        quota.apply(&mut options.fs);
    })?;
    with_result((image, request))
}

fn plan_create_store(
    keys: &Keys,
    pool: &str,
    names_pool: Option<&str>,
    name: &str,
    labels: &Labels,
    changes: &[FsChange],
    now_ms: u64,
) -> PlanResult {
    files::check_same_kind(Some(Kind::Store), name)?;
    let created = new_image(keys, pool, name, VOLUME_BYTES, now_ms, InitialState::Ready)?;
    let (image, creation) = names_pools::assign(keys, created, names_pool, None)?;

    let mut request = add_labels(keys, &image, labels, creation)?;
    for change in changes {
        let (_, step) = files::change(&keys.after(&request), image.id, change, now_ms)?;
        append_writes(&mut request, step);
    }
    with_result((image, request))
}

fn empty_txn() -> MetaRequest {
    unconditional(Vec::new())
}

fn with_result((result, request): (impl Serialize, MetaRequest)) -> PlanResult {
    Ok((serde_json::to_value(result).map_err(unreadable)?, request))
}

fn no_result(request: MetaRequest) -> PlanResult {
    Ok((Value::Null, request))
}

fn new_snapshot(image: ImageId, name: &str) -> NewSnapshot {
    NewSnapshot { image, name: name.to_owned(), period_s: None }
}

fn group_of(group: &[(ImageId, String)]) -> Vec<NewSnapshot> {
    group.iter().map(|(image, name)| new_snapshot(*image, name)).collect()
}

/// Adds the writes of a second step, which was planned on what `request` leaves. Its comparisons are dropped, so it must rely on
/// nothing that `request` does not. Of two puts of one key the later stays.
fn append_writes(request: &mut MetaRequest, step: MetaRequest) {
    let MetaRequest::Txn { writes, .. } = request else { return };
    let MetaRequest::Txn { writes: later_writes, .. } = step else { return };

    for later in &later_writes {
        if let Write::Put { key: replaced, .. } = later {
            writes.retain(|write| !matches!(write, Write::Put { key, .. } if key == replaced));
        }
    }
    writes.extend(later_writes);
}

/// Adds options to the transaction that creates an image.
fn append_options(
    keys: &Keys,
    creation: &mut MetaRequest,
    image: ImageId,
    change: impl Fn(&mut ImageOptions),
) -> Result<(), AdminError> {
    let (_, step) = images::change_options(&keys.after(creation), image, change)?;
    append_writes(creation, step);
    Ok(())
}

/// Adds labels to the transaction that creates an image: the given ones, and a serial number if it needs one.
fn add_labels(
    keys: &Keys,
    image: &Image,
    labels: &Labels,
    mut creation: MetaRequest,
) -> Result<MetaRequest, AdminError> {
    let serial = serial::for_long_name(image).map(|serial| (SERIAL_LABEL.to_owned(), serial));
    if serial.is_some() || !labels.is_empty() {
        append_options(keys, &mut creation, image.id, |options| {
            options.labels.extend(serial.iter().chain(labels).cloned());
        })?;
    }
    Ok(creation)
}

/// Protects a snapshot and its image from removal, or ends that.
pub(crate) fn plan_protect(
    keys: &Keys,
    image: ImageId,
    layer: Layer,
    protected: bool,
) -> Result<MetaRequest, AdminError> {
    let snapshot = snapshots::find(keys, image, layer)?;
    let record = image_of(keys, image)?;
    let record = if record.standby { record } else { super::image_record::require_ready(record)? };

    let mut txn = TxnBuilder::new(keys);
    // The image's record is written back unchanged, so that a removal that was planned meanwhile fails.
    txn.put(key::image(image), &record)?;
    txn.put(snapshot.key(), &Snapshot { protected, ..snapshot })?;
    Ok(txn.finish())
}
