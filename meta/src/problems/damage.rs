//! Data that cannot be read, and the images, snapshots and clones that it belongs to.

use super::files::{check_advice, repair_advice};
use super::{LostRange, Problem, ProblemKind, Scope};
use crate::txn::files::split_volume_name;
use crate::txn::{counted, last_word, listed, pgs_of_image, plural, quoted, some_of, with_ancestors};
use crate::view::View;
use placement::files::{DATA_AT, Kind};
use placement::layers::Lineage;
use placement::losses::VolumeVerdict;
use placement::restored::Damage;
use placement::trouble::LostObject;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES, PgId, PoolId};

/// Images that nodes cannot serve for lack of a record.
pub(super) fn unreadable(view: &View) -> Vec<Problem> {
    let unusable: BTreeSet<&ImageId> = view.layers().seen.values().flat_map(|seen| &seen.unusable).collect();
    let what = "cannot be read: a key below /layers/ or /snapshots/ is missing or damaged";
    let advice = "put it back from a metadata backup";

    let existing = unusable
        .into_iter()
        .filter(|image| view.image_records().get(image).is_some_and(|record| record.damaged.is_none()));
    existing
        .map(|image| Problem::of_image(view, ProblemKind::Unreadable, *image, what, advice.to_owned()))
        .collect()
}

/// Images with lost blocks that somebody can still read. The others are being freed.
pub(super) fn lost_blocks(view: &View) -> Vec<Problem> {
    let mut by_image: BTreeMap<ImageId, Vec<&LostObject>> = BTreeMap::new();
    for object in view.troubles().lost.values().flat_map(|lost| &lost.objects) {
        by_image.entry(object.image).or_default().push(object);
    }
    by_image.into_iter().filter_map(|(image, objects)| lost_in(view, image, &objects)).collect()
}

/// The image itself, its snapshots and its clones, as far as they read some lost blocks.
struct AffectedReaders {
    head: bool,
    /// The offsets of the objects in which the image itself still reads lost blocks.
    head_offsets: Vec<u64>,
    snapshots: Vec<String>,
    clones: Vec<String>,
}

impl AffectedReaders {
    /// `None` if nobody reads these objects any more.
    fn find(view: &View, image: ImageId, objects: &[&LostObject]) -> Option<Self> {
        let exists = !view.is_gone(image);
        let reads_lost = |lineage: &Lineage| objects.iter().any(|object| object.read_by(lineage) != 0);
        let head_lineage = view.layers().of(image).map(|record| record.head.clone()).unwrap_or_default();
        let in_head = objects.iter().filter(|object| exists && object.read_by(&head_lineage) != 0);
        let head_offsets: Vec<u64> =
            in_head.map(|object| object.index.saturating_mul(OBJECT_BYTES as u64)).collect();
        let head = !head_offsets.is_empty();

        let mut layers = BTreeSet::new();
        let mut snapshots = Vec::new();
        for snapshot in view.layers().snapshots_of(image).filter(|snapshot| reads_lost(&snapshot.lineage)) {
            layers.insert(snapshot.lineage.layer);
            if exists && !snapshot.hidden {
                snapshots.push(snapshot.name.clone());
            }
        }

        let clones = descendants(view, image, &layers);
        if !head && snapshots.is_empty() && clones.is_empty() {
            return None;
        }
        Some(Self { head, head_offsets, snapshots, clones })
    }

    fn describe(&self, image_name: &str) -> String {
        let mut readers = Vec::new();
        if self.head {
            readers.push("the image".to_owned());
        }
        if !self.snapshots.is_empty() {
            let specs: Vec<String> =
                self.snapshots.iter().map(|snapshot| format!("{image_name}@{snapshot}")).collect();
            readers.push(listed(&specs, "snapshot", "snapshots"));
        }
        if !self.clones.is_empty() {
            readers.push(format!("{} unless overwritten there", listed(&self.clones, "clone", "clones")));
        }
        readers.join(", and in ")
    }

    /// The advice for a file system or store, whose blocks nobody can write by their offsets.
    fn volume_advice(&self, kind: Kind, name: &str) -> Vec<String> {
        let mut advice = Vec::new();
        if self.head_offsets.iter().any(|offset| *offset < DATA_AT) {
            advice.push(repair_advice(kind, name));
        }
        if self.head_offsets.iter().any(|offset| *offset >= DATA_AT) {
            advice.push(check_advice(kind, name));
        }
        if !self.snapshots.is_empty() {
            advice.push("a snapshot stays damaged until it is removed".to_owned());
        }
        if !self.clones.is_empty() {
            advice.push("check each clone, replace what it has lost, then flatten it".to_owned());
        }
        advice
    }

    fn repair_advice(&self, image_name: &str) -> Vec<String> {
        let mut advice = Vec::new();
        if self.head {
            advice.push("write the blocks of the image again from a backup".to_owned());
        }
        if let Some(newest) = self.snapshots.last() {
            advice.push(format!(
                "a snapshot cannot be written and stays damaged until it is removed, but a clone of it can be repaired: \
                 `drystone image clone {} NEW`",
                quoted(&format!("{image_name}@{newest}"))
            ));
        }
        if !self.clones.is_empty() {
            advice.push("write the blocks again in each clone, then flatten it".to_owned());
        }
        advice
    }
}

/// What the records of an image's pool say about its lost blocks.
#[derive(Default)]
struct PoolDamage {
    is_coded: bool,
    /// Some record of the pool had no room for all its objects.
    has_unlisted: bool,
    /// An affected PG has a member that is down and may come back.
    has_absent_member: bool,
    /// The first affected PG that waits for its loss to be accepted.
    undecided: Option<PgId>,
    /// In an affected PG reads wait, and do not fail.
    is_stalled: bool,
}

impl PoolDamage {
    fn of(view: &View, image: ImageId) -> Self {
        let mut damage = Self::default();
        let Some(pools) = view.pools_of(image) else { return damage };

        for (pg, lost) in view.troubles().lost.iter().filter(|(pg, _)| pools.contains(pg.pool)) {
            damage.has_unlisted |= lost.more;
            if !lost.objects.iter().any(|object| object.image == image) {
                continue;
            }

            damage.is_coded |= view.scheme(pg.pool).code().is_some();
            damage.has_absent_member |= has_absent_member(view, *pg);
            if lost.undecided && damage.undecided.is_none() {
                damage.undecided = Some(*pg);
            }
            damage.is_stalled |= awaits_shards(view, *pg);
        }
        damage
    }
}

/// Whether requests wait for a PG's objects that cannot be decoded. Its primary fails them only when all positions act, because
/// an absent one may have what is missing.
pub fn awaits_shards(view: &View, pg: PgId) -> bool {
    let Some((entry, pool)) = view.pgs().get(&pg).zip(view.pools().get(&pg.pool)) else { return false };

    let positions = pool.scheme().count(&entry.record, entry.record.acting.iter().copied());
    let is_undecided = view.troubles().lost(pg).is_some_and(|lost| lost.undecided);
    is_undecided && positions < usize::from(pool.copies)
}

fn job_of_standby(view: &View, image: ImageId) -> Option<&str> {
    view.image_records().get(&image).filter(|record| record.standby)?;
    Some(&view.backups.copies.get(&image)?.job)
}

/// Only its job writes a standby.
fn standby_advice(job: &str) -> Vec<String> {
    vec![
        format!("`drystone backup run {job}` pulls again what the last point has lost"),
        "an earlier point stays damaged until it expires, or you remove it with `drystone snap rm`"
            .to_owned(),
    ]
}

fn lost_in(view: &View, image: ImageId, objects: &[&LostObject]) -> Option<Problem> {
    let readers = AffectedReaders::find(view, image, objects)?;
    if readers.head && readers.clones.is_empty() && is_retained(view, image) {
        return None;
    }

    let damage = PoolDamage::of(view, image);
    let offsets = lost_offsets(objects);
    let ranges = ranges_of(&offsets);
    let name = super::name_of(view, image);

    let mut advice = Vec::new();
    if damage.has_absent_member {
        advice.push("first bring back any disk of the pool that is down".to_owned());
    }
    if damage.is_stalled {
        advice.push(
            "while a shard has no disk, clients and backups wait for objects that cannot be decoded"
                .to_owned(),
        );
    }
    if let Some(pg) = damage.undecided {
        advice.push(format!(
            "objects with too few shards can be neither read nor written at all until the loss is accepted, which keeps what can \
             be read of them: see `drystone pg accept {pg} --dry-run`"
        ));
    }

    let volume = split_volume_name(&name);
    let job = job_of_standby(view, image);
    advice.extend(match (job, volume) {
        (Some(job), _) => standby_advice(job),
        (None, Some((kind, name))) => readers.volume_advice(kind, name),
        (None, None) => readers.repair_advice(&name),
    });
    if volume.is_none()
        && job.is_none()
        && readers.head
        && damage.undecided.is_none()
        && (damage.has_unlisted || ranges.len() > 1)
    {
        advice.push(format!(
            "`drystone image export {} FILE --skip-lost` saves the rest and lists every range",
            quoted(&name)
        ));
    }

    let place = match volume {
        None => format!("at byte {}", some_of(&ranges)),
        Some(_) if offsets.iter().all(|offset| *offset < DATA_AT) => "in its names".to_owned(),
        Some(_) if offsets.iter().all(|offset| *offset >= DATA_AT) => "in its data".to_owned(),
        Some(_) => "in its names and its data".to_owned(),
    };
    let outcome = if damage.is_stalled { "waits for a missing disk or fails" } else { "fails" };
    let or_more = if damage.has_unlisted { " or more" } else { "" };
    let what = format!(
        "has {}{or_more} of which {}, {place}: reading {} {outcome} in {}",
        counted(offsets.len(), "block", "blocks"),
        if damage.is_coded { "too few shards are good" } else { "no copy is good" },
        plural(offsets.len(), "it", "them"),
        readers.describe(&name)
    );
    let problem = Problem::of_image(view, ProblemKind::LostBlocks, image, &what, advice.join("; "));
    Some(Problem { snapshots: readers.snapshots, clones: readers.clones, ranges, ..problem })
}

/// Whether a check has found that all bad blocks of a store are in locked versions that were replaced.
fn is_retained(view: &View, image: ImageId) -> bool {
    let Some(VolumeVerdict::Retained { bad_blocks }) = view.files.losses.verdict(image) else { return false };
    bad_blocks.is_some() && bad_blocks == bad_data_digest(view, image)
}

/// A checksum over the offsets of a volume's blocks without a good copy, if there are some and all are in its data.
pub fn bad_data_digest(view: &View, image: ImageId) -> Option<u32> {
    let all = view.troubles().lost.values().flat_map(|lost| &lost.objects);
    let objects: Vec<&LostObject> = all.filter(|object| object.image == image).collect();
    let offsets = lost_offsets(&objects);

    let bytes: Vec<u8> = offsets.iter().flat_map(|offset| offset.to_le_bytes()).collect();
    (*offsets.first()? >= DATA_AT).then(|| wire::block_crc(&bytes))
}

/// Whether a disk that is down may come back with good copies of what an image reads.
pub fn may_heal(view: &View, image: &placement::Image) -> bool {
    with_ancestors(view, image.clone()).any(|image| {
        let pools = image.pools();
        view.pgs().keys().any(|pg| pools.contains(pg.pool) && has_absent_member(view, *pg))
    })
}

/// The offsets of the lost blocks in their image, in order and each once.
fn lost_offsets(objects: &[&LostObject]) -> Vec<u64> {
    let mut offsets = BTreeSet::new();
    for object in objects {
        let start = object.index.saturating_mul(OBJECT_BYTES as u64);
        for block in blocks(object.blocks) {
            offsets.insert(start.saturating_add((block * BLOCK_BYTES) as u64));
        }
    }
    offsets.into_iter().collect()
}

/// Whether a slice that has had a PG's data is down, and may come back.
fn has_absent_member(view: &View, pg: PgId) -> bool {
    let Some(entry) = view.pgs().get(&pg) else { return false };
    let mut members = entry.record.in_sync.iter().chain(&entry.record.lapsed).chain(&entry.record.former);
    members.any(|slice| !view.serves(*slice) && crate::salvage::may_return(view, *slice))
}

/// Joins blocks, given by their offsets in order.
fn ranges_of(offsets: &[u64]) -> Vec<LostRange> {
    let runs = offsets.chunk_by(|one, next| next - one == BLOCK_BYTES as u64);
    runs.filter_map(|run| Some(LostRange { offset: *run.first()?, length: (run.len() * BLOCK_BYTES) as u64 }))
        .collect()
}

/// The names of the images that descend from these snapshots of an image.
fn descendants(view: &View, image: ImageId, snapshots: &BTreeSet<Layer>) -> Vec<String> {
    let is_child = |clone: &ImageId| {
        let parent = view.layers().of(*clone).and_then(|record| record.parent);
        parent.is_some_and(|parent| parent.image == image && snapshots.contains(&parent.layer))
    };
    let inherits =
        |clone: &ImageId| is_child(clone) || view.layers().ancestors(*clone).any(|it| is_child(&it));

    let clones = view.layers().descendants(image).into_iter().filter(inherits);
    clones.filter_map(|clone| Some(view.image_records().get(&clone)?.name.clone())).collect()
}

/// The images that a restore could not bring back.
pub(super) fn damaged(view: &View) -> impl Iterator<Item = Problem> {
    view.irregular_records().filter_map(|image| {
        let damage = image.damaged?;
        let visible = view.layers().snapshots_of(image.id).filter(|snapshot| !snapshot.hidden);
        let snapshots: Vec<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
        let specs: Vec<String> = snapshots.iter().map(|name| format!("{}@{name}", image.name)).collect();
        let also = if specs.is_empty() { String::new() } else { format!(", nor can {}", some_of(&specs)) };

        let advice = match damage {
            Damage::Erased => "remove it, and import a backup of its data if it is still needed",
            Damage::NoParent | Damage::NoRecords => {
                "a metadata backup with its records may bring it back: see `drystone meta restore --help`; otherwise remove it"
            }
        };

        let what = format!("is damaged and cannot be read{also}: {damage}");
        let problem = Problem::of_image(view, ProblemKind::Unreadable, image.id, &what, advice.to_owned());
        Some(Problem { snapshots, ..problem })
    })
}

/// Clones that wait for another pool. That their own pool does not serve is said of the pool, and not of each image in it.
pub(super) fn unavailable_parents(view: &View) -> Vec<Problem> {
    let down = super::work::down_pgs(view);
    let troubled: BTreeSet<PoolId> = down.iter().map(|pg| pg.pool).collect();
    if troubled.is_empty() {
        return Vec::new();
    }

    // Thousands of clones may have one parent, whose placement groups are computed once.
    let mut awaited: BTreeMap<(ImageId, u64), Vec<PgId>> = BTreeMap::new();
    let mut problems = Vec::new();
    let clones = view.layers().all().filter(|record| record.parent.is_some());
    for clone in clones.filter_map(|record| view.image_records().get(&record.image)).filter(|it| !it.removing)
    {
        let ancestors = with_ancestors(view, clone.clone());
        let is_awaited = |pool| !clone.pools().contains(pool) && troubled.contains(&pool);
        for ancestor in ancestors.filter(|image| image.pools().iter().any(is_awaited)) {
            let pgs = awaited
                .entry((ancestor.id, ancestor.size_bytes))
                .or_insert_with(|| pgs_of_image(view, &ancestor).filter(|pg| down.contains(pg)).collect());
            let Some(&PgId { pool, .. }) = pgs.first() else { continue };

            let what = format!(
                "inherits from image {}, whose {} {} not serve: reads of what it inherits there wait",
                super::name_of(view, ancestor.id),
                listed(pgs, "placement group", "placement groups"),
                plural(pgs.len(), "does", "do")
            );
            let advice = format!(
                "`drystone explain pg` says what they wait for; afterwards `drystone image flatten {}` makes it independent",
                last_word(&clone.name)
            );
            let problem = Problem::of_image(view, ProblemKind::ParentUnavailable, clone.id, &what, advice);
            problems.push(problem.caused_by(ProblemKind::PgsNotServing, Scope::Pool(pool)));
            break;
        }
    }
    problems
}
