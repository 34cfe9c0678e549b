//! Lists the extents that an incremental stream would hold, without reading them.

use super::send::base_of;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, layers};
use admin_cluster::data::changes::{ChangedBlocks, Extent, ImageView};
use client::OpenMode;
use support_os::Stop;

/// Expands the end of a comparison to `IMAGE` or `IMAGE@SNAPSHOT`.
fn expand_spec(image: &str, until: Option<&str>) -> String {
    let name = until.unwrap_or(image);
    let is_bare_snapshot = name.starts_with('@') || !name.contains(['@', '/']);
    if name != image && is_bare_snapshot {
        format!("{image}@{}", name.trim_start_matches('@'))
    } else {
        name.to_owned()
    }
}

/// Lists the changes from `IMAGE@SNAPSHOT` to `[IMAGE@]SNAPSHOT`, or else to the image as it is now.
pub fn between(cluster: &mut Cluster, since: &str, until: Option<&str>) -> Result<Vec<Extent>, Error> {
    let (image_name, _) = layers::split(since)?;
    let until = &expand_spec(image_name, until);
    let (image, snapshot) = cluster.resolve(until)?;
    let base = base_of(cluster, &image, since)?.lineage.layer;

    // Holding the base open keeps it from being removed during the scan.
    cluster.open(since, OpenMode::ReadOnly)?;
    let open = cluster.open(until, OpenMode::ReadOnly)?;
    let stop = Stop::never();
    let view = ImageView { image: &image, snapshot: snapshot.map(|snapshot| snapshot.lineage.layer), open };

    let mut extents: Vec<Extent> = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let changes = ChangedBlocks::with_inherited(cluster, view, Some(base), from, &stop)?;
        for extent in changes.extents(0..cluster.disk_bytes(open), meta::txn::IMAGE_BYTES_MAX) {
            match extents.last_mut() {
                Some(last) if last.offset + last.length == extent.offset && last.data == extent.data => {
                    last.length += extent.length
                }
                _ => extents.push(extent),
            }
        }
        next = changes.next;
    }
    Ok(extents)
}
