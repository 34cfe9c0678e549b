//! A snapshot becomes a stream. The scan says where to read; what is data and what is zeroes comes from the bytes.

use super::changes::{Changes, Extent};
use super::format::{Header, Point, RECORD_BYTES_MAX, Writer, length_of};
use super::identity;
use super::source::{Source, temporary_name};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::{Bar, Step};
use crate::data::transfer::{LostRange, Moved, OnLost, Pace, Pipeline, data_runs, write_failed};
use placement::Image;
use placement::layers::Snapshot;
use serde::Serialize;
use std::io::{BufWriter, Write};
use support_os::Stop;
use support_os::deadline::wall_ms;
use support_os::random_u128;
use wire::BLOCK_BYTES;

/// A full stream leaves out zeroes, but has a record after reading this much, so that its receiver sees progress.
const SILENT_BYTES_MAX: u64 = 256 << 20;

/// The snapshot of this image that `name`, `@name` or `image@name` means.
pub fn base_of(cluster: &mut Cluster, image: &Image, since: &str) -> Result<Snapshot, Error> {
    let name = cluster.snapshot_name_in(image, since)?;
    Ok(cluster.snapshot(&format!("{}@{name}", image.name))?.1)
}

/// An identity that no snapshot has, so that no later stream builds on it.
fn unique_identity(cluster: &mut Cluster, image: &Image) -> Result<String, Error> {
    Ok(format!("{}:{}:live:{}", cluster.id()?, image.id, random_u128()? as u64))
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
pub struct Outgoing<'a> {
    /// What it says first.
    pub header: Header,
    source: &'a Source,
    base: Option<&'a Snapshot>,
    /// The first window of its blocks.
    first: Changes,
}

impl<'a> Outgoing<'a> {
    /// Finds what differs from the base, or from zeroes, from this byte of the image on.
    pub fn find(
        cluster: &mut Cluster,
        source: &'a Source,
        base: Option<&'a Snapshot>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut stream = Self::empty(cluster, source, base, from)?;
        stream.first = stream.window(cluster, from, stop)?;
        Ok(stream)
    }

    /// The stream that repairs a copy of a snapshot: it builds on that very snapshot, and has these ranges.
    pub fn repair(cluster: &mut Cluster, source: &'a Source, lost: &[LostRange]) -> Result<Self, Error> {
        let mut stream = Self::empty(cluster, source, source.snapshot.as_ref(), 0)?;
        stream.check_names(cluster)?;

        let within_image = |range: &LostRange| {
            range.offset..range.offset.saturating_add(range.length).min(source.open.size_bytes)
        };
        stream.first = Changes::of_ranges(lost.iter().map(within_image));
        Ok(stream)
    }

    fn empty(
        cluster: &mut Cluster,
        source: &'a Source,
        base: Option<&'a Snapshot>,
        from: u64,
    ) -> Result<Self, Error> {
        let image = &source.image;
        let own = cluster.id()?;
        let point = |snapshot: &Snapshot| Point { id: identity(own, snapshot), name: snapshot.name.clone() };
        let (snapshot, created_ms) = match &source.snapshot {
            Some(snapshot) => (point(snapshot), snapshot.created_ms),
            None => {
                (Point { id: unique_identity(cluster, image)?, name: temporary_name("export")? }, wall_ms())
            }
        };
        let (disk_bytes, from) = (cluster.disk_bytes(source.open), from - from % BLOCK_BYTES as u64);
        let kind = cluster.kind_of(image)?;
        let (file_system, store) = (kind.is_some(), kind == Some(placement::files::Kind::Store));
        let header =
            Header { base: base.map(point), snapshot, disk_bytes, created_ms, from, file_system, store };
        Ok(Self { header, source, base, first: Changes::default() })
    }

    /// Gives it an identity of its own. A stream that may have zeroes for lost blocks must not pass for its snapshot.
    pub fn detach(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        self.header.snapshot.id = unique_identity(cluster, &self.source.image)?;
        Ok(())
    }

    fn window(&self, cluster: &mut Cluster, from: u64, stop: &Stop) -> Result<Changes, Error> {
        let since = self.base.map(|base| base.lineage.layer);
        let changes = Changes::with_inherited(cluster, self.source.subject(), since, from, stop)?;
        self.check_names(cluster).map(|()| changes)
    }

    /// Each snapshot still has its name: so the right one is open, and no layer was merged under a scan.
    fn check_names(&self, cluster: &mut Cluster) -> Result<(), Error> {
        for asked in self.base.into_iter().chain(&self.source.snapshot) {
            if base_of(cluster, &self.source.image, &asked.name)?.key() != asked.key() {
                return Err(Error::Changed { what: format!("snapshot {}", asked.name) });
            }
        }
        Ok(())
    }

    fn for_each_window(
        &self,
        cluster: &mut Cluster,
        stop: &Stop,
        mut visit: impl FnMut(&mut Cluster, &Changes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        visit(cluster, &self.first)?;

        let mut next = self.first.next;
        while let Some(from) = next {
            let window = self.window(cluster, from, stop)?;
            visit(cluster, &window)?;
            next = window.next;
        }
        Ok(())
    }

    fn extents(&self, window: &Changes) -> impl Iterator<Item = Extent> {
        window.extents(self.header.from..self.source.open.size_bytes, RECORD_BYTES_MAX)
    }

    fn data_bytes(&self, window: &Changes) -> u64 {
        self.extents(window).filter(|extent| extent.data).map(|extent| extent.length).sum()
    }

    /// Its size, from scans alone.
    pub fn estimate(&self, cluster: &mut Cluster, stop: &Stop) -> Result<Estimate, Error> {
        let mut records = 0;
        let mut data_bytes = 0;
        self.for_each_window(cluster, stop, |_, window| {
            records += self.extents(window).count() as u64;
            data_bytes += self.data_bytes(window);
            Ok(())
        })?;
        Ok(Estimate { stream_bytes: length_of(&self.header, records, data_bytes), data_bytes })
    }

    /// Writes it. The bar counts its data.
    pub fn write(
        &self,
        cluster: &mut Cluster,
        out: &mut dyn Write,
        on_lost: &mut OnLost,
        pace: Pace<'_>,
    ) -> Result<Moved, Error> {
        let bar = pace.bar;
        bar.tell(Step::Restart);

        let mut writer = Writer::new(BufWriter::new(out), &self.header).map_err(write_failed)?;
        let mut moved = Moved::default();
        let mut silent_bytes = 0;
        let mut encode = |offset: u64, bytes: &[u8]| {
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
        };

        let hidden = Bar::hidden();
        let mut listed_bytes = 0;
        self.for_each_window(cluster, pace.stop, |cluster, window| {
            listed_bytes += self.data_bytes(window);
            bar.tell(Step::Length(listed_bytes));

            let ranges = self.extents(window).map(|extent| (extent.offset, extent.length));
            Pipeline::new(cluster, self.source.open, "read the snapshot", Pace { bar: &hidden, ..pace })
                .run(|pipeline| pipeline.read_in_order(ranges, on_lost, &mut encode))
        })?;
        writer.finish().map_err(write_failed).map(|()| moved)
    }
}
