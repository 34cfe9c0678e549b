//! Opening the journal: reads the whole region (superblocks, snapshot heads, ring, then the newest
//! snapshot), decides what counts, erases what a torn write left, and flushes the device, because an
//! earlier run's last write may sit in its cache and everything read is from now on treated as durable.

use crate::blocks::{Geometry, Hard, Head, SUPER_BLOCKS, Super, VERSION, decode_log_block};
use crate::bounds::{IO_BYTES_MAX, REGION_BYTES_MIN};
use crate::error::MetaError;
use crate::journal::{Blocks, Journal, Ops, RegionLocation};
use crate::planted::Planted;
use crate::recover::{Log, recover};
use crate::region::Bootstrap;
use crate::reread::Reread;
use reactor::{DiskError, DiskOp, Env, Token};
use std::borrow::Cow;
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, ClusterId, NodeId};

/// What the journal remembered.
#[derive(Debug)]
pub struct Recovered {
    /// The newest snapshot: index, term and image bytes.
    pub snapshot: Option<(u64, u64, Vec<u8>)>,
    /// The log after it.
    pub log: Log,
    /// The voters the group was created with, before any change, where an older version has founded it.
    pub founders: Vec<NodeId>,
    /// See `Super::owes`.
    pub owes: u64,
    /// The region has just been formatted to be filled, in answer to `Body::Waits` with this number.
    pub filling: Option<u64>,
}

/// What a region that is formatted begins with.
#[derive(Clone, Debug)]
pub enum Begin {
    /// Nothing: a leader fills it.
    Empty {
        /// The leader's term, and the vote of that term: it is the leader's, whatever this node once promised.
        hard: Hard,
        /// See `Super::owes`.
        owes: u64,
        /// See `Recovered::filling`.
        nonce: u64,
    },
    /// A group's first state.
    State(Box<Bootstrap>),
}

/// Who is opening.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The voter.
    pub node: NodeId,
}

#[derive(Debug)]
enum OpenStage {
    Supers,
    Head(usize),
    Ring(u64),
    /// The region has no state: it never had one, or was about to get one.
    Blank,
    /// These writes are left.
    Format(VecDeque<(u64, Vec<u8>)>),
    Image {
        head: Head,
        area: usize,
        done: usize,
    },
    Erase,
    Flush,
}

/// A journal being opened.
#[derive(Debug)]
pub struct Opening {
    ops: Ops,
    who: Identity,
    geometry: Geometry,
    planted: Planted,
    step: OpenStage,
    waiting: Vec<u64>,
    supers: Vec<Option<Super>>,
    reread: Option<Reread>,
    /// The offsets of the blocks that could not be read.
    unreadable: Vec<u64>,
    blank: bool,
    heads: Vec<Option<Head>>,
    found: Blocks,
    image: Vec<u8>,
    begins: Option<Begin>,
    journal: Option<Journal>,
    recovered: Option<Recovered>,
}

/// How far opening is.
pub enum Progress {
    /// Go on.
    Busy(Box<Opening>),
    /// The region is blank: `Opening::format` makes it another.
    Blank,
    /// Done.
    Open(Box<Journal>, Recovered),
}

impl Opening {
    fn new(
        env: &mut dyn Env,
        place: RegionLocation,
        len_bytes: u64,
        who: Identity,
        planted: Planted,
    ) -> Result<Self, MetaError> {
        let block = BLOCK_BYTES as u64;
        let info = env.disk_info(place.disk).ok_or(MetaError::Config("no such disk"))?;
        if len_bytes < REGION_BYTES_MIN || !place.offset.is_multiple_of(block) {
            return Err(MetaError::Config("the metadata region is too small or not aligned to 4096 bytes"));
        }
        if place.offset.checked_add(len_bytes).is_none_or(|end| end > info.size_bytes) {
            return Err(MetaError::Config("the metadata region lies outside the disk"));
        }
        let ops = Ops::new(place, env.random() as u32);
        Ok(Self {
            ops,
            who,
            geometry: Geometry::of_region(len_bytes),
            planted,
            step: OpenStage::Supers,
            waiting: Vec::new(),
            supers: Vec::new(),
            reread: None,
            unreadable: Vec::new(),
            blank: true,
            heads: Vec::new(),
            found: Blocks::new(),
            image: Vec::new(),
            begins: None,
            journal: None,
            recovered: None,
        })
    }

    /// Starts to read.
    pub fn start(
        env: &mut dyn Env,
        place: RegionLocation,
        len_bytes: u64,
        who: Identity,
        planted: Planted,
    ) -> Result<Self, MetaError> {
        let mut this = Self::new(env, place, len_bytes, who, planted)?;
        let first = this.ops.read(env, 0, SUPER_BLOCKS as usize * BLOCK_BYTES)?;
        this.waiting.push(first);
        Ok(this)
    }

    /// Formats the region, whatever is in it: nothing of it counts any more.
    pub fn format(
        env: &mut dyn Env,
        place: RegionLocation,
        len_bytes: u64,
        who: Identity,
        planted: Planted,
        begin: Begin,
    ) -> Result<Self, MetaError> {
        let log_id = env.random();
        let mut this = Self::new(env, place, len_bytes, who, planted)?;
        let owes = if let Begin::Empty { owes, .. } = begin { owes } else { 0 };
        let Identity { cluster, node } = this.who;
        let new = Super { cluster, node, log_id, geometry: this.geometry, voters: Vec::new(), owes };
        let writes = match &begin {
            Begin::Empty { .. } => new.copies(),
            Begin::State(state) => state.writes(len_bytes, log_id)?,
        };
        this.supers = vec![Some(new)];
        this.begins = Some(begin);
        this.format_next(env, writes.into())?;
        Ok(this)
    }

    /// Submits what was refused.
    pub fn retry(&mut self, env: &mut dyn Env) {
        self.ops.retry(env);
        if let Some(journal) = &mut self.journal {
            journal.ops.retry(env);
        }
    }

    /// Operations that the device has and has not finished.
    pub fn in_flight(&self) -> Vec<u64> {
        let ops = self.journal.as_ref().map_or(&self.ops, |journal| &journal.ops);
        self.waiting.iter().copied().filter(|op| !ops.is_refused(*op)).collect()
    }

    /// Takes a completion.
    pub fn on_disk(
        mut self: Box<Self>,
        env: &mut dyn Env,
        token: Token,
        result: Result<(), DiskError>,
        op: &DiskOp,
    ) -> Result<Progress, MetaError> {
        let Some(at) = self.waiting.iter().position(|waiting| *waiting == token.0) else {
            return Ok(Progress::Busy(self));
        };
        self.waiting.swap_remove(at);
        let bytes = match op {
            DiskOp::Read { offset, buf } => match self.took_read(env, *offset, buf.as_slice(), result)? {
                Some(bytes) => bytes,
                None => return Ok(Progress::Busy(self)),
            },
            _ => result.map(|()| Cow::default())?,
        };

        let bytes = &*bytes;
        match &self.step {
            OpenStage::Supers => self.took_supers(env, bytes)?,
            OpenStage::Head(area) => {
                let area = *area;
                self.took_head(env, area, bytes)?;
            }
            OpenStage::Ring(next) => {
                let next = *next;
                self.took_ring(env, next, bytes)?;
            }
            OpenStage::Blank => {}
            OpenStage::Format(_) => {
                if let OpenStage::Format(left) = std::mem::replace(&mut self.step, OpenStage::Blank) {
                    self.format_next(env, left)?;
                }
            }
            OpenStage::Image { .. } => self.took_image(env, bytes)?,
            OpenStage::Erase if !self.waiting.is_empty() => {}
            OpenStage::Erase => self.flush(env),
            OpenStage::Flush => {
                if let (Some(journal), Some(recovered)) = (self.journal.take(), self.recovered.take()) {
                    return Ok(Progress::Open(Box::new(journal), recovered));
                }
            }
        }
        if matches!(self.step, OpenStage::Blank) {
            return Ok(Progress::Blank);
        }
        Ok(Progress::Busy(self))
    }

    /// What the present step has asked for; `None` while that is read again.
    fn took_read<'a>(
        &mut self,
        env: &mut dyn Env,
        offset: u64,
        bytes: &'a [u8],
        result: Result<(), DiskError>,
    ) -> Result<Option<Cow<'a, [u8]>>, MetaError> {
        let reread = match self.reread.take() {
            None if result.is_ok() => return Ok(Some(bytes.into())),
            None => Reread::new(offset - self.ops.place().offset, bytes.len()),
            Some(mut reread) => {
                reread.take(result.map(|()| bytes), &mut self.unreadable)?;
                reread
            }
        };

        let Some(wanted) = reread.wanted() else { return Ok(Some(reread.bytes.into())) };
        self.waiting.push(self.ops.read(env, wanted, BLOCK_BYTES)?);
        self.reread = Some(reread);
        Ok(None)
    }

    /// An unreadable block may hold a newer snapshot's head, or the last batch. Neither is taken for a torn write.
    fn check_unreadable(&self, log: &Log, index: u64) -> Result<(), MetaError> {
        if (0..2).any(|area| self.unreadable.contains(&self.geometry.area_offset(area))) {
            return Err(MetaError::SnapshotDamaged { index });
        }

        let mut end = log.next_number..log.next_number + log.erase.max(1);
        match end.find(|number| self.unreadable.contains(&self.geometry.ring_offset(*number))) {
            Some(block) => Err(MetaError::LogDamaged { block, last: block }),
            None => Ok(()),
        }
    }

    /// Writes the next piece, or goes on with what was written.
    fn format_next(
        &mut self,
        env: &mut dyn Env,
        mut left: VecDeque<(u64, Vec<u8>)>,
    ) -> Result<(), MetaError> {
        if let Some((offset, bytes)) = left.pop_front() {
            self.step = OpenStage::Format(left);
            let op = self.ops.write(env, offset, &bytes)?;
            self.waiting.push(op);
            return Ok(());
        }
        let log_id = self.check_super()?;
        match &self.begins {
            Some(Begin::State(state)) => {
                let (head, image) = state.snapshot(self.geometry, log_id)?;
                self.image = image;
                self.assemble(env, log_id, Some((head, 0)))
            }
            _ => self.assemble(env, log_id, None),
        }
    }

    fn took_supers(&mut self, env: &mut dyn Env, bytes: &[u8]) -> Result<(), MetaError> {
        if let Some(version) = bytes.chunks(BLOCK_BYTES).filter_map(Super::version).find(|v| *v != VERSION) {
            return Err(MetaError::OtherVersion(version));
        }
        self.supers = bytes.chunks(BLOCK_BYTES).map(Super::decode).collect();
        self.blank = bytes.iter().all(|byte| *byte == 0);
        self.read_head(env, 0)
    }

    fn read_head(&mut self, env: &mut dyn Env, area: usize) -> Result<(), MetaError> {
        self.step = OpenStage::Head(area);
        let op = self.ops.read(env, self.geometry.area_offset(area), BLOCK_BYTES)?;
        self.waiting.push(op);
        Ok(())
    }

    fn took_head(&mut self, env: &mut dyn Env, area: usize, bytes: &[u8]) -> Result<(), MetaError> {
        self.heads.push(Head::decode(bytes));
        if area == 0 { self.read_head(env, 1) } else { self.read_ring(env, 0) }
    }

    fn read_ring(&mut self, env: &mut dyn Env, from: u64) -> Result<(), MetaError> {
        let blocks = (self.geometry.ring_blocks - from).min((IO_BYTES_MAX / BLOCK_BYTES) as u64);
        self.step = OpenStage::Ring(from);
        let op = self.ops.read(env, self.geometry.ring_offset(from), blocks as usize * BLOCK_BYTES)?;
        self.waiting.push(op);
        Ok(())
    }

    fn took_ring(&mut self, env: &mut dyn Env, from: u64, bytes: &[u8]) -> Result<(), MetaError> {
        let mut place = from;
        for block in bytes.chunks(BLOCK_BYTES) {
            if let Some((head, payload)) = decode_log_block(block)
                && head.number % self.geometry.ring_blocks == place
            {
                self.found.insert(head.number, (head, payload.to_vec()));
            }
            place += 1;
        }
        if place < self.geometry.ring_blocks {
            return self.read_ring(env, place);
        }
        if self.supers.iter().any(Option::is_some) {
            return self.found_all(env);
        }
        // Only a region without any trace of an earlier life may be formatted.
        if !self.blank || !self.found.is_empty() || self.heads.iter().any(Option::is_some) {
            return Err(MetaError::SuperblockDamaged);
        }
        self.step = OpenStage::Blank;
        Ok(())
    }

    fn check_super(&self) -> Result<u64, MetaError> {
        let known = self.supers.iter().flatten().next().ok_or(MetaError::SuperblockDamaged)?;
        if self.supers.iter().flatten().any(|other| other != known) {
            return Err(MetaError::SuperblockDamaged);
        }
        if known.cluster != self.who.cluster {
            return Err(MetaError::OtherCluster(known.cluster));
        }
        if known.node != self.who.node {
            return Err(MetaError::OtherNode(known.node));
        }
        if known.geometry != self.geometry {
            return Err(MetaError::OtherSize);
        }
        Ok(known.log_id)
    }

    /// Everything but the snapshot's data has been read.
    fn found_all(&mut self, env: &mut dyn Env) -> Result<(), MetaError> {
        let log_id = self.check_super()?;
        self.found.retain(|_, (head, _)| head.log_id == log_id);
        // The same state may have been saved twice to free the log: what lies before the later start may be overwritten.
        let newest = self
            .heads
            .iter()
            .enumerate()
            .filter_map(|(area, head)| head.filter(|head| head.log_id == log_id).map(|head| (head, area)))
            .max_by_key(|(head, _)| (head.index, head.log_start));
        match newest {
            Some((head, area)) if head.len > self.geometry.image_bytes_max() => {
                let _ = area;
                Err(MetaError::SnapshotDamaged { index: head.index })
            }
            Some((head, area)) => self.read_image(env, head, area, 0),
            None => self.assemble(env, log_id, None),
        }
    }

    fn read_image(
        &mut self,
        env: &mut dyn Env,
        head: Head,
        area: usize,
        done: usize,
    ) -> Result<(), MetaError> {
        let rest = (head.len as usize).saturating_sub(done);
        if rest == 0 {
            self.image.truncate(head.len as usize);
            if crc32fast::hash(&self.image) != head.crc {
                return Err(MetaError::SnapshotDamaged { index: head.index });
            }
            return self.assemble(env, head.log_id, Some((head, area)));
        }
        let len = rest.min(IO_BYTES_MAX).div_ceil(BLOCK_BYTES) * BLOCK_BYTES;
        let offset = self.geometry.area_offset(area) + (BLOCK_BYTES + done) as u64;
        self.step = OpenStage::Image { head, area, done };
        let op = self.ops.read(env, offset, len)?;
        self.waiting.push(op);
        Ok(())
    }

    fn took_image(&mut self, env: &mut dyn Env, bytes: &[u8]) -> Result<(), MetaError> {
        let OpenStage::Image { head, area, done } = self.step else { return Ok(()) };
        self.image.extend_from_slice(bytes);
        self.read_image(env, head, area, done + bytes.len())
    }

    fn assemble(
        &mut self,
        env: &mut dyn Env,
        log_id: u64,
        snapshot: Option<(Head, usize)>,
    ) -> Result<(), MetaError> {
        let head = snapshot.map(|(head, _)| head);
        let mut log = recover(head.as_ref(), &self.found)?;
        self.check_unreadable(&log, head.map_or(0, |head| head.index))?;
        self.found.clear();
        let known = self.supers.iter().flatten().next();
        let founders = known.map(|known| known.voters.clone()).unwrap_or_default();
        let owes = known.map_or(0, |known| known.owes);
        // Of an older version's founders the superblock alone says who the members are.
        if head.is_none() && log.entries.is_empty() && founders.is_empty() && self.begins.is_none() {
            self.step = OpenStage::Blank;
            return Ok(());
        }
        let mut filling = None;
        if let Some(Begin::Empty { hard, nonce, .. }) = &self.begins {
            (log.hard, filling) = (*hard, Some(*nonce));
        }
        let place = self.ops.place();
        let ops = std::mem::replace(&mut self.ops, Ops::new(place, 0));
        let mut journal = Journal::new(ops, self.geometry, log_id, self.planted);
        journal.next_number = log.next_number;
        journal.next_batch = log.next_batch;
        journal.log_start = head.map_or(0, |head| head.log_start);
        journal.batches = log.batches.iter().copied().collect();
        journal.newest_area = snapshot.map_or(1, |(_, area)| area);
        journal.snapshot_index = head.map_or(0, |head| head.index);
        journal.hard = log.hard;
        let erase = log.erase as usize * BLOCK_BYTES;
        if erase > 0 {
            self.waiting = journal.write_ring(env, log.next_number, &vec![0; erase])?;
            self.step = OpenStage::Erase;
        }
        let image = std::mem::take(&mut self.image);
        let snapshot = head.map(|head| (head.index, head.term, image));
        self.recovered = Some(Recovered { snapshot, log, founders, owes, filling });
        self.journal = Some(journal);
        if erase == 0 {
            self.flush(env);
        }
        Ok(())
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.step = OpenStage::Flush;
        if let Some(journal) = &mut self.journal {
            self.waiting = vec![journal.ops.flush(env)];
        }
    }
}
