//! Opening the journal. It reads the superblocks, the anchor, the snapshot headers, the log and the newest snapshot, decides what counts,
//! and erases the remains of a torn batch. Or it formats the region.
//!
//! # Invariants
//!
//! - A stage begins only when all operations of the one before have completed.
//! - Damage is never taken for a blank region, and an unreadable block never for a torn write.
//! - All that is recovered is durable: the last stage flushes the device, in whose cache an earlier run's last write may sit.

use super::blocks::{
    AREAS, Anchor, Geometry, HardState, RegionWrite, SUPER_BLOCKS, SnapshotHeader, StoredSnapshot,
    Superblock, VERSION, decode_log_block,
};
use super::io::{RegionIo, RegionLocation};
use super::recover::{ReadableBlocks, RecoveredLog, RecoveredSnapshot, recover};
use super::reread::Reread;
use super::scan::{LiveLog, RingScan};
use super::writer::Journal;
use crate::bounds::{IO_BYTES_MAX, REGION_BYTES_MIN};
use crate::error::MetaError;
use crate::kv::Kv;
use crate::machine::image::Decoder;
use crate::planted::Planted;
use reactor::invariant::holds;
use reactor::{DiskError, DiskOp, Env, Token};
use std::borrow::Cow;
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, ClusterId, NodeId};

/// Where the region lies, and whose it has to be.
#[derive(Clone, Copy, Debug)]
pub struct RegionConfig {
    pub location: RegionLocation,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub planted: Planted,
}

/// A leader's permission to start over with an empty region, which it then fills.
#[derive(Clone, Copy, Debug)]
pub struct FillGrant {
    /// The leader's term. The vote of that term is the leader's, whatever this node once promised.
    pub hard: HardState,
    /// See `Superblock::owes`.
    pub owes: u64,
    /// The number with which this node has asked for it.
    pub nonce: u64,
}

/// What a region is formatted with.
#[derive(Debug)]
pub enum InitialState {
    Empty(FillGrant),
    /// A group's first state. Its `log_id` is set here.
    Founded(StoredSnapshot),
}

/// What the journal has remembered.
#[derive(Debug)]
pub struct Recovered {
    pub superblock: Superblock,
    pub snapshot: Option<RecoveredSnapshot>,
    /// The log after the snapshot.
    pub log: RecoveredLog,
    /// The grant's nonce, if the region has just been formatted to be filled.
    pub fill_nonce: Option<u64>,
}

/// An area with a valid header, and as much of its image as was read so far.
#[derive(Debug)]
struct SnapshotRead {
    area: usize,
    header: SnapshotHeader,
    image: Decoder,
}

impl SnapshotRead {
    fn missing_bytes(&self) -> usize {
        (self.header.len - self.image.given_bytes()) as usize
    }
}

/// What the operations in flight are for.
#[derive(Debug, Default)]
enum OpenStage {
    #[default]
    Superblocks,
    Anchor,
    SnapshotHeader {
        area: usize,
    },
    Ring(RingScan),
    Image(SnapshotRead),
    Format {
        writes: VecDeque<RegionWrite>,
        initial: InitialState,
    },
    /// A torn batch is erased, and lost superblocks are written again.
    Repair(Recovered),
    Flush(Recovered),
}

pub enum OpenProgress {
    Busy(Box<Opening>),
    /// The region has no state: it never had one, or was about to get one.
    Blank,
    Open(Box<Journal>, Box<Recovered>),
}

type OpenResult = Result<OpenProgress, MetaError>;

/// A journal that is being opened.
#[derive(Debug)]
pub struct Opening {
    io: RegionIo,
    config: RegionConfig,
    geometry: Geometry,
    stage: OpenStage,
    pending: Vec<Token>,
    reread: Option<Reread>,
    /// The offsets of the blocks that could not be read.
    unreadable: Vec<u64>,

    /// The valid copies.
    superblocks: Vec<Superblock>,
    are_superblocks_blank: bool,
    anchor: Option<Anchor>,
    /// The newest is the last.
    snapshots: Vec<SnapshotRead>,
    log_blocks: ReadableBlocks,
}

impl Opening {
    fn new(env: &mut dyn Env, config: RegionConfig) -> Result<Box<Self>, MetaError> {
        let RegionLocation { disk, offset, len, .. } = config.location;
        let info = env.disk_info(disk).ok_or(MetaError::Config("no such disk"))?;
        if len < REGION_BYTES_MIN || !offset.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(MetaError::Config("the metadata region is too small or not aligned to 4096 bytes"));
        }
        if offset.checked_add(len).is_none_or(|end| end > info.size_bytes) {
            return Err(MetaError::Config("the metadata region lies outside the disk"));
        }

        Ok(Box::new(Self {
            io: RegionIo::new(env, config.location),
            config,
            geometry: Geometry::of_region(len),
            stage: OpenStage::Superblocks,
            pending: Vec::new(),
            reread: None,
            unreadable: Vec::new(),
            superblocks: Vec::new(),
            are_superblocks_blank: true,
            anchor: None,
            snapshots: Vec::new(),
            log_blocks: ReadableBlocks::new(),
        }))
    }

    /// Starts to read the region.
    pub fn start(env: &mut dyn Env, config: RegionConfig) -> OpenResult {
        Self::new(env, config)?.read(env, OpenStage::Superblocks, 0, SUPER_BLOCKS as usize * BLOCK_BYTES)
    }

    /// Starts to format the region. Nothing that is in it counts any more.
    pub fn format(env: &mut dyn Env, config: RegionConfig, mut initial: InitialState) -> OpenResult {
        let log_id = env.random();
        let mut this = Self::new(env, config)?;

        let RegionConfig { cluster, node, .. } = config;
        let mut superblock =
            Superblock { cluster, node, log_id, geometry: this.geometry, voters: Vec::new(), owes: 0 };
        let writes = match &mut initial {
            InitialState::Empty(grant) => {
                superblock.owes = grant.owes;
                superblock.format_writes(None)
            }
            InitialState::Founded(snapshot) => {
                snapshot.header.log_id = log_id;
                superblock.format_writes(Some(snapshot))
            }
        };

        this.superblocks.push(superblock);
        this.continue_format(env, writes.into(), initial)
    }

    pub fn submit_backlog(&mut self, env: &mut dyn Env) {
        self.io.submit_backlog(env);
    }

    pub fn in_flight(&self) -> Vec<Token> {
        self.io.in_flight(self.pending.iter())
    }

    fn enter(mut self: Box<Self>, stage: OpenStage, tokens: Vec<Token>) -> OpenResult {
        holds(self.pending.is_empty() && !tokens.is_empty());
        self.stage = stage;
        self.pending = tokens;
        Ok(OpenProgress::Busy(self))
    }

    fn read(mut self: Box<Self>, env: &mut dyn Env, stage: OpenStage, offset: u64, len: usize) -> OpenResult {
        let token = self.io.read(env, offset, len)?;
        self.enter(stage, vec![token])
    }

    pub fn on_disk(
        mut self: Box<Self>,
        env: &mut dyn Env,
        token: Token,
        result: Result<(), DiskError>,
        op: &DiskOp,
    ) -> OpenResult {
        if !self.pending.contains(&token) {
            // The operation is from before the region was opened again.
            return Ok(OpenProgress::Busy(self));
        }
        self.pending.retain(|other| *other != token);

        let bytes = match op {
            DiskOp::Read { offset, buf } => self.on_read(env, *offset, buf.as_slice(), result)?,
            _ => result.map(|()| Cow::default())?,
        };
        if self.pending.is_empty() { self.finish_stage(env, &bytes) } else { Ok(OpenProgress::Busy(self)) }
    }

    /// Returns the bytes that the stage has asked for, unless it leaves another read pending.
    fn on_read<'a>(
        &mut self,
        env: &mut dyn Env,
        disk_offset: u64,
        bytes: &'a [u8],
        result: Result<(), DiskError>,
    ) -> Result<Cow<'a, [u8]>, MetaError> {
        let reread = match self.reread.take() {
            None if result.is_ok() => return Ok(bytes.into()),
            None => Reread::new(disk_offset - self.config.location.offset, bytes.len()),
            Some(mut reread) => {
                reread.on_read(result.map(|()| bytes), &mut self.unreadable)?;
                reread
            }
        };

        let Some(offset) = reread.next_offset() else { return Ok(reread.into_bytes().into()) };
        self.pending.push(self.io.read(env, offset, BLOCK_BYTES)?);
        self.reread = Some(reread);
        Ok(Cow::default())
    }

    fn finish_stage(mut self: Box<Self>, env: &mut dyn Env, bytes: &[u8]) -> OpenResult {
        match std::mem::take(&mut self.stage) {
            OpenStage::Superblocks => self.on_superblocks(env, bytes),
            OpenStage::Anchor => {
                self.anchor = Anchor::decode(bytes);
                self.read_snapshot_header(env, 0)
            }
            OpenStage::SnapshotHeader { area } => self.on_snapshot_header(env, area, bytes),
            OpenStage::Ring(scan) => self.on_ring(env, scan, bytes),
            OpenStage::Image(mut snapshot) => {
                // The last block is padded.
                let piece = bytes.get(..snapshot.missing_bytes()).unwrap_or(bytes);
                snapshot.image.give(piece, &Kv::default());
                self.continue_image(env, snapshot)
            }
            OpenStage::Format { writes, initial } => self.continue_format(env, writes, initial),
            OpenStage::Repair(recovered) => self.flush(env, recovered),
            OpenStage::Flush(recovered) => {
                let Recovered { superblock, snapshot, log, .. } = &recovered;
                let journal = Journal::new(self.io, superblock, snapshot.as_ref(), log, self.config.planted);
                Ok(OpenProgress::Open(Box::new(journal), Box::new(recovered)))
            }
        }
    }

    fn on_superblocks(mut self: Box<Self>, env: &mut dyn Env, bytes: &[u8]) -> OpenResult {
        let mut versions = bytes.chunks(BLOCK_BYTES).filter_map(Superblock::version);
        if let Some(version) = versions.find(|version| *version != VERSION) {
            return Err(MetaError::OtherVersion(version));
        }

        self.superblocks = bytes.chunks(BLOCK_BYTES).filter_map(Superblock::decode).collect();
        self.are_superblocks_blank = bytes.iter().all(|byte| *byte == 0);

        let offset = self.geometry.anchor_offset();
        self.read(env, OpenStage::Anchor, offset, BLOCK_BYTES)
    }

    fn read_snapshot_header(self: Box<Self>, env: &mut dyn Env, area: usize) -> OpenResult {
        let offset = self.geometry.area_offset(area);
        self.read(env, OpenStage::SnapshotHeader { area }, offset, BLOCK_BYTES)
    }

    fn on_snapshot_header(mut self: Box<Self>, env: &mut dyn Env, area: usize, bytes: &[u8]) -> OpenResult {
        if let Some(header) = SnapshotHeader::decode(bytes) {
            self.snapshots.push(SnapshotRead { area, header, image: Decoder::default() });
        }
        if area + 1 < AREAS {
            return self.read_snapshot_header(env, area + 1);
        }

        // The same state may have been saved twice to free the ring. The log before the later start may then be overwritten.
        self.snapshots.sort_by_key(|snapshot| (snapshot.header.index, snapshot.header.log_start));
        let scan = self.plan_scan();
        self.read_ring(env, scan)
    }

    fn plan_scan(&self) -> RingScan {
        let Some(&Superblock { log_id, .. }) = self.superblocks.first() else {
            let has_traces =
                self.anchor.is_some() || !self.snapshots.is_empty() || !self.unreadable.is_empty();
            let seems_blank = self.are_superblocks_blank && !has_traces;
            return if seems_blank {
                RingScan::of_blank(self.geometry)
            } else {
                RingScan::whole(self.geometry)
            };
        };

        let newest = self.snapshots.iter().rfind(|snapshot| snapshot.header.log_id == log_id);
        let live = LiveLog { log_id, start: newest.map_or(0, |snapshot| snapshot.header.log_start) };
        RingScan::of_log(self.geometry, live, self.anchor.as_ref())
    }

    fn read_ring(self: Box<Self>, env: &mut dyn Env, scan: RingScan) -> OpenResult {
        let Some(slots) = scan.next_read() else { return self.choose_snapshot(env) };
        let offset = self.geometry.ring_offset(slots.start);
        self.read(env, OpenStage::Ring(scan), offset, slots.count() * BLOCK_BYTES)
    }

    fn on_ring(mut self: Box<Self>, env: &mut dyn Env, mut scan: RingScan, bytes: &[u8]) -> OpenResult {
        for block in bytes.chunks(BLOCK_BYTES).map(decode_log_block) {
            if scan.pass(block.as_ref().map(|(header, _)| header))
                && let Some((header, payload)) = block
            {
                self.log_blocks.insert(header.number, (header, payload.to_vec()));
            }
        }
        self.read_ring(env, scan)
    }

    /// The superblock, if its valid copies agree with each other and with the configuration.
    fn superblock(&self) -> Result<&Superblock, MetaError> {
        let anchor = self.anchor.as_ref().filter(|anchor| anchor.is_of_latest_formatting(&self.log_blocks));
        let superblock = self
            .superblocks
            .first()
            .or(anchor.map(|anchor| &anchor.superblock))
            .ok_or(MetaError::SuperblockDamaged)?;
        if self.superblocks.iter().any(|other| other != superblock) {
            return Err(MetaError::SuperblockDamaged);
        }
        if superblock.cluster != self.config.cluster {
            return Err(MetaError::OtherCluster(superblock.cluster));
        }
        if superblock.node != self.config.node {
            return Err(MetaError::OtherNode(superblock.node));
        }
        if superblock.geometry != self.geometry {
            return Err(MetaError::OtherSize);
        }
        Ok(superblock)
    }

    /// Continues when everything but the images has been read.
    fn choose_snapshot(mut self: Box<Self>, env: &mut dyn Env) -> OpenResult {
        if self.are_superblocks_blank && self.log_blocks.is_empty() && self.snapshots.is_empty() {
            return Ok(OpenProgress::Blank);
        }

        let log_id = self.superblock()?.log_id;
        self.anchor.take_if(|anchor| anchor.superblock.log_id != log_id);
        self.log_blocks.retain(|_, (header, _)| header.log_id == log_id);
        self.snapshots.retain(|snapshot| snapshot.header.log_id == log_id);

        match self.snapshots.pop() {
            Some(newest) => self.continue_image(env, newest),
            None => self.replay(env, None),
        }
    }

    /// Reads the next piece of an image, or verifies it after the last.
    fn continue_image(self: Box<Self>, env: &mut dyn Env, snapshot: SnapshotRead) -> OpenResult {
        let SnapshotHeader { index, len, .. } = snapshot.header;
        if len > self.geometry.image_bytes_max() {
            return Err(MetaError::SnapshotDamaged { index });
        }

        let bytes_left = snapshot.missing_bytes();
        if bytes_left > 0 {
            let offset = self.geometry.image_offset(snapshot.area, snapshot.image.given_bytes() as usize);
            let piece_bytes = bytes_left.min(IO_BYTES_MAX).next_multiple_of(BLOCK_BYTES);
            return self.read(env, OpenStage::Image(snapshot), offset, piece_bytes);
        }

        self.replay(env, Some(RecoveredSnapshot::new(snapshot.area, snapshot.header, snapshot.image)?))
    }

    fn recover(&self, snapshot: Option<RecoveredSnapshot>) -> Result<Recovered, MetaError> {
        let header = snapshot.as_ref().map(|snapshot| &snapshot.header);
        let log = recover(header, &self.log_blocks)?;
        self.check_unreadable(&log)?;
        if let Some(anchor) = &self.anchor {
            anchor.check_log(&log)?;
        }

        Ok(Recovered { superblock: self.superblock()?.clone(), snapshot, log, fill_nonce: None })
    }

    /// An unreadable block may hold a newer snapshot's header, or the last batch.
    fn check_unreadable(&self, log: &RecoveredLog) -> Result<(), MetaError> {
        if !log.rules_out_other_snapshot
            && (0..AREAS).any(|area| self.unreadable.contains(&self.geometry.area_offset(area)))
        {
            return Err(MetaError::SnapshotDamaged { index: log.snapshot_index });
        }

        let mut end = log.next_number..log.next_number + log.torn_blocks.max(1);
        match end.find(|number| self.unreadable.contains(&self.geometry.ring_offset(*number))) {
            Some(block) => Err(MetaError::LogDamaged { block, last: block }),
            None => Ok(()),
        }
    }

    fn replay(mut self: Box<Self>, env: &mut dyn Env, snapshot: Option<RecoveredSnapshot>) -> OpenResult {
        let recovered = self.recover(snapshot)?;
        let Recovered { superblock, snapshot, log, .. } = &recovered;

        // In a group that an older version has founded, the superblock alone is a state.
        if snapshot.is_none() && log.entries.is_empty() && superblock.voters.is_empty() {
            return Ok(OpenProgress::Blank);
        }

        let zeroes = vec![0; log.torn_blocks as usize * BLOCK_BYTES];
        let mut tokens = self.io.write_ring(env, log.next_number, &zeroes)?;
        if self.superblocks.is_empty() {
            tokens.push(self.io.write(env, 0, &superblock.encode().repeat(SUPER_BLOCKS as usize))?);
        }

        if tokens.is_empty() {
            self.flush(env, recovered)
        } else {
            self.enter(OpenStage::Repair(recovered), tokens)
        }
    }

    /// Makes the next write, or opens the region after the last.
    fn continue_format(
        mut self: Box<Self>,
        env: &mut dyn Env,
        mut writes: VecDeque<RegionWrite>,
        initial: InitialState,
    ) -> OpenResult {
        if let Some(write) = writes.pop_front() {
            let token = self.io.write(env, write.offset, &write.bytes)?;
            return self.enter(OpenStage::Format { writes, initial }, vec![token]);
        }

        let recovered = match initial {
            InitialState::Founded(StoredSnapshot { area, header, image }) => {
                let mut decoder = Decoder::default();
                decoder.give(&image, &Kv::default());
                self.recover(Some(RecoveredSnapshot::new(area, header, decoder)?))?
            }
            InitialState::Empty(grant) => {
                let mut empty = self.recover(None)?;
                empty.log.hard = grant.hard;
                empty.fill_nonce = Some(grant.nonce);
                empty
            }
        };
        self.flush(env, recovered)
    }

    fn flush(mut self: Box<Self>, env: &mut dyn Env, recovered: Recovered) -> OpenResult {
        let token = self.io.flush(env);
        self.enter(OpenStage::Flush(recovered), vec![token])
    }
}
