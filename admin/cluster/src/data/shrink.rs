//! Erases what lies past the end of an image that was made smaller. The command does it, and the leader too if that takes more
//! than a moment. Both may work at once: primaries never carry out such a deletion inside the image (`engine::images`).

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::ProgressEvent;
use crate::data::footprint::FootprintScan;
use crate::data::transfer::{self, Pipeline, TransferOptions};
use client::{IoError, Op, OpenMode};
use meta::txn::edit::Edit;
use placement::{Image, PG_STRIPE_OBJECTS, Pool, key, pg_of};
use std::collections::BTreeSet;
use std::ops::Range;
use wire::{ImageId, OBJECT_BYTES, ObjectId};

/// A range up to this size is erased object by object: that is cheaper than a pass over the primaries' indexes.
const UNSCANNED_BYTES_MAX: u64 = 1 << 30;
/// Deletions of single objects in flight.
const DEPTH: usize = 256;
const OBJECT: u64 = OBJECT_BYTES as u64;

/// Finishes the shrink of an image, if there is one.
pub fn finish(cluster: &mut Cluster, id: ImageId, pace: TransferOptions<'_>) -> Result<(), Error> {
    while let Some((image, revision)) = cluster.get::<Image>(&key::image(id))?
        && let Some(former_end) = image.shrinking_from
    {
        pace.stop.check()?;

        let open = cluster.open_exactly(&image, OpenMode::Removal)?;
        if open.size_bytes != image.size_bytes {
            // The client's map lags behind, or somebody else has resized the image again.
            cluster.close(open);
            cluster.wait_for_change()?;
            continue;
        }

        let erased = erase(cluster, &image, open, former_end, pace);
        cluster.close(open);

        match erased {
            Ok(()) => cluster.edit::<()>(Edit::FinishShrink { image: id, revision })?,
            // An ancestor has gone because the image was flattened.
            Err(Error::Scan(IoError::NotFound)) => cluster.wait_for_change()?,
            Err(error) => {
                // Somebody else may have finished the shrink, and made the image larger again.
                let current = cluster.value::<Image>(&key::image(id))?;
                let is_shrinking = current.is_some_and(|image| image.shrinking_from.is_some());
                return if is_shrinking { Err(error) } else { Ok(()) };
            }
        }
    }
    Ok(())
}

fn erase(
    cluster: &mut Cluster,
    image: &Image,
    open: OpenImage,
    former_end: u64,
    pace: TransferOptions<'_>,
) -> Result<(), Error> {
    let end = image.size_bytes;
    let tail_bytes = former_end.saturating_sub(end);
    pace.bar.report(ProgressEvent::Length(tail_bytes));
    if tail_bytes <= UNSCANNED_BYTES_MAX {
        return transfer::wipe(cluster, open, end, former_end, pace);
    }

    let whole_objects = end.div_ceil(OBJECT)..former_end.div_ceil(OBJECT);
    transfer::wipe(cluster, open, end, whole_objects.start * OBJECT, pace)?;

    // A primary that has carried out one deletion takes no more writes past the end, so the scan misses none.
    let pg_count = cluster.value::<Pool>(&key::pool(image.pool))?.map_or(1, |pool| pool.pg_count);
    delete(cluster, open, one_in_each_pg(image, whole_objects.clone(), pg_count), pace)?;

    let is_overdue = |waited| pace.timeout.is_some_and(|timeout| waited >= timeout);
    let report_progress = |index: &u64| pace.bar.report(ProgressEvent::Position(index * OBJECT - end));

    let mut next = Some(whole_objects.start * OBJECT);
    while let Some(from) = next.filter(|from| *from < former_end) {
        let mut scan =
            FootprintScan { cluster, via: open, is_overdue: &is_overdue, stop: pace.stop, rest_factor: 0 };
        let window = scan.readable(image, None, from)?;

        let objects = window.objects().map(|(index, _)| index).filter(|index| whole_objects.contains(index));
        delete(cluster, open, objects.inspect(report_progress), pace)?;
        next = window.next;
    }
    Ok(())
}

/// Picks one of `objects` from each placement group that has any.
fn one_in_each_pg(image: &Image, objects: Range<u64>, pg_count: u32) -> impl Iterator<Item = u64> {
    let first_stripe = objects.start - objects.start % PG_STRIPE_OBJECTS;
    let stripes = (first_stripe..objects.end).step_by(PG_STRIPE_OBJECTS as usize);
    let candidates = stripes.map(move |index| index.max(objects.start));

    let mut seen_pgs = BTreeSet::new();
    let is_in_new_pg = move |index: &u64| {
        let object = ObjectId { pool: image.pool, image: image.id, index: *index };
        seen_pgs.insert(pg_of(object, pg_count))
    };
    candidates.filter(is_in_new_pg).take(pg_count as usize)
}

fn delete(
    cluster: &mut Cluster,
    open: OpenImage,
    objects: impl Iterator<Item = u64>,
    pace: TransferOptions<'_>,
) -> Result<(), Error> {
    Pipeline::new(cluster, open, "remove data of the image", TransferOptions { depth: DEPTH, ..pace }).run(
        |pipeline| {
            for index in objects {
                pipeline.submit(Op::DeleteObjects { first: index, count: 1 }, index * OBJECT)?;
            }
            pipeline.drain()
        },
    )
}
