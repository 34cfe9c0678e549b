//! Demotion makes an image a standby, and promotion makes a standby writable.
//!
//! A promotion is one record, which any process can finish. It first rolls every standby back to its point, which it notes, and
//! only then opens them. So no member of a group is open while another holds half a stream or a later snapshot.

use super::pull::snapshot_owner;
use super::standby::{self, Standby, end_handover, next_hold};
use super::{BackupRefusal, Batch};
use crate::backup::{POINT_PREFIX, PROMOTION, Promotion, ROLE_CHANGES, Replica, replica_key};
use crate::key::LOSSES;
use crate::s3_endpoint::Addresses;
use crate::txn::files::FsChange;
use crate::txn::images::options_of;
use crate::txn::snapshots::{self, LayerError, NewSnapshot};
use crate::txn::{AdminError, Keys, TxnBuilder, generations, image_of, put, require_ready, settings};
use placement::files::{AccessSource, Kind, is_volume};
use placement::layers::{self, BackupMark, Snapshot, key_of};
use placement::restored::RESTORED;
use placement::{Image, ImageState, key};
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// What a demotion knows of an image beyond its records.
pub struct Demotion<'a> {
    /// See `Replica::identity`.
    pub identity: &'a str,
    pub group: Option<&'a str>,
    /// The name of the last snapshot.
    pub snapshot: &'a str,
    pub now_ms: u64,
}

/// Fences an image's users, takes its last snapshot and makes it a standby. Reads `standby::reads`.
///
/// A data core hears of the hold before it hears of the snapshot, so every write that it has acknowledged is in the snapshot.
pub fn demote(keys: &Keys, id: ImageId, demotion: &Demotion<'_>) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, id)?;
    let mut txn = TxnBuilder::new(keys);
    if image.standby {
        return Ok(txn.finish());
    }

    let image = require_ready(image)?;
    let earlier = standby::snapshots_of(keys, id)?;
    if earlier.iter().any(|snapshot| snapshot.name == demotion.snapshot) {
        return Err(AdminError::Exists {
            kind: "snapshot",
            name: format!("{}@{}", image.name, demotion.snapshot),
        });
    }

    let new = NewSnapshot { image: id, name: demotion.snapshot.to_owned(), period_s: None };
    let (handover, request) = snapshots::create_marked(keys, &new, demotion.now_ms, |snapshot| {
        snapshot.backup = Some(BackupMark::Handover);
        snapshot.protected = true;
        snapshot.exempt = true;
        snapshot.sent_from = Some(demotion.identity.to_owned());
    })?;
    txn.include(generations::raise(keys, id, request)?);

    // The other site's job loses its snapshots, which the failback builds on, to this site's.
    for snapshot in earlier.iter().filter(|snapshot| snapshot.is_of_job()) {
        let sent_from = Some(demotion.identity.to_owned());
        txn.put(snapshot.key(), &Snapshot { sent_to: None, sent_from, ..snapshot.clone() })?;
    }

    let mut options = options_of(keys, id)?;
    let former: Replica = keys.get(&replica_key(id))?.unwrap_or_default();
    let replica = Replica {
        image: id,
        identity: demotion.identity.to_owned(),
        term: former.term,
        job: former.job,
        group: demotion.group.map(str::to_owned),
        point_ms: Some(demotion.now_ms),
        handover: Some(handover.lineage.layer),
        own_losses: trusted_losses(keys, &earlier)?,
        stopped: options.fs.stopped,
        stopped_by_user: options.fs.stopped_by_user,
        pool: former.pool,
        names_pool: former.names_pool,
        displaced: former.displaced,
        ..Replica::default()
    };
    txn.put(replica_key(id), &replica)?;

    options.copy_of = None;
    options.fs.stopped = is_volume(&image.name);
    txn.put(key_of(layers::OPTIONS, id), &options)?;

    if keys.contains(&key::holder_alive(id)) {
        txn.delete(key::holder_alive(id));
    }
    standby::close(&mut txn, image)?;
    Ok(txn.finish())
}

/// How often the cluster has given data up, unless it has done so since one of the snapshots that a failback may build on.
fn trusted_losses(keys: &Keys, snapshots: &[Snapshot]) -> Result<Option<u64>, AdminError> {
    let Some(loss) = keys.items.get(LOSSES) else { return Ok(Some(0)) };

    let bases = snapshots.iter().filter(|snapshot| snapshot.is_of_job() || snapshot.sent_from.is_some());
    let mut records = bases.filter_map(|snapshot| keys.items.get(&snapshot.key()));
    if records.any(|record| record.mod_revision <= loss.mod_revision) { Ok(None) } else { keys.get(LOSSES) }
}

/// The prefixes that [`count_role_change`], [`begin_promotion`] and [`end_promotion`] read.
pub fn reads() -> Vec<String> {
    [PROMOTION, ROLE_CHANGES, RESTORED].map(str::to_owned).to_vec()
}

/// Has the jobs of both sites compare their images again.
pub fn count_role_change(keys: &Keys) -> Result<MetaRequest, AdminError> {
    let count: u64 = keys.get(ROLE_CHANGES)?.unwrap_or(0);
    keys.compare_and_put(ROLE_CHANGES.to_owned(), &(count + 1))
}

pub fn begin_promotion(keys: &Keys, promotion: &Promotion) -> Result<MetaRequest, AdminError> {
    if keys.contains(RESTORED) {
        return Err(LayerError::Restored.into());
    }
    if keys.get::<Promotion>(PROMOTION)?.is_some_and(|other| other.id != promotion.id) {
        return Err(BackupRefusal::Promoting.into());
    }
    keys.compare_and_put(PROMOTION.to_owned(), promotion)
}

pub fn end_promotion(keys: &Keys, promotion: u64) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    if is_current(keys, promotion)? {
        txn.require_unchanged(PROMOTION.to_owned());
        txn.delete(PROMOTION.to_owned());
        txn.include(count_role_change(keys)?);
    }
    Ok(txn.finish())
}

fn is_current(keys: &Keys, promotion: u64) -> Result<bool, AdminError> {
    Ok(keys.get::<Promotion>(PROMOTION)?.is_some_and(|current| current.id == promotion))
}

/// The standby, unless another process has finished the promotion or its part of it.
fn awaiting(keys: &Keys, id: ImageId, promotion: u64) -> Result<Option<Standby<'_>>, AdminError> {
    if !is_current(keys, promotion)? || !image_of(keys, id)?.standby {
        return Ok(None);
    }
    Standby::read(keys, id).map(Some)
}

/// Takes a retired copy out of the trash for a promotion, unless another process has. Reads what `standby::revive` does.
pub fn revive(keys: &Keys, id: ImageId, promotion: u64, name: &str) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    if is_current(keys, promotion)? && image_of(keys, id)?.state() == ImageState::Trashed {
        txn.require_unchanged(PROMOTION.to_owned());
        txn.include(standby::revive(keys, id, name)?);
    }
    Ok(txn.finish())
}

/// Rolls a standby back to a point, unless the promotion has chosen one for it already. Reads `standby::reads`.
pub fn prepare(keys: &Keys, id: ImageId, promotion: u64, point: Layer) -> Result<MetaRequest, AdminError> {
    let mut txn = TxnBuilder::new(keys);
    let Some(standby) = awaiting(keys, id, promotion)? else { return Ok(txn.finish()) };
    if standby.replica.promoting.is_some_and(|(chooser, _)| chooser == promotion) {
        return Ok(txn.finish());
    }

    txn.include(standby.rewind(point)?);
    txn.put(replica_key(id), &Replica { promoting: Some((promotion, point)), ..standby.replica })?;
    Ok(txn.finish())
}

/// Opens a standby that is prepared, with its source's settings and the next term. Returns the addresses that other stores have
/// here. Reads `standby::reads`, and for a store `store_addresses::reads`.
pub fn promote(keys: &Keys, id: ImageId, promotion: u64) -> Result<(Addresses, MetaRequest), AdminError> {
    let Some(standby) = awaiting(keys, id, promotion)? else {
        return Ok((Addresses::default(), TxnBuilder::new(keys).finish()));
    };
    let Some((_, point)) = standby.replica.promoting.filter(|(chooser, _)| *chooser == promotion) else {
        return Err(BackupRefusal::Unsettled(standby.image.name).into());
    };
    standby.require_settled_at(point)?;

    // A store's port depends on all other stores.
    let mut opened =
        if Kind::of(&standby.image.name) == Some(Kind::Store) { keys.clone() } else { standby.opened()? };
    standby.open_in(&mut opened)?;
    let (left_out, application) = settings::apply(&opened, id)?;
    let applied = opened.after(&application);

    let mut options = options_of(&applied, id)?;
    options.copy_of = None;
    options.fs.stopped = standby.replica.stopped;
    options.fs.stopped_by_user = standby.replica.stopped_by_user;

    // What the source has revoked since the chosen point is known from the last one.
    let last = standby::snapshots_of(keys, id)?.into_iter().rfind(|it| it.is_point() && !it.hidden);
    if let Some(last) = last.filter(|last| last.lineage.layer > point)
        && Kind::of(&standby.image.name) == Some(Kind::Store)
    {
        FsChange::AccessFrom(Some(AccessSource::Snapshot(last.name))).apply(&mut options.fs);
    }

    let mut txn = standby.txn();
    txn.include(generations::raise(keys, id, application)?);
    txn.writes.push(put(key::image(id), &image_of(&applied, id)?)?);
    txn.put(key_of(layers::OPTIONS, id), &options)?;
    txn.put(key::hold(id), &next_hold(keys.get(&key::hold(id))?, true))?;

    if let Some(layer) = standby.replica.handover
        && let Ok(handover) = snapshots::find(keys, id, layer)
    {
        txn.put(handover.key(), &end_handover(&handover, layer == point))?;
    }

    // An image whose demotion is taken back has no dormant settings, and still lacks what it lacked.
    let is_taken_back = options_of(keys, id)?.dormant.is_none() && standby.replica.handover.is_some();
    let former = standby.replica;
    let replica = Replica {
        image: id,
        identity: former.identity,
        term: former.term.saturating_add(1),
        job: former.job,
        pool: former.pool,
        names_pool: former.names_pool,
        displaced: if is_taken_back { former.displaced } else { left_out.clone() },
        ..Replica::default()
    };
    txn.put(replica_key(id), &replica)?;
    Ok((left_out, Batch::of([txn.finish()]).finish()))
}

/// Whether a job has brought this snapshot while its image was the standby of `identity`, and nobody has protected it.
pub fn is_former_backup(snapshot: &Snapshot, identity: &str) -> bool {
    let is_incomplete_point =
        snapshot.name.starts_with(POINT_PREFIX) && snapshot.sent_from.as_deref() == Some(identity);
    // The promotion has handed all other copies of users' snapshots over to their users.
    let is_removed_at_source = snapshot.of_user.as_ref().is_some_and(|record| record.removed_ms.is_some());

    let is_leftover = snapshot.backup.is_none() && (is_incomplete_point || is_removed_at_source);
    !snapshot.protected && (snapshot.is_point() || is_leftover)
}

/// Removes those of these snapshots of a promoted image that are former backups. Reads `standby::reads`.
pub fn prune_promoted(keys: &Keys, id: ImageId, going: &[Layer]) -> Result<MetaRequest, AdminError> {
    require_ready(image_of(keys, id)?)?;
    let replica: Replica = keys.get(&replica_key(id))?.unwrap_or_default();

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(id));
    for snapshot in standby::snapshots_of(keys, id)? {
        let layer = snapshot.lineage.layer;
        if going.contains(&layer) && is_former_backup(&snapshot, &replica.identity) {
            txn.include(snapshots::remove(keys, id, layer)?);
        }
    }
    Ok(txn.finish())
}

/// Lets an image that was restored from a backup take the place of its original, so that the job continues the same standby. `copy` is
/// the record of that standby. Reads `standby::reads`.
///
/// If the original is in the trash, it is `replaced`. It gets a new identity, so that it cannot take the points back by returning.
pub fn inherit_identity(
    keys: &Keys,
    id: ImageId,
    copy: &Replica,
    replaced: Option<ImageId>,
) -> Result<MetaRequest, AdminError> {
    require_ready(image_of(keys, id)?)?;

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(id));
    let heir = Replica { image: id, identity: copy.identity.clone(), term: copy.term, ..Replica::default() };
    txn.put(replica_key(id), &heir)?;

    if let Some(original) = replaced.filter(|original| keys.contains(&key::image(*original))) {
        let identity = format!("{}:replaced:{original}", copy.identity);
        txn.require_unchanged(key::image(original));
        txn.put(replica_key(original), &Replica { image: original, identity, ..Replica::default() })?;
    }
    Ok(txn.finish())
}

/// The snapshot in which a restore has brought a point to its job's source.
pub struct ReturnedPoint<'a> {
    pub image: ImageId,
    pub layer: Layer,
    /// The job's `backup::puller_name`.
    pub puller: &'a str,
    /// See `Snapshot::exempt`.
    pub is_exempt: bool,
    /// The image has the identity of the point's copy. Any other has no backup yet.
    pub is_own_backup: bool,
}

/// Hands that snapshot to the job, which removes it once no stream builds on it. It would otherwise keep all blocks of that day for
/// good. Reads `standby::reads`.
pub fn entrust_to_job(keys: &Keys, point: &ReturnedPoint<'_>) -> Result<MetaRequest, AdminError> {
    let snapshot = Snapshot {
        sent_to: Some(snapshot_owner(point.puller)),
        exempt: point.is_exempt,
        in_transit: !point.is_own_backup,
        ..snapshots::find(keys, point.image, point.layer)?
    };

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(point.image));
    txn.put(snapshot.key(), &snapshot)?;
    Ok(txn.finish())
}

/// Removes the tombstone of a promoted image that was removed or is in the trash. Reads `standby::reads`.
pub fn remove_tombstone(keys: &Keys, id: ImageId) -> Result<MetaRequest, AdminError> {
    let image: Option<Image> = keys.get(&key::image(id))?;
    let is_gone = image.is_none_or(|image| image.state() == ImageState::Trashed);
    let replica: Replica = keys.get(&replica_key(id))?.unwrap_or_default();

    let mut txn = TxnBuilder::new(keys);
    if is_gone && replica.is_of_promotion() {
        txn.require_unchanged(key::image(id));
        txn.delete(replica_key(id));
    }
    Ok(txn.finish())
}
