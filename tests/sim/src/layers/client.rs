//! A client process that works all over the tree. It also wipes and flattens, whether or not another one is at it.

use super::model::{Claim, Model, Reset, Span};
use super::operator::Operator;
use super::{BLOCK, Mix, OBJECT, SECTOR_BLOCKS, SECTORS};
use crate::check::history::{BlockAccess, BlockAddress, History, OpRecord, Pending, recognise};
use crate::options::Options;
use crate::workload::{Mode, POISON, SUCCESSOR, WORK, WorkloadState, fill_all};
use client::{
    AdminDone, AdminTicket, ClientCore, ImageHandle, ImageScan, IoDone, IoError, Op, OpenMode, Question,
    ScanResult,
};
use reactor::{Env, Event, IoBuf, Service};
use sim_env::rng::Stream;
use sim_env::trace::stamp;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use wire::{ImageId, Layer, Revision};

/// Objects that one operation flattens.
const FLATTEN_OBJECTS: u64 = 33;
/// Operations of the read-back in flight.
const READ_BACK_DEPTH: usize = 8;
/// Operations leave this part of the arena to their replies.
const REPLIES_DIVISOR: usize = 8;

/// An operation's buffer. As in the attach service, operations that wait never fill the arena, or no reply could be received.
fn buffer_for(env: &dyn Env, len: usize) -> Option<IoBuf> {
    let (used, all) = env.arena().usage();
    let has_room = used + len <= all - all / REPLIES_DIVISOR;
    if has_room { env.alloc(len).ok() } else { IoBuf::heap(len).ok() }
}

fn poisoned_buffer(env: &dyn Env, len: usize) -> Option<IoBuf> {
    let mut buf = buffer_for(env, len)?;
    buf.as_mut_slice()?.fill(POISON);
    Some(buf)
}

/// What an image is opened for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Purpose {
    View(Option<Layer>),
    Flatten,
    /// To erase what lies past the end, as of this revision.
    Wipe(Revision),
}

/// Ranges are in blocks, unless they say otherwise.
#[derive(Clone, Debug)]
enum Task {
    /// These bytes.
    Read(Range<u64>),
    /// This many cells from this one.
    Write(BlockAddress, u64),
    Zero(BlockAddress, u64),
    /// `Op::Changed` since a snapshot, or `Op::Written`.
    Bitmap(Range<u64>, Option<Layer>),
    /// `Question::Blocks`, likewise.
    Blocks(Option<Layer>),
    Space(ImageId),
    /// From this object on.
    Flatten(u64),
    /// The rest of the object in which the range begins; `Delete` follows for the others.
    Truncate(Range<u64>),
    Delete(Range<u64>),
}

/// An operation to be made.
#[derive(Clone, Debug)]
pub(super) struct PlannedOp(ImageId, Purpose, Task);

fn read(image: ImageId, view: Option<Layer>, blocks: &Range<u64>) -> PlannedOp {
    PlannedOp(image, Purpose::View(view), Task::Read(blocks.start * BLOCK..blocks.end * BLOCK))
}

/// Everything of every view, how it differs from the one before, and the space that is known.
pub(super) fn read_back(mix: &Mix, model: &Model) -> Vec<PlannedOp> {
    let mut errands = Vec::new();
    for (id, _) in model.listed() {
        let mut since = None;
        for view in model.snaps_of(id).map(|(layer, _)| Some(layer)).chain([None]) {
            errands.extend(mix.within(model.bytes(id, view)).iter().map(|window| read(id, view, window)));
            errands.push(PlannedOp(id, Purpose::View(view), Task::Blocks(since)));
            since = view;
        }
    }
    if let Some((any, _)) = model.listed().next() {
        errands.extend(model.spaces.keys().map(|id| PlannedOp(any, Purpose::View(None), Task::Space(*id))));
    }
    errands
}

pub(crate) struct TreeClient {
    core: ClientCore,
    desk: Rc<WorkloadState>,
    options: Rc<Options>,
    mix: Mix,
    rng: Stream,
    number: usize,
    process: usize,
    operator: Option<Operator>,
    handles: BTreeMap<(ImageId, Purpose), ImageHandle>,
    /// With the errand that needs it.
    opening: BTreeMap<AdminTicket, PlannedOp>,
    in_flight: BTreeMap<u64, (PlannedOp, Pending)>,
    /// Operations to start now.
    burst: u64,
}

impl TreeClient {
    pub(crate) fn new(
        number: usize,
        core: ClientCore,
        options: Rc<Options>,
        mix: Mix,
        desk: Rc<WorkloadState>,
        mut rng: Stream,
        planted: engine_control::Planted,
    ) -> Self {
        let process = desk.next_process(number);
        let operator = (number == 0).then(|| Operator::new(mix.clone(), rng.fork(), planted));
        if number == 0 && desk.model.borrow().command.is_some() {
            desk.model.borrow_mut().count("death in mid-command");
        }
        let (handles, opening, in_flight) = Default::default();
        Self {
            core,
            desk,
            options,
            mix,
            rng,
            number,
            process,
            operator,
            handles,
            opening,
            in_flight,
            burst: 0,
        }
    }

    fn go(&mut self, env: &mut dyn Env, model: &mut Model, history: &mut History) {
        let (mode, now) = (self.desk.mode.get(), self.desk.now.get());
        let is_last = self.desk.processes.borrow()[self.number] == self.process;
        self.hear(env, model, history);
        let mut rushes = false;
        while let Some(done) = self.core.poll() {
            self.done(env, model, history, &done);
            rushes = true;
        }
        let may_command = is_last && (mode == Mode::Work || model.goal.is_some());
        if let Some(operator) = self.operator.as_mut().filter(|_| may_command)
            && let Some(request) = operator.next(model, history, now, env.wall().0)
        {
            (operator.asking, rushes) = (true, true);
            self.core.meta(env, request);
        }
        let mut errands = Vec::new();
        let burst = std::mem::take(&mut self.burst);
        if burst > 0 {
            self.close_spent(env, model);
            if mode == Mode::Work || may_command {
                errands.extend(self.chore(model));
            }
        }
        if mode == Mode::Work {
            let room = (self.options.depth + 2).saturating_sub(self.in_flight.len());
            errands.extend((0..burst).take(room).filter_map(|_| self.draw(model)));
            if rushes && model.rush.0 > 0 {
                model.rush.0 -= 1;
                errands.extend(self.rng.pick(&model.rush.1).and_then(|id| {
                    let (first, _) = self.draw_cells(model.bytes(*id, None))?;
                    Some(PlannedOp(*id, Purpose::View(None), Task::Write(first, 1)))
                }));
            }
        } else if is_last && self.opening.is_empty() {
            errands.extend((self.in_flight.len()..READ_BACK_DEPTH).map_while(|_| model.errands.pop()));
        }
        errands.into_iter().for_each(|errand| self.run(env, model, history, errand));
        let busy = self.in_flight.len() + self.opening.len();
        if is_last {
            self.desk.busy.borrow_mut()[self.number] = busy;
        } else {
            model.replaced.insert((self.number, self.process), busy > 0);
        }
    }

    fn hear(&mut self, env: &mut dyn Env, model: &mut Model, history: &mut History) {
        while let Some(done) = self.core.poll_admin() {
            match (done, &mut self.operator) {
                (AdminDone::Opened { ticket, result }, _) => {
                    let Some(errand) = self.opening.remove(&ticket) else { continue };
                    match (result, errand.1) {
                        // The schedule has given the name to another snapshot.
                        (Ok(handle), Purpose::View(view)) if self.core.snapshot_of(handle) != view => {
                            self.core.close(env, handle)
                        }
                        (Ok(handle), _) => {
                            self.handles.insert((errand.0, errand.1), handle);
                            self.run(env, model, history, errand);
                        }
                        (Err(_), _) => self.put_back(model, errand),
                    }
                }
                (AdminDone::Meta { .. }, Some(operator)) => operator.asking = false,
                (AdminDone::Watch { revision, changes, .. }, Some(operator)) => {
                    operator.board.learn(revision, changes);
                    operator.observe(model, history, self.desk.now.get());
                }
                _ => {}
            }
        }
    }

    /// The read-back may leave nothing out.
    fn put_back(&self, model: &mut Model, errand: PlannedOp) {
        let is_read_back = self.desk.mode.get() == Mode::ReadBack && model.goal.is_none();
        if is_read_back && matches!(errand.2, Task::Read(_) | Task::Blocks(_) | Task::Space(_)) {
            model.errands.push(errand);
        }
    }

    /// A view stays in use until this process itself hears of its removal.
    fn close_spent(&mut self, env: &mut dyn Env, model: &Model) {
        self.handles.retain(|(id, purpose), handle| {
            let is_spent = matches!(purpose, Purpose::Wipe(revision) if *revision != model.images[id].record.1)
                || self.core.info(*handle).is_none_or(|info| info.removed);
            if is_spent {
                self.core.close(env, *handle);
            }
            !is_spent
        });
    }

    /// Wipes, flattens, or reads what nobody has read of a snapshot.
    fn chore(&mut self, model: &Model) -> Option<PlannedOp> {
        let listed: Vec<_> = model.listed().collect();
        let &(id, volume) = self.rng.pick(&listed)?;
        let (image, revision) = &volume.record;
        let wipe = image.shrinking_from.filter(|_| volume.wiped != *revision).map(|from| {
            PlannedOp(id, Purpose::Wipe(*revision), Task::Truncate(image.size_bytes / BLOCK..from / BLOCK))
        });
        let flatten = volume
            .flattened
            .filter(|done| volume.parent.is_some_and(|parent| *done < model.snaps[&parent].bytes));
        let flatten =
            flatten.map(|done| PlannedOp(id, Purpose::Flatten, Task::Flatten(done / BLOCK / OBJECT)));
        let unread = model.snaps_of(id).filter(|_| model.goal.is_none()).filter_map(|(layer, snap)| {
            let is_unread = |block| self.mix.cells(block).any(|cell| snap.value(cell).is_none());
            let window =
                self.mix.within(snap.bytes).into_iter().find(|window| window.clone().any(is_unread))?;
            Some(read(id, Some(layer), &window))
        });
        let is_new =
            |new: &PlannedOp| self.in_flight.values().all(|(old, _)| (old.0, old.1) != (new.0, new.1));
        let mut errand = wipe.into_iter().chain(flatten).chain(unread).find(is_new)?;
        // As a backup does, right after it has taken the snapshot.
        if let (Purpose::View(view), true) = (errand.1, self.rng.chance(300_000)) {
            errand.2 = Task::Blocks(
                model.snaps_of(id).map(|(layer, _)| layer).filter(|layer| Some(*layer) < view).last(),
            );
        }
        Some(errand)
    }

    fn draw_cells(&mut self, bytes: u64) -> Option<(BlockAddress, u64)> {
        let window = self.rng.pick(&self.mix.within(bytes))?.clone();
        let whole = window.start + SECTOR_BLOCKS;
        let (first, count, most) = match self.rng.chance(self.options.sector_ppm + 50_000) {
            true => (BlockAddress::sector(0, window.start * SECTORS), SECTOR_BLOCKS * SECTORS, u64::MAX),
            false => {
                (BlockAddress { image: 0, block: whole }, window.end - whole, self.options.op_blocks_max + 1)
            }
        };
        let skip = self.rng.below(count);
        Some((first.nth(skip), if self.rng.coin() { 1 } else { self.rng.between(1, most.min(count - skip)) }))
    }

    fn draw(&mut self, model: &Model) -> Option<PlannedOp> {
        let reads = self.rng.chance(self.options.read_ppm);
        let of_snapshot = reads && self.rng.coin();
        let open = self.handles.keys().filter_map(|(id, purpose)| match purpose {
            Purpose::View(view) => Some((*id, *view)),
            _ => None,
        });
        let heads = model.listed().map(|(id, _)| (id, None));
        let snaps = model.snaps.iter().filter(|(_, snap)| snap.listed).map(|(id, _)| (id.0, Some(id.1)));
        let views: Vec<_> =
            open.chain(heads).chain(snaps).filter(|(_, view)| view.is_some() == of_snapshot).collect();
        let &(id, view) = self.rng.pick(&views)?;
        let info = self.handles.get(&(id, Purpose::View(view))).and_then(|handle| self.core.info(*handle));
        let bytes = info.map_or(model.bytes(id, view), |info| info.size_bytes);
        let (first, count) = self.draw_cells(bytes)?;
        let window = self.rng.pick(&self.mix.within(bytes))?.clone();
        let others: Vec<_> = model.snaps_of(id).map(|(layer, _)| Some(layer)).chain([None]).collect();
        let since = *self.rng.pick(&others)?;
        let task = match self.rng.below(40) {
            _ if !reads && self.rng.chance(self.options.zero_ppm) => Task::Zero(first, count),
            _ if !reads => Task::Write(first, count),
            0 => Task::Space(id),
            1..3 => Task::Blocks(since),
            3..9 => Task::Bitmap(window, since),
            9..13 => return Some(read(id, view, &window)),
            _ => Task::Read(first.offset()..first.nth(count).offset()),
        };
        Some(PlannedOp(id, Purpose::View(view), task))
    }

    /// Submits it, or opens what it needs.
    fn run(&mut self, env: &mut dyn Env, model: &mut Model, history: &mut History, errand: PlannedOp) {
        let PlannedOp(id, purpose, _) = errand;
        if let Some(&handle) = self.handles.get(&(id, purpose)) {
            if let Some(pending) = self.submit(env, model, history, handle, &errand) {
                self.in_flight.insert(pending.start, (errand, pending));
                return;
            }
        } else if self.opening.values().all(|other| (other.0, other.1) != (id, purpose)) {
            let name = model.images[&id].record.0.name.clone();
            let (name, mode) = match purpose {
                Purpose::View(None) => (name, OpenMode::ReadWrite),
                Purpose::View(Some(layer)) => {
                    (format!("{name}@{}", model.snaps[&(id, layer)].name), OpenMode::ReadOnly)
                }
                Purpose::Flatten => (name, OpenMode::Maintenance),
                Purpose::Wipe(_) => (name, OpenMode::Removal),
            };
            self.opening.insert(self.core.open(env, &name, mode), errand);
            return;
        }
        self.put_back(model, errand);
    }

    fn submit(
        &mut self,
        env: &mut dyn Env,
        model: &Model,
        history: &mut History,
        handle: ImageHandle,
        errand: &PlannedOp,
    ) -> Option<Pending> {
        let PlannedOp(id, purpose, ref task) = *errand;
        let (client, now, image) =
            (self.number + self.process * SUCCESSOR, self.desk.now.get(), id.0 as usize);
        let info = self.core.info(handle).filter(|info| !info.removed)?;
        let pending = match *task {
            Task::Write(first, count) | Task::Zero(first, count)
                if first.nth(count).offset() > info.size_bytes =>
            {
                return None;
            }
            Task::Write(first, count) => {
                history.begin_write(client, now, BlockAddress { image, ..first }, count)
            }
            Task::Zero(first, count) => {
                history.begin_zero(client, now, BlockAddress { image, ..first }, count)
            }
            _ => history.begin_read(client, now, BlockAddress { image, block: 0 }, 0),
        };
        let (offset, len) = (pending.first.offset(), pending.blocks * pending.first.unit() as u64);
        let buffer = |range: &Range<u64>| poisoned_buffer(env, (range.end - range.start) as usize);
        let op = match task {
            Task::Read(bytes) => Op::Read { offset: bytes.start, buf: buffer(bytes)? },
            Task::Write(first, _) => {
                let mut buf = buffer_for(env, len as usize)?;
                fill_all(&mut buf, *first, pending.value?);
                Op::Write { offset, buf }
            }
            Task::Zero(..) if self.rng.coin() => Op::Discard { offset, len },
            Task::Zero(..) => Op::WriteZeroes { offset, len },
            Task::Bitmap(blocks, None) => Op::Written { offset: blocks.start * BLOCK, buf: buffer(blocks)? },
            Task::Bitmap(blocks, Some(since)) => {
                Op::Changed { offset: blocks.start * BLOCK, buf: buffer(blocks)?, since: *since }
            }
            Task::Flatten(first) => Op::Flatten { first: *first, count: FLATTEN_OBJECTS },
            // As the command does: this process's map is behind, or the image was resized again.
            Task::Truncate(blocks) | Task::Delete(blocks) if info.size_bytes != blocks.start * BLOCK => {
                self.close(env, id, purpose);
                return None;
            }
            Task::Truncate(blocks) => {
                Op::Discard { offset: blocks.start * BLOCK, len: (OBJECT - blocks.start % OBJECT) * BLOCK }
            }
            Task::Delete(blocks) => {
                let first = blocks.start.div_ceil(OBJECT);
                Op::DeleteObjects { first, count: (blocks.end.div_ceil(OBJECT) - first).max(1) }
            }
            Task::Blocks(since) => {
                let question = Question::Blocks { snapshot: self.core.snapshot_of(handle), since: *since };
                let scan = ImageScan { pool: info.pool, image: id, question };
                return self.core.survey(env, handle, scan, pending.start).ok().and(Some(pending));
            }
            Task::Space(image) => {
                let scan = ImageScan {
                    pool: model.images[image].record.0.pool,
                    image: *image,
                    question: Question::Space,
                };
                return self.core.survey(env, handle, scan, pending.start).ok().and(Some(pending));
            }
        };
        self.core.submit(env, handle, op, pending.start).ok().and(Some(pending))
    }

    fn close(&mut self, env: &mut dyn Env, id: ImageId, purpose: Purpose) {
        if let Some(handle) = self.handles.remove(&(id, purpose)) {
            self.core.close(env, handle);
        }
    }

    fn done(&mut self, env: &mut dyn Env, model: &mut Model, history: &mut History, done: &IoDone) {
        let Some((errand, pending)) = self.in_flight.remove(&done.user) else { return };
        let findings = self.core.findings(done).unwrap_or_default();
        let PlannedOp(id, purpose, ref task) = errand;
        tracing::debug!(pending.client, pending.start, pending.value, ?errand, ?done.result);
        let Some(volume) = model.images.get_mut(&id) else { return };
        let mut wrong = None;
        match (done.result, purpose, task) {
            (Err(error), ..) => {
                history.unknown(&error.to_string());
                if error == IoError::NoSpace {
                    model.count("refused for want of space");
                }
                wrong = (!self.is_excused(model, &errand, error)).then(|| format!("error: {error}"));
                if let Purpose::Wipe(_) = purpose {
                    self.close(env, id, purpose);
                }
                self.put_back(model, errand.clone());
            }
            (_, _, Task::Write(..) | Task::Zero(..)) => history.change_done(&pending),
            (_, _, Task::Flatten(first)) => {
                volume.flattened = volume.flattened.max(Some((first + FLATTEN_OBJECTS) * OBJECT * BLOCK))
            }
            (_, _, Task::Truncate(blocks)) => {
                self.run(env, model, history, PlannedOp(id, purpose, Task::Delete(blocks.clone())))
            }
            (_, Purpose::Wipe(revision), _) => volume.wiped = volume.wiped.max(revision),
            (_, _, Task::Space(image)) => {
                let (found, counted) = (findings.space(), model.spaces.get(image));
                wrong = counted
                    .filter(|counted| **counted != found)
                    .map(|counted| format!("space: the scan finds {found:?}, the recount {counted:?}"));
            }
            (_, Purpose::View(view), _) => {
                let data = done.buf.as_ref().map_or(&[][..], IoBuf::as_slice);
                history.answered_reads += 1;
                let span = Span {
                    start: pending.start,
                    end: Some(history.tick()),
                    revision: Revision(0),
                    at: pending.at,
                };
                let mut claim = Claim { image: id, view, other: None, span, blocks: Vec::new() };
                match task {
                    Task::Read(bytes) => {
                        wrong = self.note_read(model, history, &claim, pending.client, bytes, data)
                    }
                    Task::Bitmap(blocks, since) => {
                        claim.blocks = blocks.clone().zip(data.iter().map(|flag| *flag != 0)).collect();
                        model.claims.push(Claim { other: since.map(|layer| (id, layer)), ..claim });
                    }
                    Task::Blocks(since) => self.note_scan(model, claim, *since, &findings),
                    _ => {}
                }
            }
            (_, Purpose::Flatten, _) => {}
        }
        let told =
            |wrong| format!("{wrong}: client {}'s {errand:?} of {}", pending.client, stamp(pending.at));
        history.violations.extend(wrong.map(told));
    }

    /// What is wrong with it, as far as that shows at once.
    fn note_read(
        &self,
        model: &mut Model,
        history: &mut History,
        read: &Claim,
        client: usize,
        bytes: &Range<u64>,
        data: &[u8],
    ) -> Option<String> {
        let cells = (bytes.start / BLOCK..bytes.end.div_ceil(BLOCK)).flat_map(|block| self.mix.cells(block));
        for cell in cells.filter(|cell| bytes.contains(&cell.offset())) {
            let place = BlockAddress { image: read.image.0 as usize, ..cell };
            let Some(value) = recognise(cell, &data[(cell.offset() - bytes.start) as usize..][..cell.unit()])
            else {
                return Some(format!("garbage: no write put that into {place}"));
            };
            if let Some(layer) = read.view {
                let before = *model.snaps.get_mut(&(read.image, layer))?.cells.entry(cell).or_insert(value);
                if before != value {
                    return Some(format!("frozen: a snapshot had {before} and now has {value} in {place}"));
                }
            } else {
                let Span { start, end, at, .. } = read.span;
                model.images.get_mut(&read.image)?.cells.insert(cell, value);
                history.note(place, OpRecord { client, did: BlockAccess::Read(value), start, end, at });
            }
        }
        None
    }

    fn note_scan(&self, model: &mut Model, claim: Claim, since: Option<Layer>, findings: &ScanResult) {
        let masks: BTreeMap<u64, [u32; 2]> =
            findings.blocks().map(|(index, own, data)| (index, [own, data])).collect();
        let found = self.mix.blocks().map(|block| {
            (
                block,
                masks.get(&(block / OBJECT)).unwrap_or(&[0; 2]).map(|mask| mask >> (block % OBJECT) & 1 == 1),
            )
        });
        if let Some(layer) = since {
            let blocks = found.map(|(block, [differs, _])| (block, differs)).collect();
            return model.claims.push(Claim { other: Some((claim.image, layer)), blocks, ..claim });
        }
        let (own, rest): (Vec<_>, Vec<_>) = found.partition(|(_, [own, _])| *own);
        let flags = |found: Vec<(u64, [bool; 2])>| {
            found.into_iter().map(|(block, [_, data])| (block, data)).collect()
        };
        model.claims.push(Claim { blocks: flags(own), ..claim });
        // The rest is the parent's or zeroes. In a clone that is flattened, that depends on the moment.
        let volume = &model.images[&claim.image];
        if volume.flattened.is_none() || !model.spaces.is_empty() {
            model.claims.push(Claim { other: volume.parent, blocks: flags(rest), ..claim });
        }
    }

    /// Whether faults or commands explain an error.
    fn is_excused(&self, model: &Model, PlannedOp(id, purpose, task): &PlannedOp, error: IoError) -> bool {
        let safe_bytes = model.images[id].safe_bytes;
        let is_doomed = |view: &Option<Layer>| view.is_some_and(|layer| model.snaps[&(*id, layer)].doomed);
        let fills_up = self.mix.fills_up || self.mix.ballast.is_some();
        // Only above a snapshot or a parent does a discard need a record.
        let has_layers = || {
            model.snaps.keys().any(|(image, _)| image == id)
                || model.images[id].resets.iter().any(|(_, reset)| matches!(reset, Reset::To(_)))
                || model.command.is_some()
        };
        match (error, task) {
            (IoError::TimedOut, _) => true,
            (IoError::NoSpace, Task::Write(..) | Task::Flatten(_)) => fills_up,
            (IoError::NoSpace, Task::Zero(first, _)) if first.unit() < BLOCK as usize => fills_up,
            (IoError::NoSpace, Task::Zero(..) | Task::Truncate(_) | Task::Delete(_)) => {
                fills_up && has_layers()
            }
            (IoError::Device | IoError::Corrupt, _) => self.desk.tolerate.media,
            (IoError::NotFound, Task::Bitmap(_, since) | Task::Blocks(since)) if is_doomed(since) => true,
            (IoError::NotFound | IoError::ImageRemoved, _) => {
                safe_bytes == 0 || matches!(purpose, Purpose::View(view) if is_doomed(view))
            }
            (IoError::Invalid, Task::Write(first, count) | Task::Zero(first, count)) => {
                first.nth(*count).offset() > safe_bytes
            }
            (IoError::Invalid, Task::Truncate(_) | Task::Delete(_)) => true,
            _ => false,
        }
    }
}

impl Service for TreeClient {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        if self.operator.is_some() {
            self.core.watch(env, Operator::prefixes());
        }
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let Event::Timer { token: WORK } = event else { return self.core.event(env, event) };
        self.burst = self.rng.between(1, self.options.depth as u64);
        env.set_timer(env.now().plus_ns(self.rng.latency(self.options.think_ns)), WORK);
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        self.desk.waits.borrow_mut().observe(&self.core, self.desk.now.get());
        let desk = self.desk.clone();
        self.go(env, &mut desk.model.borrow_mut(), &mut desk.history.borrow_mut());
    }
}
