//! The snapshots that imports, `image send` and backup jobs recognise, make room for, verify and remove.

use super::BackupRefusal;
use super::standby::snapshots_of;
use crate::backup::PROMOTION;
use crate::txn::{AdminError, Keys, TxnBuilder, image_of, images, layers_of, snapshots};
use placement::layers::{self, Snapshot, key_of};
use placement::trouble::{self, LostBlocks};
use placement::{Image, key};
use std::collections::BTreeSet;
use wire::control::MetaRequest;
use wire::{ClusterId, ImageId, Layer};

/// Objects in the result of `damaged_objects`, which has to fit into a node's reply.
const DAMAGED_LISTED_MAX: usize = 4096;

/// What a snapshot shares with its copies in any cluster, and with nothing else. Restored metadata may reuse numbers, hence the time.
pub fn identity(cluster: ClusterId, snapshot: &Snapshot) -> String {
    let Snapshot { image, lineage, created_ms, origin, .. } = snapshot;
    origin.clone().unwrap_or_else(|| format!("{cluster}:{image}:{}:{created_ms}", lineage.layer))
}

/// The prefixes that `damaged_objects` reads.
pub fn reads_damaged(image: ImageId) -> Vec<String> {
    vec![key::image(image), key_of(layers::LAYERS, image), trouble::LOST.to_owned()]
}

/// The indexes of an image's objects that are known to have lost blocks in some layer. `None`: the records do not list them all.
pub fn damaged_objects(keys: &Keys, image: ImageId) -> Result<Option<BTreeSet<u64>>, AdminError> {
    let is_clone = layers_of(keys, image)?.is_some_and(|record| record.parent.is_some());
    if is_clone && keys.names(trouble::LOST).next().is_some() {
        return Ok(None);
    }

    let mut records = Vec::new();
    for pool in image_of(keys, image)?.pools().iter() {
        records.extend(keys.all::<LostBlocks>(&trouble::lost_of(pool))?);
    }
    let own = records.iter().flat_map(|record| &record.objects).filter(|object| object.image == image);
    let indexes: BTreeSet<u64> = own.map(|object| object.index).collect();

    let is_complete = indexes.len() <= DAMAGED_LISTED_MAX && records.iter().all(|record| !record.more);
    Ok(is_complete.then_some(indexes))
}

/// Whether any placement group has objects whose newest state cannot be decoded. The records do not say which, so it may be any image's.
pub fn has_undecided_objects(keys: &Keys) -> Result<bool, AdminError> {
    Ok(keys.all::<LostBlocks>(trouble::LOST)?.iter().any(|record| record.undecided))
}

/// Frees a name for an imported snapshot. One that the image's own schedule has taken becomes `NAME-local`, and an earlier backup by
/// `image send` gets its number appended. Needs the name's key as a prefix, and the record that it leads to.
pub fn make_room(keys: &Keys, image: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let name_key = layers::snapshot_name_key(image, name);
    let Some(layer) = keys.get::<Layer>(&name_key)? else { return Ok(txn.finish()) };
    let Some(snapshot) = keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? else {
        return Ok(txn.finish());
    };

    let new_name = if snapshot.period_s.is_some() {
        format!("{name}-local")
    } else if snapshot.sent_from.is_some() {
        format!("{name}-{layer}")
    } else {
        return Ok(txn.finish());
    };

    let new_name_key = layers::snapshot_name_key(image, &new_name);
    if !keys.contains(&new_name_key) {
        txn.delete(name_key);
        txn.put(new_name_key, &layer)?;
        txn.put(snapshot.key(), &Snapshot { name: new_name, ..snapshot })?;
    }
    Ok(txn.finish())
}

/// The prefixes that `prune` reads.
pub fn reads_prune(image: ImageId, layer: Layer) -> Vec<String> {
    let others = vec![key_of(layers::SNAPSHOTS, image), PROMOTION.to_owned()];
    [snapshots::reads(image, layer), images::reads_options(image), others].concat()
}

/// Removes those of these snapshots that are backups from this source. Protected ones stay, and so does the one that came last, or of a
/// standby the last point. Returns whether any is removed.
pub fn prune(
    keys: &Keys,
    id: ImageId,
    going: &[Layer],
    source: &str,
) -> Result<(bool, MetaRequest), AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let Some(image) = keys.get::<Image>(&key::image(id))? else { return Ok((false, txn.finish())) };

    let last = if image.standby {
        // A promotion may have chosen any point.
        if keys.contains(PROMOTION) {
            return Err(BackupRefusal::Promoting.into());
        }
        txn.require_unchanged(PROMOTION.to_owned());
        txn.require_unchanged(key::image(id));
        snapshots_of(keys, id)?.iter().rfind(|snapshot| snapshot.is_point()).map(|point| point.lineage.layer)
    } else {
        images::options_of(keys, id)?.copy_of.map(|copy| copy.layer)
    };

    let mut has_removed = false;
    for &layer in going {
        let Some(snapshot) = keys.get::<Snapshot>(&layers::snapshot_key(id, layer))? else { continue };
        let is_backup = !snapshot.hidden && snapshot.sent_from.as_deref() == Some(source);
        if is_backup && !snapshot.protected && Some(layer) != last {
            txn.include(snapshots::remove(keys, id, layer)?);
            has_removed = true;
        }
    }
    Ok((has_removed, txn.finish()))
}
