//! Every change of images, as a value. A caller that may do everything plans an edit by itself and commits the transaction. One with
//! a restricted key sends the edit to a node, which plans it in the same way and checks it against the key's rights: see [`answer`].

mod check;
pub mod claim;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

pub use serve::{Answer, Ask, Planned, Seal, answer};

use super::clones::{self, NewClone};
use super::files::{self, FsChange};
use super::snapshots::{self, LayerError, NewSnapshot};
use super::{
    AdminError, Draft, Keys, backups, generations, image_of, images, import, moves, put, send_history,
};
use claim::{Arrival, Step};
use placement::files::{Kind, VOLUME_BYTES};
use placement::layers::{Snapshot, Stage, key_of};
use placement::{Image, ImageState, Limits, Successor, key};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer, Revision};

pub use crate::key::SENDING;

/// Key of who sends an image to a target.
pub fn sending_key(image: ImageId, target: &str) -> String {
    turn_key(image, target_checksum(target))
}

/// The same by the target's checksum.
pub(crate) fn turn_key(image: ImageId, checksum: u32) -> String {
    format!("{}/{checksum:08x}", key_of(SENDING, image))
}

/// What stands for a target in keys and records.
pub fn target_checksum(target: &str) -> u32 {
    wire::block_crc(target.as_bytes())
}

/// Names and values.
pub type Labels = Vec<(String, String)>;

/// What a command takes a snapshot for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Purpose {
    /// See `Snapshot::temporary`.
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
    /// An `Image` of zeroes.
    Create { pool: String, name: String, size_bytes: u64, labels: Labels },
    /// An `Image` that is to be filled.
    BeginImport { pool: String, name: String, size_bytes: u64 },
    /// That `Image` becomes larger.
    GrowImport { image: Image, size_bytes: u64 },
    /// That `Image` is complete.
    FinishImport { image: Image, size_bytes: u64 },
    /// The `Image` gets another size. Without `force`, one that shrinks fences its users.
    Resize { image: ImageId, name: String, size_bytes: u64, shrink: bool, force: bool },
    /// Nothing lies past its end, if its record still has this revision.
    FinishShrink { image: ImageId, revision: Revision },
    /// The `Image` gets these limits, and keeps the others.
    Limit {
        image: ImageId,
        name: String,
        iops: Option<u64>,
        bytes_per_second: Option<u64>,
        burst_s: Option<u32>,
    },
    /// It gets another name.
    Rename { image: ImageId, name: String },
    /// Its `ImageOptions` get other labels.
    Label { image: ImageId, set: Labels, remove: Vec<String> },
    /// Its `ImageOptions` get further periods, or with `off` lose all.
    Schedule { image: ImageId, periods: Vec<(u64, u32)>, at_s: Option<u32>, off: bool },
    /// A host may attach it beside its holder.
    Admit { image: ImageId, successor: Successor },
    /// It goes to the trash.
    Trash { image: ImageId, since_ms: u64, expires_ms: Option<u64> },
    /// It comes back under this name.
    Restore { image: ImageId, name: String },
    /// It is removed; with `from_trash` only while it is there.
    Remove { image: ImageId, from_trash: bool },
    /// A `Vec<Snapshot>` of one instant, with these names.
    Snapshots { group: Vec<(ImageId, String)> },
    /// A `Snapshot` for a command's own use.
    SnapshotFor { image: ImageId, name: String, created_ms: u64, purpose: Purpose },
    /// A snapshot is removed.
    RemoveSnapshot { image: ImageId, layer: Layer },
    /// The `Snapshot` gets another name.
    RenameSnapshot { image: ImageId, layer: Layer, name: String },
    /// A snapshot is protected, or no longer.
    Protect { image: ImageId, layer: Layer, protected: bool },
    /// The image is rolled back.
    RollBack { image: ImageId, layer: Layer, force: bool },
    /// A backup from this source is removed: a `bool` says whether.
    Prune { image: ImageId, layer: Layer, source: String },
    /// An `Image` that is a clone. A copy is flattened, and may use up the snapshot that was taken for it.
    Clone { new: NewClone, labels: Labels, flatten: bool, remove_snapshot: bool },
    /// See `clones::flatten`: a `bool`.
    Flatten { image: ImageId, done_bytes: u64 },
    /// See `clones::cancel_flatten`: a `bool`.
    CancelFlatten { image: ImageId },
    /// A `bool`: the process with this lease is the one that sends the image to this target.
    TakeTurn { image: ImageId, target: String, process: String, lease: u64 },
    /// A run of `image send` is recorded.
    RecordSend { image: ImageId, route: u32, description: String, event: send_history::Event },
    /// All such runs are forgotten.
    ForgetSends { image: ImageId },
    /// Changes nothing: see `backups::damaged_objects`. A restricted key may not see those records, which name other images, too.
    FindDamage { image: ImageId },
    /// The staging `Image` of a move, with this name.
    BeginMove { image: ImageId, pool: String, name: String },
    /// See `moves::finish`: a `bool`. The owners are those of the two claims.
    FinishMove { image: ImageId, name: String, owner: u64, staging: ImageId, staging_owner: u64 },
    /// The image of a full stream, as `Claimed`.
    CreateClaimed { pool: String, name: String, owner: u64, arrival: Arrival },
    /// An image that exists, as `Claimed`.
    Claim { image: ImageId, name: String, owner: u64 },
    /// `Claimed` after one more step from this stage.
    Receive { image: ImageId, name: String, owner: u64, stage: Stage, step: Step },
    /// The image of a full stream is removed by the owner of its claim.
    RemoveClaimed { image: ImageId, name: String, owner: u64 },
    /// The `Image` of a new file system. The name is the image's.
    CreateFileSystem { pool: String, name: String, labels: Labels, bytes: Option<u64>, files: Option<u64> },
    /// A file system or a store gets other `FsOptions`.
    FileSystem { image: ImageId, change: FsChange },
    /// The `Image` of a new store, with its quota and its port. The name is the image's.
    CreateStore { pool: String, name: String, labels: Labels, changes: Box<[FsChange; 2]> },
}

impl Edit {
    /// The prefixes that `plan` needs to know.
    pub fn reads(&self) -> Vec<String> {
        match self {
            Self::Nothing { .. } => Vec::new(),
            Self::Create { name, .. }
            | Self::BeginImport { name, .. }
            | Self::CreateFileSystem { name, .. } => super::reads_create_image(name),
            Self::GrowImport { image, .. } | Self::FinishImport { image, .. } => import::reads_import(image),
            Self::Resize { image, name, .. } | Self::Limit { image, name, .. } => {
                vec![key::image_name(name), key::image(*image), key::generation(*image)]
            }
            Self::FinishShrink { image, .. } | Self::Admit { image, .. } => vec![key::image(*image)],
            Self::CreateStore { name, .. } => {
                [files::reads_ports(), super::reads_create_image(name)].concat()
            }
            Self::Restore { image, name } if Kind::of(name) == Some(Kind::Store) => {
                [files::reads_ports(), images::reads_rename(*image, name)].concat()
            }
            Self::FileSystem { image, change: FsChange::Store { port: Some(_), .. } } => {
                [files::reads_ports(), images::reads_options(*image)].concat()
            }
            Self::Rename { image, name } | Self::Restore { image, name } => {
                images::reads_rename(*image, name)
            }
            Self::Label { image, .. } | Self::Schedule { image, .. } | Self::FileSystem { image, .. } => {
                images::reads_options(*image)
            }
            Self::Trash { image, .. } | Self::Remove { image, .. } | Self::RemoveClaimed { image, .. } => {
                images::reads_remove(*image)
            }
            Self::Snapshots { group } => snapshots::reads_create(&group_of(group)),
            Self::SnapshotFor { image, name, .. } => snapshots::reads_create(&[new_snapshot(*image, name)]),
            Self::RemoveSnapshot { image, layer }
            | Self::Protect { image, layer, .. }
            | Self::RollBack { image, layer, .. } => snapshots::reads(*image, *layer),
            Self::RenameSnapshot { image, layer, name } => snapshots::reads_rename(*image, *layer, name),
            Self::Prune { image, layer, .. } => backups::reads_prune(*image, *layer),
            Self::Clone { new, .. } => clones::reads_create(new),
            Self::Flatten { image, .. } | Self::CancelFlatten { image } => clones::reads_flatten(*image),
            Self::TakeTurn { image, target, .. } => vec![sending_key(*image, target)],
            Self::RecordSend { image, .. } | Self::ForgetSends { image } => send_history::reads(*image),
            Self::FindDamage { image } => backups::reads_damaged(*image),
            Self::BeginMove { image, name, .. } => moves::reads_begin(*image, name),
            Self::FinishMove { image, staging, .. } => moves::reads_finish(*image, *staging),
            Self::CreateClaimed { name, .. } => {
                [super::reads_create_image(name), snapshots::reads_create(&[])].concat()
            }
            Self::Claim { image, name, .. } => {
                [images::reads_options(*image), super::reads_image_id(name)].concat()
            }
            Self::Receive { image, stage, step, .. } => step.reads(*image, *stage),
        }
    }

    /// Its result and its transaction. `now_ms` is the wall clock, for people.
    pub fn plan(&self, keys: &Keys, now_ms: u64) -> Result<(Value, MetaRequest), AdminError> {
        let nothing = || Draft::new(keys).finish();
        match self {
            Self::Nothing { .. } => plain(nothing()),
            Self::Create { pool, name, size_bytes, labels } => {
                let (image, creation) = super::create_image(keys, pool, name, *size_bytes, now_ms)?;
                with((&image, labelled(keys, image.id, labels, creation)?))
            }
            Self::BeginImport { pool, name, size_bytes } => {
                files::check_kind(false, name)?;
                with(import::begin_import(keys, pool, name, *size_bytes, now_ms)?)
            }
            Self::GrowImport { image, size_bytes } => with(import::grow_import(keys, image, *size_bytes)?),
            Self::FinishImport { image, size_bytes } => {
                with(import::finish_import(keys, image, *size_bytes)?)
            }
            Self::Resize { image, name, size_bytes, shrink, force } => {
                let (resized, request) = super::resize_image(keys, name, *size_bytes, *shrink)?;
                // With `force` its users are meant to continue.
                let fences = resized.size_bytes < image_of(keys, *image)?.size_bytes && !force;
                with((resized, if fences { generations::raise(keys, *image, request)? } else { request }))
            }
            Self::FinishShrink { image, revision } => match keys.items.get(&key::image(*image)) {
                Some(item) if item.mod_revision == *revision => {
                    plain(super::finish_shrink(&image_of(keys, *image)?, *revision)?)
                }
                _ => plain(nothing()),
            },
            Self::Limit { image, name, iops, bytes_per_second, burst_s } => {
                let was = keys.get::<Image>(&key::image(*image))?.map(|now| now.limits).unwrap_or_default();
                let limits = Limits {
                    iops: iops.unwrap_or(was.iops),
                    bytes_per_second: bytes_per_second.unwrap_or(was.bytes_per_second),
                    burst_s: burst_s.unwrap_or(was.burst_s),
                };
                with(super::limit_image(keys, name, limits)?)
            }
            Self::Rename { image, name } => plain(images::rename(keys, *image, name)?),
            Self::Label { image, set, remove } => with(images::change_options(keys, *image, |options| {
                options.labels.retain(|name, _| !remove.contains(name));
                options.labels.extend(set.iter().cloned());
            })?),
            Self::Schedule { image, periods, at_s, off } => {
                with(images::change_options(keys, *image, |options| {
                    options.schedule.extend(periods.iter().copied());
                    options.schedule.retain(|_, _| !off);
                    options.at_s = at_s.or(options.at_s);
                })?)
            }
            Self::Admit { image, successor } => {
                let writes = vec![put(key::successor(image_of(keys, *image)?.id), successor)?];
                plain(MetaRequest::Txn { compares: Vec::new(), writes })
            }
            Self::Trash { image, since_ms, expires_ms } => {
                plain(images::trash(keys, *image, *since_ms, *expires_ms)?)
            }
            Self::Restore { image, name } => plain(images::restore(keys, *image, name)?),
            Self::Remove { image, from_trash } => match image_of(keys, *image)? {
                now if *from_trash && now.state() != ImageState::Trashed => {
                    Err(LayerError::NotTrashed(now.name).into())
                }
                _ => plain(images::remove(keys, *image)?),
            },
            Self::Snapshots { group } => with(snapshots::create(keys, &group_of(group), now_ms)?),
            Self::SnapshotFor { image, name, created_ms, purpose } => {
                let mark = |snapshot: &mut Snapshot| match purpose.clone() {
                    Purpose::Temporary => snapshot.temporary = true,
                    Purpose::Send { target, undated } => {
                        (snapshot.sent_to, snapshot.undated) = (Some(target), undated)
                    }
                };
                with(snapshots::create_marked(keys, &new_snapshot(*image, name), *created_ms, mark)?)
            }
            Self::RemoveSnapshot { image, layer } => plain(snapshots::remove(keys, *image, *layer)?),
            Self::RenameSnapshot { image, layer, name } => {
                with(snapshots::rename(keys, *image, *layer, name)?)
            }
            Self::Protect { image, layer, protected } => {
                plain(snapshots::protect(keys, *image, *layer, *protected)?)
            }
            Self::RollBack { image, layer, force } => {
                plain(generations::roll_back(keys, *image, *layer, *force)?)
            }
            Self::Prune { image, layer, source } => with(backups::prune(keys, *image, *layer, source)?),
            Self::Clone { new, labels, flatten, remove_snapshot } => {
                let (image, creation) = clones::create(keys, new, now_ms)?;
                let mut request = labelled(keys, image.id, labels, creation)?;
                if *remove_snapshot {
                    request = and_then(keys, request, |keys| snapshots::remove(keys, new.image, new.layer))?;
                }
                if *flatten {
                    request = and_then(keys, request, |keys| Ok(clones::flatten(keys, image.id, 0)?.1))?;
                }
                with((image, request))
            }
            Self::Flatten { image, done_bytes } => with(clones::flatten(keys, *image, *done_bytes)?),
            Self::CancelFlatten { image } => with(clones::cancel_flatten(keys, *image)),
            Self::TakeTurn { image, target, process, lease } => {
                let (key, lease) = (sending_key(*image, target), Some(*lease));
                if let Some(taken) = keys.items.get(&key) {
                    return with((taken.lease == lease, nothing()));
                }
                let (compares, value) =
                    (vec![keys.unchanged(key.clone())], Value::from(process.as_str()).to_string());
                with((true, MetaRequest::Txn { compares, writes: vec![Write::Put { key, value, lease }] }))
            }
            Self::RecordSend { image, route, description, event } => {
                plain(send_history::record(keys, *image, *route, description, event, now_ms)?)
            }
            Self::ForgetSends { image } => plain(send_history::forget(keys, *image)),
            Self::FindDamage { image } => with((backups::damaged_objects(keys, *image)?, nothing())),
            Self::BeginMove { image, pool, name } => with(moves::begin(keys, *image, pool, name)?),
            Self::FinishMove { image, name, owner, staging, staging_owner } => {
                claim::own(keys, *image, name, *owner)?;
                claim::own(keys, *staging, name, *staging_owner)?;
                with(moves::finish(keys, *image, *staging)?)
            }
            Self::CreateClaimed { pool, name, owner, arrival } => {
                with(claim::create(keys, (pool, name), *owner, arrival, now_ms)?)
            }
            Self::Claim { image, owner, .. } => with(claim::take(keys, *image, *owner, now_ms)?),
            Self::Receive { image, name, owner, step, .. } => {
                with(claim::step(keys, *image, claim::own(keys, *image, name, *owner)?, step, now_ms)?)
            }
            Self::RemoveClaimed { image, name, owner } => {
                plain(claim::own(keys, *image, name, *owner).and(images::remove(keys, *image))?)
            }
            Self::CreateFileSystem { pool, name, labels, bytes, files } => {
                files::check_kind(true, name)?;
                let (image, creation) = super::new_image(keys, pool, name, VOLUME_BYTES, now_ms, false)?;
                let with_options = |keys: &Keys| {
                    images::change_options(keys, image.id, |options| {
                        options.labels.extend(labels.iter().cloned());
                        FsChange::Quota { bytes: *bytes, files: *files }.apply(&mut options.fs);
                    })
                };
                with((&image, and_then(keys, creation, |keys| Ok(with_options(keys)?.1))?))
            }
            Self::CreateStore { pool, name, labels, changes } => {
                files::check_same_kind(Some(Kind::Store), name)?;
                let (image, creation) = super::new_image(keys, pool, name, VOLUME_BYTES, now_ms, false)?;
                let change = |request, change| {
                    and_then(keys, request, |keys| Ok(files::change(keys, image.id, change)?.1))
                };
                with((&image, changes.iter().try_fold(labelled(keys, image.id, labels, creation)?, change)?))
            }
            Self::FileSystem { image, change } => with(files::change(keys, *image, change)?),
        }
    }
}

fn unreadable(error: impl ToString) -> AdminError {
    AdminError::Unreadable(error.to_string())
}

fn with((result, request): (impl Serialize, MetaRequest)) -> Result<(Value, MetaRequest), AdminError> {
    Ok((serde_json::to_value(result).map_err(unreadable)?, request))
}

fn plain(request: MetaRequest) -> Result<(Value, MetaRequest), AdminError> {
    Ok((Value::Null, request))
}

fn new_snapshot(image: ImageId, name: &str) -> NewSnapshot {
    NewSnapshot { image, name: name.to_owned(), period_s: None }
}

fn group_of(group: &[(ImageId, String)]) -> Vec<NewSnapshot> {
    group.iter().map(|(image, name)| new_snapshot(*image, name)).collect()
}

/// One transaction of two steps. The second is planned on what the first leaves, and relies on nothing that the first does not.
fn and_then(
    keys: &Keys,
    mut first: MetaRequest,
    second: impl FnOnce(&Keys) -> Result<MetaRequest, AdminError>,
) -> Result<MetaRequest, AdminError> {
    if let (MetaRequest::Txn { writes: more, .. }, MetaRequest::Txn { writes, .. }) =
        (second(&keys.after(&first))?, &mut first)
    {
        writes.retain(|old| {
            !more.iter().any(
                |new| matches!((old, new), (Write::Put { key: a, .. }, Write::Put { key: b, .. }) if a == b),
            )
        });
        writes.extend(more);
    }
    Ok(first)
}

/// Adds labels to the transaction that creates an image.
fn labelled(
    keys: &Keys,
    image: ImageId,
    labels: &Labels,
    creation: MetaRequest,
) -> Result<MetaRequest, AdminError> {
    if labels.is_empty() {
        return Ok(creation);
    }
    and_then(keys, creation, |keys| {
        Ok(images::change_options(keys, image, |options| options.labels.extend(labels.iter().cloned()))?.1)
    })
}
