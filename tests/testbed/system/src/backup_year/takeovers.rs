//! The sites trade places: by plan, or by force and with a failback as the manual has it.

use super::Year;
use super::contents::{Contents, Serial};
use super::disk::Fate;
use super::judge::Found;
use super::site::text;
use std::collections::BTreeMap;

impl Year {
    pub(super) fn change_sites(&mut self) {
        self.prepare_takeover();

        // What is excluded and has no copy would stay behind, so its user gives it up.
        for serial in self.live() {
            let disk = &self.disks[&serial];
            if disk.copy_name.is_none() && !self.job().covers(disk.state()) {
                self.remove_disk(serial);
            }
        }

        self.active.run("backup demote");
        self.passive.run(&format!("backup promote {}", self.job().name));

        self.swap_roles();
        self.pull_back();
        self.demand_ok();
    }

    /// The old site continues meanwhile, as it would after a cut line.
    pub(super) fn take_over_by_force(&mut self) {
        self.prepare_takeover();

        // Points come the oldest first, so the last one of each disk stays.
        let points = self.read_points().into_iter();
        let last_points = BTreeMap::from_iter(points.map(|point| (point.contents.serial(), point)));
        self.passive.run(&format!("backup promote {} --force", self.job().name));

        let split = self.passive.attempt(&format!("backup run {}", self.job().name));
        assert!(split.is_err(), "a run has succeeded while both sites take writes");
        for site in [&self.active, &self.passive] {
            assert!(!site.backup_problems().is_empty(), "the {} site does not report the split", site.name);
        }

        let unsent = self.go_back_to(&last_points);
        self.swap_roles();
        self.write_to_any();

        self.passive.run("backup demote");
        self.tick();
        self.forced_ms = self.calendar.now_ms();
        self.pull_back();

        self.collect_unsent(&unsent);
        self.demand_ok();
    }

    /// Something has a backup, and something is written after that.
    fn prepare_takeover(&mut self) {
        self.any_point();
        self.write_to_any();
    }

    /// Has the model follow a forced promotion. Returns the contents that only the old site has of the promoted disks.
    fn go_back_to(&mut self, last_points: &BTreeMap<Serial, Found>) -> BTreeMap<Serial, Contents> {
        let mut unsent = BTreeMap::new();
        for serial in self.live() {
            let contents = self.state(serial).contents;
            match last_points.get(&serial) {
                Some(point) if point.contents == contents => {}
                Some(_) => drop(unsent.insert(serial, contents)),
                // It was never copied, and its user gives it up.
                None => self.remove_disk(serial),
            }
        }

        for (serial, point) in last_points {
            let mut promoted = self.disks[serial].state_at(point.created_ms).unwrap().clone();
            promoted.name.clone_from(&point.image);
            self.change(*serial, |state| *state = promoted);
            self.set_fate(*serial, Fate::Live);
        }
        unsent
    }

    /// The points and the trash that the model has followed stay behind at their sites.
    fn swap_roles(&mut self) {
        std::mem::swap(&mut self.active, &mut self.passive);

        let now_ms = self.calendar.now_ms();
        for disk in self.disks.values_mut() {
            disk.points.clear();
            disk.copy_name = None;
            disk.listed = None;
            disk.since_ms = now_ms;
            disk.made_ms = now_ms;
            if !disk.is_live() {
                disk.fate = Fate::Removed;
            }
        }

        for serial in self.live() {
            // A standby does not follow its original to another pool.
            let info = self.active.data(&format!("image info {} --no-space", self.name(serial)));
            self.change(serial, |state| text(&info["pool_name"]).clone_into(&mut state.pool));
            self.compare_with_model(serial);
        }
        self.check_client_keys();
    }

    /// The site that has given way pulls from the other one, whose own job then learns of that.
    fn pull_back(&mut self) {
        if self.passive.job.is_none() {
            self.create_job();
        }

        // This run also pulls the disks that are excluded, to end their demotion.
        self.passive.run(&format!("backup run {}", self.job().name));
        self.judge_points();
        self.active.run(&format!("backup run {}", self.passive.name));
        self.run_job();
    }

    /// Writes that never reached the other site have to be in a protected snapshot. The administrator looks at each, and removes it.
    fn collect_unsent(&mut self, unsent: &BTreeMap<Serial, Contents>) {
        for serial in self.live() {
            // A disk that this site has removed, and that its job leaves out, has no copy here.
            if self.disks[&serial].copy_name.is_none() && !unsent.contains_key(&serial) {
                continue;
            }

            let name = self.name(serial);
            let snapshots = self.passive.list(&format!("snap ls {name}"));
            let kept = snapshots.iter().find(|snapshot| {
                snapshot["protected"] == true && text(&snapshot["name"]).starts_with("demoted-")
            });
            let Some(kept) = kept else {
                assert!(!unsent.contains_key(&serial), "the writes that {name} has never sent are lost");
                continue;
            };

            let spec = format!("{name}@{}", text(&kept["name"]));
            if let Some(contents) = unsent.get(&serial) {
                self.passive.contents_of(&spec).assert_is(contents, &spec);
            }
            self.passive.run(&format!("snap unprotect {spec}"));
            self.passive.run(&format!("snap rm {spec}"));
        }
    }
}
