//! A snapshot becomes a stream. The survey says where to read; what is data and what is zeroes comes from the bytes.

use super::changes::{Changes, Subject};
use super::format::{Header, Point, RECORD_BYTES_MAX, Writer};
use super::identity;
use crate::cluster::Cluster;
use crate::cmd::disk_add::cluster_id;
use crate::error::CliError;
use crate::transfer::{Moved, Pace, Pipeline, Sink, data_runs, write_failed};
use client::OpenMode;
use placement::layers::Snapshot;
use std::io::{BufWriter, Write};
use wire::BLOCK_BYTES;

/// What is to be sent.
#[derive(Clone, Copy)]
pub struct Order<'a> {
    /// `image@snapshot`.
    pub spec: &'a str,
    /// The snapshot that the receiver has, with or without its image's name.
    pub since: Option<&'a str>,
    /// The byte of the image to begin at.
    pub from: u64,
}

/// The snapshot of this image that `name`, `@name` or `image@name` means.
pub fn base_of(cluster: &mut Cluster, image: &str, since: &str) -> Result<Snapshot, CliError> {
    let (of, name) = since.split_once('@').unwrap_or(("", since));
    if !["", image].contains(&of) {
        return Err(CliError::Refused {
            what: format!("compare {image} with {since}"),
            why: "that is another image's snapshot".into(),
        });
    }
    Ok(cluster.snapshot(&format!("{image}@{name}"))?.1)
}

/// Writes the stream.
pub fn send(
    cluster: &mut Cluster,
    order: Order<'_>,
    mut sink: Sink,
    pace: Pace<'_>,
) -> Result<Moved, CliError> {
    let (image, snapshot) = cluster.snapshot(order.spec)?;
    let base = order.since.map(|since| base_of(cluster, &image.name, since)).transpose()?;
    let open = cluster.open(order.spec, OpenMode::ReadOnly)?;
    let subject = Subject { image: &image, snapshot: Some(snapshot.lineage.layer), open };
    let changes = Changes::find(cluster, subject, base.as_ref().map(|base| base.lineage.layer), pace.stop)?;
    // Each still has its name: so the right one is open, and no layer was merged under the survey.
    for asked in base.iter().chain([&snapshot]) {
        if base_of(cluster, &image.name, &asked.name)?.key() != asked.key() {
            return Err(CliError::Changed { what: format!("snapshot {}", asked.name) });
        }
    }
    let own = cluster_id(cluster)?;
    let point = |snapshot: &Snapshot| Point { id: identity(own, snapshot), name: snapshot.name.clone() };
    let header = Header {
        base: base.as_ref().map(point),
        snapshot: point(&snapshot),
        disk_bytes: snapshot.disk_bytes,
        created_ms: snapshot.created_ms,
        from: order.from - order.from % BLOCK_BYTES as u64,
    };
    let out: &mut dyn Write = match &mut sink {
        Sink::Sparse(file) => file,
        Sink::Stream(stream) => stream,
    };
    let mut writer = Writer::new(BufWriter::new(out), &header).map_err(write_failed)?;
    let mut moved = Moved::default();
    let ranges = changes
        .extents(header.from..open.size_bytes, RECORD_BYTES_MAX)
        .map(|extent| (extent.offset, extent.length));
    Pipeline::new(cluster, open, "read the snapshot", pace).read_in_order(ranges, |offset, bytes| {
        moved.total_bytes += bytes.len() as u64;
        let mut at = 0;
        for (from, len) in data_runs(bytes).into_iter().chain([(bytes.len(), 0)]) {
            if at < from && base.is_some() {
                writer.zeroes(offset + at as u64, from - at)?;
            }
            at = from + len;
            if len > 0 {
                writer.data(offset + from as u64, &bytes[from..at])?;
            }
            moved.data_bytes += len as u64;
        }
        Ok(())
    })?;
    writer.finish().map_err(write_failed)?;
    if let Sink::Sparse(file) = sink {
        file.sync_all().map_err(write_failed)?;
    }
    Ok(moved)
}
