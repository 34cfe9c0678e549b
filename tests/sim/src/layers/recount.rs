//! Counts the blocks on the disks by the views that read them, and holds that against what those views contain.

use super::judge::Writes;
use super::model::{Model, Volume};
use super::{BLOCK, Mix, OBJECT};
use crate::check::history::{BlockAddress, History, Value};
use crate::world::World;
use client::Space;
use placement::pg_of;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::{Level, blocks};
use wire::{ImageId, Layer};

/// By image and index, the lowest layer first.
pub(crate) type Stacks = BTreeMap<(ImageId, u64), Vec<Level>>;
type Views = Vec<Option<Layer>>;

impl World {
    /// What the primaries have on their disks.
    pub(crate) fn stacks(&self) -> Stacks {
        let board = self.cluster.board.borrow();
        let (pgs, pools, mut stacks) = (board.pgs(), board.pools(), Stacks::new());
        for (disk, entry) in self.cluster.slices() {
            let led: Vec<_> =
                pgs.iter().filter(|(_, pg)| pg.primary == Some(entry.slice)).map(|pg| pg.0).collect();
            if led.is_empty() {
                continue;
            }
            for (object, copy) in self.cluster.contents(disk, &entry, false).objects {
                if pools
                    .iter()
                    .any(|pool| pool.id == object.pool && led.contains(&pg_of(object, pool.pg_count)))
                {
                    let level = Level { layer: object.layer(), present: copy.written, data: copy.data };
                    stacks.entry((object.image.base(), object.index)).or_default().push(level);
                }
            }
        }
        sim_env::trace::set_log_time(self.cluster.universe.now);
        stacks
    }
}

/// The space of every image that is needed, or what is wrong on the disks.
pub(super) fn spaces(
    mix: &Mix,
    model: &Model,
    history: &History,
    stacks: &Stacks,
) -> Result<BTreeMap<ImageId, Space>, String> {
    let needed = model.needed();
    let writes = Writes::of(history);
    let mut spaces = BTreeMap::new();
    for (&id, volume) in &model.images {
        let views: Views = needed.iter().filter(|(image, _)| *image == id).map(|(_, view)| *view).collect();
        // For each block, the readers of each of its stored versions.
        let mut stored: BTreeMap<u64, BTreeSet<Views>> = BTreeMap::new();
        for ((_, index), stack) in stacks.range((id, 0)..=(id, u64::MAX)) {
            let told = |why| {
                format!(
                    "{why} in object {index} of image {id}: {stack:?} for {views:?}, forks {:?}",
                    volume.forks
                )
            };
            for (block, readers) in readers(volume, &views, stack).map_err(told)? {
                stored.entry(index * OBJECT + block).or_default().insert(readers);
            }
        }
        let mut space = Space::default();
        for readers in stored.values().flatten() {
            *match readers[..] {
                [None] => &mut space.head_bytes,
                [Some(layer)] => space.snapshot_bytes.entry(layer).or_default(),
                _ => &mut space.shared_bytes,
            } += BLOCK;
        }
        for block in mix.blocks() {
            let found = stored.remove(&block).unwrap_or_default();
            // Sectors can bring the same contents about twice.
            let expected = versions(model, &writes, id, &views, block).filter(|_| !mix.has_sectors(block));
            if let Some(expected) = expected.filter(|expected| *expected != found) {
                return Err(format!(
                    "block {block} of image {id} is stored for {found:?}, in the model for {expected:?}"
                ));
            }
        }
        if let Some(block) = stored.keys().next() {
            return Err(format!("block {block} of image {id} takes space, and nobody wrote it"));
        }
        spaces.extend((!views.is_empty()).then_some((id, space)));
    }
    Ok(spaces)
}

/// Each block of data in a stack with the views that read it, or what compaction has left undone.
fn readers(volume: &Volume, views: &Views, stack: &[Level]) -> Result<Vec<(u64, Views)>, &'static str> {
    let mut found = Vec::new();
    let mut audiences = BTreeSet::new();
    for (at, level) in stack.iter().enumerate() {
        let audience: Views = views.iter().copied().filter(|view| volume.sees(*view, level.layer)).collect();
        if audience.is_empty() {
            return Err("a layer of no view");
        }
        let hides = |block: usize| {
            let mut below = stack[..at].iter().rev().filter(|below| volume.sees(audience[0], below.layer));
            let next = below.find(|below| below.present >> block & 1 == 1);
            next.map_or(volume.parent.is_some(), |below| below.data >> block & 1 == 1)
        };
        if level.data == 0 && !blocks(level.present).any(hides) {
            return Err("an object that has no data and hides none");
        }
        for block in blocks(level.present) {
            let above = stack[at + 1..].iter().filter(|above| above.present >> block & 1 == 1);
            let mut readers = audience.clone();
            readers.retain(|view| !above.clone().any(|above| volume.sees(*view, above.layer)));
            if readers.is_empty() {
                return Err("garbage");
            }
            found.extend((level.data >> block & 1 == 1).then_some((block as u64, readers)));
        }
        // A clone keeps its base layer apart, for flattening.
        if (level.layer != Layer::BASE || volume.parent.is_none()) && !audiences.insert(audience) {
            return Err("unmerged layers");
        }
    }
    Ok(found)
}

/// The readers of each version of a block that an image has to store, by contents alone. `None` where those do not tell.
fn versions(
    model: &Model,
    writes: &Writes<'_>,
    id: ImageId,
    views: &Views,
    block: u64,
) -> Option<BTreeSet<Views>> {
    let (volume, cell) = (&model.images[&id], BlockAddress { image: 0, block });
    let mut readers: BTreeMap<Value, Views> = BTreeMap::new();
    for view in views.iter().filter(|view| cell.offset() < model.bytes(id, **view)) {
        let value = *view.map_or(&volume.cells, |layer| &model.snaps[&(id, layer)].cells).get(&cell)?;
        let inherited = value != 0 && volume.parent.is_some() && writes.image(value) != Some(id);
        // The second: it was removed while it was being flattened.
        if writes.may_repeat(value) || inherited && volume.flattened.is_some() {
            return None;
        }
        if value != 0 && !inherited {
            readers.entry(value).or_default().push(*view);
        }
    }
    Some(readers.into_values().collect())
}
