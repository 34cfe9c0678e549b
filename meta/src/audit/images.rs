//! What a transaction does to images and their snapshots.

use super::AuditEvent;
use super::classifier::Classifier;
use crate::flushes::FlushRequester;
use crate::key::{NOTES, SEND_HISTORY, SENDING};
use crate::note::Note;
use crate::txn::Source;
use placement::files::{self, Export, ExportPath, FsOptions};
use placement::layers::{self, ImageOptions, Layers, Snapshot, Stage, key_of};
use placement::trouble::STALLED;
use placement::{Hold, Image, ImageState, Successor, key};
use serde_json::Value;
use std::collections::BTreeSet;
use wire::{ImageId, Layer};

/// The keys that begin with an image's number.
const IMAGE_PREFIXES: [&str; 8] = [
    key::IMAGES,
    key::HOLDS,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::OPTIONS,
    layers::FLATTENING,
    NOTES,
    SEND_HISTORY,
];

/// An event of the image that is being classified. `name_events` adds the name later: holds change often, and need no lookup.
fn image_event(action: &str) -> AuditEvent {
    AuditEvent::new(action, "image", "")
}

/// Whether a transaction is a step of a stream's import. Those roll back and take snapshots for their own use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TxnOrigin {
    StreamImport,
    Other,
}

impl<S: Source> Classifier<'_, S> {
    pub(super) fn classify_images(&mut self) {
        let images = self.written_images();
        for id in &images {
            self.classify_finished_move(*id);
        }
        for id in images {
            self.classify_image(id);
        }

        self.claim_each_below(STALLED);
        self.claim_each_below(SENDING);
    }

    fn written_images(&self) -> BTreeSet<ImageId> {
        let mut images = BTreeSet::new();
        for prefix in IMAGE_PREFIXES {
            for key in self.below(prefix) {
                let number = key.strip_prefix(prefix).and_then(|rest| rest.split('/').next());
                if let Some(Ok(id)) = number.map(str::parse) {
                    images.insert(id);
                }
            }
        }
        images
    }

    fn classify_image(&mut self, id: ImageId) {
        let first = self.events.len();
        let image_key = key::image(id);
        let created: Option<Image> = if self.existed(&image_key) { None } else { self.new_value(&image_key) };

        let origin = self.classify_stream_step(id);
        self.classify_record(id, origin);
        self.classify_rollback(id);
        self.classify_flatten(id);
        self.classify_own_addresses(id);
        self.classify_snapshots(id);
        self.classify_options(id);
        self.classify_hold(id);
        self.classify_notes(id);
        self.classify_send_history(id);

        if self.events.len() > first {
            self.name_events(first, id, created);
        }
    }

    /// Recognises a staging image that takes the place of its source. To its owner that is one image, which has moved.
    fn classify_finished_move(&mut self, id: ImageId) {
        let Some(new) = self.new_value::<Image>(&key::image(id)) else { return };
        let Some(old) = self.old_value::<Image>(&key::image(id)) else { return };
        let staging =
            self.old_value::<ImageOptions>(&key_of(layers::OPTIONS, id)).and_then(|old| old.staging);
        let Some(source) = staging.and_then(|staging| self.old_value::<Image>(&key::image(staging.source)))
        else {
            return;
        };
        if source.name != new.name || !self.deletes(&key::image(source.id)) {
            return;
        }

        let pool = self.pool_name(new.pool);
        let event = AuditEvent::new("moved", "image", &new.name)
            .with("from", self.pool_name(source.pool))
            .with("to", &pool)
            .with("names_pool", new.names_pool.map(|pool| self.pool_name(pool)));
        self.events.push(AuditEvent { pool: Some(pool), ..event });

        for image in [source, old] {
            self.claim(&key::image_name(&image.name));
            for prefix in IMAGE_PREFIXES.into_iter().chain([layers::SNAPSHOT_NAMES]) {
                self.claim_below(&key_of(prefix, image.id));
            }
        }
    }

    /// Recording a run is routine. Forgetting runs takes a warning away.
    fn classify_send_history(&mut self, id: ImageId) {
        let name = key_of(SEND_HISTORY, id);
        if self.deletes(&name) {
            self.events.push(image_event("forgot_sends"));
        }
        self.claim(&name);
    }

    /// Changes of single keys are routine. The deletion of the whole prefix is not, and stays unclaimed.
    pub(crate) fn claim_each_below(&mut self, prefix: &str) {
        for key in self.below(prefix) {
            self.claim(key);
        }
    }

    /// Gives the events from index `first` on the name and the pool of their image.
    fn name_events(&mut self, first: usize, id: ImageId, created: Option<Image>) {
        let name = match &created {
            Some(image) => image.name.clone(),
            None => self.image_name(id),
        };
        let image = created.or_else(|| self.old_value(&key::image(id)));
        let pool = image.map(|image| self.pool_name(image.pool));

        for event in self.events.iter_mut().skip(first) {
            event.name.insert_str(0, &name);
            event.pool.clone_from(&pool);
        }
    }

    /// An image's name before the transaction. One in the trash goes by the name that it had.
    fn image_name(&self, id: ImageId) -> String {
        let Some(image) = self.old_value::<Image>(&key::image(id)) else { return format!("number {id}") };
        if image.state() == ImageState::Trashed
            && let Some(options) = self.old_value::<ImageOptions>(&key_of(layers::OPTIONS, id))
            && let Some(trashed) = options.trashed
        {
            return trashed.name;
        }
        image.name
    }

    fn snapshot_name(&self, id: ImageId, layer: Layer) -> String {
        let snapshot = self.old_value::<Snapshot>(&layers::snapshot_key(id, layer));
        snapshot.map_or_else(|| format!("number {layer}"), |snapshot| snapshot.name)
    }

    fn classify_stream_step(&mut self, id: ImageId) -> TxnOrigin {
        let options_key = key_of(layers::OPTIONS, id);
        let Some(options) = self.new_value::<ImageOptions>(&options_key) else { return TxnOrigin::Other };
        let old_claim = self.old_value::<ImageOptions>(&options_key).and_then(|old| old.receiving);
        let is_step = old_claim != options.receiving || self.is_importing(id);
        if !is_step || !self.existed(&key::image(id)) {
            return TxnOrigin::Other;
        }

        let old_stage = old_claim.map_or(Stage::Whole, |claim| claim.stage);
        let new_stage = options.receiving.map_or(Stage::Whole, |claim| claim.stage);
        let drops_parked = matches!(old_stage, Stage::Parked(_)) && new_stage != old_stage;
        if self.claim(&key::generation(id)) {
            // A standby gets a stream in every run of its job.
            if !self.is_standby(id) {
                self.events.push(image_event("began_import"));
            }
        } else if self.rolls_back_to(id).is_some() || drops_parked {
            self.events.push(image_event("undid_import"));
        }

        self.claim(&key_of(layers::LAYERS, id));
        self.claim(&key::hold(id));
        TxnOrigin::StreamImport
    }

    fn is_importing(&self, id: ImageId) -> bool {
        self.old_value::<Image>(&key::image(id)).is_some_and(|image| image.importing)
    }

    /// Classifies the change of the image's own record.
    fn classify_record(&mut self, id: ImageId, origin: TxnOrigin) {
        let image_key = key::image(id);
        if self.deletes(&image_key) {
            self.classify_removal(id);
            return;
        }

        let Some(new) = self.new_value::<Image>(&image_key) else { return };
        match self.old_value::<Image>(&image_key) {
            Some(old) => self.classify_update(id, &old, &new, origin),
            None => self.classify_creation(id, &new),
        }
    }

    fn classify_update(&mut self, id: ImageId, old: &Image, new: &Image, origin: TxnOrigin) {
        let size = new.disk_bytes();
        let transition = match (old.state(), new.state()) {
            (ImageState::Ready, ImageState::Importing) if new.standby => {
                Some(self.role_change(id, "demoted"))
            }
            (ImageState::Importing, ImageState::Ready) if old.standby => {
                Some(self.role_change(id, "promoted"))
            }
            (ImageState::Trashed, ImageState::Importing) if new.standby => {
                Some(self.role_change(id, "restored"))
            }
            (ImageState::Importing, ImageState::Trashed) if old.standby => {
                Some(self.role_change(id, "trashed"))
            }
            (ImageState::Ready, ImageState::Trashed) => {
                let options = self.new_value::<ImageOptions>(&key_of(layers::OPTIONS, id));
                let expires_ms = options.and_then(|options| options.trashed?.expires_ms);
                Some(image_event("trashed").with("expires_ms", expires_ms))
            }
            (ImageState::Trashed, ImageState::Ready) => {
                Some(image_event("restored").with_changed("to", &self.image_name(id), &new.name))
            }
            (ImageState::Ready, ImageState::Removing) => Some(image_event("began_removal")),
            (ImageState::Importing, ImageState::Ready) | (ImageState::Ready, ImageState::Importing)
                if origin == TxnOrigin::StreamImport =>
            {
                None
            }
            (ImageState::Importing, ImageState::Ready) => {
                Some(image_event("imported").with("size_bytes", size))
            }
            // No command makes this transition, so the record stays unclaimed.
            (from, to) if from != to => return,
            _ => None,
        };

        if let Some(event) = transition {
            self.events.push(event);
        } else if old.name != new.name {
            self.events.push(image_event("renamed").with("to", &new.name));
        }
        if size != old.disk_bytes() && !old.importing && self.rolls_back_to(id).is_none() {
            let event = image_event("resized").with("from_bytes", old.disk_bytes()).with("to_bytes", size);
            self.events.push(event);
            self.claim(&key::generation(id));
        }
        if old.limits != new.limits {
            self.events.push(image_event("limited").with_changes(&(), &new.limits));
        }

        if old.name != new.name {
            self.claim(&key::image_name(&old.name));
            self.claim(&key::image_name(&new.name));
        }
        let keeps_fixed_fields = old.id == new.id
            && old.pools() == new.pools()
            && old.created_ms == new.created_ms
            && old.damaged == new.damaged;
        if keeps_fixed_fields {
            self.claim(&key::image(id));
        }
    }

    /// An image becomes a standby or ceases to be one, which fences its users.
    fn role_change(&mut self, id: ImageId, action: &str) -> AuditEvent {
        self.claim(&key::generation(id));
        self.claim_below(&key::hold(id));
        image_event(action)
    }

    fn classify_creation(&mut self, id: ImageId, image: &Image) {
        let layers_key = key_of(layers::LAYERS, id);
        let mut event = match self.new_value::<Layers>(&layers_key).and_then(|record| record.parent) {
            Some(parent) => {
                let parent_name = self.image_name(parent.image);
                let snapshot_name = self.snapshot_name(parent.image, parent.layer);
                image_event("cloned").with("from", format!("{parent_name}@{snapshot_name}"))
            }
            None if image.importing => image_event("began_import"),
            None => image_event("created"),
        };
        // All volumes have the same size, so it would say nothing.
        if !files::is_volume(&image.name) {
            event = event.with("size_bytes", image.disk_bytes());
        }
        event = event.with("names_pool", image.names_pool.map(|pool| self.pool_name(pool)));
        self.events.push(event);

        for key in [key::image(id), key::image_name(&image.name), key::NEXT_ID.to_owned(), layers_key] {
            self.claim(&key);
        }
    }

    fn classify_removal(&mut self, id: ImageId) {
        let image = self.old_value::<Image>(&key::image(id));
        let snapshots = self.old_value::<Layers>(&key_of(layers::LAYERS, id)).map(|record| record.snapshots);
        let in_trash = image.as_ref().is_some_and(|image| image.state() == ImageState::Trashed);
        let action = if in_trash { "purged" } else { "removed" };
        self.events.push(image_event(action).with("snapshots", snapshots.filter(|count| *count > 0)));

        for prefix in IMAGE_PREFIXES {
            self.claim_below(&key_of(prefix, id));
        }
        if let Some(image) = image {
            self.claim(&key::image_name(&image.name));
        }
    }

    /// The snapshot that the image is rolled back to, if any. A rollback ends the head's last gap with a new layer.
    fn rolls_back_to(&self, id: ImageId) -> Option<Layer> {
        let layers_key = key_of(layers::LAYERS, id);
        let head = self.new_value::<Layers>(&layers_key)?.head;
        let (snapshot, next) = *head.gaps.last()?;

        let is_rollback =
            next == head.layer && self.old_value::<Layers>(&layers_key).is_none_or(|old| old.head != head);
        is_rollback.then_some(snapshot)
    }

    fn classify_rollback(&mut self, id: ImageId) {
        let Some(layer) = self.rolls_back_to(id) else { return };
        let mut event = image_event("rolled_back").with("to", self.snapshot_name(id, layer));
        if self.existed(&key::holder_alive(id)) {
            event = event.with("in_use", true);
        }
        self.events.push(event);

        for key in [key_of(layers::LAYERS, id), key::generation(id), key::hold(id)] {
            self.claim(&key);
        }
    }

    /// The start and the cancellation of flattening are recorded. Its progress and its end are routine.
    fn classify_flatten(&mut self, id: ImageId) {
        let layers_key = key_of(layers::LAYERS, id);
        let progress_key = key_of(layers::FLATTENING, id);
        let was_flattening = self.existed(&progress_key);

        if !was_flattening && self.new_value::<u64>(&progress_key).is_some() {
            self.events.push(image_event("began_flatten"));
        } else if was_flattening && self.deletes(&progress_key) {
            let flattened = self.old_value::<Layers>(&layers_key).map(|old| Layers { parent: None, ..old });
            if flattened.is_some() && flattened == self.new_value(&layers_key) {
                self.claim(&layers_key);
            } else {
                self.events.push(image_event("cancelled_flatten"));
            }
        }
        self.claim(&progress_key);
    }

    /// The mark that a cloned volume's first leader sets is routine.
    fn classify_own_addresses(&mut self, id: ImageId) {
        let key = key_of(layers::LAYERS, id);
        let Some(new) = self.new_value::<Layers>(&key).filter(|new| new.own_addresses_from.is_some()) else {
            return;
        };

        if self.old_value(&key) == Some(Layers { own_addresses_from: None, ..new }) {
            self.claim(&key);
        }
    }

    fn classify_snapshots(&mut self, id: ImageId) {
        for key in self.below(&key_of(layers::SNAPSHOTS, id)) {
            self.classify_snapshot(id, key);
        }

        // An import may give a name and take it back in one step.
        for key in self.below(&key_of(layers::SNAPSHOT_NAMES, id)) {
            if self.deletes(key) && !self.existed(key) {
                self.claim(key);
            }
        }
    }

    /// A change that no command makes stays unclaimed.
    fn classify_snapshot(&mut self, id: ImageId, key: &str) {
        let Some(new) = self.new_value::<Snapshot>(key) else { return };
        let old = self.old_value::<Snapshot>(key);
        let name = &old.as_ref().unwrap_or(&new).name;

        // A backup job marks what has arrived, and takes over the other site's snapshots.
        let is_marked = old.as_ref().is_some_and(|old| {
            let is_taken_over = old.is_of_job() && !new.is_of_job();
            (old.backup != new.backup || is_taken_over) && old.name == new.name && old.lineage == new.lineage
        });
        let is_routine = is_marked
            || self.is_step_of_backup_job(id, old.as_ref(), &new)
            || (is_temporary(&new) && old.as_ref().is_none_or(is_temporary));
        if !is_routine {
            let snapshot_event = |action| AuditEvent::new(action, "snapshot", format!("@{name}"));
            let event = match &old {
                None if new.origin.is_some() => snapshot_event("received"),
                None => snapshot_event("created").with("sent_to", &new.sent_to),
                Some(old) if old.lineage != new.lineage || old.disk_bytes != new.disk_bytes => return,
                Some(_) if new.hidden => snapshot_event("removed"),
                Some(old) if old.name != new.name => snapshot_event("renamed").with("to", &new.name),
                Some(old) if *old != (Snapshot { protected: old.protected, ..new.clone() }) => return,
                Some(_) if new.protected => snapshot_event("protected"),
                Some(_) => snapshot_event("unprotected"),
            };
            self.events.push(event);
        }

        self.claim(key);
        self.claim(&layers::snapshot_name_key(id, name));
        self.claim(&layers::snapshot_name_key(id, &new.name));
        if old.is_none() {
            self.claim(&key_of(layers::LAYERS, id));
        }
    }

    /// Whether a snapshot comes, is confirmed or goes as every run of a backup job has it, at either site. Entries for each image and run
    /// would push all else out of the trail.
    fn is_step_of_backup_job(&self, id: ImageId, old: Option<&Snapshot>, new: &Snapshot) -> bool {
        let is_of_run = new.is_of_job() || (new.sent_from.is_some() && self.is_standby(id));
        let is_routine = |old: &Snapshot| {
            *old == Snapshot { hidden: old.hidden, in_transit: old.in_transit, ..new.clone() }
        };
        is_of_run && old.is_none_or(is_routine)
    }

    fn is_standby(&self, id: ImageId) -> bool {
        self.old_value::<Image>(&key::image(id)).is_some_and(|image| image.standby)
    }

    fn classify_options(&mut self, id: ImageId) {
        let options_key = key_of(layers::OPTIONS, id);
        let Some(new) = self.new_value::<ImageOptions>(&options_key) else { return };
        let old: ImageOptions = self.old_value(&options_key).unwrap_or_default();

        // Labels are recorded by their names only.
        if old.labels != new.labels {
            let set = new.labels.keys().filter(|label| old.labels.get(*label) != new.labels.get(*label));
            let unset = old.labels.keys().filter(|label| !new.labels.contains_key(*label));
            let event = image_event("labelled")
                .with("set", comma_separated(set.cloned()))
                .with("unset", comma_separated(unset.cloned()));
            self.events.push(event);
        }
        if old.schedule != new.schedule || old.at_s != new.at_s {
            let keep =
                comma_separated(new.schedule.iter().map(|(period_s, count)| format!("{period_s}s={count}")));
            let action = if keep.is_some() { "scheduled" } else { "unscheduled" };
            self.events.push(image_event(action).with("keep", keep).with("at_s", new.at_s));
        }
        self.classify_volume_options(&old.fs, &new.fs);

        // A transaction that gives out a port writes this key back unchanged, as a guard.
        if self.new_value::<Value>(key::NEXT_ID) == self.old_value(key::NEXT_ID) {
            self.claim(key::NEXT_ID);
        }

        // The erasure of a tenant gives an expiry to what is in the trash already.
        if let (Some(old), Some(new)) = (&old.trashed, &new.trashed)
            && old.expires_ms.is_none()
            && new.expires_ms.is_some()
            && old.name == new.name
        {
            self.events.push(image_event("trashed").with("expires_ms", new.expires_ms));
        }

        // Otherwise a date of expiry changes only together with the image's name.
        let enters_or_leaves_trash =
            self.events.iter().any(|event| matches!(event.action.as_str(), "trashed" | "restored"));
        if old.trashed == new.trashed || enters_or_leaves_trash {
            self.claim(&options_key);
        }
    }

    fn classify_exports(&mut self, path: Option<&ExportPath>, old: &FsOptions, new: &FsOptions) {
        let old = old.exports_of(path);
        let new = new.exports_of(path);
        let event = |action| match path {
            Some(path) => image_event(action).with("directory", path.as_str()),
            None => image_event(action),
        };

        for export in new.iter().filter(|export| !old.contains(export)) {
            let defaults = Export::to(export.to);
            self.events.push(event("exported").with("to", export.to).with_changes(&defaults, export));
        }
        let ended = old.iter().filter(|export| new.iter().all(|kept| kept.to != export.to));
        if let Some(networks) = comma_separated(ended.map(|export| export.to.to_string())) {
            self.events.push(event("unexported").with("from", networks));
        }
    }

    fn classify_volume_options(&mut self, old: &FsOptions, new: &FsOptions) {
        if old.quota_bytes != new.quota_bytes || old.quota_files != new.quota_files {
            let event =
                image_event("set_quota").with("quota_bytes", new.quota_bytes).with("files", new.quota_files);
            self.events.push(event);
        }

        self.classify_exports(None, old, new);
        let added =
            new.directories.iter().filter(|directory| old.exports_of(Some(&directory.path)).is_empty());
        for directory in old.directories.iter().chain(added) {
            self.classify_exports(Some(&directory.path), old, new);
        }

        if old.port != new.port {
            let port = new.port.map_or("none".into(), Value::from);
            self.events.push(image_event("set_port").with("to", port));
        }
        if old.domains != new.domains {
            let domains = comma_separated(new.domains.iter().cloned()).unwrap_or("none".into());
            self.events.push(image_event("set_domains").with("to", domains));
        }
        if old.keep_deleted_s != new.keep_deleted_s {
            let keep_deleted_s = new.keep_deleted_s.unwrap_or(files::KEEP_DELETED_S);
            self.events.push(image_event("changed").with("keep_deleted_s", keep_deleted_s));
        }
        if old.keep_expired_s != new.keep_expired_s {
            let seconds = new.keep_expired_s.unwrap_or(placement::files::KEEP_EXPIRED_S);
            self.events.push(image_event("changed").with("keep_expired_s", seconds));
        }
        if old.policy_dialect != new.policy_dialect {
            let dialect = new.policy_dialect.unwrap_or_default();
            self.events.push(image_event("changed").with("policy_dialect", dialect.name()));
        }
        if old.stopped != new.stopped {
            self.events.push(image_event(if new.stopped { "stopped" } else { "started" }));
        }
    }

    fn classify_notes(&mut self, id: ImageId) {
        let prefix = key_of(NOTES, id) + "/";
        for key in self.below(&prefix) {
            if self.deletes(key)
                && let Some(json) = key.strip_prefix(&prefix)
                && let Ok(Note(action, details)) = serde_json::from_str(json)
            {
                let quoted_action = crate::restored::record_json(&action);
                self.events.push(AuditEvent { details, ..image_event(quoted_action.trim_matches('"')) });
                self.claim(key);
            }
        }
    }

    /// Holds are routine, unless the image is taken from a live holder on another host, or a successor is admitted.
    fn classify_hold(&mut self, id: ImageId) {
        let hold_key = key::hold(id);
        let alive_key = key::holder_alive(id);
        let successor_key = key::successor(id);

        if let Some(new) = self.new_value::<Hold>(&hold_key) {
            let is_migration = self.claim(&successor_key);
            if self.existed(&alive_key)
                && let Some(old) = self.old_value::<Hold>(&hold_key)
                && !old.free
                && old.program.host != new.program.host
            {
                let event = image_event("took_over").with("from_host", old.program.host);
                self.events.push(event.with("migration", is_migration.then_some(true)));
            }
            self.claim(&format!("{hold_key}/was"));
            self.claim(&hold_key);
        } else if let Some(Successor { host, until_ms, .. }) = self.new_value(&successor_key) {
            // The destination notes its progress in the record. That is not a new admission.
            let granted = self.old_value(&successor_key).and_then(granted_admission);
            if granted.is_none() || granted != self.new_value(&successor_key).and_then(granted_admission) {
                self.events.push(image_event("admitted").with("host", host).with("until_ms", until_ms));
            }
            self.claim(&successor_key);
        }

        self.claim(&alive_key);
        self.claim_leased(&files::leader_key(id));
        for requester in FlushRequester::ALL {
            self.claim_leased(&requester.key(id));
        }
    }
}

/// Whether a command keeps this snapshot for its own use. What an import sets aside has a slash in its name.
fn is_temporary(snapshot: &Snapshot) -> bool {
    snapshot.temporary || snapshot.name.contains('/')
}

/// `None` if there are no words.
fn comma_separated(words: impl Iterator<Item = String>) -> Option<String> {
    words.reduce(|list, word| list + "," + &word)
}

/// The admission that a record stands for: see `client/src/hold/admission.rs`. `None` for one that outlasts its grant or names another
/// host, which only a new admission may do.
fn granted_admission(record: serde_json::Value) -> Option<Successor> {
    let granted = record.pointer("/progress/granted").unwrap_or(&record);
    let granted: Successor = serde_json::from_value(granted.clone()).ok()?;
    let present: Successor = serde_json::from_value(record).ok()?;

    let is_within_grant = present.host == granted.host
        && present.until_ms <= granted.until_ms
        && present.lasts_ms <= granted.lasts_ms;
    is_within_grant.then_some(granted)
}
