//! What has to hold after each step.

use super::Year;
use super::contents::{Contents, Serial};
use super::disk::Disk;
use super::rules::Schedule;
use super::site::{Site, read, text};
use meta::backup::coverage::Side;
use meta::date::date;
use std::collections::{BTreeMap, BTreeSet};
use support_os::process::parallel_map;

/// The points that are read at once.
const READERS: usize = 4;

/// A point of the passive site, as it was read.
pub struct Found {
    pub image: String,
    spec: String,
    pub created_ms: u64,
    pub contents: Contents,
}

impl Year {
    pub(super) fn judge(&mut self) {
        self.judge_points();
        self.judge_coverage();
    }

    /// Whatever the sites say, each point has the bytes that its disk had then, and none that the rules promise is gone.
    pub(super) fn judge_points(&mut self) {
        let mut times: BTreeMap<Serial, BTreeSet<u64>> = BTreeMap::new();
        let mut names = BTreeMap::new();
        for point in self.read_points() {
            let serial = point.contents.serial();
            let disk = self.disks.get(&serial).unwrap_or_else(|| panic!("{} is of no disk", point.spec));

            // After a forced takeover the two sites have different pasts.
            if point.created_ms < self.forced_ms {
                let is_known = disk.states().any(|state| state.contents == point.contents);
                assert!(is_known, "{} has what its disk has never had", point.spec);
            } else {
                let state = disk.state_at(point.created_ms);
                let state = state.unwrap_or_else(|| panic!("{} is older than its disk", point.spec));
                point.contents.assert_is(&state.contents, &point.spec);
            }

            times.entry(serial).or_default().insert(point.created_ms);
            if let Some(other) = names.insert(serial, point.image.clone()).filter(|it| *it != point.image) {
                for image in [&other, &point.image] {
                    self.passive.run(&format!("snap ls {image} --json"));
                }
                panic!(
                    "{} is of the disk whose other points {other} has, from {:?}",
                    point.spec, times[&serial]
                );
            }
            self.tally.points_read += 1;
        }

        for serial in self.live() {
            let found = times.remove(&serial).unwrap_or_default();
            let disk = &self.disks[&serial];

            // The copy of a disk that has come back may stay in the trash until the next run.
            if found.is_empty() && disk.copy_name.is_none() {
                continue;
            }

            let all = BTreeSet::from_iter(disk.points.union(&found).copied());
            let promised = self.job().promised(disk.state(), &all);
            let lost = Vec::from_iter(promised.difference(&found).map(|ms| date(*ms)));
            assert!(
                lost.is_empty(),
                "{} has lost points that the rules promise: {lost:?}",
                disk.state().name
            );

            let disk = self.disks.get_mut(&serial).unwrap();
            disk.points = found;
            disk.copy_name = names.remove(&serial);
        }
    }

    /// Those of each image come the oldest first.
    pub(super) fn read_points(&mut self) -> Vec<Found> {
        let mut listed = Vec::new();
        let copies = self.passive.list(&format!("backup ls {}", self.job().name));
        for copy in copies.iter().filter(|copy| copy["role"] != "retired") {
            for point in copy["points"].as_array().unwrap() {
                listed.push((text(&copy["image"]), point));
            }
        }

        self.passive.with_client(|client| {
            parallel_map(&listed, READERS, |(image, point)| {
                let spec = format!("{image}@{}", text(&point["snapshot"]));
                let created_ms = point["created_ms"].as_u64().unwrap();
                let contents = read(client, &spec);
                Found { image: (*image).to_owned(), spec, created_ms, contents }
            })
        })
    }

    /// No site says "ok" while a disk lacks a point from the last run that should have ended.
    fn judge_coverage(&mut self) {
        for (site, side) in self.sides() {
            let names = Vec::from_iter(self.uncovered(side).map(|disk| &disk.state().name));
            if !names.is_empty() {
                site.await_problem(&format!("that {names:?} have no point from the last run"), |_| true);
            }
        }

        let has_gap = self.uncovered(Side::Source).next().is_some();
        self.tally.steps_uncovered += u64::from(has_gap);
        self.tally.steps += 1;
    }

    fn sides(&self) -> [(&Site, Side); 2] {
        [(&self.active, Side::Source), (&self.passive, Side::Target)]
    }

    /// The disks that lack a point of a run that was due, although they are older than that and nobody excludes them.
    ///
    /// The target learns only in its next run that a disk has come out of the trash, was included again, or was renamed.
    fn uncovered(&self, side: Side) -> impl Iterator<Item = &Disk> {
        let job = self.job();
        let now_ms = self.calendar.now_ms();

        let lacks_point = move |disk: &Disk, schedule: &Schedule| {
            let due_ms = schedule.due_ms(now_ms);
            let is_owed = disk.made_ms.max(schedule.since_ms) < due_ms && job.applies(schedule, disk.state());
            let is_known = side == Side::Source
                || disk.listed.as_ref().is_some_and(|state| job.applies(schedule, state));
            is_owed && is_known && disk.points.last().is_none_or(|ms| *ms < due_ms)
        };
        let live = self.disks.values().filter(|disk| disk.is_live());
        live.filter(move |disk| job.schedules().any(|schedule| lacks_point(disk, schedule)))
    }

    /// Both sites name what a failed night has left without a point. A sentence has room for only some of the names.
    pub(super) fn demand_uncovered_named(&self) {
        for (site, side) in self.sides() {
            let states = self.uncovered(side).flat_map(|disk| disk.listed.iter().chain([disk.state()]));
            let names = Vec::from_iter(states.map(|state| state.name.as_str()));
            if !names.is_empty() {
                site.await_problem_about(&names);
            }
        }
    }

    /// After runs that nothing has disturbed, both sites say "ok". Otherwise a product that always warns would pass.
    pub(super) fn demand_ok(&self) {
        for site in [&self.active, &self.passive] {
            let problems = site.backup_problems();
            assert!(
                problems.is_empty(),
                "all runs have succeeded, but the {} site says: {problems:?}",
                site.name
            );
        }
    }

    /// The active site has a disk as the model does: its bytes, pool, settings and snapshots.
    pub(super) fn compare_with_model(&mut self, serial: Serial) {
        let state = self.state(serial);
        let name = &state.name;
        self.active.contents_of(name).assert_is(&state.contents, name);

        let info = self.active.data(&format!("image info {name} --no-space"));
        assert_eq!(info["pool_name"], *state.pool, "the pool of {name}");
        assert_eq!(info["labels"], serde_json::json!(state.labels), "the labels of {name}");
        assert_eq!(info["limits"]["iops"].as_u64().unwrap_or(0), state.iops, "the limit of {name}");

        for (snapshot, contents) in &state.snapshots {
            let spec = format!("{name}@{snapshot}");
            self.active.contents_of(&spec).assert_is(contents, &spec);
        }
    }
}
