//! Making and flattening clones. A parent is always older than its clone, so there are no cycles.

use super::files::FsChange;
use super::files::{check_same_kind, kind_of};
use super::images::options_of;
use super::snapshots::{self, LayerError};
use super::{
    AdminError, InitialState, Keys, TxnBuilder, image_of, layers_of, names_pools, new_image,
    reads_create_image, require_ready,
};
use crate::selection::ImageSet;
use placement::files::{AccessSource, FsOptions};
use placement::layers::{self, ANCESTORS_MAX, ImageOptions, Layers, Lineage, Parent, key_of};
use placement::trouble::Job;
use placement::{Image, key, restored};
use serde::{Deserialize, Serialize};
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// A clone to be made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewClone {
    /// The parent's image.
    pub image: ImageId,
    /// The parent's snapshot.
    pub layer: Layer,
    /// The clone's name.
    pub name: String,
    /// The clone's pool.
    pub pool: String,
    /// The pool of its names, if that is not to be the parent's names pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names_pool: Option<String>,
    /// The clone's size, if it is to be larger than the snapshot.
    pub size_bytes: Option<u64>,
}

/// An image's parent, that one's parent, and so on. Needs their layers.
pub fn ancestors(keys: &Keys, mut image: ImageId) -> Result<Vec<Parent>, AdminError> {
    let mut found = Vec::new();
    while let Some(parent) = layers_of(keys, image)?.and_then(|record| record.parent) {
        if parent.image >= image {
            return Err(AdminError::Damaged(key_of(layers::LAYERS, image)));
        }
        found.push(parent);
        image = parent.image;
    }
    Ok(found)
}

/// The prefixes that `create` reads.
pub fn reads_create(new: &NewClone) -> Vec<String> {
    let parent = [
        ImageSet::One(new.image).in_table(layers::LAYERS),
        restored::RESTORED.to_owned(),
        key::image(new.image),
        key_of(layers::OPTIONS, new.image),
        layers::snapshot_key(new.image, new.layer),
    ];
    let losses = placement::files::is_volume(&new.name).then(|| super::losses::READS.map(str::to_owned));
    losses.into_iter().flatten().chain(parent).chain(reads_create_image(&new.name)).collect()
}

pub fn create(keys: &Keys, new: &NewClone, now_ms: u64) -> Result<(Image, MetaRequest), AdminError> {
    create_in(keys, new, now_ms, InitialState::Ready)
}

pub(super) fn create_in(
    keys: &Keys,
    new: &NewClone,
    now_ms: u64,
    state: InitialState,
) -> Result<(Image, MetaRequest), AdminError> {
    let source = image_of(keys, new.image)?;
    let snapshot = snapshots::find(keys, new.image, new.layer)?;

    // An import changes the image, never its snapshots.
    let has_snapshots = source.importing || source.state() == placement::ImageState::Trashed;
    let source = if has_snapshots { source } else { require_ready(source)? };

    if keys.contains(restored::RESTORED) {
        return Err(LayerError::Restored.into());
    }
    if ancestors(keys, new.image)?.len() >= ANCESTORS_MAX {
        return Err(LayerError::TooDeep(source.name).into());
    }

    let size_bytes = new.size_bytes.unwrap_or(snapshot.disk_bytes);
    if size_bytes < snapshot.disk_bytes {
        return Err(LayerError::SmallClone(snapshot.disk_bytes).into());
    }
    check_same_kind(kind_of(keys, &source)?, &new.name)?;

    let created = new_image(keys, &new.pool, &new.name, size_bytes, now_ms, state)?;
    let (image, creation) = names_pools::assign(keys, created, new.names_pool.as_deref(), source.names_pool)?;
    let parent = Some(Parent {
        pool: source.pool,
        names_pool: source.names_pool,
        image: source.id,
        layer: new.layer,
        size_bytes: snapshot.size_bytes(),
    });
    let head = Lineage { layer: Layer(1), gaps: Vec::new() };

    let mut txn = TxnBuilder::new(keys);
    txn.include(creation);
    if placement::files::is_volume(&new.name) {
        txn.include(super::losses::inherit(keys, source.id, image.id)?);
    }

    // The clone has its parent's policies, which would allow more in another dialect.
    let policy_dialect = options_of(keys, source.id)?.fs.policy_dialect;
    if placement::files::Kind::of(&new.name) == Some(placement::files::Kind::Store) {
        let mut fs = FsOptions { policy_dialect, ..FsOptions::default() };

        // A clone that a stream fills is a copy of another, and gets that one's settings.
        if matches!(state, InitialState::Ready) {
            fs.unlisted = true;
            FsChange::AccessFrom(Some(AccessSource::Store(source.id))).apply(&mut fs);
        }
        txn.put(
            key_of(layers::OPTIONS, image.id),
            &ImageOptions { image: image.id, fs, ..ImageOptions::default() },
        )?;
    }

    txn.require_unchanged(key::image(source.id));
    txn.require_unchanged(snapshot.key());
    txn.put_layers(&Layers {
        image: image.id,
        pool: image.pool,
        names_pool: image.names_pool,
        head,
        parent,
        ..Layers::default()
    })?;
    Ok((image, txn.finish()))
}

/// Records from which address on a cloned volume has only data of its own. Returns `None` if it is not a clone, or has that record.
/// Needs its layers.
pub fn mark_own_addresses(keys: &Keys, image: ImageId, from: u64) -> Result<Option<MetaRequest>, AdminError> {
    let is_unmarked = |record: &Layers| record.parent.is_some() && record.own_addresses_from.is_none();
    let Some(record) = layers_of(keys, image)?.filter(is_unmarked) else { return Ok(None) };

    let mut txn = TxnBuilder::new(keys);
    txn.put_layers(&Layers { own_addresses_from: Some(from), ..record })?;
    Ok(Some(txn.finish()))
}

/// The prefixes that `flatten` reads.
pub fn reads_flatten(image: ImageId) -> Vec<String> {
    vec![key_of(layers::LAYERS, image), key_of(layers::FLATTENING, image)]
}

/// Records that `Op::Flatten` has been through the first `done_bytes` of a clone. With all of its parent's size the image is a
/// clone no more. Returns whether that is so.
///
/// 0 asks the cluster to begin, or to try again at once. Progress that is reported after `cancel_flatten` changes nothing.
pub fn flatten(keys: &Keys, image: ImageId, done_bytes: u64) -> Result<(bool, MetaRequest), AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let progress_key = key_of(layers::FLATTENING, image);
    let record = layers_of(keys, image)?.filter(|record| record.parent.is_some());
    let recorded_bytes: Option<u64> = keys.get(&progress_key)?;

    let was_cancelled = record.is_some() && recorded_bytes.is_none() && done_bytes > 0;
    if was_cancelled {
        return Ok((false, txn.finish()));
    }

    let parent = record.as_ref().and_then(|record| record.parent);
    if parent.is_some_and(|parent| done_bytes < parent.size_bytes) {
        if done_bytes == 0 {
            txn.delete(Job::Flatten.stall_key(image));
        }
        txn.require_unchanged(key_of(layers::LAYERS, image));
        txn.put(progress_key, &recorded_bytes.unwrap_or(0).max(done_bytes))?;
        return Ok((false, txn.finish()));
    }

    txn.delete(Job::Flatten.stall_key(image));
    if let Some(record) = record {
        txn.put_layers(&Layers { parent: None, ..record })?;
    }
    txn.require_unchanged(progress_key.clone());
    txn.delete(progress_key);
    Ok((true, txn.finish()))
}

/// Stops flattening a clone; returns whether that had been asked for. It stays a clone, and keeps what was copied.
pub fn cancel_flatten(keys: &Keys, image: ImageId) -> (bool, MetaRequest) {
    let progress_key = key_of(layers::FLATTENING, image);
    let was_asked = keys.contains(&progress_key);

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(progress_key.clone());
    txn.delete(progress_key);
    txn.delete(Job::Flatten.stall_key(image));
    (was_asked, txn.finish())
}
