//! Pools that really fill up, beneath the tree of snapshots and clones.
//!
//! Slices are as small as they can be, and thresholds stay as they are. Beside the tree's clients one more process works on the
//! *ballast*: a plain image that does not fit, and a sparse one with clones, whose whiteouts do not fit either. The tree knows
//! nothing of those images, and meets only the refusals.

use crate::check::space;
use crate::faults::FaultWeights;
use crate::options::Options;
use crate::workload::{WORK, poisoned};
use crate::world::{Over, POOL, World};
use client::{AdminDone, AdminTicket, ClientCore, ImageHandle, IoDone, IoError, OnNoSpace, Op, OpenMode};
use engine_control::txn::clones::{self, NewClone};
use engine_control::txn::snapshots::{self, NewSnapshot};
use engine_control::txn::{self, AdminError, Keys, images};
use placement::layers::{SNAPSHOTS, Snapshot};
use placement::{Image, key};
use reactor::{Env, Event, Service};
use sim_env::clock::{MS, NodeClock, SEC};
use sim_env::net::NetOptions;
use sim_env::rng::Stream;
use sim_env::universe::CoreSpec;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::rc::Rc;
use wire::control::{MetaRequest, Write};
use wire::{CoreId, ImageId, Layer, OBJECT_BYTES};

/// How the names of the ballast's images and snapshots begin.
pub(super) const BALLAST: &str = "ballast";
const PLAIN: &str = "ballast-plain";
const GOLD: &str = "ballast-gold";
/// More than any pool of copies here holds, and more than a coded one does for each of its data shards.
const PLAIN_BYTES: (u64, u64) = (32 << 20, 22 << 20);
/// Of one write to it.
const CHUNK_BYTES: u64 = 64 << 10;
/// Each has one block. Their records in all clones need more than lies between `full` and the reserve.
const GOLD_OBJECTS: u64 = 800;
const CLONES: usize = 6;
/// Every byte that is written.
const DATA: u8 = 0xb5;
/// Writes in flight, which have to fit between `full` and the reserve, and other operations.
const DEPTH: (usize, usize) = (3, 16);
/// Operations that have `LIMIT_NS` together, for each one in flight. A stalled connection holds up few in flight sooner than many.
const BATCH_PER_DEPTH: usize = 125;
/// For those, and for space to return.
const LIMIT_NS: u64 = 120 * SEC;

/// What a seed decides about the ballast.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    /// No fault happens.
    calm: bool,
}

impl Options {
    /// The tree of `with_layers` on disks that fill up. Odd seeds have no faults.
    pub(crate) fn with_full_pool(self) -> Self {
        let calm = self.seed % 2 == 1;
        let mut options = self.with_layers();
        (options.nodes, options.disks, options.slices) = (options.nodes.min(4), 1, 1);
        (options.slice_bytes, options.eager_reuse) = (engine_store::SLICE_BYTES_MIN, false);
        (options.depth, options.op_blocks_max) = (options.depth.min(4), options.op_blocks_max.min(4));
        (options.move_every_ns, options.flags_every_ns, options.safety_ns) = (0, 0, SEC);
        (options.fault_every_ns, options.fault_for_ns, options.gentle) = (3 * SEC, 700 * MS, false);
        options.faults =
            FaultWeights { kill: 6, power: 3, pause: 2, stop: 2, reset: 4, ..FaultWeights::default() };
        if calm {
            (options.faults, options.net) = (FaultWeights::default(), NetOptions::default());
        }
        if let Some(mix) = &mut options.layers {
            mix.ballast = Some(Plan { calm });
        }
        options
    }

    /// Whether it is that scenario.
    pub(crate) fn has_ballast(&self) -> bool {
        self.layers.as_ref().is_some_and(|mix| mix.ballast.is_some())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Write,
    Discard,
    /// A read that must find this byte everywhere.
    Expect(u8),
}

/// A range of an image, in bytes.
#[derive(Clone, Debug)]
struct Extent {
    image: String,
    offset: u64,
    len: u64,
}

/// What the harness and the ballast's process share.
#[derive(Default)]
struct Jobs {
    waiting: VecDeque<(Action, Extent)>,
    in_flight: BTreeMap<u64, (Action, Extent)>,
    outcome: Outcome,
    wrong: Vec<String>,
}

#[derive(Default)]
struct Outcome {
    done: Vec<Extent>,
    /// For want of space.
    refused: Vec<Extent>,
}

/// The process that does the ballast's I/O. It never dies or gives up.
struct Porter {
    core: ClientCore,
    jobs: Rc<RefCell<Jobs>>,
    handles: BTreeMap<String, ImageHandle>,
    opening: Option<(AdminTicket, String)>,
    submitted: u64,
}

impl Jobs {
    fn left(&self) -> usize {
        self.waiting.len() + self.in_flight.len()
    }

    fn end(&mut self, done: &IoDone) {
        let Some((action, extent)) = self.in_flight.remove(&done.user) else { return };
        let mut bytes = done.buf.iter().flat_map(|buf| buf.as_slice());
        match (done.result, action) {
            (Ok(()), Action::Expect(byte)) if bytes.any(|found| *found != byte) => {
                self.wrong.push(format!("contents: {extent:?} is not all {byte}"))
            }
            (Ok(()), _) => self.outcome.done.push(extent),
            (Err(IoError::NoSpace), Action::Write | Action::Discard) => self.outcome.refused.push(extent),
            (Err(error), _) => self.wrong.push(format!("error: {action:?} of {extent:?}: {error}")),
        }
    }
}

fn depth_of(action: Action) -> usize {
    if action == Action::Write { DEPTH.0 } else { DEPTH.1 }
}

impl Porter {
    /// Starts the next job; `None` when that cannot be done now.
    fn start_next(&mut self, env: &mut dyn Env, jobs: &mut Jobs) -> Option<()> {
        let &(action, Extent { ref image, offset, len }) = jobs.waiting.front()?;
        if self.opening.is_some() || jobs.in_flight.len() >= depth_of(action) {
            return None;
        }
        let Some(&handle) = self.handles.get(image) else {
            self.opening = Some((self.core.open(env, image, OpenMode::ReadWrite), image.clone()));
            return None;
        };
        let op = match action {
            Action::Write => {
                let mut buf = env.alloc(len as usize).ok()?;
                buf.as_mut_slice()?.fill(DATA);
                Op::Write { offset, buf }
            }
            Action::Discard => Op::Discard { offset, len },
            Action::Expect(_) => Op::Read { offset, buf: poisoned(env, len as usize)? },
        };
        self.submitted += 1;
        self.core.submit(env, handle, op, self.submitted).ok()?;
        jobs.in_flight.insert(self.submitted, jobs.waiting.pop_front()?);
        Some(())
    }
}

impl Service for Porter {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => env.set_timer(env.now().plus_ms(50), WORK),
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        let jobs = self.jobs.clone();
        let jobs = &mut jobs.borrow_mut();
        while let Some(done) = self.core.poll_admin() {
            if let AdminDone::Opened { ticket, result } = done
                && let Some((_, name)) = self.opening.take_if(|(awaited, _)| *awaited == ticket)
            {
                self.handles.extend(result.ok().map(|handle| (name, handle)));
            }
        }
        while let Some(done) = self.core.poll() {
            jobs.end(&done);
        }
        while self.start_next(env, jobs).is_some() {}
        self.core.flush(env);
    }
}

/// `count` extents of `len` bytes, `step` apart.
fn extents(image: &str, count: u64, step: u64, len: u64) -> Vec<Extent> {
    (0..count).map(|nth| Extent { image: image.to_owned(), offset: nth * step, len }).collect()
}

/// The only block of each of the sparse image's objects, in that image or a clone of it.
fn sparse(image: &str) -> Vec<Extent> {
    extents(image, GOLD_OBJECTS, OBJECT_BYTES as u64, super::BLOCK)
}

/// Some of them, for reading back.
fn sample(all: &[Extent]) -> Vec<Extent> {
    all.iter().step_by(16).cloned().collect()
}

fn id_of(keys: &Keys, name: &str) -> ImageId {
    let images = keys.all::<Image>(key::IMAGES).unwrap_or_default();
    images.iter().find(|image| image.name == name).map_or(ImageId(0), |image| image.id)
}

/// The layer of an image's only snapshot. It is not the base if numbers were skipped before.
fn layer_of(keys: &Keys, image: ImageId) -> Layer {
    let snapshots = keys.all::<Snapshot>(SNAPSHOTS).unwrap_or_default();
    let snapshot = snapshots.iter().find(|snapshot| snapshot.image == image);
    snapshot.map_or(Layer::BASE, |snapshot| snapshot.lineage.layer)
}

/// What the harness does with the ballast.
struct Script<'a> {
    world: &'a mut World,
    jobs: Rc<RefCell<Jobs>>,
    plan: Plan,
    plain_bytes: u64,
    rng: Stream,
}

impl Script<'_> {
    fn demand(&mut self, holds: bool, otherwise: &str) -> Result<(), Over> {
        self.world.violations.extend((!holds).then(|| format!("full: {otherwise}")));
        if holds { Ok(()) } else { Err(Over) }
    }

    /// Does the same to all of these, in a random order.
    fn run(&mut self, action: Action, mut all: Vec<Extent>) -> Result<Outcome, Over> {
        self.rng.shuffle(&mut all);
        let jobs = self.jobs.clone();
        jobs.borrow_mut().waiting.extend(all.into_iter().map(|extent| (action, extent)));
        // Thousands of them take their time on a bad network.
        let batch = BATCH_PER_DEPTH * depth_of(action);
        let count = || jobs.borrow().left();
        while let left @ 1.. = count() {
            self.world.until(LIMIT_NS, "the ballast's operations", |_| {
                let jobs = jobs.borrow();
                let next = jobs.in_flight.values().next().or(jobs.waiting.front());
                next.filter(|_| jobs.left() + batch > left).map(|job| format!("{job:?}"))
            })?;
        }
        let Jobs { outcome, wrong, .. } = jobs.take();
        *self.world.nemesis.counts.entry("ballast refused").or_default() += outcome.refused.len() as u64;
        self.demand(wrong.is_empty(), wrong.first().map_or("", String::as_str))?;
        let lost = self.world.cluster.total(|core| core.out_of_sync.get());
        self.demand(!self.plan.calm || lost == 0, "a PG has lost a copy without a fault")?;
        Ok(outcome)
    }

    /// The same again and again, until there has been room for all.
    fn insist(&mut self, action: Action, mut all: Vec<Extent>) -> Result<(), Over> {
        let end = self.world.cluster.universe.now + LIMIT_NS;
        loop {
            all = self.run(action, all)?.refused;
            let Some(first) = all.first() else { return Ok(()) };
            self.demand(
                self.world.cluster.universe.now < end,
                &format!("space does not return for {action:?} of {first:?}"),
            )?;
            self.world.pass(SEC)?;
        }
    }

    /// Writes the plain image until it is refused; what was written.
    fn fill(&mut self) -> Result<Vec<Extent>, Over> {
        let outcome = self
            .run(Action::Write, extents(PLAIN, self.plain_bytes / CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES))?;
        self.demand(!outcome.refused.is_empty(), "the pool took more than it holds")?;
        Ok(outcome.done)
    }

    /// Discards these; a refusal changes nothing.
    fn try_discards(&mut self, all: Vec<Extent>) -> Result<(), Over> {
        let outcome = self.run(Action::Discard, all)?;
        self.run(Action::Expect(0), sample(&outcome.done))?;
        // After a failover, the first try may have been made.
        let unchanged = if self.plan.calm { sample(&outcome.refused) } else { Vec::new() };
        self.run(Action::Expect(DATA), unchanged).map(drop)
    }

    /// All of the plain image in pieces of a size that the seed draws.
    fn all_of_plain(&mut self) -> Vec<Extent> {
        let len = self.rng.weighted((1, 32 << 10), &[(1, OBJECT_BYTES as u64), (1, 1 << 20)]);
        extents(PLAIN, self.plain_bytes / len, len, len)
    }

    /// Waits until no primary has an object of these images.
    fn await_gone(&mut self, ids: &[ImageId]) -> Result<(), Over> {
        let mut left = None;
        for pause_s in super::PAUSES_S {
            left = self.world.stacks().into_iter().find(|((image, _), _)| ids.contains(image));
            if left.is_none() {
                break;
            }
            self.world.pass(pause_s * SEC)?;
        }
        self.demand(left.is_none(), &format!("all of an image is discarded or removed, and {left:?} is left"))
    }

    fn snapshot(&mut self, name: &str) -> Result<(), Over> {
        self.world.change("ballast's snapshot", |keys| {
            let new = NewSnapshot { image: id_of(keys, name), name: BALLAST.to_owned(), period_s: None };
            Ok(snapshots::create(keys, &[new], 0)?.1)
        })
    }

    /// Removes something, which a try that got no answer may have done already.
    fn remove(&mut self, build: impl Fn(&Keys) -> Result<MetaRequest, AdminError>) -> Result<(), Over> {
        self.world.change("ballast's removal", |keys| match build(keys) {
            Err(AdminError::NotFound { .. }) => {
                let note = Write::Put { key: "/sim/ballast".to_owned(), value: "0".to_owned(), lease: None };
                Ok(MetaRequest::Txn { compares: Vec::new(), writes: vec![note] })
            }
            other => other,
        })
    }

    /// Makes the images; the names of the clones.
    fn prepare(&mut self) -> Result<Vec<String>, Over> {
        for (name, bytes) in [(PLAIN, self.plain_bytes), (GOLD, GOLD_OBJECTS * OBJECT_BYTES as u64)] {
            self.world.change("ballast", |keys| Ok(txn::create_image(keys, POOL, name, bytes, 0)?.1))?;
        }
        self.insist(Action::Write, sparse(GOLD))?;
        self.snapshot(GOLD)?;
        let names: Vec<String> = (0..CLONES).map(|nth| format!("{BALLAST}-{nth}")).collect();
        for name in &names {
            self.world.change("ballast's clone", |keys| {
                let (image, name, pool) = (id_of(keys, GOLD), name.clone(), POOL.to_owned());
                Ok(clones::create(
                    keys,
                    &NewClone {
                        image,
                        layer: layer_of(keys, image),
                        name,
                        pool,
                        names_pool: None,
                        size_bytes: None,
                    },
                    0,
                )?
                .1)
            })?;
        }
        Ok(names)
    }

    fn all(&mut self) -> Result<(), Over> {
        let clones = self.prepare()?;
        let names = [GOLD, PLAIN].into_iter().chain(clones.iter().map(String::as_str));
        let ids: Vec<ImageId> = names.map(|name| id_of(&self.world.keys(), name)).collect();
        let plain = ids[1];

        // Whiteouts need records. Overwrites and plain discards continue beside them.
        let written = self.fill()?;
        self.try_discards(clones.iter().flat_map(|name| sparse(name)).collect())?;
        let overwrites = self.run(Action::Write, written)?;
        // A member that has missed an object may have no room for it.
        self.demand(overwrites.refused.is_empty() || !self.plan.calm, "an overwrite was refused")?;
        let all = self.all_of_plain();
        let discards = self.run(Action::Discard, all)?;
        self.demand(discards.refused.is_empty(), "a discard that frees space was refused")?;
        self.await_gone(&[plain])?;
        self.insist(Action::Discard, sparse(&clones[0]))?;
        self.run(Action::Expect(0), sample(&sparse(&clones[0])))?;

        // A snapshot holds all that is written. Its removal alone has to make room again.
        let written = self.fill()?;
        self.snapshot(PLAIN)?;
        self.try_discards(written)?;
        self.remove(|keys| snapshots::remove(keys, plain, layer_of(keys, plain)))?;
        let all = self.all_of_plain();
        self.insist(Action::Discard, all)?;
        self.await_gone(&[plain])?;

        // So has the removal of images, the parent first.
        self.fill()?;
        for id in &ids {
            self.remove(|keys| images::remove(keys, *id))?;
        }
        self.await_gone(&ids)
    }
}

impl World {
    fn ballast(&self) -> Option<Plan> {
        self.cluster.options.layers.as_ref()?.ballast
    }

    /// Fills and empties the pool three times while the tree's clients work, if the scenario has ballast.
    pub(crate) fn fill_pool(&mut self) -> Result<(), Over> {
        let Some(plan) = self.ballast() else { return Ok(()) };
        let options = client::Options { on_no_space: OnNoSpace::Fail, ..client::Options::default() };
        let (core, jobs) =
            (ClientCore::new(self.cluster.control_addrs(), options), Rc::<RefCell<Jobs>>::default());
        let porter =
            Porter { core, jobs: jobs.clone(), handles: BTreeMap::new(), opening: None, submitted: 0 };
        let host = self.cluster.universe.add_host(Ipv4Addr::new(10, 0, 9, 1), NodeClock::default());
        let spec =
            CoreSpec { id: CoreId(0), arena_bytes: 8 << 20, disks: Vec::new(), service: Box::new(porter) };
        assert!(self.cluster.universe.spawn(host, spec).is_ok(), "no memory for an arena");
        let rng = Stream::new(self.cluster.options.seed, "ballast");
        let code = self.cluster.options.code;
        let plain_bytes = code.map_or(PLAIN_BYTES.0, |code| PLAIN_BYTES.1 * u64::from(code.data()));
        Script { world: self, jobs, plan, plain_bytes, rng }.all()
    }

    /// After the last image: no slice keeps a tombstone or a page, and without faults no copy was ever lost.
    pub(super) fn judge_emptied_pool(&mut self) -> Result<(), Over> {
        let Some(plan) = self.ballast() else { return Ok(()) };
        if plan.calm && self.cluster.total(|core| core.out_of_sync.get()) > 0 {
            self.violations.push("full: a PG has lost a copy without a fault".to_owned());
        }
        self.eventually(|world| {
            for (disk, _) in world.cluster.slices() {
                let slices = space::look(&world.cluster.universe.disks[disk])?;
                if let Some(left) = slices.iter().find(|slice| slice.objects + slice.pages > 0) {
                    return Err(format!("every image is removed, and a slice keeps {left:?}"));
                }
            }
            Ok(())
        })
    }
}
