//! The snapshots that imports and `image send` make room for, and remove.

use super::{AdminError, Draft, Keys, images, snapshots};
use placement::layers::{self, Snapshot};
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// Frees a name for an imported snapshot. One that the image's own schedule has taken becomes `NAME-local`, and an earlier backup by
/// `image send` gets its number appended. Needs the name's key as a prefix, and the record that it leads to.
pub fn make_room(keys: &Keys, image: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let (mut draft, name_key) = (Draft::new(keys), layers::snapshot_name_key(image, name));
    let Some(layer) = keys.get::<Layer>(&name_key)? else { return Ok(draft.finish()) };
    let (other, snapshot) = match keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? {
        Some(snapshot) if snapshot.period_s.is_some() => (format!("{name}-local"), snapshot),
        Some(snapshot) if snapshot.sent_from.is_some() => (format!("{name}-{layer}"), snapshot),
        _ => return Ok(draft.finish()),
    };
    let other_key = layers::snapshot_name_key(image, &other);
    if !keys.items.contains_key(&other_key) {
        draft.delete(name_key);
        draft.put(other_key, &layer)?;
        draft.put(snapshot.key(), &Snapshot { name: other, ..snapshot })?;
    }
    Ok(draft.finish())
}

/// What `prune` needs to know.
pub fn reads_prune(image: ImageId, layer: Layer) -> Vec<String> {
    [snapshots::reads(image, layer), images::reads_options(image)].concat()
}

/// Removes a backup that came from this source. Any other snapshot stays, and so do protected ones and the one that came
/// last. Returns whether it is removed.
pub fn prune(
    keys: &Keys,
    image: ImageId,
    layer: Layer,
    source: &str,
) -> Result<(bool, MetaRequest), AdminError> {
    let is_last = images::options_of(keys, image)?.copy_of.is_some_and(|copy| copy.layer == layer);
    match keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? {
        Some(Snapshot { sent_from: Some(from), hidden: false, protected: false, .. })
            if from == source && !is_last =>
        {
            Ok((true, snapshots::remove(keys, image, layer)?))
        }
        _ => Ok((false, Draft::new(keys).finish())),
    }
}
