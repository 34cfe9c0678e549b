//! Turns a snapshot into a stream. A scan says where to read, and the bytes that are read decide what is data and what is zeroes.

use super::format::{Header, RECORD_BYTES_MAX, SKIPPED_BLOCK, SnapshotRef, Writer, length_of};
use super::{identity, settings};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, ProgressEvent};
use admin_cluster::data::changes::{ChangedBlocks, Extent};
use admin_cluster::data::lost;
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{
    LostRange, OnLost, Pipeline, TransferOptions, TransferStats, data_runs, write_failed,
};
use admin_cluster::own_snapshots::temporary_name;
use placement::Image;
use placement::layers::Snapshot;
use placement::losses::LEDGER_AT;
use serde::Serialize;
use std::io::{BufWriter, Write};
use std::ops::Range;
use support_os::Stop;
use support_os::deadline::wall_ms;
use support_os::random_u128;
use wire::BLOCK_BYTES;

/// A full stream leaves out zeroes, but has a record after reading this much, so that its receiver sees progress.
const SILENT_BYTES_MAX: u64 = 256 << 20;
/// A longer skipped range is not tried again: it was joined from many, and consists mostly of what lies between them.
const RETRIED_BYTES_MAX: u64 = 16 << 20;

/// The snapshot of this image that `name`, `@name` or `image@name` means.
pub fn base_of(cluster: &mut Cluster, image: &Image, since: &str) -> Result<Snapshot, Error> {
    let name = cluster.snapshot_name_in(image, since)?;
    let (_, snapshot) = cluster.snapshot(&format!("{}@{name}", image.name))?;
    Ok(snapshot)
}

/// An identity that no snapshot has, so that no later stream builds on it.
pub(super) fn unique_identity(cluster: &mut Cluster, image: &Image) -> Result<String, Error> {
    Ok(format!("{}:{}:live:{}", cluster.id()?, image.id, random_u128()? as u64))
}

/// How large a stream will be at most. Stored blocks that hold only zeroes make it smaller.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Estimate {
    /// The length of the whole stream.
    pub stream_bytes: u64,
    /// The bytes of image data in the stream.
    pub data_bytes: u64,
}

/// A stream that is ready to be written.
pub struct OutgoingStream<'a> {
    pub header: Header,
    source: &'a ExportSource,
    /// A snapshot of the source's image, or one that it inherits from.
    base: Option<&'a Snapshot>,
    /// The first window of the stream's blocks.
    first_window: ChangedBlocks,
    /// Ranges that are sent although they have not changed.
    retried: Vec<Range<u64>>,
}

impl<'a> OutgoingStream<'a> {
    /// Finds what differs from the base, or from zeroes, from this byte of the image on.
    pub fn find(
        cluster: &mut Cluster,
        source: &'a ExportSource,
        base: Option<&'a Snapshot>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut stream = Self::empty(cluster, source, base, from)?;
        stream.first_window = stream.window(cluster, from, stop)?;
        Ok(stream)
    }

    /// The stream that repairs a copy of a snapshot: it builds on that very snapshot, and has these ranges.
    pub fn repair(
        cluster: &mut Cluster,
        source: &'a ExportSource,
        lost: &[LostRange],
    ) -> Result<Self, Error> {
        let mut stream = Self::empty(cluster, source, source.snapshot.as_ref(), 0)?;
        stream.check_names(cluster)?;

        let within_image = |range: &LostRange| {
            range.offset..range.offset.saturating_add(range.length).min(source.open.size_bytes)
        };
        stream.first_window = ChangedBlocks::of_ranges(lost.iter().map(within_image));
        Ok(stream)
    }

    fn empty(
        cluster: &mut Cluster,
        source: &'a ExportSource,
        base: Option<&'a Snapshot>,
        from: u64,
    ) -> Result<Self, Error> {
        let image = &source.image;
        let cluster_id = cluster.id()?;
        let reference = |snapshot: &Snapshot| SnapshotRef {
            id: identity(cluster_id, snapshot),
            name: snapshot.name.clone(),
        };

        let (snapshot, created_ms) = match &source.snapshot {
            Some(snapshot) => (reference(snapshot), snapshot.created_ms),
            None => (
                SnapshotRef { id: unique_identity(cluster, image)?, name: temporary_name("export")? },
                wall_ms(),
            ),
        };

        let disk_bytes = cluster.disk_bytes(source.open);
        let kind = cluster.kind_of(image)?;
        let header = Header {
            base: base.map(reference),
            snapshot,
            disk_bytes,
            created_ms,
            from: from - from % BLOCK_BYTES as u64,
            file_system: kind.is_some(),
            store: kind == Some(placement::files::Kind::Store),
            parent: None,
            settings: Some(settings::outgoing(cluster, image, source.snapshot.as_ref())?),
        };
        Ok(Self { header, source, base, first_window: ChangedBlocks::default(), retried: Vec::new() })
    }

    /// Gives the stream an identity of its own. One that may have zeroes for lost blocks must not pass for its snapshot.
    pub fn detach(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        self.header.snapshot.id = unique_identity(cluster, &self.source.image)?;
        Ok(())
    }

    /// Adds what earlier streams had to skip, since a disk with a good copy may have come back.
    #[must_use]
    pub(super) fn retrying(mut self, skipped: &[Range<u64>]) -> Self {
        let is_short = |range: &&Range<u64>| range.end.saturating_sub(range.start) <= RETRIED_BYTES_MAX;
        self.retried = skipped.iter().filter(is_short).cloned().collect();
        self.first_window.include(self.retried.iter().cloned(), self.header.from);
        self
    }

    fn window(&self, cluster: &mut Cluster, from: u64, stop: &Stop) -> Result<ChangedBlocks, Error> {
        let view = self.source.view();
        let mut changes = match self.base {
            Some(base) if base.image != view.image.id => {
                ChangedBlocks::above_ancestor(cluster, view, base.image, from, stop)?
            }
            base => {
                ChangedBlocks::with_inherited(cluster, view, base.map(|base| base.lineage.layer), from, stop)?
            }
        };
        changes.include(self.retried.iter().cloned(), from);
        self.check_names(cluster)?;
        Ok(changes)
    }

    /// Checks that each snapshot still has its name. This shows that the right one is open, and that no layer was merged during a scan.
    fn check_names(&self, cluster: &mut Cluster) -> Result<(), Error> {
        for expected in self.base.into_iter().chain(&self.source.snapshot) {
            let image = &self.source.image;
            let is_there = if expected.image == image.id {
                base_of(cluster, image, &expected.name)?.key() == expected.key()
            } else {
                // A flattened clone drops its records of what it has discarded of its parent's data.
                cluster.ancestors(image.id)?.iter().any(|parent| parent.image == expected.image)
            };

            if !is_there {
                return Err(Error::Changed { what: format!("snapshot {}", expected.name) });
            }
        }
        Ok(())
    }

    fn for_each_window(
        &self,
        cluster: &mut Cluster,
        stop: &Stop,
        mut visit: impl FnMut(&mut Cluster, &ChangedBlocks) -> Result<(), Error>,
    ) -> Result<(), Error> {
        visit(cluster, &self.first_window)?;

        let mut next = self.first_window.next;
        while let Some(from) = next {
            let window = self.window(cluster, from, stop)?;
            visit(cluster, &window)?;
            next = window.next;
        }
        Ok(())
    }

    fn extents(&self, window: &ChangedBlocks) -> impl Iterator<Item = Extent> {
        let end = if self.header.file_system { LEDGER_AT } else { self.source.open.size_bytes };
        window.extents(self.header.from..end, RECORD_BYTES_MAX)
    }

    fn data_bytes(&self, window: &ChangedBlocks) -> u64 {
        self.extents(window).filter(|extent| extent.data).map(|extent| extent.length).sum()
    }

    /// Estimates the stream's size from scans alone.
    pub fn estimate(&self, cluster: &mut Cluster, stop: &Stop) -> Result<Estimate, Error> {
        let mut records = 0;
        let mut data_bytes = 0;
        self.for_each_window(cluster, stop, |_, window| {
            records += self.extents(window).count() as u64;
            data_bytes += self.data_bytes(window);
            Ok(())
        })?;

        Ok(Estimate { stream_bytes: length_of(&self.header, records, data_bytes)?, data_bytes })
    }

    /// Writes the stream. The progress bar counts its bytes of data.
    pub fn write(
        &self,
        cluster: &mut Cluster,
        out: &mut dyn Write,
        on_lost: &mut OnLost,
        pace: TransferOptions<'_>,
    ) -> Result<TransferStats, Error> {
        let bar = pace.bar;
        bar.report(ProgressEvent::Restart);

        let mut encoder = Encoder {
            writer: Writer::new(BufWriter::new(out), &self.header).map_err(write_failed)?,
            is_incremental: self.header.base.is_some(),
            unflushed_bytes: 0,
            moved: TransferStats::default(),
            bar,
        };

        let hidden = Bar::hidden();
        let mut listed_bytes = 0;
        self.for_each_window(cluster, pace.stop, |cluster, window| {
            listed_bytes += self.data_bytes(window);
            bar.report(ProgressEvent::Length(listed_bytes));

            let ranges = self.extents(window).map(|extent| extent.offset..extent.offset + extent.length);
            Pipeline::new(
                cluster,
                self.source.open,
                "read the snapshot",
                TransferOptions { bar: &hidden, ..pace },
            )
            .run(|pipeline| {
                pipeline.read_pieces(ranges, on_lost, |offset, piece| match piece {
                    Some(bytes) => encoder.encode(offset, bytes),
                    None if self.header.file_system => encoder.writer.write_data(offset, SKIPPED_BLOCK),
                    None => encoder.encode(offset, &[0; BLOCK_BYTES]),
                })
            })
        })?;

        if self.header.file_system && self.header.from <= LEDGER_AT {
            self.write_ledger(cluster, &mut encoder.writer, on_lost, pace)?;
        }

        self.source.check_one_instant(cluster)?;
        encoder.writer.finish().map_err(write_failed)?;
        Ok(encoder.moved)
    }

    /// Ends a damaged volume's stream with a ledger by which its lost data is an error in the copy, too.
    fn write_ledger(
        &self,
        cluster: &mut Cluster,
        writer: &mut Writer<impl Write>,
        on_lost: &OnLost,
        pace: TransferOptions<'_>,
    ) -> Result<(), Error> {
        let view = self.source.view();
        let mut ledger = lost::ledger(cluster, view, pace)?;
        ledger.add_skipped(on_lost.skipped().into_iter().flatten().map(lost::bytes_of));

        if ledger.is_empty() {
            return Ok(());
        }
        writer.write_data(LEDGER_AT, &ledger.encode()).map_err(write_failed)
    }
}

/// Splits what is read into records of data and of zeroes.
struct Encoder<'a, W> {
    writer: Writer<W>,
    /// An incremental stream needs records for zeroes, because they may replace data of its base.
    is_incremental: bool,
    /// The bytes that were read since the last flush.
    unflushed_bytes: u64,
    moved: TransferStats,
    bar: &'a Bar,
}

impl<W: Write> Encoder<'_, W> {
    fn encode(&mut self, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.moved.total_bytes += bytes.len() as u64;
        self.unflushed_bytes += bytes.len() as u64;
        let is_flush_due = self.unflushed_bytes >= SILENT_BYTES_MAX;
        let sends_zeroes = self.is_incremental || is_flush_due;

        let mut position = 0;
        for run in data_runs(bytes) {
            if sends_zeroes && position < run.start {
                self.writer.write_zeroes(offset + position as u64, run.start - position)?;
            }
            self.writer.write_data(offset + run.start as u64, &bytes[run.clone()])?;
            self.moved.data_bytes += run.len() as u64;
            position = run.end;
        }
        if sends_zeroes && position < bytes.len() {
            self.writer.write_zeroes(offset + position as u64, bytes.len() - position)?;
        }

        if is_flush_due {
            self.unflushed_bytes = 0;
            self.writer.flush()?;
        }
        self.bar.report(ProgressEvent::Position(self.moved.data_bytes));
        Ok(())
    }
}
