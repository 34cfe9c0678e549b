//! Which objects of a slice a pass for orphans (`orphans`) looks at.
//!
//! Where the store has all its objects in groups, those are the objects of PGs that have left, of PGs with empty objects, and of removed
//! images. The rest is known to stay, so a pass costs a look at each PG and each image, whatever they hold. Only a slice with objects
//! outside its groups is walked slot by slot: one that has no PG of their pool. While a slice is being counted, the pass waits, since
//! clients wait for that count.

use super::DataCore;
use super::orphans::Membership;
use crate::config::SCAN_SLOTS_PER_STEP;
use crate::planted::Bug;
use engine_store::{ListCursor, ListEntry, SliceStore};
use wire::{ImageId, ObjectId, PgId, SliceId};

/// Objects of a group that are listed at once. Few of them can be erased before the pass has to wait.
const OBJECTS_PER_STEP: usize = 64;
/// Images that are examined at once.
const IMAGES_PER_STEP: usize = 1024;

/// How far a pass is on its slice.
#[derive(Default)]
pub(super) enum SweepListing {
    #[default]
    Unplanned,
    Slots(ListCursor),
    Groups {
        /// What is still to be listed, the last one first.
        ranges: Vec<SweepRange>,
        /// For each pool that is not done, the first object of the next image to examine.
        images: Vec<ObjectId>,
    },
    Done,
}

/// Objects of a PG, from a key on.
#[derive(Clone, Copy)]
pub(super) struct SweepRange {
    pg: PgId,
    from: ObjectId,
    extent: Extent,
}

#[derive(Clone, Copy)]
enum Extent {
    Group,
    Image,
}

/// Where a listing continues after all of a page has been dealt with.
#[derive(Clone, Copy)]
pub(super) enum NextPage {
    Slots(Option<ListCursor>),
    Range(Option<ObjectId>),
    /// The step has listed nothing.
    Unchanged,
}

impl SweepListing {
    /// Continues after a page, or at the object of it that has to wait.
    pub(super) fn advance(&mut self, next: NextPage, waiting: Option<ObjectId>) {
        match (next, &mut *self) {
            // Slots are listed again, without what has been erased by then.
            (NextPage::Slots(next), _) if waiting.is_none() => *self = next.map_or(Self::Done, Self::Slots),
            (NextPage::Range(next), Self::Groups { ranges, .. }) => {
                let rest = ranges.pop().zip(waiting.or(next));
                ranges.extend(rest.map(|(range, from)| SweepRange { from, ..range }));
            }
            _ => {}
        }
    }

    /// Drops a plan that was made for groups which are gone.
    pub(super) fn forget_groups(&mut self) {
        if matches!(self, Self::Groups { .. }) {
            *self = Self::Unplanned;
        }
    }
}

impl DataCore {
    /// Takes a bounded step on the slice `at`, and appends the objects that may be orphans.
    pub(super) fn list_for_sweep(
        &mut self,
        at: usize,
        listing: &mut SweepListing,
        found: &mut Vec<ListEntry>,
    ) -> NextPage {
        let slice = self.shared.slices.get(at).filter(|slice| slice.is_open());
        let Some((slice, store)) = slice.and_then(|slice| Some((slice.id, slice.store.as_deref()?))) else {
            *listing = SweepListing::Done;
            return NextPage::Unchanged;
        };

        match listing {
            SweepListing::Unplanned | SweepListing::Slots(_) if self.tracking.contains(&at) => {}
            SweepListing::Unplanned => *listing = self.plan_sweep(at, slice, store),
            SweepListing::Slots(cursor) => {
                return NextPage::Slots(store.list(*cursor, SCAN_SLOTS_PER_STEP as u32, |_| true, found));
            }
            SweepListing::Groups { ranges, images } => {
                if let Some(&SweepRange { pg, from, extent }) = ranges.last() {
                    if store.group(pg.pool, pg.index).is_none() {
                        listing.forget_groups();
                        return NextPage::Unchanged;
                    }
                    return NextPage::Range(match extent {
                        Extent::Group => store.list_group(pg.pool, pg.index, from, OBJECTS_PER_STEP, found),
                        Extent::Image => store.list_image(pg.index, from, OBJECTS_PER_STEP, found),
                    });
                }

                match images.pop() {
                    Some(from) => images.extend(self.examine_images(at, from, ranges)),
                    None => *listing = SweepListing::Done,
                }
            }
            SweepListing::Done => {}
        }
        NextPage::Unchanged
    }

    fn plan_sweep(&self, at: usize, slice: SliceId, store: &SliceStore) -> SweepListing {
        if !store.is_all_in_groups() {
            return SweepListing::Slots(ListCursor::default());
        }

        let mut ranges = Vec::new();
        let mut images = Vec::new();
        for pool in store.tracked_pools() {
            let from = ObjectId { pool, ..ObjectId::default() };
            images.push(from);

            for (index, _) in store.groups_with_objects(pool) {
                let pg = PgId { pool, index };
                let mut judged = pg;
                if self.shared.bug(Bug::OrphansByOldCount)
                    && let Some(former) = self.splits.former_count(pool)
                {
                    judged.index %= former;
                }

                if self.membership(judged, slice) != Membership::Member || self.leads_empty_objects(at, pg) {
                    ranges.push(SweepRange { pg, from, extent: Extent::Group });
                }
            }
        }
        SweepListing::Groups { ranges, images }
    }

    /// Examines some images of a pool, up to the first removed one, whose objects it adds to `ranges`. Returns where to continue.
    fn examine_images(
        &mut self,
        at: usize,
        from: ObjectId,
        ranges: &mut Vec<SweepRange>,
    ) -> Option<ObjectId> {
        let pool = from.pool;
        let mut next = from;
        for _ in 0..IMAGES_PER_STEP {
            let store = self.shared.store_ref(at)?;
            let image = store.next_image(pool, next.image)?;
            let first = ObjectId { image, ..from };
            next.image = ImageId(image.0 + 1);

            if self.shared.is_of_removed_image(first) {
                for (index, _) in store.groups_with_objects(pool).filter(|(_, group)| group.has_image(image))
                {
                    ranges.push(SweepRange { pg: PgId { pool, index }, from: first, extent: Extent::Image });
                }
                break;
            }

            if store.next_stack(first).is_some() {
                self.expect_layers(image);
            }
            self.record_if_forgotten(image);
        }
        Some(next)
    }
}
