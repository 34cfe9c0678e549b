//! From backups to the first state of a new metadata group.
//!
//! There is one way in for all of them. The state to begin with comes from one backup (a file that a person names, or the
//! newest on the disks); what a newer one knows beside it is added: images and pools made since, and sizes. What follows
//! from the disks themselves is left out: the nodes say it when they are up (`placement::restored`).

use super::{Backup, LEFT_OUT, LeftOut};
use consensus::{GROUP_KEY, Group, VOTERS_KEY};
use placement::restored::{HELD, Known, RESTORED, Restored};
use placement::{Image, NextId, Node, Pool, key, layers};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::{GroupId, ImageId, PoolId, Revision};

/// How far above the numbers in any backup new ones begin, so that nothing gets a number that a disk knows which no backup
/// has seen.
const NUMBERS_GAP: u32 = 1 << 16;
/// The same for revisions: nobody who has watched the metadata before shall take it for older.
const REVISIONS_GAP: u64 = 1 << 20;
/// Former groups that a group remembers as its own: as many as it was restored times.
const SUCCEEDS_MAX: usize = 64;
/// Keys that are not taken over: they follow from the disks, belong to the voters of before, or are put together anew.
const NOT_TAKEN: [&str; 15] = [
    key::PGS,
    key::SCRUBS,
    key::NEW_DISKS,
    key::POOL_NAMES,
    key::IMAGE_NAMES,
    key::NEXT_ID,
    HELD,
    RESTORED,
    VOTERS_KEY,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::SNAPSHOT_NAMES,
    layers::OPTIONS,
    layers::FLATTENING,
    LEFT_OUT,
];

/// The state that a new group begins with.
#[derive(Clone, Debug)]
pub struct Revived {
    /// Revision of the keys.
    pub revision: Revision,
    /// Keys and values, sorted.
    pub keys: Vec<(String, String)>,
    /// What is in it.
    pub pools: Vec<Pool>,
    /// Likewise.
    pub images: Vec<Image>,
    /// The nodes whose disks are expected.
    pub nodes: Vec<Node>,
    /// What is missing from it.
    pub left_out: Vec<LeftOut>,
}

pub(super) fn text<T: Serialize>(value: &T) -> String {
    // Records of numbers, texts and lists: nothing that could fail.
    serde_json::to_string(value).unwrap_or_default()
}

/// A name that is free: `name` itself, or one that says the number.
fn free_name(taken: &BTreeSet<String>, name: &str, number: u64) -> String {
    let others = (1..).map(|count| match count {
        1 => format!("recovered-{number}"),
        _ => format!("recovered-{number}-{count}"),
    });
    let mut all = std::iter::once(name.to_owned()).chain(others);
    all.find(|name| !taken.contains(name)).unwrap_or_default()
}

/// Merges what two states know of things with a number and a name. Of one that both know the newer record counts; where
/// two things have one name by now, the newer one keeps it.
fn merged<T>(
    base: Vec<T>,
    newer: Vec<T>,
    number: impl Fn(&T) -> u64,
    name: impl Fn(&mut T) -> &mut String,
) -> Vec<T> {
    let known: BTreeSet<u64> = newer.iter().map(&number).collect();
    let mut all: BTreeMap<u64, T> = BTreeMap::new();
    let mut taken = BTreeSet::new();
    let older = base.into_iter().filter(|one| !known.contains(&number(one)));
    for mut one in newer.into_iter().chain(older) {
        let id = number(&one);
        let own = name(&mut one);
        *own = free_name(&taken, own, id);
        taken.insert(own.clone());
        all.insert(id, one);
    }
    all.into_values().collect()
}

/// The first state of a group with this identity: of `meta restore` with a `file`, else of `meta rebuild`. `disks` is the newest
/// catalogue on the disks of the host, `belongs` are the groups that they name. `None` without any source.
pub fn revive(
    identity: GroupId,
    file: Option<&Backup>,
    disks: Option<&Backup>,
    belongs: &BTreeSet<GroupId>,
    from: String,
    at_ms: u64,
) -> Option<Revived> {
    let base = file.or(disks)?;
    let newer = disks.filter(|newer| newer.revision > base.revision);
    let sources = || newer.into_iter().chain([base]);
    let latest = newer.unwrap_or(base);
    let is_taken = |key: &str| !NOT_TAKEN.iter().any(|prefix| key.starts_with(prefix));
    let mut keys: BTreeMap<String, String> = base
        .keys
        .iter()
        .filter(|(key, _)| is_taken(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    // Where disks are, and which were retired, only the newest state knows.
    for prefix in [key::NODES, key::DISKS] {
        let below = latest.keys.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        keys.extend(below.map(|(key, value)| (key.clone(), value.clone())));
    }
    let newer_pools = newer.map_or_else(Vec::new, |newer| newer.all(key::POOLS));
    let pools: Vec<Pool> =
        merged(base.all(key::POOLS), newer_pools, |pool| u64::from(pool.id.0), |pool| &mut pool.name);
    let newer_images = newer.map_or_else(Vec::new, |newer| newer.all(key::IMAGES));
    let images: Vec<Image> =
        merged(base.all(key::IMAGES), newer_images, |image| image.id.0, |image| &mut image.name);
    for pool in &pools {
        keys.insert(key::pool(pool.id), text(pool));
        keys.insert(key::pool_name(&pool.name), text(&pool.id));
    }
    for image in &images {
        keys.insert(key::image(image.id), text(image));
        keys.insert(key::image_name(&image.name), text(&image.id));
    }
    let left_out = super::layers::revive(&sources().collect::<Vec<_>>(), &mut keys);

    let next = |backup: &Backup| -> NextId {
        let value = backup.keys.get(key::NEXT_ID);
        value.and_then(|value| serde_json::from_str(value).ok()).unwrap_or_default()
    };
    let next: Vec<NextId> = sources().map(next).collect();
    let pool = next.iter().map(|next| next.pool).max().unwrap_or_default();
    let mut image = next.iter().map(|next| next.image).max().unwrap_or_default();
    let new = NextId {
        pool: PoolId(pool.0.saturating_add(NUMBERS_GAP)),
        image: ImageId(image.0.saturating_add(u64::from(NUMBERS_GAP))),
    };
    if latest.left_out > 0 {
        // An image without a record may be one that found no room there.
        image = images.iter().map(|image| image.id).max().map_or(ImageId(0), |last| ImageId(last.0 + 1));
    }
    keys.insert(key::NEXT_ID.into(), text(&new));

    let restored = Restored {
        at_ms,
        from,
        of_ms: latest.at_ms,
        known_below: Known { pool, image },
        new_pools: new.pool,
        begin_above: None,
        without: BTreeSet::new(),
    };
    keys.insert(RESTORED.into(), text(&restored));

    let mut succeeds: Vec<GroupId> = belongs.iter().copied().collect();
    for group in sources().filter_map(|backup| backup.group.as_ref()) {
        succeeds.extend(std::iter::once(group.identity).chain(group.succeeds.iter().copied()));
    }
    let mut seen = BTreeSet::new();
    succeeds.retain(|group| seen.insert(*group));
    succeeds.truncate(SUCCEEDS_MAX);
    keys.insert(GROUP_KEY.into(), Group { identity, succeeds }.json());

    let nodes = latest.all(key::NODES);
    let revision = Revision(sources().map(|backup| backup.revision.0).max().unwrap_or(0) + REVISIONS_GAP);
    Some(Revived { revision, keys: keys.into_iter().collect(), pools, images, nodes, left_out })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::restored::text::tests::sample;

    fn state(revision: u64, next: u64, images: &[(u64, &str, u64)]) -> Backup {
        let mut backup = Backup { revision: Revision(revision), ..sample() };
        let next = NextId { pool: PoolId(2), image: ImageId(next) };
        backup.keys.insert(key::NEXT_ID.into(), text(&next));
        backup.keys.insert("/pg/0000000001/00000000".into(), "{}".into());
        for (id, name, size_bytes) in images {
            let (id, name) = (ImageId(*id), (*name).to_owned());
            let image = Image {
                id,
                name,
                pool: PoolId(1),
                size_bytes: *size_bytes,
                removing: false,
                importing: false,
                created_ms: 1,
                limits: Default::default(),
                shrinking_from: None,
                exact_bytes: None,
            };
            backup.keys.insert(key::image(id), text(&image));
        }
        backup
    }

    fn images(revived: &Revived) -> Vec<(u64, &str, u64)> {
        revived.images.iter().map(|image| (image.id.0, image.name.as_str(), image.size_bytes)).collect()
    }

    #[test]
    fn an_old_backup_is_completed_by_what_a_newer_one_knows() {
        // Since the backup 1 has grown, 2 was removed and its name given to 4, 3 stayed.
        let old = state(10, 4, &[(1, "a", 8192), (2, "b", 4096), (3, "c", 4096)]);
        let new = state(20, 5, &[(1, "a", 16384), (3, "c", 4096), (4, "b", 4096)]);
        let belongs = BTreeSet::from([GroupId(9)]);
        let revived = revive(GroupId(5), Some(&old), Some(&new), &belongs, "test".into(), 7).unwrap();
        let expected = [(1, "a", 16384), (2, "recovered-2", 4096), (3, "c", 4096), (4, "b", 4096)];
        assert_eq!(images(&revived), expected);
        assert!(revived.revision > new.revision);

        let keys: BTreeMap<&str, &str> = revived.keys.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(keys["/image-names/b"], "4");
        assert_eq!(keys["/image-names/recovered-2"], "2");
        assert!(!keys.contains_key("/pg/0000000001/00000000"), "members follow from the slices");
        let restored: Restored = serde_json::from_str(keys[RESTORED]).unwrap();
        assert_eq!(restored.known_below, Known { pool: PoolId(2), image: ImageId(5) });
        let group = Group::parse(keys[GROUP_KEY]).unwrap();
        assert!(group.identity == GroupId(5) && group.owns(GroupId(9)) && group.owns(GroupId(0x1f)));
        let next: NextId = serde_json::from_str(keys[key::NEXT_ID]).unwrap();
        assert!(next.image > ImageId(5) && next.pool == restored.new_pools);
    }

    #[test]
    fn an_older_catalogue_adds_nothing_to_a_newer_backup() {
        let (old, new) = (state(10, 3, &[(2, "b", 4096)]), state(20, 3, &[(1, "a", 4096)]));
        let revived = revive(GroupId(5), Some(&new), Some(&old), &BTreeSet::new(), "test".into(), 7).unwrap();
        assert_eq!(images(&revived), [(1, "a", 4096)]);
    }

    #[test]
    fn images_that_found_no_room_on_the_disks_count_as_unknown_not_as_removed() {
        let full = Backup { left_out: 2, ..state(10, 9, &[(1, "a", 4096), (4, "d", 4096)]) };
        let revived = revive(GroupId(5), Some(&full), None, &BTreeSet::new(), "test".into(), 7).unwrap();
        let (_, value) = revived.keys.iter().find(|(key, _)| key == RESTORED).unwrap();
        let restored: Restored = serde_json::from_str(value).unwrap();
        assert_eq!(restored.known_below.image, ImageId(5));
    }
}
