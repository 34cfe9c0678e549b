//! Snapshots and clones in backups: what the disks can do without.
//!
//! A snapshot that was removed must not come back from an older backup, as its blocks may be gone. So the disks note which ones
//! they have left out, and only those are taken from an older file.

use super::merge::record_json;
use super::{Backup, LEFT_OUT, OmittedRecords};
use placement::access::{KEYS, KeyRecord};
use placement::layers::{self, ImageOptions, Layers, Snapshot, key_of};
use placement::quotas::Ownership;
use placement::tenants::mark_of;
use placement::{Image, Pool, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer};

/// Layers in one key of restored metadata, whose values are bounded.
const PAGE_LAYERS: u32 = 4096;

/// A record that an image can be read without: a snapshot, or with `None` its labels and schedule.
pub type Spare = (ImageId, Option<Layer>);

fn key_of_spare((image, layer): Spare) -> String {
    layer.map_or_else(|| key_of(layers::OPTIONS, image), |layer| layers::snapshot_key(image, layer))
}

/// The records that a state lacks although they were not removed. Snapshots whose records cannot be read are among them.
pub(super) fn left_out(backup: &Backup) -> BTreeSet<Spare> {
    let unreadable = backup.below(layers::SNAPSHOTS).filter(|(key, _)| backup.get::<Snapshot>(key).is_none());
    let unreadable = unreadable.filter_map(|(key, _)| layers::parse_snapshot_key(key));
    let mut all: BTreeSet<Spare> = unreadable.map(|(image, layer)| (image, Some(layer))).collect();
    for OmittedRecords { image, snapshots, options } in backup.all(LEFT_OUT) {
        all.extend(options.then_some((image, None)));
        all.extend(snapshots.into_iter().scan(0, |layer: &mut u32, step| {
            *layer = layer.checked_add(step)?;
            Some((image, Some(Layer(*layer))))
        }));
    }
    all
}

/// Notes in `keys` what they still lack of the records that `source` lacks.
pub(super) fn carry_over(source: &Backup, keys: &mut BTreeMap<String, String>) -> Vec<OmittedRecords> {
    let mut missing = left_out(source);
    missing.retain(|spare| !keys.contains_key(&key_of_spare(*spare)));
    write_left_out(missing, keys)
}

fn write_left_out(missing: BTreeSet<Spare>, keys: &mut BTreeMap<String, String>) -> Vec<OmittedRecords> {
    let mut pages: BTreeMap<String, (OmittedRecords, u32)> = BTreeMap::new();
    for (image, layer) in missing {
        let key = format!("{}/{}", key_of(LEFT_OUT, image), layer.unwrap_or_default().0 / PAGE_LAYERS);
        let (page, last) =
            pages.entry(key).or_insert((OmittedRecords { image, ..OmittedRecords::default() }, 0));
        page.options |= layer.is_none();
        page.snapshots.extend(layer.map(|layer| layer.0 - std::mem::replace(last, layer.0)));
    }
    keys.extend(pages.iter().map(|(key, (page, _))| (key.clone(), record_json(page))));
    pages.into_values().map(|(page, _)| page).collect()
}

/// The records that may be left out, the most valuable first.
pub fn spares(backup: &Backup) -> Vec<Spare> {
    let records: Vec<Layers> = backup.all(layers::LAYERS);
    let parents: BTreeSet<_> = records
        .iter()
        .filter_map(|record| record.parent)
        .map(|parent| (parent.image, parent.layer))
        .collect();
    let mut snapshots = Vec::new();

    for record in &records {
        let mut own: Vec<Snapshot> = backup.all(&key_of(layers::SNAPSHOTS, record.image));
        own.retain(|snapshot| !snapshot.hidden);

        // The one closest to the head stays: it keeps writes out of the layers of the others.
        own.sort_by_key(|snapshot| record.head.fork_with(&snapshot.lineage));
        own.pop();
        snapshots.extend(
            own.into_iter().filter(|snapshot| !parents.contains(&(snapshot.image, snapshot.lineage.layer))),
        );
    }
    snapshots.sort_by_key(|snapshot| {
        std::cmp::Reverse((snapshot.protected, snapshot.period_s.is_none(), snapshot.created_ms))
    });

    let options = backup
        .all::<ImageOptions>(layers::OPTIONS)
        .into_iter()
        .filter(|options| options.receiving.is_none())
        .map(|options| (options.image, None));
    let snapshots = snapshots.iter().map(|snapshot| (snapshot.image, Some(snapshot.lineage.layer)));
    interleave_tenants(backup, options.chain(snapshots))
}

/// Orders records so that those of the tenant with the most bytes are left out first. Each tenant's keep their order.
fn interleave_tenants(backup: &Backup, spares: impl Iterator<Item = Spare>) -> Vec<Spare> {
    let keys: Vec<KeyRecord> = backup.all(KEYS);
    let ownership = |KeyRecord { name, rights, .. }: &KeyRecord| {
        Ownership::of_key(name, rights, backup.keys.contains_key(&mark_of(name)))
    };
    let tenants: Vec<_> = keys.iter().filter_map(ownership).collect();
    let owners_of = |id: ImageId| -> Option<Vec<usize>> {
        let image: Image = backup.get(&key::image(id))?;
        let pool: Pool = backup.get(&key::pool(image.pool))?;
        let owners = tenants.iter().enumerate().filter(|(_, own)| own.includes(&pool.name, &image.name));
        Some(owners.map(|(index, _)| index).collect())
    };

    let mut owners_by_image = BTreeMap::new();
    let mut bytes_by_owners: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for spare @ (image, _) in spares {
        let owners = owners_by_image.entry(image).or_insert_with(|| owners_of(image).unwrap_or_default());
        let bytes = bytes_by_owners.entry(owners.clone()).or_default();
        *bytes += backup.keys.get(&key_of_spare(spare)).map_or(0, String::len);
        ranked.push((*bytes, spare));
    }

    ranked.sort_by_key(|(bytes, _)| *bytes);
    ranked.into_iter().map(|(_, spare)| spare).collect()
}

/// Without these records, and with a note of them.
pub fn without(backup: &Backup, spares: &[Spare]) -> Backup {
    let mut part = backup.clone();
    let mut missing = left_out(backup);
    for spare in spares {
        part.keys.remove(&key_of_spare(*spare));
        missing.insert(*spare);
    }
    write_left_out(missing, &mut part.keys);
    part
}
