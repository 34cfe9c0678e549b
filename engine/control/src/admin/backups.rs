//! The snapshots that imports and `image send` make room for, and remove.

use super::{AdminError, Draft, Keys, images, snapshots};
use placement::layers::{self, Snapshot};
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// Frees a name for an imported snapshot if the image's own schedule has taken it: that snapshot becomes `NAME-local`.
/// Needs the name's key as a prefix, and the record that it leads to.
pub fn make_room(keys: &Keys, image: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let (mut draft, local) = (Draft::new(keys), format!("{name}-local"));
    let [name_key, local_key] = [name, &local].map(|name| layers::snapshot_name_key(image, name));
    if let Some(layer) = keys.get::<Layer>(&name_key)?
        && let Some(snapshot) = keys.get::<Snapshot>(&layers::snapshot_key(image, layer))?
        && snapshot.period_s.is_some()
        && !keys.items.contains_key(&local_key)
    {
        draft.delete(name_key);
        draft.put(local_key, &layer)?;
        draft.put(snapshot.key(), &Snapshot { name: local, ..snapshot })?;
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
