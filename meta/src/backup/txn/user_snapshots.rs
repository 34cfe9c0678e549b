//! The snapshots that users have taken. A job copies them, and a restore or a promotion gives them back.
//!
//! # Invariants
//!
//! - A point includes the users' snapshots that arrived before it, and that the source still had when it was taken.
//! - A copy stays for as long as its original exists or a point includes it. So removing a snapshot at the source erases no backup.

use super::standby::Standby;
use crate::backup::POINT_PREFIX;
use crate::txn::{AdminError, Keys, TxnBuilder, snapshots};
use placement::key;
use placement::layers::{self, Snapshot, UserSnapshot};
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// How many of an image's snapshots a job copies. Each takes a stream of its own, so one image could otherwise hold up a run.
pub const COPIED_MAX: usize = 128;

/// How the names of the snapshots begin that jobs, `image send` and restores bring from another cluster.
const BACKUP_PREFIXES: [&str; 3] = [POINT_PREFIX, "send-", "restored-"];

/// Whether a person or a platform has taken a snapshot, or has protected one of a schedule. Points take the place of the other
/// scheduled ones, and commands take all the rest for their own use.
pub fn is_of_user(snapshot: &Snapshot) -> bool {
    let is_of_command =
        snapshot.temporary || snapshot.repair || snapshot.exempt || snapshot.sent_to.is_some();
    let is_scheduled = snapshot.period_s.is_some() && !snapshot.protected;

    let has_name_of_backup = BACKUP_PREFIXES.iter().any(|prefix| snapshot.name.starts_with(prefix));
    let is_backup = snapshot.backup.is_some() || (snapshot.sent_from.is_some() && has_name_of_backup);
    !is_of_command && !is_scheduled && !is_backup && snapshot.of_user.is_none()
}

/// What a standby knows of one of its snapshots, if that is a user's. A demoted image has its own, of which no run has made a record
/// yet, and a run may be cut off before it makes one.
pub fn record_of(snapshot: &Snapshot) -> Option<UserSnapshot> {
    if let Some(record) = &snapshot.of_user {
        return Some(UserSnapshot::clone(record));
    }

    let record =
        UserSnapshot { name: snapshot.name.clone(), protected: snapshot.protected, removed_ms: None };
    is_of_user(snapshot).then_some(record)
}

/// Whether `snapshot` is a user's, and the image had it at this point.
pub fn is_in_point(snapshot: &Snapshot, point: &Snapshot) -> bool {
    let existed = |record: UserSnapshot| record.removed_ms.is_none_or(|ms| point.created_ms < ms);
    snapshot.lineage.layer <= point.lineage.layer && record_of(snapshot).is_some_and(existed)
}

/// Whether a standby, which has `all` these snapshots, has to keep one as the copy of a user's.
pub fn is_needed(snapshot: &Snapshot, all: &[Snapshot]) -> bool {
    let Some(record) = &snapshot.of_user else { return false };
    record.removed_ms.is_none() || all.iter().any(|point| point.is_point() && is_in_point(snapshot, point))
}

/// Records what a standby's snapshot is at the source. Reads `standby::reads`.
pub fn record(standby: &Standby<'_>, layer: Layer, record: &UserSnapshot) -> Result<MetaRequest, AdminError> {
    let snapshot = snapshots::find(standby.keys, standby.image.id, layer)?;

    // A demoted image's own snapshot becomes a copy, too. If the other site protects it, that site decides from now on.
    let is_protected_there = snapshot.of_user.is_none() && record.protected;
    let copy = Snapshot {
        protected: snapshot.protected && !is_protected_there,
        of_user: Some(Box::new(record.clone())),
        sent_from: Some(standby.replica.identity.clone()),
        ..snapshot
    };

    let mut txn = standby.txn();
    txn.put(copy.key(), &copy)?;
    Ok(txn.finish())
}

/// Makes a copy the user's own snapshot again, with the name and the protection of `record`. Returns `false` if another snapshot has
/// that name, so that the copy keeps its present one. Reads [`reads_hand_over`].
pub fn hand_over(
    keys: &Keys,
    image: ImageId,
    layer: Layer,
    record: &UserSnapshot,
) -> Result<(bool, MetaRequest), AdminError> {
    let copy = snapshots::find(keys, image, layer)?;
    let mut own = Snapshot { protected: copy.protected || record.protected, of_user: None, ..copy.clone() };

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::image(image));
    let name_key = layers::snapshot_name_key(image, &record.name);
    if !keys.contains(&name_key) {
        // The name comes from another site, and is checked like any other.
        snapshots::check_snapshot_name(&record.name)?;
        txn.delete(layers::snapshot_name_key(image, &copy.name));
        txn.put(name_key, &layer)?;
        own.name.clone_from(&record.name);
    }

    txn.put(own.key(), &own)?;
    Ok((own.name == record.name, txn.finish()))
}

/// The prefixes that [`hand_over`] reads.
pub fn reads_hand_over(image: ImageId, layer: Layer, record: &UserSnapshot) -> Vec<String> {
    snapshots::reads_rename(image, layer, &record.name)
}
