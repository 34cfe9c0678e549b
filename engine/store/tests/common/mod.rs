//! A disk in memory whose power can be cut, and an environment around it.
#![allow(dead_code, missing_docs, clippy::unwrap_used, clippy::expect_used)]

pub mod aging;
pub mod coded;
pub mod model;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use engine_store::*;
use reactor::*;
use wire::*;

pub const B: usize = BLOCK_BYTES;
/// Where a new slice has its spare superblock.
pub const SPARE_BLOCK: u64 = 511;
type Block = Rc<[u8]>;

/// Where the SSD of a pair lies among the test's bytes, and its size.
pub const SSD_AT: u64 = 1 << 50;
pub const SSD_BYTES: u64 = 82 << 20;
/// What an operation of an SSD takes, where time passes.
const SSD_NS: u64 = 100_000;

/// What the slice lies on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Medium {
    Flash,
    HardDisk,
    /// A hard disk behind the smallest share of an SSD.
    Pair,
}

/// How the device keeps what it was given.
#[derive(Clone, Copy, Debug)]
pub struct DiskKind {
    /// Unit that is never torn.
    pub atomic: usize,
    /// Completed writes that were not marked durable survive.
    pub write_through: bool,
    /// Pieces in which it wants to know what is free; 0: it does not.
    pub discard: u32,
    /// Completions come in any order, else in order of submission.
    pub reorder: bool,
    pub medium: Medium,
}

impl Default for DiskKind {
    fn default() -> Self {
        Self { atomic: 4096, write_through: true, discard: 4096, reorder: true, medium: Medium::Flash }
    }
}

struct InFlight {
    op: DiskOp,
    token: Token,
    volatile_at_submit: usize,
    /// Where its device begins.
    base: u64,
    /// When it ends, unless the head decides that.
    ends: Option<u64>,
}

fn offset_of(op: &mut DiskOp) -> Option<&mut u64> {
    match op {
        DiskOp::Read { offset, .. }
        | DiskOp::ReadParts { offset, .. }
        | DiskOp::Write { offset, .. }
        | DiskOp::Discard { offset, .. } => Some(offset),
        DiskOp::Flush => None,
    }
}

/// The environment: one sparse disk, seeded randomness.
pub struct TestEnv {
    pub arena: Arena,
    pub kind: DiskKind,
    pub size: u64,
    stable: BTreeMap<u64, Block>,
    /// What reads see beyond `stable`.
    cached: BTreeMap<u64, Block>,
    /// Completed writes that a cut may lose, in order.
    volatile: Vec<(u64, Block)>,
    in_flight: Vec<InFlight>,
    rng: u64,
    pub fail_writes: bool,
    pub fail_reads: bool,
    /// Blocks of the disk that cannot be read this many times, or until they are written again.
    pub unreadable: BTreeMap<u64, u32>,
    pub fail_discards: bool,
    /// Writes that still succeed, and how all later ones fail.
    pub writes_left: Option<(u64, DiskError)>,
    /// Of each device.
    pub queue_max: usize,
    /// Forget blocks of data, keep those of the format: for sizes that memory does not hold.
    pub drop_data: bool,
    /// With `drop_data`, whether each of the first blocks has ever been written.
    pub touched: Vec<bool>,
    pub writes: u64,
    pub reads: u64,
    pub bytes_written: u64,
    pub discards: u64,
    pub discarded: u64,
    /// Writes to the first device that begin with a commit block.
    pub commits_on_disk: u64,
    /// With it, time passes.
    pub head: Option<sim_env::disk::Head>,
    pub time: u64,
    pair: Option<DiskSuper>,
    /// The blocks that the offline check has read singly, in order.
    checked: std::cell::RefCell<Vec<u64>>,
}

impl TestEnv {
    /// The blocks that would take space in a sparse file.
    pub fn written_blocks(&self) -> u64 {
        (self.stable.len() + self.cached.keys().filter(|block| !self.stable.contains_key(block)).count())
            as u64
    }

    pub fn new(size: u64, kind: DiskKind, seed: u64) -> Self {
        Self {
            arena: Arena::new(64 << 20).unwrap(),
            kind,
            size,
            stable: BTreeMap::new(),
            cached: BTreeMap::new(),
            volatile: Vec::new(),
            in_flight: Vec::new(),
            rng: seed,
            fail_writes: false,
            fail_reads: false,
            unreadable: BTreeMap::new(),
            fail_discards: false,
            writes_left: None,
            queue_max: 4096,
            drop_data: false,
            touched: Vec::new(),
            writes: 0,
            reads: 0,
            bytes_written: 0,
            discards: 0,
            discarded: 0,
            commits_on_disk: 0,
            head: None,
            time: 1,
            pair: None,
            checked: Default::default(),
        }
    }

    /// Another device with all that this one has stored.
    pub fn copy(&self) -> Self {
        Self {
            stable: self.stable.clone(),
            pair: self.pair.clone(),
            ..Self::new(self.size, self.kind, self.rng)
        }
    }

    /// The stored blocks that begin like this.
    pub fn blocks_with<'a>(&'a self, magic: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
        self.stable
            .iter()
            .map(|(block, bytes)| (*block, &**bytes))
            .filter(move |(_, bytes)| bytes.starts_with(magic))
    }

    pub fn reseed(&mut self, seed: u64) {
        self.rng = seed;
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.random() % n.max(1)
    }

    /// Where the slice's first block lies.
    pub fn first_byte(&self) -> u64 {
        self.pair.as_ref().map_or(1 << 20, |disk| SSD_AT + disk.fast.as_ref().unwrap().share.offset)
    }

    /// Where a block of the slice lies among the test's blocks.
    pub fn block_of(&self, addr: u64) -> u64 {
        let front = self.pair.as_ref().and_then(|disk| disk.front_of(0)).map_or(0, |(_, len)| len);
        let offset = addr * B as u64;
        (if offset < front { self.first_byte() + offset } else { (1 << 20) + offset - front }) / B as u64
    }

    /// The operation that ends next.
    fn next_to_end(&mut self) -> usize {
        let Some(head) = &mut self.head else {
            return if self.kind.reorder { self.below(self.in_flight.len() as u64) as usize } else { 0 };
        };
        loop {
            let token = head.ended(self.time, 1).map(Token);
            let has_ended =
                |op: &InFlight| token.map_or(op.ends == Some(self.time), |token| token == op.token);
            if let Some(at) = self.in_flight.iter().position(has_ended) {
                return at;
            }
            self.time = self.in_flight.iter().filter_map(|op| op.ends).chain(head.next_at()).min().unwrap();
        }
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The operations that are in flight reach the medium only after `meanwhile`.
    pub fn delay_in_flight(&mut self, meanwhile: impl FnOnce(&mut Self)) {
        let delayed = std::mem::take(&mut self.in_flight);
        meanwhile(self);
        self.in_flight.extend(delayed);
    }

    fn look(&self, block: u64) -> Option<&Block> {
        self.cached.get(&block).or_else(|| self.stable.get(&block))
    }

    pub fn read_bytes(&self, offset: u64, buf: &mut [u8]) {
        for (i, to) in buf.chunks_mut(B).enumerate() {
            match self.look(offset / B as u64 + i as u64) {
                Some(block) => to.copy_from_slice(&block[..to.len()]),
                None => to.fill(0),
            }
        }
    }

    pub fn write_bytes(&mut self, offset: u64, bytes: &[u8]) {
        for (i, from) in bytes.chunks(B).enumerate() {
            let mut block = vec![0; B];
            block[..from.len()].copy_from_slice(from);
            self.stable.insert(offset / B as u64 + i as u64, block.into());
        }
    }

    /// These blocks read as zeroes.
    pub fn erase(&mut self, blocks: std::ops::Range<u64>) {
        self.stable.retain(|block, _| !blocks.contains(block));
    }

    pub fn repair(&mut self, repair: &Repair) {
        let devices = self.pair.clone().map_or(Joined::alone(0), |disk| Joined::new(0, SSD_AT, disk));
        let (base, offset) = devices.locate(repair.offset).unwrap();
        self.write_bytes(base + offset, &repair.bytes);
    }

    /// Flips bits of a byte on the device.
    pub fn damage(&mut self, offset: u64) {
        let block = offset / B as u64;
        let mut bytes = self.look(block).map_or(vec![0; B], |b| b.to_vec());
        bytes[(offset % B as u64) as usize] ^= 0x55;
        self.cached.remove(&block);
        self.stable.insert(block, bytes.into());
    }

    /// These blocks of the disk cannot be read any more.
    pub fn lose(&mut self, blocks: impl IntoIterator<Item = u64>) {
        self.unreadable.extend(blocks.into_iter().map(|block| (block, u32::MAX)));
    }

    fn is_unreadable(&mut self, offset: u64, len: usize) -> bool {
        let first = offset / B as u64;
        let Some((_, left)) = self.unreadable.range_mut(first..first + (len / B) as u64).next() else {
            return false;
        };
        *left = left.saturating_sub(1);
        self.unreadable.retain(|_, left| *left > 0);
        true
    }

    fn blocks_of(offset: u64, bufs: &[IoBuf]) -> Vec<(u64, Block)> {
        let chunks = bufs.iter().flat_map(|b| b.as_slice().chunks(B));
        (offset / B as u64..).zip(chunks).map(|(at, bytes)| (at, Block::from(bytes))).collect()
    }

    /// Completes one operation and returns what the store is to be told.
    pub fn complete(&mut self) -> Option<(Token, Result<(), DiskError>, DiskOp)> {
        if self.in_flight.is_empty() {
            return None;
        }
        let at = self.next_to_end();
        let ending = self.in_flight.remove(at);
        let base = ending.base;
        let (token, result, mut op) = self.carry_out(ending)?;
        offset_of(&mut op).into_iter().for_each(|offset| *offset -= base);
        Some((token, result, op))
    }

    fn carry_out(&mut self, ending: InFlight) -> Option<(Token, Result<(), DiskError>, DiskOp)> {
        let InFlight { mut op, token, volatile_at_submit, base, .. } = ending;
        let mut result = Ok(());
        if let (DiskOp::Write { .. }, Some((left, error))) = (&op, &mut self.writes_left) {
            if *left == 0 {
                return Some((token, Err(*error), op));
            }
            *left -= 1;
        }
        match &mut op {
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } if self.fail_reads => {
                result = Err(DiskError::Io(5))
            }
            DiskOp::Write { .. } if self.fail_writes => result = Err(DiskError::Io(5)),
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } => {
                result = op.fill(|offset, to| {
                    self.read_bytes(offset, to);
                    if self.is_unreadable(offset, to.len()) { Err(DiskError::Io(5)) } else { Ok(()) }
                });
            }
            DiskOp::Write { offset, bufs, durable } => {
                if self.drop_data {
                    let chunks = bufs.iter().flat_map(|b| b.as_slice().chunks(B));
                    for (block, bytes) in (*offset / B as u64..).zip(chunks) {
                        if let Some(is_touched) = self.touched.get_mut(block as usize) {
                            *is_touched = true;
                        }
                        if bytes.starts_with(b"DRY") {
                            self.stable.insert(block, bytes.into());
                        } else {
                            self.stable.remove(&block);
                        }
                    }
                    return Some((token, result, op));
                }
                for (block, bytes) in Self::blocks_of(*offset, bufs) {
                    self.unreadable.remove(&block);
                    if *durable || self.kind.write_through {
                        self.cached.remove(&block);
                        self.stable.insert(block, bytes);
                    } else {
                        self.cached.insert(block, bytes.clone());
                        self.volatile.push((block, bytes));
                    }
                }
            }
            DiskOp::Flush => {
                let before = ..volatile_at_submit.min(self.volatile.len());
                self.stable.extend(
                    self.volatile.extract_if(before, |(block, _)| (*block * B as u64) & SSD_AT == base),
                );
                let left: Vec<u64> = self.volatile.iter().map(|v| v.0).collect();
                self.cached.retain(|block, _| left.contains(block));
            }
            DiskOp::Discard { .. } if self.fail_discards => result = Err(DiskError::Io(95)),
            DiskOp::Discard { offset, len } => {
                self.discarded += *len;
                self.discard(*offset, *len);
            }
        }
        Some((token, result, op))
    }

    /// A range whose contents nobody needs may hold what it held, zeroes, or anything else.
    fn discard(&mut self, offset: u64, len: u64) {
        let first = offset / B as u64;
        let left = self.below(3);
        let garbage: Block = (0..B).map(|i| (i as u8) ^ 0xa5).collect();
        for block in first..first + len / B as u64 {
            if left == 0 || self.look(block).is_none() {
                continue;
            }
            self.cached.remove(&block);
            self.volatile.retain(|(at, _)| *at != block);
            self.stable.insert(block, if left == 1 { vec![0; B].into() } else { garbage.clone() });
        }
    }

    /// Cuts the power: of everything not yet durable, each atomic unit may have reached the medium or not,
    /// in any order.
    pub fn power_cut(&mut self) {
        let mut maybe: Vec<(u64, Block)> = std::mem::take(&mut self.volatile);
        for InFlight { op, .. } in std::mem::take(&mut self.in_flight) {
            match op {
                DiskOp::Write { offset, bufs, .. } => maybe.extend(Self::blocks_of(offset, &bufs)),
                // Done, or not.
                DiskOp::Discard { offset, len } => self.discard(offset, len),
                DiskOp::Read { .. } | DiskOp::ReadParts { .. } | DiskOp::Flush => {}
            }
        }
        let bias = self.below(4);
        for i in (1..maybe.len()).rev() {
            let j = self.below(i as u64 + 1) as usize;
            maybe.swap(i, j);
        }
        for (block, bytes) in maybe {
            let mut now = self.stable.get(&block).map_or(vec![0; B], |b| b.to_vec());
            for (to, from) in now.chunks_mut(self.kind.atomic).zip(bytes.chunks(self.kind.atomic)) {
                let lands = match bias {
                    0 => self.below(2) == 0,
                    1 => self.below(10) == 0,
                    2 => self.below(10) != 0,
                    _ => self.below(3) != 0,
                };
                if lands {
                    to.copy_from_slice(from);
                }
            }
            self.stable.insert(block, now.into());
        }
        self.cached.clear();
    }
}

impl Clock for TestEnv {
    fn now(&self) -> Mono {
        Mono(self.time)
    }
    fn wall(&self) -> WallMs {
        WallMs(1)
    }
}
impl Rng for TestEnv {
    fn random(&mut self) -> u64 {
        self.rng = self.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.rng;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }
}
impl Timers for TestEnv {
    fn set_timer(&mut self, _: Mono, _: Token) {
        panic!("the store needs no timer");
    }
}
impl Disk for TestEnv {
    fn disk_info(&self, _: DiskIndex) -> Option<DiskInfo> {
        Some(DiskInfo {
            size_bytes: self.size,
            write_through: self.kind.write_through,
            discard_bytes: self.kind.discard,
        })
    }
    fn submit(&mut self, disk: DiskIndex, mut op: DiskOp, token: Token) -> Result<(), (Full, DiskOp)> {
        let is_ssd = self.pair.is_some() && disk == DiskIndex(1);
        let (base, size) = if is_ssd { (SSD_AT, SSD_BYTES) } else { (0, self.size) };
        let of_device = || self.in_flight.iter().filter(|other| other.base == base).count();
        if self.in_flight.len() >= self.queue_max && of_device() >= self.queue_max {
            return Err((Full, op));
        }
        match &op {
            DiskOp::Read { offset, buf } => {
                assert!(offset.is_multiple_of(B as u64) && buf.len().is_multiple_of(B));
                assert!(offset + buf.len() as u64 <= size);
                self.reads += 1;
            }
            DiskOp::ReadParts { bufs, .. } => {
                assert!(bufs.len() <= IOV_MAX && !bufs.is_empty());
                self.reads += 1;
            }
            DiskOp::Write { offset, bufs, .. } => {
                assert!(bufs.len() <= IOV_MAX && !bufs.is_empty());
                let len: usize = bufs.iter().map(IoBuf::len).sum();
                assert!(offset.is_multiple_of(B as u64) && len.is_multiple_of(B));
                assert!(offset + len as u64 <= size);
                self.commits_on_disk += u64::from(!is_ssd && bufs[0].as_slice().starts_with(b"DRYC"));
                self.writes += 1;
                self.bytes_written += len as u64;
            }
            DiskOp::Discard { offset, len } => {
                let piece = u64::from(self.kind.discard);
                assert!(*len > 0 && (offset | len).is_multiple_of(B as u64) && offset + len <= size);
                // A planted bug names single blocks.
                assert!(*len == B as u64 || offset.is_multiple_of(piece) && len.is_multiple_of(piece));
                self.discards += 1;
            }
            _ => {}
        }
        let volatile_at_submit = self.volatile.len();
        let mut ends = Some(self.time + SSD_NS);
        if let Some(head) = self.head.as_mut().filter(|_| !is_ssd && self.kind.medium != Medium::Flash) {
            head.submit(token.0, &op, self.kind.write_through, self.time);
            ends = None;
        }
        offset_of(&mut op).into_iter().for_each(|offset| *offset += base);
        self.in_flight.push(InFlight { op, token, volatile_at_submit, base, ends });
        Ok(())
    }
}
impl Net for TestEnv {
    fn listen(&mut self, _: SocketAddr, _: Framing, _: Token) -> Result<SocketAddr, NetError> {
        unreachable!()
    }
    fn connect(&mut self, _: SocketAddr, _: Framing) -> ConnId {
        unreachable!()
    }
    fn send(&mut self, _: ConnId, _: Frame) -> Result<(), Full> {
        unreachable!()
    }
    fn send_bytes(&mut self, _: ConnId, _: IoBuf) -> Result<(), Full> {
        unreachable!()
    }
    fn close(&mut self, _: ConnId, _: bool) {
        unreachable!()
    }
}
impl Mesh for TestEnv {
    fn core(&self) -> CoreId {
        CoreId(0)
    }
    fn post(&mut self, _: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        Err((Full, msg))
    }
}
impl Buffers for TestEnv {
    fn arena(&self) -> &Arena {
        &self.arena
    }
}

pub const CLUSTER: ClusterId = ClusterId(7);
pub const TOKENS: TokenRange = TokenRange { first: 1 << 56, count: 4096 };

pub fn object(image: u64, index: u64) -> ObjectId {
    ObjectId { pool: PoolId(1), image: ImageId(image), index }
}

pub fn version(counter: u64) -> Version {
    Version { epoch: Epoch(1), counter }
}

/// A disk prepared with one slice; returns where it lies.
pub fn prepare(env: &mut TestEnv) -> SliceGeometry {
    let plan = DiskPlan {
        cluster: CLUSTER,
        disk: DiskUuid(9),
        node: None,
        disk_bytes: env.size,
        slices: vec![SliceId(4711)],
    };
    if env.kind.medium == Medium::Pair {
        let share = (env.size >> 23 << 20).clamp(SLICE_BYTES_MIN, 64 << 20);
        // It is the second disk of its SSD.
        let mut table = SsdSuper::new(CLUSTER, DiskUuid(10), SSD_BYTES);
        table.shares.push(Share { disk: DiskUuid(8), offset: 1 << 20, len: 17 << 20 });
        let pair = plan.pair(&mut table, share, "").unwrap();
        pair.ssd.iter().for_each(|(offset, bytes)| env.write_bytes(SSD_AT + offset, bytes));
        pair.disk.iter().for_each(|(offset, bytes)| env.write_bytes(*offset, bytes));
        let superblock = env.pair.insert(pair.superblock);
        return superblock.geometry(&superblock.slices[0], DiskIndex(1));
    }
    for (offset, bytes) in plan.writes().unwrap() {
        env.write_bytes(offset, &bytes);
    }
    plan.layout().unwrap().slices[0].geometry()
}

/// Delivers completions until nothing is in flight.
pub fn settle(env: &mut TestEnv, store: &mut SliceStore) -> Vec<StoreEvent> {
    let mut events = Vec::new();
    loop {
        store.flush(env);
        while let Some(event) = store.poll() {
            events.push(event);
        }
        let Some((token, result, op)) = env.complete() else { break };
        store.on_event(env, token, result, op);
    }
    while let Some(event) = store.poll() {
        events.push(event);
    }
    events
}

/// Lets the store move all that it wants to; returns how many blocks that were.
pub fn move_all(env: &mut TestEnv, store: &mut SliceStore) -> u64 {
    let before = store.stats().moved_bytes;
    while store.move_next().is_some() {
        while store.move_next().is_some() {}
        settle(env, store);
    }
    (store.stats().moved_bytes - before) / B as u64
}

/// Fills some blocks of both lanes of the log, so that the writes before and after it are not fetched by one device read.
pub fn write_between(env: &mut TestEnv, store: &mut SliceStore) {
    for _lane in 0..2 {
        let fresh = object(9, env.writes);
        write_now(env, store, fresh, 1, 0, &[1, 2]).unwrap();
    }
}

/// The same on a hard disk, where objects wait for their holes.
pub fn write_back_all(env: &mut TestEnv, store: &mut SliceStore) -> u64 {
    let round = |_| {
        store.tick();
        settle(env, store);
        move_all(env, store)
    };
    (0..3).map(round).sum()
}

pub fn try_open(
    env: &mut TestEnv,
    geometry: SliceGeometry,
    options: StoreOptions,
) -> Result<(SliceStore, OpenReport), OpenError> {
    let options = StoreOptions { hard_disk: env.kind.medium == Medium::HardDisk, ..options };
    let mut store = SliceStore::open(env, DiskIndex(0), geometry, options, TOKENS);
    for event in settle(env, &mut store) {
        if let StoreEvent::Opened(result) = event {
            return result.map(|report| (store, report));
        }
    }
    panic!("opening ended without an event");
}

pub fn open(env: &mut TestEnv, geometry: SliceGeometry) -> SliceStore {
    try_open(env, geometry, StoreOptions::default()).expect("slice opens").0
}

/// With no memory for block maps: every read reads its page.
pub fn open_cold(env: &mut TestEnv, geometry: SliceGeometry) -> SliceStore {
    try_open(env, geometry, StoreOptions { memory_bytes: 0, ..StoreOptions::default() })
        .expect("slice opens")
        .0
}

pub fn close(env: &mut TestEnv, store: &mut SliceStore) {
    store.close(env);
    let events = settle(env, store);
    assert!(events.iter().any(|e| matches!(e, StoreEvent::Closed(Ok(())))), "{events:?}");
}

/// Blocks filled with a value, and their checksums.
pub fn data(env: &mut TestEnv, values: &[u64]) -> (IoBuf, BlockCrcs) {
    let mut buf = env.alloc(values.len() * B).unwrap();
    for (chunk, value) in buf.as_mut_slice().unwrap().chunks_mut(B).zip(values) {
        fill(chunk, *value);
    }
    let crcs = BlockCrcs::of(buf.as_slice());
    (buf, crcs)
}

pub fn fill(block: &mut [u8], value: u64) {
    for (i, word) in block.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let x = if value == 0 { 0 } else { value.wrapping_mul(i as u64 * 2 + 1) };
        *word = x.to_le_bytes();
    }
}

/// A block whose sectors end with their own CRC-32. All of them have one checksum, and so has any mix of their sectors.
pub fn self_checked(fill: u8) -> Vec<u8> {
    let mut sector = vec![fill; SECTOR_BYTES - 4];
    sector.extend(block_crc(&sector).to_le_bytes());
    sector.repeat(B / SECTOR_BYTES)
}

/// The value a block was filled with.
pub fn value_of(block: &[u8]) -> u64 {
    let value = u64::from_le_bytes(block[..8].try_into().unwrap());
    let mut expected = vec![0; B];
    fill(&mut expected, value);
    assert_eq!(block, &expected[..], "a mix of two contents");
    value
}

pub fn values_of(buf: &IoBuf) -> Vec<u64> {
    buf.as_slice().chunks(B).map(value_of).collect()
}

/// One write, made durable; `Err` as the store says.
pub fn write_now(
    env: &mut TestEnv,
    store: &mut SliceStore,
    object: ObjectId,
    counter: u64,
    first: u32,
    values: &[u64],
) -> Result<(), StoreError> {
    loop {
        let (buf, crcs) = data(env, values);
        match store.write(env, counter, object, version(counter), first, std::slice::from_ref(&buf), &crcs) {
            Err(StoreError::Busy) => {
                settle(env, store);
            }
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }
    for event in settle(env, store) {
        if let StoreEvent::Done { ticket, result } = event
            && ticket == counter
        {
            return result;
        }
    }
    panic!("no answer");
}

pub fn read_now(
    env: &mut TestEnv,
    store: &mut SliceStore,
    object: ObjectId,
    first: u32,
    blocks: u32,
) -> Result<Vec<u64>, StoreError> {
    store.read(77, object, first, blocks)?;
    for event in settle(env, store) {
        if let StoreEvent::Read { ticket: 77, result } = event {
            let read = result?;
            assert!(read.crcs.matches(read.data.as_slice()));
            return Ok(values_of(&read.data));
        }
    }
    panic!("no answer");
}

impl ReadAt for TestEnv {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        if buf.len() == B {
            self.checked.borrow_mut().push(offset / B as u64);
        }
        self.read_bytes(offset, buf);
        Ok(())
    }
}

/// The feature bits that a power cut would leave in the slice's two superblocks.
pub fn features(env: &TestEnv) -> [u64; 2] {
    [0, 1].map(|copy| {
        u64::from_le_bytes(env.stable[&(env.first_byte() / B as u64 + copy)][24..32].try_into().unwrap())
            & !superblock::FEATURE_PAIR
    })
}

pub fn check_disk(env: &TestEnv) -> CheckReport {
    check_as(env, CheckOptions { cluster: Some(CLUSTER), verify_data: true })
}

pub fn check_structures(env: &TestEnv) -> CheckReport {
    check_as(env, CheckOptions { cluster: Some(CLUSTER), verify_data: false })
}

pub fn stored_journal(env: &TestEnv) -> check::StoredJournal {
    let found = match env.pair.clone() {
        Some(disk) => check::journal(&Joined::new(Device(env, 0), Device(env, SSD_AT), disk), env.size),
        None => check::journal(env, env.size),
    };
    found.unwrap()
}

fn check_as(env: &TestEnv, options: CheckOptions) -> CheckReport {
    match env.pair.clone() {
        Some(disk) => engine_store::check::check(
            &Joined::new(Device(env, 0), Device(env, SSD_AT), disk),
            env.size,
            options,
        ),
        None => engine_store::check::check(env, env.size, options),
    }
}

/// The blocks in use that begin like this, in the order in which the check reads them.
pub fn in_use(env: &TestEnv, magic: &[u8]) -> Vec<u64> {
    env.checked.take();
    let commits = check_structures(env).slices[0].commits;

    // It also reads the place of the next commit, which may have any leftover.
    let stored = |block: u64| env.look(env.block_of(block)).unwrap();
    let log = SliceSuper::choose(stored(0), stored(1)).unwrap().log;
    let log_end = (0..commits).fold(log, |block, _| commit::decode(stored(block)).unwrap().next);

    let mut blocks = env.checked.take();
    blocks.retain(|block| *block != env.block_of(log_end));
    blocks.retain(|block| env.look(*block).is_some_and(|bytes| bytes.starts_with(magic)));
    blocks
}

/// The address at an offset of the parity map.
pub fn listed_block(map: &[u8], offset: usize) -> u64 {
    map[offset..offset + 5].iter().rev().fold(0, |addr, byte| addr << 8 | u64::from(*byte))
}

/// One device of a pair, and where it begins.
struct Device<'a>(&'a TestEnv, u64);

impl ReadAt for Device<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        if self.1 == SSD_AT && offset >= SSD_BYTES {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        self.0.read_at(self.1 + offset, buf)
    }
}
