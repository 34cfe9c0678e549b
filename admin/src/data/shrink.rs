//! Erases what lies past the end of an image that was made smaller. The command does it, and the leader too if that takes more
//! than a moment. Both may work at once: primaries never carry out such a deletion inside the image (`engine::images`).

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::Step;
use crate::data::footprint::Scan;
use crate::data::transfer::{self, Pace, Pipeline};
use client::{IoError, Op, OpenMode};
use meta::txn::edit::Edit;
use placement::{Image, PG_STRIPE_OBJECTS, Pool, key, pg_of};
use std::collections::BTreeSet;
use std::ops::Range;
use wire::{ImageId, OBJECT_BYTES, ObjectId};

/// A range up to this size is erased object by object: that is cheaper than a pass over the primaries' indexes.
const BLIND_BYTES_MAX: u64 = 1 << 30;
/// Deletions of single objects in flight.
const DEPTH: usize = 256;
const OBJECT: u64 = OBJECT_BYTES as u64;

/// Finishes the shrink of an image, if there is one.
pub fn finish(cluster: &mut Cluster, id: ImageId, pace: Pace<'_>) -> Result<(), Error> {
    while let Some((image, revision)) = cluster.get::<Image>(&key::image(id))?
        && let Some(former) = image.shrinking_from
    {
        pace.stop.check()?;
        let open = cluster.open_exactly(&image, OpenMode::Removal)?;
        // The client's map may lag behind, or somebody else has resized the image again.
        let erased =
            (open.size_bytes == image.size_bytes).then(|| erase(cluster, &image, open, former, pace));
        cluster.close(open);
        match erased {
            Some(Ok(())) => cluster.edit::<()>(Edit::FinishShrink { image: id, revision })?,
            // An ancestor has gone because the image was flattened.
            None | Some(Err(Error::Scan(IoError::NotFound))) => cluster.wait_for_change()?,
            Some(Err(error)) => {
                // Somebody else may have finished it, and made the image larger again.
                let now = cluster.get::<Image>(&key::image(id))?;
                return now.and_then(|(image, _)| image.shrinking_from).map_or(Ok(()), |_| Err(error));
            }
        }
    }
    Ok(())
}

fn erase(
    cluster: &mut Cluster,
    image: &Image,
    open: OpenImage,
    former: u64,
    pace: Pace<'_>,
) -> Result<(), Error> {
    let (end, whole) = (image.size_bytes, image.size_bytes.div_ceil(OBJECT)..former.div_ceil(OBJECT));
    pace.bar.tell(Step::Length(former.saturating_sub(end)));
    if former.saturating_sub(end) > BLIND_BYTES_MAX {
        transfer::wipe(cluster, open, end, whole.start * OBJECT, pace)?;
        // A primary that has carried out one deletion takes no more writes past the end, so the scan misses none.
        let pg_count = cluster.value::<Pool>(&key::pool(image.pool))?.map_or(1, |pool| pool.pg_count);
        delete(cluster, open, one_in_each_pg(image, whole.clone(), pg_count), pace)?;
        let mut scan = Scan { cluster, via: open, patience: pace.patience, stop: pace.stop, rest_factor: 0 };
        if let Some(stored) = scan.readable(image, None)? {
            let shown = |index: &u64| pace.bar.tell(Step::Position(index * OBJECT - end));
            return delete(cluster, open, stored.range(whole).map(|(index, _)| *index).inspect(shown), pace);
        }
    }
    transfer::wipe(cluster, open, end, former, pace)
}

fn one_in_each_pg(image: &Image, objects: Range<u64>, pg_count: u32) -> impl Iterator<Item = u64> {
    let (pool, image, first, mut seen) = (image.pool, image.id, objects.start, BTreeSet::new());
    let stripes = (first - first % PG_STRIPE_OBJECTS..objects.end).step_by(PG_STRIPE_OBJECTS as usize);
    let is_new = move |index: &u64| seen.insert(pg_of(ObjectId { pool, image, index: *index }, pg_count));
    stripes.map(move |index| index.max(first)).filter(is_new).take(pg_count as usize)
}

fn delete(
    cluster: &mut Cluster,
    open: OpenImage,
    mut objects: impl Iterator<Item = u64>,
    pace: Pace<'_>,
) -> Result<(), Error> {
    let mut done = |_: u64, _: client::IoDone| Ok(None);
    Pipeline::new(cluster, open, "remove data of the image", Pace { depth: DEPTH, ..pace }).run(|pipeline| {
        objects.try_for_each(|first| {
            pipeline.submit(Op::DeleteObjects { first, count: 1 }, first * OBJECT, &mut done)
        })?;
        pipeline.drain(&mut done)
    })
}
