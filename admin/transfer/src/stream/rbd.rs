//! Applies a difference of Ceph's `rbd export-diff` as if it were a stream. The crate `admin-rbd` has the format.
//!
//! Ceph gives only names, so a difference has to build on the snapshot that was imported last. It has no checksums and no identity, so
//! it is never resumed: its checkpoints record no progress, and a failure rolls the image back.

use super::format::{Header, SnapshotRef};
use super::identity;
use super::receive::{CHECKPOINT_EVERY, Changes, ClaimedTarget, find_image};
use crate::stream::claim::Claim;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, ProgressEvent};
use admin_cluster::data::changes::{ChangedBlocks, ImageView};
use admin_cluster::data::transfer::{OnLost, Pipeline, TransferOptions, TransferStats, data_runs};
use admin_cluster::error::StreamError;
use admin_cluster::units::ByteSize;
use admin_cluster::words::dated_name;
use admin_rbd::{Change, DiffHeader, DiffReader, Source};
use client::{MAX_IO_BYTES, Op};
use meta::txn::{AdminError, IMAGE_BYTES_MAX};
use placement::layers::Snapshot;
use reactor::IoBuf;
use std::io::{BufReader, ErrorKind, Read};
use std::ops::Range;
use support_os::Stop;
use support_os::deadline::{Deadline, wall_ms};
use support_os::random_u128;
use wire::{BLOCK_BYTES, SECTOR_BYTES};

/// How the identities of imported snapshots begin. They count as those of one image, so that a full difference replaces what is left
/// of an earlier one.
const IDENTITY_PREFIX: &str = "rbd:diff:";
const BLOCK: u64 = BLOCK_BYTES as u64;
const SECTOR: u64 = SECTOR_BYTES as u64;

/// A reader that does its caller's periodic work before each read.
struct IdleSource<'a, F> {
    input: &'a mut dyn Read,
    idle: F,
}

impl<F: FnMut() -> Result<(), Error>> Source for IdleSource<'_, F> {
    type Error = Error;

    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, Error> {
        let mut filled = 0;
        while filled < buffer.len() {
            (self.idle)()?;
            match self.input.read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(source) => return Err(Error::io("read the rbd diff", source)),
            }
        }
        Ok(filled)
    }
}

/// Reads a difference to its end, and returns the bytes of data in it.
pub fn verify(input: &mut dyn Read, stop: &Stop) -> Result<u64, Error> {
    let mut source = IdleSource { input: &mut BufReader::new(input), idle: || Ok(stop.check()?) };
    let mut reader = DiffReader::new(&mut source)?;

    let mut data_bytes = 0;
    while let Some(change) = reader.next_change(&mut source)? {
        if let Change::Data { data, .. } = change {
            data_bytes += data_runs(&data).iter().map(|run| run.len() as u64).sum::<u64>();
        }
    }
    Ok(data_bytes)
}

/// A difference whose header has been read.
pub struct RbdDiff<'a> {
    input: BufReader<&'a mut dyn Read>,
    reader: DiffReader,
    header: Header,
}

impl<'a> RbdDiff<'a> {
    /// Reads the header, and refuses a difference that is not the next one for the image of this name.
    pub fn open(
        cluster: &mut Cluster,
        input: &'a mut dyn Read,
        name: &str,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut input = BufReader::new(input);
        let reader = DiffReader::new(&mut IdleSource { input: &mut input, idle: || Ok(stop.check()?) })?;
        let DiffHeader { from_snapshot, to_snapshot, size_bytes } = reader.header.clone();
        if !(1..=IMAGE_BYTES_MAX).contains(&size_bytes) {
            return Err(AdminError::Size(size_bytes).into());
        }

        let mut snapshots = match find_image(cluster, name)? {
            Some(image) => cluster.snapshots(image.id)?,
            None => Vec::new(),
        };
        snapshots.retain(|snapshot| !snapshot.hidden);

        let imported_as = |name: &String| snapshots.iter().any(|it| it.name == *name && is_imported(it));
        if let Some(name) = to_snapshot.clone().filter(imported_as) {
            return Err(StreamError::Repeated(name).into());
        }
        let base = match from_snapshot {
            Some(name) => {
                Some(SnapshotRef { id: identity(cluster.id()?, find_base(&snapshots, &name)?), name })
            }
            None => None,
        };

        let created_ms = wall_ms();
        let names = snapshots.iter().map(|snapshot| &snapshot.name);
        let snapshot = SnapshotRef {
            id: format!("{IDENTITY_PREFIX}{:x}", random_u128()?),
            name: to_snapshot.unwrap_or_else(|| dated_name("import", created_ms, names)),
        };
        let disk_bytes = ByteSize(size_bytes).for_image().0;
        Ok(Self {
            input,
            reader,
            header: Header { base, snapshot, disk_bytes, created_ms, ..Header::default() },
        })
    }
}

fn is_imported(snapshot: &Snapshot) -> bool {
    snapshot.origin.as_ref().is_some_and(|origin| origin.starts_with(IDENTITY_PREFIX))
}

/// The snapshot of this name, unless a later one has been imported. It may also be one that was taken here, after a raw import.
fn find_base<'s>(snapshots: &'s [Snapshot], name: &str) -> Result<&'s Snapshot, StreamError> {
    let last = snapshots.iter().rfind(|snapshot| is_imported(snapshot));
    let base = snapshots.iter().find(|snapshot| snapshot.name == name);

    match (base, last) {
        (Some(base), _) if last.is_none_or(|last| last.key() == base.key()) => Ok(base),
        (_, Some(last)) => Err(StreamError::NotNext { base: name.to_owned(), last: last.name.clone() }),
        (_, None) => Err(StreamError::NoBase(name.to_owned())),
    }
}

impl Changes for RbdDiff<'_> {
    fn header(&self) -> &Header {
        &self.header
    }

    fn write(
        &mut self,
        target: ClaimedTarget<'_>,
        stale_from: u64,
        pace: TransferOptions<'_>,
    ) -> Result<TransferStats, Error> {
        let ClaimedTarget { cluster, claim, open } = target;
        // Reads of partial blocks must not move the bar.
        let hidden = Bar::hidden();
        let mut writer = DiffWriter {
            pipeline: Pipeline::new(
                cluster,
                open,
                "write the image",
                TransferOptions { bar: &hidden, ..pace },
            ),
            claim,
            next_checkpoint: Deadline::after(CHECKPOINT_EVERY),
            moved: TransferStats::default(),
        };

        let written = self.write_all(&mut writer, stale_from, pace.bar);
        writer.pipeline.finish(written)
    }
}

impl RbdDiff<'_> {
    fn write_all(
        &mut self,
        writer: &mut DiffWriter<'_>,
        stale_from: u64,
        bar: &Bar,
    ) -> Result<TransferStats, Error> {
        writer.erase_from(stale_from)?;
        if self.header.base.is_some() {
            // An image that has shrunk may end within a block. The rest of that would show if it grew again.
            writer.write_zeroes(self.reader.header.size_bytes..self.header.size_bytes())?;
        }

        loop {
            let mut source = IdleSource { input: &mut self.input, idle: || writer.tick() };
            let Some(change) = self.reader.next_change(&mut source)? else { break };

            let range = match change {
                Change::Zeroes { offset, len } => {
                    writer.write_zeroes(offset..offset + len)?;
                    offset..offset + len
                }
                Change::Data { offset, data } => {
                    writer.write_data(offset, &data)?;
                    offset..offset + data.len() as u64
                }
            };
            writer.moved.total_bytes += range.end - range.start;
            bar.report(ProgressEvent::Position(range.end));
        }

        writer.pipeline.drain()?;
        Ok(writer.moved)
    }
}

/// Splits a range into the part before its first whole block, its whole blocks, and the rest. Each may be empty.
fn split_at_blocks(Range { start, end }: Range<u64>) -> [Range<u64>; 3] {
    let first_whole = start.next_multiple_of(BLOCK).min(end);
    let after_whole = (end - end % BLOCK).max(first_whole);
    [start..first_whole, first_whole..after_whole, after_whole..end]
}

/// Writes ranges of any alignment. The client keeps overlapping operations in their order.
struct DiffWriter<'a> {
    pipeline: Pipeline<'a>,
    claim: &'a mut Claim,
    next_checkpoint: Deadline,
    moved: TransferStats,
}

impl DiffWriter<'_> {
    fn write_data(&mut self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let part = |range: &Range<u64>| &data[(range.start - offset) as usize..(range.end - offset) as usize];
        let [head, whole, tail] = split_at_blocks(offset..offset + data.len() as u64);

        self.write_within_block(head.start, part(&head))?;
        self.write_within_block(tail.start, part(&tail))?;
        self.moved.data_bytes += (part(&head).len() + part(&tail).len()) as u64;

        // Ceph stores blocks of zeroes like others. Here they take no space.
        let mut reached = whole.start;
        for run in data_runs(part(&whole)) {
            let run = whole.start + run.start as u64..whole.start + run.end as u64;
            self.write_zeroes(reached..run.start)?;
            self.submit_write(run.start, part(&run))?;
            self.moved.data_bytes += run.end - run.start;
            reached = run.end;
        }
        self.write_zeroes(reached..whole.end)
    }

    /// Zeroes exactly this range: the rest of a block at its edges stays.
    fn write_zeroes(&mut self, range: Range<u64>) -> Result<(), Error> {
        let [head, whole, tail] = split_at_blocks(range);
        for edge in [head, tail] {
            self.write_within_block(edge.start, &[0; BLOCK_BYTES][..(edge.end - edge.start) as usize])?;
        }

        for offset in whole.clone().step_by(MAX_IO_BYTES as usize) {
            self.tick()?;
            self.pipeline
                .submit(Op::WriteZeroes { offset, len: MAX_IO_BYTES.min(whole.end - offset) }, offset)?;
        }
        Ok(())
    }

    /// The primary merges whole sectors with their block. Anything smaller is merged here, which is safe under the claim.
    fn write_within_block(&mut self, offset: u64, data: &[u8]) -> Result<(), Error> {
        if data.is_empty() {
            return Ok(());
        }
        if offset.is_multiple_of(SECTOR) && data.len().is_multiple_of(SECTOR_BYTES) {
            return self.submit_write(offset, data);
        }

        let start = offset - offset % BLOCK;
        let mut block = Vec::new();
        self.pipeline.drain()?;
        self.pipeline.read_in_order(
            std::iter::once(start..start + BLOCK),
            &mut OnLost::Fail,
            |_, bytes| {
                block.extend_from_slice(bytes);
                Ok(())
            },
        )?;

        block[(offset - start) as usize..][..data.len()].copy_from_slice(data);
        self.submit_write(start, &block)
    }

    fn submit_write(&mut self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let buf = IoBuf::copy_of(data).map_err(|error| self.pipeline.failed(offset, &error.to_string()))?;
        self.pipeline.submit(Op::Write { offset, buf }, offset)
    }

    /// Erases all data from this byte on, which begins a block.
    fn erase_from(&mut self, start: u64) -> Result<(), Error> {
        let image = self.claim.image.clone();
        let view = ImageView { image: &image, snapshot: None, open: self.pipeline.image };

        let mut next = Some(start).filter(|start| *start < image.size_bytes);
        while let Some(from) = next {
            let stored =
                ChangedBlocks::find(self.pipeline.cluster, view, None, from, self.pipeline.pace.stop)?;
            for extent in stored.extents(start..image.size_bytes, MAX_IO_BYTES).filter(|extent| extent.data) {
                self.write_zeroes(extent.offset..extent.offset + extent.length)?;
            }

            self.pipeline.drain()?;
            next = stored.next;
        }
        Ok(())
    }

    /// Keeps the client known as a user while the source is silent, and notices when the claim has been taken.
    fn tick(&mut self) -> Result<(), Error> {
        self.pipeline.pace.stop.check()?;
        if self.next_checkpoint.passed() {
            self.pipeline.drain()?;
            self.claim.checkpoint(self.pipeline.cluster, 0)?;
            self.next_checkpoint = Deadline::after(CHECKPOINT_EVERY);
        }
        Ok(())
    }
}
