//! Which copies were away when the metadata was lost.
//!
//! No slice can tell that, and PG records are neither restored nor kept on disks. So their absentees are added to the late copies,
//! which are both. The first records of the PGs list them again (`director::restored`).

use super::Backup;
use super::merge::{Merged, record_json};
use placement::late::{LateCopies, late_key, parse_late_key};
use placement::restored::Doubt;
use placement::{PgRecord, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::PoolId;

/// The key in a catalogue that lists the pools whose absences found no room. No release restores a key with its prefix.
const OMITTED: &str = "/held/omitted-absences";

impl Backup {
    /// The keys of late copies that change if the absentees of all PG records are added.
    pub fn absences(&self) -> BTreeMap<String, String> {
        let with_absentees = |name: &str| {
            let record = self.get::<PgRecord>(name).filter(|record| !record.absentees.is_empty())?;
            let key = late_key(key::parse_pg(name)?);

            let mut copies: LateCopies = self.get(&key).unwrap_or_default();
            for absentee in &record.absentees {
                copies.entry(absentee.slice).or_default().absence = Some(record.absence_of(absentee));
            }
            Some((key, record_json(&copies)))
        };
        self.below(key::PGS).filter_map(|(name, _)| with_absentees(name)).collect()
    }

    /// Notes that these `absences` are left out, so that a restore lists the images of their pools as doubtful.
    pub fn note_omitted(&mut self, absences: &BTreeMap<String, String>) {
        let pools: BTreeSet<PoolId> =
            absences.keys().filter_map(|key| Some(parse_late_key(key)?.pool)).collect();
        self.keys.insert(OMITTED.into(), record_json(&pools));
    }
}

/// Adds what the newest state knows of absent copies.
pub(super) fn add_absences(merged: &mut Merged, newest: &Backup) {
    merged.keys.extend(newest.absences());

    let omitted: BTreeSet<PoolId> = newest.get(OMITTED).unwrap_or_default();
    for image in merged.images.iter().filter(|image| image.damaged.is_none()) {
        if omitted.contains(&image.pool) || image.names_pool.is_some_and(|pool| omitted.contains(&pool)) {
            merged.doubts.entry(image.id).or_insert(Doubt::OlderRecords);
        }
    }
}
