//! What a transaction does to images and their snapshots.

use super::Deed;
use super::reading::Reading;
use crate::key::{NOTES, SEND_HISTORY, SENDING};
use crate::note::Note;
use crate::txn::Source;
use placement::files::{self, Export, FsOptions};
use placement::layers::{self, ImageOptions, Layers, Snapshot, Stage, key_of};
use placement::trouble::STALLED;
use placement::{Hold, Image, ImageState, Successor, key};
use serde_json::Value;
use std::collections::BTreeSet;
use wire::{ImageId, Layer};

/// The keys that begin with an image's number.
const OF_IMAGES: [&str; 8] = [
    key::IMAGES,
    key::HOLDS,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::OPTIONS,
    layers::FLATTENING,
    NOTES,
    SEND_HISTORY,
];

impl<S: Source> Reading<'_, S> {
    pub(super) fn images(&mut self) {
        let numbers = |prefix: &'static str| {
            let keys = self.below(prefix).into_iter();
            keys.filter_map(move |key| key.strip_prefix(prefix)?.split('/').next()?.parse().ok())
        };
        let images: BTreeSet<ImageId> = OF_IMAGES.into_iter().flat_map(numbers).collect();
        for id in &images {
            self.finished_move(*id);
        }
        for id in images {
            let first = self.deeds.len();
            let written = self.put::<Image>(&key::image(id));
            let is_new = written.is_some() && !self.existed(&key::image(id));
            let is_received = self.stream(id);
            self.record(id, is_received);
            self.layers(id);
            self.snapshots(id);
            self.options(id);
            self.hold(id);
            self.notes(id);
            self.send_history(id);
            if self.deeds.len() > first {
                self.name_deeds(first, id, written.filter(|_| is_new));
            }
        }
        self.claim_each_below(STALLED);
        self.claim_each_below(SENDING);
    }

    /// A staging image that takes the place of its source. To its owner that is one image, which has moved.
    fn finished_move(&mut self, id: ImageId) {
        let Some(new) = self.put::<Image>(&key::image(id)) else { return };
        let Some(old) = self.before::<Image>(&key::image(id)) else { return };
        let staging = self.before::<ImageOptions>(&key_of(layers::OPTIONS, id)).and_then(|old| old.staging);
        let Some(source) = staging.and_then(|staging| self.before::<Image>(&key::image(staging.source)))
        else {
            return;
        };
        if source.name != new.name || !self.deletes(&key::image(source.id)) {
            return;
        }

        let pool = self.pool_name(new.pool);
        let deed = Deed::new("moved", "image", &new.name)
            .with("from", self.pool_name(source.pool))
            .with("to", &pool);
        self.deeds.push(Deed { pool: Some(pool), ..deed });

        for image in [source, old] {
            self.claim(&key::image_name(&image.name));
            for prefix in OF_IMAGES.into_iter().chain([layers::SNAPSHOT_NAMES]) {
                self.claim_below(&key_of(prefix, image.id));
            }
        }
    }

    /// Recording a run is routine. Forgetting runs takes a warning away.
    fn send_history(&mut self, id: ImageId) {
        let name = key_of(SEND_HISTORY, id);
        if self.deletes(&name) {
            self.did("forgot_sends", |deed| deed);
        }
        self.claim(&name);
    }

    /// Single keys are routine. To delete all of them is not.
    fn claim_each_below(&mut self, prefix: &str) {
        for key in self.below(prefix) {
            self.claim(key);
        }
    }

    /// Notes a deed to the image that is being read. It gets its name later: holds come by often, and need none.
    fn did(&mut self, action: &str, details: impl FnOnce(Deed) -> Deed) {
        self.deeds.push(details(Deed::new(action, "image", "")));
    }

    fn name_deeds(&mut self, first: usize, id: ImageId, new: Option<Image>) {
        let name = new.as_ref().map_or_else(|| self.image_name(id), |image| image.name.clone());
        let pool = new.or_else(|| self.before(&key::image(id))).map(|image| self.pool_name(image.pool));
        for deed in self.deeds.iter_mut().skip(first) {
            deed.name.insert_str(0, &name);
            deed.pool.clone_from(&pool);
        }
    }

    /// In the trash, that which it had.
    fn image_name(&self, id: ImageId) -> String {
        let trashed = || self.before::<ImageOptions>(&key_of(layers::OPTIONS, id))?.trashed;
        match self.before::<Image>(&key::image(id)) {
            Some(image) if image.state() == ImageState::Trashed => {
                trashed().map_or(image.name, |was| was.name)
            }
            Some(image) => image.name,
            None => format!("number {id}"),
        }
    }

    fn snapshot_name(&self, id: ImageId, layer: Layer) -> String {
        let snapshot = self.before::<Snapshot>(&layers::snapshot_key(id, layer));
        snapshot.map_or_else(|| format!("number {layer}"), |snapshot| snapshot.name)
    }

    /// A step of a stream's import, if it is one. These roll back and take snapshots for their own use.
    fn stream(&mut self, id: ImageId) -> bool {
        let options = key_of(layers::OPTIONS, id);
        let Some(new) = self.put::<ImageOptions>(&options) else { return false };
        let old = self.before::<ImageOptions>(&options).and_then(|old| old.receiving);
        if old == new.receiving && !self.is_importing(id) || !self.existed(&key::image(id)) {
            return false;
        }
        let [old, new] =
            [old, new.receiving].map(|record| record.map_or(Stage::Whole, |record| record.stage));
        let record = key_of(layers::LAYERS, id);
        let goes_back = self.rolls_back_to(id).is_some();
        if self.claim(&key::generation(id)) {
            self.did("began_import", |deed| deed);
        } else if goes_back || matches!(old, Stage::Parked(_)) && new != old {
            self.did("undid_import", |deed| deed);
        }
        self.claim(&record);
        self.claim(&key::hold(id));
        true
    }

    fn is_importing(&self, id: ImageId) -> bool {
        self.before::<Image>(&key::image(id)).is_some_and(|image| image.importing)
    }

    /// The image's own record.
    fn record(&mut self, id: ImageId, is_received: bool) {
        let name = key::image(id);
        if self.deletes(&name) {
            return self.removal(id);
        }
        let Some(new) = self.put::<Image>(&name) else { return };
        let Some(old) = self.before::<Image>(&name) else { return self.creation(id, &new) };
        let (first, size) = (self.deeds.len(), new.disk_bytes());
        let trashed =
            self.put::<ImageOptions>(&key_of(layers::OPTIONS, id)).and_then(|options| options.trashed);
        let is_rolled_back = self.rolls_back_to(id).is_some();
        match (old.state(), new.state()) {
            (ImageState::Ready, ImageState::Trashed) => {
                self.did("trashed", |deed| {
                    deed.with("expires_ms", trashed.and_then(|trashed| trashed.expires_ms))
                });
            }
            (ImageState::Trashed, ImageState::Ready) => {
                let other = (new.name != self.image_name(id)).then_some(&new.name);
                self.did("restored", |deed| deed.with("to", other));
            }
            (ImageState::Ready, ImageState::Removing) => self.did("began_removal", |deed| deed),
            (ImageState::Importing, ImageState::Ready) | (ImageState::Ready, ImageState::Importing)
                if is_received => {}
            (ImageState::Importing, ImageState::Ready) => {
                self.did("imported", |deed| deed.with("size_bytes", size))
            }
            (from, to) if from != to => return,
            _ => {}
        }
        if old.name != new.name && self.deeds.len() == first {
            self.did("renamed", |deed| deed.with("to", &new.name));
        }
        if size != old.disk_bytes() && !old.importing && !is_rolled_back {
            self.did("resized", |deed| deed.with("from_bytes", old.disk_bytes()).with("to_bytes", size));
            self.claim(&key::generation(id));
        }
        if old.limits != new.limits {
            self.did("limited", |deed| deed.with_changes(&(), &new.limits));
        }
        if old.name != new.name {
            self.claim(&key::image_name(&old.name));
            self.claim(&key::image_name(&new.name));
        }
        if (old.id, old.pool, old.created_ms, old.damaged) == (new.id, new.pool, new.created_ms, new.damaged)
        {
            self.claim(&name);
        }
    }

    fn creation(&mut self, id: ImageId, image: &Image) {
        let record = key_of(layers::LAYERS, id);
        let parent = self.put::<Layers>(&record).and_then(|record| record.parent);
        let from = parent
            .map(|of| format!("{}@{}", self.image_name(of.image), self.snapshot_name(of.image, of.layer)));
        let action = match from {
            Some(_) => "cloned",
            None if image.importing => "began_import",
            None => "created",
        };
        self.did(action, |deed| deed.with("from", from).with("size_bytes", size_of(image)));
        for key in [key::image(id), key::image_name(&image.name), key::NEXT_ID.to_owned(), record] {
            self.claim(&key);
        }
    }

    fn removal(&mut self, id: ImageId) {
        let image = self.before::<Image>(&key::image(id));
        let snapshots = self.before::<Layers>(&key_of(layers::LAYERS, id)).map(|record| record.snapshots);
        let in_trash = image.as_ref().is_some_and(|image| image.state() == ImageState::Trashed);
        self.did(if in_trash { "purged" } else { "removed" }, |deed| {
            deed.with("snapshots", snapshots.filter(|count| *count > 0))
        });
        OF_IMAGES.into_iter().for_each(|prefix| self.claim_below(&key_of(prefix, id)));
        if let Some(image) = image {
            self.claim(&key::image_name(&image.name));
        }
    }

    /// A rollback ends the head's last gap with a new layer.
    fn rolls_back_to(&self, id: ImageId) -> Option<Layer> {
        let name = key_of(layers::LAYERS, id);
        let head = self.put::<Layers>(&name)?.head;
        let (snapshot, next) = *head.gaps.last()?;
        (next == head.layer && self.before::<Layers>(&name).is_none_or(|old| old.head != head))
            .then_some(snapshot)
    }

    /// Rollbacks and flattening.
    fn layers(&mut self, id: ImageId) {
        let (name, progress) = (key_of(layers::LAYERS, id), key_of(layers::FLATTENING, id));
        if let Some(layer) = self.rolls_back_to(id) {
            let (to, is_held) = (self.snapshot_name(id, layer), self.existed(&key::holder_alive(id)));
            self.did("rolled_back", |deed| deed.with("to", to).with("in_use", is_held.then_some(true)));
            for key in [name.clone(), key::generation(id), key::hold(id)] {
                self.claim(&key);
            }
        }
        match (self.existed(&progress), self.deletes(&progress)) {
            (false, false) if self.put::<u64>(&progress).is_some() => self.did("began_flatten", |deed| deed),
            (true, true) => match (self.before::<Layers>(&name), self.put::<Layers>(&name)) {
                (Some(old), Some(new)) if new == (Layers { parent: None, ..old.clone() }) => {
                    self.claim(&name);
                }
                _ => self.did("cancelled_flatten", |deed| deed),
            },
            _ => {}
        }
        self.claim(&progress);
    }

    fn snapshots(&mut self, id: ImageId) {
        for key in self.below(&key_of(layers::SNAPSHOTS, id)) {
            let Some(new) = self.put::<Snapshot>(key) else { continue };
            let old = self.before::<Snapshot>(key);
            let name = &old.as_ref().unwrap_or(&new).name;
            let deed = |action| Deed::new(action, "snapshot", format!("@{name}"));
            // What an import sets aside has a slash in its name.
            let is_temporary = |snapshot: &Snapshot| snapshot.temporary || snapshot.name.contains('/');
            let deed = match &old {
                _ if is_temporary(&new) && old.as_ref().is_none_or(is_temporary) => None,
                None if new.origin.is_some() => Some(deed("received")),
                None => Some(deed("created").with("sent_to", &new.sent_to)),
                Some(old) if old.lineage != new.lineage || old.disk_bytes != new.disk_bytes => continue,
                Some(_) if new.hidden => Some(deed("removed")),
                Some(old) if old.name != new.name => Some(deed("renamed").with("to", &new.name)),
                Some(old) if *old != (Snapshot { protected: old.protected, ..new.clone() }) => continue,
                Some(_) => Some(deed(if new.protected { "protected" } else { "unprotected" })),
            };
            self.deeds.extend(deed);
            self.claim(key);
            self.claim(&layers::snapshot_name_key(id, name));
            self.claim(&layers::snapshot_name_key(id, &new.name));
            if old.is_none() {
                self.claim(&key_of(layers::LAYERS, id));
            }
        }
        // Names that an import has given and taken back in one step.
        let names = self.below(&key_of(layers::SNAPSHOT_NAMES, id)).into_iter();
        for key in names.filter(|key| self.deletes(key) && !self.existed(key)).collect::<Vec<_>>() {
            self.claim(key);
        }
    }

    /// Labels are recorded by their names only.
    fn options(&mut self, id: ImageId) {
        let name = key_of(layers::OPTIONS, id);
        let Some(new) = self.put::<ImageOptions>(&name) else { return };
        let old: ImageOptions = self.before(&name).unwrap_or_default();
        if old.labels != new.labels {
            let set = new.labels.iter().filter(|(label, value)| old.labels.get(*label) != Some(value));
            let unset = old.labels.keys().filter(|label| !new.labels.contains_key(*label));
            let (set, unset) = (list(set.map(|(label, _)| label.clone())), list(unset.cloned()));
            self.did("labelled", |deed| deed.with("set", set).with("unset", unset));
        }
        if (&old.schedule, old.at_s) != (&new.schedule, new.at_s) {
            let keep = list(new.schedule.iter().map(|(period_s, count)| format!("{period_s}s={count}")));
            let action = if keep.is_some() { "scheduled" } else { "unscheduled" };
            self.did(action, |deed| deed.with("keep", keep).with("at_s", new.at_s));
        }
        self.volume(&old.fs, &new.fs);
        // It guards the ports.
        if self.put::<Value>(key::NEXT_ID) == self.before(key::NEXT_ID) {
            self.claim(key::NEXT_ID);
        }
        // A date of expiry changes only together with the image's name.
        let moves = self.deeds.iter().any(|deed| matches!(deed.action.as_str(), "trashed" | "restored"));
        if old.trashed == new.trashed || moves {
            self.claim(&name);
        }
    }

    fn volume(&mut self, old: &FsOptions, new: &FsOptions) {
        if (old.quota_bytes, old.quota_files) != (new.quota_bytes, new.quota_files) {
            self.did("set_quota", |deed| {
                deed.with("quota_bytes", new.quota_bytes).with("files", new.quota_files)
            });
        }
        for export in new.exports.iter().filter(|export| !old.exports.contains(export)) {
            self.did("exported", |deed| {
                deed.with("to", export.to).with_changes(&Export::to(export.to), export)
            });
        }
        let ended = old.exports.iter().filter(|old| new.exports.iter().all(|new| new.to != old.to));
        if let Some(networks) = list(ended.map(|export| export.to.to_string())) {
            self.did("unexported", |deed| deed.with("from", networks));
        }
        if old.port != new.port {
            self.did("set_port", |deed| deed.with("to", new.port.map_or("none".into(), Value::from)));
        }
        if old.domains != new.domains {
            self.did("set_domains", |deed| {
                deed.with("to", list(new.domains.iter().cloned()).unwrap_or("none".into()))
            });
        }
        if old.keep_deleted_s != new.keep_deleted_s {
            self.did("changed", |deed| {
                deed.with("keep_deleted_s", new.keep_deleted_s.unwrap_or(files::KEEP_DELETED_S))
            });
        }
        if old.stopped != new.stopped {
            self.did(if new.stopped { "stopped" } else { "started" }, |deed| deed);
        }
    }

    fn notes(&mut self, id: ImageId) {
        let prefix = key_of(NOTES, id) + "/";
        for key in self.below(&prefix) {
            let note = key.strip_prefix(&prefix).and_then(|json| serde_json::from_str::<Note>(json).ok());
            if let Some(Note(act, details)) = note.filter(|_| self.deletes(key)) {
                self.did(crate::restored::text(&act).trim_matches('"'), |deed| Deed { details, ..deed });
                self.claim(key);
            }
        }
    }

    fn hold(&mut self, id: ImageId) {
        let (name, alive, successor) = (key::hold(id), key::holder_alive(id), key::successor(id));
        if let Some(new) = self.put::<Hold>(&name) {
            let holder = self.existed(&alive).then(|| self.before::<Hold>(&name)).flatten();
            let migrates = self.claim(&successor);
            if let Some(old) = holder.filter(|old| !old.free && old.program.host != new.program.host) {
                self.did("took_over", |deed| {
                    deed.with("from_host", old.program.host).with("migration", migrates.then_some(true))
                });
            }
            self.claim(&format!("{name}/was"));
            self.claim(&name);
        } else if let Some(next) = self.put::<Successor>(&successor) {
            self.did("admitted", |deed| deed.with("host", next.host).with("until_ms", next.until_ms));
            self.claim(&successor);
        }
        self.claim(&alive);
        self.claim_leased(&files::leader_key(id));
    }
}

/// That of a volume says nothing.
fn size_of(image: &Image) -> Option<u64> {
    (!files::is_volume(&image.name)).then(|| image.disk_bytes())
}

fn list(words: impl Iterator<Item = String>) -> Option<String> {
    words.reduce(|all, word| all + "," + &word)
}
