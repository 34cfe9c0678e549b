//! Random changes of shards against a model, power cuts included.

use super::model::Shape;
use super::*;
use wire::shard::{Base, Code, Marks, Position, Shard, ShardNote, Stripe};

pub fn shard(data: u8, parity: u8, position: u8) -> Shard {
    Code::new(data, parity).unwrap().shard(Position(position)).unwrap()
}

pub fn marks(data: u32) -> Option<Marks> {
    Some(Marks { data, ..Marks::default() })
}

/// What a block of the change to version `counter` is filled with.
pub fn value(counter: u64, block: usize) -> u64 {
    counter * 64 + block as u64 + 1
}

/// Submits a change that brings the blocks of `mask`; its ticket is `counter`.
pub fn change(
    env: &mut TestEnv,
    store: &mut SliceStore,
    object: ObjectId,
    counter: u64,
    note: ShardNote,
    mask: u32,
) -> Result<(), StoreError> {
    let values: Vec<u64> = layers::blocks(mask).map(|block| value(counter, block)).collect();
    let (buf, crcs) = (mask != 0).then(|| data(env, &values)).unzip();
    let (data, crcs) = (buf.as_slice(), crcs.as_ref().map_or(&[][..], BlockCrcs::as_slice));
    store.change_shard(
        env,
        counter,
        ShardChange { object, version: version(counter), note, mask, data, crcs },
    )
}

/// The mask and the values of one version of a shard.
pub fn read_shard_now(
    env: &mut TestEnv,
    store: &mut SliceStore,
    object: ObjectId,
    shard: Shard,
    version: Version,
) -> Result<(u32, Vec<u64>), StoreError> {
    store.read_shard(77, object, shard, version, u32::MAX)?;
    let found = settle(env, store).into_iter().find_map(|event| match event {
        StoreEvent::Object { ticket: 77, result } => Some(result),
        _ => None,
    });
    found.expect("an answer").map(|read| (read.mask, read.data.as_ref().map(values_of).unwrap_or_default()))
}

#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct State {
    held: ShardState,
    blocks: [u64; 32],
}

impl State {
    fn stored(&self, mask: u32) -> (u32, Vec<u64>) {
        let mask = (0..32).filter(|b| self.blocks[*b] != 0).fold(0, |m, b| m | 1 << b) & mask;
        (mask, layers::blocks(mask).map(|block| self.blocks[block]).collect())
    }

    fn marks(&self) -> Marks {
        self.held.stripe.marks.unwrap_or_default()
    }

    /// What a read of a range gets.
    fn range(&self, mask: u32) -> Result<Vec<u64>, StoreError> {
        let run = self.held.shard.map_or(0, Shard::run);
        match self.marks() {
            marks if marks.lost & mask != 0 => Err(StoreError::Lost),
            marks if marks.data & mask & !run != 0 => Err(StoreError::OtherVersion),
            _ => Ok(layers::blocks(mask).map(|b| self.blocks[b] * u64::from(run >> b & 1)).collect()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Object {
    stable: State,
    /// With the blocks that it has changed.
    tentative: Option<(State, u32)>,
}

impl Object {
    fn newest(&self) -> State {
        self.tentative.map_or(self.stable, |(state, _)| state)
    }

    fn states(&self) -> ShardStates {
        ShardStates { stable: self.stable.held, tentative: self.tentative.map(|(state, _)| state.held) }
    }

    fn blocks(&self) -> u64 {
        let own = self
            .newest()
            .blocks
            .into_iter()
            .zip(self.stable.blocks)
            .filter(|(new, old)| *new != 0 && new != old);
        own.count() as u64 + u64::from(self.stable.stored(u32::MAX).0.count_ones())
    }
}

/// An object, and what it is after something was done to it.
struct Op {
    object: usize,
    after: Object,
    /// `None` for `make_stable`, which a cut may undo.
    ticket: Option<u64>,
}

enum Wanted {
    Range(u32),
    Shard(Box<State>, u32),
}

struct Run {
    env: TestEnv,
    geometry: SliceGeometry,
    shape: Shape,
    store: SliceStore,
    /// Durable for certain; what was done since, and how much of that is acknowledged; the result.
    base: Vec<Object>,
    ops: Vec<Op>,
    acked: usize,
    now: Vec<Object>,
    counter: u64,
    /// With the object, and how many ops there were.
    reads: BTreeMap<u64, (usize, usize, Wanted)>,
    seen: Seen,
}

/// What runs have met.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    pub changes: u64,
    pub undone: u64,
    pub no_space: u64,
    pub checkpoints: u64,
    pub moved_bytes: u64,
    pub tentative_after_cuts: u64,
}

/// Runs and says what went wrong.
pub fn run(seed: u64, shape: Shape, seen: &mut Seen) -> Result<(), String> {
    let mut env = TestEnv::new(shape.disk_bytes, shape.kind, seed);
    let geometry = prepare(&mut env);
    let store = try_open(&mut env, geometry, shape.options).map_err(|e| format!("first open: {e}"))?.0;
    let base = vec![Object::default(); shape.objects as usize];
    let (ops, reads, now) = (Vec::new(), BTreeMap::new(), base.clone());
    let mut run =
        Run { env, geometry, shape, store, base, ops, acked: 0, now, counter: 0, reads, seen: *seen };
    for cut in 0..shape.cuts {
        run.store.track(PoolId(1), 1, |_, _| 0);
        for step in 0..shape.steps {
            run.step().map_err(|e| format!("seed {seed} cut {cut} step {step}: {e}"))?;
        }
        run.compare().map_err(|e| format!("seed {seed} before cut {cut}: {e}"))?;
        let orderly = shape.closes && run.env.below(3) == 0;
        run.reopen(orderly).map_err(|e| format!("seed {seed} cut {cut}: {e}"))?;
    }
    *seen = run.seen;
    Ok(())
}

fn same<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{what}: {found:?}, expected {expected:?}")) }
}

impl Run {
    fn step(&mut self) -> Result<(), String> {
        let o = self.env.below(self.shape.objects) as usize;
        self.counter += 1;
        match self.env.below(40) {
            0..=13 => self.change(o)?,
            14..=18 => self.make_stable(o),
            19 => self.remove(o)?,
            20..=24 => self.read(o)?,
            _ => {
                if let Some((token, result, op)) = self.env.complete() {
                    self.store.on_event(&mut self.env, token, result, op);
                }
            }
        }
        match self.env.below(60) {
            // Long enough for a checkpoint after a removal.
            0 => (0..30).for_each(|_| self.store.tick()),
            1..=3 => self.store.discard(&mut self.env),
            4..=9 => drop(self.store.track_step(2)),
            10..=25 => drop(self.store.move_next()),
            _ => {}
        }
        if self.env.below(self.shape.flush_one_in) == 0 {
            self.store.flush(&mut self.env);
        }
        while let Some(event) = self.store.poll() {
            self.event(event)?;
        }
        same("states", self.store.shard_states(self.shape.id(o)), self.now[o].states())
    }

    fn did(&mut self, object: usize, after: Object, ticket: Option<u64>) {
        self.now[object] = after;
        self.ops.push(Op { object, after, ticket });
    }

    /// A shard that the object is mostly held as, or another one.
    fn shard_for(&mut self, o: usize) -> Shard {
        let usual = [shard(2, 1, 1), shard(2, 2, 3), shard(4, 2, 2), shard(3, 1, 0), shard(2, 1, 0)][o % 5];
        let other = Position(self.env.below(usual.code().width().into()) as u8);
        if self.env.below(8) == 0 { usual.code().shard(other).unwrap() } else { usual }
    }

    fn change(&mut self, o: usize) -> Result<(), String> {
        let (id, was, at) = (self.shape.id(o), self.now[o], version(self.counter));
        let named = match self.env.below(10) {
            0 => None,
            1 | 2 => Some(was.stable),
            _ => Some(was.newest()),
        };
        let (keeps, is_stable) = (self.env.below(6) == 0, self.env.below(8) == 0);
        let other = self.shard_for(o);
        let held_as = named.and_then(|state| state.held.shard);
        let shard = held_as.filter(|_| !keeps && self.env.below(20) != 0).unwrap_or(other);
        let base = named.unwrap_or(was.stable);
        let changed = match self.env.below(6) {
            0 => 0,
            1 => self.env.random() as u32,
            2 => u32::MAX,
            _ => 1 << self.env.below(32),
        };
        let mut few = || {
            if self.env.below(5) == 0 { changed & (self.env.random() & self.env.random()) as u32 } else { 0 }
        };
        let (holes, whiteouts, lost) = (few(), few(), few());
        let new = Marks { data: changed & !holes, ..Marks::default() }
            .under(Marks { whiteouts, ..Marks::default() })
            .under(Marks { lost, ..Marks::default() });
        let marks = (self.env.below(15) != 0).then(|| base.marks().without(changed).under(new));
        let stored = marks.map_or(0, |marks| shard.part_of(marks.data));
        let mask = if keeps { stored } else { stored & shard.part_of(changed) };
        let of = named.map_or(version(u64::MAX), |state| state.held.stripe.version);
        let note = ShardNote {
            shard,
            base: if keeps { Base::Keeps(of) } else { Base::Changes(of) },
            marks,
            changed,
            is_stable,
        };
        let result = change(&mut self.env, &mut self.store, id, self.counter, note, mask);
        if !keeps && (named.is_none() || held_as.is_some_and(|held| held != shard)) {
            return same("a change of what is not here", result, Err(StoreError::OtherVersion));
        }
        match result {
            Ok(()) if features(&self.env).iter().any(|bits| bits & superblock::FEATURE_SHARDS == 0) => {
                return Err("a shard was accepted before both superblocks said so".into());
            }
            Ok(()) => {
                let held = ShardState { stripe: Stripe { version: at, marks }, shard: marks.map(|_| shard) };
                let blocks = std::array::from_fn(|b| match (mask >> b & 1, stored >> b & 1) {
                    (1, _) => value(self.counter, b),
                    (_, kept) => base.blocks[b] * u64::from(kept),
                });
                let (new, changed) =
                    (State { held, blocks }, if keeps || marks.is_none() { u32::MAX } else { changed });
                let after = match is_stable {
                    true => Object { stable: new, tentative: None },
                    false => Object { stable: base, tentative: Some((new, changed)) },
                };
                self.seen.changes += 1;
                self.seen.undone += u64::from(base != was.newest());
                self.did(o, after, Some(self.counter));
            }
            Err(StoreError::Busy) => {}
            Err(StoreError::NoSpace) => self.seen.no_space += 1,
            Err(error) => return Err(format!("{note:?}: {error}")),
        }
        Ok(())
    }

    fn make_stable(&mut self, o: usize) {
        let was = self.now[o];
        let named = if self.env.below(8) == 0 { was.stable } else { was.newest() };
        self.store.make_stable(&mut self.env, self.shape.id(o), named.held.stripe.version);
        if named != was.stable {
            self.did(o, Object { stable: named, tentative: None }, None);
        }
    }

    fn remove(&mut self, o: usize) -> Result<(), String> {
        let (id, mut after) = (self.shape.id(o), Object::default());
        let result = match self.store.lookup(id) {
            Presence::Tombstone(at) => self.store.purge(&mut self.env, self.counter, id, at),
            _ => {
                after.stable.held.stripe.version = version(self.counter);
                self.store.delete(&mut self.env, self.counter, id, version(self.counter))
            }
        };
        match result {
            Ok(()) => self.did(o, after, Some(self.counter)),
            Err(StoreError::Busy | StoreError::NoSpace) => {}
            Err(error) => return Err(format!("removing: {error}")),
        }
        Ok(())
    }

    fn read(&mut self, o: usize) -> Result<(), String> {
        let (id, object, usual) = (self.shape.id(o), self.now[o], self.shard_for(o));
        let state = if self.env.below(2) == 0 { object.stable } else { object.newest() };
        let shard = state.held.shard.unwrap_or(usual);
        let (result, wanted) = if self.env.below(2) == 0 {
            let mask = (self.env.random() | self.env.random()) as u32;
            (
                self.store.read_shard(self.counter, id, shard, state.held.stripe.version, mask),
                Wanted::Shard(Box::new(state), mask),
            )
        } else {
            let blocks = if self.env.below(2) == 0 { shard.run().count_ones().max(1) } else { 1 };
            let first = shard.first() + self.env.below((shard.run().count_ones() + 1 - blocks).into()) as u32;
            (
                self.store.read(self.counter, id, first, blocks),
                Wanted::Range(u32::MAX >> (32 - blocks) << first),
            )
        };
        self.reads.insert(self.counter, (o, self.ops.len(), wanted));
        same("beginning a read", result, Ok(()))
    }

    /// What the object has been since there were `seen` ops.
    fn since(&self, o: usize, seen: usize) -> Vec<Object> {
        let first = self.ops[..seen].iter().rfind(|op| op.object == o).map_or(self.base[o], |op| op.after);
        let later = self.ops[seen..].iter().filter(|op| op.object == o).map(|op| op.after);
        std::iter::once(first).chain(later).collect()
    }

    fn event(&mut self, event: StoreEvent) -> Result<(), String> {
        match event {
            StoreEvent::Done { ticket, result: Ok(()) } => {
                self.acked += self.ops[self.acked..].iter().take_while(|op| op.ticket.is_none()).count() + 1;
                same("acknowledged", Some(ticket), self.ops.get(self.acked - 1).and_then(|op| op.ticket))
            }
            StoreEvent::Read { ticket, result } => {
                let Some((o, seen, Wanted::Range(mask))) = self.reads.remove(&ticket) else {
                    panic!("unknown read")
                };
                let found = result.map(|read| values_of(&read.data));
                self.is_durable(found.iter().flatten())?;
                let is_possible =
                    self.since(o, seen).iter().any(|object| object.newest().range(mask) == found);
                same(&format!("object {o} was {found:?}"), is_possible, true)
            }
            StoreEvent::Object { ticket, result } => {
                let Some((o, seen, Wanted::Shard(state, mask))) = self.reads.remove(&ticket) else {
                    panic!("unknown read")
                };
                let has_gone = self
                    .since(o, seen)
                    .iter()
                    .any(|object| object.stable != *state && object.newest() != *state);
                if has_gone && matches!(result, Err(StoreError::OtherVersion)) {
                    return Ok(());
                }
                let found = result.map(|read| {
                    (read.presence, (read.mask, read.data.as_ref().map(values_of).unwrap_or_default()))
                });
                same("a read of one version", found, Ok((state.held.presence(), state.stored(mask))))
            }
            StoreEvent::Closed(Ok(())) => Ok(()),
            other => Err(format!("unexpected {other:?}")),
        }
    }

    /// A read returns nothing of a change that is not acknowledged. A hard disk may hold back the answer to one that is durable.
    fn is_durable<'a>(&self, mut values: impl Iterator<Item = &'a u64>) -> Result<(), String> {
        if self.store.is_on_hard_disk() {
            return Ok(());
        }
        let next = self.ops[self.acked..].iter().find_map(|op| op.ticket).unwrap_or(u64::MAX);
        same("read too early", values.find(|value| value.saturating_sub(1) / 64 >= next), None)
    }

    fn cut(&mut self) {
        self.env.power_cut();
        // Sometimes the power fails again while the slice opens.
        for _ in 0..self.env.below(3) {
            let mut store =
                SliceStore::open(&mut self.env, DiskIndex(0), self.geometry, self.shape.options, TOKENS);
            for _ in 0..self.env.below(16) {
                store.flush(&mut self.env);
                let Some((token, result, op)) = self.env.complete() else { break };
                store.on_event(&mut self.env, token, result, op);
            }
            self.env.power_cut();
        }
    }

    /// The contents must be those after some prefix of what was done, with everything acknowledged in it.
    fn reopen(&mut self, orderly: bool) -> Result<(), String> {
        if orderly {
            self.store.close(&mut self.env);
            let events = settle(&mut self.env, &mut self.store);
            same("closed", events.iter().any(|event| matches!(event, StoreEvent::Closed(Ok(())))), true)?;
            events.into_iter().try_for_each(|event| self.event(event))?;
            self.acked = self.ops.len();
        } else {
            self.cut();
        }
        let before = self.store.stats();
        self.seen.checkpoints += before.checkpoints;
        self.seen.moved_bytes += before.moved_bytes;
        self.store = try_open(&mut self.env, self.geometry, self.shape.options)
            .map_err(|e| format!("does not open: {e}"))?
            .0;
        let (checked, stats) = (check_disk(&self.env), self.store.stats());
        if checked.severity() > Some(Severity::Note) {
            return Err(format!("the check finds {:?}", checked.findings));
        }
        let found = checked.slices[0];
        same(
            "the check's counts",
            (
                found.objects,
                found.tombstones,
                found.tentative,
                found.data_blocks,
                (found.used_blocks - 1) * B as u64,
            ),
            (
                stats.objects,
                stats.tombstones,
                self.store.tentative().count() as u64,
                stats.data_blocks,
                stats.used_bytes,
            ),
        )?;
        if orderly {
            same(
                "space after opening",
                (stats.used_bytes, stats.data_blocks),
                (before.used_bytes, before.data_blocks),
            )?;
        }
        self.now = self.prefix(orderly).ok_or("the contents are not a prefix of what was done")?;
        for (o, object) in self.now.clone().iter().enumerate() {
            for state in [object.stable, object.newest()] {
                let Some(shard) = state.held.shard else { continue };
                let found = read_shard_now(
                    &mut self.env,
                    &mut self.store,
                    self.shape.id(o),
                    shard,
                    state.held.stripe.version,
                );
                same(&format!("object {o} after opening"), found, Ok(state.stored(u32::MAX)))?;
            }
        }
        self.seen.tentative_after_cuts += found.tentative;
        (self.base, self.acked) = (self.now.clone(), 0);
        self.ops.clear();
        self.reads.clear();
        self.store.track(PoolId(1), 1, |_, _| 0);
        self.compare()?;
        self.store.track_only(|_| false);
        Ok(())
    }

    fn prefix(&self, orderly: bool) -> Option<Vec<Object>> {
        let found: Vec<_> = (0..self.base.len()).map(|o| self.store.shard_states(self.shape.id(o))).collect();
        // Each object as it is, and without a last `make_stable`.
        let mut both: Vec<[Object; 2]> = self.base.iter().map(|object| [*object; 2]).collect();
        for done in 0..=self.ops.len() {
            let is_it = |(both, found): (&[Object; 2], &ShardStates)| {
                both.iter().find(|it| it.states() == *found).copied()
            };
            if let Some(all) =
                (done >= self.acked).then(|| both.iter().zip(&found).map(is_it).collect()).flatten()
            {
                return Some(all);
            }
            let op = self.ops.get(done)?;
            both[op.object] =
                [op.after, if op.ticket.is_some() || orderly { op.after } else { both[op.object][0] }];
        }
        None
    }

    /// Everything that the store tells without reading.
    fn compare(&mut self) -> Result<(), String> {
        while !self.store.track_step(100) {}
        let (store, shape) = (&self.store, self.shape);
        let (mut digests, mut shards, mut counts) = ([0; DIGEST_BUCKETS], [0; shard::WIDTH_MAX], [0; 4]);
        let mut tentative = Vec::new();
        for (o, object) in self.now.iter().enumerate() {
            let (id, newest) = (shape.id(o), object.newest());
            let (presence, marks) = (newest.held.presence(), newest.marks());
            same("states", store.shard_states(id), object.states())?;
            same(
                "the whole object",
                (store.lookup(id), store.written_mask(id), store.data_mask(id)),
                (presence, marks.present(), marks.data | marks.lost),
            )?;
            let first = o - o % shape.layers;
            let levels = (first..=o).rev().filter_map(|o| {
                let marks = self.now[o].newest().held.stripe.marks?;
                Some(layers::Level {
                    layer: shape.id(o).layer(),
                    present: marks.present(),
                    data: marks.data | marks.lost,
                })
            });
            same("the stack", store.stack(id).collect::<Vec<_>>(), levels.collect())?;
            let changed =
                self.now.iter().skip(first).take(shape.layers).filter_map(|object| object.tentative);
            same(
                "tentative blocks",
                store.tentative_blocks(id),
                changed.fold(0, |all, (_, blocks)| all | blocks),
            )?;
            tentative.extend(object.tentative.map(|(state, _)| (id, state.held.stripe.version)));
            digests[bucket_of(id)] ^= digest_of(id, presence);
            newest.held.shard.inspect(|shard| shards[usize::from(shard.position().0)] += 1);
            let (is_live, data) = (newest.held.shard.is_some(), marks.data | marks.lost);
            counts[0] += u64::from(is_live);
            counts[1] += u64::from(data.count_ones());
            counts[2] += u64::from(is_live && data == 0 && id.layer() == Layer::BASE);
            counts[3] += u64::from(matches!(presence, Presence::Tombstone(_)));
        }
        let mut listed: Vec<_> = store.tentative().collect();
        listed.sort();
        tentative.sort();
        same("tentative states", listed, tentative)?;
        let group = store.group(PoolId(1), 0).unwrap();
        same(
            "the group",
            (
                group.digests,
                group.shards,
                [group.objects, group.blocks, group.empty, group.tombstones.len() as u64],
            ),
            (digests, shards, counts),
        )?;
        same("blocks of data", store.stats().data_blocks, self.now.iter().map(Object::blocks).sum())
    }
}
