//! Finds the lost blocks of a snapshot by reading it. The cluster's records only say where to look.

use super::changes::{Changes, Subject};
use crate::Error;
use crate::cluster::Cluster;
use crate::data::transfer::{CHUNK_BYTES, LostRange, OnLost, Pace, Pipeline};
use client::OpenMode;
use meta::txn::AdminError;
use meta::txn::edit::Edit;
use placement::Image;
use placement::layers::Snapshot;
use std::collections::BTreeSet;
use wire::{Layer, OBJECT_BYTES};

/// Blocks of a snapshot that are to be read.
pub(super) enum Scope {
    /// Those of the objects with these indexes.
    Objects(BTreeSet<u64>),
    /// Those that it does not share with another snapshot; without one, all.
    Since(Option<Layer>),
}

impl Scope {
    /// What has to be read before these snapshots give way to one that is kept. A lost block that both have is no reason to keep
    /// the other.
    pub fn not_shared(kept: &Snapshot, going: &[Snapshot]) -> Vec<Self> {
        let layers = going.iter().map(|snapshot| snapshot.lineage.layer);
        let (ancestors, others): (Vec<Layer>, Vec<Layer>) =
            layers.partition(|layer| kept.lineage.has(*layer));
        // What differs from any ancestor differs from the oldest.
        ancestors.into_iter().min().into_iter().chain(others).map(|layer| Self::Since(Some(layer))).collect()
    }
}

/// The objects of an image that are known to have lost blocks. `None`: any may have.
pub(super) fn damaged_objects(cluster: &mut Cluster, image: &Image) -> Result<Option<BTreeSet<u64>>, Error> {
    match cluster.foresee(Edit::FindDamage { image: image.id }) {
        // An older node does not know the question of a restricted key.
        Err(Error::Plan(AdminError::Unreadable(_))) => Ok(None),
        found => found,
    }
}

/// The lost ranges within these scopes, in order. `progress` is called after each read.
pub(super) fn lost_ranges(
    cluster: &mut Cluster,
    image: &Image,
    snapshot: &Snapshot,
    scopes: &[Scope],
    pace: Pace<'_>,
    progress: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<Vec<LostRange>, Error> {
    let open = cluster.open(&format!("{}@{}", image.name, snapshot.name), OpenMode::Maintenance)?;
    let subject = Subject { image, snapshot: Some(snapshot.lineage.layer), open };
    let mut on_lost = OnLost::Skip(Vec::new());
    let read =
        scopes.iter().try_for_each(|scope| read(cluster, subject, scope, &mut on_lost, pace, progress));
    cluster.close(open);
    read?;

    // Scopes may overlap.
    let mut lost = on_lost.into_ranges();
    lost.sort_by_key(|range| range.offset);
    lost.dedup_by(|next, kept| {
        let touches = next.offset <= kept.offset + kept.length;
        if touches {
            kept.length = kept.length.max(next.offset + next.length - kept.offset);
        }
        touches
    });
    Ok(lost)
}

fn read(
    cluster: &mut Cluster,
    subject: Subject<'_>,
    scope: &Scope,
    on_lost: &mut OnLost,
    pace: Pace<'_>,
    progress: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<(), Error> {
    let bytes_of = |index: &u64| index * OBJECT_BYTES as u64..(index + 1) * OBJECT_BYTES as u64;
    let mut next = Some(0);
    while let Some(from) = next {
        let window = match scope {
            Scope::Objects(indexes) => Changes::of_ranges(indexes.iter().map(bytes_of)),
            Scope::Since(since) => Changes::with_inherited(cluster, subject, *since, from, pace.stop)?,
        };

        let stored = window.extents(0..subject.open.size_bytes, CHUNK_BYTES).filter(|extent| extent.data);
        let ranges = stored.map(|extent| (extent.offset, extent.length));
        Pipeline::new(cluster, subject.open, "verify the snapshot", pace)
            .run(|pipeline| pipeline.read_in_order(ranges, on_lost, |_, _| progress()))?;
        next = window.next;
    }
    Ok(())
}
