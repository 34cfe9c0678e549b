//! The changes of the records in `placement::losses::KnownLosses`.

use super::{AdminError, Keys, put, with_ancestors};
use crate::view::View;
use placement::files::VOLUME_BYTES;
use placement::losses::{
    AcceptedLoss, KnownLosses, LOSS_INDEX, Loss, LossId, LossIndex, VOLUME_LOSSES, VolumeLosses,
    VolumeVerdict,
};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{MetaRequest, Write};
use wire::{ImageId, PgId};

/// The longest value of either key. The store takes up to 128 KiB.
const RECORD_BYTES_MAX: usize = 120 << 10;
/// Beyond this many marked volumes, the oldest lose their marks.
const MARKED_MAX: usize = 4096;
/// A volume and its clones keep their description as long as other volumes do, if they are at most this many.
const SMALL_FAMILY_MAX: usize = 16;

/// The verdict on a volume whose damaged files cannot be counted, because it lacks a part of its names.
pub const LACKS_NAMES: VolumeVerdict = VolumeVerdict::Damaged(0);

fn is_too_long(value: &impl serde::Serialize) -> bool {
    serde_json::to_vec(value).is_ok_and(|json| json.len() > RECORD_BYTES_MAX)
}

/// The two records. They are always written together, so comparing the first key suffices.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Records {
    pub record: VolumeLosses,
    pub index: LossIndex,
}

impl Records {
    pub fn of(known: &KnownLosses) -> Self {
        Self { record: known.record(), index: known.index() }
    }

    fn read(keys: &Keys) -> Result<Self, AdminError> {
        let known = KnownLosses::read(|key| keys.items.get(key).map(|item| &item.value));
        if known.is_undecodable() {
            return Err(AdminError::Damaged(VOLUME_LOSSES.to_owned()));
        }
        Ok(Self::of(&known))
    }

    /// Drops the newer half of the largest family of clones from one description, so that they displace no other volumes. Returns
    /// whether there was a large one.
    fn halve_largest_family(&mut self) -> bool {
        let mut families: BTreeMap<(usize, Option<ImageId>), Vec<ImageId>> = BTreeMap::new();
        for (at, accepted) in self.record.accepted.iter().enumerate() {
            for (volume, images) in &accepted.volumes {
                families.entry((at, images.iter().min().copied())).or_default().push(*volume);
            }
        }

        let large = families.into_iter().filter(|(_, family)| family.len() > SMALL_FAMILY_MAX);
        let Some(((at, _), family)) = large.max_by_key(|(_, family)| family.len()) else { return false };
        for volume in &family[family.len() / 2..] {
            self.record.accepted[at].volumes.remove(volume);
        }
        true
    }

    /// Drops the descriptions for large families and then the oldest ones, and joins entries of the index under new ids. Each
    /// only makes more addresses suspect.
    fn bounded(mut self) -> Self {
        while !self.record.accepted.is_empty() && is_too_long(&self.record) {
            if !self.halve_largest_family() {
                self.record.accepted.remove(0);
            }
        }

        while self.index.marked.len() > MARKED_MAX {
            self.index.marked.pop_first();
        }
        while self.index.hit.len() > 1 && is_too_long(&self.index) {
            let pair = [self.index.hit.pop_first(), self.index.hit.pop_first()];
            let (ids, volumes): (Vec<LossId>, Vec<_>) = pair.into_iter().flatten().unzip();
            let joined = LossId(ids.iter().fold(1_u32, |sum, id| sum.wrapping_add(id.0)));
            self.record.accepted.retain(|accepted| !ids.contains(&accepted.loss.id()));
            self.index.hit.entry(joined).or_default().extend(volumes.into_iter().flatten());
        }
        self
    }

    /// Joins the records of two states of the metadata. No restore undoes a loss, whichever of them knows it.
    #[must_use]
    pub fn merge(mut self, older: Self) -> Self {
        for (id, volumes) in older.index.hit {
            for volume in volumes {
                if self.index.hit.entry(id).or_default().insert(volume) {
                    self.record.verdicts.insert(volume, VolumeVerdict::Unchecked);
                }
            }
        }
        self.index.marked.extend(older.index.marked);

        for accepted in older.record.accepted.into_iter().rev() {
            match self.record.accepted.iter_mut().find(|known| known.loss == accepted.loss) {
                Some(known) => known.volumes.extend(accepted.volumes),
                None => self.record.accepted.insert(0, accepted),
            }
        }
        self.bounded()
    }

    fn forget_removed(&mut self, view: &View) {
        self.record.verdicts.retain(|volume, _| !view.is_gone(*volume));
        self.record.accepted.retain_mut(|accepted| {
            accepted.volumes.retain(|volume, _| !view.is_gone(*volume));
            !accepted.volumes.is_empty()
        });

        self.index.marked.retain(|volume| !view.is_gone(*volume));
        self.index.hit.retain(|_, volumes| {
            volumes.retain(|volume| !view.is_gone(*volume));
            !volumes.is_empty()
        });
    }
}

/// The writes of a change to the records, if it makes a difference.
fn writes_of(keys: &Keys, change: impl FnOnce(&mut Records)) -> Result<Vec<Write>, AdminError> {
    let before = Records::read(keys)?;
    let mut records = before.clone();
    change(&mut records);
    if records == before {
        return Ok(Vec::new());
    }

    let Records { record, index } = records.bounded();
    Ok(vec![put(VOLUME_LOSSES.to_owned(), &record)?, put(LOSS_INDEX.to_owned(), &index)?])
}

fn txn_of(keys: &Keys, change: impl FnOnce(&mut Records)) -> Result<MetaRequest, AdminError> {
    Ok(MetaRequest::Txn {
        compares: vec![keys.unchanged(VOLUME_LOSSES.to_owned())],
        writes: writes_of(keys, change)?,
    })
}

/// The prefixes that `inherit` and `mark` read. The images come last, so a recorded volume that they lack has been removed.
pub(super) const READS: [&str; 2] = [VOLUME_LOSSES, crate::selection::VOLUMES_WITH_LOSSES];

/// Adds a volume to the records. Removed ones leave, or short-lived clones would in time displace what is known of other volumes.
fn add_volume(keys: &Keys, add: impl Fn(&mut Records)) -> Result<MetaRequest, AdminError> {
    if writes_of(keys, &add)?.is_empty() {
        return txn_of(keys, add);
    }

    let view = keys.view()?;
    txn_of(keys, |records| {
        records.forget_removed(&view);
        add(records);
    })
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

/// The writes that tell volumes of PGs that are given up, if that concerns any. The caller compares the key.
pub(crate) fn give_up(keys: &Keys, view: &View, pgs: &[PgId]) -> Result<Vec<Write>, AdminError> {
    writes_of(keys, |records| {
        add_losses(records, view, pgs, |_| {});
        records.forget_removed(view);
    })
}

/// Tells volumes of these PGs once more, under their present epochs. Reads `reads_map`.
pub fn give_up_again(keys: &Keys, pgs: &[PgId]) -> Result<MetaRequest, AdminError> {
    let writes = give_up(keys, &keys.view()?, pgs)?;
    Ok(MetaRequest::Txn { compares: vec![keys.unchanged(VOLUME_LOSSES.to_owned())], writes })
}

/// Tells the readers of some images that their data in these PGs may be incomplete. Reads `VOLUME_LOSSES`.
pub fn give_up_data(
    keys: &Keys,
    view: &View,
    pgs: &[PgId],
    is_hit: impl Fn(ImageId) -> bool,
) -> Result<MetaRequest, AdminError> {
    txn_of(keys, |records| {
        add_losses(records, view, pgs, |AcceptedLoss { loss, volumes }| {
            volumes.retain(|_, images| images.iter().any(|image| is_hit(*image)));
            loss.data_of.extend(volumes.values().flatten());
        });
        records.forget_removed(view);
    })
}

fn add_losses(
    Records { record, index }: &mut Records,
    view: &View,
    pgs: &[PgId],
    narrow: impl Fn(&mut AcceptedLoss),
) {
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
            let mut accepted = with_readers(view, loss);
            narrow(&mut accepted);
            record.verdicts.extend(accepted.volumes.keys().map(|volume| (*volume, VolumeVerdict::Unchecked)));
            index.add(&accepted);
            record.accepted.push(accepted);
        }
    }
}

/// Passes a volume's losses on to a new clone, whose snapshot may be older than they are.
pub(super) fn inherit(keys: &Keys, parent: ImageId, clone: ImageId) -> Result<MetaRequest, AdminError> {
    add_volume(keys, |Records { record, index }| {
        for accepted in &mut record.accepted {
            if let Some(images) = accepted.volumes.get(&parent).cloned() {
                accepted.volumes.insert(clone, images);
            }
        }

        for volumes in index.hit.values_mut().filter(|volumes| volumes.contains(&parent)) {
            volumes.insert(clone);
            record.verdicts.insert(clone, VolumeVerdict::Unchecked);
        }
        if index.marked.contains(&parent) {
            index.marked.insert(clone);
            if record.verdicts.contains_key(&parent) {
                record.verdicts.insert(clone, VolumeVerdict::Unchecked);
            }
        }
    })
}

/// Notes that a volume records losses of its own.
pub(super) fn mark(keys: &Keys, volume: ImageId) -> Result<MetaRequest, AdminError> {
    add_volume(keys, |records| {
        records.index.marked.insert(volume);
    })
}

/// Whether a volume has no losses but those that it records itself. Its verdict then admits no program and hides no stale file.
pub fn has_only_own_losses(index: &LossIndex, volume: ImageId) -> bool {
    index.marked.contains(&volume) && !index.hit.values().any(|volumes| volumes.contains(&volume))
}

/// Records a verdict for anybody who may write the volume. After a loss in this cluster, it can only begin a warning.
pub(super) fn report(
    keys: &Keys,
    volume: ImageId,
    verdict: Option<VolumeVerdict>,
) -> Result<MetaRequest, AdminError> {
    txn_of(keys, |Records { record, index }| {
        if has_only_own_losses(index, volume) {
            record.verdicts.remove(&volume);
        }
        if let Some(verdict) = verdict
            && index.marked.contains(&volume)
        {
            record.verdicts.entry(volume).or_insert(verdict);
        }
    })
}

/// Records the result of a check that began under `seen`, unless a further loss or another check has outdated it.
pub fn record_verdict(
    keys: &Keys,
    seen: &KnownLosses,
    volume: ImageId,
    verdict: Option<VolumeVerdict>,
) -> Result<MetaRequest, AdminError> {
    let own_losses = |index: &LossIndex| -> Vec<LossId> {
        index.hit.iter().filter(|(_, volumes)| volumes.contains(&volume)).map(|(id, _)| *id).collect()
    };

    txn_of(keys, |Records { record, index }| {
        let is_current = own_losses(index) == own_losses(&seen.index())
            && record.verdicts.get(&volume) == seen.record().verdicts.get(&volume);
        if is_current {
            record.verdicts.remove(&volume);
            record.verdicts.extend(verdict.map(|verdict| (volume, verdict)));
        }
    })
}
