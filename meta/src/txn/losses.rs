//! The changes of `placement::losses::VolumeLosses`.

use super::{AdminError, Keys, TxnBuilder, put, with_ancestors};
use crate::view::View;
use placement::files::VOLUME_BYTES;
use placement::losses::{AcceptedLoss, Loss, VOLUME_LOSSES, Verdict, VolumeLosses};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaRequest, Write};
use wire::{ImageId, PgId};

/// Beyond this length the oldest losses are left to the volumes' ledgers. The store takes values of up to 128 KiB.
const RECORD_BYTES_MAX: usize = 120 << 10;

fn read(keys: &Keys) -> Result<VolumeLosses, AdminError> {
    Ok(keys.get(VOLUME_LOSSES)?.unwrap_or_default())
}

fn bounded(mut record: VolumeLosses) -> VolumeLosses {
    while !record.accepted.is_empty()
        && serde_json::to_vec(&record).is_ok_and(|json| json.len() > RECORD_BYTES_MAX)
    {
        record.accepted.remove(0);
    }
    record
}

/// Finds the volumes, also those in the trash, that read from the pool of a loss.
fn with_readers(view: &View, mut loss: Loss) -> AcceptedLoss {
    let mut volumes: BTreeMap<ImageId, Vec<ImageId>> = BTreeMap::new();
    for volume in view.image_records().values().filter(|image| image.size_bytes == VOLUME_BYTES) {
        for image in with_ancestors(view, volume.clone()) {
            if image.pools().iter().any(|pool| pool == loss.pool) {
                volumes.entry(volume.id).or_default().push(image.id);
                loss.names_of.extend((image.pool != loss.pool).then_some(image.id));
                loss.data_of.extend((image.pools().at(0) != loss.pool).then_some(image.id));
            }
        }
    }
    AcceptedLoss { loss, volumes }
}

/// The write that tells volumes of PGs that are given up, if that concerns any. The caller compares the key.
pub(crate) fn give_up(keys: &Keys, view: &View, pgs: &[PgId]) -> Result<Option<Write>, AdminError> {
    let before = read(keys)?;
    let mut record = before.clone();
    // Restored PGs have no epochs until they begin.
    let restored_at = view.holdings().restored.as_ref().map_or(0, |(_, revision)| revision.0);

    for pool in view.pools().values() {
        let own = || pgs.iter().filter(|pg| pg.pool == pool.id);
        let epochs = own()
            .filter_map(|pg| view.pgs().get(pg))
            .map(|entry| entry.record.epoch.0)
            .fold(restored_at, u64::wrapping_add);
        let loss = Loss {
            pool: pool.id,
            pg_count: pool.pg_count,
            pgs: own().map(|pg| pg.index).collect(),
            epochs,
            names_of: BTreeSet::new(),
            data_of: BTreeSet::new(),
        };

        if !loss.pgs.is_empty() {
            let accepted = with_readers(view, loss);
            record.verdicts.extend(accepted.volumes.keys().map(|volume| (*volume, Verdict::Unchecked)));
            record.accepted.push(accepted);
        }
    }

    record.verdicts.retain(|volume, _| !view.is_gone(*volume));
    record.accepted.retain_mut(|accepted| {
        accepted.volumes.retain(|volume, _| !view.is_gone(*volume));
        !accepted.volumes.is_empty()
    });

    if record == before {
        return Ok(None);
    }
    put(VOLUME_LOSSES.to_owned(), &bounded(record)).map(Some)
}

/// Joins the records of two states of the metadata. No restore undoes a loss, whichever of them knows it.
pub fn merge(mut newer: VolumeLosses, older: VolumeLosses) -> VolumeLosses {
    for AcceptedLoss { loss, mut volumes } in older.accepted.into_iter().rev() {
        let known = newer.accepted.iter_mut().find(|known| known.loss == loss);
        volumes.retain(|volume, _| known.as_ref().is_none_or(|known| !known.volumes.contains_key(volume)));
        newer.verdicts.extend(volumes.keys().map(|volume| (*volume, Verdict::Unchecked)));

        match known {
            Some(known) => known.volumes.extend(volumes),
            None => newer.accepted.insert(0, AcceptedLoss { loss, volumes }),
        }
    }
    bounded(newer)
}

/// Passes a volume's losses on to a new clone, whose snapshot may be older than they are.
pub(super) fn inherit(keys: &Keys, parent: ImageId, clone: ImageId) -> Result<MetaRequest, AdminError> {
    let mut record = read(keys)?;
    for accepted in &mut record.accepted {
        if let Some(images) = accepted.volumes.get(&parent).cloned() {
            accepted.volumes.insert(clone, images);
            record.verdicts.insert(clone, Verdict::Unchecked);
        }
    }

    let mut txn = TxnBuilder::new(keys);
    if record.verdicts.contains_key(&clone) {
        txn.put(VOLUME_LOSSES.to_owned(), &bounded(record))?;
    } else {
        txn.require_unchanged(VOLUME_LOSSES.to_owned());
    }
    Ok(txn.finish())
}

/// Records the result of a check that began under the record `seen`, unless a further loss has outdated it.
pub fn record_verdict(
    keys: &Keys,
    seen: &VolumeLosses,
    volume: ImageId,
    verdict: Option<Verdict>,
) -> Result<MetaRequest, AdminError> {
    let mut record = read(keys)?;
    let newest = |record: &VolumeLosses| record.accepted.last().map(|accepted| accepted.loss.clone());

    if newest(&record) == newest(seen) {
        record.verdicts.remove(&volume);
        record.verdicts.extend(verdict.map(|verdict| (volume, verdict)));
    }
    keys.compare_and_put(VOLUME_LOSSES.to_owned(), &bounded(record))
}
