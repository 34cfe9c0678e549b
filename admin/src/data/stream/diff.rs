//! What an incremental stream would hold, for people who only want to know where it lies.

use super::changes::{Changes, Extent, Subject};
use super::send::base_of;
use crate::Error;
use crate::cluster::{Cluster, layers};
use client::OpenMode;
use support_os::Stop;

/// What has changed from `IMAGE@SNAPSHOT` to `[IMAGE@]SNAPSHOT`, or else to the image as it is now.
pub fn between(cluster: &mut Cluster, since: &str, until: Option<&str>) -> Result<Vec<Extent>, Error> {
    let of = layers::split(since)?.0;
    let until = &match until.unwrap_or(of) {
        name if name == of => name.to_owned(),
        name if name.starts_with('@') || !name.contains(['@', '/']) => {
            format!("{of}@{}", name.trim_start_matches('@'))
        }
        spec => spec.to_owned(),
    };
    let (image, snapshot) = cluster.resolve(until)?;
    let base = base_of(cluster, &image, since)?.lineage.layer;
    // Open, so that it stays during the scan.
    cluster.open(since, OpenMode::ReadOnly)?;
    let (open, stop) = (cluster.open(until, OpenMode::ReadOnly)?, Stop::never());
    let subject = Subject { image: &image, snapshot: snapshot.map(|snapshot| snapshot.lineage.layer), open };

    let mut extents: Vec<Extent> = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let changes = Changes::with_inherited(cluster, subject, Some(base), from, &stop)?;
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
