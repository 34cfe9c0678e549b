//! A snapshot becomes a stream. The scan says where to read; what is data and what is zeroes comes from the bytes.

use super::changes::{Changes, Extent};
use super::format::{Header, Point, RECORD_BYTES_MAX, Writer, length_of};
use super::identity;
use super::source::{Source, temporary_name};
use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::{Bar, Step, Stop};
use crate::data::transfer::{Moved, Pace, Pipeline, data_runs, write_failed};
use crate::deadline::wall_ms;
use crate::system::random_u128;
use placement::Image;
use placement::layers::Snapshot;
use serde::Serialize;
use std::io::{BufWriter, Write};
use wire::BLOCK_BYTES;

/// A full stream leaves out zeroes, but has a record after reading this much, so that its receiver sees progress.
const SILENT_BYTES_MAX: u64 = 256 << 20;

/// The snapshot of this image that `name`, `@name` or `image@name` means.
pub fn base_of(cluster: &mut Cluster, image: &Image, since: &str) -> Result<Snapshot, Error> {
    let name = cluster.snapshot_name_in(image, since)?;
    Ok(cluster.snapshot(&format!("{}@{name}", image.name))?.1)
}

/// How large a stream will be at most. Stored blocks that hold only zeroes make it smaller.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Estimate {
    /// The whole of it.
    pub stream_bytes: u64,
    /// The data in it.
    pub data_bytes: u64,
}

/// A stream that is ready to be written.
pub struct Outgoing {
    /// What it says first.
    pub header: Header,
    open: OpenImage,
    changes: Changes,
}

impl Outgoing {
    /// Finds what differs from the base, or from zeroes, from this byte of the image on.
    pub fn find(
        cluster: &mut Cluster,
        source: &Source,
        base: Option<&Snapshot>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let (subject, image) = (source.subject(), &source.image);
        let mut changes = Changes::find(cluster, subject, base.map(|base| base.lineage.layer), stop)?;
        if base.is_some() {
            changes = changes.with_inherited(cluster, subject, stop)?;
        }
        // Each still has its name: so the right one is open, and no layer was merged under the scan.
        for asked in base.into_iter().chain(&source.snapshot) {
            if base_of(cluster, image, &asked.name)?.key() != asked.key() {
                return Err(Error::Changed { what: format!("snapshot {}", asked.name) });
            }
        }
        let own = cluster.id()?;
        let point = |snapshot: &Snapshot| Point { id: identity(own, snapshot), name: snapshot.name.clone() };
        let (snapshot, created_ms) = match &source.snapshot {
            Some(snapshot) => (point(snapshot), snapshot.created_ms),
            None => {
                let id = format!("{own}:{}:live:{}", image.id, random_u128()? as u64);
                (Point { id, name: temporary_name("export")? }, wall_ms())
            }
        };
        let (disk_bytes, from) = (cluster.disk_bytes(source.open), from - from % BLOCK_BYTES as u64);
        let kind = cluster.kind_of(image)?;
        let (file_system, store) = (kind.is_some(), kind == Some(placement::files::Kind::Store));
        let header =
            Header { base: base.map(point), snapshot, disk_bytes, created_ms, from, file_system, store };
        Ok(Self { header, open: source.open, changes })
    }

    fn extents(&self) -> impl Iterator<Item = Extent> {
        self.changes.extents(self.header.from..self.open.size_bytes, RECORD_BYTES_MAX)
    }

    /// Its size, from the scan alone.
    pub fn estimate(&self) -> Estimate {
        let (records, data_bytes) = self.extents().fold((0, 0), |(records, bytes), extent| {
            (records + 1, bytes + if extent.data { extent.length } else { 0 })
        });
        Estimate { stream_bytes: length_of(&self.header, records, data_bytes), data_bytes }
    }

    /// Writes it. The bar counts its data.
    pub fn write(&self, cluster: &mut Cluster, out: &mut dyn Write, pace: Pace<'_>) -> Result<Moved, Error> {
        let (bar, hidden) = (pace.bar, Bar::hidden());
        bar.tell(Step::Length(self.estimate().data_bytes));
        bar.tell(Step::Restart);
        let mut writer = Writer::new(BufWriter::new(out), &self.header).map_err(write_failed)?;
        let (mut moved, mut silent_bytes) = (Moved::default(), 0);
        let ranges = self.extents().map(|extent| (extent.offset, extent.length));
        let mut pipeline =
            Pipeline::new(cluster, self.open, "read the snapshot", Pace { bar: &hidden, ..pace });
        pipeline.read_in_order(ranges, |offset, bytes| {
            moved.total_bytes += bytes.len() as u64;
            silent_bytes += bytes.len() as u64;
            let (is_due, mut at) = (silent_bytes >= SILENT_BYTES_MAX, 0);
            for (from, len) in data_runs(bytes).into_iter().chain([(bytes.len(), 0)]) {
                if at < from && (self.header.base.is_some() || is_due) {
                    writer.zeroes(offset + at as u64, from - at)?;
                }
                at = from + len;
                if len > 0 {
                    writer.data(offset + from as u64, &bytes[from..at])?;
                }
                moved.data_bytes += len as u64;
            }
            if is_due {
                silent_bytes = 0;
                writer.flush()?;
            }
            bar.tell(Step::Position(moved.data_bytes));
            Ok(())
        })?;
        writer.finish().map_err(write_failed).map(|()| moved)
    }
}
