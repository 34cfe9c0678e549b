//! A person's decision on the writes of late copies (`placement::late`).

use super::{AdminError, Keys, put};
use placement::late::{ConflictChoice, LateCopies, ObjectList, Resolution, late_key};
use placement::{PgRecord, key};
use wire::control::MetaRequest;
use wire::{Epoch, ImageId, PgId};

/// The prefixes that `resolve_pg` reads.
pub fn reads_resolve_pg(pg: PgId) -> Vec<String> {
    vec![key::GUARD.to_owned(), key::pg(pg), late_key(pg)]
}

/// Acknowledges a PG's restored objects and, with a choice, decides its kept ones. A list that is no longer as `shown` stays as it is.
/// All kept objects of `late_volumes` take the late state, listed or not.
pub fn resolve_pg(
    keys: &Keys,
    pg: PgId,
    shown: &LateCopies,
    choice: Option<ConflictChoice>,
    late_volumes: &[ImageId],
) -> Result<MetaRequest, AdminError> {
    let record: PgRecord =
        keys.get(&key::pg(pg))?.ok_or_else(|| AdminError::not_found("placement group", pg))?;
    let mut copies: LateCopies = keys.get(&late_key(pg))?.unwrap_or_default();
    // A primary that finds an epoch skipped starts afresh, from the record.
    let epoch = Epoch(record.epoch.0 + 2);

    for (slice, copy) in &mut copies {
        let Some(shown) = shown.get(slice) else { continue };
        if copy.restored == shown.restored {
            copy.restored = ObjectList::default();
        }
        if let Some(choice) = choice
            && copy.kept == shown.kept
            && !copy.kept.is_empty()
        {
            // The objects of an earlier decision may still be on their way.
            let mut volumes = copy.resolution.take().map(|earlier| earlier.volumes).unwrap_or_default();
            volumes.extend(late_volumes.iter().map(|volume| (*volume, epoch)));

            copy.resolution =
                Some(Resolution { choice, epoch, objects: std::mem::take(&mut copy.kept).objects, volumes });
        }
    }

    let writes = vec![put(key::pg(pg), &PgRecord { epoch, ..record })?, put(late_key(pg), &copies)?];
    Ok(keys.guarded(vec![keys.unchanged(key::pg(pg)), keys.unchanged(late_key(pg))], writes))
}
