//! Finds the lost blocks of a snapshot by reading it. The cluster's records only say where to look.

use super::changes::{ChangedBlocks, ImageView};
use crate::Error;
use crate::cluster::Cluster;
use crate::data::transfer::{CHUNK_BYTES, LostRange, OnLost, Pipeline, TransferOptions};
use client::OpenMode;
use meta::txn::edit::Edit;
use placement::Image;
use placement::layers::Snapshot;
use std::collections::BTreeSet;
use wire::{Layer, OBJECT_BYTES};

/// Blocks of a snapshot that are to be read.
pub enum VerifyScope {
    /// The blocks of the objects with these indexes.
    Objects(BTreeSet<u64>),
    /// The blocks that the snapshot does not share with another one, or all its blocks if none is given.
    Since(Option<Layer>),
}

impl VerifyScope {
    /// The blocks of `kept` that must be readable before the snapshots in `going` are pruned. A lost block that they share with
    /// `kept` is no reason to keep them.
    pub fn not_shared(kept: &Snapshot, going: &[Snapshot]) -> Vec<Self> {
        let layers = going.iter().map(|snapshot| snapshot.lineage.layer);
        let (ancestors, others): (Vec<Layer>, Vec<Layer>) =
            layers.partition(|layer| kept.lineage.has(*layer));

        // What differs from any ancestor also differs from the oldest.
        let oldest_ancestor = ancestors.into_iter().min();
        oldest_ancestor.into_iter().chain(others).map(|layer| Self::Since(Some(layer))).collect()
    }
}

/// The objects of an image that are known to have lost blocks, or `None` if any object may have.
pub fn damaged_objects(cluster: &mut Cluster, image: &Image) -> Result<Option<BTreeSet<u64>>, Error> {
    cluster.dry_run(Edit::FindDamage { image: image.id })
}

/// The lost ranges within these scopes, in order. `progress` is called after each read.
pub fn lost_ranges(
    cluster: &mut Cluster,
    image: &Image,
    snapshot: &Snapshot,
    scopes: &[VerifyScope],
    pace: TransferOptions<'_>,
    progress: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<Vec<LostRange>, Error> {
    let open = cluster.open(&format!("{}@{}", image.name, snapshot.name), OpenMode::Maintenance)?;
    let view = ImageView { image, snapshot: Some(snapshot.lineage.layer), open };
    let lost = read_scopes(cluster, view, scopes, pace, progress);
    cluster.close(open);

    Ok(coalesce(lost?))
}

/// Sorts ranges, and merges those that touch or overlap, as the ranges of different scopes may.
pub(crate) fn coalesce(mut ranges: Vec<LostRange>) -> Vec<LostRange> {
    ranges.sort_by_key(|range| range.offset);
    ranges.dedup_by(|next, kept| {
        let touches = next.offset <= kept.offset + kept.length;
        if touches {
            kept.length = kept.length.max(next.offset + next.length - kept.offset);
        }
        touches
    });
    ranges
}

pub(crate) fn read_scopes(
    cluster: &mut Cluster,
    view: ImageView<'_>,
    scopes: &[VerifyScope],
    pace: TransferOptions<'_>,
    progress: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<Vec<LostRange>, Error> {
    let object_range = |index: &u64| index * OBJECT_BYTES as u64..(index + 1) * OBJECT_BYTES as u64;
    let mut on_lost = OnLost::Skip(Vec::new());

    for scope in scopes {
        let mut next = Some(0);
        while let Some(from) = next {
            let window = match scope {
                VerifyScope::Objects(indexes) => ChangedBlocks::of_ranges(indexes.iter().map(object_range)),
                VerifyScope::Since(since) => {
                    ChangedBlocks::with_inherited(cluster, view, *since, from, pace.stop)?
                }
            };

            let stored = window.extents(0..view.open.size_bytes, CHUNK_BYTES).filter(|extent| extent.data);
            let ranges = stored.map(|extent| extent.offset..extent.offset + extent.length);
            Pipeline::new(cluster, view.open, "verify the snapshot", pace)
                .run(|pipeline| pipeline.read_in_order(ranges, &mut on_lost, |_, _| progress()))?;
            next = window.next;
        }
    }
    Ok(on_lost.into_ranges())
}
