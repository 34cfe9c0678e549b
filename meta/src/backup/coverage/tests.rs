use super::*;
use crate::backup::{Cadence, PULLERS, job_key, replica_key, status_key};
use placement::key;
use placement::layers::{self, key_of};
use serde_json::{Value, json};
use wire::control::{Change, KeyValue};
use wire::{Layer, Revision};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The midnight at which the last run of these tests has begun. The job is ten days older.
const NIGHT_MS: u64 = 1_000 * DAY_MS;
const PULLER: &str = "j@00000000000000000000000000000007";

/// A nightly job, with an hourly schedule for `db`, as both sites see it.
struct Sites {
    source: View,
    target: View,
    /// How far the source's clock is behind.
    skew_ms: u64,
    images: u64,
}

fn put(view: &mut View, key: String, value: Value) {
    let item = KeyValue { key, value: value.to_string(), mod_revision: Revision(1), lease: None };
    view.apply(&Change::Put(item));
}

fn ended_run() -> RunRecord {
    RunRecord { started_ms: NIGHT_MS, finished_ms: Some(NIGHT_MS + MINUTE_MS), ..RunRecord::default() }
}

impl Sites {
    fn new(is_db_hourly: bool, runs: RunRecord, skew_ms: u64) -> Self {
        let hourly =
            json!({"name": "db", "images": ["db"], "every_s": 3600, "at_s": 0, "keep_last": 1, "keep": {}});
        let job = json!({
            "name": "j", "from": "", "source": "00000000000000000000000000000001", "images": [], "pool": null, "every_s": 86400,
            "at_s": 0, "keep_last": 1, "keep": {}, "bandwidth": null, "created_ms": NIGHT_MS - 10 * DAY_MS,
            "schedules": Vec::from_iter(is_db_hourly.then_some(hourly)),
        });
        let report = PullerReport {
            timetable: Some(serde_json::from_value::<Job>(job.clone()).unwrap().timetable()),
            runs: runs.clone(),
            sent_ms: Some(NIGHT_MS),
            received_ms: NIGHT_MS - skew_ms,
            ..PullerReport::default()
        };

        let mut sites = Self { source: View::default(), target: View::default(), skew_ms, images: 0 };
        put(&mut sites.source, format!("{PULLERS}{PULLER}"), json!(report));
        put(&mut sites.target, job_key("j"), job);
        put(&mut sites.target, status_key("j"), json!(JobStatus { runs, ..JobStatus::default() }));
        sites
    }

    /// Creates an image at the source alone.
    fn create(&mut self, name: &str, created_ms: u64) -> ImageId {
        self.images += 1;
        let id = ImageId(self.images);
        let created_ms = created_ms - self.skew_ms;
        let image = json!({"id": id, "name": name, "pool": 1, "size_bytes": 4096, "created_ms": created_ms});
        put(&mut self.source, key::image(id), image);
        id
    }

    fn snapshot(&mut self, id: ImageId, layer: u32, created_ms: u64, in_transit: bool) {
        let snapshot = json!({
            "image": id, "layer": layer, "name": "s", "disk_bytes": 4096, "created_ms": created_ms,
            "sent_to": snapshot_owner(PULLER), "in_transit": in_transit,
        });
        put(&mut self.source, layers::snapshot_key(id, Layer(layer)), snapshot);
    }

    /// Creates an old image with a point at both sites.
    fn back_up(&mut self, name: &str, point_ms: u64) -> ImageId {
        let id = self.create(name, NIGHT_MS - 20 * DAY_MS);
        self.snapshot(id, 0, point_ms, false);

        let standby = json!({
            "id": id, "name": name, "pool": 1, "size_bytes": 4096, "standby": true, "importing": true, "removing": true,
        });
        put(&mut self.target, key::image(id), standby);
        put(&mut self.target, replica_key(id), json!({"image": id, "job": "j", "point_ms": point_ms}));
        id
    }

    /// The summaries of the source and of the target.
    fn at(&self, date_ms: u64) -> [BackupSummary; 2] {
        [(&self.source, date_ms - self.skew_ms), (&self.target, date_ms)].map(|(view, date_ms)| {
            let mut scan = CoverageScan::new(view, date_ms);
            std::iter::repeat_with(|| scan.step(view)).flatten().next().unwrap().remove(0)
        })
    }

    /// The late images, on which both sites must agree.
    #[track_caller]
    fn late_at(&self, date_ms: u64) -> Vec<String> {
        let [source, target] = self.at(date_ms);
        assert_eq!((&source.late_images, source.state), (&target.late_images, target.state));
        source.late_images.first
    }
}

#[test]
fn a_run_that_never_begins_shows_after_its_grace_whatever_the_clocks_say() {
    for skew_ms in [0, 30 * DAY_MS] {
        let mut sites = Sites::new(false, ended_run(), skew_ms);
        sites.back_up("vm", NIGHT_MS);

        assert!(sites.late_at(NIGHT_MS + DAY_MS + START_GRACE_MS - 1).is_empty());
        assert_eq!(sites.late_at(NIGHT_MS + DAY_MS + START_GRACE_MS), ["vm"]);
    }
}

#[test]
fn an_image_that_a_run_has_passed_over_is_late_when_that_run_ends() {
    let mut sites = Sites::new(false, ended_run(), 0);
    sites.back_up("vm", NIGHT_MS);
    let passed_over = sites.back_up("skipped", NIGHT_MS - DAY_MS);
    sites.snapshot(passed_over, 1, NIGHT_MS, true);

    assert_eq!(sites.late_at(NIGHT_MS + 2 * MINUTE_MS), ["skipped"]);
}

#[test]
fn an_earlier_point_that_a_restore_has_brought_back_makes_nothing_late() {
    let mut sites = Sites::new(false, ended_run(), 0);
    let restored = sites.back_up("vm", NIGHT_MS);
    sites.snapshot(restored, 1, NIGHT_MS - 5 * DAY_MS, false);

    assert!(sites.late_at(NIGHT_MS + HOUR_MS).is_empty());
}

#[test]
fn a_long_run_has_time_until_the_next_is_due() {
    let mut sites = Sites::new(false, RunRecord { busy_until_ms: u64::MAX, ..ended_run() }, 0);
    sites.back_up("vm", NIGHT_MS);

    assert!(sites.late_at(NIGHT_MS + 2 * DAY_MS - 1).is_empty());
    assert_eq!(sites.late_at(NIGHT_MS + 2 * DAY_MS), ["vm"]);
}

#[test]
fn each_image_is_measured_by_its_own_schedules() {
    let mut sites = Sites::new(true, ended_run(), 0);
    sites.back_up("vm", NIGHT_MS);
    sites.back_up("db", NIGHT_MS);

    assert!(sites.late_at(NIGHT_MS + HOUR_MS).is_empty());
    assert_eq!(sites.late_at(NIGHT_MS + 2 * HOUR_MS), ["db"]);
}

#[test]
fn the_source_counts_images_that_no_run_has_seen() {
    let mut sites = Sites::new(false, ended_run(), 0);
    sites.create("new", NIGHT_MS + HOUR_MS);
    let scratch = sites.create("scratch", NIGHT_MS - DAY_MS);
    let options = json!({"image": scratch, "labels": {"backup.exclude": "true"}});
    put(&mut sites.source, key_of(layers::OPTIONS, scratch), options);

    let [source, _] = sites.at(NIGHT_MS + 2 * HOUR_MS);
    assert_eq!((source.state, source.images, source.uncovered), (JobState::Ok, 1, 1));
    assert_eq!((source.point_age_s, source.excluded.first), (None, vec!["scratch".to_owned()]));

    let [source, target] = sites.at(NIGHT_MS + DAY_MS + HOUR_MS);
    assert_eq!(source.late_images.first, ["new"]);
    assert!(target.overdue && target.state == JobState::Late);
}

#[test]
fn a_new_image_is_late_once_a_run_that_has_seen_it_is_cut_off() {
    let busy_until_ms = NIGHT_MS + 2 * HOUR_MS;
    let mut sites = Sites::new(false, RunRecord { busy_until_ms, ..ended_run() }, 0);
    sites.create("seen", NIGHT_MS + HOUR_MS);
    sites.create("unseen", NIGHT_MS + 3 * HOUR_MS);

    assert_eq!(sites.at(busy_until_ms - 1)[0].state, JobState::Running);
    assert_eq!(sites.at(NIGHT_MS + 4 * HOUR_MS)[0].late_images.first, ["seen"]);
}

#[test]
fn a_scan_in_several_steps_counts_each_image_once() {
    let mut sites = Sites::new(false, ended_run(), 0);
    let count = 2 * IMAGES_PER_STEP as u64 + 1;
    for index in 0..count {
        sites.back_up(&format!("vm{index}"), NIGHT_MS);
    }

    assert_eq!(sites.at(NIGHT_MS + HOUR_MS).map(|summary| summary.images), [count; 2]);
}

#[test]
fn a_report_without_a_timetable_stands_for_all_images() {
    let report: PullerReport =
        serde_json::from_value(json!({"every_s": 60, "coverage": {"points": []}})).unwrap();
    assert_eq!(report.timetable().cadences, [Cadence { images: Vec::new(), every_s: 60, at_s: 0 }]);
}
