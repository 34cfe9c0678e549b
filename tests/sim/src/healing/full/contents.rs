//! What a pool of mixed contents holds, and how each kind of it is removed.
//!
//! The guest's image and an S3 store each have a snapshot. A scratch image takes the rest, up to the scene's level.

use super::store::{Store, StoredObject};
use crate::healing::guest::{Guest, GuestState, RequestKind};
use crate::healing::script::{REPORTS_NS, Script};
use crate::world::Over;
use engine_control::txn::change::change_settings;
use engine_control::txn::images;
use engine_control::txn::snapshots::{self, NewSnapshot};
use placement::layers::{SNAPSHOTS, Snapshot};
use placement::{FIRST_DATA_OBJECT, PgRecord, Settings};
use sim_env::clock::NodeClock;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;
use wire::layers::Level;
use wire::{BLOCK_BYTES, ImageId, OBJECT_BLOCKS, OBJECT_BYTES, SliceId};

/// The parts of the pool's capacity that the guest's image and the store take, without their snapshots.
const IMAGE_PERCENT: u64 = 36;
const STORE_PERCENT: u64 = 10;
/// After its snapshot the guest writes these blocks of each object again, and during the outage some more of every eighth.
const REWRITTEN_BLOCKS: usize = OBJECT_BLOCKS / 2;
const OUTAGE_BLOCKS: usize = REWRITTEN_BLOCKS + 1;
const OUTAGE_STRIDE: usize = 8;
/// One of this many of the store's objects is kept, to be read at the end.
const KEPT_STRIDE: usize = 8;
/// The scratch image is written in two steps, because records take space too. The first stays this far below the level.
const MARGINS_PERCENT: [u64; 2] = [4, 0];
/// Writes in flight and databases take a slice above `full`. The scene gets there by raising that threshold while it is filled.
const RAISED_FULL_PERCENT: u8 = 99;
const SCRATCH_HOST_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 9, 1);

/// A way to free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::healing) enum Removal {
    Snapshots,
    /// Most objects of the store.
    Objects,
    /// The scratch image.
    Image,
    /// The guest discards half of its objects.
    Trim,
}

impl Removal {
    pub(super) const ALL: [Self; 4] = [Self::Snapshots, Self::Objects, Self::Image, Self::Trim];

    pub(in crate::healing) fn name(self) -> &'static str {
        match self {
            Self::Snapshots => "snapshots",
            Self::Objects => "objects",
            Self::Image => "image",
            Self::Trim => "fstrim",
        }
    }
}

/// It is empty in a scene with one image.
#[derive(Default)]
pub(in crate::healing) struct Belongings {
    pub(in crate::healing) scratch: Rc<RefCell<GuestState>>,
    store: Option<Store>,
    objects: Vec<StoredObject>,
    /// The guest's image, the scratch image and the store.
    ids: Vec<ImageId>,
    done: Vec<Removal>,
    /// The objects of those images that have been discarded or deleted.
    deleted: BTreeSet<(ImageId, u64)>,
}

/// The blocks of a stack that its image reads, and those that lie beneath others. The lowest layer comes first.
fn visible_and_hidden(stack: &[Level]) -> (u32, u32) {
    let add = |(visible, hidden): (u32, u32), level: &Level| {
        (visible & !level.present | level.data, hidden | visible & level.present)
    };
    stack.iter().fold((0, 0), add)
}

impl Script {
    fn with_store<T>(
        &mut self,
        work: impl FnOnce(&mut Store, &mut Self) -> Result<T, Over>,
    ) -> Result<T, Over> {
        let mut store = self.belongings.store.take().ok_or(Over)?;
        let result = work(&mut store, self);
        self.belongings.store = Some(store);
        result
    }

    /// Gives the store's leader its turns, if there is a store.
    pub(in crate::healing) fn tend_store(&mut self) -> Result<(), Over> {
        if self.belongings.store.is_none() {
            return Ok(());
        }
        self.with_store(|store, script| {
            store.tend(script);
            Ok(())
        })
    }

    pub(in crate::healing) fn fill_mixed(&mut self) -> Result<(), Over> {
        let guest = self.guest.clone();
        self.write_up_to(IMAGE_PERCENT);
        self.await_guest(&guest)?;

        self.belongings.store = Some(Store::create(self)?);
        self.belongings.ids = self.images().iter().map(|image| image.id).collect();
        self.put_objects()?;
        self.take_snapshots()?;
        self.put_objects()?;

        self.rewrite(1, REWRITTEN_BLOCKS);
        self.await_guest(&guest)?;

        self.set_full_percent(RAISED_FULL_PERCENT)?;
        self.fill_scratch_image()?;
        self.set_full_percent(Settings::default().full_percent)?;
        guest.borrow_mut().expects_refusals = true;
        Ok(())
    }

    /// Puts half of the store's objects.
    fn put_objects(&mut self) -> Result<(), Over> {
        let count = self.capacity_objects * STORE_PERCENT / 100 / 2;
        let objects = self.with_store(|store, script| store.put(script, count))?;
        self.belongings.objects.extend(objects);
        Ok(())
    }

    fn take_snapshots(&mut self) -> Result<(), Over> {
        for image in [self.belongings.ids[0], self.belongings.ids[2]] {
            let new = [NewSnapshot { image, name: "monday".to_owned(), period_s: None }];
            self.world.change("snapshot", |keys| Ok(snapshots::create(keys, &new, 0)?.1))?;
        }
        self.world.pass(REPORTS_NS)
    }

    fn rewrite(&mut self, stride: usize, blocks: usize) {
        let guest = &mut *self.guest.borrow_mut();
        let objects = guest.written.iter().step_by(stride);
        guest.to_change.extend(objects.map(|object| (*object, RequestKind::Rewrite(blocks))));
    }

    fn set_full_percent(&mut self, percent: u8) -> Result<(), Over> {
        self.world.change("settings", |keys| {
            Ok(change_settings(keys, |settings| settings.full_percent = percent)?.1)
        })
    }

    fn fill_scratch_image(&mut self) -> Result<(), Over> {
        let scratch = self.belongings.scratch.clone();
        let cluster = &mut self.world.cluster;
        let host = cluster.universe.add_host(SCRATCH_HOST_IP, NodeClock::default());
        let core = cluster.new_client(0, &cluster.control_addrs(), client::Options::default());
        cluster.start_program(host, Box::new(Guest::new(core, 1, scratch.clone())));

        let mut unwritten = self.objects_by_pg(&self.images()[1]);
        for margin_percent in MARGINS_PERCENT {
            self.world.pass(REPORTS_NS)?;
            let pgs = self.pgs_that_fill_to(self.scene.fill_percent - margin_percent);
            scratch.borrow_mut().to_write.extend(pgs.into_iter().filter_map(|pg| unwritten[pg].pop()));
            self.await_guest(&scratch)?;
        }
        Ok(())
    }

    /// The PGs of further objects, with which every PG would have a slice at this level, and the others would be close to it.
    fn pgs_that_fill_to(&self, percent: u64) -> Vec<usize> {
        let (_, reports) = self.map();
        let scheme = self.pool().scheme();
        let records = self.records();
        let mut free_bytes: BTreeMap<SliceId, i64> = reports
            .slices()
            .map(|(slice, stat)| (slice, (stat.size_bytes * percent / 100) as i64 - stat.used_bytes as i64))
            .collect();

        let mut pgs = Vec::new();
        loop {
            let room_of = |record: &PgRecord| record.target.iter().map(|slice| free_bytes[slice]).min();
            let roomiest = records.iter().enumerate().max_by_key(|(_, record)| room_of(record));
            let Some((pg, record)) = roomiest.filter(|(_, record)| room_of(record) > Some(0)) else {
                return pgs;
            };

            for slice in &record.target {
                let blocks = scheme.blocks(record.positions.get(slice).copied());
                *free_bytes.entry(*slice).or_default() -= (blocks * BLOCK_BYTES as u64).cast_signed();
            }
            pgs.push(pg);
        }
    }

    /// What continues while a part is away: the guest needs new blocks, and a new object in each PG, and the store's service moves to another host.
    pub(super) fn work_through_outage(&mut self) -> Result<(), Over> {
        self.rewrite(OUTAGE_STRIDE, OUTAGE_BLOCKS);
        let new_objects = self.unwritten.drain(..self.pool().pg_count as usize);
        self.guest.borrow_mut().to_change.extend(new_objects.map(|object| (object, RequestKind::Rewrite(1))));

        self.with_store(|store, script| {
            store.restart(script);
            Ok(())
        })
    }

    pub(super) fn remove(&mut self, removal: Removal) -> Result<(), Over> {
        self.belongings.done.push(removal);
        let [image, scratch, store] = self.belongings.ids[..] else { return Err(Over) };

        match removal {
            Removal::Snapshots => {
                let all = self.keys().all::<Snapshot>(SNAPSHOTS).unwrap_or_default();
                for Snapshot { image, lineage, .. } in all {
                    self.world
                        .change("snapshot's removal", |keys| snapshots::remove(keys, image, lineage.layer))?;
                }
            }
            Removal::Objects => {
                let objects = &mut self.belongings.objects;
                let kept: Vec<StoredObject> = objects.iter().copied().step_by(KEPT_STRIDE).collect();
                let mut doomed = std::mem::replace(objects, kept.clone());
                doomed.retain(|object| kept.iter().all(|kept| kept.number != object.number));

                self.with_store(|store, script| store.delete(script, &doomed))?;
                let indices = doomed.iter().map(|object| object.address / OBJECT_BYTES as u64);
                self.belongings.deleted.extend(indices.map(|index| (store, index)));
            }
            Removal::Image => self.world.change("image's removal", |keys| images::remove(keys, scratch))?,
            Removal::Trim => {
                let guest = &mut *self.guest.borrow_mut();
                let trimmed = guest.written.split_off(guest.written.len() / 2);
                guest.to_change.extend(trimmed.iter().map(|object| (*object, RequestKind::Discard)));
                self.belongings.deleted.extend(trimmed.into_iter().map(|object| (image, object)));
            }
        }
        Ok(())
    }

    /// An object whose primary still has blocks that the removals so far were to free.
    pub(super) fn unfreed_object(&self) -> Option<String> {
        let Belongings { ids, done, deleted, .. } = &self.belongings;
        let is_unfreed = |(image, index): (ImageId, u64), stack: &[Level]| {
            let (visible, hidden) = visible_and_hidden(stack);
            let is_database = image == ids[2] && index < FIRST_DATA_OBJECT;
            let is_removed = image == ids[1] && done.contains(&Removal::Image);

            is_removed
                || (visible != 0 && deleted.contains(&(image, index)))
                || (hidden != 0 && !is_database && done.contains(&Removal::Snapshots))
        };

        let unfreed = self.world.stacks().into_iter().find(|(object, stack)| is_unfreed(*object, stack));
        unfreed.map(|((image, index), stack)| format!("object {index} of image {image} has {stack:?}"))
    }

    /// The store takes new objects, and has all that were kept.
    pub(super) fn verify_store(&mut self) -> Result<(), Over> {
        let new = self.with_store(|store, script| store.put(script, 1))?;
        let kept = self.belongings.objects.iter().copied().step_by(KEPT_STRIDE);
        let sample: Vec<StoredObject> = kept.chain(new).collect();
        self.with_store(|store, script| {
            sample.into_iter().try_for_each(|object| store.verify(script, object))
        })
    }
}
