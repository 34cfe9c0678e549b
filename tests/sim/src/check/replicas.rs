//! Equal replicas: opens copies of all slices beside the running cluster and compares what they hold.

use super::shards::{self, Piece};
use engine_store::{
    ListCursor, ObjectData, Presence, SliceGeometry, SliceStore, StoreEvent, StoreOptions, TOKENS_MIN,
    TokenRange,
};
use placement::{PgRecord, Pool, pg_of};
use reactor::{DiskIndex, Env, Event, Service, Token};
use sim_env::clock::{NodeClock, SEC};
use sim_env::disk::SimDisk;
use sim_env::rng::Stream;
use sim_env::universe::{CoreSpec, StepOutcome, Universe};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;
use wire::{CoreId, Layer, OBJECT_BLOCKS, ObjectId, PgId, PoolId, SliceId, Version, crc::ZERO_BLOCK_CRC};

/// What a slice holds of an object.
#[derive(Clone, PartialEq, Debug)]
pub struct Copy {
    /// Its stamp.
    pub version: Version,
    /// Checksums of its 32 blocks; an unwritten block has that of zeroes.
    pub crcs: Vec<u32>,
    /// Its written blocks, whiteouts included.
    pub written: u32,
    /// Those that are not whiteouts.
    pub data: u32,
    /// In a coded pool, the shard. The checksums are then of its own blocks, and the masks of the whole object.
    pub piece: Option<Piece>,
}

/// What a slice holds.
#[derive(Default, Debug)]
pub struct Contents {
    /// Objects that are not deleted.
    pub objects: BTreeMap<ObjectId, Copy>,
    /// Objects with blocks that cannot be read, and how reading them fails.
    pub unreadable: BTreeMap<ObjectId, String>,
    /// Traces of deleted objects.
    pub tombstones: Vec<ObjectId>,
    /// What should not be.
    pub violations: Vec<String>,
    done: bool,
}

struct Reader {
    geometry: SliceGeometry,
    store: Option<SliceStore>,
    contents: Rc<RefCell<Contents>>,
    queue: Vec<ObjectId>,
    reading: Option<ObjectId>,
}

const TOKENS: TokenRange = TokenRange { first: 1, count: TOKENS_MIN };
/// Opening and reading a copy may take this long.
const TIMEOUT_NS: u64 = 600 * SEC;

fn start_reading(store: &mut SliceStore, object: ObjectId) -> Result<(), engine_store::StoreError> {
    let held = store.shard_states(object).newest();
    match held.shard {
        Some(shard) => store.read_shard(1, object, shard, held.stripe.version, u32::MAX),
        None => store.read_object(1, object),
    }
}

impl Reader {
    /// True when there was something.
    fn drain(&mut self) -> bool {
        let mut any = false;
        while let Some(event) = self.store.as_mut().and_then(SliceStore::poll) {
            any = true;
            match event {
                StoreEvent::Opened(Ok(_)) => self.list(),
                StoreEvent::Opened(Err(error)) => {
                    let mut contents = self.contents.borrow_mut();
                    contents.violations.push(format!("slice {} does not open: {error}", self.geometry.slice));
                    contents.done = true;
                }
                StoreEvent::Object { result, .. } => {
                    let object = self.reading.take().unwrap_or_default();
                    self.read(object, result.map_err(|error| error.to_string()));
                }
                _ => {}
            }
            self.next();
        }
        any
    }

    fn list(&mut self) {
        let Some(store) = &self.store else { return };
        let mut listed = Vec::new();
        let mut cursor = Some(ListCursor::default());
        while let Some(at) = cursor {
            cursor = store.list(at, 4096, |_| true, &mut listed);
        }
        let tombstones = listed.iter().filter(|entry| entry.tombstone).map(|entry| entry.object);
        self.contents.borrow_mut().tombstones.extend(tombstones);
        self.queue = listed.iter().filter(|entry| !entry.tombstone).map(|entry| entry.object).collect();
    }

    fn next(&mut self) {
        if self.reading.is_some() {
            return;
        }
        let Some(store) = self.store.as_mut().filter(|store| store.state().is_ok()) else { return };
        match self.queue.pop() {
            Some(object) => match start_reading(store, object) {
                Ok(()) => self.reading = Some(object),
                Err(error) => {
                    let text = format!("slice {}: reading {object}: {error}", self.geometry.slice);
                    self.contents.borrow_mut().violations.push(text);
                }
            },
            None => self.contents.borrow_mut().done = true,
        }
    }

    fn read(&mut self, object: ObjectId, result: Result<ObjectData, String>) {
        let mut contents = self.contents.borrow_mut();
        let slice = self.geometry.slice;
        match result {
            Ok(data) => {
                let bytes = data.data.as_ref().map_or(&[][..], |data| data.as_slice());
                if !data.crcs.matches(bytes) {
                    contents.violations.push(format!("slice {slice}: {object} does not match its checksums"));
                }
                if let Presence::Live(version) = data.presence {
                    let mut given = data.crcs.as_slice().iter();
                    let crc_of = |block| match data.mask >> block & 1 {
                        1 => given.next().copied().unwrap_or(0),
                        _ => ZERO_BLOCK_CRC,
                    };
                    let crcs: Vec<u32> = (0..OBJECT_BLOCKS).map(crc_of).collect();
                    let is_data =
                        |block: &usize| object.layer() == Layer::BASE || crcs[*block] != ZERO_BLOCK_CRC;
                    let own = wire::layers::blocks(data.mask).filter(is_data).map(|block| 1 << block).sum();
                    let mut copy = Copy { version, crcs, written: data.mask, data: own, piece: None };
                    let held = self.store.as_ref().map(|store| store.shard_states(object).newest());
                    if let Some((shard, marks)) = held.and_then(|held| held.shard.zip(held.stripe.marks)) {
                        (copy.written, copy.data) = (marks.present(), marks.data | marks.lost);
                        copy.piece = Some(Piece { shard, marks, stored: data.mask, bytes: bytes.to_vec() });
                        if marks.lost != 0 {
                            contents.unreadable.insert(object, format!("blocks {:x} are lost", marks.lost));
                        }
                    }
                    contents.objects.insert(object, copy);
                }
            }
            Err(error) => {
                contents.unreadable.insert(object, error);
            }
        }
    }
}

impl Service for Reader {
    fn start(&mut self, env: &mut dyn Env) {
        self.store =
            Some(SliceStore::open(env, DiskIndex(0), self.geometry, StoreOptions::default(), TOKENS));
        env.set_timer(env.now(), Token(u64::MAX));
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        if let (Event::DiskDone { token, result, op, .. }, Some(store)) = (event, &mut self.store) {
            store.on_event(env, token, result, op);
        }
        self.drain();
    }

    fn flush(&mut self, env: &mut dyn Env) {
        while let Some(store) = &mut self.store {
            store.flush(env);
            if !self.drain() {
                break;
            }
        }
    }
}

/// Opens a copy of a slice and reads everything in it: of the disk as it is, or of what it would be without the
/// damage done to it. A second device is the SSD in front.
pub fn contents_of(devices: &[&SimDisk], geometry: SliceGeometry, as_it_is: bool) -> Contents {
    let mut universe = Universe::new(1);
    universe.add_host(Ipv4Addr::LOCALHOST, NodeClock::default());
    for disk in devices {
        let rng = Stream::new(1, "snapshot");
        universe.disks.push(if as_it_is { disk.twin(rng) } else { disk.snapshot(rng) });
    }
    let contents = Rc::new(RefCell::new(Contents::default()));
    let service =
        Reader { geometry, store: None, contents: contents.clone(), queue: Vec::new(), reading: None };
    let spec = CoreSpec {
        id: CoreId(0),
        arena_bytes: 16 << 20,
        disks: (0..devices.len()).collect(),
        service: Box::new(service),
    };
    if universe.spawn(0, spec).is_ok() {
        while !contents.borrow().done && universe.now < TIMEOUT_NS && universe.step() != StepOutcome::Empty {}
    }
    let mut contents = contents.take();
    if !contents.done {
        contents.violations.push(format!("slice {} was not read to its end", geometry.slice));
    }
    contents
}

/// What lies on slices that its PG does not name.
pub fn orphans(
    slices: &BTreeMap<SliceId, Contents>,
    pgs: &[(PgId, PgRecord)],
    pg_count: impl Fn(PoolId) -> u32,
) -> Vec<String> {
    let records: BTreeMap<PgId, &PgRecord> = pgs.iter().map(|(pg, record)| (*pg, record)).collect();
    let is_orphan = |slice: &SliceId, object: &ObjectId| {
        let record = records.get(&pg_of(*object, pg_count(object.pool)));
        record.is_some_and(|record| !record.target.contains(slice) && !record.acting.contains(slice))
    };
    slices
        .iter()
        .flat_map(|(slice, contents)| {
            let objects =
                contents.objects.keys().chain(contents.unreadable.keys()).chain(&contents.tombstones);
            let orphans = objects.filter(|object| is_orphan(slice, object));
            orphans.map(move |object| format!("{object} was left behind on slice {slice}"))
        })
        .collect()
}

/// What cannot be read on members of these PGs.
pub fn unreadable(
    slices: &BTreeMap<SliceId, Contents>,
    pgs: &[(PgId, PgRecord)],
    pg_count: impl Fn(PgId) -> u32,
) -> Vec<(PgId, String)> {
    let mut found = Vec::new();
    for (pg, record) in pgs {
        for slice in &record.acting {
            let all = slices.get(slice).into_iter().flat_map(|contents| &contents.unreadable);
            for (object, error) in all.filter(|(object, _)| pg_of(**object, pg_count(*pg)) == *pg) {
                found.push((*pg, format!("PG {pg}: reading {object} on slice {slice} failed: {error}")));
            }
        }
    }
    found
}

/// Compares the members of a coded PG, each object on those that can read it.
fn compare_shards(
    slices: &BTreeMap<SliceId, Contents>,
    pg: PgId,
    record: &PgRecord,
    pool: &Pool,
) -> Vec<String> {
    let Some(mut coder) = pool.code.map(engine_erasure::Coder::new) else { return Vec::new() };
    if pool.scheme().count(record, record.acting.iter().copied()) < record.acting.len() {
        return vec![format!("PG {pg} is at rest, and its members share or lack a position: {record:?}")];
    }
    let members = record.acting.iter().filter_map(|slice| Some((*slice, slices.get(slice)?)));
    let objects = members.clone().flat_map(|(_, contents)| contents.objects.keys().copied());
    let objects: BTreeSet<ObjectId> =
        objects.filter(|object| object.pool == pg.pool && pg_of(*object, pool.pg_count) == pg).collect();
    let judge = |object: ObjectId| {
        let mut held = Vec::new();
        for (slice, contents) in members.clone() {
            match contents.objects.get(&object) {
                Some(copy) => held.push((slice, pool.scheme().shard(record, slice), copy)),
                None if contents.unreadable.contains_key(&object) => {}
                None => return Some(format!("PG {pg}: {object} is not on slice {slice}, and on others")),
            }
        }
        shards::compare(&mut coder, &held).err().map(|why| format!("PG {pg}: {object} {why}"))
    };
    objects.into_iter().filter_map(judge).collect()
}

/// Compares all members of each PG, except in what one of them cannot read.
pub fn compare(
    slices: &BTreeMap<SliceId, Contents>,
    pgs: &[(PgId, PgRecord)],
    pools: &[Pool],
) -> Vec<String> {
    let mut wrong: Vec<String> = slices.values().flat_map(|contents| contents.violations.clone()).collect();
    for (pg, record) in pgs {
        let pool = pools.iter().find(|pool| pool.id == pg.pool);
        if let Some(pool) = pool.filter(|pool| pool.code.is_some()) {
            wrong.extend(compare_shards(slices, *pg, record, pool));
            continue;
        }
        let count = pool.map_or(1, |pool| pool.pg_count);
        let acting = || record.acting.iter().filter_map(|slice| slices.get(slice));
        let is_readable = |object: &ObjectId| acting().all(|other| !other.unreadable.contains_key(object));
        let of = |slice: &SliceId| -> BTreeMap<ObjectId, &Copy> {
            let all = slices.get(slice).into_iter().flat_map(|contents| contents.objects.iter());
            all.filter(|(object, _)| object.pool == pg.pool && pg_of(**object, count) == *pg)
                .filter(|(object, _)| is_readable(object))
                .map(|(object, copy)| (*object, copy))
                .collect()
        };
        let Some((first, others)) = record.acting.split_first() else { continue };
        let reference = of(first);
        for other in others {
            let held = of(other);
            for (object, copy) in &reference {
                match held.get(object) {
                    None => wrong.push(format!("PG {pg}: {object} is on slice {first} and not on {other}")),
                    Some(theirs) if theirs.version != copy.version => wrong.push(format!(
                        "PG {pg}: {object} is {} on slice {first} and {} on {other}",
                        copy.version, theirs.version
                    )),
                    Some(theirs) if theirs.crcs != copy.crcs => {
                        let differ: Vec<usize> = (0..OBJECT_BLOCKS)
                            .filter(|&block| theirs.crcs.get(block) != copy.crcs.get(block))
                            .collect();
                        wrong.push(format!(
                            "PG {pg}: {object} version {} differs between slices {first} and {other} in blocks {differ:?}",
                            copy.version
                        ));
                    }
                    Some(theirs) if theirs.written != copy.written && object.layer() != Layer::BASE => {
                        wrong.push(format!(
                            "PG {pg}: {object} has other whiteouts on slice {first} than on {other}"
                        ));
                    }
                    Some(_) => {}
                }
            }
            for object in held.keys().filter(|object| !reference.contains_key(object)) {
                wrong.push(format!("PG {pg}: {object} is on slice {other} and not on {first}"));
            }
        }
    }
    wrong
}
