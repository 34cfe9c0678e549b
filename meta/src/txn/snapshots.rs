//! Taking, protecting, removing and rolling back to snapshots.
//!
//! A snapshot or rollback is complete when its transaction's revision is settled: see `reads_settled`.

use super::{AdminError, Draft, Keys, check_name, image_of, layers_of, ready, sizes};
use crate::planted::Bug;
use placement::layers::{self, ANCESTORS_MAX, GAPS_MAX, Layers, SNAPSHOTS_MAX, Seen, Snapshot, key_of};
use placement::{Image, Node, key, restored};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer, NodeId};

/// Longest name of a snapshot, in bytes.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 255;
/// Images of one group snapshot: they have to fit into one transaction.
pub const GROUP_MAX: usize = 128;

/// Why snapshots, clones or the trash do not allow something.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum LayerError {
    /// A node does not know layers.
    #[error("node {0} has version {1}, which knows no snapshots: upgrade or remove it first")]
    OldNode(NodeId, String),
    /// A node would not follow this schedule.
    #[error("node {0} has version {1}, whose schedules know no months and no time of day: upgrade it first")]
    OldSchedules(NodeId, String),
    /// The disks may have layers that the records do not know yet.
    #[error("the metadata was restored: run `drystone meta confirm` first")]
    Restored,
    /// Not a snapshot's name.
    #[error(
        "{0:?} is no valid name: a snapshot's has 1 to {SNAPSHOT_NAME_BYTES_MAX} bytes, no '/', '@' or control characters, and no \
         spaces at its ends"
    )]
    Name(String),
    /// Not a group.
    #[error("a group snapshot names 1 to {GROUP_MAX} images, each once")]
    Group,
    /// This image has too many.
    #[error("image {0:?} has {SNAPSHOTS_MAX} snapshots, and that is the most: remove some")]
    TooManySnapshots(String),
    /// This image has no layer numbers or gaps left.
    #[error("image {0:?} has had {max} snapshots or {GAPS_MAX} nested rollbacks: remove the snapshots that those skipped and wait for `drystone status --wait-clean 600`, or continue with a clone or a copy", max = Layer::MAX)]
    Exhausted(String),
    /// This image has too many ancestors for a clone.
    #[error("image {0:?} has {ANCESTORS_MAX} ancestors, and that is the most: flatten it first")]
    TooDeep(String),
    /// This image still has data past its end.
    #[error("image {0:?} is being made smaller: wait for that, or repeat `drystone image resize`")]
    Shrinking(String),
    /// This snapshot is protected.
    #[error("snapshot {0:?} is protected: see `drystone snap unprotect`")]
    Protected(String),
    /// Somebody holds this image.
    #[error("image {0:?} is in use")]
    InUse(String),
    /// This image is in the trash.
    #[error("image {0:?} is in the trash: see `drystone trash restore`")]
    Trashed(String),
    /// This image is not.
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
    PoolOfParent {
        /// The pool.
        pool: String,
        /// The clone.
        clone: String,
    },
    /// Not labels.
    #[error("labels have names without '=', no control characters, and {max} bytes in all", max = super::images::LABEL_BYTES_MAX)]
    Labels,
    /// Not a schedule.
    #[error("a schedule has at most {max} periods of a second or more, and keeps fewer than {SNAPSHOTS_MAX} snapshots", max = super::images::PERIODS_MAX)]
    Schedule,
}

/// A snapshot to be taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewSnapshot {
    /// Of which image.
    pub image: ImageId,
    /// Its name.
    pub name: String,
    /// See `Snapshot::period_s`.
    pub period_s: Option<u64>,
}

/// What `View::settled` needs to know.
pub fn reads_settled() -> Vec<String> {
    vec![key::LIVE.to_owned(), layers::SEEN.to_owned()]
}

/// What `create` needs to know.
pub fn reads_create(group: &[NewSnapshot]) -> Vec<String> {
    let own = |new: &NewSnapshot| {
        [
            key::image(new.image),
            key_of(layers::LAYERS, new.image),
            layers::snapshot_name_key(new.image, &new.name),
        ]
    };
    group.iter().flat_map(own).chain([key::NODES, restored::RESTORED].map(str::to_owned)).collect()
}

/// Takes snapshots of one or several images at one instant.
pub fn create(
    keys: &Keys,
    group: &[NewSnapshot],
    now_ms: u64,
) -> Result<(Vec<Snapshot>, MetaRequest), AdminError> {
    check_nodes(keys)?;
    let distinct: BTreeSet<ImageId> = group.iter().map(|new| new.image).collect();
    if distinct.len() != group.len() || !(1..=GROUP_MAX).contains(&group.len()) {
        return Err(LayerError::Group.into());
    }
    let (mut draft, mut taken) = (Draft::new(keys), Vec::new());
    for NewSnapshot { image, name, period_s } in group.iter().cloned() {
        let (image, mut record, next) = before_next_layer(keys, image)?;
        let name_key = free_name_key(keys, &image, &name)?;
        if record.snapshots >= SNAPSHOTS_MAX {
            return Err(LayerError::TooManySnapshots(image.name).into());
        }
        let (lineage, disk_bytes) = (record.head.clone(), image.disk_bytes());
        let snapshot = Snapshot {
            image: image.id,
            lineage,
            name,
            disk_bytes,
            created_ms: now_ms,
            period_s,
            ..Snapshot::default()
        };
        (record.head.layer, record.snapshots) = (next, record.snapshots + 1);
        draft.rely_on(key::image(image.id));
        draft.put_layers(&record)?;
        draft.put(snapshot.key(), &snapshot)?;
        draft.put(name_key, &snapshot.lineage.layer)?;
        taken.push(snapshot);
    }
    Ok((taken, draft.finish()))
}

/// Takes a snapshot whose record says what it is for. Reads what `create` does.
pub fn create_marked(
    keys: &Keys,
    new: &NewSnapshot,
    now_ms: u64,
    mark: impl FnOnce(&mut Snapshot),
) -> Result<(Snapshot, MetaRequest), AdminError> {
    let (mut taken, mut request) = create(keys, std::slice::from_ref(new), now_ms)?;
    let mut snapshot = taken.pop().unwrap_or_default();
    mark(&mut snapshot);
    if let MetaRequest::Txn { writes, .. } = &mut request {
        writes.retain(|write| !matches!(write, Write::Put { key, .. } if *key == snapshot.key()));
        writes.push(super::put(snapshot.key(), &snapshot)?);
    }
    Ok((snapshot, request))
}

/// The key of a name that a snapshot may get.
fn free_name_key(keys: &Keys, image: &Image, name: &str) -> Result<String, AdminError> {
    if name.len() > SNAPSHOT_NAME_BYTES_MAX || check_name(name).is_err() {
        return Err(LayerError::Name(name.to_owned()).into());
    }
    let key = layers::snapshot_name_key(image.id, name);
    if keys.items.contains_key(&key) {
        return Err(AdminError::Exists { kind: "snapshot", name: format!("{}@{name}", image.name) });
    }
    Ok(key)
}

pub(super) fn check_nodes(keys: &Keys) -> Result<(), AdminError> {
    let old = keys.all::<Node>(key::NODES)?.into_iter().find(|node| !node.knows_layers());
    old.map_or(Ok(()), |node| Err(LayerError::OldNode(node.id, node.version).into()))
}

/// An image that may get a further layer, its layers, and the number of that one.
fn before_next_layer(keys: &Keys, id: ImageId) -> Result<(Image, Layers, Layer), AdminError> {
    let image = ready(image_of(keys, id)?)?;
    let record = layers_of(keys, id)?.unwrap_or(Layers { image: id, pool: image.pool, ..Layers::default() });
    match record.head.layer {
        _ if keys.items.contains_key(restored::RESTORED) => Err(LayerError::Restored.into()),
        _ if image.shrinking_from.is_some() => Err(LayerError::Shrinking(image.name).into()),
        layer if layer >= Layer::MAX => Err(LayerError::Exhausted(image.name).into()),
        layer => Ok((image, record, Layer(layer.0 + 1))),
    }
}

/// What `protect`, `remove` and `roll_back` need to know.
pub fn reads(image: ImageId, layer: Layer) -> Vec<String> {
    vec![
        key::image(image),
        key_of(layers::LAYERS, image),
        layers::snapshot_key(image, layer),
        key::hold(image),
        layers::SEEN.to_owned(),
        restored::RESTORED.to_owned(),
    ]
}

pub(super) fn find(keys: &Keys, image: ImageId, layer: Layer) -> Result<Snapshot, AdminError> {
    let missing = || AdminError::not_found("snapshot", format!("number {layer}"));
    keys.get::<Snapshot>(&layers::snapshot_key(image, layer))?
        .filter(|snapshot| !snapshot.hidden)
        .ok_or_else(missing)
}

pub(super) fn check_unprotected(image: &Image, snapshot: &Snapshot) -> Result<(), LayerError> {
    if snapshot.protected {
        Err(LayerError::Protected(format!("{}@{}", image.name, snapshot.name)))
    } else {
        Ok(())
    }
}

/// Protects a snapshot and its image from removal, or ends that.
pub fn protect(
    keys: &Keys,
    image: ImageId,
    layer: Layer,
    protected: bool,
) -> Result<MetaRequest, AdminError> {
    let (mut draft, snapshot) = (Draft::new(keys), find(keys, image, layer)?);
    // Written as it is, so that a removal planned meanwhile fails.
    draft.put(key::image(image), &ready(image_of(keys, image)?)?)?;
    draft.put(snapshot.key(), &Snapshot { protected, ..snapshot })?;
    Ok(draft.finish())
}

/// What `rename` needs to know.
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
    let (mut draft, snapshot, image) =
        (Draft::new(keys), find(keys, id, layer)?, ready(image_of(keys, id)?)?);
    draft.rely_on(key::image(id));
    draft.put(free_name_key(keys, &image, name)?, &layer)?;
    draft.delete(layers::snapshot_name_key(id, &snapshot.name));
    let snapshot = Snapshot { name: name.to_owned(), period_s: None, ..snapshot };
    let snapshot = Snapshot { temporary: false, sent_to: None, sent_from: None, ..snapshot };
    draft.put(snapshot.key(), &snapshot)?;
    Ok((snapshot, draft.finish()))
}

/// Hides a snapshot and frees its name. The cluster does the rest once no clone needs it.
pub fn remove(keys: &Keys, image: ImageId, layer: Layer) -> Result<MetaRequest, AdminError> {
    let (mut draft, snapshot) = (Draft::new(keys), find(keys, image, layer)?);
    check_unprotected(&image_of(keys, image)?, &snapshot)?;
    draft.delete(layers::snapshot_name_key(image, &snapshot.name));
    draft.put(snapshot.key(), &Snapshot { hidden: true, ..snapshot })?;
    Ok(draft.finish())
}

/// Gives an image the contents and size of one of its snapshots. All snapshots stay, later ones too.
pub fn roll_back(keys: &Keys, id: ImageId, layer: Layer) -> Result<MetaRequest, AdminError> {
    let (snapshot, (image, record, next)) = (find(keys, id, layer)?, before_next_layer(keys, id)?);
    if keys.items.contains_key(&key::holder_alive(id)) {
        return Err(LayerError::InUse(image.name).into());
    }
    let mut head = snapshot.lineage.clone();
    let seen: Vec<Seen> = keys.all(layers::SEEN)?;
    head.drop_empty_gaps(
        &record.head,
        seen.iter().flat_map(|seen| &seen.empty_gaps).filter(|gaps| gaps.image == id),
    );
    if head.gaps.len() >= GAPS_MAX {
        return Err(LayerError::Exhausted(image.name).into());
    }
    if keys.planted.has(Bug::RollbackForgetsGaps) {
        head.gaps.clear();
    }
    head.gaps.push((layer, next));
    head.layer = next;
    let (mut draft, (size_bytes, exact_bytes)) = (Draft::new(keys), sizes(snapshot.disk_bytes)?);
    draft.rely_on(snapshot.key());
    draft.rely_on(key::holder_alive(id));
    // A holder that has only lost its lease must not keep writing.
    if let Some(hold) = keys.get::<placement::Hold>(&key::hold(id))?.filter(|hold| !hold.free) {
        draft.put(
            key::hold(id),
            &placement::Hold { number: wire::HoldNumber(hold.number.0 + 1), free: true, ..hold },
        )?;
    }
    draft.put_layers(&Layers { head, ..record })?;
    draft.put(key::image(id), &Image { size_bytes, exact_bytes, ..image })?;
    Ok(draft.finish())
}
