//! The administrator of the tree. Its process may die at any point of a command.
//!
//! So that the model learns what became of a command, each transaction also writes `RECEIPT`. One of unknown outcome is raced by
//! another that writes nothing else, and the watch shows which has won.

use super::model::{Goal, Model, Reset, Snap, SnapId, Span, Volume};
use super::{BLOCK, Mix, OTHER_POOL, SECTOR_BLOCKS};
use crate::admin::AdminState;
use crate::check::history::History;
use crate::world::POOL;
use engine_control::txn::clones::{self, NewClone};
use engine_control::txn::snapshots::{self, NewSnapshot};
use engine_control::txn::{self, Keys, images};
use placement::layers::{self, Layers, Snapshot, key_of};
use placement::{Image, ImageState, key};
use sim_env::rng::Stream;
use std::collections::BTreeMap;
use wire::control::{Compare, MetaRequest, Write};
use wire::{ImageId, Layer, Revision};

const RECEIPT: &str = "/sim/receipt";
const IMAGES_MAX: usize = 5;
/// Of one image.
const SNAPSHOTS_MAX: usize = 6;
/// Writes that straddle a snapshot.
const RUSH: u32 = 24;
/// Draws until a command is found that the tree allows.
const DRAWS: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Snapshot,
    RemoveSnapshot,
    Group,
    Clone,
    RollBack,
    Resize,
    Flatten,
    Remove,
    Create,
    Schedule,
    Trash,
}

impl Kind {
    /// Each seed leaves some out.
    pub(super) fn draw(rng: &mut Stream) -> Vec<(u32, Self)> {
        use Kind::*;
        let mut kinds = vec![(4, Group), (5, Clone), (4, RollBack), (3, Resize), (3, Flatten)];
        kinds.extend([(2, Remove), (1, Create), (1, Schedule), (1, Trash)]);
        kinds.retain(|_| rng.chance(750_000));
        kinds.extend([(6, Snapshot), (8, RemoveSnapshot)]);
        kinds
    }
}

/// What a command means for the model, beyond the names and sizes that the watch shows.
#[derive(Debug)]
enum Effect {
    None,
    Snapshots(Vec<SnapId>),
    Clone(ImageId, SnapId),
    /// With the layer that it begins.
    RollBack(SnapId, Layer),
    Shrink(ImageId, u64, u64),
    Shrunk(ImageId),
    Flatten(ImageId),
    Flattened(ImageId),
}

type Plan = (&'static str, Effect, MetaRequest);

pub(super) struct Command {
    name: &'static str,
    effect: Effect,
    /// With the revision of the receipt before it.
    span: Span,
}

pub(super) struct Operator {
    pub board: AdminState,
    /// A transaction has no answer yet.
    pub asking: bool,
    mix: Mix,
    rng: Stream,
    planted: engine_control::Planted,
    next_at: u64,
}

fn with_receipt(mut request: MetaRequest, revision: Revision, applied: bool) -> MetaRequest {
    if let MetaRequest::Txn { compares, writes } = &mut request {
        compares.push(Compare::ModRevision { key: RECEIPT.to_owned(), revision });
        writes.push(Write::Put { key: RECEIPT.to_owned(), value: applied.to_string(), lease: None });
    }
    request
}

impl Operator {
    pub(super) fn new(mix: Mix, rng: Stream, planted: engine_control::Planted) -> Self {
        Self { board: AdminState::default(), asking: false, mix, rng, planted, next_at: 0 }
    }

    /// What it watches.
    pub(super) fn prefixes() -> Vec<String> {
        use layers::{FLATTENING, LAYERS, OPTIONS, SNAPSHOT_NAMES, SNAPSHOTS};
        let cluster = [RECEIPT, key::NEXT_ID, key::NODES, key::POOLS, key::IMAGES];
        let all = cluster.into_iter().chain([LAYERS, SNAPSHOTS, SNAPSHOT_NAMES, OPTIONS, FLATTENING]);
        all.map(str::to_owned).chain([key::image_name("")]).chain(snapshots::reads_settled()).collect()
    }

    fn revision_of(&self, key: &str) -> Revision {
        self.board.keys.get(key).map_or(Revision(0), |item| item.mod_revision)
    }

    /// Brings the model up to the watch.
    pub(super) fn observe(&self, model: &mut Model, history: &mut History, at: u64) {
        if self.board.revision < model.known.0 {
            return;
        }
        model.known.0 = self.board.revision;
        self.list(model, history, at);
        let revision = self.revision_of(RECEIPT);
        if let Some(command) = model.command.take_if(|command| command.span.revision != revision) {
            model.known.1 = command.span.start;
            if self.board.keys[RECEIPT].value == "true" {
                model.count(command.name);
                if apply(model, history, &command.effect, Span { revision, ..command.span }).is_none() {
                    history.violations.push(format!("tree: the metadata does not show {:?}", command.effect));
                }
            }
        }
        if model.unsettled().is_some() {
            let settled = self.board.read(&snapshots::reads_settled()).view().unwrap_or_default().settled();
            let resets = model.images.values_mut().flat_map(|volume| &mut volume.resets);
            let rollbacks = resets.filter(|(_, reset)| matches!(reset, Reset::To(_))).map(|(span, _)| span);
            let spans = model.snaps.values_mut().map(|snap| &mut snap.span).chain(rollbacks);
            for span in spans.filter(|span| span.end.is_none() && span.revision <= settled) {
                span.end = Some(history.tick());
            }
        }
    }

    /// Notes which images and snapshots there are. None may go that nobody has removed.
    fn list(&self, model: &mut Model, history: &mut History, at: u64) {
        for (key, image) in self.board.decode::<Image>(key::IMAGES) {
            if image.name.starts_with(super::full::BALLAST) {
                continue;
            }
            let record = (image.clone(), self.revision_of(&key));
            let volume = model.images.entry(image.id).or_insert_with(|| Volume {
                record: record.clone(),
                listed: true,
                doomed: false,
                safe_bytes: image.size_bytes,
                parent: None,
                flattened: None,
                wiped: Revision(0),
                resets: Vec::new(),
                forks: BTreeMap::new(),
                cells: BTreeMap::new(),
            });
            volume.record = record;
        }
        for (key, item) in &self.board.keys {
            let new = layers::parse_snapshot_key(key).filter(|id| !model.snaps.contains_key(id));
            let Some(id) = new else { continue };
            let Ok(record) = serde_json::from_str::<Snapshot>(&item.value) else { continue };
            if record.name == super::full::BALLAST {
                continue;
            }
            let span = Span { start: model.known.1, end: None, revision: item.mod_revision, at };
            let (bytes, doomed, name) = (record.size_bytes(), record.period_s.is_some(), record.name);
            let cells = BTreeMap::new();
            let listed = true;
            model.snaps.insert(id, Snap { name, bytes, span, cells, listed, doomed, is_source: false });
            if doomed {
                model.count("scheduled snapshot");
            }
        }
        for (id, volume) in model.images.iter_mut().filter(|(_, volume)| volume.listed) {
            volume.listed = self.board.keys.contains_key(&key::image(*id));
            if !volume.listed && !volume.doomed {
                history.violations.push(format!("tree: image {id} has vanished"));
            }
        }
        for ((image, layer), snap) in model.snaps.iter_mut().filter(|(_, snap)| snap.listed) {
            let name = self.board.keys.get(&layers::snapshot_name_key(*image, &snap.name));
            let has_image = model.images[image].listed;
            snap.listed = has_image && name.is_some_and(|item| item.value == layer.to_string());
            if !snap.listed && !snap.doomed && has_image {
                history.violations.push(format!("tree: snapshot {image}@{layer} has vanished"));
            }
        }
    }

    /// The transaction that is due.
    pub(super) fn next(
        &mut self,
        model: &mut Model,
        history: &History,
        at: u64,
        wall_ms: u64,
    ) -> Option<MetaRequest> {
        if self.asking || at < self.next_at || !self.board.watching || self.board.revision < model.known.0 {
            return None;
        }
        self.next_at = at + self.rng.latency(self.mix.command_every_ns);
        if let Some(command) = &model.command {
            let nothing = MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
            return Some(with_receipt(nothing, command.span.revision, false));
        }
        // Otherwise it is as if the last command had been interrupted, or somebody else gave the next.
        if model.unsettled().is_some() && self.rng.chance(700_000) {
            return None;
        }
        let mut keys = self.board.read(&[String::new()]);
        keys.planted = self.planted;
        let start = history.tick();
        let plan = finish(model, &keys).or_else(|| match model.goal {
            Some(goal) => self.approach(goal, model, &keys),
            None => (0..DRAWS).find_map(|_| self.draw(model, &keys, format!("n{start}"), wall_ms)),
        });
        let (name, effect, request) = plan?;
        tracing::info!(start, ?effect, ?request, "command: {name}");
        let span = Span { start, end: None, revision: self.revision_of(RECEIPT), at };
        model.command = Some(Command { name, effect, span });
        Some(with_receipt(request, span.revision, true))
    }

    fn approach(&mut self, goal: Goal, model: &mut Model, keys: &Keys) -> Option<Plan> {
        let mut listed: Vec<ImageId> = model.listed().map(|(id, _)| id).collect();
        self.rng.shuffle(&mut listed);
        let plan = listed.into_iter().find_map(|id| match goal {
            Goal::Empty => remove(model, keys, id),
            Goal::Tidy if images::options_of(keys, id).ok()?.schedule.is_empty() => restore(keys, id),
            Goal::Tidy => schedule(keys, id, 0),
        });
        if plan.is_none() && model.unfinished().is_none() {
            model.goal = None;
        }
        plan
    }

    fn draw(&mut self, model: &mut Model, keys: &Keys, name: String, wall_ms: u64) -> Option<Plan> {
        let Self { rng, mix, .. } = self;
        let kind = rng.weighted((0, Kind::Snapshot), &mix.commands);
        let listed: Vec<ImageId> = model.listed().map(|(id, _)| id).collect();
        let id = *rng.pick(&listed)?;
        let image = model.images[&id].record.0.clone();
        if image.state() == ImageState::Trashed && kind != Kind::Remove {
            return restore(keys, id).filter(|_| rng.coin());
        }
        let is_read = |snap: &Snap| mix.all_cells().all(|cell| snap.value(cell).is_some());
        let may_go = |snap: &Snap| !snap.is_source || is_read(snap);
        let removable = model.snaps_of(id).all(|(_, snap)| may_go(snap))
            && model.listed().any(|(other, volume)| other != id && !volume.doomed);
        let snaps: Vec<(Layer, &Snap)> = model.snaps_of(id).collect();
        let snap = if rng.chance(200_000) { snaps.last() } else { rng.pick(&snaps) };
        let victim = snap.filter(|(_, snap)| may_go(snap)).map(|(layer, _)| *layer);
        let source = snap.filter(|(_, snap)| !snap.doomed || is_read(snap)).map(|(layer, _)| *layer);
        let window = rng.pick(&mix.windows)?;
        let (part, full) =
            (rng.between(window.start + SECTOR_BLOCKS + 1, window.end), mix.windows.last()?.end);
        let bytes = BLOCK * if rng.coin() { part } else { full };
        let pool = if rng.chance(300_000) { OTHER_POOL } else { POOL };
        match kind {
            Kind::Snapshot | Kind::Group => {
                let mut group = listed;
                group.retain(|other| *other == id || kind == Kind::Group && rng.coin());
                group.retain(|image| model.snaps_of(*image).count() < SNAPSHOTS_MAX);
                let new = |image: &ImageId| NewSnapshot { image: *image, name: name.clone(), period_s: None };
                let new: Vec<NewSnapshot> = group.iter().map(new).collect();
                let (taken, request) = snapshots::create(keys, &new, wall_ms).ok()?;
                model.rush = (if rng.coin() { RUSH } else { 0 }, group);
                let taken = taken.iter().map(|snapshot| (snapshot.image, snapshot.lineage.layer)).collect();
                Some((
                    if new.len() > 1 { "group snapshot" } else { "snapshot" },
                    Effect::Snapshots(taken),
                    request,
                ))
            }
            Kind::RemoveSnapshot => {
                model.snaps.get_mut(&(id, victim?))?.doomed = true;
                Some(("snapshot removed", Effect::None, snapshots::remove(keys, id, victim?).ok()?))
            }
            Kind::Clone if listed.len() < IMAGES_MAX => {
                let (layer, pool, size_bytes) = (source?, pool.to_owned(), rng.coin().then_some(bytes));
                let (clone, request) = clones::create(
                    keys,
                    &NewClone { image: id, layer, name, pool, names_pool: None, size_bytes },
                    wall_ms,
                )
                .ok()?;
                let name = if model.images[&id].parent.is_some() { "nested clone" } else { "clone" };
                Some((name, Effect::Clone(clone.id, (id, layer)), request))
            }
            Kind::RollBack => {
                let request = snapshots::roll_back(keys, id, source?).ok()?;
                let head = keys.after(&request).get::<Layers>(&key_of(layers::LAYERS, id)).ok()??.head.layer;
                Some(("rollback", Effect::RollBack((id, source?), head), request))
            }
            Kind::Resize if bytes != image.size_bytes => {
                let (_, request) = txn::resize_image(keys, &image.name, bytes, true).ok()?;
                let volume = model.images.get_mut(&id)?;
                volume.safe_bytes = volume.safe_bytes.min(bytes);
                Some(match bytes < image.size_bytes {
                    true => ("shrink", Effect::Shrink(id, bytes, image.size_bytes), request),
                    false => ("growth", Effect::None, request),
                })
            }
            Kind::Flatten if model.images[&id].parent.is_some() && model.images[&id].flattened.is_none() => {
                Some(("flatten", Effect::Flatten(id), clones::flatten(keys, id, 0).ok()?.1))
            }
            Kind::Remove if removable => remove(model, keys, id),
            Kind::Create if listed.len() < IMAGES_MAX - 2 => Some((
                "image created",
                Effect::None,
                txn::create_image(keys, pool, &name, bytes, wall_ms).ok()?.1,
            )),
            Kind::Schedule => schedule(keys, id, rng.below(3) as u32),
            Kind::Trash if removable => {
                let (volume, expires_ms) = (model.images.get_mut(&id)?, rng.coin().then_some(wall_ms));
                (volume.safe_bytes, volume.doomed) = (0, volume.doomed || expires_ms.is_some());
                Some(("image trashed", Effect::None, images::trash(keys, id, wall_ms, expires_ms).ok()?))
            }
            _ => None,
        }
    }
}

fn remove(model: &mut Model, keys: &Keys, id: ImageId) -> Option<Plan> {
    let volume = model.images.get_mut(&id)?;
    (volume.safe_bytes, volume.doomed) = (0, true);
    Some(("image removed", Effect::None, images::remove(keys, id).ok()?))
}

fn restore(keys: &Keys, id: ImageId) -> Option<Plan> {
    Some(("image restored", Effect::None, images::restore(keys, id, &format!("restored-{id}")).ok()?))
}

fn schedule(keys: &Keys, id: ImageId, keep: u32) -> Option<Plan> {
    let change = images::change_options(keys, id, |options| options.schedule = [(1, keep)].into());
    Some(("schedule", Effect::None, change.ok()?.1))
}

/// Records what clients have wiped or flattened.
fn finish(model: &Model, keys: &Keys) -> Option<Plan> {
    model.listed().find_map(|(id, volume)| {
        let (image, revision) = &volume.record;
        if volume.wiped == *revision {
            return Some(("shrink finished", Effect::Shrunk(id), txn::finish_shrink(image, *revision).ok()?));
        }
        let recorded: u64 = keys.get(&key_of(layers::FLATTENING, id)).ok()??;
        Some(match clones::flatten(keys, id, volume.flattened.filter(|done| *done > recorded)?).ok()? {
            (true, request) => ("flatten finished", Effect::Flattened(id), request),
            (false, request) => ("flatten advanced", Effect::None, request),
        })
    })
}

/// `None` if the metadata contradicts it.
fn apply(model: &mut Model, history: &History, effect: &Effect, span: Span) -> Option<()> {
    match *effect {
        Effect::None => {}
        Effect::Snapshots(ref group) => {
            for id in group {
                model.snaps.get_mut(id)?.span = span;
            }
        }
        Effect::Clone(id, source) => {
            model.snaps.get_mut(&source)?.is_source = true;
            let volume = model.images.get_mut(&id)?;
            volume.parent = Some(source);
            volume.resets.push((Span { end: Some(span.start), ..span }, Reset::To(source)));
        }
        Effect::RollBack(source, head) => {
            let snap = model.snaps.get_mut(&source)?;
            snap.is_source = true;
            let volume =
                model.images.get_mut(&source.0).filter(|volume| volume.record.0.size_bytes == snap.bytes)?;
            volume.forks.insert(head, source.1);
            volume.resets.push((span, Reset::To(source)));
        }
        Effect::Shrink(id, to, from) => model.images.get_mut(&id)?.resets.push((span, Reset::Cut(to, from))),
        Effect::Shrunk(id) => {
            for (span, reset) in &mut model.images.get_mut(&id)?.resets {
                if let (None, Reset::Cut(..)) = (span.end, reset) {
                    span.end = Some(history.tick());
                }
            }
        }
        Effect::Flatten(id) => _ = model.images.get_mut(&id)?.flattened.get_or_insert(0),
        Effect::Flattened(id) => model.images.get_mut(&id)?.parent = None,
    }
    Some(())
}
