//! What users do to their disks at the active site. An event first makes what it lacks, such as a snapshot to roll back to.

use super::Year;
use super::contents::{BLOCK, Contents, Serial, bytes_of};
use super::disk::{Disk, Fate, State};
use super::rules::EXCLUDE_LABEL;
use super::site::{POOLS, text};
use drystone::OpenMode;
use meta::backup::GROUP_LABEL;
use std::ops::Range;

/// There are few names, so that they are often used again.
const NAMES: [&str; 9] = ["db", "db-log", "db-old", "web", "mail", "vm1", "vm2", "vm3", "vm4"];
/// The bounds of the number of live disks.
const DISKS_MIN: usize = 3;
const DISKS_MAX: usize = 6;
/// The sizes of disks, in blocks: one to three objects.
const SIZES: Range<usize> = 16..96;
/// The most snapshots that a user keeps of one disk.
const SNAPSHOTS_MAX: usize = 3;

impl Year {
    pub(super) fn free_name(&mut self) -> &'static str {
        let taken = Vec::from_iter(self.live().into_iter().map(|serial| self.name(serial)));
        let free = Vec::from_iter(NAMES.into_iter().filter(|name| !taken.iter().any(|taken| taken == name)));
        self.rng.choice(free).unwrap()
    }

    /// The name for one more disk. If there are too many, some go.
    fn new_name(&mut self) -> &'static str {
        while self.live().len() >= DISKS_MAX {
            self.remove();
        }
        self.free_name()
    }

    fn any_pool(&mut self) -> &'static str {
        self.rng.choice(POOLS).unwrap()
    }

    /// A disk that can go without leaving too few.
    fn spare_disk(&mut self) -> Serial {
        let serial = self.any_disk();
        if self.live().len() <= DISKS_MIN {
            self.create();
        }
        serial
    }

    /// Some blocks of a disk, never its first.
    fn any_range(&mut self, serial: Serial) -> Range<usize> {
        let blocks = self.state(serial).contents.blocks.len();
        let start = self.rng.usize(1..blocks);
        start..self.rng.usize(start + 1..=blocks)
    }

    fn any_snapshot(&mut self) -> (Serial, String) {
        let mut all = Vec::new();
        for serial in self.live() {
            all.extend(self.state(serial).snapshots.keys().map(|name| (serial, name.clone())));
        }

        self.rng.choice(all).unwrap_or_else(|| {
            self.take_snapshot();
            self.any_snapshot()
        })
    }

    /// Writes a new serial number into an image that has just been made, and takes it into the model.
    pub(super) fn adopt(&mut self, mut state: State) -> Serial {
        let serial = Serial(self.next_number());
        state.contents.blocks[0] = serial.0;
        self.active.write(&state.name, 0, &[serial.0]);

        self.disks.insert(serial, Disk::new(state, self.calendar.now_ms()));
        serial
    }

    pub(super) fn create_named(&mut self, name: &str) {
        let pool = self.any_pool();
        let blocks = self.rng.usize(SIZES);
        self.active.run(&format!("image create {name} --pool {pool} --size {}", blocks * BLOCK));

        let serial = self.adopt(State::new(name, pool, Contents { blocks: vec![0; blocks] }));
        self.write_to(serial);
    }

    pub(super) fn create(&mut self) {
        let name = self.new_name();
        self.create_named(name);
    }

    pub(super) fn import(&mut self) {
        let name = self.new_name();
        let pool = self.any_pool();
        let blocks = Vec::from_iter((0..self.rng.usize(SIZES)).map(|_| self.next_number()));

        let file = self.active.file("import");
        std::fs::write(&file, bytes_of(&blocks)).unwrap();
        self.active.run(&format!("image import {file} {name} --pool {pool}"));
        self.adopt(State::new(name, pool, Contents { blocks }));
    }

    pub(super) fn write_to(&mut self, serial: Serial) {
        let range = self.any_range(serial);
        let blocks = Vec::from_iter(range.clone().map(|_| self.next_number()));
        let name = self.name(serial);

        println!("  blocks {range:?} of {name} are written");
        self.active.write(&name, range.start, &blocks);
        self.change(serial, |state| state.contents.blocks[range].copy_from_slice(&blocks));
    }

    pub(super) fn write_to_any(&mut self) {
        let serial = self.any_disk();
        self.write_to(serial);
    }

    pub(super) fn discard(&mut self) {
        let serial = self.any_disk();
        let range = self.any_range(serial);
        let name = self.name(serial);

        println!("  blocks {range:?} of {name} are discarded");
        self.active.with_client(|client| {
            let image = client.open(&name, OpenMode::ReadWrite).unwrap();
            image.discard((range.start * BLOCK) as u64, (range.len() * BLOCK) as u64).unwrap();
        });
        self.change(serial, |state| state.contents.blocks[range].fill(0));
    }

    pub(super) fn resize(&mut self) {
        let serial = self.any_disk();
        let blocks = self.rng.usize(SIZES);

        self.active.run(&format!("image resize {} --shrink --size {}", self.name(serial), blocks * BLOCK));
        self.change(serial, |state| state.contents.blocks.resize(blocks, 0));
    }

    /// The disk is written afterwards, so that it differs from its snapshot.
    pub(super) fn take_snapshot(&mut self) {
        let serial = self.any_disk();
        let snapshots = self.state(serial).snapshots;
        if snapshots.len() >= SNAPSHOTS_MAX {
            self.remove_snapshot_of(serial, snapshots.keys().next().unwrap());
        }

        let snapshot = format!("s{}", self.next_number());
        self.active.run(&format!("snap create {}@{snapshot}", self.name(serial)));
        self.change(serial, |state| drop(state.snapshots.insert(snapshot, state.contents.clone())));
        self.write_to(serial);
    }

    fn remove_snapshot_of(&mut self, serial: Serial, snapshot: &str) {
        self.active.run(&format!("snap rm {}@{snapshot}", self.name(serial)));
        self.change(serial, |state| drop(state.snapshots.remove(snapshot)));
    }

    pub(super) fn remove_snapshot(&mut self) {
        let (serial, snapshot) = self.any_snapshot();
        self.remove_snapshot_of(serial, &snapshot);
    }

    pub(super) fn roll_back(&mut self) {
        let (serial, snapshot) = self.any_snapshot();
        self.active.run(&format!("snap rollback {}@{snapshot}", self.name(serial)));
        self.change(serial, |state| state.contents = state.snapshots[&snapshot].clone());
    }

    /// Half of the clones are flattened.
    pub(super) fn clone_snapshot(&mut self) {
        let name = self.new_name();
        let (parent, snapshot) = self.any_snapshot();
        let parent = self.state(parent);
        let pool = self.any_pool();

        self.active.run(&format!("image clone {}@{snapshot} {name} --pool {pool}", parent.name));
        if self.rng.bool() {
            self.active.run(&format!("image flatten {name} --wait"));
        }
        self.adopt(State::new(name, pool, parent.snapshots[&snapshot].clone()));
    }

    pub(super) fn copy(&mut self) {
        let name = self.new_name();
        let original = self.any_disk();
        let original = self.state(original);

        self.active.run(&format!("image copy {} {name}", original.name));
        self.adopt(State::new(name, &original.pool, original.contents));
    }

    fn rename_to(&mut self, serial: Serial, name: &str) {
        self.active.run(&format!("image rename {} {name}", self.name(serial)));
        self.change(serial, |state| name.clone_into(&mut state.name));
    }

    pub(super) fn rename(&mut self) {
        let serial = self.any_disk();
        let name = self.free_name();
        self.rename_to(serial, name);
    }

    pub(super) fn swap_names(&mut self) {
        if self.live().len() < DISKS_MIN {
            self.create();
        }

        let mut live = self.live();
        self.rng.shuffle(&mut live);
        let [first, second] = *live.first_chunk().unwrap();
        let [first_name, second_name] = [first, second].map(|serial| self.name(serial));

        self.rename_to(first, "aside");
        self.rename_to(second, &first_name);
        self.rename_to(first, &second_name);
    }

    pub(super) fn move_to_other_pool(&mut self) {
        let serial = self.any_disk();
        let state = self.state(serial);
        let pool = POOLS.into_iter().find(|pool| *pool != state.pool).unwrap();

        match self.active.attempt(&format!("image move {} --pool {pool}", state.name)) {
            Ok(_) => self.change(serial, |state| pool.clone_into(&mut state.pool)),
            // The model does not follow which disks are clones of which.
            Err(refusal) => assert!(refusal.contains("clone"), "{refusal}"),
        }
    }

    /// Gives a disk a label, or takes it away if the disk has it.
    pub(super) fn toggle_label(&mut self, serial: Serial, key: &str, value: &str) {
        let state = self.state(serial);
        if state.labels.contains_key(key) {
            self.active.run(&format!("image label {} --remove {key}", state.name));
            self.change(serial, |state| drop(state.labels.remove(key)));
        } else {
            self.active.run(&format!("image label {} {key}={value}", state.name));
            self.change(serial, |state| drop(state.labels.insert(key.to_owned(), value.to_owned())));
        }
    }

    pub(super) fn regroup(&mut self) {
        for _ in 0..2 {
            let serial = self.any_disk();
            self.toggle_label(serial, GROUP_LABEL, "shop");
        }
    }

    /// At most one disk has the label.
    pub(super) fn toggle_exclusion(&mut self) {
        let excluded = self.any_disk_that(|disk| disk.state().labels.contains_key(EXCLUDE_LABEL));
        let serial = excluded.unwrap_or_else(|| self.any_disk());
        self.toggle_label(serial, EXCLUDE_LABEL, "true");
    }

    pub(super) fn change_settings(&mut self) {
        let serial = self.any_disk();
        self.toggle_label(serial, "owner", "anna");

        let iops = self.rng.u64(10_000..20_000);
        self.active.run(&format!("image set {} --iops {iops}", self.name(serial)));
        self.change(serial, |state| state.iops = iops);
    }

    pub(super) fn remove_disk(&mut self, serial: Serial) {
        self.active.run(&format!("image rm {}", self.name(serial)));
        self.set_fate(serial, Fate::Removed);
    }

    pub(super) fn remove(&mut self) {
        let serial = self.spare_disk();
        self.remove_disk(serial);
    }

    /// A new disk takes the name of one that is removed.
    pub(super) fn replace(&mut self) {
        let serial = self.any_disk();
        self.remove_disk(serial);
        self.create_named(&self.name(serial));
    }

    /// Returns the name of its entry.
    pub(super) fn trash_disk(&mut self, serial: Serial) -> String {
        let line = format!("trash move {}", self.name(serial));
        println!("  {}$ drystone {line}", self.active.name);

        let entry = text(&self.active.data(&line)["name"]).to_owned();
        self.set_fate(serial, Fate::Trashed(entry.clone()));
        entry
    }

    pub(super) fn trash(&mut self) {
        let serial = self.spare_disk();
        self.trash_disk(serial);
    }

    fn trashed(&self) -> Vec<(Serial, String)> {
        let trashed = self.disks.iter().filter_map(|(serial, disk)| match &disk.fate {
            Fate::Trashed(entry) => Some((*serial, entry.clone())),
            _ => None,
        });
        trashed.collect()
    }

    fn any_trashed(&mut self) -> (Serial, String) {
        self.rng.choice(self.trashed()).unwrap_or_else(|| {
            self.trash();
            self.pass_night();
            self.any_trashed()
        })
    }

    pub(super) fn take_out_of_trash(&mut self) {
        let (serial, entry) = self.any_trashed();
        let name = self.new_name();

        self.active.run(&format!("trash restore {entry} {name}"));
        self.change(serial, |state| name.clone_into(&mut state.name));
        self.set_fate(serial, Fate::Live);
        self.compare_with_model(serial);
    }

    pub(super) fn remove_from_trash(&mut self) {
        let (serial, entry) = self.any_trashed();
        if self.rng.bool() {
            self.active.run(&format!("trash rm {entry}"));
            self.set_fate(serial, Fate::Removed);
            return;
        }

        self.active.run("trash purge");
        for (serial, _) in self.trashed() {
            self.set_fate(serial, Fate::Removed);
        }
    }
}
