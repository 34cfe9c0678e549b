//! The tree of images: one command or write at a time, so that what each image and snapshot holds is known exactly.

use super::hands::{BLOCK, Blocks, Failure, Script, Step};
use super::{LIMIT_NS, Run};
use crate::world::{Over, POOL};
use client::OpenMode;
use engine_control::problems::{self, ProblemKind, Scope};
use engine_control::txn::clones::{self, NewClone};
use engine_control::txn::snapshots::{self, NewSnapshot};
use engine_control::txn::{self, AdminError, Keys, images};
use placement::layers::{SNAPSHOTS, Snapshot, key_of};
use placement::{Image, ImageState, PG_STRIPE_OBJECTS, key};
use sim_env::clock::MS;
use std::collections::BTreeMap;
use std::ops::Range;
use wire::control::MetaRequest;
use wire::{ImageId, Layer, OBJECT_BLOCKS};

const OBJECT: u64 = OBJECT_BLOCKS as u64;
/// The parts of each image that are used. Each lies in a stripe of its own, across the border of an object.
const WINDOWS: u64 = 4;
const WINDOW_BLOCKS: u64 = 8;
const IMAGES_MAX: usize = 5;
/// Of one image.
const SNAPSHOTS_MAX: usize = 4;
/// In which every node hears of a command.
const NEWS_NS: u64 = 60 * MS;

fn window(nth: u64) -> Range<u64> {
    let border = (nth * PG_STRIPE_OBJECTS + 1) * OBJECT;
    border - WINDOW_BLOCKS / 2..border + WINDOW_BLOCKS / 2
}

/// What an image or a snapshot holds.
#[derive(Clone, Debug)]
pub(super) struct Contents {
    size_blocks: u64,
    blocks: Blocks,
}

impl Contents {
    fn windows(&self) -> Vec<Range<u64>> {
        let cut = (0..WINDOWS).map(window).map(|window| window.start..window.end.min(self.size_blocks));
        cut.filter(|window| !window.is_empty()).collect()
    }
}

/// An image as it must be.
#[derive(Clone, Debug)]
pub(super) struct Volume {
    name: String,
    head: Contents,
    snapshots: BTreeMap<Layer, (String, Contents)>,
    is_trashed: bool,
    /// It was made so shortly before the metadata was lost that no copy of that may know it.
    is_unrecorded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Write,
    Discard,
    Snapshot,
    RemoveSnapshot,
    Clone,
    RollBack,
    Resize,
    Trash,
    Remove,
    Create,
}

impl Command {
    /// With their weights.
    pub(super) const ALL: &[(u32, Self)] = &[
        (6, Self::Write),
        (3, Self::Discard),
        (5, Self::Snapshot),
        (3, Self::RemoveSnapshot),
        (3, Self::Clone),
        (3, Self::RollBack),
        (3, Self::Resize),
        (2, Self::Trash),
        (2, Self::Remove),
        (1, Self::Create),
    ];
    /// Those that delete no object.
    pub(super) const ADDING: &[(u32, Self)] = &[(3, Self::Write), (1, Self::Snapshot), (1, Self::Clone)];
}

impl Run<'_> {
    /// Gives some commands.
    pub(super) fn work(&mut self, commands: &[(u32, Command)]) -> Result<(), Over> {
        self.wait_for_service()?;
        for _ in 0..self.rng.between(6, 14) {
            let ids: Vec<ImageId> = self.tree.keys().copied().collect();
            let command = self.rng.weighted((0, Command::Write), commands);
            match self.rng.pick(&ids).copied() {
                Some(id) if self.tree[&id].is_trashed && !matches!(command, Command::Remove) => {
                    self.untrash(id)?
                }
                Some(id) => self.give(command, id)?,
                None => self.create()?,
            }
        }
        Ok(())
    }

    fn fresh_name(&mut self) -> String {
        self.serial += 1;
        format!("n{}", self.serial)
    }

    fn volume(&mut self, id: ImageId) -> Result<&mut Volume, Over> {
        self.tree.get_mut(&id).ok_or(Over)
    }

    /// Makes a transaction, unless the cluster's rules refuse it. Returns what it was planned with.
    fn command<T>(
        &mut self,
        name: &'static str,
        plan: impl Fn(&Keys) -> Result<(T, MetaRequest), AdminError>,
    ) -> Result<Option<T>, Over> {
        let Ok((planned, request)) = plan(&self.world.keys()) else { return Ok(None) };
        self.note(name, &request);
        self.world.change(name, |keys| Ok(plan(keys)?.1))?;
        self.world.pass(NEWS_NS)?;
        Ok(Some(planned))
    }

    /// Waits until every primary knows of an image's new layer.
    fn wait_for_layer(&mut self, id: ImageId) -> Result<(), Over> {
        self.world.until(LIMIT_NS, "a new layer everywhere", |cluster| {
            let board = cluster.board.borrow();
            let written = board.keys.get(&key_of(placement::layers::LAYERS, id))?.mod_revision;
            let settled = board.read(&snapshots::reads_settled()).view().unwrap_or_default().settled();
            (settled < written).then(|| format!("settled at {settled}, written at {written}"))
        })
    }

    fn try_errand(
        &mut self,
        name: &str,
        mode: OpenMode,
        steps: Vec<Step>,
    ) -> Result<Result<Blocks, Failure>, Over> {
        let (counter, mut result) = (self.counter.clone(), None);
        self.world.cluster.desk.history.borrow_mut().answered_reads += steps.len() as u64;
        counter.borrow_mut().errand = Some(Script { name: name.to_owned(), mode, steps: steps.into() });
        self.world.until(LIMIT_NS, "an answer to the client", |_| {
            result = counter.borrow_mut().result.take();
            result.is_none().then(|| name.to_owned())
        })?;
        result.ok_or(Over)
    }

    fn errand(&mut self, name: &str, mode: OpenMode, steps: Vec<Step>) -> Result<Blocks, Over> {
        match self.try_errand(name, mode, steps)? {
            Ok(blocks) => Ok(blocks),
            Err(Failure::Open(error)) => self.fail(format!("{name} cannot be opened: {error}")),
            Err(Failure::Io(why)) => self.fail(format!("{name}: {why}")),
        }
    }

    pub(super) fn create(&mut self) -> Result<(), Over> {
        self.create_in(POOL)
    }

    pub(super) fn create_in(&mut self, pool: &str) -> Result<(), Over> {
        let (name, size_blocks) = (self.fresh_name(), window(WINDOWS - 1).end);
        let made = self
            .command("image created", |keys| txn::create_image(keys, pool, &name, size_blocks * BLOCK, 0))?;
        self.add(made, Contents { size_blocks, blocks: Blocks::new() }).map(drop)
    }

    /// Notes a new image, and writes to it.
    fn add(&mut self, image: Option<Image>, head: Contents) -> Result<Option<ImageId>, Over> {
        let Some(Image { id, name, .. }) = image else { return Ok(None) };
        let snapshots = BTreeMap::new();
        self.tree.insert(id, Volume { name, head, snapshots, is_trashed: false, is_unrecorded: false });
        self.change_blocks(id, false).map(|()| Some(id))
    }

    /// Writes or discards in most windows, and at least in one.
    fn change_blocks(&mut self, id: ImageId, discards: bool) -> Result<(), Over> {
        let Self { tree, rng, serial, .. } = self;
        let Volume { name, head, .. } = tree.get_mut(&id).ok_or(Over)?;
        let (mut steps, mut windows) = (Vec::new(), head.windows());
        rng.shuffle(&mut windows);
        windows.truncate(rng.between(1, WINDOWS + 2) as usize);
        for window in windows {
            let first = window.start + rng.below(window.end - window.start);
            let mut blocks = first..first + 1 + rng.below(window.end - first);
            if discards {
                if rng.coin() {
                    blocks = window.start / OBJECT * OBJECT
                        ..window.end.next_multiple_of(OBJECT).min(head.size_blocks);
                }
                head.blocks.retain(|block, _| !blocks.contains(block));
                steps.push(Step::Discard(blocks));
            } else {
                *serial += 1;
                let value = *serial * WINDOW_BLOCKS;
                head.blocks.extend(blocks.clone().zip(value..));
                steps.push(Step::Write(blocks, value));
            }
        }
        let name = name.clone();
        self.note(if discards { "discard" } else { "write" }, (id, &steps));
        self.errand(&name, OpenMode::ReadWrite, steps).map(drop)
    }

    pub(super) fn clone_of(
        &mut self,
        image: ImageId,
        layer: Layer,
        is_larger: bool,
    ) -> Result<Option<ImageId>, Over> {
        let mut head = self.tree[&image].snapshots[&layer].1.clone();
        head.size_blocks = if is_larger { window(WINDOWS - 1).end } else { head.size_blocks };
        let size_bytes = Some(head.size_blocks * BLOCK);
        let new = NewClone {
            image,
            layer,
            name: self.fresh_name(),
            pool: POOL.to_owned(),
            names_pool: None,
            size_bytes,
        };
        let made = self.command("clone", |keys| clones::create(keys, &new, 0))?;
        self.add(made, head)
    }

    /// Makes and writes a clone, if there is a snapshot, just before the metadata is lost. It has its parent's size: objects
    /// past the parent's end look like those of a plain image.
    pub(super) fn clone_at_the_last_moment(&mut self) -> Result<(), Over> {
        let mut ready = self.tree.iter().filter(|(_, volume)| !volume.is_trashed);
        let source = ready.find_map(|(id, volume)| Some((*id, *volume.snapshots.keys().next()?)));
        if let Some((image, layer)) = source
            && let Some(id) = self.clone_of(image, layer, false)?
        {
            self.volume(id)?.is_unrecorded = true;
        }
        Ok(())
    }

    pub(super) fn give(&mut self, command: Command, id: ImageId) -> Result<(), Over> {
        let layers: Vec<Layer> = self.tree[&id].snapshots.keys().copied().collect();
        let plain = |request: Result<MetaRequest, AdminError>| request.map(|request| ((), request));
        match (command, self.rng.pick(&layers).copied()) {
            (Command::Discard, _) => self.change_blocks(id, true)?,
            (Command::RemoveSnapshot, Some(layer)) => {
                if self
                    .command("snapshot removed", |keys| plain(snapshots::remove(keys, id, layer)))?
                    .is_some()
                {
                    self.volume(id)?.snapshots.remove(&layer);
                }
            }
            (Command::Clone, Some(layer)) if self.tree.len() < IMAGES_MAX => {
                let is_larger = self.rng.coin();
                self.clone_of(id, layer, is_larger)?;
            }
            (Command::RollBack, Some(layer)) => {
                if self.command("rollback", |keys| plain(snapshots::roll_back(keys, id, layer)))?.is_some() {
                    let volume = self.volume(id)?;
                    volume.head = volume.snapshots[&layer].1.clone();
                    self.wait_for_layer(id)?;
                    self.change_blocks(id, false)?;
                }
            }
            (Command::Snapshot | Command::Clone | Command::RollBack, _) if layers.len() < SNAPSHOTS_MAX => {
                let new = [NewSnapshot { image: id, name: self.fresh_name(), period_s: None }];
                let taken = self.command("snapshot", |keys| snapshots::create(keys, &new, 0))?;
                for Snapshot { name, lineage, .. } in taken.into_iter().flatten() {
                    let volume = self.volume(id)?;
                    volume.snapshots.insert(lineage.layer, (name, volume.head.clone()));
                    self.wait_for_layer(id)?;
                }
                self.change_blocks(id, false)?;
            }
            (Command::Resize, _) => self.resize(id)?,
            (Command::Trash, _) => {
                let trashed =
                    self.command("image trashed", |keys| plain(images::trash(keys, id, 0, None)))?;
                self.volume(id)?.is_trashed = trashed.is_some();
            }
            (Command::Remove, _) if self.tree.len() > 1 => self.remove(id)?,
            (Command::Create, _) if self.tree.len() < IMAGES_MAX => self.create()?,
            _ if self.tree[&id].is_trashed => {}
            _ => self.change_blocks(id, false)?,
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, id: ImageId) -> Result<(), Over> {
        if self.command("image removed", |keys| Ok(((), images::remove(keys, id)?)))?.is_some() {
            self.tree.remove(&id);
        }
        Ok(())
    }

    fn untrash(&mut self, id: ImageId) -> Result<(), Over> {
        let name = self.tree[&id].name.clone();
        if self.command("image restored", |keys| Ok(((), images::restore(keys, id, &name)?)))?.is_none() {
            return self.fail(format!("{name} cannot be taken out of the trash"));
        }
        self.volume(id)?.is_trashed = false;
        Ok(())
    }

    /// Grows an image that was shrunk, or shrinks it and erases what lies past the end, as the command does.
    fn resize(&mut self, id: ImageId) -> Result<(), Over> {
        let (name, from) = (self.tree[&id].name.clone(), self.tree[&id].head.size_blocks);
        let (full, cut) = (window(WINDOWS - 1).end, window(self.rng.below(WINDOWS)));
        let to = if from < full { full } else { self.rng.between(cut.start + 1, cut.end - 1) };
        let what = if to < from { "shrink" } else { "growth" };
        if self.command(what, |keys| txn::resize_image(keys, &name, to * BLOCK, true))?.is_none() {
            return Ok(());
        }
        let head = &mut self.volume(id)?.head;
        head.size_blocks = to;
        head.blocks.retain(|block, _| *block < to);
        if to >= from {
            return self.change_blocks(id, false);
        }
        let (rest, objects) = (to..to.next_multiple_of(OBJECT), to.div_ceil(OBJECT)..from.div_ceil(OBJECT));
        let steps = [
            (!rest.is_empty()).then_some(Step::Discard(rest)),
            (!objects.is_empty()).then_some(Step::Delete(objects)),
        ];
        self.errand(&name, OpenMode::Removal, steps.into_iter().flatten().collect())?;
        let board = self.world.cluster.board.clone();
        self.world.change("end of a shrink", |keys| {
            let image = keys.get(&key::image(id))?.ok_or_else(|| AdminError::Damaged(key::image(id)))?;
            txn::finish_shrink(&image, board.borrow().keys[&key::image(id)].mod_revision)
        })
    }

    fn compare(&mut self, name: &str, size_bytes: u64, wanted: &Contents) -> Result<(), Over> {
        if size_bytes != wanted.size_blocks * BLOCK {
            return self.fail(format!(
                "{name} has {} blocks, and had {}",
                size_bytes / BLOCK,
                wanted.size_blocks
            ));
        }
        let found =
            self.errand(name, OpenMode::ReadOnly, wanted.windows().into_iter().map(Step::Read).collect())?;
        let differs = |block: &&u64| found.get(block) != wanted.blocks.get(block);
        match found.keys().chain(wanted.blocks.keys()).find(differs) {
            Some(block) => {
                let (has, had) = (found.get(block), wanted.blocks.get(block));
                self.fail(format!("block {block} of {name} has {has:?}, and had {had:?}"))
            }
            None => Ok(()),
        }
    }

    /// One image is as it was, whatever has become of its snapshots.
    #[cfg(test)]
    pub(super) fn judge_head(&mut self, id: ImageId) -> Result<(), Over> {
        let Volume { name, head, .. } = self.tree[&id].clone();
        self.compare(&name, self.view().image_bytes(id).unwrap_or(0), &head)
    }

    /// Every image and snapshot on record can be read, and none is reported as unreadable.
    #[cfg(test)]
    pub(super) fn read_everything(&mut self) -> Result<(), Over> {
        let view = self.view();
        for image in view.image_records().values() {
            let snapshots = view.layers().snapshots_of(image.id).filter(|snapshot| !snapshot.hidden);
            let specs = snapshots
                .map(|snapshot| (format!("{}@{}", image.name, snapshot.name), snapshot.size_bytes()));
            for (name, bytes) in specs.chain([(image.name.clone(), image.size_bytes)]) {
                let windows = Contents { size_blocks: bytes / BLOCK, blocks: Blocks::new() }.windows();
                self.errand(&name, OpenMode::ReadOnly, windows.into_iter().map(Step::Read).collect())?;
            }
        }

        match problems::of_images(&view, 0).iter().find(|problem| problem.kind == ProblemKind::Unreadable) {
            Some(problem) => self.fail(format!("{problem:?}")),
            None => Ok(()),
        }
    }

    /// Every image and snapshot is as it was. One that cannot be, since it was removed or never recorded, is reported and
    /// cannot be read. Those in the trash are only listed.
    pub(super) fn judge(&mut self) -> Result<(), Over> {
        self.wait_for_service()?;
        let keys = self.world.keys();
        let listed: Vec<Image> = keys.all(key::IMAGES).unwrap_or_default();
        let problems = problems::of_images(&keys.view().unwrap_or_default(), 0);
        if let Some((_, volume)) =
            self.tree.iter().find(|(id, _)| listed.iter().all(|image| image.id != **id))
        {
            return self.fail(format!("{} is gone", volume.name));
        }
        for image in listed {
            let mut snapshots: Vec<Snapshot> = keys.all(&key_of(SNAPSHOTS, image.id)).unwrap_or_default();
            snapshots.retain(|snapshot| !snapshot.hidden);
            let spec = |snapshot: &Snapshot| format!("{}@{}", image.name, snapshot.name);
            let is_reported = problems.iter().any(|problem| {
                problem.subject.scope == Scope::Image(image.id) && problem.kind == ProblemKind::Unreadable
            });
            let volume = self.tree.get(&image.id).filter(|volume| !(volume.is_unrecorded && is_reported));
            let Some(volume) = volume.cloned() else {
                for name in snapshots.iter().map(spec).chain([image.name.clone()]) {
                    if !is_reported || self.try_errand(&name, OpenMode::ReadOnly, Vec::new())?.is_ok() {
                        return self.fail(format!("{name} cannot be whole, and is readable or not reported"));
                    }
                }
                self.note("damaged image", &image.name);
                continue;
            };
            let is_trashed = image.state() == ImageState::Trashed;
            let names = snapshots.iter().map(|snapshot| &snapshot.name);
            if is_reported
                || is_trashed != volume.is_trashed
                || !is_trashed && image.name != volume.name
                || !names.eq(volume.snapshots.values().map(|(name, _)| name))
            {
                return self.fail(format!("{image:?} with {snapshots:?} was {volume:?}"));
            }
            if !is_trashed {
                self.compare(&image.name, image.size_bytes, &volume.head)?;
                for (snapshot, (_, wanted)) in snapshots.iter().zip(volume.snapshots.values()) {
                    self.compare(&spec(snapshot), snapshot.size_bytes(), wanted)?;
                }
            }
        }
        Ok(())
    }

    /// Removes the images that are damaged.
    pub(super) fn remove_damaged(&mut self) -> Result<(), Over> {
        for image in self.world.keys().all::<Image>(key::IMAGES).unwrap_or_default() {
            if image.damaged.is_some() {
                self.remove(image.id)?;
            }
        }
        self.tree.values_mut().for_each(|volume| volume.is_unrecorded = false);
        Ok(())
    }

    pub(super) fn restore_the_trash(&mut self) -> Result<(), Over> {
        let trashed: Vec<ImageId> =
            self.tree.iter().filter(|(_, volume)| volume.is_trashed).map(|(id, _)| *id).collect();
        trashed.into_iter().try_for_each(|id| self.untrash(id))
    }
}
