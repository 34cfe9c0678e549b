//! An image's name, labels and schedule, the trash, and its removal with all its snapshots.

use super::files::{check_same_kind, kind_of};
use super::snapshots::{LayerError, check_unprotected};
use super::{
    AdminError, Keys, TxnBuilder, finish_remove_image, image_of, layers_of, name_taken, require_ready,
    store_addresses,
};
use crate::backup::{REPLICAS, Replica, replica_key};
use crate::key::SEND_HISTORY;
use placement::layers::{self, ImageOptions, Layers, SNAPSHOTS_MAX, Snapshot, Trashed, key_of};
use placement::{Image, key};
use wire::ImageId;
use wire::control::MetaRequest;

/// Bytes in the names and values of one image's labels.
pub const LABEL_BYTES_MAX: usize = 8 << 10;
/// Periods of one schedule.
pub const PERIODS_MAX: usize = 8;

/// An image's options; the defaults if it has no such record.
pub fn options_of(keys: &Keys, image: ImageId) -> Result<ImageOptions, AdminError> {
    let stored = keys.get(&key_of(layers::OPTIONS, image))?;
    Ok(stored.unwrap_or(ImageOptions { image, ..ImageOptions::default() }))
}

/// The prefixes that `change_options` reads.
pub fn reads_options(image: ImageId) -> Vec<String> {
    vec![key::image(image), key_of(layers::OPTIONS, image)]
}

/// Changes labels or the schedule. Snapshots of a period that leaves the schedule stay.
pub fn change_options(
    keys: &Keys,
    image: ImageId,
    change: impl Fn(&mut ImageOptions),
) -> Result<(ImageOptions, MetaRequest), AdminError> {
    let mut options = options_of(keys, image_of(keys, image)?.id)?;
    change(&mut options);

    options.schedule.retain(|_, keep| *keep > 0);
    if options.at_s == Some(0) || options.schedule.is_empty() {
        options.at_s = None;
    }
    check_labels(&options)?;
    check_schedule(&options)?;

    let request = keys.compare_and_put(key_of(layers::OPTIONS, image), &options)?;
    Ok((options, request))
}

fn check_labels(options: &ImageOptions) -> Result<(), LayerError> {
    let text: String = options.labels.iter().flat_map(|(name, value)| [name.as_str(), value]).collect();
    let has_bad_name = options.labels.keys().any(|name| name.is_empty() || name.contains('='));
    if text.len() > LABEL_BYTES_MAX || text.contains(char::is_control) || has_bad_name {
        return Err(LayerError::Labels);
    }
    Ok(())
}

fn check_schedule(options: &ImageOptions) -> Result<(), LayerError> {
    let schedule = &options.schedule;
    let kept = schedule.values().copied().fold(0, u32::saturating_add);
    if schedule.len() > PERIODS_MAX || schedule.contains_key(&0) || kept >= SNAPSHOTS_MAX {
        return Err(LayerError::Schedule);
    }
    Ok(())
}

/// The prefixes that `rename` and `restore` read.
pub fn reads_rename(image: ImageId, name: &str) -> Vec<String> {
    vec![key::image(image), key_of(layers::OPTIONS, image), key::image_name(name)]
}

fn begin_rename(keys: &Keys, image: Image, name: String) -> Result<TxnBuilder<'_>, AdminError> {
    if keys.contains(&key::image_name(&name)) {
        return Err(name_taken(&name));
    }

    let mut txn = TxnBuilder::new(keys);
    txn.delete(key::image_name(&image.name));
    txn.put(key::image_name(&name), &image.id)?;
    txn.put(key::image(image.id), &Image { name, ..image })?;
    Ok(txn)
}

/// Gives an image another name. Whoever has it open continues.
pub fn rename(keys: &Keys, image: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, image)?;
    check_same_kind(kind_of(keys, &image)?, name)?;
    Ok(begin_rename(keys, require_ready(image)?, name.to_owned())?.finish())
}

/// Takes an image out of the trash, under this name. A store loses the port and the domains that others have taken: it
/// reads `store_addresses::reads`, too.
pub fn restore(keys: &Keys, id: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, id)?;
    check_same_kind(kind_of(keys, &image)?, name)?;
    if image.state() != placement::ImageState::Trashed {
        return Err(LayerError::NotTrashed(image.name).into());
    }

    let mut txn = begin_rename(keys, Image { removing: false, ..image }, name.to_owned())?;
    let mut options = ImageOptions { trashed: None, ..options_of(keys, id)? };
    if options.fs.port.is_some() || !options.fs.domains.is_empty() {
        store_addresses::drop_taken(keys, id, &mut options.fs)?;
        store_addresses::guard(keys, &mut txn)?;
    }

    txn.put(key_of(layers::OPTIONS, id), &options)?;
    Ok(txn.finish())
}

/// The prefixes that `trash` and `remove` read. The image comes first: its revision vouches for which snapshots are protected.
pub fn reads_remove(image: ImageId) -> Vec<String> {
    [key::IMAGES, layers::OPTIONS, layers::LAYERS, layers::SNAPSHOTS, SEND_HISTORY, REPLICAS]
        .map(|prefix| key_of(prefix, image))
        .to_vec()
}

/// The image, unless a protected snapshot keeps it from being removed.
fn removable(keys: &Keys, id: ImageId) -> Result<Image, AdminError> {
    let image = image_of(keys, id)?;

    // What protects the snapshots of a staging image is meant for the originals.
    let is_staging = options_of(keys, id)?.staging.is_some();
    let snapshots: Vec<Snapshot> = keys.all(&key_of(layers::SNAPSHOTS, id))?;
    if image.damaged.is_none() && !is_staging {
        for snapshot in &snapshots {
            check_unprotected(&image, snapshot)?;
        }
    }
    Ok(image)
}

/// Moves an image to the trash with its snapshots, and frees its name.
pub fn trash(
    keys: &Keys,
    id: ImageId,
    now_ms: u64,
    expires_ms: Option<u64>,
) -> Result<MetaRequest, AdminError> {
    let image = require_ready(removable(keys, id)?)?;
    let trashed = Some(Trashed { name: image.name.clone(), since_ms: now_ms, expires_ms });

    let mut txn = begin_rename(keys, Image { removing: true, ..image }, format!("{}{id}", layers::TRASH))?;
    txn.put(key_of(layers::OPTIONS, id), &ImageOptions { trashed, ..options_of(keys, id)? })?;
    Ok(txn.finish())
}

/// Removes an image with its snapshots. The cluster frees what no clone needs.
pub fn remove(keys: &Keys, id: ImageId) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    txn.include(remove_records(keys, removable(keys, id)?)?);

    let replica = keys.get::<Replica>(&replica_key(id)).ok().flatten();
    let is_tombstone = replica.is_some_and(|replica| replica.is_of_promotion());
    if keys.contains(&replica_key(id)) && !is_tombstone {
        txn.delete(replica_key(id));
    }
    Ok(txn.finish())
}

/// Like [`remove`], whether or not snapshots are protected. It leaves the image's [`Replica`] to the caller.
pub(super) fn remove_records(keys: &Keys, image: Image) -> Result<MetaRequest, AdminError> {
    let id = image.id;
    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(id));
    txn.include(finish_remove_image(&image));

    txn.delete(key_of(layers::OPTIONS, id));
    txn.delete(key_of(layers::FLATTENING, id));
    if keys.contains(&key_of(SEND_HISTORY, id)) {
        txn.delete(key_of(SEND_HISTORY, id));
    }

    if let Some(record) = layers_of(keys, id)? {
        let name = options_of(keys, id)?.trashed.map_or(image.name, |trashed| trashed.name);
        txn.put_layers(&Layers { former_name: Some(name), ..record })?;
    }
    Ok(txn.finish())
}
