//! Tells a leader's housekeeping in a file system or a store from the changes of its clients.

use crate::leader::{client_config, gateway_error};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::data::changes::{ChangedBlocks, ImageView};
use admin_cluster::files::display_name;
use client::OpenMode;
use placement::Image;
use placement::files::{DATA_AT, Kind, VOLUME_BYTES};
use placement::layers::Snapshot;
use ring::digest::{Context, SHA256};
use s3_gateway::VolumeReader;
use std::ops::Range;
use support_os::Stop;

/// The most discarded ranges that are looked at. With more, two snapshots count as different.
const DISCARDS_MAX: usize = 1 << 16;

/// Whether `snapshot` of a volume has the same names, attributes and data as its earlier snapshot `base`. In doubt it has not.
///
/// Unless data was written in between, this reads both databases.
pub fn has_same_contents(
    cluster: &mut Cluster,
    image: &Image,
    snapshot: &Snapshot,
    base: &Snapshot,
    stop: &Stop,
    is_cancelled: impl Fn() -> bool + 'static,
) -> Result<bool, Error> {
    let Some(kind) = Kind::of(&image.name) else { return Ok(false) };
    let spec = |snapshot: &Snapshot| format!("{}@{}", image.name, snapshot.name);

    let open = cluster.open(&spec(snapshot), OpenMode::Maintenance)?;
    let view = ImageView { image, snapshot: Some(snapshot.lineage.layer), open };
    let discards = discards_since(cluster, view, base, stop);
    cluster.close(open);
    let Some(discards) = discards? else { return Ok(false) };

    let queries = match kind {
        Kind::FileSystem => files_gateway::FILE_SYSTEM,
        Kind::Store => s3_gateway::STORE,
    };
    let failed =
        |error| gateway_error(&format!("compare two snapshots of {}", display_name(&image.name)), error);
    let reader = VolumeReader::start(&client_config(cluster, kind)?, is_cancelled).map_err(failed)?;

    // Zeroes that a client has written over its data look like discarded garbage, except that the addresses have an owner.
    let mut digests = [Context::new(&SHA256), Context::new(&SHA256)];
    for ((snapshot, changed), digest) in
        [(snapshot, &discards[..]), (base, &[])].into_iter().zip(&mut digests)
    {
        let serialize = |device| queries.serialize(device, changed, &mut |bytes| digest.update(bytes));
        if !reader.read(&spec(snapshot), serialize).map_err(failed)? {
            return Ok(false);
        }
    }

    let [of_snapshot, of_base] = digests.map(Context::finish);
    Ok(of_snapshot.as_ref() == of_base.as_ref())
}

/// The addresses of data that read as zeroes since `base`, in order. `None` if any data was written, or if there are too many.
fn discards_since(
    cluster: &mut Cluster,
    view: ImageView<'_>,
    base: &Snapshot,
    stop: &Stop,
) -> Result<Option<Vec<Range<u64>>>, Error> {
    let mut discards = Vec::new();
    let mut next = Some(DATA_AT);
    while let Some(from) = next {
        let changes = ChangedBlocks::find(cluster, view, Some(base.lineage.layer), from, stop)?;
        for extent in changes.extents(from..changes.next.unwrap_or(VOLUME_BYTES), VOLUME_BYTES) {
            if extent.data || discards.len() == DISCARDS_MAX {
                return Ok(None);
            }
            discards.push(extent.offset..extent.offset + extent.length);
        }
        next = changes.next;
    }
    Ok(Some(discards))
}
