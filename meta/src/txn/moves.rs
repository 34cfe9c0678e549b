//! The transactions that begin and finish `image move`.
//!
//! An object's place follows from its image's pool, so an image moves by being copied. The copy is a *staging image*, which is
//! `importing` until one transaction gives it the name and the settings of its source, and removes the source.

use super::{
    AdminError, Keys, TxnBuilder, image_of, images, import, names_pools, put, reads_create_image,
    require_ready,
};
use crate::backup::txn::copies::identity;
use crate::backup::{Replica, replica_key};
use crate::key::{LOSSES, SEND_HISTORY};
use placement::files::is_volume;
use placement::layers::{self, CopyOf, ImageOptions, Receiving, Snapshot, Staging, key_of};
use placement::{Hold, Image, key};
use serde_json::Value;
use std::collections::BTreeMap;
use wire::control::{MetaRequest, Write};
use wire::{HoldNumber, ImageId, Layer};

/// The `Snapshot::sent_to` of the snapshots that a move takes in order to copy the image itself. They go with the source.
pub const TARGET: &str = "move";
/// Bytes of the source's name in that of its staging image, so that the whole is a valid name for every kind of image.
const NAME_BYTES_KEPT: usize = 200;
/// One transaction amends snapshots until their records have this many bytes.
const BATCH_BYTES: usize = 16 << 10;

/// The name of an image's staging image. It begins like the source's, so that the patterns of keys fit both.
pub fn staging_name(source: &Image) -> String {
    let kept = source.name.char_indices().take_while(|(at, _)| *at < NAME_BYTES_KEPT);
    format!("{}-moving-{}", String::from_iter(kept.map(|(_, letter)| letter)), source.id)
}

/// Whether a move copies this snapshot.
pub fn is_copied(snapshot: &Snapshot) -> bool {
    !snapshot.hidden && !snapshot.temporary
}

/// Whether a move has taken this snapshot, and nobody wants to keep it.
pub fn is_own(snapshot: &Snapshot) -> bool {
    snapshot.sent_to.as_deref() == Some(TARGET) && !snapshot.protected
}

/// The prefixes that `begin` reads.
pub fn reads_begin(source: ImageId, name: &str) -> Vec<String> {
    [vec![key::image(source), LOSSES.to_owned()], reads_create_image(name)].concat()
}

/// Creates an empty staging image with this name. Without `names_pool` it has the source's.
pub fn begin(
    keys: &Keys,
    source: ImageId,
    pool: &str,
    names_pool: Option<&str>,
    name: &str,
) -> Result<(Image, MetaRequest), AdminError> {
    let source = require_ready(image_of(keys, source)?)?;
    super::files::check_same_kind(placement::files::Kind::of(&source.name), name)?;
    let created = import::begin_import(keys, pool, name, source.disk_bytes(), source.created_ms)?;
    let (image, creation) = names_pools::assign(keys, created, names_pool, source.names_pool)?;

    let mut options = ImageOptions {
        image: image.id,
        receiving: Some(Receiving::default()),
        staging: Some(Staging { source: source.id, losses: keys.get(LOSSES)?.unwrap_or(0) }),
        ..ImageOptions::default()
    };
    options.fs.stopped = is_volume(name);

    let mut txn = TxnBuilder::new(keys);
    txn.include(creation);
    txn.require_unchanged(key::image(source.id));
    txn.put(key_of(layers::OPTIONS, image.id), &options)?;
    Ok((image, txn.finish()))
}

/// The prefixes that `finish` reads.
pub fn reads_finish(source: ImageId, staging: ImageId) -> Vec<String> {
    let others = vec![
        key::CLUSTER.to_owned(),
        key::hold(source),
        key::hold(staging),
        key_of(layers::SNAPSHOT_NAMES, staging),
    ];
    [images::reads_remove(source), images::reads_remove(staging), others].concat()
}

/// The next transaction that finishes a move, and whether it is the last. The caller has claimed both images, and has found their
/// contents equal.
pub fn finish(keys: &Keys, source: ImageId, staging: ImageId) -> Result<(bool, MetaRequest), AdminError> {
    if images::options_of(keys, staging)?.staging.is_none_or(|record| record.source != source) {
        return Err(AdminError::not_found("image", format!("number {staging}")));
    }

    let mut txn = TxnBuilder::new(keys);
    // The options hold the claims.
    txn.require_unchanged(key_of(layers::OPTIONS, source));
    txn.require_unchanged(key_of(layers::OPTIONS, staging));

    let pairs = pair_snapshots(keys, source, staging)?;
    let is_last = amend_snapshots(&mut txn, &pairs)?;
    if is_last {
        switch_over(&mut txn, image_of(keys, source)?, image_of(keys, staging)?, &pairs)?;
    }
    Ok((is_last, txn.finish()))
}

/// A snapshot of the staging image.
struct SnapshotPair {
    copy: Snapshot,
    /// The source's snapshot, unless that was removed or is not to be kept.
    original: Option<Snapshot>,
}

impl SnapshotPair {
    /// The record that the copy is to have.
    fn wanted(&self) -> Snapshot {
        let copy = self.copy.clone();
        match self.original.clone() {
            Some(original) => {
                Snapshot { image: copy.image, lineage: copy.lineage, origin: copy.origin, ..original }
            }
            None => Snapshot { hidden: true, protected: false, ..copy },
        }
    }
}

/// Fails unless each snapshot of the source has a copy of its own.
fn pair_snapshots(keys: &Keys, source: ImageId, staging: ImageId) -> Result<Vec<SnapshotPair>, AdminError> {
    let cluster: placement::Cluster =
        keys.get(key::CLUSTER)?.ok_or_else(|| AdminError::Damaged(key::CLUSTER.to_owned()))?;
    let copies = keys.all::<Snapshot>(&key_of(layers::SNAPSHOTS, staging))?.into_iter().filter(is_copied);
    let mut copies: BTreeMap<String, Snapshot> =
        copies.map(|copy| (identity(cluster.id, &copy), copy)).collect();

    let mut pairs = Vec::new();
    for original in keys.all::<Snapshot>(&key_of(layers::SNAPSHOTS, source))? {
        if is_copied(&original) && !is_own(&original) {
            let copy = copies.remove(&identity(cluster.id, &original));
            let copy = copy.ok_or_else(|| AdminError::not_found("snapshot", &original.name))?;
            pairs.push(SnapshotPair { copy, original: Some(original) });
        }
    }
    pairs.extend(copies.into_values().map(|copy| SnapshotPair { copy, original: None }));
    Ok(pairs)
}

/// Gives a batch of copies the names and marks of their originals. Returns whether all have them then.
fn amend_snapshots(txn: &mut TxnBuilder<'_>, pairs: &[SnapshotPair]) -> Result<bool, AdminError> {
    let keys = txn.keys;
    let name_key = |snapshot: &Snapshot| layers::snapshot_name_key(snapshot.image, &snapshot.name);
    // Originals may have traded names since an earlier batch, so one copy may give up a name that another takes.
    let mut names: BTreeMap<String, Write> = BTreeMap::new();
    let mut bytes = 0;
    let mut is_complete = true;

    for pair in pairs {
        let wanted = pair.wanted();
        let former_key = name_key(&pair.copy);
        let has_name = keys.get(&former_key)? == Some(wanted.lineage.layer);
        if has_name && wanted == pair.copy {
            continue;
        }
        if bytes >= BATCH_BYTES {
            is_complete = false;
            break;
        }

        if has_name {
            names.entry(former_key.clone()).or_insert(Write::Delete { key: former_key });
        }
        if !wanted.hidden {
            names.insert(name_key(&wanted), put(name_key(&wanted), &wanted.lineage.layer)?);
        }
        txn.put(wanted.key(), &wanted)?;
        bytes += serde_json::json!(wanted).to_string().len();
    }

    txn.writes.extend(names.into_values());
    Ok(is_complete)
}

/// Puts the staging image in the place of the source.
fn switch_over(
    txn: &mut TxnBuilder<'_>,
    source: Image,
    staging: Image,
    pairs: &[SnapshotPair],
) -> Result<(), AdminError> {
    let keys = txn.keys;
    let name_key = key::image_name(&source.name);
    txn.include(images::remove_records(keys, source.clone())?);
    txn.writes.retain(|write| !matches!(write, Write::Delete { key } if *key == name_key));
    txn.writes.push(put(name_key, &staging.id)?);
    txn.delete(key::image_name(&staging.name));

    if let Some(history) = keys.get::<Value>(&key_of(SEND_HISTORY, source.id))? {
        txn.put(key_of(SEND_HISTORY, staging.id), &history)?;
    }
    if let Some(replica) = keys.get::<Replica>(&replica_key(source.id))? {
        txn.delete(replica_key(source.id));
        txn.put(replica_key(staging.id), &Replica { image: staging.id, ..replica })?;
    }

    // All that is not named here moves along, so that a later field is not forgotten.
    let former = images::options_of(keys, source.id)?;
    let hold = hold_number(keys, source.id)?;
    let staging_hold = hold_number(keys, staging.id)?;
    let options = ImageOptions {
        image: staging.id,
        receiving: None,
        original_id: former.original_id.or(Some(source.id)),
        copy_of: former.copy_of.map(|record| renumbered(record, hold, staging_hold, pairs)),
        ..former
    };
    txn.put(key_of(layers::OPTIONS, staging.id), &options)?;

    let image = Image {
        id: staging.id,
        pool: staging.pool,
        names_pool: staging.names_pool,
        removing: false,
        importing: false,
        // Otherwise a tenant could avoid a pool's limits by moving its image there.
        limits: super::io_limits::strictest(source.limits, staging.limits),
        ..source
    };
    txn.put(key::image(image.id), &image)
}

fn hold_number(keys: &Keys, id: ImageId) -> Result<HoldNumber, AdminError> {
    Ok(keys.get::<Hold>(&key::hold(id))?.map_or(HoldNumber(0), |hold| hold.number))
}

/// The record of a target of `image send`, in the staging image's numbers. A number that matched nothing still matches nothing.
fn renumbered(record: CopyOf, hold: HoldNumber, staging_hold: HoldNumber, pairs: &[SnapshotPair]) -> CopyOf {
    let is_last = |pair: &&SnapshotPair| {
        pair.original.as_ref().is_some_and(|original| original.lineage.layer == record.layer)
    };
    CopyOf {
        layer: pairs.iter().find(is_last).map_or(Layer::MAX, |pair| pair.copy.lineage.layer),
        // Layers have other numbers in the copy, so only the snapshots that arrive from now on are known to be trusted.
        trusted_from: record
            .trusted_from
            .and(pairs.iter().map(|pair| Layer(pair.copy.lineage.layer.0 + 1)).max()),
        hold: if record.hold == hold { staging_hold } else { HoldNumber(u64::MAX) },
        ..record
    }
}
