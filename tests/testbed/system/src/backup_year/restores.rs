//! What `backup restore` brings back.

use super::Year;
use super::contents::Serial;
use super::disk::{Disk, Fate, State};
use super::site::text;
use meta::backup::{GROUP_LABEL, POINT_PREFIX};
use meta::date::date;
use std::collections::BTreeMap;

/// A point of a disk.
#[derive(Clone, Copy)]
pub struct Point {
    pub serial: Serial,
    pub created_ms: u64,
}

impl Point {
    pub fn at_flag(self) -> String {
        format!("--at {}", date(self.created_ms).replace(" UTC", "+00:00").replace(' ', "T"))
    }
}

impl Year {
    /// The points that a disk's name and a time select beyond doubt: its copy has that name, and no other disk that had it was there.
    fn selectable_points(&self) -> Vec<Point> {
        let mut points = Vec::new();
        for serial in self.live() {
            let disk = &self.disks[&serial];
            let name = &disk.state().name;
            if disk.copy_name.as_ref() != Some(name) {
                continue;
            }

            let is_former_owner = |other: &&Disk| !other.is_live() && other.copy_name.as_ref() == Some(name);
            let gone_ms = self.disks.values().filter(is_former_owner).map(|other| other.since_ms);
            let first_ms = gone_ms.fold(self.forced_ms, u64::max);
            points.extend(disk.points.range(first_ms..).map(|ms| Point { serial, created_ms: *ms }));
        }
        points
    }

    pub(super) fn any_point(&mut self) -> Point {
        loop {
            if let Some(point) = self.rng.choice(self.selectable_points()) {
                return point;
            }
            self.create();
            self.run_job();
        }
    }

    pub(super) fn state_of(&self, point: Point) -> State {
        self.disks[&point.serial].state_at(point.created_ms).unwrap().clone()
    }

    fn restore(&mut self, what: &str) {
        self.passive.run(&format!(
            "backup restore {} {what} {}",
            self.job().name,
            self.active.destination_flags()
        ));
        self.tally.points_restored += 1;
    }

    fn restore_point_beside(&mut self, point: Point) {
        self.restore(&format!("{} {} --as beside", self.name(point.serial), point.at_flag()));
        self.active.contents_of("beside").assert_is(&self.state_of(point).contents, "the restored disk");
        self.active.run("image rm beside");
    }

    pub(super) fn restore_beside(&mut self) {
        let point = self.any_point();
        self.restore_point_beside(point);
    }

    pub(super) fn restore_all_beside(&mut self) {
        for point in self.selectable_points() {
            self.restore_point_beside(point);
        }
    }

    /// The disk keeps its settings, and what it held is in a snapshot.
    pub(super) fn restore_over(&mut self) {
        let point = self.any_point();
        self.write_to(point.serial);
        let before = self.state(point.serial);

        self.restore(&format!("{} {} --overwrite", before.name, point.at_flag()));
        let contents = self.state_of(point).contents;
        self.change(point.serial, |state| state.contents = contents);
        self.compare_with_model(point.serial);

        let snapshots = self.active.list(&format!("snap ls {}", before.name));
        let visible = snapshots.iter().filter(|snapshot| snapshot["hidden"] == false);
        let kept = visible.map(|snapshot| text(&snapshot["name"])).rfind(|name| name.starts_with("kept-"));
        let kept = format!("{}@{}", before.name, kept.expect("a snapshot of what was overwritten"));
        self.active.contents_of(&kept).assert_is(&before.contents, &kept);
        self.active.run(&format!("snap rm {kept}"));
    }

    /// The disk is back with the bytes and snapshots of the point, and with the pool and settings of the last run.
    fn expect_back(&mut self, point: Point) {
        let last_ms = *self.disks[&point.serial].points.last().unwrap();
        let State { contents, snapshots, .. } = self.state_of(point);
        let name = self.name(point.serial);
        let back =
            State { name, contents, snapshots, ..self.state_of(Point { created_ms: last_ms, ..point }) };

        self.change(point.serial, |state| *state = back);
        self.set_fate(point.serial, Fate::Live);
        self.disks.get_mut(&point.serial).unwrap().made_ms = self.calendar.now_ms();
        self.compare_with_model(point.serial);
    }

    /// Nobody notices for a while, so the copies may have gone to the trash.
    fn maybe_pass_night(&mut self) {
        if self.live().is_empty() {
            self.create_named("vm0");
        }
        if self.rng.bool() {
            self.pass_night();
        }
    }

    pub(super) fn restore_gone(&mut self) {
        let point = self.any_point();
        let original = self.state(point.serial);
        let mut entry = None;
        if self.rng.bool() {
            entry = Some(self.trash_disk(point.serial));
        } else {
            self.remove_disk(point.serial);
        }
        self.maybe_pass_night();

        self.restore(&format!("{} {}", original.name, point.at_flag()));
        self.expect_back(point);

        // Somebody finds the original, too. It is a new disk now, whose snapshots the model leaves alone.
        if let Some(entry) = entry {
            let name = self.free_name();
            self.active.run(&format!("trash restore {entry} {name}"));
            self.adopt(State { name: name.to_owned(), snapshots: BTreeMap::new(), ..original });
            self.remove_former_points(name);
        }
    }

    /// A disk that was promoted still has the points of its time as a standby. The judge would take them for those of the restored disk,
    /// whose serial they carry.
    fn remove_former_points(&self, name: &str) {
        let Some(job) = &self.active.job else { return };
        let prefixes = [format!("{POINT_PREFIX}{}-", job.name), "demoted-".to_owned()];
        for snapshot in self.active.list(&format!("snap ls {name}")) {
            let point = text(&snapshot["name"]);
            if snapshot["hidden"] == false && prefixes.iter().any(|prefix| point.starts_with(prefix)) {
                self.active.run(&format!("snap rm {name}@{point}"));
            }
        }
    }

    pub(super) fn restore_machine(&mut self) {
        let serial = self.any_point().serial;
        if !self.state(serial).labels.contains_key(GROUP_LABEL) {
            self.toggle_label(serial, GROUP_LABEL, "shop");
        }
        self.run_job();

        let mut members = self.live();
        members.retain(|serial| {
            let state = self.state(*serial);
            state.labels.contains_key(GROUP_LABEL) && self.job().covers(&state)
        });
        if members.is_empty() {
            return;
        }

        for serial in &members {
            self.write_to(*serial);
            self.remove_disk(*serial);
        }
        self.maybe_pass_night();

        self.restore("--group shop");
        for serial in members {
            let created_ms = *self.disks[&serial].points.last().unwrap();
            self.expect_back(Point { serial, created_ms });
        }
    }
}
