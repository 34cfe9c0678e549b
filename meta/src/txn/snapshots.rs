//! Taking, protecting, removing and rolling back to snapshots.
//!
//! A snapshot or rollback is complete when its transaction's revision is settled: see `reads_settled`.

use super::{AdminError, ImageSize, Keys, TxnBuilder, check_name, image_of, layers_of, require_ready};
use crate::planted::Bug;
use placement::layers::{self, ANCESTORS_MAX, GAPS_MAX, Layers, SNAPSHOTS_MAX, Seen, Snapshot, key_of};
use placement::skips::{SKIPS, Skips};
use placement::{Hold, Image, key, restored};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{HoldNumber, ImageId, Layer};

/// Longest name of a snapshot, in bytes.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 255;
/// Images of one group snapshot: they have to fit into one transaction.
pub const GROUP_MAX: usize = 128;

/// Why snapshots, clones or the trash do not allow something.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum LayerError {
    /// The disks may have layers that the records do not know yet.
    #[error("the metadata was restored: run `drystone meta confirm` first")]
    Restored,
    #[error(
        "{0:?} is not a valid name: a snapshot's has 1 to {SNAPSHOT_NAME_BYTES_MAX} bytes, no '/', '@' or control characters, and no \
         spaces at its ends"
    )]
    Name(String),
    #[error("a group snapshot names 1 to {GROUP_MAX} images, each once")]
    Group,
    #[error("image {0:?} is a standby: clone one of its snapshots, or see `drystone backup promote --help`")]
    Standby(String),
    #[error("image {0:?} has {SNAPSHOTS_MAX} snapshots, and that is the most: remove some")]
    TooManySnapshots(String),
    /// This image has no layer numbers or gaps left.
    #[error("image {0:?} has had {max} snapshots or {GAPS_MAX} nested rollbacks: remove the snapshots that those skipped and wait for `drystone status --wait-clean 10m`, or continue with a clone or a copy", max = Layer::MAX)]
    Exhausted(String),
    /// This image has too many ancestors for a clone.
    #[error("image {0:?} has {ANCESTORS_MAX} ancestors, and that is the most: flatten it first")]
    TooDeep(String),
    /// This image still has data past its end.
    #[error("image {0:?} is being made smaller: wait for that, or repeat `drystone image resize`")]
    Shrinking(String),
    #[error("snapshot {0:?} is protected: see `drystone snap unprotect`")]
    Protected(String),
    /// Somebody holds this image.
    #[error("image {0:?} is in use")]
    InUse(String),
    #[error("image {0:?} is in the trash: see `drystone trash restore`")]
    Trashed(String),
    #[error("image {0:?} is not in the trash")]
    NotTrashed(String),
    /// A restore could not bring this image back.
    #[error("image {0:?} is damaged: see `drystone status`")]
    Damaged(String),
    /// A clone cannot be smaller than its parent, which has this many bytes.
    #[error("a clone is at least as large as its snapshot: {0} bytes")]
    SmallClone(u64),
    /// A pool cannot be removed.
    #[error("pool {pool:?} holds a hidden ancestor of image {clone:?}: flatten or remove that first")]
    PoolOfParent { pool: String, clone: String },
    #[error("labels have names without '=', no control characters, and {max} bytes in all", max = super::images::LABEL_BYTES_MAX)]
    Labels,
    #[error("a schedule has at most {max} periods of a second or more, and keeps fewer than {SNAPSHOTS_MAX} snapshots", max = super::images::PERIODS_MAX)]
    Schedule,
}

/// A snapshot to be taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewSnapshot {
    pub image: ImageId,
    pub name: String,
    /// The period of the schedule that takes it, if one does.
    pub period_s: Option<u64>,
}

/// The prefixes that `View::settled` reads.
pub fn reads_settled() -> Vec<String> {
    vec![key::LIVE.to_owned(), layers::SEEN.to_owned()]
}

/// The prefixes that `create` reads.
pub fn reads_create(group: &[NewSnapshot]) -> Vec<String> {
    let mut reads = Vec::new();
    for new in group {
        reads.push(key::image(new.image));
        reads.push(key_of(layers::LAYERS, new.image));
        reads.push(layers::snapshot_name_key(new.image, &new.name));
    }
    reads.extend([restored::RESTORED, SKIPS].map(str::to_owned));
    reads
}

/// Takes snapshots of one or several images at one instant.
pub fn create(
    keys: &Keys,
    group: &[NewSnapshot],
    now_ms: u64,
) -> Result<(Vec<Snapshot>, MetaRequest), AdminError> {
    let distinct: BTreeSet<ImageId> = group.iter().map(|new| new.image).collect();
    if distinct.len() != group.len() || !(1..=GROUP_MAX).contains(&group.len()) {
        return Err(LayerError::Group.into());
    }

    let mut txn = TxnBuilder::new(keys);
    let mut taken = Vec::new();
    for new in group {
        taken.push(add_snapshot(&mut txn, new, now_ms)?);
    }
    Ok((taken, txn.finish()))
}

/// Like [`create`], for a single image.
pub(super) fn create_one(
    keys: &Keys,
    new: &NewSnapshot,
    now_ms: u64,
) -> Result<(Snapshot, MetaRequest), AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let snapshot = add_snapshot(&mut txn, new, now_ms)?;
    Ok((snapshot, txn.finish()))
}

/// Turns an image's head into a snapshot, and starts a new layer above it.
fn add_snapshot(txn: &mut TxnBuilder<'_>, new: &NewSnapshot, now_ms: u64) -> Result<Snapshot, AdminError> {
    let NextLayer { image, mut record, next } = NextLayer::prepare(txn.keys, new.image)?;
    let name_key = free_name_key(txn.keys, &image, &new.name)?;
    if record.snapshots >= SNAPSHOTS_MAX {
        return Err(LayerError::TooManySnapshots(image.name).into());
    }

    let snapshot = Snapshot {
        image: image.id,
        lineage: record.head.clone(),
        name: new.name.clone(),
        disk_bytes: image.disk_bytes(),
        created_ms: now_ms,
        period_s: new.period_s,
        ..Snapshot::default()
    };
    record.head.layer = next;
    record.snapshots += 1;

    txn.require_unchanged(key::image(image.id));
    txn.require_unchanged(SKIPS.to_owned());
    txn.put_layers(&record)?;
    txn.put(snapshot.key(), &snapshot)?;
    txn.put(name_key, &snapshot.lineage.layer)?;
    Ok(snapshot)
}

/// Takes a snapshot whose record says what it is for. Reads what `create` does.
pub fn create_marked(
    keys: &Keys,
    new: &NewSnapshot,
    now_ms: u64,
    mark: impl FnOnce(&mut Snapshot),
) -> Result<(Snapshot, MetaRequest), AdminError> {
    let (mut snapshot, mut request) = create_one(keys, new, now_ms)?;
    mark(&mut snapshot);

    if let MetaRequest::Txn { writes, .. } = &mut request {
        writes.retain(|write| !matches!(write, Write::Put { key, .. } if *key == snapshot.key()));
        writes.push(super::put(snapshot.key(), &snapshot)?);
    }
    Ok((snapshot, request))
}

pub(crate) fn check_snapshot_name(name: &str) -> Result<(), LayerError> {
    if name.len() > SNAPSHOT_NAME_BYTES_MAX || check_name(name).is_err() {
        return Err(LayerError::Name(name.to_owned()));
    }
    Ok(())
}

/// The key of a name that a snapshot may get.
fn free_name_key(keys: &Keys, image: &Image, name: &str) -> Result<String, AdminError> {
    check_snapshot_name(name)?;

    let key = layers::snapshot_name_key(image.id, name);
    if keys.contains(&key) {
        return Err(AdminError::Exists { kind: "snapshot", name: format!("{}@{name}", image.name) });
    }
    Ok(key)
}

/// An image that may get a further layer.
struct NextLayer {
    image: Image,
    /// The image's layers so far.
    record: Layers,
    next: Layer,
}

impl NextLayer {
    fn prepare(keys: &Keys, id: ImageId) -> Result<Self, AdminError> {
        let image = require_ready(image_of(keys, id)?)?;
        let mut record = layers_of(keys, id)?.unwrap_or(Layers {
            image: id,
            pool: image.pool,
            names_pool: image.names_pool,
            ..Layers::default()
        });

        let skips: Skips = keys.get(SKIPS)?.unwrap_or_default();
        if skips.is_due_for(&record) {
            skips.skip_layers(&mut record);
        }

        if keys.contains(restored::RESTORED) {
            return Err(LayerError::Restored.into());
        }
        if image.shrinking_from.is_some() {
            return Err(LayerError::Shrinking(image.name).into());
        }
        if record.head.layer >= Layer::MAX {
            return Err(LayerError::Exhausted(image.name).into());
        }

        let next = Layer(record.head.layer.0 + 1);
        Ok(Self { image, record, next })
    }
}

/// The prefixes that `protect`, `remove` and `roll_back` read.
pub fn reads(image: ImageId, layer: Layer) -> Vec<String> {
    vec![
        key::image(image),
        key_of(layers::LAYERS, image),
        layers::snapshot_key(image, layer),
        key::hold(image),
        layers::SEEN.to_owned(),
        restored::RESTORED.to_owned(),
        SKIPS.to_owned(),
    ]
}

pub(crate) fn find(keys: &Keys, image: ImageId, layer: Layer) -> Result<Snapshot, AdminError> {
    match keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? {
        Some(snapshot) if !snapshot.hidden => Ok(snapshot),
        _ => Err(AdminError::not_found("snapshot", format!("number {layer}"))),
    }
}

pub(super) fn check_unprotected(image: &Image, snapshot: &Snapshot) -> Result<(), LayerError> {
    if snapshot.protected {
        Err(LayerError::Protected(format!("{}@{}", image.name, snapshot.name)))
    } else {
        Ok(())
    }
}

/// The prefixes that `rename` reads.
pub fn reads_rename(image: ImageId, layer: Layer, name: &str) -> Vec<String> {
    vec![key::image(image), layers::snapshot_key(image, layer), layers::snapshot_name_key(image, name)]
}

/// Gives a snapshot another name. Somebody wants to keep it, so the schedule that took it does not remove it.
pub fn rename(
    keys: &Keys,
    id: ImageId,
    layer: Layer,
    name: &str,
) -> Result<(Snapshot, MetaRequest), AdminError> {
    let snapshot = find(keys, id, layer)?;
    let image = require_ready(image_of(keys, id)?)?;

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(id));
    txn.put(free_name_key(keys, &image, name)?, &layer)?;
    txn.delete(layers::snapshot_name_key(id, &snapshot.name));

    let snapshot = Snapshot {
        name: name.to_owned(),
        period_s: None,
        temporary: false,
        sent_to: None,
        sent_from: None,
        exempt: false,
        backup: None,
        of_user: None,
        ..snapshot
    };
    txn.put(snapshot.key(), &snapshot)?;
    Ok((snapshot, txn.finish()))
}

/// Hides a snapshot and frees its name. The cluster does the rest once no clone needs it.
pub fn remove(keys: &Keys, image: ImageId, layer: Layer) -> Result<MetaRequest, AdminError> {
    let snapshot = find(keys, image, layer)?;
    check_unprotected(&image_of(keys, image)?, &snapshot)?;

    let mut txn = TxnBuilder::new(keys);
    txn.delete(layers::snapshot_name_key(image, &snapshot.name));
    txn.put(snapshot.key(), &Snapshot { hidden: true, ..snapshot })?;
    Ok(txn.finish())
}

/// Gives an image the contents and size of one of its snapshots. All snapshots stay, later ones too.
pub fn roll_back(keys: &Keys, id: ImageId, layer: Layer) -> Result<MetaRequest, AdminError> {
    let snapshot = find(keys, id, layer)?;
    let NextLayer { image, record, next } = NextLayer::prepare(keys, id)?;
    if keys.contains(&key::holder_alive(id)) {
        return Err(LayerError::InUse(image.name).into());
    }

    let mut head = snapshot.lineage.clone();
    let seen: Vec<Seen> = keys.all(layers::SEEN)?;
    let empty_gaps = seen.iter().flat_map(|seen| &seen.empty_gaps).filter(|gaps| gaps.image == id);
    head.drop_empty_gaps(&record.head, empty_gaps);
    if head.gaps.len() >= GAPS_MAX {
        return Err(LayerError::Exhausted(image.name).into());
    }

    if keys.planted.has(Bug::RollbackForgetsGaps) {
        head.gaps.clear();
    }
    head.gaps.push((layer, next));
    head.layer = next;
    let ImageSize { size_bytes, exact_bytes } = ImageSize::new(snapshot.disk_bytes)?;

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(snapshot.key());
    txn.require_unchanged(key::holder_alive(id));
    txn.require_unchanged(SKIPS.to_owned());
    // A holder that has only lost its lease must not keep writing.
    if let Some(hold) = keys.get::<Hold>(&key::hold(id))?
        && !hold.free
    {
        let released = Hold { number: HoldNumber(hold.number.0 + 1), free: true, ..hold };
        txn.put(key::hold(id), &released)?;
    }
    txn.put_layers(&Layers { head, ..record })?;
    txn.put(key::image(id), &Image { size_bytes, exact_bytes, ..image })?;
    Ok(txn.finish())
}
